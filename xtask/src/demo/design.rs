//! Checks that each part of the design does its job. Each returns what it has seen, and whether that passes.

use std::net::UdpSocket;
use std::time::Duration;

use anyhow::{Context as _, Result};
use overlay_lab::{Container, Host, ping, wait_until};
use serde_json::Value;

const PINGS: u32 = 50;
const TIMEOUT: Duration = Duration::from_secs(10);

/// A host's table has another host's container, which nobody has added there.
pub fn learned_by_gossip(host: &Host, remote: &Container) -> Result<(String, bool)> {
    let vtep = || {
        let rows = host.overlay_json("fdb show").ok()?;
        let mut rows = rows.as_array()?.iter();
        let row = rows.find(|row| row["mac"] == remote.mac && row["origin"] == "host")?;
        row["vtep"].as_str().map(str::to_owned)
    };
    wait_until("the table has the container", TIMEOUT, || vtep().is_some())?;
    let vtep = vtep().context("the entry has disappeared")?;
    Ok((format!("{} is behind VTEP {vtep}", remote.ip), true))
}

/// The programs on a host's port and uplink have this hook, and count each ping and its reply.
pub fn carried_by(
    hook: &str,
    host: &Host,
    from: &Container,
    to: &Container,
) -> Result<(String, bool)> {
    let before = host.overlay_json("status")?;
    ping(&from.ns, to.ip, PINGS, 56, false)?;
    let after = host.overlay_json("status")?;
    let hook = hook.to_lowercase();
    host.ensure_hooks(&hook, &hook)?;
    let sent = increase(&before, &after, "/stats/encapsulated")?;
    let received = increase(&before, &after, "/stats/decapsulated")?;
    let seen = format!("{PINGS} pings: {sent} encapsulated, {received} decapsulated");
    Ok((seen, sent.min(received) >= PINGS.into()))
}

/// The programs leave a broadcast to the agent, whose socket counts it.
pub fn reaches_the_agent(host: &Host, sender: &Container) -> Result<(String, bool)> {
    let before = host.overlay_json("status")?;
    let socket = sender.ns.within(|| Ok(UdpSocket::bind((sender.ip, 0))?))?;
    socket.set_broadcast(true)?;
    socket.send_to(b"hello", "255.255.255.255:9")?;
    let received = || {
        increase(
            &before,
            &host.overlay_json("status")?,
            "/slow_path/received",
        )
    };
    wait_until("the agent receives a broadcast", TIMEOUT, || {
        received().is_ok_and(|frames| frames > 0)
    })?;
    let kind = before["slow_path"]["socket"]
        .as_str()
        .context("no socket")?;
    Ok((format!("a broadcast reached the agent by {kind}"), true))
}

fn increase(before: &Value, after: &Value, counter: &str) -> Result<u64> {
    let read = |status: &Value| {
        status
            .pointer(counter)
            .and_then(Value::as_u64)
            .with_context(|| format!("no {counter} in status"))
    };
    Ok(read(after)?.saturating_sub(read(before)?))
}
