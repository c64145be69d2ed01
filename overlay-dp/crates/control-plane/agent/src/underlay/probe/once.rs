//! Echo requests for callers that can't wait until a VTEP's next regular probe.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use overlay_common::echo;
use overlay_common::outer::{OuterV4, OuterV6};
use overlay_common::wire::{ETH_LEN, VXLAN_LEN, ip16};
use overlay_dataplane::Echoes;
use overlay_dataplane::slowpath::EchoReply;
use rustix::net::{
    AddressFamily, SendFlags, SocketFlags, SocketType, ipproto, sendto, socket_with,
};
use tokio::net::UdpSocket;
use tokio::sync::broadcast::Receiver;
use tokio::time::{Instant, timeout_at};

use crate::exchange::Attempts;
use crate::reachability::probes::{FLOOR, headers};

const ATTEMPTS: Attempts = Attempts {
    count: 4,
    interval: Duration::from_millis(250),
};

/// Whether one of these VTEPs answers. `own` is this host's.
///
/// # Errors
/// Returns an error if the kernel provides no socket.
pub async fn answers(own: IpAddr, vteps: &[SocketAddr], echoes: &Echoes) -> io::Result<bool> {
    let socket = UdpSocket::from_std(overlay_host::echo_socket(own)?)?;
    let (nonce, mut echoes) = (rand::random(), echoes.subscribe());
    let send = || {
        send_all(vteps, |vtep| {
            sendto(&socket, &request(own, nonce), SendFlags::empty(), &vtep)
        })
    };
    let answer = async {
        while next_nonce(&socket, &mut echoes).await? != Some(nonce) {}
        Ok(())
    };
    ATTEMPTS.exchange(send, answer).await
}

/// Sends a VTEP `count` requests within a moment, and returns how many get no answer.
///
/// # Errors
/// Returns an error if the kernel provides no socket.
pub async fn count_lost(
    own: IpAddr,
    vtep: SocketAddr,
    count: usize,
    echoes: &Echoes,
) -> io::Result<usize> {
    let mut echoes = echoes.subscribe();
    let socket = UdpSocket::from_std(overlay_host::echo_socket(own)?)?;
    let mut open = Vec::from_iter(std::iter::repeat_with(rand::random::<u64>).take(count));
    for nonce in &open {
        sent(vtep, socket.send_to(&request(own, *nonce), vtep).await);
    }
    let deadline = Instant::now() + ATTEMPTS.count * ATTEMPTS.interval;
    while !open.is_empty()
        && let Ok(received) = timeout_at(deadline, next_nonce(&socket, &mut echoes)).await
    {
        let answered = received?;
        open.retain(|nonce| Some(*nonce) != answered);
    }
    Ok(open.len())
}

/// Like [`answers`], but the request is sent from the data port, as containers' frames are. So the
/// answer passes the uplink's program, which hands it to the slow path. `echoes` are the slow
/// path's.
///
/// # Errors
/// Returns an error if the kernel provides no socket.
pub async fn answers_to_data_port(
    own: SocketAddr,
    vteps: &[SocketAddr],
    echoes: &Echoes,
) -> io::Result<bool> {
    let family = match own {
        SocketAddr::V4(_) => AddressFamily::INET,
        SocketAddr::V6(_) => AddressFamily::INET6,
    };
    // The data port itself is in use. A raw socket sends whole IP packets with any source port, and
    // receives none.
    let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
    let socket = socket_with(family, SocketType::RAW, flags, Some(ipproto::RAW))?;
    let (nonce, mut echoes) = (rand::random(), echoes.subscribe());
    let send_to = |vtep: SocketAddr| {
        let to = SocketAddr::new(vtep.ip(), 0);
        sendto(&socket, &packet(own, vtep, nonce), SendFlags::empty(), &to)
    };
    let answer = async {
        while !echoes
            .recv()
            .await
            .is_ok_and(|reply| reply.answer.nonce == nonce)
        {}
        Ok(())
    };
    ATTEMPTS.exchange(|| send_all(vteps, send_to), answer).await
}

fn send_all(
    vteps: &[SocketAddr],
    send_to: impl Fn(SocketAddr) -> rustix::io::Result<usize>,
) -> io::Result<()> {
    for vtep in vteps {
        sent(*vtep, send_to(*vtep).map_err(io::Error::from));
    }
    Ok(())
}

/// Waits for a packet, and returns its nonce if it is an answer. A VTEP under IPsec answers to the
/// data port.
async fn next_nonce(
    socket: &UdpSocket,
    echoes: &mut Receiver<EchoReply>,
) -> io::Result<Option<u64>> {
    let mut input = [0; echo::PAYLOAD_LEN];
    let answer = tokio::select! {
        received = socket.recv(&mut input) => echo::answer(&input[..received?]),
        reply = echoes.recv() => reply.ok().map(|reply| reply.answer),
    };
    Ok(answer.map(|answer| answer.nonce))
}

/// Logs a request that can't be sent. It simply isn't answered.
fn sent(vtep: SocketAddr, done: io::Result<usize>) {
    if let Err(error) = done {
        tracing::debug!(%vtep, %error, "can't send a probe");
    }
}

/// The UDP payload of a request. The packet has the size that every path must carry, because small
/// packets may pass where large ones don't.
fn request(own: IpAddr, nonce: u64) -> Vec<u8> {
    let mut payload = echo::request(nonce).to_vec();
    payload.resize((FLOOR - headers(own)) as usize, 0);
    payload
}

/// A request as a whole IP packet from the data port.
fn packet(own: SocketAddr, vtep: SocketAddr, nonce: u64) -> Vec<u8> {
    let payload = request(own.ip(), nonce);
    let message = &payload[VXLAN_LEN..];
    let len = message.len() as u32;
    let (src, dst) = (ip16(own.ip()), ip16(vtep.ip()));
    let (dst_mac, src_mac, tos) = ([0; 6], [0; 6], 0);
    let (src_port, dst_port, vni) = (own.port(), vtep.port(), echo::VNI);
    let headers = match (own.ip(), vtep.ip()) {
        (IpAddr::V4(src), IpAddr::V4(dst)) => {
            let outer = OuterV4 {
                dst_mac,
                src_mac,
                src: src.octets(),
                dst: dst.octets(),
                tos,
                src_port,
                dst_port,
                vni,
            };
            outer.to_bytes(len).to_vec()
        }
        _ => {
            let outer = OuterV6 {
                dst_mac,
                src_mac,
                src: &src,
                dst: &dst,
                tos,
                flow_label: 0,
                src_port,
                dst_port,
                vni,
            };
            outer.to_bytes(len).to_vec()
        }
    };
    [&headers[ETH_LEN..], message].concat()
}

#[cfg(test)]
mod tests {
    use etherparse::{SlicedPacket, TransportSlice};

    use super::*;

    #[test]
    fn a_request_from_the_data_port_is_a_whole_packet() {
        for (own, vtep) in [
            ("192.0.2.1:4789", "192.0.2.2:4790"),
            ("[2001:db8::1]:4789", "[2001:db8::2]:4790"),
        ] {
            let bytes = packet(own.parse().unwrap(), vtep.parse().unwrap(), 7);
            assert_eq!(bytes.len(), FLOOR as usize);
            let packet = SlicedPacket::from_ip(&bytes).unwrap();
            let Some(TransportSlice::Udp(udp)) = packet.transport else {
                panic!("no UDP: {bytes:x?}");
            };
            assert_eq!((udp.source_port(), udp.destination_port()), (4789, 4790));
            assert_eq!(udp.payload()[..echo::PAYLOAD_LEN], echo::request(7));
        }
    }
}
