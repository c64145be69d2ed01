//! The UDP socket of all paths, with segmentation and receive offload, and the thread that reads it.

use std::io::{self, IoSliceMut};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use overlay_path::wire::MAX_GSO_LEN;
use overlay_path::{Link, Remote};
use quinn::udp::{RecvMeta, Transmit, UdpSocketState};
use rustix::event::{EventfdFlags, PollFd, PollFlags, eventfd, poll};
use rustix::net::sockopt;
use socket2::{Domain, Type};

use super::{PathLayer, quic};

/// The size of the socket's buffers, in bytes. They are a relay's only queues for UDP.
const BUFFER: usize = 2 << 20;
/// The number of GRO packets that are read at a time.
const BATCH: usize = 32;
/// The largest GRO packet, in bytes.
const MAX_RECEIVED: usize = 1 << 16;

pub struct Socket {
    socket: UdpSocket,
    state: UdpSocketState,
    addr: SocketAddr,
    is_stopped: AtomicBool,
    /// Wakes the thread when it is to stop.
    event: OwnedFd,
}

/// Binds a socket to a port of all addresses, in both families if the host has IPv6. A relay's
/// public address need not be on its uplink.
pub fn bind_any(kind: Type, port: u16) -> io::Result<socket2::Socket> {
    let (socket, ip) = match socket2::Socket::new(Domain::IPV6, kind, None) {
        Ok(socket) => {
            socket.set_only_v6(false)?;
            (socket, IpAddr::from(Ipv6Addr::UNSPECIFIED))
        }
        Err(_) => {
            let socket = socket2::Socket::new(Domain::IPV4, kind, None)?;
            (socket, Ipv4Addr::UNSPECIFIED.into())
        }
    };
    socket.set_reuse_address(kind == Type::STREAM)?;
    socket.set_nonblocking(true)?;
    socket.bind(&SocketAddr::new(ip, port).into())?;
    Ok(socket)
}

impl Socket {
    /// Opens the socket, and starts its thread. The kernel chooses the port if that is 0.
    pub fn open(port: u16, layer: &Arc<PathLayer>) -> io::Result<Arc<Socket>> {
        let socket = UdpSocket::from(bind_any(Type::DGRAM, port)?);
        // The defaults work too, with more drops.
        let _ = sockopt::set_socket_recv_buffer_size_force(&socket, BUFFER);
        let _ = sockopt::set_socket_send_buffer_size_force(&socket, BUFFER);
        let socket = Arc::new(Socket {
            state: UdpSocketState::new((&socket).into())?,
            addr: socket.local_addr()?,
            socket,
            is_stopped: AtomicBool::new(false),
            event: eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK)?,
        });
        let (read, layer) = (socket.clone(), layer.clone());
        let thread = std::thread::Builder::new().name("paths".to_owned());
        thread.spawn(move || read.receive(&layer))?;
        Ok(socket)
    }

    pub fn port(&self) -> u16 {
        self.addr.port()
    }

    /// Ends the thread.
    pub fn stop(&self) {
        self.is_stopped.store(true, Ordering::Release);
        let _ = rustix::io::write(&self.event, &1_u64.to_ne_bytes());
    }

    /// Sends datagrams of `stride` bytes each. Returns false if the kernel refuses any.
    pub fn send(
        &self,
        (from, to): (Option<IpAddr>, SocketAddr),
        all: &[u8],
        stride: usize,
    ) -> bool {
        let destination = match to {
            SocketAddr::V4(to) if self.addr.is_ipv6() => {
                (to.ip().to_ipv6_mapped(), to.port()).into()
            }
            to => to,
        };
        let segments = (MAX_GSO_LEN / stride).clamp(1, self.state.max_gso_segments());
        all.chunks(segments * stride).all(|contents| {
            let transmit = Transmit {
                destination,
                ecn: None,
                contents,
                segment_size: Some(stride).filter(|stride| *stride < contents.len()),
                src_ip: from,
            };
            let sent = self.state.try_send((&self.socket).into(), &transmit);
            sent.is_ok()
        })
    }

    fn receive(&self, layer: &PathLayer) {
        let mut storage = vec![0; BATCH * MAX_RECEIVED];
        let buffers = storage.chunks_mut(MAX_RECEIVED).map(IoSliceMut::new);
        let mut buffers: Vec<IoSliceMut<'_>> = buffers.collect();
        let mut metas = [RecvMeta::default(); BATCH];
        while !self.is_stopped.load(Ordering::Acquire) {
            let socket = (&self.socket).into();
            // Nothing has arrived, or an ICMP error, which anybody may have sent.
            let count = self
                .state
                .recv(socket, &mut buffers, &mut metas)
                .unwrap_or(0);
            coalesce(&mut buffers, &mut metas[..count]);
            for (buffer, meta) in buffers.iter_mut().zip(&metas[..count]) {
                let from = SocketAddr::new(meta.addr.ip().to_canonical(), meta.addr.port());
                let link = Link {
                    remote: Remote::Udp(from),
                    local: meta.dst_ip.map(|ip| ip.to_canonical()),
                };
                if let Some(datagrams) = buffer
                    .get_mut(..meta.len)
                    .filter(|_| quic::is_socket_address(from))
                {
                    layer.dispatch(link, datagrams, meta.stride);
                }
            }
            layer.flush();
            if count < BATCH {
                let socket = PollFd::new(&self.socket, PollFlags::IN);
                let _ = poll(&mut [socket, PollFd::new(&self.event, PollFlags::IN)], None);
            }
        }
    }
}

/// Does what GRO would, where the NIC's driver doesn't: appends datagrams to those before them, so
/// that a relay sends them with one call. What was moved gets the length 0.
fn coalesce(buffers: &mut [IoSliceMut<'_>], metas: &mut [RecvMeta]) {
    let mut first = 0;
    for next in 1..metas.len() {
        let (run, more) = (metas[first], metas[next]);
        let fits = (run.addr, run.dst_ip) == (more.addr, more.dst_ip)
            && run.len > 0
            && run.len.is_multiple_of(run.stride)
            && (more.stride == run.stride || more.len <= more.stride.min(run.stride))
            && run.len + more.len <= MAX_GSO_LEN;
        if !fits {
            first = next;
            continue;
        }
        let (before, rest) = buffers.split_at_mut(next);
        before[first][run.len..][..more.len].copy_from_slice(&rest[0][..more.len]);
        (metas[first].len, metas[next].len) = (run.len + more.len, 0);
    }
}

#[cfg(test)]
mod tests {
    use rand::rngs::StdRng;
    use rand::{RngExt, SeedableRng};

    use super::*;

    fn datagrams(buffers: &[IoSliceMut<'_>], metas: &[RecvMeta]) -> Vec<(u16, Vec<u8>)> {
        let of = |(buffer, meta): (&IoSliceMut<'_>, &RecvMeta)| {
            let all = buffer[..meta.len].chunks(meta.stride.max(1));
            Vec::from_iter(all.map(|it| (meta.addr.port(), it.to_vec())))
        };
        buffers.iter().zip(metas).flat_map(of).collect()
    }

    #[test]
    fn coalescing_keeps_datagrams_their_senders_and_their_order() {
        let mut rng = StdRng::seed_from_u64(1);
        let mut storage: Vec<u8> = (0..=250).cycle().take(BATCH * MAX_RECEIVED).collect();
        let mut buffers = Vec::from_iter(storage.chunks_mut(MAX_RECEIVED).map(IoSliceMut::new));
        let mut moved = 0;
        for _ in 0..100 {
            let mut metas = [(); BATCH].map(|()| {
                let shapes = [
                    (0, 0),
                    (90, 90),
                    (900, 900),
                    (990, 900),
                    (36_000, 900),
                    (180, 90),
                ];
                let (len, stride) = shapes[rng.random_range(0..shapes.len())];
                RecvMeta {
                    addr: (Ipv4Addr::LOCALHOST, rng.random_range(0..8) / 7).into(),
                    len,
                    stride,
                    ..RecvMeta::default()
                }
            });
            let (before, empty) = (
                datagrams(&buffers, &metas),
                metas.iter().filter(|it| it.len == 0).count(),
            );
            coalesce(&mut buffers, &mut metas);
            assert!(datagrams(&buffers, &metas) == before);
            moved += metas.iter().filter(|it| it.len == 0).count() - empty;
        }
        assert!(moved > 100);
    }
}
