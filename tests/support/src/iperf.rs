//! TCP and UDP load between two namespaces.

use std::fmt::Display;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use rustix::process::{Pid, setpriority_process};
use serde_json::Value;

use crate::ns::Ns;
use crate::probe::nstat;
use crate::process::{emulated, wait_until};

/// What to send.
#[derive(Clone, Copy, Debug)]
pub enum Load {
    /// TCP, as fast as possible. On emulated CPUs this is slow, but takes long, because a second may go by with a
    /// single segment that was late.
    Tcp,
    /// UDP at a fixed rate.
    Udp {
        /// Payload rate, in Mbit/s.
        mbit: u32,
        /// Payload of a datagram, in bytes.
        payload: u16,
    },
}

/// What arrived.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Traffic {
    /// Payload rate at the receiver, in Gbit/s.
    pub gbit: f64,
    /// The bytes of a TCP stream that the receiver has got.
    pub bytes: u64,
    /// Retransmitted TCP segments.
    pub retransmits: u64,
    /// UDP datagrams sent.
    pub datagrams: u64,
    /// UDP datagrams lost on the way.
    pub lost: u64,
    /// UDP datagrams that arrived, but were dropped because iperf3 was too slow, as on a busy machine.
    pub overrun: u64,
    /// Lost UDP datagrams that no interface of the lab has counted as dropped. A busy machine may
    /// drop some in the queues of its veths.
    pub uncounted: u64,
}

impl Traffic {
    /// Whether a TCP stream has flowed, at whatever rate: more has arrived than its first windows hold.
    pub fn has_flowed(&self) -> bool {
        self.bytes > 200_000
    }
}

/// Sends from `client` to `server`, which is reached at `address`, for `seconds`.
///
/// # Errors
/// Returns an error if no connection can be made, or if iperf3 fails.
pub fn iperf3(
    client: &Ns,
    server: &Ns,
    address: impl Display,
    load: Load,
    seconds: u32,
) -> Result<Traffic> {
    let mut daemon = server.start("iperf3 --server --one-off")?;
    wait_until("iperf3 listens", Duration::from_secs(5), || {
        !daemon.is_running()
            || server
                .run("ss -Hltn sport = :5201")
                .is_ok_and(|sockets| !sockets.is_empty())
    })?;
    let (slower, seconds, connect) = match load {
        _ if !emulated() => (1, seconds, 3000),
        Load::Tcp => (20, 4, 20_000),
        Load::Udp { .. } => (20, 1, 20_000),
    };
    let kind = match load {
        Load::Tcp if emulated() => "--bitrate 50M".to_owned(),
        Load::Tcp => String::new(),
        Load::Udp { mbit, payload } => {
            let kbit = mbit * 1000 / slower;
            format!("--udp --bitrate {kbit}K --length {payload}")
        }
    };
    let overrun_before = nstat(server, "UdpRcvbufErrors")?;
    let link_drops = || match load {
        Load::Tcp => Ok(0),
        Load::Udp { .. } => server
            .of_same_lab()?
            .iter()
            .map(link_drops)
            .sum::<Result<u64>>(),
    };
    let drops_before = link_drops()?;
    let sender = client.start(&format!(
        "iperf3 --client {address} --json --connect-timeout {connect} --time {seconds} {kind}"
    ))?;
    if matches!(load, Load::Tcp) && !emulated() {
        [daemon.pid(), sender.pid()].into_iter().for_each(prefer);
    }
    let done = sender.finish(Duration::from_secs(u64::from(seconds) + 20))?;
    let report: Value = serde_json::from_str(&done.stdout)
        .with_context(|| format!("{}: {}{}", done.command, done.stdout, done.stderr))?;
    let overrun = nstat(server, "UdpRcvbufErrors")? - overrun_before;
    let dropped = link_drops()?.saturating_sub(drops_before);
    traffic(&report, load, overrun, dropped)
        .with_context(|| format!("{} → {}", client.label(), server.label()))
}

/// Lets a process run before other labs and the compiler. Otherwise a stream's rate would only tell
/// its share of the CPUs, not what the path carries.
fn prefer(pid: u32) {
    const NICE: i32 = -10;
    if let Some(pid) = Pid::from_raw(pid.cast_signed()) {
        // If it has ended already, its output says why.
        let _ = setpriority_process(Some(pid), NICE);
    }
}

/// The packets that a namespace's interfaces have dropped, in both directions.
fn link_drops(ns: &Ns) -> Result<u64> {
    const DROP_COLUMNS: [usize; 2] = [3, 11];
    let table = ns.within(|| Ok(std::fs::read_to_string("/proc/thread-self/net/dev")?))?;
    let mut sum = 0;
    for (_, row) in table.lines().filter_map(|line| line.split_once(':')) {
        for column in DROP_COLUMNS {
            let count = row.split_whitespace().nth(column);
            sum += count.context("too few counters")?.parse::<u64>()?;
        }
    }
    Ok(sum)
}

fn traffic(report: &Value, load: Load, overrun: u64, dropped: u64) -> Result<Traffic> {
    if let Some(error) = report["error"].as_str() {
        bail!("iperf3: {error}");
    }
    let end = &report["end"];
    let (rate, udp) = match load {
        Load::Tcp => (&end["sum_received"]["bits_per_second"], &Value::Null),
        Load::Udp { .. } => (&end["sum"]["bits_per_second"], &end["sum"]),
    };
    let datagrams = udp["packets"].as_u64().unwrap_or(0);
    let lost = udp["lost_packets"].as_u64().unwrap_or(0);
    let sent_gbit = rate.as_f64().context("iperf3 reported no rate")? / 1e9;
    // For UDP, iperf3 reports the rate that was sent.
    let arrived = match datagrams {
        0 => 1.0,
        all => (all - lost.min(all)) as f64 / all as f64,
    };
    Ok(Traffic {
        gbit: sent_gbit * arrived,
        bytes: end["sum_received"]["bytes"].as_u64().unwrap_or(0),
        retransmits: end["sum_sent"]["retransmits"].as_u64().unwrap_or(0),
        datagrams,
        lost: lost.saturating_sub(overrun),
        overrun,
        uncounted: lost.saturating_sub(overrun + dropped),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn reads_reports() {
        let tcp = json!({"end": {
            "sum_sent": {"bits_per_second": 3e9, "retransmits": 7},
            "sum_received": {"bits_per_second": 2e9},
        }});
        let got = traffic(&tcp, Load::Tcp, 0, 0).unwrap();
        assert_eq!((got.gbit, got.retransmits), (2.0, 7));
        let load = Load::Udp {
            mbit: 1,
            payload: 1,
        };
        let udp = json!({"end": {"sum":
            {"bits_per_second": 1e9, "packets": 100, "lost_packets": 25}}});
        let got = traffic(&udp, load, 5, 12).unwrap();
        assert_eq!((got.gbit, got.datagrams, got.lost), (0.75, 100, 20));
        assert_eq!(got.uncounted, 8);
        let refused = json!({"error": "unable to connect to server"});
        assert!(traffic(&refused, load, 0, 0).is_err());
    }
}
