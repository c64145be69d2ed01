//! The namespace, veth, XDP program and frames of a test.

use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::process::Command;
use std::time::{Duration, Instant};
use std::{fs, thread};

use overlay_lab::{PacketSocket, TempNs, wait_until};
use overlay_xsk::{Xsk, XskConfig};
use rustix::event::{PollFd, PollFlags, poll};

use crate::sys;

pub const MTU: usize = 3400;
pub const XSK: &str = "xsk0";
pub const PEER: &str = "peer0";
/// Reserved for experiments (IEEE 802).
const ETHERTYPE: u16 = 0x88b5;
pub const TIMEOUT: Duration = Duration::from_secs(5);

pub fn ip(args: &str) {
    let status = Command::new("ip").args(args.split(' ')).status().unwrap();
    assert!(status.success(), "ip {args}");
}

/// Sets both ends of the veth up, and waits until they can send. The end that only gains its carrier
/// discards frames without an error until the kernel's linkwatch worker has run.
pub fn bring_up() {
    ip(&format!("link set {XSK} up"));
    ip(&format!("link set {PEER} up"));
    for name in [XSK, PEER] {
        let is_operational = || {
            let shown = Command::new("ip")
                .args(["-j", "link", "show", name])
                .output()
                .unwrap();
            String::from_utf8_lossy(&shown.stdout).contains(r#""operstate":"UP""#)
        };
        wait_until("the link is operational", TIMEOUT, is_operational).unwrap();
    }
}

pub fn ifindex(name: &str) -> u32 {
    let socket = rustix::net::socket(
        rustix::net::AddressFamily::INET,
        rustix::net::SocketType::DGRAM,
        None,
    );
    rustix::net::netdevice::name_to_index(socket.unwrap(), name).unwrap()
}

/// Runs a test on a thread inside a new namespace which has the veth, both ends up.
pub fn in_lab(test: impl FnOnce() + Send) {
    let ns = TempNs::new("xsk").unwrap();
    ns.within(|| {
        // Without IPv6 and without addresses, only the test sends frames.
        fs::write("/proc/sys/net/ipv6/conf/default/disable_ipv6", "1")?;
        ns.add_veth_with_mtu(XSK, &ns, PEER, MTU as u32)?;
        bring_up();
        test();
        Ok(())
    })
    .unwrap();
}

/// A packet socket on the other end of the veth.
pub struct Peer(PacketSocket);

impl Peer {
    pub fn open() -> Peer {
        Peer(PacketSocket::open_here(PEER).unwrap())
    }

    pub fn send(&self, frame: &[u8]) {
        self.0.send(frame).unwrap();
    }

    /// The next frame; none after a timeout.
    pub fn receive(&self) -> Option<Vec<u8>> {
        self.0.receive(Instant::now() + TIMEOUT).unwrap()
    }
}

/// Rings small enough to wrap often.
pub fn small() -> XskConfig {
    XskConfig {
        frame_count: 256,
        rx_ring: 64,
        tx_ring: 64,
        ..XskConfig::new(ifindex(XSK), 0)
    }
}

/// A bound socket with the XDP program that feeds it.
pub struct Bound {
    pub xsk: Xsk,
    _link: OwnedFd,
}

impl Bound {
    pub fn new(config: &XskConfig, mode: sys::XdpMode) -> Self {
        let xsk = Xsk::bind(config).unwrap();
        let map = sys::xskmap();
        let _link = sys::attach_redirect(map.as_fd(), config.ifindex, mode);
        sys::xskmap_set(map.as_fd(), xsk.as_raw_fd());
        Self { xsk, _link }
    }

    /// Receives until there are `count` frames.
    pub fn receive(&mut self, count: usize) -> Vec<Vec<u8>> {
        let mut frames = Vec::new();
        let deadline = Instant::now() + TIMEOUT;
        while frames.len() < count {
            let left = deadline.saturating_duration_since(Instant::now());
            assert!(
                !left.is_zero(),
                "{} of {count}; {:?}",
                frames.len(),
                self.xsk.statistics()
            );
            let mut fds = [PollFd::new(&self.xsk, PollFlags::IN)];
            poll(&mut fds, Some(&left.try_into().unwrap())).unwrap();
            self.xsk
                .rx()
                .receive(16, |frame| frames.push(frame.to_vec()));
        }
        frames
    }

    /// Queues a frame; false when none is free.
    pub fn queue(&mut self, bytes: &[u8]) -> bool {
        let Some(mut frame) = self.xsk.tx().reserve() else {
            return false;
        };
        frame.buffer()[..bytes.len()].copy_from_slice(bytes);
        frame.commit(bytes.len()).unwrap();
        true
    }

    /// Flushes until the kernel has taken everything.
    pub fn flush(&mut self) {
        let deadline = Instant::now() + TIMEOUT;
        while self.xsk.tx().flush().unwrap() > 0 {
            assert!(Instant::now() < deadline, "{:?}", self.xsk.statistics());
            thread::yield_now();
        }
    }
}

/// A frame that differs from all others, `len` bytes long.
pub fn frame_of(seq: u32, len: usize) -> Vec<u8> {
    let mut frame = vec![2, 0, 0, 0, 0, 1, 2, 0, 0, 0, 0, 2];
    frame.extend(ETHERTYPE.to_be_bytes());
    let mut state = seq.wrapping_mul(0x9e37_79b9) | 1;
    frame.resize_with(len, || {
        state ^= state << 13;
        state ^= state >> 17;
        state ^= state << 5;
        state as u8
    });
    frame
}

/// A frame whose length depends on `seq`, from 60 bytes to the longest that the MTU permits.
pub fn frame(seq: u32) -> Vec<u8> {
    frame_of(seq, 60 + (seq as usize * 37) % (MTU + 14 - 60 + 1))
}
