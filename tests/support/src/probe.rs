//! What a container sees of its network: ping, traceroute and the kernel's own error counters.

use std::net::IpAddr;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use rustix::process::Signal;
use serde_json::Value;

use crate::ns::Ns;
use crate::process::{Background, emulated, wait_until};

/// The result of one ping.
#[derive(Clone, Debug, PartialEq)]
pub struct PingStats {
    /// Requests sent.
    pub sent: u32,
    /// Requests answered.
    pub received: u32,
    /// Duplicate answers.
    pub duplicates: u32,
    /// Fastest round trip, in ms; 0 when there was none.
    pub min_ms: f64,
    /// Mean round trip, in ms.
    pub avg_ms: f64,
    /// Slowest round trip, in ms.
    pub max_ms: f64,
    /// All output of ping, including ICMP errors.
    pub output: String,
}

impl PingStats {
    /// Requests not answered.
    pub fn lost(&self) -> u32 {
        self.sent.saturating_sub(self.received)
    }

    fn parse(output: String) -> Result<PingStats> {
        let numbers = output
            .lines()
            .find(|line| line.contains(" packets transmitted"))
            .with_context(|| format!("ping told nothing:\n{output}"))?;
        let count = |what: &str| {
            let field = numbers.split(", ").find(|field| field.contains(what))?;
            field
                .trim_start_matches('+')
                .split_whitespace()
                .next()?
                .parse()
                .ok()
        };
        // "rtt min/avg/max/mdev = 0.031/0.043/0.062/0.011 ms"
        let times: Vec<f64> = output
            .lines()
            .find_map(|line| {
                line.strip_prefix("rtt ")?
                    .split(" = ")
                    .nth(1)?
                    .split(' ')
                    .next()
            })
            .map(|times| {
                times
                    .split('/')
                    .filter_map(|time| time.parse().ok())
                    .collect()
            })
            .unwrap_or_default();
        let time = |index| times.get(index).copied().unwrap_or_default();
        Ok(PingStats {
            sent: count("transmitted").context("ping told no number of requests")?,
            received: count("received").context("ping told no number of answers")?,
            duplicates: count("duplicates").unwrap_or(0),
            min_ms: time(0),
            avg_ms: time(1),
            max_ms: time(2),
            output,
        })
    }
}

/// Pings `count` times, 10 ms apart (50 ms on emulated CPUs), with `size` bytes of payload; `df`
/// sets don't-fragment.
///
/// # Errors
/// Returns an error if ping can't be started. Unanswered requests are no error.
pub fn ping(ns: &Ns, dst: IpAddr, count: u32, size: u16, df: bool) -> Result<PingStats> {
    let pmtu = if df { "-M do" } else { "-M dont" };
    let (apart, patience) = if emulated() { (0.05, 5) } else { (0.01, 1) };
    let before = echo_replies(ns, dst)?;
    let done = ns.run_any(&format!(
        "ping -n -i {apart} -W {patience} -c {count} -s {size} {pmtu} {dst}"
    ))?;
    let mut stats = PingStats::parse(done.stdout + &done.stderr)?;
    // Once ping has a reply, it ignores -W and waits only two round trips for the last ones. The
    // kernel still counts those that come later.
    let is_open = |number: &u32| !stats.output.contains(&format!("icmp_seq={number} "));
    let open = (1..=stats.sent).rev().take_while(is_open).count() as u64;
    if stats.received > 0 && open > 0 {
        let seen = before + u64::from(stats.received + stats.duplicates);
        let late = || echo_replies(ns, dst).map(|now| now.saturating_sub(seen).min(open));
        // What has not come by then is lost.
        let _ = wait_until("the last replies", Duration::from_secs(patience), || {
            late().is_ok_and(|late| late == open)
        });
        stats.received += u32::try_from(late()?)?;
    }
    Ok(stats)
}

/// The number of echo replies that a namespace has received, in the family of `dst`.
fn echo_replies(ns: &Ns, dst: IpAddr) -> Result<u64> {
    let file = if dst.is_ipv4() { "snmp" } else { "snmp6" };
    let path = format!("/proc/thread-self/net/{file}");
    let text = ns.within(|| Ok(std::fs::read_to_string(&path)?))?;
    let value = match dst {
        // One line has the names, and the next one the values.
        IpAddr::V4(_) => {
            let mut lines = text.lines().filter(|line| line.starts_with("Icmp:"));
            let (names, values) = lines.next().zip(lines.next()).unwrap_or_default();
            let mut columns = names.split(' ').zip(values.split(' '));
            columns.find_map(|(name, value)| (name == "InEchoReps").then_some(value))
        }
        IpAddr::V6(_) => text
            .lines()
            .find_map(|line| line.strip_prefix("Icmp6InEchoReplies")),
    };
    Ok(value
        .context("no counter of echo replies")?
        .trim()
        .parse()?)
}

/// A ping that runs while the test changes the network.
#[derive(Debug)]
pub struct PingRun {
    process: Background,
    length: Duration,
}

/// Starts a ping of `count` requests, `interval` apart.
///
/// # Errors
/// Returns an error if ping can't be started.
pub fn start_ping(ns: &Ns, dst: IpAddr, count: u32, interval: Duration) -> Result<PingRun> {
    let seconds = interval.as_secs_f32();
    Ok(PingRun {
        process: ns.start(&format!("ping -n -q -W 2 -i {seconds} -c {count} {dst}"))?,
        length: interval * count,
    })
}

impl PingRun {
    /// Waits for the last request's answer.
    ///
    /// # Errors
    /// Returns an error if it doesn't finish.
    pub fn finish(self) -> Result<PingStats> {
        // A machine under load sends late, never early.
        let done = self
            .process
            .finish(self.length * 3 + Duration::from_secs(10))?;
        PingStats::parse(done.stdout + &done.stderr)
    }

    /// Ends it now. The last request may count as lost: its answer was not waited for.
    ///
    /// # Errors
    /// Returns an error if it doesn't end within that time.
    pub fn stop(mut self, within: Duration) -> Result<PingStats> {
        self.process.signal(Signal::INT);
        let done = self.process.finish(within)?;
        PingStats::parse(done.stdout + &done.stderr)
    }

    /// Whether it still sends.
    pub fn is_running(&mut self) -> bool {
        self.process.is_running()
    }
}

/// One line of a traceroute: who answered, if anybody.
pub type Hop = Option<IpAddr>;

/// The hops to `dst`, the last of which is `dst` if it was reached.
///
/// # Errors
/// Returns an error if traceroute fails.
pub fn traceroute(ns: &Ns, dst: IpAddr) -> Result<Vec<Hop>> {
    Ok(hops(
        &ns.run(&format!("traceroute -n -q 1 -w 2 -m 5 {dst}"))?,
    ))
}

fn hops(output: &str) -> Vec<Hop> {
    output
        .lines()
        .filter_map(|line| {
            let mut words = line.split_whitespace();
            words.next()?.parse::<u8>().ok()?;
            Some(words.next()?.parse().ok())
        })
        .collect()
}

/// A kernel counter of a namespace, such as `TcpInCsumErrors`.
///
/// # Errors
/// Returns an error if there is no such counter.
pub fn nstat(ns: &Ns, counter: &str) -> Result<u64> {
    counters(ns)?
        .get(counter)
        .and_then(Value::as_u64)
        .with_context(|| format!("no counter {counter}"))
}

/// The checksum error counters that are not 0, such as `TcpInCsumErrors=3`.
///
/// # Errors
/// Returns an error if nstat fails, or doesn't know them.
pub fn checksum_errors(ns: &Ns) -> Result<Vec<String>> {
    let counters = counters(ns)?;
    let mut known = counters
        .as_object()
        .into_iter()
        .flatten()
        .filter(|(name, _)| name.ends_with("InCsumErrors"))
        .peekable();
    if known.peek().is_none() {
        bail!("nstat has no checksum counters");
    }
    Ok(known
        .filter(|(_, count)| count.as_u64() != Some(0))
        .map(|(name, count)| format!("{name}={count}"))
        .collect())
}

fn counters(ns: &Ns) -> Result<Value> {
    // Absolute values, zeros too, and without the history file that all namespaces would share.
    let text = ns.run("nstat -a -s -z -j")?;
    let mut value: Value = serde_json::from_str(&text).context("nstat's JSON")?;
    Ok(value["kernel"].take())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ping_statistics() {
        let text = "PING 10.0.0.3 (10.0.0.3) 56(84) bytes of data.\n\
            From 10.0.0.1 icmp_seq=1 Frag needed and DF set (mtu = 1450)\n\n\
            --- 10.0.0.3 ping statistics ---\n\
            5 packets transmitted, 3 received, +1 duplicates, +2 errors, 40% packet loss, time 804ms\n\
            rtt min/avg/max/mdev = 0.031/0.043/0.062/0.011 ms\n";
        let stats = PingStats::parse(text.to_owned()).unwrap();
        assert_eq!((stats.sent, stats.received, stats.lost()), (5, 3, 2));
        assert_eq!(stats.duplicates, 1);
        assert_eq!(
            (stats.min_ms, stats.avg_ms, stats.max_ms),
            (0.031, 0.043, 0.062)
        );
        let none = "3 packets transmitted, 0 received, 100% packet loss, time 2035ms\n";
        assert_eq!(PingStats::parse(none.to_owned()).unwrap().lost(), 3);
        assert!(PingStats::parse("ping: unknown host".to_owned()).is_err());
    }

    #[test]
    fn traceroute_hops() {
        let text = "traceroute to 10.0.0.3 (10.0.0.3), 5 hops max, 60 byte packets\n \
            1  *\n 2  10.0.0.3  0.048 ms\n";
        assert_eq!(hops(text), [None, Some("10.0.0.3".parse().unwrap())]);
    }
}
