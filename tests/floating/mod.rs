//! A floating address that containers pass on to each other, as keepalived does.
//!
//! ```text
//!   lb1, lb3, test.1 ── host1 ── router ── host2 ── lb2, test.2
//! ```

mod moves;
mod router;

use std::net::IpAddr;
use std::time::Duration;

use anyhow::{Result, ensure};
use overlay_lab::{Container, Lab, LabSpec, Overlay, ping, test, wait_until};

use crate::BIN;

const SOON: Duration = Duration::from_secs(1);
const LATER: Duration = Duration::from_secs(10);

const FLOATING: &str = "10.0.0.200";
const FLOATING6: &str = "fd00:7::c8";

#[test]
fn who_announces_a_floating_address_has_it() {
    test(BIN, LabSpec::default(), |lab| {
        let subnets = "--subnet 10.0.0.0/24 --subnet fd00:7::/64";
        let mut overlay = Overlay::start_network(lab, &["", ""], subnets)?;
        // Hosts answer for a former VIP, but must leave that to the holder once it is a floating address.
        let service = format!("service create former --network uber-net --ip {FLOATING}");
        lab.host(1).overlay(&service)?;
        for client in &overlay.containers {
            wait_until("the VIP answers", LATER, || {
                let vip = FLOATING.parse().map_err(Into::into);
                let answered = vip.and_then(|vip| ping(&client.ns, vip, 1, 56, false));
                answered.is_ok_and(|stats| stats.lost() == 0)
            })?;
        }
        lab.host(1).overlay("service rm former")?;
        let [lb1, lb2, lb3] = [(1, "lb1"), (2, "lb2"), (1, "lb3")].map(|(host, name)| {
            let options =
                format!("--network uber-net --allow-ip {FLOATING} --allow-ip {FLOATING6}");
            Container::attach(lab.host(host), &lab.add_container(name)?, name, &options)
        });
        let (lb1, lb2, lb3) = (lb1?, lb2?, lb3?);
        // From host to host, back again, and on the same host. The last holder doesn't give it up.
        for lb in [&lb1, &lb2, &lb1, &lb3] {
            announce(lb)?;
            is_at(&overlay.containers, lb)?;
        }
        others_can_not_have_it(lab, &overlay, &lb3)?;
        // A restarted agent still knows who may have the address.
        overlay.agents.remove(0).kill();
        overlay.agents.insert(0, lab.start_agent(1, "")?);
        announce(&lb1)?;
        is_at(&overlay.containers, &lb1)?;
        // The holder's host fails, and with it the only manager.
        lab.unplug(1)?;
        announce(&lb2)?;
        is_at(&overlay.containers[1..], &lb2)?;
        lab.plug(1)?;
        overlay.c(1).wait_reaches(overlay.c(2), LATER)?;
        is_free_afterwards(lab, [(1, &lb1), (2, &lb2), (1, &lb3)])?;
        router::sends_only_from_outside(lab, &overlay)?;
        static_entries_reserve_their_address(lab, &mut overlay)?;
        Ok(overlay)
    });
}

/// Announces the addresses, as keepalived does when it becomes master.
fn announce(lb: &Container) -> Result<()> {
    let ns = &lb.ns;
    // The container may still have them from the last time, so errors don't matter.
    ns.run_any(&format!("ip addr add {FLOATING}/24 dev eth0"))?;
    ns.run_any(&format!("ip addr del {FLOATING6}/64 dev eth0"))?;
    ns.run(&format!("/usr/bin/arping -U -c 1 -I eth0 {FLOATING}"))?;
    // With this setting, Linux itself announces a new address.
    ns.run("sysctl -qw net.ipv6.conf.eth0.ndisc_notify=1")?;
    ns.run(&format!("ip addr add {FLOATING6}/64 dev eth0"))
        .map(drop)
}

/// All containers find the addresses at `holder`, whether or not they have them in their neighbour
/// table.
fn is_at(everybody: &[Container], holder: &Container) -> Result<()> {
    let all = everybody.iter();
    for (from, ip) in all.flat_map(|from| [(from, FLOATING), (from, FLOATING6)]) {
        let address: IpAddr = ip.parse()?;
        for before in ["known", "unknown"] {
            let what = format!(
                "{} finds {ip} at {}, {before} before",
                from.name, holder.name
            );
            wait_until(&what, SOON, || {
                let answered = ping(&from.ns, address, 1, 56, false);
                let neighbour = from.ns.run(&format!("ip neigh show to {ip}"));
                answered.is_ok_and(|stats| stats.lost() == 0)
                    && neighbour.is_ok_and(|shown| shown.contains(&holder.mac))
            })?;
            from.ns.run(&format!("ip neigh flush to {ip}"))?;
        }
    }
    Ok(())
}

fn others_can_not_have_it(lab: &Lab, overlay: &Overlay, holder: &Container) -> Result<()> {
    let (host, thief) = (lab.host(2), overlay.c(2));
    announce(thief)?;
    for ip in [format!("{FLOATING}/24"), format!("{FLOATING6}/64")] {
        thief.ns.run(&format!("ip addr del {ip} dev eth0"))?;
    }
    is_at(&overlay.containers, holder)?;
    ensure!(host.drops("spoofed-neighbour")? > 0);

    let netns = lab.add_container("other")?;
    let add = format!(
        "container add other --network uber-net --netns {}",
        netns.name()
    );
    let taken = ["floating", "host1", "host2"];
    host.overlay_fails(&format!("{add} --ip {FLOATING}"), &taken)?;
    let service = format!("service create web --network uber-net --ip {FLOATING}");
    host.overlay_fails(&service, &taken)?;
    host.overlay_fails(&format!("{add} --allow-ip 10.0.0.1"), &["gateway"])?;
    host.overlay_fails(&format!("{add} --allow-ip 10.0.1.9"), &["10.0.0.0/24"])?;
    let own = format!("{add} --allow-ip {}", overlay.c(1).ip);
    host.overlay_fails(&own, &["test.1"])?;
    host.overlay_fails(&format!("trace test.2 {FLOATING}"), &["floating"])?;
    let shown = host.overlay("container inspect lb2")?;
    ensure!(shown.contains(FLOATING), "{shown}");
    Ok(())
}

fn is_free_afterwards(lab: &Lab, all: [(usize, &Container); 3]) -> Result<()> {
    for (host, lb) in all {
        lb.detach(lab.host(host))?;
    }
    let netns = lab.add_container("next")?;
    let options = format!("--network uber-net --ip {FLOATING}");
    wait_until("a container gets the address as its own", LATER, || {
        Container::attach(lab.host(1), &netns, "next", &options).is_ok()
    })
}

/// Each host has its own entry, and a container may only get the address when the last one is gone.
fn static_entries_reserve_their_address(lab: &Lab, overlay: &mut Overlay) -> Result<()> {
    const MAC: &str = "02:42:0a:00:00:c9";
    let [first, second] = [lab.host(1), lab.host(2)];
    let ns = lab.add_container("static")?;
    let options = "--network uber-net --ip 10.0.0.201";
    let add = format!("container add static {options} --netns {}", ns.name());
    for host in [first, second] {
        let entry = format!("fdb add {MAC} --network uber-net --vtep 172.31.9.9 --ip 10.0.0.201");
        // Adding it again changes nothing.
        for _ in 0..2 {
            let added = host.overlay(&entry)?;
            ensure!(!added.contains("warning"), "{added}");
        }
    }
    let taken = overlay.c(2).ip;
    let entry = "fdb add 02:42:0a:00:00:ca --network uber-net --vtep 172.31.9.9";
    let added = first.overlay(&format!("{entry} --ip {taken}"))?;
    ensure!(
        added.contains("warning") && added.contains("test.2"),
        "{added}"
    );
    first.overlay("fdb del 02:42:0a:00:00:ca --network uber-net")?;

    second.overlay(&format!("fdb del {MAC} --network uber-net"))?;
    overlay.agents.remove(0).kill();
    overlay.agents.insert(0, lab.start_agent(1, "")?);
    let trace = first.overlay_any("trace test.1 10.0.0.201")?;
    ensure!(trace.stdout.contains("172.31.9.9"), "{trace:?}");
    second.overlay_fails(&add, &["10.0.0.201", "host1", "fdb add"])?;
    first.overlay(&format!("fdb del {MAC} --network uber-net"))?;
    wait_until("a container gets the address", LATER, || {
        Container::attach(second, &ns, "static", options).is_ok()
    })
}
