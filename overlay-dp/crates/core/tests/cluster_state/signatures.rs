//! The managers' signatures, and the updates that they tie to a state.

use overlay_core::cluster_state::{Relation, StateCopy, StateId, Survey, Takeover, Trust};
use overlay_core::format::{self, Format, Only};
use proptest::prelude::*;

use super::history::{Branch, Step, policy, seeded, service, steps};
use super::*;

/// Plays `steps`, and returns each state on the way.
fn states(branch: &mut Branch, steps: &[Step]) -> Vec<(StateId, ClusterState)> {
    let play = |step| {
        branch.play(step);
        (branch.rig.machine.id(), branch.rig.state().clone())
    };
    steps.chunks(1).map(play).collect()
}

/// Each value that differs from `record` in one bit of its encoding.
fn bit_flips<T>(record: &T) -> Vec<T>
where
    T: serde::Serialize + serde::de::DeserializeOwned + PartialEq,
{
    let bytes = format::encode(Format::LATEST, record).unwrap();
    let flip = |at: usize| {
        let mut bytes = bytes.clone();
        bytes[at] ^= 1;
        let (flipped, _) = format::decode::<T>(Format::LATEST, &bytes).ok()?;
        (flipped != *record).then_some(flipped)
    };
    (0..bytes.len()).filter_map(flip).collect()
}

/// A state with a record of each kind.
fn rich() -> Rig {
    let mut rig = Rig::new(2);
    let vni = rig.create(spec("net", &["10.0.0.0/28"])).unwrap().vni;
    rig.ask(1, vni, LeaseRequest::Addresses(2)).unwrap();
    rig.ask_ip(2, vni, "10.0.0.2").unwrap_err();
    rig.ask_mac(1, vni, "06:00:00:00:00:01").unwrap();
    let (host, want) = (id(1), LeaseRequest::Floating(ip("10.0.0.9"), Only));
    let (name, network, deny) = ("net".to_owned(), "net".to_owned(), true);
    for command in [
        Command::Grant { host, vni, want },
        service("web", "net", Some(8080)),
        policy("http", "net", 80),
        Command::PolicyDefault { network, deny },
        Command::NetworkEverywhere { name },
    ] {
        rig.apply(command).unwrap();
    }
    rig
}

proptest! {
    #![proptest_config(seeded(60))]

    #[test]
    fn the_incremental_signature_is_that_of_the_contents(steps in steps(80)) {
        let mut branch = Branch::new(4);
        for step in steps.chunks(1) {
            branch.play(step);
            prop_assert_eq!(reloaded(&branch.rig.machine).id(), branch.rig.machine.id());
        }
    }

    /// Updates may be late, and may be meant for a host whose state the manager had wrong.
    #[test]
    fn an_update_applies_only_to_the_states_that_it_was_made_for(
        (early, one, other) in (steps(10), steps(12), steps(12)),
    ) {
        let mut branch = Branch::new(4);
        let mut all = vec![(branch.rig.machine.id(), branch.rig.state().clone())];
        all.extend(states(&mut branch, &early));
        let mut fork = Branch { next_host: 100, ..branch.clone() };
        all.extend(states(&mut branch, &one));
        let ancestors: Vec<StateId> = all.iter().map(|(id, _)| *id).collect();
        all.extend(states(&mut fork, &other));
        let machine = &branch.rig.machine;
        for (base, _) in &all {
            let signed = machine.signed_update_for(*base);
            let is_ancestor = machine.relation(*base) == Relation::Ancestor;
            prop_assert_eq!(is_ancestor, ancestors.contains(base));
            let is_behind = is_ancestor && *base != machine.id();
            prop_assert!(signed.applies_to(*base) == Ok(true) || !is_behind);
            for (id, state) in all.iter().filter(|it| signed.applies_to(it.0) == Ok(true)) {
                prop_assert!(ancestors.contains(id));
                let mut state = state.clone();
                state.update(signed.update.clone()).unwrap();
                prop_assert_eq!(&state, machine.state());
            }
        }
    }
}

#[test]
fn a_tampered_copy_or_id_is_not_believed_and_changes_nothing() {
    let (backup, later) = (Rig::new(2).machine, rich().machine);
    let copy = |state: &ClusterState, id| StateCopy {
        state: state.clone(),
        id,
        trust: Trust::Signature,
    };
    assert!(backup.believes(&copy(later.state(), later.id())));

    let (states, ids) = (bit_flips(later.state()), bit_flips(&later.id()));
    assert!(states.len() > 100 && ids.len() > 32);
    assert!(!ids.iter().any(|id| backup.has_signed(*id)));
    let stranger = StateMachine::from_copy(later.state().clone(), Secrets::default(), ULA);
    let ids = ids.into_iter().chain([stranger.id()]);
    let copies = states.iter().map(|state| copy(state, later.id()));
    let survey = Survey {
        copies: copies
            .chain(ids.map(|id| copy(later.state(), id)))
            .collect(),
        ..Survey::default()
    };
    for copy in &survey.copies {
        assert!(!backup.believes(copy), "{copy:?}");
    }
    let recovered = |survey| backup.recovered(Takeover::by(host(1)), survey);
    let unaided = Survey::default();
    assert_eq!(recovered(&survey), recovered(&unaided));
    assert_eq!(recovered(&unaided).0.merge_command(&survey), None);
}

#[test]
fn only_a_recovery_makes_the_managers_state_need_format_8() {
    let needed = |rig: &Rig| format::needed(&rig.machine);
    assert_eq!(needed(&Rig::new(2)), Format::FIRST);
    assert_eq!(needed(&rich()).number(), 7);
    let restored = rich().machine.restored(host(1));
    assert_eq!(format::needed(&restored), Format::known(8).unwrap());
    assert_eq!(reloaded(&restored), restored);
}

#[test]
fn formats_before_signatures_have_only_the_version() {
    let id = Rig::new(2).machine.id();
    assert!(id.signature.is_some());
    for old in [6, 7].map(|number| Format::known(number).unwrap()) {
        let bytes = format::encode(old, &id.version).unwrap();
        assert_eq!(format::encode(old, &id).unwrap(), bytes);
        let unsigned = StateId::from(id.version);
        assert_eq!(format::decode(old, &bytes), Ok((unsigned, &[][..])));
    }
}
