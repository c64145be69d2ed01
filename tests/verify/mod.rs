//! `overlay-dp verify` finds what was damaged behind the agent's back, and `--repair` mends it.
//! Ordinary operation shows neither there nor in the drop counters.
//!
//! ```text
//!   c1 ─ host1 eth0 172.31.1.5/24 ── router ── 192.168.1.5/24 eth0 host2 ─ c2
//!        (all that is damaged)
//! ```

mod frames;

use std::fs::File;
use std::net::IpAddr;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use overlay_lab::{Container, Host, LabSpec, Overlay, hex, test, wait_until};
use serde_json::Value;

use crate::BIN;

/// In which a machine with much else to do is done with what it does at once.
const SOON: Duration = Duration::from_secs(10);
/// A MAC, an address and a VTEP is left over has.
const NOBODY: &str = "02 99 00 00 00 01";
const NOBODYS_IP: [u8; 4] = [10, 0, 0, 99];
const NOBODYS_VTEP: [u8; 4] = [192, 168, 7, 7];

#[test]
fn damage_is_found_and_mended_with_tcx() {
    damage_is_found_and_mended("tcx");
}

/// Only the programs are attached in another way.
#[test]
fn damage_is_found_and_mended_with_xdp() {
    damage_is_found_and_mended("xdp");
}

#[test]
fn new_hosts_and_containers_drop_nothing() {
    test(BIN, LabSpec::default(), |lab| {
        let overlay = Overlay::start(lab, "")?;
        for container in &overlay.containers {
            let shown = container.ns.run("ip -j -s link show eth0")?;
            let counters = &serde_json::from_str::<Value>(&shown)?[0]["stats64"];
            let dropped = ["rx", "tx"].map(|it| counters[it]["dropped"].as_u64());
            ensure!(dropped == [Some(0); 2], "{}: {counters}", container.name);
        }
        for host in lab.hosts() {
            let status = host.overlay_json("status")?;
            let drops = status["drops"].as_object().context("no drops")?;
            ensure!(drops.values().all(|count| count == 0), "{drops:?}");
            ensure!(status["stats"]["unknown-probe"].is_u64(), "{status}");
        }
        Ok(overlay)
    });
}

/// A runtime removes a container's namespace by name before the kernel deletes the port.
#[test]
fn a_stopping_container_is_a_difference_only_if_its_port_stays() {
    test(BIN, LabSpec::default(), |lab| {
        let overlay = Overlay::start(lab, "")?;
        lab.verify_clean(3 * SOON)?;
        let is_clean = |when: &str| {
            for host in lab.hosts() {
                let found = host.differences()?;
                ensure!(found.is_empty(), "{when}: {found:#?}");
            }
            Ok(())
        };
        let (host, stuck) = (lab.host(2), overlay.c(2));
        for (name, linger) in [("quick", Duration::ZERO), ("slow", SOON / 10)] {
            let ns = lab.add_container(name)?;
            Container::add(lab, 1, &ns, name)?;
            let last_user = File::open(ns.path())?;
            ns.delete()?;
            std::thread::scope(|scope| {
                scope.spawn(move || {
                    std::thread::sleep(linger);
                    drop(last_user);
                });
                is_clean(name)
            })?;
        }
        let last_user = File::open(stuck.ns.path())?;
        stuck.ns.delete()?;
        let found = host.differences()?;
        ensure!(
            found.len() == 1 && found[0].contains(&stuck.name),
            "{found:#?}"
        );
        drop(last_user);
        // This is the host's last container, so its router and its addresses go too.
        is_clean("after the last container")?;
        Ok(overlay)
    });
}

fn damage_is_found_and_mended(datapath: &str) {
    test(BIN, LabSpec::default(), |lab| {
        let overlay = Overlay::start(lab, &format!("--datapath {datapath}"))?;
        // What comes last of itself: next hops, the host's own ports, rules.
        lab.verify_clean(Duration::from_secs(30))?;
        let bed = Bed {
            host: lab.host(1),
            c1: overlay.c(1),
            c2: overlay.c(2),
        };
        if datapath == "tcx" {
            bed.maps()?;
        }
        bed.programs()?;
        if datapath == "tcx" {
            bed.container()?;
            bed.interfaces()?;
        } else {
            bed.network_service_restarts()?;
            bed.dhcp_client_adopts_the_interfaces()?;
        }
        Ok(overlay)
    });
}

struct Bed<'a> {
    host: &'a Host,
    c1: &'a Container,
    c2: &'a Container,
}

impl Bed<'_> {
    /// Entries that are missing, wrong, or nobody's.
    fn maps(&self) -> Result<()> {
        let vni = hex(4096_u32.to_ne_bytes());
        let mac = self.c2.mac.replace(':', " ");
        let fdb = |mac: &str| format!("{vni} {mac} 00 00");
        let neighbour = |ip: [u8; 4]| format!("{vni} {}", hex(mapped(ip)));
        let IpAddr::V4(ip) = self.c2.ip else {
            anyhow::bail!("no IPv4 address");
        };
        let (vtep, port) = ([192, 168, 1, 5], self.host.port_ifindex("test.1")?);
        let port = hex(u32::try_from(port)?.to_ne_bytes());
        let floating = format!("{port} {}", hex(mapped(NOBODYS_IP)));
        let what = "floating address is left over";
        self.damage("OVL_FLOATING", "maps", what, || {
            self.set("OVL_FLOATING", &floating, &hex([1, 0, 0, 0]))
        })?;
        for (map, key, what) in [
            ("OVL_FDB", fdb(&mac), "FDB entry missing"),
            (
                "OVL_NEIGHBOURS",
                neighbour(ip.octets()),
                "neighbour missing",
            ),
            ("OVL_VTEPS", hex(mapped(vtep)), "VTEP missing"),
            ("OVL_NETWORKS", vni.clone(), "network missing"),
            ("OVL_PORTS", port, "port missing"),
        ] {
            self.damage(map, "maps", what, || self.delete(map, &key))?;
        }
        for (map, key, new, what) in [
            ("OVL_FDB", fdb(&mac), fdb(NOBODY), "FDB entry is left over"),
            (
                "OVL_NEIGHBOURS",
                neighbour(ip.octets()),
                neighbour(NOBODYS_IP),
                "neighbour is left over",
            ),
            (
                "OVL_VTEPS",
                hex(mapped(vtep)),
                hex(mapped(NOBODYS_VTEP)),
                "VTEP is left over",
            ),
        ] {
            let value = self.host.bpf_value(map, &key)?;
            self.damage(map, "maps", what, || self.set(map, &new, &value))?;
        }
        let own = neighbour([10, 0, 0, 1]);
        let wrong = self.host.bpf_value("OVL_NEIGHBOURS", &own)?;
        self.damage("another's MAC", "maps", "neighbour differs", || {
            self.set("OVL_NEIGHBOURS", &neighbour(ip.octets()), &wrong)
        })?;
        let first = hex([0; 4]);
        self.damage("OVL_CONFIG", "maps", "configuration", || {
            self.set("OVL_CONFIG", &first, &hex([0; 28]))
        })?;
        self.damage("OVL_XSKS", "maps", "slow path", || {
            self.delete("OVL_XSKS", &first)
        })
    }

    fn set(&self, map: &str, key: &str, value: &str) -> Result<()> {
        let entry = format!("key hex {key} value hex {value}");
        self.host.bpf_map("update", map, &entry).map(drop)
    }

    fn delete(&self, map: &str, key: &str) -> Result<()> {
        let key = format!("key hex {key}");
        self.host.bpf_map("delete", map, &key).map(drop)
    }

    /// Links whose pin is gone, and one that was detached by force behind its pin.
    fn programs(&self) -> Result<()> {
        let port = self.host.port_ifindex("test.1")?;
        for (pin, interface) in [
            (format!("port-{port}-*"), "ovp-"),
            ("uplink-*".to_owned(), "eth0"),
            ("punt-near-*".to_owned(), "ovl-punt"),
            ("punt-far-*".to_owned(), "ovl-agent"),
        ] {
            self.damage(&pin, "kernel", interface, || {
                Ok(std::fs::remove_file(self.host.pin(&pin)?)?)
            })?;
        }
        for (pin, interface) in [
            (format!("port-{port}-*"), "ovp-"),
            ("uplink-*".to_owned(), "eth0"),
        ] {
            self.damage(&format!("detached {pin}"), "kernel", interface, || {
                let pin = self.host.pin(&pin)?;
                let line = format!("bpftool link detach pinned {}", pin.display());
                self.host.ns.run(&line).map(drop)
            })?;
        }
        Ok(())
    }

    /// What somebody has changed inside.
    fn container(&self) -> Result<()> {
        let ns = &self.c1.ns;
        let port = self.host.port_ifindex("test.1")?;
        let links = self.host.ns.run("ip -o link show")?;
        let mut links = links.lines();
        let port = links.find(|line| line.starts_with(&format!("{port}: ")));
        let port = port.and_then(|line| line.split([' ', '@', ':']).nth(2));
        let down = format!("ip link set {} down", port.context("no port")?);
        for (inside, line, what) in [
            (true, "ip addr del 10.0.0.2/24 dev eth0", "lacks 10.0.0.2"),
            (true, "ip route del default", "no default route"),
            (true, "ip route del 10.0.0.0/24", "no route to 10.0.0.0/24"),
            (true, "ip link set eth0 down", "is down"),
            (true, "ip link set eth0 mtu 1400", "MTU of 1400"),
            (true, "ip link set eth0 address 02:99:00:00:00:01", "MAC"),
            (false, &down, "is down"),
        ] {
            self.damage(line, "kernel", what, || {
                let ns = if inside { ns } else { &self.host.ns };
                ns.run(line).map(drop)
            })?;
            // Its way out is back as well.
            let route = ns.run("ip route show default")?;
            ensure!(route.contains("via 10.0.0.1 "), "after {line}: '{route}'");
        }
        Ok(())
    }

    /// The agent's own interfaces, and the rules for what leaves.
    fn interfaces(&self) -> Result<()> {
        let ns = &self.host.ns;
        for name in ["ovl-punt", "ovl-agent", "ovl-crypters", "ovl-gro-4789"] {
            self.damage(name, "kernel", name, || {
                ns.run(&format!("ip link set {name} down")).map(drop)
            })?;
        }
        self.damage("a port too many", "kernel", "ovp-0badcafe", || {
            ns.run("ip link add ovp-0badcafe type veth peer name lost")?;
            let owner = format!("overlay-dp:{}", self.host.instance);
            ns.run(&format!("ip link set ovp-0badcafe alias {owner}"))
                .map(drop)
        })?;
        ensure!(!ns.run("ip -br link")?.contains("lost"), "its peer is left");
        Ok(())
    }

    /// A restart of the host's network service takes down and flushes the interfaces that it doesn't
    /// know. The agent restores them without `--repair`.
    fn network_service_restarts(&self) -> Result<()> {
        let ns = &self.host.ns;
        let links = ns.run("ip -br link")?;
        let names = links.lines().filter_map(|it| it.split([' ', '@']).next());
        let mut restart = Vec::new();
        for name in names.filter(|name| name.starts_with("ov")) {
            restart.push(format!("ip link set {name} down"));
            restart.push(format!("ip addr flush dev {name}"));
        }
        ensure!(restart.len() >= 2 * 8, "{links}");
        let route = vec!["ip route del 10.0.0.0/24 dev ovr-4096".to_owned()];
        for lines in [route, restart] {
            lines.iter().try_for_each(|line| ns.run(line).map(drop))?;
            let is_restored = || self.host.differences().is_ok_and(|it| it.is_empty());
            // The agent waits longer after each repair.
            wait_until("the agent restores its interfaces", 3 * SOON, is_restored)
                .with_context(|| format!("after {lines:?}: {:?}", self.host.differences()))?;
            wait_until("they reach each other", SOON, || self.c1.reaches(self.c2))?;
            ns.run(&format!("ping -c1 -w10 {}", self.c2.ip))?;
        }
        Ok(())
    }

    /// A DHCP client gives each interface a link-local address and routes. The agent removes them
    /// without `--repair`, and leaves the operator's own alone.
    fn dhcp_client_adopts_the_interfaces(&self) -> Result<()> {
        let ns = &self.host.ns;
        ns.run("ip link add ovp-vpn up type veth peer name vpn")?;
        ns.run("ip addr add 198.18.0.1/24 dev ovp-vpn")?;
        ns.run(&format!("ip route add 198.19.0.0/24 via {}", self.c2.ip))?;
        let config = || anyhow::Ok(ns.run("ip -4 -o addr")? + &ns.run("ip route")?);
        let before = config()?;
        let is_restored = || config().is_ok_and(|now| now == before);
        let links = ns.run("ip -br link show up")?;
        let names = links
            .lines()
            .filter_map(|line| line.split([' ', '@']).next());
        for (number, name) in
            (1..).zip(names.filter(|name| name.starts_with("ov") && *name != "ovp-vpn"))
        {
            ns.run(&format!("ip addr add 169.254.7.{number}/16 dev {name}"))?;
            wait_until(&format!("{name} loses the address"), SOON, is_restored)?;
            ns.run(&format!(
                "ip route add default dev {name} metric 1000 proto dhcp"
            ))?;
            wait_until(&format!("{name} loses the route"), SOON, is_restored)?;
        }
        // The agent waits twice as long each time, until `verify` gets there first.
        let mut found = Vec::new();
        for _ in 0..12 {
            ns.run("ip addr add 169.254.7.7/16 dev ovr-4096")?;
            found = self.host.differences()?;
            wait_until("the address is gone", 2 * SOON, is_restored)?;
            if !found.is_empty() {
                break;
            }
        }
        let is_reported =
            |line: &String| line.contains("169.254.7.7") && line.contains("ov[clpr]-*");
        ensure!(found.iter().any(is_reported), "{found:?}");
        ensure!(
            before.contains("198.18.0.1") && before.contains("198.19.0.0/24"),
            "{before}"
        );
        ns.run(&format!("ping -c1 -w10 {}", self.c2.ip))?;
        ns.run("ip link del ovp-vpn").map(drop)
    }

    /// Damages something: `verify` finds it at that place, in these words; `--repair` mends it and
    /// says so; then nothing differs, and the containers reach each other.
    fn damage(
        &self,
        what: &str,
        place: &str,
        words: &str,
        inflict: impl Fn() -> Result<()>,
    ) -> Result<()> {
        // The agent repairs some damage by itself, and may get there first. It waits twice as long
        // each time before it restores an interface.
        let mut tries = 8;
        loop {
            inflict().with_context(|| format!("damaging {what}"))?;
            tries -= 1;
            let repaired = self.is_found_and_repaired(what, place, words);
            if repaired.is_ok() || tries == 0 || !self.host.differences()?.is_empty() {
                return repaired;
            }
        }
    }

    fn is_found_and_repaired(&self, what: &str, place: &str, words: &str) -> Result<()> {
        let found = self.host.differences()?;
        let is_it = |line: &String| line.starts_with(place) && line.contains(words);
        ensure!(
            found.iter().any(is_it),
            "{what}: no '{place}' with '{words}' in {found:#?}"
        );
        self.host.overlay_fails("verify", &["difference"])?;
        let report = self.host.overlay_json("verify --repair")?;
        let rows: Vec<&Value> = report.as_array().into_iter().flatten().collect();
        ensure!(
            !rows.is_empty() && rows.iter().all(|row| row["repaired"] == true),
            "{what} was not repaired: {report:#}"
        );
        let left = self.host.differences()?;
        ensure!(left.is_empty(), "{what}: after its repair {left:#?}");
        for (from, to) in [(self.c1, self.c2), (self.c2, self.c1)] {
            let reaches = wait_until("they reach each other", SOON, || from.reaches(to));
            reaches.with_context(|| format!("after the repair of {what}"))?;
        }
        Ok(())
    }
}

/// An IPv4 address as keys of maps have it.
fn mapped(ip: [u8; 4]) -> [u8; 16] {
    std::net::Ipv4Addr::from(ip).to_ipv6_mapped().octets()
}
