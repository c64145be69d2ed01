//! Runs the BPF programs on single frames (BPF_PROG_TEST_RUN), for XDP and tcx alike.
//!
//! Nothing is attached, and no interface is touched. A redirect is recognized by its return code
//! and the bytes of the frame. The tests with network namespaces check where frames really go.

mod cache;
mod checks;
mod complete_sum;
mod conntrack;
mod dead_code;
mod differential;
mod echo;
mod frames;
mod full_maps;
mod ingress;
mod model;
mod object;
mod older;
mod over_ipv6;
mod path;
mod policy;
mod port;
mod redispatch;
mod router;
mod service;
mod syscall;
mod translation;
mod uplink;
mod world;
mod xdp_refusal;

use overlay_common::counters::{DropReason, Stat};
use overlay_common::layout::names;
use overlay_common::punt::{self, Kind, Reason};

use checks::*;
use frames::*;
use object::Action;
pub use object::Pins;
use object::{Beside, Hook, Object, PORT, UPLINK};
use world::*;

/// How many instructions the verifier may process for each program, on any kernel. A host with a
/// slow CPU waits for this when its agent starts.
const LOOKED_AT: [(&str, u32); 8] = [
    (names::AGENT_TC, 125_000),
    (names::CRYPT_TC, 200),
    (names::PORT_TC, 145_000),
    (names::PORT_XDP, 140_000),
    (names::PUNT_XDP, 600),
    (names::UNWRAP_TC, 600),
    (names::UPLINK_TC, 127_000),
    (names::UPLINK_XDP, 123_000),
];

#[test]
fn the_verifier_takes_all_programs_and_is_soon_done() {
    let mut object = Object::load_tracking(&tables(), &1024);
    let programs = object.load_all();
    for program in &programs {
        println!(
            "{}: {} instructions, {} looked at by the verifier, loaded in {:.1?}",
            program.name, program.instructions, program.looked_at, program.took
        );
    }
    let names = programs.iter().map(|program| program.name.as_str());
    assert!(names.eq(LOOKED_AT.map(|(name, _)| name)));
    for (program, (name, most)) in programs.iter().zip(LOOKED_AT) {
        assert!(program.looked_at <= most, "{name}: {}", program.looked_at);
    }
}

#[test]
fn drops_and_punts_are_logged_when_asked_for() {
    let mut silent = Object::load(&tables());
    let mut talking = Object::load_logging(&tables(), 5);
    let spoofed = eth(mac(R), mac(B), IP, &[0; 40]);
    let unknown_vtep = vxlan([9; 4], VTEP, 0, VNI, &inner_to_a());
    let cases = [
        (PORT, &spoofed, "interface , drop spoofed-mac"),
        (
            PORT,
            &udp_to(NOBODY),
            "interface , VNI  punt unknown-destination",
        ),
        (UPLINK, &unknown_vtep, "interface , drop unknown-vtep"),
        (
            UPLINK,
            &from_r(&eth(BROADCAST, mac(R), IP, &[0; 40])),
            "punt flood",
        ),
    ];
    for (hooks, frame, words) in cases {
        for hook in hooks {
            silent.run(hook, frame);
            talking.run(hook, frame);
            let records = talking.logged();
            assert_eq!(records.len(), 1, "{hook:?}");
            let text = String::from_utf8_lossy(&records[0]);
            for word in words.split(' ') {
                assert!(text.contains(word), "{hook:?}: no '{word}' in {text:?}");
            }
        }
    }
    assert!(silent.logged().is_empty());
}

#[test]
fn frames_cut_at_any_byte_are_dropped_or_short_payload() {
    let mut object = Object::load(&tables());
    let arp = eth(BROADCAST, mac(A), ARP, &arp_request(mac(A), A, R));
    let ip6 = eth(
        mac(R),
        mac(A),
        IP6,
        &ipv6(ip6(A), ip6(R), 0, UDP, 64, &[0; 8]),
    );
    for (hooks, frame, headers, reason) in [
        (PORT, udp_to(R), 34, DropReason::Truncated),
        (PORT, arp, 42, DropReason::Truncated),
        (PORT, ip6, 54, DropReason::Truncated),
        (
            UPLINK,
            from_r(&inner_to_a()),
            usize::MAX,
            DropReason::OuterLength,
        ),
    ] {
        for hook in hooks {
            for len in 14..frame.len() {
                // The kernel refuses to test some frames as an skb that are hardly longer than an
                // Ethernet header.
                let Ok(outcome) = object.run_with(hook, &frame[..len], Beside::default()) else {
                    assert!(!hook.is_xdp() && len < 54, "{hook:?} {len}");
                    continue;
                };
                let uplink = hooks == UPLINK;
                if uplink && len < 42 {
                    // Too short to be recognized as VXLAN.
                    assert_eq!(outcome.action, Action::Pass, "{hook:?} {len}");
                } else if len < headers {
                    assert_eq!(outcome.drops, [reason], "{hook:?} {len}");
                } else {
                    assert_eq!(outcome.drops, [], "{hook:?} {len}");
                }
            }
        }
    }
    // Consistent outer lengths don't help if the inner frame itself is truncated.
    let inner = inner_to_a();
    for (len, tos, reason) in [
        (14, 1, DropReason::Truncated),
        (25, 1, DropReason::Truncated),
    ] {
        let frame = vxlan(VTEP_R, VTEP, tos, VNI, &inner[..len]);
        drops(&mut object, &UPLINK, reason, &frame);
    }
    for len in 0..14 {
        drops(
            &mut object,
            &UPLINK,
            DropReason::OuterLength,
            &from_r(&inner[..len]),
        );
    }
}

#[test]
fn the_agents_frames_go_where_they_say() {
    let mut object = Object::load(&tables());
    let agent = [Hook::AgentTc];
    for inner in [
        inner_to_a(),
        eth(BROADCAST, mac(R), ARP, &arp_request(mac(R), R, A)),
    ] {
        let frame = from_agent(Kind::ToPort, PORT_B, VTEP, &inner);
        sends(&mut object, &agent, Stat::AgentToPort, &frame, &inner);
        let frame = from_agent(Kind::ToVtep, 0, VTEP_R, &inner);
        let expected = eth(NEXT_HOP, OWN_UPLINK, IP, &frame[14..]);
        sends(&mut object, &agent, Stat::AgentToVtep, &frame, &expected);
    }
    let inner = inner_to_a();
    for (frame, reason) in [
        (
            from_agent(Kind::ToPort, 999, VTEP, &inner),
            DropReason::UnknownPort,
        ),
        (
            from_agent(Kind::ToVtep, 0, VTEP_LOST, &inner),
            DropReason::UnknownVtep,
        ),
        (
            from_agent(Kind::ToVtep, 0, VTEP_UNRESOLVED, &inner),
            DropReason::Unresolved,
        ),
        (
            from_agent(Kind::FromPort, PORT_A, VTEP, &inner),
            DropReason::NotPunted,
        ),
        (from_r(&inner), DropReason::NotPunted),
    ] {
        drops(&mut object, &agent, reason, &frame);
    }
}

#[test]
fn only_marked_frames_reach_the_agent() {
    let mut object = Object::load(&tables());
    let punt = [Hook::PuntXdp];
    // There is no socket in the map here, so frames for the agent are counted as drops.
    for kind in [Kind::FromPort, Kind::FromUplink] {
        let frame = from_agent(kind, PORT_A, VTEP, &inner_to_a());
        drops(&mut object, &punt, DropReason::NoAgent, &frame);
    }
    for frame in [
        from_agent(Kind::ToPort, PORT_A, VTEP, &inner_to_a()),
        from_r(&inner_to_a()),
        eth(BROADCAST, mac(A), IP6, &[0; 20]),
    ] {
        drops(&mut object, &punt, DropReason::NotPunted, &frame);
    }
}

#[test]
fn an_internal_error_names_its_source_line() {
    let mut object = Object::load(&tables());
    assert_eq!(object.last_error(), None);
    // No program sends such a frame: it ends before its UDP header.
    let frame = [&punt::encode(Kind::ToVtep, None, 0, IP6)[..], &[0; 20]].concat();
    let outcome = object.run(Hook::PuntXdp, &frame);
    assert_eq!(outcome.drops, [DropReason::Internal]);
    let place = object.last_error().unwrap().to_string();
    let number = place.strip_prefix("overlay-ebpf/src/packet.rs:").unwrap();
    let mut lines = include_str!("../../overlay-ebpf/src/packet.rs").lines();
    let line = lines.nth(number.parse::<usize>().unwrap() - 1).unwrap();
    assert!(line.contains("internal_error!()"), "{place}: {line}");
}

#[test]
fn a_frame_that_was_only_segmented_is_not_counted_as_the_agents() {
    let mut object = Object::load(&tables());
    let mut frame = from_agent(Kind::ToVtep, 0, VTEP_R, &inner_to_a());
    let marker = punt::encode(Kind::ToVtep, Some(Reason::CantEncap), 0, IP);
    frame[..marker.len()].copy_from_slice(&marker);
    let outcome = object.run(Hook::AgentTc, &frame);
    assert_eq!((outcome.action, outcome.stats), (Action::Redirect, vec![]));
}
