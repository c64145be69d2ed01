//! The sockets of the data-path probes. [`Reachability`] decides what to send, and gets the replies.

mod by_path;
pub mod once;

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use overlay_common::echo;
use overlay_core::model::HostId;
use overlay_dataplane::slowpath::EchoReply;
use overlay_host::set_udp_checksums;
use tokio::net::UdpSocket;
use tokio::sync::{broadcast, watch};
use tokio::task::JoinSet;

pub use by_path::PathProbes;

use crate::reachability::Reachability;
use crate::reachability::probes::{Probe, headers};

/// No UDP payload is larger.
const LARGEST: usize = 65536;
/// Number of datagrams that are read at a time.
const BATCH: usize = 64;
/// Pause after a full batch. There are never that many real answers, and a flood must not keep a
/// thread busy. The kernel drops what doesn't fit in its queue.
const FLOOD_PAUSE: Duration = Duration::from_millis(5);

/// The task that sends probes and reads their replies. Dropping this stops it.
pub struct Prober {
    socket: watch::Sender<Arc<UdpSocket>>,
    _task: JoinSet<()>,
}

impl Prober {
    /// Starts with a socket from [`overlay_host::echo_socket`]. `port` is the UDP port of VXLAN,
    /// which is the same at every VTEP. `others` bring the answers that don't come to the socket.
    ///
    /// # Errors
    /// Returns an error if tokio can't use the socket.
    pub fn start(
        peers: Arc<Reachability>,
        socket: std::net::UdpSocket,
        others: (PathProbes, broadcast::Receiver<EchoReply>),
        port: u16,
    ) -> io::Result<Prober> {
        let (socket, sockets) = watch::channel(Arc::new(UdpSocket::from_std(socket)?));
        let _task = JoinSet::from_iter([run(peers, sockets, others, port)]);
        Ok(Prober { socket, _task })
    }

    /// Continues with another socket.
    ///
    /// # Errors
    /// Returns an error if tokio can't use the socket.
    pub fn set_socket(&self, socket: std::net::UdpSocket) -> io::Result<()> {
        self.socket
            .send_replace(Arc::new(UdpSocket::from_std(socket)?));
        Ok(())
    }
}

async fn run(
    peers: Arc<Reachability>,
    mut sockets: watch::Receiver<Arc<UdpSocket>>,
    (mut paths, mut echoes): (PathProbes, broadcast::Receiver<EchoReply>),
    port: u16,
) {
    let mut probes = Vec::with_capacity(BATCH);
    let mut output = vec![0; LARGEST];
    let mut input = vec![0; LARGEST];
    loop {
        let socket = sockets.borrow_and_update().clone();
        // Read answers first. If this task had to wait for the CPU, deadlines may have passed
        // although the answers arrived in time.
        take_answers(&peers, &socket, port, &mut input);
        paths.take_all(&peers);
        for _ in 0..echoes.len().min(BATCH) {
            on_echo(&peers, echoes.try_recv().ok());
        }
        peers.drive_probes(|schedule, now| {
            probes.extend(std::iter::from_fn(|| {
                schedule.poll(now, &mut rand::random::<u64>)
            }));
        });
        for probe in probes.drain(..) {
            if let Some(host) = HostId::of_path_addr(probe.to) {
                paths.send(host, probe);
            } else {
                send(&socket, port, probe, &mut output);
            }
        }
        tokio::select! {
            () = receive(&peers, &socket, port, &mut input) => {}
            () = paths.receive(&peers) => {}
            reply = echoes.recv() => match reply {
                Err(broadcast::error::RecvError::Closed) => return,
                reply => on_echo(&peers, reply.ok()),
            },
            () = peers.wait_for_probes() => {}
            changed = sockets.changed() => if changed.is_err() {
                return;
            },
        }
    }
}

/// Sends a probe. If that fails, it counts as lost.
fn send(socket: &UdpSocket, port: u16, probe: Probe, output: &mut [u8]) {
    let len = probe.size.saturating_sub(headers(probe.to)) as usize;
    let Some(payload) = output.get_mut(..len) else {
        return;
    };
    if let Some(head) = payload.first_chunk_mut() {
        *head = match probe.checksum {
            false => echo::request(probe.nonce),
            true => echo::checksum_request(probe.nonce),
        };
    }
    let to = SocketAddr::new(probe.to, port);
    let sent = match probe.checksum {
        false => socket.try_send_to(payload, to),
        true => send_summed(socket, payload, to),
    };
    if let Err(error) = sent {
        tracing::debug!(vtep = %probe.to, size = probe.size, %error, "can't send a probe");
    }
}

/// Sends a probe with a UDP checksum. The socket leaves it out otherwise. No other probe is
/// affected, because only this task sends.
fn send_summed(socket: &UdpSocket, payload: &[u8], to: SocketAddr) -> io::Result<usize> {
    set_udp_checksums(socket, to.ip(), true)?;
    let sent = socket.try_send_to(payload, to);
    set_udp_checksums(socket, to.ip(), false)?;
    sent
}

/// Waits for answers, and handles them.
async fn receive(peers: &Reachability, socket: &UdpSocket, port: u16, input: &mut [u8]) {
    if socket.readable().await.is_err() {
        return tokio::time::sleep(FLOOD_PAUSE).await;
    }
    if take_answers(peers, socket, port, input) {
        tokio::time::sleep(FLOOD_PAUSE).await;
    }
}

/// Handles answers that have arrived. Returns true after [`BATCH`] of them, as there may be more.
fn take_answers(peers: &Reachability, socket: &UdpSocket, port: u16, input: &mut [u8]) -> bool {
    for _ in 0..BATCH {
        match socket.try_recv_from(input) {
            Ok((len, from)) => on_datagram(peers, port, from, &input[..len]),
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => return false,
            // An ICMP error, which anybody may have sent. If it is true, the probes will show it.
            Err(_) => {}
        }
    }
    true
}

/// Handles an answer that has come to the data port, as those of VTEPs under IPsec do.
fn on_echo(peers: &Reachability, reply: Option<EchoReply>) {
    if let Some(EchoReply { from, answer, size }) = reply {
        peers.drive_probes(|schedule, now| schedule.shared_answer(from, answer, size, now));
    }
}

fn on_datagram(peers: &Reachability, port: u16, from: SocketAddr, payload: &[u8]) {
    let ip = from.ip().to_canonical();
    let reply = echo::answer(payload).zip(u32::try_from(payload.len()).ok());
    peers.drive_probes(|schedule, now| match reply {
        Some((answer, len)) if from.port() == port => {
            schedule.answer(ip, answer, len + headers(ip), now);
        }
        _ => schedule.count_invalid(),
    });
}
