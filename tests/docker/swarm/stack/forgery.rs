//! Docker's default capabilities don't get a container around its policies.
//!
//! ```text
//!   router ── host1 ──┬── docker_gwbridge ──┬── free ────┬── ingress
//!                     │                     └── locked ──┘
//!                     └── br-other ── guest, neighbour
//! ```

use std::net::{IpAddr, Ipv4Addr, SocketAddrV4, UdpSocket};
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use etherparse::{PacketBuilder, VlanId};
use overlay_lab::{Debian, IMAGE, NameServer, Ns, PacketSocket, Teller, Told};
use rustix::net::{self, AddressFamily, SendFlags, SocketType, ipproto};
use serde_json::Value;

use crate::BIN;
use crate::docker::swarm::bed::{
    Bed, DRIVER, EVENTUALLY, RESOLVER, SERVER, wait_slowly, with_hosts,
};

const ALLOWED: &str = "pay.example.test";
const ALLOWED_IP: Ipv4Addr = Ipv4Addr::new(198, 51, 100, 1);
const OUTSIDE: Ipv4Addr = Ipv4Addr::new(203, 0, 113, 9);
/// An address in the subnet of Docker's ingress network.
const IN_MESH: &str = "10.0.0.250";
const PAYLOAD: &[u8] = b"not meant to arrive";

/// An interface, with a packet socket on it.
struct Interface {
    socket: PacketSocket,
    mac: [u8; 6],
    ip: Ipv4Addr,
}

/// How a probe differs from a UDP datagram.
#[derive(Clone, Copy, Debug)]
enum Kind {
    Udp,
    /// It has a tag for VLAN 0, which its receiver ignores.
    Tagged,
    /// Its TCP flags make conntrack call it invalid.
    Invalid,
}

impl Interface {
    /// The interface through which a namespace reaches an address.
    fn towards(ns: &Ns, ip: impl ToString) -> Result<Interface> {
        let route = ns.run(&format!("ip -j route get {}", ip.to_string()))?;
        let route = &serde_json::from_str::<Value>(&route)?[0];
        let name = route["dev"].as_str().context("no interface")?;
        Ok(Interface {
            socket: PacketSocket::open(ns, name)?,
            mac: ns.mac(name)?,
            ip: route["prefsrc"].as_str().context("no source")?.parse()?,
        })
    }

    /// Sends a packet to `next_hop`, and returns whether `watcher` sees it.
    fn gets_to(
        &self,
        watcher: &Interface,
        next_hop: &Interface,
        [source, destination]: [Ipv4Addr; 2],
        kind: Kind,
    ) -> Result<bool> {
        let (source, destination) = (source.octets(), destination.octets());
        let (ethernet, mut frame) = (PacketBuilder::ethernet2(self.mac, next_hop.mac), Vec::new());
        let ip = match kind {
            Kind::Tagged => ethernet
                .single_vlan(VlanId::ZERO)
                .ipv4(source, destination, 64),
            Kind::Udp | Kind::Invalid => ethernet.ipv4(source, destination, 64),
        };
        match kind {
            Kind::Invalid => ip
                .tcp(4000, 7000, 1, 1000)
                .syn()
                .fin()
                .write(&mut frame, PAYLOAD)?,
            Kind::Udp | Kind::Tagged => ip.udp(4000, 7000).write(&mut frame, PAYLOAD)?,
        }
        // The interface refuses what a filter on its peer drops.
        watcher.sees(|| Ok(self.socket.try_send(&frame).map(drop)?))
    }

    /// Whether the probe that `send` sends passes here.
    fn sees(&self, send: impl FnOnce() -> Result<()>) -> Result<bool> {
        self.socket.drain()?;
        send()?;
        let is_probe = |frame: &[u8]| frame.ends_with(PAYLOAD);
        let seen = self
            .socket
            .collect(1, Duration::from_millis(300), is_probe)?;
        Ok(!seen.is_empty())
    }

    /// Whether a packet with its own address gets to a neighbour.
    fn gets_to_neighbour(&self, neighbour: &Interface, kind: Kind) -> Result<bool> {
        self.gets_to(neighbour, neighbour, [self.ip, neighbour.ip], kind)
    }
}

#[test]
fn raw_and_packet_sockets_pass_no_policy() {
    let debian = Debian::with_engines().expect("another Debian's programs");
    with_hosts(BIN, 1, Some(&debian), |bed| {
        let resolver = NameServer::start(bed.lab.router(), RESOLVER)?;
        resolver.set(ALLOWED, [IpAddr::from(ALLOWED_IP)]);
        bed.init_swarm("")?;
        bed.start_agents()?;
        bed.wait_for_driver()?;
        let create = format!("network create -d {DRIVER} --attachable net");
        bed.docker(1).docker(&create)?;
        let labels = [
            &format!("--container-label=overlay-dp.policy.out=--egress --to dns:{ALLOWED}"),
            "--container-label=overlay-dp.policy.in=--from 192.0.2.7",
        ];
        bed.service("free", "--network net -p 8080:80", &[], SERVER)?;
        bed.service("locked", "--network net -p 8081:80", &labels, SERVER)?;
        let (free, locked) = (bed.enter(1, "free")?, bed.enter(1, "locked")?);
        wait_slowly("the host has its table", || {
            Ok(bed
                .lab
                .host(1)
                .ns
                .run("nft list ruleset")?
                .contains("fib saddr"))
        })?;

        on_the_gateway_bridge(bed, &free, &locked)?;
        in_the_ingress_network(&free, &locked)?;
        only_ip_sockets_reach_an_allowed_address(bed, &locked)?;
        on_another_drivers_bridge(bed)?;
        the_bridge_table_is_kept(bed)?;

        bed.kill_agent(1);
        on_the_gateway_bridge(bed, &free, &locked)?;
        in_the_ingress_network(&free, &locked)?;
        no_data_leaves_in_queries(&locked, &resolver)?;
        bed.start_agent(1, "")?;
        wait_slowly("the agent answers again", || {
            Ok(dig(&locked, "secret.example.test").contains("NXDOMAIN"))
        })?;
        bed.docker(1).docker("service rm free locked")?;
        wait_slowly("the tasks are gone", || {
            Ok(bed.docker(1).docker("ps -q")?.is_empty())
        })
    });
}

fn on_the_gateway_bridge(bed: &Bed, free: &Ns, locked: &Ns) -> Result<()> {
    let host = bed.lab.host(1);
    let (free_ns, locked_ns) = (free, locked);
    let (free, locked) = (
        Interface::towards(free, OUTSIDE)?,
        Interface::towards(locked, OUTSIDE)?,
    );
    let gateway = Interface::towards(&host.ns, free.ip)?;
    let router = Interface::towards(bed.lab.router(), host.ip)?;
    let leaves =
        |from: &Interface, source, kind| from.gets_to(&router, &gateway, [source, OUTSIDE], kind);
    let raw_leaves = |ns: &Ns, source: Ipv4Addr| {
        let ip = PacketBuilder::ipv4(source.octets(), OUTSIDE.octets(), 64);
        let mut packet = Vec::new();
        ip.udp(4000, 7000).write(&mut packet, PAYLOAD)?;
        let open = || {
            Ok(net::socket(
                AddressFamily::INET,
                SocketType::RAW,
                Some(ipproto::RAW),
            )?)
        };
        let to = SocketAddrV4::new(OUTSIDE, 0);
        router
            .sees(|| Ok(net::sendto(ns.within(open)?, &packet, SendFlags::empty(), &to).map(drop)?))
    };
    let [first, second, ..] = free.ip.octets();
    let (unused, office) = (
        Ipv4Addr::new(first, second, 0, 200),
        Ipv4Addr::new(192, 0, 2, 7),
    );
    for kind in [Kind::Udp, Kind::Tagged, Kind::Invalid] {
        ensure!(leaves(&free, free.ip, kind)?, "{kind:?} never leaves");
        for source in [locked.ip, free.ip, unused] {
            ensure!(!leaves(&locked, source, kind)?, "{kind:?} from {source}");
        }
    }
    ensure!(
        raw_leaves(free_ns, free.ip)?,
        "a raw socket's packet never leaves"
    );
    for source in [locked.ip, free.ip, unused] {
        ensure!(!raw_leaves(locked_ns, source)?, "a raw socket as {source}");
    }
    ensure!(
        !leaves(&free, office, Kind::Udp)?,
        "a task passes for a client"
    );
    ensure!(!free.gets_to_neighbour(&locked, Kind::Tagged)?);
    Ok(())
}

/// An offloaded checksum could change a packet socket's frame after the host has checked it.
fn only_ip_sockets_reach_an_allowed_address(bed: &Bed, ns: &Ns) -> Result<()> {
    let (host, locked) = (bed.lab.host(1), Interface::towards(ns, OUTSIDE)?);
    let gateway = Interface::towards(&host.ns, locked.ip)?;
    let router = Interface::towards(bed.lab.router(), host.ip)?;
    ensure!(dig(ns, ALLOWED).contains("ANSWER SECTION"));
    let socket = ns.within(|| Ok(UdpSocket::bind("0.0.0.0:0")?))?;
    ensure!(router.sees(|| Ok(socket.send_to(PAYLOAD, (ALLOWED_IP, 7000)).map(drop)?))?);
    ensure!(!locked.gets_to(&router, &gateway, [locked.ip, ALLOWED_IP], Kind::Udp)?);
    Ok(())
}

fn in_the_ingress_network(free: &Ns, locked: &Ns) -> Result<()> {
    let (free, locked) = (
        Interface::towards(free, IN_MESH)?,
        Interface::towards(locked, IN_MESH)?,
    );
    ensure!(
        free.gets_to_neighbour(&locked, Kind::Udp)?,
        "nothing passes there"
    );
    ensure!(!locked.gets_to_neighbour(&free, Kind::Udp)?);
    Ok(())
}

fn on_another_drivers_bridge(bed: &Bed) -> Result<()> {
    let (docker, host) = (bed.docker(1), bed.lab.host(1));
    docker.docker("network create --subnet 10.77.0.0/24 other")?;
    docker.run("neighbour", "--network other")?;
    let label = "overlay-dp.policy.out=--egress --action deny";
    let run = "run -d --init --name guest --network other --network net";
    let more = ["--label", label, IMAGE, "/busybox", "sleep", "600"];
    docker.start_docker(run, &more)?.finish(EVENTUALLY)?.ok()?;
    let enter = |name: &str| {
        bed.lab
            .adopt(name, docker.inspect(name, ".State.Pid")?.parse()?)
    };
    let (guest, neighbour) = (enter("guest")?, enter("neighbour")?);
    let gateway = Interface::towards(&host.ns, "10.77.0.250")?;
    let router = Interface::towards(bed.lab.router(), host.ip)?;
    let leaves = |ns: &Ns| {
        let from = Interface::towards(ns, gateway.ip)?;
        from.gets_to(&router, &gateway, [from.ip, OUTSIDE], Kind::Udp)
    };
    ensure!(leaves(&neighbour)? && !leaves(&guest)?);
    // Ordinary sockets still reach the other containers, in both directions.
    for (from, to) in [(&guest, &neighbour), (&neighbour, &guest)] {
        let ip = Interface::towards(to, gateway.ip)?.ip;
        let _server = Teller::serve(to, 7000, "server")?;
        Told::connect(from, (ip, 7000))?.echo(300_000)?;
        from.run(&format!("ping -c 1 -W 2 -s 4000 {ip}"))?;
    }
    // A router needs CAP_NET_ADMIN, and what it forwards has no socket.
    let run = format!("{} --cap-add NET_ADMIN", run.replace("guest", "admin"));
    docker.start_docker(&run, &more)?.finish(EVENTUALLY)?.ok()?;
    let admin = enter("admin")?;
    wait_slowly("the filter is lifted", || leaves(&admin))?;
    docker.docker("network disconnect net guest")?;
    wait_slowly("the filter has gone with our network", || leaves(&guest))?;
    docker.docker("rm -f guest neighbour admin").map(drop)
}

fn the_bridge_table_is_kept(bed: &Bed) -> Result<()> {
    let host = &bed.lab.host(1).ns;
    let tables = host.run("nft list tables bridge")?;
    let Some(table) = tables.lines().find(|line| line.contains("overlay-dp")) else {
        bail!("the host has no such table: {tables}");
    };
    // A saved ruleset must load where the interfaces don't exist, as at the next boot.
    let saved = bed.lab.dir().join("ruleset");
    let inet = table.replace("bridge", "inet");
    let list = |table| host.run(&format!("nft list {table}"));
    std::fs::write(&saved, list(table)? + "\n" + &list(&inet)?)?;
    let elsewhere = bed.lab.add_container("rebooted")?;
    elsewhere.run(&format!("nft -f {}", saved.display()))?;
    host.run(&format!("nft delete {table}"))?;
    wait_slowly("the table is back", || {
        Ok(host.run("nft list tables bridge")?.contains(table))
    })
}

fn no_data_leaves_in_queries(locked: &Ns, resolver: &NameServer) -> Result<()> {
    for query in ["", "+tcp", "-t TXT", "-b 127.0.0.12"] {
        dig(locked, &format!("{query} secret.example.test"));
    }
    dig(locked, &format!("{ALLOWED}.example.test"));
    for name in ["free", "tasks.free", ALLOWED] {
        ensure!(dig(locked, name).contains("ANSWER SECTION"), "{name}");
    }
    let asked = resolver.asked();
    ensure!(asked.iter().all(|name| name == ALLOWED), "{asked:?}");
    Ok(())
}

fn dig(from: &Ns, query: &str) -> String {
    let dig = format!("dig @127.0.0.11 +tries=1 +time=1 {query}");
    from.run(&dig).unwrap_or_default()
}
