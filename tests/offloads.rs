//! A container that names a field of its headers as the place for an offloaded checksum. The kernel
//! would overwrite the field after the program has checked it.
//!
//! ```text
//!   c1 ─ host1 (tcx) eth0, without checksum offload ── router ── host2 ─ c2
//! ```
//!
//! Linux 7.3 itself refuses places in the IP header. `cargo xtask kernels` boots older kernels.

use std::net::IpAddr;
use std::time::Duration;

use anyhow::{bail, ensure};
use overlay_frames::{ETH_ARP, ETH_IPV6, Ends, arp, eth, nd};
use overlay_lab::{LabSpec, Overlay, PacketSocket, parse_mac, test, wait_until};

use crate::BIN;

const HANG: Duration = Duration::from_secs(30);
/// Every frame ends with this.
const TRAILER: &[u8] = b"the end of a crafted frame";

#[test]
fn a_checksum_cant_overwrite_what_was_checked() {
    test(BIN, LabSpec::default(), |lab| {
        let host = lab.host(1);
        host.ns.run("ethtool -K eth0 tx off")?;
        let overlay = Overlay::start_network(lab, &["--datapath tcx"; 2], "--ipv6")?;
        let (c1, c2) = (overlay.c(1), overlay.c(2));
        wait_until("c1 offloads checksums", HANG, || {
            let features = c1.ns.run("ethtool -k eth0");
            features.is_ok_and(|text| text.contains("tx-checksumming: on"))
        })?;
        for protocol in ["tcp", "udp"] {
            host.overlay(&format!(
                "policy add {protocol} --network uber-net --egress --from container:{} --port 9/{protocol}",
                c1.name
            ))?;
        }
        let (own, other) = (parse_mac(&c1.mac)?, parse_mac(&c2.mac)?);
        let [v4, v6] = [0, 1].map(|at| Ends::new((own, c1.ips[at]), (other, c2.ips[at])));
        let (IpAddr::V4(src), IpAddr::V4(dst), IpAddr::V6(src6), IpAddr::V6(dst6)) =
            (v4.src, v4.dst, v6.src, v6.dst)
        else {
            bail!("unexpected addresses: {:?}", c1.ips);
        };
        let reply = arp(2, own, src.octets(), other, dst.octets());
        let advertisement = nd(136, src6.octets(), dst6.octets(), src6.octets(), 2, own);
        // Each with the offsets of its checked fields: the source address, and a port or an announced address.
        let frames = [
            ("UDP", v4.udp_frame((1, 9), TRAILER), [28, 36]),
            ("TCP", v4.tcp_frame((1, 9), TRAILER), [28, 36]),
            ("UDP over IPv6", v6.udp_frame((1, 9), TRAILER), [36, 56]),
            ("TCP over IPv6", v6.tcp_frame((1, 9), TRAILER), [36, 56]),
            ("ARP", eth(other, own, ETH_ARP, &reply), [26, 30]),
            ("ND", eth(other, own, ETH_IPV6, &advertisement), [36, 76]),
        ];

        let sender = PacketSocket::open(&c1.ns, "eth0")?.with_offloads()?;
        let receiver = PacketSocket::open(&c2.ns, "eth0")?;
        let mut sent = 0;
        for (what, mut frame, checked) in frames {
            if !frame.ends_with(TRAILER) {
                frame.extend(TRAILER);
            }
            let send = |place: usize| sender.send_offloaded(&frame, place as u16, 0);
            for place in checked {
                let is_accepted = send(place).is_ok();
                eprintln!("{what}: the kernel accepts a checksum at {place}: {is_accepted}");
                sent += usize::from(is_accepted);
            }
            // This one is harmless. It comes last, and shows that the path works.
            send(frame.len() - TRAILER.len())?;
            loop {
                let arrived = receiver.collect(1, HANG, |it| it.ends_with(&TRAILER[2..]))?;
                let Some(arrived) = arrived.first() else {
                    bail!("{what}: a harmless frame is lost");
                };
                let is_intact = |at: &usize| arrived[*at..][..2] == frame[*at..][..2];
                ensure!(checked.iter().all(is_intact), "{what}: {arrived:x?}");
                if !arrived.ends_with(TRAILER) {
                    break;
                }
            }
        }
        ensure!(sent >= 5, "the kernel refuses most, so this tests little");
        let late = receiver.collect(1, Duration::from_millis(200), |it| it.ends_with(TRAILER))?;
        ensure!(late.is_empty(), "{late:x?}");
        Ok(overlay)
    });
}
