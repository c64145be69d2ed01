//! What else real hosts have: LANs that use a network's addresses, programs that add routes, and
//! containers that want a second network.
//!
//! ```text
//!   c1 ── host1 eth0 ── router ── eth0 host2 ── c2
//!         host1 lan0 10.0.7.1/24
//! ```

mod full_disk;
mod input;
mod nested;
mod published;
mod scripts;
mod services;
mod unreachable;

use std::fs;
use std::time::Duration;

use anyhow::{Result, ensure};
use overlay_lab::{Container, Lab, LabSpec, Outside, Overlay, Teller, test, wait_until};

use crate::BIN;

const SOON: Duration = Duration::from_secs(10);

#[test]
fn hosts_with_lans_routes_and_several_networks() {
    test(BIN, LabSpec::default(), |lab| {
        let overlay = Overlay::start(lab, "")?;
        for agent in &overlay.agents {
            let line = fs::read_to_string(format!("/proc/{}/cmdline", agent.pid()))?;
            ensure!(line.contains("attach") && !line.contains("OVTKN"), "{line}");
        }
        keeps_its_lan(lab)?;
        sends_no_tunnel_into_a_network(lab, &overlay)?;
        shows_that_a_vpn_took_a_route(lab, &overlay)?;
        gets_a_further_network(lab, &overlay)?;
        let outside = Outside::connect(lab)?;
        Teller::serve(&outside.ns, 7000, "outside")?;
        published::follow_a_replaced_container(lab, &outside)?;
        published::answer_on_a_second_network(lab, &outside)?;
        nested::get_segments_that_fit(lab, &overlay.c(1).ns, &outside)?;
        services::serve_unusual_clients(lab, &overlay.c(1).ns)?;
        Ok(overlay)
    });
}

/// If a host's LAN uses a network's addresses, the host keeps its route to the LAN, and says what
/// its containers lack.
fn keeps_its_lan(lab: &Lab) -> Result<()> {
    let (host, other) = (lab.host(1), lab.host(2));
    host.ns.run("ip link add lan0 type veth peer name lan1")?;
    host.ns.run("ip link set lan0 up")?;
    host.ns.run("ip link set lan1 up")?;
    host.ns.run("ip addr add 10.0.7.1/24 dev lan0")?;
    other.overlay("network create lan --subnet 10.0.7.0/24")?;
    let far = lab.add_container("far")?;
    let far = Container::attach(other, &far, "far", "--network lan")?;
    let near = lab.add_container("near")?;
    let line = format!(
        "--json container add near --network lan --netns {}",
        near.name()
    );
    let added = host.overlay_any(&line)?;
    let why = "overlaps this host's network 10.0.7.0/24 (dev lan0)";
    ensure!(added.status.success(), "{added:?}");
    ensure!(added.stdout.contains(why), "{added:?}");
    let near = Container::from_json(&serde_json::from_str(&added.stdout)?, &near)?;
    near.wait_reaches(&far, SOON)?;
    near.ns
        .run(&format!("ping -c 1 -w 10 {}", host.gateway()))?;
    let route = host.ns.run("ip route get 10.0.7.9")?;
    ensure!(route.contains("dev lan0"), "{route}");
    // The kernel removes the route to the aliases together with the interface's only IPv4 address.
    host.ns.run("ip addr add 169.254.7.7/16 dev ovr-4097")?;
    wait_until("the foreign address is gone", SOON, || {
        let routes = host.ns.run("ip -4 route show table all dev ovr-4097");
        routes.is_ok_and(|routes| routes.contains("0.0.7.0/24") && !routes.contains("169.254"))
    })?;
    // Once the LAN is gone, the host routes the network.
    host.ns.run("ip link del lan0")?;
    wait_until("the host's own address in the network", SOON, || {
        host.router_ip(4097).is_ok()
    })
}

/// A DHCP client on the agent's interface may add a route that also covers the other hosts. Tunnel
/// packets must not follow it.
fn sends_no_tunnel_into_a_network(lab: &Lab, overlay: &Overlay) -> Result<()> {
    let ns = &lab.host(1).ns;
    ns.run("ip route add 128.0.0.0/1 dev ovr-4096")?;
    wait_until("the route is gone", SOON, || {
        let routes = ns.run("ip route show dev ovr-4096");
        routes.is_ok_and(|routes| !routes.contains("128.0.0.0/1"))
    })?;
    overlay.c(1).wait_reaches(overlay.c(2), SOON)
}

/// A VPN that takes all routes also takes those to the other hosts.
fn shows_that_a_vpn_took_a_route(lab: &Lab, overlay: &Overlay) -> Result<()> {
    let (host, other) = (lab.host(1), lab.host(2).ip);
    host.ns.run("ip tuntap add vpn0 mode tun")?;
    host.ns.run("ip link set vpn0 up")?;
    host.ns.run(&format!("ip route add {other} dev vpn0"))?;
    wait_until("the tunnel follows the route", SOON, || {
        let vteps = host.overlay_json("vtep ls");
        vteps.is_ok_and(|vteps| vteps[0]["interface"] == "vpn0")
    })?;
    host.ns.run("ip link del vpn0")?;
    lab.verify_clean(SOON)?;
    overlay.c(1).wait_reaches(overlay.c(2), SOON)
}

fn gets_a_further_network(lab: &Lab, overlay: &Overlay) -> Result<()> {
    let (host, c) = (lab.host(1), overlay.c(1));
    host.overlay("network create backend")?;
    // DNS doesn't tell upper from lower case, and neither do the commands.
    let name = c.name.to_uppercase();
    host.overlay(&format!("network connect BACKEND {name} --ip 10.0.1.9"))?;
    let shown = c.ns.run("ip -4 -o addr show dev eth1")?;
    ensure!(shown.contains("10.0.1.9/24"), "{shown}");
    let shown = host.overlay(&format!("container inspect {name}"))?;
    for words in ["uber-net", "backend", "10.0.1.9", "eth1 in"] {
        ensure!(shown.contains(words), "{words}: {shown}");
    }
    host.overlay(&format!("network disconnect Backend {name}"))?;
    ensure!(
        c.ns.run("ip link show eth1").is_err(),
        "eth1 is still there"
    );
    c.wait_reaches(overlay.c(2), SOON)
}
