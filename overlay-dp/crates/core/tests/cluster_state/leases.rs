//! What a host does with the addresses that are leased to it.

use overlay_core::cluster_state::{Command, LeaseRequest, NetworkSpec, Refusal};
use overlay_core::leases::{LeaseError, Leases};
use overlay_core::model::SWARM_LABEL;

use crate::{Rig, host, id, ip, mac, range};

#[test]
fn growth_doubles() {
    let mut rig = Rig::new(1);
    let vni = rig.network("10.0.0.0/16");
    let mut held = Leases::new();
    let mut asked = Vec::new();
    for _ in 0..300 {
        let state = rig.state().clone();
        if let Err(LeaseError::Ask(want)) = held.take(&state, id(1), vni, None) {
            let LeaseRequest::Addresses(count) = want else {
                panic!("{want:?}");
            };
            asked.push(count);
            rig.ask(1, vni, want).unwrap();
            held.take(rig.state(), id(1), vni, None).unwrap();
        }
        let back = held.returns(rig.state(), id(1));
        assert_eq!(back, [], "what was just got is no surplus");
    }
    assert_eq!(asked, [1, 1, 2, 4, 8, 16, 32, 64, 64, 64, 64]);
}

#[test]
fn what_comes_for_an_attach_is_not_given_back_before() {
    let mut rig = Rig::new(2);
    let vni = rig.network("10.0.0.0/29");
    let mut held = Leases::new();
    let want = held.take(rig.state(), id(1), vni, None).unwrap_err();
    assert_eq!(want, LeaseError::Ask(LeaseRequest::Addresses(1)));
    rig.ask(1, vni, LeaseRequest::Addresses(1)).unwrap();
    rig.ask(2, vni, LeaseRequest::Addresses(9)).unwrap();
    rig.ask(2, vni, LeaseRequest::Addresses(1)).unwrap_err();
    assert_eq!(held.returns(rig.state(), id(1)), []);
    // The attach no longer waits for it.
    held.gave_up(rig.state(), vni, None);
    let back = held.returns(rig.state(), id(1));
    assert_eq!(back[0].ranges, [range(2, 2)]);
    assert!(matches!(
        held.take(rig.state(), id(1), vni, None),
        Err(LeaseError::Ask(_))
    ));
}

#[test]
fn an_unused_address_goes_to_who_wants_it() {
    let mut rig = Rig::new(2);
    let vni = rig.network("10.0.0.0/24");
    let mut held = Leases::new();
    rig.ask(1, vni, LeaseRequest::Addresses(8)).unwrap();
    assert_eq!(held.take(rig.state(), id(1), vni, None), Ok(2));
    rig.ask_ip(2, vni, "10.0.0.2").unwrap_err();
    assert_eq!(held.returns(rig.state(), id(1)), [], "it is in use");
    rig.ask_ip(2, vni, "10.0.0.5").unwrap_err();
    let back = held.returns(rig.state(), id(1));
    assert_eq!(back[0].ranges, [range(5, 5)]);
    // If it is needed after all, the host asks for it, which voids the return if that arrives later.
    let again = held.take(rig.state(), id(1), vni, Some(ip("10.0.0.5")));
    assert_eq!(
        again,
        Err(LeaseError::Ask(LeaseRequest::Ip(ip("10.0.0.5"))))
    );
    rig.ask_ip(1, vni, "10.0.0.5").unwrap();
    assert_eq!(
        held.take(rig.state(), id(1), vni, Some(ip("10.0.0.5"))),
        Ok(5)
    );
    rig.apply(back[0].clone().command(id(1))).unwrap();
    assert_eq!(rig.state().owner(vni, 5), Some(id(1)));
    let twice = held.take(rig.state(), id(1), vni, Some(ip("10.0.0.5")));
    assert!(matches!(twice, Err(LeaseError::InUse(_))));
    let gateway = held.take(rig.state(), id(1), vni, Some(ip("10.0.0.1")));
    assert!(matches!(
        gateway,
        Err(LeaseError::Refused(Refusal::GatewayWanted(_)))
    ));
    let outside = held.take(rig.state(), id(1), vni, Some(ip("10.0.1.1")));
    assert!(matches!(
        outside,
        Err(LeaseError::Refused(Refusal::Address { .. }))
    ));
}

#[test]
fn a_freed_address_rests() {
    let mut rig = Rig::new(1);
    let vni = rig.network("10.0.0.0/24");
    let mut held = Leases::new();
    rig.ask(1, vni, LeaseRequest::Addresses(3)).unwrap();
    let take = |held: &mut Leases| held.take(rig.state(), id(1), vni, None).unwrap();
    assert_eq!(take(&mut held), 2);
    held.free(vni, 2);
    assert_eq!(
        (take(&mut held), take(&mut held), take(&mut held)),
        (3, 4, 2)
    );
}

#[test]
fn a_restart_remembers_what_is_on_its_way() {
    let mut rig = Rig::new(1);
    let vni = rig.network("10.0.0.0/24");
    rig.ask(1, vni, LeaseRequest::Addresses(2)).unwrap();
    let mut held = Leases::new();
    let back = held.returns(rig.state(), id(1));
    let bytes = postcard::to_vec(&held).unwrap();
    let mut held: Leases = postcard::from_bytes(&bytes).unwrap();
    assert!(held.take(rig.state(), id(1), vni, None).is_err());
    assert_eq!(held.take_spare(rig.state(), id(1), vni), None);
    // The outcome of the first attempt is unknown, so it doesn't help that the second failed.
    let second = held.returns(rig.state(), id(1));
    assert_eq!(second, back);
    held.return_failed(&second[0]);
    assert!(held.take(rig.state(), id(1), vni, None).is_err());
}

#[test]
fn a_restart_with_older_state_does_not_use_what_is_gone() {
    let mut rig = Rig::new(2);
    let vni = rig.network("10.0.0.0/24");
    let own = mac("06:00:00:00:00:01");
    rig.ask(1, vni, LeaseRequest::Addresses(1)).unwrap();
    rig.ask(1, vni, LeaseRequest::Spare(2)).unwrap();
    rig.ask_mac(1, vni, "06:00:00:00:00:01").unwrap();
    let on_disk = rig.state().clone();
    let mut held = Leases::new();
    let back = held.returns(rig.state(), id(1));
    rig.apply(back[0].clone().command(id(1))).unwrap();
    // The cluster state shows that it is gone: it is forgotten here, and another host gets it.
    assert_eq!(held.returns(rig.state(), id(1)), []);
    let bytes = postcard::to_vec(&held).unwrap();
    rig.ask_ip(2, vni, "10.0.0.2").unwrap();
    rig.ask_mac(2, vni, "06:00:00:00:00:01").unwrap();

    let mut held: Leases = postcard::from_bytes(&bytes).unwrap();
    let any = held.take(&on_disk, id(1), vni, None);
    assert!(matches!(any, Err(LeaseError::Ask(_))), "{any:?}");
    let same = held.take(&on_disk, id(1), vni, Some(ip("10.0.0.2")));
    assert!(matches!(same, Err(LeaseError::Ask(_))), "{same:?}");
    assert_eq!(held.take_spare(&on_disk, id(1), vni), None);
    assert!(held.take_mac(&on_disk, id(1), vni, own).is_err());
    assert_eq!(held.returns(&on_disk, id(1)), []);
    assert_eq!(held.wants(&on_disk, id(1)), []);
    // What it asks for comes with a newer state.
    rig.ask(1, vni, LeaseRequest::Addresses(1)).unwrap();
    assert_eq!(held.take(rig.state(), id(1), vni, None), Ok(3));
}

#[test]
fn a_return_that_was_never_sent_is_none() {
    let mut rig = Rig::new(1);
    let vni = rig.network("10.0.0.0/24");
    rig.ask(1, vni, LeaseRequest::Addresses(2)).unwrap();
    let mut held = Leases::new();
    let back = held.returns(rig.state(), id(1));
    held.return_failed(&back[0]);
    assert_eq!(held.take(rig.state(), id(1), vni, None), Ok(2));
}

#[test]
fn after_a_restore_only_what_is_granted_anew_is_used() {
    let mut rig = Rig::new(2);
    let vni = rig.network("10.0.0.0/24");
    rig.ask(1, vni, LeaseRequest::Addresses(4)).unwrap();
    let mut held = Leases::new();
    held.take(rig.state(), id(1), vni, None).unwrap();
    let backup = rig.machine.clone();
    // After the backup, one more is granted and taken into use, which the restored state doesn't know.
    rig.ask_ip(1, vni, "10.0.0.9").unwrap();
    held.take(rig.state(), id(1), vni, Some(ip("10.0.0.9")))
        .unwrap();
    let mut rig = Rig {
        machine: backup.restored(host(1)),
        index: 0,
    };
    assert_eq!(
        held.take(rig.state(), id(1), vni, None),
        Err(LeaseError::Ask(LeaseRequest::Addresses(4)))
    );
    held.gave_up(rig.state(), vni, None);
    let again = (vni, LeaseRequest::Ip(ip("10.0.0.9")));
    assert_eq!(held.wants(rig.state(), id(1))[0], again);
    // Meanwhile, another host gets it.
    rig.ask_ip(2, vni, "10.0.0.9").unwrap();
    assert_eq!(held.lost(rig.state(), id(1)), [(vni, 9)]);
    let back = held.returns(rig.state(), id(1));
    assert_eq!(back[0].ranges, [range(3, 5)]);
}

#[test]
fn only_the_alternative_macs_of_an_own_address_need_no_lease() {
    let mut rig = Rig::new(1);
    let vni = rig.network("10.0.0.0/24");
    let network = rig.state().network(vni).unwrap();
    let [own, other] = [9, 10].map(|offset| network.alternative_mac(offset, 1));
    let mut held = Leases::new();
    held.keep(vni, 9);
    held.keep_mac(vni, own);
    held.keep_mac(vni, other);
    let wants = held.wants(rig.state(), id(1));
    let is_wanted = |mac| wants.contains(&(vni, LeaseRequest::Mac(mac)));
    assert_eq!([own, other].map(is_wanted), [false, true]);
}

#[test]
fn mac_addresses_come_and_go() {
    let mut rig = Rig::new(1);
    let vni = rig.network("10.0.0.0/24");
    let own = mac("06:00:00:00:00:01");
    let mut held = Leases::new();
    let want = held.take_mac(rig.state(), id(1), vni, own).unwrap_err();
    assert_eq!(want, LeaseError::Ask(LeaseRequest::Mac(own)));
    rig.ask_mac(1, vni, "06:00:00:00:00:01").unwrap();
    rig.ask(1, vni, LeaseRequest::Addresses(1)).unwrap();
    held.take(rig.state(), id(1), vni, None).unwrap();
    assert_eq!(held.returns(rig.state(), id(1)), []);
    held.take_mac(rig.state(), id(1), vni, own).unwrap();
    assert!(matches!(
        held.take_mac(rig.state(), id(1), vni, own),
        Err(LeaseError::InUse(_))
    ));
    held.free_mac(vni, own);
    let back = held.returns(rig.state(), id(1));
    assert_eq!(back[0].macs, [own]);
    assert!(
        held.take_mac(rig.state(), id(1), vni, own).is_err(),
        "on its way"
    );
    rig.apply(back[0].clone().command(id(1))).unwrap();
    assert_eq!(rig.state().claimed_macs(id(1), vni), []);
}

#[test]
fn nothing_is_kept_in_reserve_in_swarms_networks() {
    let mut rig = Rig::new(1);
    let spec = NetworkSpec {
        name: "net".to_owned(),
        labels: [(SWARM_LABEL.to_owned(), "swarm/net".to_owned())].into(),
        ..NetworkSpec::default()
    };
    let avoid = Vec::new();
    rig.apply(Command::NetworkCreate { spec, avoid }).unwrap();
    let vni = rig.state().network_named("net").unwrap().vni;
    let mut held = Leases::new();
    for address in [ip("10.0.0.2"), ip("10.0.0.3")] {
        rig.ask(1, vni, LeaseRequest::Ip(address)).unwrap();
        held.take(rig.state(), id(1), vni, Some(address)).unwrap();
    }
    assert_eq!(held.wants(rig.state(), id(1)), []);
    held.free(vni, 3);
    assert_eq!(held.returns(rig.state(), id(1))[0].ranges, [range(3, 3)]);
}

#[test]
fn routers_take_none_of_swarms_addresses() {
    let mut rig = Rig::new(2);
    let spec = NetworkSpec {
        name: "net".to_owned(),
        labels: [(SWARM_LABEL.to_owned(), "swarm/net".to_owned())].into(),
        ..NetworkSpec::default()
    };
    let avoid = Vec::new();
    rig.apply(Command::NetworkCreate { spec, avoid }).unwrap();
    let network = rig.state().network_named("net").unwrap().clone();
    let (vni, mut held) = (network.vni, Leases::new());
    let mut request = |rig: &Rig| match held.take_last(rig.state(), id(1), vni) {
        Err(LeaseError::Ask(request)) => request,
        other => panic!("{other:?}"),
    };
    // Another host has been faster.
    let taken = request(&rig);
    rig.ask(2, vni, taken).unwrap();
    assert!(rig.ask(1, vni, taken).is_err());
    let own = request(&rig);
    rig.ask(1, vni, own).unwrap();
    let offset = held.take_last(rig.state(), id(1), vni).unwrap();
    assert!(network.address_at(offset).is_empty());
    assert_eq!(rig.state().participants(vni).len(), 2);

    let mut router = overlay_core::model::Endpoint {
        name: "host1.gw".to_owned(),
        vni,
        mac: network.mac_at(offset),
        ips: Vec::new(),
        aliases: Vec::new(),
        service: None,
        router: true,
        unready: false,
        network_id: None,
        swarm_vip: None,
        assigned: None,
        task_spec: None,
        stack: overlay_core::model::Stack::None,
    };
    assert!(
        rig.state().check(id(1), &router).is_ok() && rig.state().check(id(2), &router).is_err()
    );
    router.router = false;
    assert!(rig.state().check(id(1), &router).is_err());

    // After a restore, the lease is asked for again.
    let back = Command::Return {
        host: id(1),
        vni,
        ranges: vec![range(offset, offset)],
        macs: Vec::new(),
        seen: rig.state().version(),
    };
    rig.apply(back).unwrap();
    assert_eq!(held.wants(rig.state(), id(1)), [(vni, own)]);
    assert!(!rig.state().is_usable(vni, offset));
    // The router of a host that is down doesn't keep the network.
    let name = "net".to_owned();
    rig.apply(Command::NetworkRemove { name }).unwrap();
}
