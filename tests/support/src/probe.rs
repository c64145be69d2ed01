//! What a container sees of its network: traceroute and the kernel's own error counters.

use std::net::IpAddr;

use anyhow::{Context, Result, bail};
use serde_json::Value;

use crate::ns::Ns;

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
    fn traceroute_hops() {
        let text = "traceroute to 10.0.0.3 (10.0.0.3), 5 hops max, 60 byte packets\n \
            1  *\n 2  10.0.0.3  0.048 ms\n";
        assert_eq!(hops(text), [None, Some("10.0.0.3".parse().unwrap())]);
    }
}
