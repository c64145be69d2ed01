//! A network that is switched to encryption.

use overlay_core::cluster_state::{Takeover, Trust};
use overlay_core::format::Only;
use overlay_core::model::{Encryption, MAX_MESH};

use super::history::Branch;
use super::*;

fn switch(rig: &mut Rig, to: Encryption) -> Result<Network, Refusal> {
    let (name, since) = ("net".to_owned(), Only);
    rig.apply(Command::NetworkSwitch { name, to, since })?;
    Ok(rig.state().network_named("net").unwrap().clone())
}

#[test]
fn no_step_is_skipped_or_taken_back_and_the_identity_stays() {
    let rig = &mut Rig::new(2);
    let before = rig.create(spec("net", &[])).unwrap();
    rig.ask(2, before.vni, LeaseRequest::Addresses(1)).unwrap();
    for step in [Encryption::Accepting, Encryption::Sending, Encryption::On] {
        let after = switch(rig, Encryption::On).unwrap();
        assert_eq!(after.encryption(), step);
        assert_eq!(after.encrypted, step == Encryption::On);
        assert_eq!(after.id(), before.id());
        assert_eq!(switch(rig, Encryption::Accepting).unwrap(), after);
        assert_eq!(reloaded(&rig.machine).id(), rig.machine.id());
        assert!(rig.state().participants(before.vni).contains(&id(2)));
    }
}

#[test]
fn a_network_that_is_too_large_for_a_mesh_is_refused() {
    let hosts = MAX_MESH as u64 + 1;
    let rig = &mut Rig::new(hosts);
    let vni = rig.create(spec("net", &["10.0.0.0/16"])).unwrap().vni;
    for number in 1..=hosts {
        rig.ask(number, vni, LeaseRequest::Addresses(1)).unwrap();
    }
    let refused = switch(rig, Encryption::Accepting);
    assert!(matches!(refused, Err(Refusal::TooLargeToEncrypt { .. })));
}

#[test]
fn an_older_backup_does_not_turn_encryption_off() {
    let mut branch = Branch::new(2);
    let without_network = branch.rig.machine.clone();
    let network = branch.rig.create(spec("net", &[])).unwrap();
    branch.spread();
    branch.run(id(2), network.vni);
    let unencrypted = branch.rig.machine.clone();
    for _ in 0..3 {
        switch(&mut branch.rig, Encryption::On).unwrap();
    }
    branch.spread();
    let survey = branch.survey(|_| Trust::Signature);
    for backup in [without_network, unencrypted] {
        let (after, _) = backup.recovered(Takeover::by(host(1)), &survey);
        let after = after.state().network(network.vni).unwrap();
        assert!(after.encrypted);
        assert_eq!(after.id(), network.id());
    }
}
