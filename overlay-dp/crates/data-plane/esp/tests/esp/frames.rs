//! Whole frames, sealed and opened.

use overlay_common::counters::DropReason;
use overlay_common::esp;
use overlay_common::punt::{self, Kind};
use overlay_common::wire::{Family, map_v4};
use overlay_esp::frame::{open, seal};
use overlay_esp::sa::{Sas, Sealed};
use proptest::prelude::*;

use crate::support::*;

fn opened(sas: &Sas, frame: &[u8]) -> Result<Vec<u8>, DropReason> {
    let mut out = vec![0; 4096];
    let len = open(sas, PORTS, frame, &mut out)?;
    out.truncate(len);
    Ok(out)
}

#[test]
fn there_and_back() {
    for family in [Family::V4, Family::V6] {
        let (out, inward) = sas(family);
        for len in (14..200).chain([1400, 1422, 3000]) {
            let inner: Vec<u8> = (0..len).map(|n| n as u8).collect();
            let frame = vxlan(family, &inner);
            let esp = sealed(&out, &frame);
            let marker = punt::decode(esp.first_chunk().unwrap()).unwrap();
            assert_eq!(marker.kind, Kind::ToVtep);
            let udp_at = family.outer_len() - 16;
            assert_eq!(esp[udp_at..udp_at + 4], [0xc1, 0x23, 0x11, 0x94]);
            assert_eq!(esp[udp_at + 6..udp_at + 12], [0, 0, 0x12, 0x34, 0x56, 0x78]);
            // The rest of the IP header is as in the clear frame, except for lengths and checksum.
            assert_eq!(esp[15], frame[15]);
            assert_eq!(esp[26..udp_at], frame[26..udp_at]);
            let back = opened(&inward, &esp).unwrap();
            let marker = punt::decode(back.first_chunk().unwrap()).unwrap();
            assert_eq!(marker.kind, Kind::Opened);
            assert_eq!(back[12..], frame[12..], "{family:?} {len}");
            assert_eq!(opened(&inward, &esp), Err(DropReason::Replay));
            let mut by_tcx = sealed(&out, &frame);
            by_tcx[12..14].copy_from_slice(&punt::ETH_P_TO_CRYPT.to_be_bytes());
            assert_eq!(opened(&inward, &by_tcx), Ok(back));
        }
    }
}

/// A packet of `inner_mtu` bytes fits, and one more byte doesn't.
#[test]
fn the_largest_packet_fills_the_link() {
    for (family, link) in [(Family::V4, 1500), (Family::V6, 1500), (Family::V4, 1501)] {
        let (out, _) = sas(family);
        let mtu = esp::inner_mtu(link - family.overhead());
        let on_the_wire = |packet: u32| {
            let frame = vxlan(family, &vec![0; packet as usize + 14]);
            sealed(&out, &frame).len() as u32 - 14
        };
        assert!(on_the_wire(mtu) <= link && on_the_wire(mtu + 1) > link);
    }
}

#[test]
fn what_was_changed_is_refused() {
    for family in [Family::V4, Family::V6] {
        let (out, inward) = sas(family);
        let esp = sealed(&out, &vxlan(family, &[7; 60]));
        let udp_at = family.outer_len() - 16;
        for at in udp_at + 8..esp.len() {
            for bit in [1, 0x80] {
                let mut changed = esp.clone();
                changed[at] ^= bit;
                let refused = opened(&inward, &changed).unwrap_err();
                let expected = if at == udp_at + 15 && bit == 1 {
                    // Sequence number 0 instead of 1.
                    DropReason::Replay
                } else if at < udp_at + 12 {
                    DropReason::UnknownSpi
                } else {
                    DropReason::BadIcv
                };
                assert_eq!(refused, expected, "{at}");
            }
        }
        for len in 0..esp.len() {
            assert!(opened(&inward, &esp[..len]).is_err(), "{len}");
        }
        // From another VTEP than the one that was given the key.
        let source = match family {
            Family::V4 => 29,
            Family::V6 => 37,
        };
        let mut other_source = esp.clone();
        other_source[source] ^= 1;
        assert_eq!(opened(&inward, &other_source), Err(DropReason::UnknownSpi));
        // None of these attempts has used up the sequence number.
        assert!(opened(&inward, &esp).is_ok());
    }
}

/// What a host of the cluster could seal, but shouldn't.
#[test]
fn only_vxlan_comes_out() {
    let (out, inward) = sas(Family::V4);
    let sa = &out.outbound[&map_v4(B)];
    let packet = |text: &[u8]| {
        let mut text = text.to_vec();
        let Sealed { header, iv, icv } = sa.seal(0, &mut text).unwrap();
        let udp_len = 8 + 8 + 8 + text.len() + 16;
        let mut frame = vxlan(Family::V4, &[0; 14])[..34].to_vec();
        frame.extend([0xc1, 0x23, 0x11, 0x94]);
        frame.extend((udp_len as u16).to_be_bytes());
        frame.extend([0; 2]);
        for part in [&header[..], &iv, &text, &icv] {
            frame.extend(part);
        }
        frame
    };
    let udp = |port: u16, len: u16, rest: &[u8]| {
        let mut text = [&[0xc1, 0x23][..], &port.to_be_bytes()].concat();
        text.extend(len.to_be_bytes());
        text.extend([0; 2]);
        text.extend(rest);
        text
    };
    let body = [0; 22];
    let good = udp(4789, 30, &[&body[..], &[0, 17]].concat());
    assert!(opened(&inward, &packet(&good)).is_ok());
    // Nothing comes out of a dummy packet, whatever it contains.
    let dummy = udp(4789, 30, &[&body[..], &[0, 59]].concat());
    assert_eq!(opened(&inward, &packet(&dummy)), Ok(Vec::new()));
    // Bytes after the datagram, which hide its length.
    let hidden = udp(
        4789,
        30,
        &[&body[..], &[9, 9, 9, 9], &[1, 2, 2, 17], &[0; 0]].concat(),
    );
    let hidden = &hidden[..hidden.len() - hidden.len() % 4];
    let _ = opened(&inward, &packet(hidden));
    for bad in [
        udp(53, 30, &[&body[..], &[0, 17]].concat()),
        udp(4789, 30, &[&body[..], &[0, 6]].concat()),
        udp(4789, 30, &[&body[..], &[200, 17]].concat()),
        udp(4789, 30, &[&body[..], &[5, 5, 5, 5, 4, 17]].concat()),
        udp(4789, 32, &[&body[..], &[0, 17]].concat()),
        udp(4789, 29, &[&body[..], &[0, 17]].concat()),
        vec![0, 0, 0, 17],
        vec![],
    ] {
        let refused = opened(&inward, &packet(&bad));
        assert_eq!(refused, Err(DropReason::MalformedEsp), "{bad:?}");
    }
}

#[test]
fn without_a_key_nothing_is_sealed() {
    let mut out = [0; 2000];
    let frame = vxlan(Family::V4, &[1; 60]);
    let none = Sas::default();
    assert_eq!(seal(&none, PORTS, &frame, &mut out), Err(DropReason::NoKey));
    assert_eq!(out, [0; 2000]);
    // Anything but VXLAN isn't sealed either.
    let (sas, _) = sas(Family::V4);
    let mut other = frame.clone();
    other[36] ^= 1;
    assert_eq!(
        seal(&sas, PORTS, &other, &mut out),
        Err(DropReason::NotPunted)
    );
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(512))]

    #[test]
    fn no_bytes_are_too_strange(
        mut frame in prop::collection::vec(any::<u8>(), 0..200),
        family in any::<bool>(),
    ) {
        let family = if family { Family::V4 } else { Family::V6 };
        let (out, inward) = sas(family);
        // Valid headers get the frame past the first checks.
        for (byte, known) in frame.iter_mut().zip(vxlan(family, &[]).into_iter().take(42)) {
            *byte = known;
        }
        let mut room = [0; 300];
        let _ = seal(&out, PORTS, &frame, &mut room);
        let _ = open(&inward, PORTS, &frame, &mut room);
    }
}
