//! Frames that an attacker on the underlay may send. CVE-2023-28840, -28841 and -28842 were about
//! encrypted networks that accepted such frames, or sent their own in the clear.

use std::net::UdpSocket;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use overlay_frames::{Ends, Ip, UDP, udp, vxlan_payload};
use overlay_lab::{Lab, LabSpec, Ns, parse_mac, ping, test, wait_until};

use super::wire::Tap;
use super::{BIN, Secret, at, counted, spec};

#[test]
fn xdp() {
    only_sealed_frames_are_taken("xdp");
}

#[test]
fn tcx() {
    only_sealed_frames_are_taken("tcx");
}

fn only_sealed_frames_are_taken(datapath: &str) {
    let spec = LabSpec { hosts: 3, ..spec() };
    test(BIN, spec, |lab| {
        let secret = Secret::start(lab, datapath)?;
        let plain = lab.host(1).overlay_json("network create plain")?;
        let plain = u32::try_from(plain["vni"].as_u64().context("no VNI")?)?;
        let (c1, c2) = (secret.c(1), secret.c(2));
        let spy = c1.ns.within(|| {
            let spy = UdpSocket::bind((c1.ip, 9999))?;
            spy.set_nonblocking(true)?;
            Ok(spy)
        })?;
        let vtep = &lab.host(2).ns;
        let stranger = &lab.host(3).ns;
        // Frames to c1 with c2's MAC as their source, to everybody, and from an unknown MAC.
        let good = frame(&c1.mac, &c2.mac)?;
        let broadcast = frame("ff:ff:ff:ff:ff:ff", &c2.mac)?;
        let nobodys = frame(&c1.mac, "02:42:0a:00:00:63")?;
        for (what, from, vni, inner, reason) in [
            ("a VTEP's", vtep, secret.vni, &good, "clear-for-encrypted"),
            (
                "a VTEP's to all",
                vtep,
                secret.vni,
                &broadcast,
                "clear-for-encrypted",
            ),
            (
                "a VTEP's of nobody",
                vtep,
                secret.vni,
                &nobodys,
                "clear-for-encrypted",
            ),
            ("a stranger's", stranger, secret.vni, &good, "unknown-vtep"),
            (
                "a network's without a container",
                vtep,
                plain,
                &good,
                "unknown-vni",
            ),
        ] {
            let before = secret.counted(1, reason)?;
            send(
                from,
                at(lab.host(1).ip, 4789),
                &vxlan_payload(vni, inner),
                10,
            )?;
            wait_counted(lab.host(1), reason, before + 10).with_context(|| what.to_owned())?;
        }

        // ESP packets that no host has encrypted, and replayed ones.
        let tap = Tap::start(lab)?;
        let stats = ping(&c1.ns, c2.ip, 20, 56, false)?;
        ensure!(stats.lost() == 0, "{}", stats.output);
        let seen = tap.stop()?;
        let esp: Vec<_> = seen
            .all
            .iter()
            .filter(|datagram| datagram.port == 4500 && datagram.to == lab.host(1).ip.octets())
            .collect();
        ensure!(esp.len() >= 10, "{} ESP packets to host1", esp.len());
        let to = at(lab.host(1).ip, 4500);
        let before = secret.counted(1, "replay")?;
        for datagram in &esp {
            send(vtep, to, &datagram.payload, 1)?;
        }
        // Every replayed packet is refused, so none was decrypted. (The hosts' own traffic
        // continues meanwhile.)
        wait_counted(lab.host(1), "replay", before + esp.len() as u64)?;
        // A sequence number that hasn't been seen yet.
        let mut forged = esp[0].payload.clone();
        forged[4] ^= 0x40;
        let before = secret.counted(1, "bad-icv")?;
        send(vtep, to, &forged, 10)?;
        wait_counted(lab.host(1), "bad-icv", before + 10)?;
        leaves_ipsec_alone(lab, vtep, &esp[0].payload)?;
        let before = secret.counted(1, "malformed-esp")?;
        for len in 0..40 {
            send(vtep, to, &esp[0].payload[..len], 1)?;
        }
        wait_counted(lab.host(1), "malformed-esp", before + 32)?;

        let mut buffer = [0; 100];
        ensure!(
            spy.recv(&mut buffer).is_err(),
            "an attacker's frame arrived"
        );
        let stats = ping(&c1.ns, c2.ip, 20, 56, false)?;
        ensure!(stats.lost() == 0, "{}", stats.output);
        Ok(secret.agents)
    });
}

/// IKE, its keepalives and the host's own ESP must reach the host, even from other hosts of the
/// cluster (RFC 3948 section 2).
fn leaves_ipsec_alone(lab: &Lab, vtep: &Ns, ours: &[u8]) -> Result<()> {
    let host = lab.host(1);
    let to = at(host.ip, 4500);
    let daemon = host.ns.within(|| {
        let daemon = UdpSocket::bind(to)?;
        daemon.set_read_timeout(Some(Duration::from_secs(2)))?;
        Ok(daemon)
    })?;
    let mut others = ours.to_vec();
    others[0] ^= 0xff;
    let ike = [&[0; 4], &b"an IKE message"[..]].concat();
    for datagram in [&[0xff][..], &ike, &others] {
        send(vtep, to, datagram, 1)?;
        let mut buffer = [0; 2048];
        let len = daemon.recv(&mut buffer)?;
        ensure!(buffer[..len] == *datagram, "{datagram:x?}");
    }
    Ok(())
}

fn wait_counted(host: &overlay_lab::Host, reason: &str, least: u64) -> Result<()> {
    let what = format!("{least} times {reason}");
    wait_until(&what, Duration::from_secs(30), || {
        counted(host, reason).is_ok_and(|count| count >= least)
    })
    .with_context(|| format!("{:?}", counted(host, reason)))
}

/// Sends from a socket of the host `from`, so that the source is the VTEP's address.
fn send(from: &Ns, to: (std::net::IpAddr, u16), payload: &[u8], times: usize) -> Result<()> {
    from.within(|| {
        let socket = UdpSocket::bind("0.0.0.0:0")?;
        for _ in 0..times {
            socket.send_to(payload, to)?;
        }
        Ok(())
    })
}

/// A UDP packet from 10.0.0.3 to port 9999 of 10.0.0.2.
fn frame(dst: &str, src: &str) -> Result<Vec<u8>> {
    let ends = Ends::new(
        (parse_mac(src)?, [10, 0, 0, 3]),
        (parse_mac(dst)?, [10, 0, 0, 2]),
    );
    Ok(ends.frame(Ip::ATOMIC, UDP, &udp(12345, 9999, b"hello")))
}
