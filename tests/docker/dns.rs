//! A container's DNS query reaches the server that it was sent to, if policies allow that.

use std::net::IpAddr;

use anyhow::{Result, ensure};
use overlay_lab::{Dockerd, Host, IMAGE, Lab, NameServer, Ns, Outside, Told, wait_until};
use overlay_netfilter::conntrack::{self, Filter};

use super::bed::{SOON, ip};

/// Docker's resolver in each container.
const DOCKER: &str = "127.0.0.11";
/// The resolver of the first host.
const HOSTS_RESOLVER: &str = "172.31.1.1";

/// Checks that a server gives this address for a name, over UDP and TCP.
fn resolves(ns: &Ns, server: &str, name: &str, ip: IpAddr) -> Result<()> {
    for transport in ["+notcp", "+tcp"] {
        let dig = format!("dig @{server} +short +tries=1 {transport} {name}");
        let response = ns.run(&dig)?;
        let last = response.lines().last();
        ensure!(last == Some(&ip.to_string()), "{dig}: {response}");
    }
    Ok(())
}

/// Both Dockers must have the network `uber-net`, and `outside` must serve port 7000.
pub fn queries_reach_their_server(
    lab: &Lab,
    [one, two]: &[Dockerd; 2],
    outside: &Outside,
) -> Result<()> {
    let server = outside.ip.to_string();
    let of_host = NameServer::start(lab.router(), HOSTS_RESOLVER)?;
    let chosen = NameServer::start(&outside.ns, &server)?;
    of_host.set("pay.test", [outside.ip]);
    chosen.set("erp.test", [outside.ip]);
    two.run("remote", "--network uber-net")?;
    one.run("plain", "--network uber-net")?;
    one.run("custom", &format!("--network uber-net --dns {server}"))?;
    let adopt = |name| lab.adopt(name, one.inspect(name, ".State.Pid")?.parse()?);
    let (plain, custom) = (adopt("plain")?, adopt("custom")?);

    resolves(&plain, DOCKER, "pay.test", outside.ip)?;
    resolves(&plain, &server, "erp.test", outside.ip)?;
    resolves(&custom, DOCKER, "erp.test", outside.ip)?;
    ensure!(!of_host.asked().contains("erp.test"));

    // The cluster's names need neither server, even in the first queries of containers that start together.
    let remote = ip(two, "remote", "uber-net")?;
    wait_until("the name is announced", SOON, || {
        resolves(&plain, DOCKER, "remote", remote).is_ok()
    })?;
    let run = format!("run --rm --network uber-net --dns {server} {IMAGE} ping -c 1 -W 2 remote");
    let starts = (0..4).map(|_| one.start_docker(&run, &[]));
    for start in starts.collect::<Result<Vec<_>>>()? {
        start.finish(3 * SOON)?.ok()?;
    }
    ensure!(!chosen.asked().contains("remote"));

    // Under an egress policy, the chosen server is a destination like any other.
    let (host, target) = (one.host(), (outside.ip, 7000));
    let egress = "--network uber-net --egress --from container:custom";
    host.overlay(&format!(
        "policy add pay {egress} --to dns:pay.test --proto tcp --port 7000"
    ))?;
    let is_answered = |via: &str, name: &str| {
        let dig = custom.run(&format!("dig @{via} +short +tries=1 +time=1 {name}"));
        dig.is_ok_and(|response| !response.trim().is_empty())
    };
    wait_until("the policy applies", SOON, || {
        !is_answered(&server, "erp.test")
    })?;
    ensure!(!is_answered(DOCKER, "secret.example.test"));
    ensure!(!chosen.asked().contains("secret.example.test"));
    host.overlay(&format!(
        "policy add dns {egress} --to {server} --proto udp --port 53"
    ))?;
    wait_until("the server is allowed", SOON, || {
        is_answered(DOCKER, "erp.test")
    })?;

    let forger = NameServer::start(&custom, "127.0.0.13")?;
    for name in ["pay.test", "unwatched.later.test", "audited.later.test"] {
        forger.set(name, [outside.ip]);
    }
    forge(&custom, "pay.test", outside.ip)?;
    ensure!(Told::connect(&custom, target).is_err());

    // Only the responses of the host's resolver allow addresses.
    chosen.set("pay.test", [outside.ip]);
    ensure!(is_answered(&server, "pay.test"));
    ensure!(Told::connect(&custom, target).is_err());
    resolves(&custom, DOCKER, "pay.test", outside.ip)?;
    Told::connect(&custom, target)?;

    for policy in ["pay", "dns"] {
        host.overlay(&format!("policy rm {policy}"))?;
    }
    a_later_policy_admits_no_forged_address(host, &custom, target)?;
    one.docker("rm -f plain custom")?;
    two.docker("rm -f remote").map(drop)
}

/// The container forges responses while no policy has their names, and while one audits them.
fn a_later_policy_admits_no_forged_address(
    host: &Host,
    container: &Ns,
    target: (IpAddr, u16),
) -> Result<()> {
    let rule = "--network uber-net --egress --from container:custom --to dns:*.later.test";
    let pings = || {
        container
            .run(&format!("ping -c 1 -W 1 {}", target.0))
            .is_ok()
    };
    wait_until("no policy applies", SOON, pings)?;
    forge(container, "unwatched.later.test", target.0)?;
    host.overlay(&format!("policy add trial {rule} --audit"))?;
    forge(container, "audited.later.test", target.0)?;
    host.overlay(&format!("policy add later {rule}"))?;
    wait_until("the policy applies", SOON, || !pings())?;
    // Policies take effect in the order in which they were added.
    host.overlay(&format!(
        "policy add proof --network uber-net --egress --from container:custom --to {} --proto icmp",
        target.0
    ))?;
    wait_until("the policies apply", SOON, pings)?;
    ensure!(
        Told::connect(container, target).is_err(),
        "a forged address is admitted"
    );
    ["trial", "later", "proof"]
        .iter()
        .try_for_each(|name| host.overlay(&format!("policy rm {name}")).map(drop))
}

/// The container looks up a name, and has its own server answer the agent's queries to Docker's resolver.
fn forge(container: &Ns, name: &str, ip: IpAddr) -> Result<()> {
    container.run(
        "nft add table ip forge; add chain ip forge out { type nat hook output priority -150; }; \
         add rule ip forge out ip saddr 127.0.0.12 meta l4proto { tcp, udp } dnat to 127.0.0.13:53",
    )?;
    // The agent's idle sockets have conntrack entries.
    let flush = || container.within(|| Ok(conntrack::delete(Filter::All, |_| true)?));
    flush()?;
    resolves(container, DOCKER, name, ip)?;
    container.run("nft delete table ip forge")?;
    flush().map(drop)
}
