//! When an address gets another MAC, containers and hosts are told. They send nothing meanwhile, so
//! only an announcement can change their neighbour entries.

use std::thread::sleep;
use std::time::Duration;

use anyhow::Result;
use overlay_lab::{Container, Lab, LabSpec, Ns, Overlay, ping, test, wait_until};

use super::{BIN, FLOATING, FLOATING6, announce};

const LATER: Duration = Duration::from_secs(60);

#[test]
fn neighbour_entries_follow_an_address() {
    test(BIN, LabSpec::default(), |lab| {
        let subnets = "--subnet 10.0.0.0/24 --subnet fd00:7::/64";
        let mut overlay = Overlay::start_network(lab, &["", ""], subnets)?;
        let (c1, c2) = (overlay.c(1).ns.clone(), overlay.c(2).ns.clone());
        let everybody = [&c1, &lab.host(1).ns, &c2, &lab.host(2).ns];
        through_a_partition(lab, everybody)?;

        // The address is reused: first after it was floating, then on another host.
        let db = add_with_mac(lab, 1, "02:00:00:00:00:01")?;
        are_told(&everybody, &db.mac)?;
        db.detach(lab.host(1))?;
        let db = add_with_mac(lab, 2, "02:00:00:00:00:02")?;
        are_told(&everybody, &db.mac)?;
        db.detach(lab.host(2))?;
        let create = format!("service create web --network uber-net --ip {FLOATING}");
        wait_until("a VIP gets the address", LATER, || {
            lab.host(1).overlay(&create).is_ok()
        })?;
        are_told(&everybody, "02:42:0a:00:00:c8")?;
        lab.host(1).overlay("service rm web")?;

        // And while an agent is down.
        let db = add_with_mac(lab, 1, "02:00:00:00:00:03")?;
        are_told(&everybody, &db.mac)?;
        overlay.agents.remove(1).kill();
        db.detach(lab.host(1))?;
        let db = add_with_mac(lab, 1, "02:00:00:00:00:04")?;
        overlay.agents.push(lab.start_agent(2, "")?);
        are_told(&everybody, &db.mac)?;
        Ok(overlay)
    });
}

/// As VRRP does it: the backup takes the address during the partition, and gives it up without a
/// word when it hears the master again. The master has noticed nothing.
fn through_a_partition(lab: &Lab, everybody: [&Ns; 4]) -> Result<()> {
    let options = format!("--network uber-net --allow-ip {FLOATING} --allow-ip {FLOATING6}");
    let [master, backup] = [(1, "master"), (2, "backup")].map(|(host, name)| {
        Container::attach(lab.host(host), &lab.add_container(name)?, name, &options)
    });
    let (master, backup) = (master?, backup?);
    announce(&master)?;
    for (from, ip) in with_addresses(&everybody) {
        let ip = ip.parse()?;
        wait_until("the master answers", LATER, || {
            ping(from, ip, 1, 56, false).is_ok_and(|stats| stats.lost() == 0)
        })?;
    }
    // An announcement from the last seconds before a partition would count as missed.
    sleep(Duration::from_secs(3));
    lab.partition(&[1], &[2])?;
    wait_until("the master's host is dead", LATER, || {
        let fdb = lab.host(2).overlay("fdb show");
        fdb.is_ok_and(|fdb| !fdb.contains(&master.mac))
    })?;
    announce(&backup)?;
    are_told(&everybody[2..], &backup.mac)?;
    lab.heal()?;
    are_told(&everybody, &backup.mac)?;
    for ip in [format!("{FLOATING}/24"), format!("{FLOATING6}/64")] {
        backup.ns.run(&format!("ip addr del {ip} dev eth0"))?;
    }
    are_told(&everybody, &master.mac)?;
    master.detach(lab.host(1))?;
    backup.detach(lab.host(2))
}

/// Adds a container with the address, as soon as that is free.
fn add_with_mac(lab: &Lab, host: usize, mac: &str) -> Result<Container> {
    let ns = lab.add_container(&format!("db{}", &mac[15..]))?;
    let options = format!("--network uber-net --ip {FLOATING} --mac-address {mac}");
    let mut added = Err(anyhow::anyhow!("not tried"));
    let _ = wait_until("the address is free", LATER, || {
        added = Container::attach(lab.host(host), &ns, "db", &options);
        added.is_ok()
    });
    added
}

fn are_told(all: &[&Ns], mac: &str) -> Result<()> {
    with_addresses(all).try_for_each(|(ns, ip)| {
        wait_until(&format!("{} has {ip} at {mac}", ns.label()), LATER, || {
            let entry = ns.run(&format!("ip neigh show to {ip}"));
            entry.is_ok_and(|entry| entry.contains(mac))
        })
    })
}

fn with_addresses<'a>(all: &[&'a Ns]) -> impl Iterator<Item = (&'a Ns, &'static str)> {
    all.iter()
        .flat_map(|ns| [(*ns, FLOATING), (*ns, FLOATING6)])
}
