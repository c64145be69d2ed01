//! The start of an SCTP association, on raw sockets, because kernels may lack SCTP.

use std::net::{SocketAddr, UdpSocket};

use anyhow::{Result, ensure};
use overlay_lab::Ns;
use rustix::net::{AddressFamily, SocketType, ipproto, socket};

use crate::cni::SOON;

const CLIENT_PORT: u16 = 40_000;
const INIT: u8 = 1;
const INIT_ACK: u8 = 2;
/// The verification tag of both ends.
const TAG: u32 = 7;

/// Checks that an INIT for `to` arrives at `port` of `server`, and that the reply comes from `to`.
pub fn reaches(client: &Ns, to: SocketAddr, server: &Ns, port: u16) -> Result<()> {
    let (client, server) = (open(client)?, open(server)?);
    client.send_to(&packet(CLIENT_PORT, to.port(), INIT), to)?;
    let from = expect(&server, &packet(CLIENT_PORT, port, INIT))?;
    server.send_to(&packet(port, CLIENT_PORT, INIT_ACK), from)?;
    let from = expect(&client, &packet(to.port(), CLIENT_PORT, INIT_ACK))?;
    ensure!(from.ip() == to.ip(), "the reply is from {from}");
    Ok(())
}

fn open(ns: &Ns) -> Result<UdpSocket> {
    let raw = || {
        Ok(socket(
            AddressFamily::INET,
            SocketType::RAW,
            Some(ipproto::SCTP),
        )?)
    };
    let socket = UdpSocket::from(ns.within(raw)?);
    socket.set_read_timeout(Some(SOON))?;
    Ok(socket)
}

/// Waits for this packet, and returns its sender. A kernel with SCTP sends aborts in between.
fn expect(socket: &UdpSocket, packet: &[u8]) -> Result<SocketAddr> {
    let mut buffer = [0; 256];
    loop {
        let (len, from) = socket.recv_from(&mut buffer)?;
        if buffer[..len].ends_with(packet) {
            return Ok(from);
        }
    }
}

/// A packet with one chunk (RFC 9260, sections 3.1 and 3.3.2).
fn packet(from: u16, to: u16, chunk: u8) -> Vec<u8> {
    let tag = if chunk == INIT { 0 } else { TAG };
    let ports = u32::from(from) << 16 | u32::from(to);
    let (head, window, streams, tsn) = (u32::from(chunk) << 24 | 20, 65_535, 0x0001_0001, 1);
    let words = [ports, tag, 0, head, TAG, window, streams, tsn];
    let mut packet: Vec<u8> = words.into_iter().flat_map(u32::to_be_bytes).collect();
    let shift = |crc: u32, _| (crc >> 1) ^ ((crc & 1) * 0x82f6_3b78);
    let add = |crc: u32, byte: &u8| (0..8).fold(crc ^ u32::from(*byte), shift);
    let crc32c = !packet.iter().fold(u32::MAX, add);
    packet[8..12].copy_from_slice(&crc32c.to_le_bytes());
    packet
}
