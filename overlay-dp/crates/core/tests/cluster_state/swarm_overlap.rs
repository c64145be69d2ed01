//! Hosts may have addresses in Swarm's subnets, and the log of earlier releases replays as before.

use overlay_core::cluster_state::{Command, Refusal, SwarmOverlap};
use overlay_core::format;
use overlay_core::model::{Host, SWARM_LABEL};

use crate::{Rig, host, id, ip, spec};

fn create(name: &str, subnet: &str) -> Command {
    let mut spec = spec(name, &[subnet]);
    spec.labels
        .insert(SWARM_LABEL.into(), format!("swarm/{name}"));
    let avoid = Vec::new();
    Command::NetworkCreate { spec, avoid }
}

#[test]
fn only_the_command_of_format_10_puts_a_vtep_in_swarms_subnet() {
    let mut rig = Rig::new(1);
    let moved = Host {
        vtep: ip("172.31.0.9"),
        ..host(2)
    };
    for plain in [
        create("net", "172.31.0.0/24"),
        Command::HostAdd {
            host: host(2),
            replace: None,
        },
        SwarmOverlap::HostUpdate(moved.clone()).command(),
    ] {
        let refusal = rig.apply(plain.clone()).unwrap_err();
        assert!(matches!(
            refusal,
            Refusal::Route { .. } | Refusal::VtepInNetwork { .. }
        ));
        let allowed = rig.state().allow_swarm_overlap(&plain).unwrap();
        assert_eq!(format::needed(&allowed).number(), 10);
        rig.apply(allowed).unwrap();
    }
    assert_eq!(rig.state().host(id(2)), Some(&moved));
}

#[test]
fn other_changes_keep_their_commands_and_checks() {
    let mut rig = Rig::new(1);
    assert_eq!(
        rig.state()
            .allow_swarm_overlap(&create("far", "10.0.1.0/24")),
        None
    );
    assert!(matches!(
        rig.create(spec("own", &["172.31.0.0/24"])),
        Err(Refusal::Route { .. })
    ));
}
