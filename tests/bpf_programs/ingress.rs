//! Connections from one port of an outside client, through several routers, to the task A. Each
//! expected frame is built from scratch, so that its checksums are those of a sender.

use overlay_common::checksum;
use overlay_common::conntrack::tcp::{ACK, FIN, RST, SYN};
use overlay_common::counters::DropReason;
use overlay_common::layout::{FDB_ROUTER, FdbEntry, FdbKey};
use overlay_common::punt::{Kind, Reason};
use overlay_common::wire::{be16, map_v4};

use super::checks::*;
use super::frames::*;
use super::object::{Hook, Object, Outcome, PORT, UPLINK};
use super::service::{Packet, end};
use super::translation::error;
use super::world::*;

const GATEWAY: Ip4 = [10, 0, 0, 1];
const CLIENT: Ip4 = [203, 0, 113, 137];
const CLIENT_PORT: u16 = 40_000;
/// Other hosts' routers.
const ROUTERS: [Ip4; 3] = [R, [10, 0, 0, 11], [10, 0, 0, 12]];

struct Host {
    object: Object,
    packet: Packet,
    port: Hook,
    uplink: Hook,
}

/// A new host for each of these kinds of packets, with each kind of hook.
fn hosts(packets: [Packet; 2]) -> impl Iterator<Item = Host> {
    let mut tables = tables();
    let mut place = |ip, entry| tables.fdb.insert(FdbKey::new(VNI, mac(ip)), entry);
    place(A, FdbEntry::local(PORT_A).identified(1));
    place(GATEWAY, FdbEntry::gateway(PORT_B));
    for router in ROUTERS {
        place(router, FdbEntry::remote(map_v4(VTEP_R)).with(FDB_ROUTER));
    }
    let network = tables.networks.get_mut(&VNI).unwrap();
    (network.net4, network.mask4) = ([10, 0, 0, 0], [255, 255, 255, 0]);
    (network.net6, network.mask6) = (ip6([0; 4]), (u128::MAX << 7).to_be_bytes());
    let hooks = packets.into_iter().zip(PORT.into_iter().zip(UPLINK));
    hooks.map(move |(packet, (port, uplink))| Host {
        object: Object::load(&tables),
        packet,
        port,
        uplink,
    })
}

fn tcp_hosts() -> impl Iterator<Item = Host> {
    hosts([Packet::Tcp4, Packet::Tcp6])
}

/// Where the transport header starts.
fn transport(frame: &[u8]) -> usize {
    if frame[12] == 8 { 34 } else { 54 }
}

impl Host {
    fn with_flags(&self, mut frame: Vec<u8>, flags: u8) -> Vec<u8> {
        if let Packet::Tcp4 | Packet::Tcp6 = self.packet {
            let at = transport(&frame);
            let tcp = &mut frame[at..];
            let sum = checksum::update(be16(tcp[16], tcp[17]), tcp[13].into(), flags.into());
            tcp[13] = flags;
            tcp[16..18].copy_from_slice(&sum.to_be_bytes());
        }
        frame
    }

    fn request(&self, router: Ip4, port: u16, flags: u8) -> Vec<u8> {
        let frame = self.packet.frame((mac(router), CLIENT), end(A), (port, 80));
        self.with_flags(frame, flags)
    }

    fn reply(&self, router: Ip4, port: u16, flags: u8) -> Vec<u8> {
        let frame = self.packet.frame(end(A), (mac(router), CLIENT), (80, port));
        self.with_flags(frame, flags)
    }

    fn receive(&mut self, frame: &[u8]) -> Outcome {
        self.object.run(self.uplink, &from_r(frame))
    }

    /// The client sends through a router. Returns the port that the task sees.
    #[track_caller]
    fn client(&mut self, router: Ip4, port: u16, flags: u8) -> u16 {
        let arrived = self.receive(&self.request(router, port, flags)).bytes;
        let at = transport(&arrived);
        let seen = be16(arrived[at], arrived[at + 1]);
        assert_eq!(arrived, self.request(router, seen, flags));
        seen
    }

    /// Checks that the task's reply to the port `seen` goes through `router` to the client's `port`.
    #[track_caller]
    fn server(&mut self, seen: u16, flags: u8, (router, port): (Ip4, u16)) {
        let sent = self.reply(GATEWAY, seen, flags);
        let left = self.object.run(self.port, &sent).bytes;
        assert_eq!(left[50..], self.reply(router, port, flags));
    }

    /// Opens a connection. Returns the port that the task sees.
    #[track_caller]
    fn open(&mut self, router: Ip4, port: u16) -> u16 {
        let seen = self.client(router, port, SYN);
        self.server(seen, SYN | ACK, (router, port));
        assert_eq!(self.client(router, port, ACK), seen);
        seen
    }
}

#[test]
fn connections_from_one_port_through_several_routers_stay_apart() {
    let tcp6_first = hosts([Packet::Tcp6, Packet::Tcp4]);
    for mut host in tcp_hosts().chain(tcp6_first) {
        // All handshakes overlap, and each SYN is repeated.
        let seen = ROUTERS.map(|router| host.client(router, CLIENT_PORT, SYN));
        assert_eq!(seen[0], CLIENT_PORT);
        assert!(seen[1] != seen[0] && !seen[..2].contains(&seen[2]));
        for (flags, answer) in [(SYN, SYN | ACK), (ACK, ACK)] {
            let again = ROUTERS.map(|router| host.client(router, CLIENT_PORT, flags));
            assert_eq!(again, seen);
            for (router, seen) in ROUTERS.into_iter().zip(seen) {
                host.server(seen, answer, (router, CLIENT_PORT));
            }
        }
        assert_eq!(host.object.connections(), 3);

        // The client also uses the port that is an alias.
        host.client(ROUTERS[0], seen[1], ACK);
        assert!(!seen.contains(&host.open(ROUTERS[0], seen[1])));
        // An alias outlives the connection that it has made way for.
        host.client(ROUTERS[0], CLIENT_PORT, RST);
        host.object.age_connections(3600);
        host.server(seen[1], ACK, (ROUTERS[1], CLIENT_PORT));
        assert_eq!(host.client(ROUTERS[1], CLIENT_PORT, ACK), seen[1]);
    }
}

#[test]
fn a_closed_connection_frees_its_port() {
    for mut host in tcp_hosts() {
        host.open(ROUTERS[0], CLIENT_PORT);
        host.client(ROUTERS[0], CLIENT_PORT, RST);
        assert_eq!(host.open(ROUTERS[1], CLIENT_PORT), CLIENT_PORT);
        host.client(ROUTERS[1], CLIENT_PORT, FIN | ACK);
        assert_ne!(host.open(ROUTERS[2], CLIENT_PORT), CLIENT_PORT);
        host.server(CLIENT_PORT, FIN | ACK, (ROUTERS[1], CLIENT_PORT));
        host.client(ROUTERS[1], CLIENT_PORT, ACK);
        assert_eq!(host.open(ROUTERS[0], CLIENT_PORT), CLIENT_PORT);
        // The task's socket lives until the last ACK, and would refuse the SYN.
        host.client(ROUTERS[0], CLIENT_PORT, FIN | ACK);
        host.server(CLIENT_PORT, FIN | ACK, (ROUTERS[0], CLIENT_PORT));
        assert_ne!(host.open(ROUTERS[1], CLIENT_PORT), CLIENT_PORT);
    }
}

#[test]
fn a_connection_without_a_free_alias_is_refused() {
    for mut host in tcp_hosts() {
        let ports = (32_769..32_768 + 1024).step_by(2).chain([32_768]);
        for port in ports {
            assert_eq!(host.open(ROUTERS[0], port), port);
        }
        let outcome = host.receive(&host.request(ROUTERS[1], 32_768, SYN));
        assert_eq!(outcome.drops, [DropReason::ConntrackFull]);
        host.server(32_768, ACK, (ROUTERS[0], 32_768));
    }
}

#[test]
fn replies_follow_a_flow_that_moves() {
    for mut host in tcp_hosts().chain(hosts([Packet::Udp4, Packet::Udp6])) {
        host.open(ROUTERS[0], CLIENT_PORT);
        for router in [ROUTERS[1], ROUTERS[0]] {
            assert_eq!(host.client(router, CLIENT_PORT, ACK), CLIENT_PORT);
            host.server(CLIENT_PORT, ACK, (router, CLIENT_PORT));
        }
    }
}

#[test]
fn icmp_errors_are_translated_for_an_alias() {
    for mut host in tcp_hosts() {
        host.open(ROUTERS[0], CLIENT_PORT);
        let router = ROUTERS[1];
        let alias = host.open(router, CLIENT_PORT);
        let too_big = |port| error(router, A, &host.reply(router, port, ACK), 99);
        let (sent, arrives) = (too_big(CLIENT_PORT), too_big(alias));
        assert_eq!(host.receive(&sent).bytes, arrives);

        // The agent's own error must quote the port that the task knows.
        let mut large = host.reply(GATEWAY, alias, ACK);
        large.resize(14 + MTU as usize + 1, 0);
        let outcome = host.object.run(host.port, &large);
        let quoted = punted(&outcome, Kind::FromPort, Reason::TooBig);
        assert_eq!(quoted[..80], large[..80]);
    }
}
