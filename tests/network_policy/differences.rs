//! Other programs change the host's rules, and `verify` finds it.

use std::net::UdpSocket;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use overlay_lab::{AgentProc, Host, Lab, wait_until};
use serde_json::json;

use super::pods::{Pod, only};
use super::{ATTACH, Policies, SERVER, SOON, app};

/// Waits until `verify` reports a difference with these words.
pub fn wait_for_difference(host: &Host, words: &str) -> Result<()> {
    let mut found = Vec::new();
    let waited = wait_until(words, SOON, || {
        found = host.differences().unwrap_or_default();
        found.iter().any(|line| line.contains(words))
    });
    waited.with_context(|| format!("verify reports {found:?}"))
}

/// `spy` is a pod of the first host. Its egress rules are partly in that host's nftables table.
pub fn a_flushed_firewall_lets_nothing_out(
    lab: &Lab,
    policies: &Policies<'_>,
    agents: &mut Vec<AgentProc>,
    (web, spy): (&Pod, &[Pod]),
) -> Result<()> {
    let host = lab.host(1);
    let listen = |port| lab.router().within(|| Ok(UdpSocket::bind((SERVER, port))?));
    let (allowed, denied) = (listen(4242)?, listen(4243)?);
    let client = spy[0].ns.within(|| Ok(UdpSocket::bind("0.0.0.0:0")?))?;
    let arrives = |server: &UdpSocket| {
        let sent = server.local_addr().and_then(|to| client.send_to(b"?", to));
        let ready = sent.and(server.set_read_timeout(Some(Duration::from_millis(300))));
        ready.is_ok() && server.recv(&mut [0; 9]).is_ok()
    };
    let to = json!([{ "ipBlock": { "cidr": "172.31.0.0/16" } }, { "podSelector": app("api") }]);
    let egress = json!([{ "to": to, "ports": [{ "protocol": "UDP", "port": 4242 }] }]);
    policies.apply(
        "spy",
        json!({ "podSelector": app("spy"), "policyTypes": ["Egress"], "egress": egress }),
    );
    only("it is isolated", spy, &web.at(80), "")?;
    wait_until("one port is open", SOON, || arrives(&allowed))?;
    ensure!(!arrives(&denied));
    lab.verify_clean(SOON)?;
    // What `nft` lists can be loaded again, as firewall services do.
    let saved = lab.dir().join("ruleset");
    std::fs::write(&saved, host.ns.run("nft list ruleset")?)?;
    host.ns
        .run(&format!("nft --check -f {}", saved.display()))?;

    agents.remove(0).kill();
    ensure!(arrives(&allowed) && !arrives(&denied), "without an agent");
    host.ns.run("nft flush ruleset")?;
    ensure!(!arrives(&denied), "without the table");
    // As a VPN does, for all packets. Those of the pod must neither escape nor get lost.
    let foreign = "add table inet vpn; \
                   add chain inet vpn c { type filter hook prerouting priority mangle; }; \
                   add rule inet vpn c meta mark set 0x1bd20";
    ensure!(host.ns.cmd("nft", [foreign]).status()?.success());
    host.ns
        .run("nft add rule inet vpn c udp dport != 4242 meta mark set 1")?;
    ensure!(!arrives(&denied), "with another program's mark");
    agents.insert(0, lab.start_agent(1, ATTACH)?);
    wait_until("the table is back", SOON, || arrives(&allowed))?;
    ensure!(!arrives(&denied));
    host.ns.run("nft delete table inet vpn")?;
    policies.delete("spy")?;
    wait_until("all ports are open", SOON, || arrives(&denied))
}
