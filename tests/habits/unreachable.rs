//! Hosts that reach the others, but whose VTEPs can't be reached. They join like any other host,
//! and only their containers are cut off.
//!
//! ```text
//!   host1, host2 ── router ─┬─ NAT ────── host3 172.31.2.5
//!                           └─ firewall ─ host4 172.31.3.5
//! ```

use std::time::Duration;

use anyhow::{Result, ensure};
use overlay_lab::{AgentProc, Lab, join_args, wait_until};

use crate::habits::SOON;

/// How long joining may take on a busy machine.
const READY: Duration = Duration::from_secs(30);
const WARNING: &str = "can't reach this one";

/// Puts two hosts behind a NAT and a firewall, and returns once both have joined.
pub fn join(lab: &Lab) -> Result<[AgentProc; 2]> {
    let [behind_nat, behind_firewall] = [3, 4].map(|number| lab.host(number).ip);
    for rule in [
        "table ip lab",
        "chain ip lab out { type nat hook postrouting priority 100 ; }",
        "chain ip lab in { type filter hook forward priority 0 ; }",
        &format!("rule ip lab out ip saddr {behind_nat} masquerade"),
        &format!("rule ip lab in ip daddr {behind_nat} ct state new drop"),
        &format!("rule ip lab in ip daddr {behind_firewall} udp dport 4789 drop"),
    ] {
        lab.router().run(&format!("nft add {rule}"))?;
    }
    let join = join_args(lab.host(1), false)?;
    let agents = [lab.spawn_agent(3, &join)?, lab.spawn_agent(4, &join)?];
    wait_until("both join", READY, || {
        agents.iter().all(|agent| agent.host().has_agent())
    })?;
    Ok(agents)
}

/// The hosts that can't be reached log a warning. Otherwise, their users would look for the fault
/// in their containers.
pub fn are_told(lab: &Lab, agents: &[AgentProc]) -> Result<()> {
    for agent in agents {
        let ip = agent.host().ip;
        let warning = format!("{WARNING} at {ip} (port 4789/udp)");
        wait_until(&warning, SOON, || agent.log().contains(&warning))?;
    }
    let logs = lab.logs();
    let told = logs.matches(WARNING).count();
    ensure!(told == agents.len(), "told {told} times, also to others");
    Ok(())
}

/// `verify` and `host ls` name a live host whose data path is silent. Then opens the way to both.
pub fn are_shown_until_repaired(lab: &Lab) -> Result<()> {
    let host = lab.host(1);
    let line = "host4: its agent answers, but its data path does not: allow 4789/udp";
    wait_until("verify names the host", READY, || {
        host.differences()
            .is_ok_and(|found| found.concat().contains(line))
    })?;
    let hosts = host.overlay("host ls")?;
    ensure!(
        hosts.contains(line) && !hosts.contains("host2: its agent"),
        "{hosts}"
    );
    lab.router().run("nft delete table ip lab").map(drop)
}
