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
use overlay_frames::{ETH_ARP, ETH_IPV6, Ends, ICMP, Ip, UDP, arp, eth, ipv6, nd, udp};
use overlay_lab::{LabSpec, Overlay, PacketSocket, parse_mac, test, wait_until};

use crate::BIN;

const ETH_LEN: usize = 14;
const HANG: Duration = Duration::from_secs(30);
/// Every frame ends with this. A checksum may change its first two bytes.
const TRAILER: &[u8] = b"..the end of a crafted frame";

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
        let (own, other) = (parse_mac(&c1.mac)?, parse_mac(&c2.mac)?);
        let [v4, v6] = [0, 1].map(|at| Ends::new((own, c1.ips[at]), (other, c2.ips[at])));
        let (IpAddr::V4(src), IpAddr::V4(dst), IpAddr::V6(src6), IpAddr::V6(dst6)) =
            (v4.src, v4.dst, v6.src, v6.dst)
        else {
            bail!("unexpected addresses: {:?}", c1.ips);
        };
        let (src, dst, src6, dst6) = (src.octets(), dst.octets(), src6.octets(), dst6.octets());
        let options = Ip {
            options: &[1; 8],
            ..Ip::ATOMIC
        };
        let after_options = [&[UDP, 0, 1, 4, 0, 0, 0, 0][..], &udp(1, 9, b"")].concat();
        let over_ipv6 = |packet: Vec<u8>| eth(other, own, ETH_IPV6, &packet);
        // Each with the start of its transport header, and the offset of its checksum if Linux offloads that.
        let frames = [
            ("UDP", v4.udp_frame((1, 9), b""), 34, Some(6)),
            ("TCP", v4.tcp_frame((1, 9), b""), 34, Some(16)),
            ("SCTP", v4.frame(Ip::ATOMIC, 132, &[0; 16]), 34, Some(8)),
            (
                "options",
                v4.frame(options, UDP, &udp(1, 9, b"")),
                42,
                Some(6),
            ),
            ("ICMP", v4.frame(Ip::ATOMIC, ICMP, &[0; 8]), 34, None),
            (
                "ARP",
                eth(other, own, ETH_ARP, &arp(2, own, src, other, dst)),
                22,
                None,
            ),
            ("UDP over IPv6", v6.udp_frame((1, 9), b""), 54, Some(6)),
            ("TCP over IPv6", v6.tcp_frame((1, 9), b""), 54, Some(16)),
            (
                "extension",
                over_ipv6(ipv6(src6, dst6, 0, 60, 64, &after_options)),
                62,
                Some(6),
            ),
            (
                "advertisement",
                over_ipv6(nd(136, src6, dst6, src6, 2, own)),
                54,
                None,
            ),
        ];

        let sender = PacketSocket::open(&c1.ns, "eth0")?.with_offloads()?;
        let receiver = PacketSocket::open(&c2.ns, "eth0")?;
        let arrivals =
            |count, time| receiver.collect(count, time, |it| it.ends_with(&TRAILER[2..]));
        let mut sent = 0;
        for (what, headers, transport_at, checksum) in frames {
            let frame = [&headers, TRAILER].concat();
            let send = |place: usize| {
                let start = place.min(transport_at);
                sender.send_offloaded(&frame, start as u16, (place - start) as u16)
            };
            let honest = checksum.map(|offset| transport_at + offset);
            let places = ETH_LEN..honest.unwrap_or(headers.len());
            let accepted = Vec::from_iter(places.filter(|place| send(*place).is_ok()));
            eprintln!(
                "{what}: the kernel accepts checksums from {:?} on",
                accepted.first()
            );
            sent += accepted.len() as u64;
            match honest {
                Some(place) => send(place)?,
                None => PacketSocket::open(&c1.ns, "eth0")?.send(&frame)?,
            }
            ensure!(
                arrivals(1, HANG)?.len() == 1,
                "{what}: an honest frame is lost"
            );
            let dropped = host.drops("spoofed-offload")?;
            ensure!(dropped == sent, "{what}: {dropped} of {sent} were dropped");
        }
        ensure!(
            sent > 0,
            "the kernel refuses them all, so this tests nothing"
        );
        let late = arrivals(1, Duration::from_millis(200))?;
        ensure!(late.is_empty(), "{late:x?}");
        Ok(overlay)
    });
}
