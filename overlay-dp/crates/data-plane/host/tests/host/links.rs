//! Links, offloads, namespaces, and netlink notifications.
//!
//! ```text
//!     host (ohp-…-h)
//!       ovl-near ── veth ── ovl-far
//!       v0 ──────── veth ── v1
//! ```

use overlay_core::model::MacAddr;
use overlay_host::offload::{self, Offload};
use overlay_host::{
    Error, HostEvent, Monitor, Netlink, Netns, NetnsRef, XdpFeatures, xdp_features,
};

use crate::support::{BIRTH_MARK, NsExt, OWNER, await_event, drain, ip, namespace};

#[test]
fn a_link_is_found_by_each_of_its_names() {
    let h = namespace("h");
    h.ip("link add v0 type veth peer name v1");
    h.ip("link property add dev v0 altname enp0s31f6np0-uplink");
    h.block_on(async || {
        let host = Netlink::new().unwrap();
        for name in ["v0", "enp0s31f6np0-uplink"] {
            assert_eq!(host.link(name).await.unwrap().unwrap().name, "v0");
        }
        assert!(host.link("v2").await.unwrap().is_none());
    });
}

/// The list takes several datagrams, and the kernel marks it as interrupted if a link comes or goes between two.
#[test]
fn links_are_listed_while_others_come_and_go() {
    const PAIRS: usize = 40;
    let h = namespace("h");
    for pair in 0..PAIRS {
        h.ip(&format!("link add s{pair}a type veth peer name s{pair}b"));
    }
    std::thread::scope(|scope| {
        let changes = scope.spawn(|| {
            for _ in 0..20 {
                h.ip("link add v0 type veth peer name v1");
                h.ip("link del v0");
            }
        });
        h.block_on(async || {
            let host = Netlink::new().unwrap();
            while !changes.is_finished() {
                let links = host.links().await.unwrap();
                let staying = links.iter().filter(|link| link.name.starts_with('s'));
                assert_eq!(
                    staying.filter(|link| link.kind == "veth").count(),
                    2 * PAIRS
                );
            }
        });
    });
}

#[test]
fn the_punt_pair_is_made_once() {
    let h = namespace("h");
    h.block_on(async || {
        let host = Netlink::new().unwrap();
        let first = host
            .create_punt_pair("ovl-near", "ovl-far", 1600, 1, OWNER)
            .await
            .unwrap();
        let again = host
            .create_punt_pair("ovl-near", "ovl-far", 1700, 1, OWNER)
            .await
            .unwrap();
        assert_eq!(first, again);
        for name in ["ovl-near", "ovl-far"] {
            let link = host.link(name).await.unwrap().unwrap();
            assert!(link.up && link.carrier && link.mtu == 1700, "{link:?}");
            assert_eq!(link.alias.as_deref(), Some(OWNER));
            let addresses = &h.json(&format!("address show dev {name}"))[0]["addr_info"];
            assert_eq!(addresses.as_array().unwrap().len(), 0);
        }

        assert_eq!(host.links_owned_by(OWNER).await.unwrap().len(), 2);

        // Two of ours that are veths, but not each other's peers, are replaced.
        host.delete_link("ovl-near").await.unwrap();
        h.ip("link add ovl-near type veth peer name other-1");
        h.ip("link add ovl-far type veth peer name other-2");
        for name in ["ovl-near", "ovl-far"] {
            h.exec(&["ip", "link", "set", name, "alias", OWNER]);
        }
        let new = host
            .create_punt_pair("ovl-near", "ovl-far", 1600, 1, OWNER)
            .await
            .unwrap();
        assert_ne!(first, new);
        assert!(!h.has_link("other-1") && !h.has_link("other-2"));

        // So are those whose creator was killed before marking both.
        host.delete_link("ovl-near").await.unwrap();
        h.ip(&format!(
            "link add ovl-near group {BIRTH_MARK} type veth peer name ovl-far group {BIRTH_MARK}"
        ));
        h.exec(&["ip", "link", "set", "ovl-near", "alias", OWNER]);
        host.create_punt_pair("ovl-near", "ovl-far", 1600, 1, OWNER)
            .await
            .unwrap();
        for name in ["ovl-near", "ovl-far"] {
            let link = host.link(name).await.unwrap().unwrap();
            assert_eq!((link.alias.as_deref(), link.group), (Some(OWNER), 0));
        }

        // An interface of another kind is someone else's, whatever its name.
        host.delete_link("ovl-near").await.unwrap();
        h.ip("link add ovl-far type bridge");
        let error = host
            .create_punt_pair("ovl-near", "ovl-far", 1600, 1, OWNER)
            .await
            .unwrap_err();
        assert!(matches!(error, Error::NotOurs { .. }), "{error}");
        assert!(h.has_link("ovl-far") && !h.has_link("ovl-near"));
    });
}

#[test]
fn the_punt_pair_of_another_is_left_alone() {
    let h = namespace("h");
    h.block_on(async || {
        let host = Netlink::new().unwrap();
        let make = async |owner| host.create_punt_pair("ovl-near", "ovl-far", 1600, 1, owner).await;
        let theirs = make("another").await.unwrap();
        let error = make(OWNER).await.unwrap_err().to_string();
        assert!(
            error.starts_with("interface 'ovl-near' is 'another', another agent's or a user's"),
            "{error}"
        );
        assert_eq!(make("another").await.unwrap(), theirs);

        // A mark on only one end is not enough: neither is deleted.
        h.exec(&["ip", "link", "set", "ovl-near", "alias", OWNER]);
        let error = make(OWNER).await.unwrap_err();
        assert!(
            matches!(&error, Error::NotOurs { name, alias: Some(a) } if name == "ovl-far" && a == "another"),
            "{error}"
        );
        assert!(h.has_link("ovl-near") && h.has_link("ovl-far"));

        // Nor is the name enough: a user's veth has no mark at all.
        host.delete_link("ovl-near").await.unwrap();
        h.ip("link add ovl-near type veth peer name ovl-far");
        let error = make(OWNER).await.unwrap_err();
        assert!(matches!(error, Error::NotOurs { alias: None, .. }), "{error}");
        assert!(h.has_link("ovl-near") && h.has_link("ovl-far"));

        // If the mark can't be set, no pair is left that would later be taken for a user's.
        host.delete_link("ovl-near").await.unwrap();
        make(&"x".repeat(256)).await.unwrap_err();
        assert!(!h.has_link("ovl-near") && !h.has_link("ovl-far"));
    });
}

#[test]
fn offloads_are_set_and_read_back() {
    let h = namespace("h");
    h.ip("link add v0 type veth peer name v1");
    let shown = |feature: &str| {
        let all = h.exec(&["ethtool", "-k", "v0"]);
        let line = all.lines().find(|l| l.trim().starts_with(feature));
        line.unwrap()
            .trim()
            .trim_start_matches(feature)
            .trim()
            .to_owned()
    };
    for offload in [Offload::TxChecksum, Offload::Gro, Offload::TxVlan] {
        for on in [false, true, true, false] {
            h.netns()
                .run(|| offload::set("v0", offload, on))
                .unwrap()
                .unwrap();
            assert_eq!(
                h.netns()
                    .run(|| offload::get("v0", offload))
                    .unwrap()
                    .unwrap(),
                on
            );
            let expected = if on { "on" } else { "off" };
            assert_eq!(
                shown(&format!("{}:", offload.name())),
                expected,
                "{offload:?}"
            );
        }
    }
    h.netns()
        .run(|| {
            let driver = offload::driver("v0").unwrap();
            assert_eq!((driver.name.as_str(), driver.bus.as_str()), ("veth", ""));
            assert!(!driver.version.is_empty());
            let none = offload::get("nope", Offload::Gro).unwrap_err();
            assert_eq!(none.errno(), Some(libc::ENODEV), "{none}");
            assert!(offload::get("a-name-that-is-too-long", Offload::Gro).is_err());
            let fixed = offload::set("lo", Offload::TxChecksum, false).unwrap_err();
            assert!(matches!(fixed, Error::Offload { .. }), "{fixed}");
        })
        .unwrap();
}

#[test]
fn what_a_driver_can_do_with_xdp() {
    let h = namespace("h");
    h.ip("link add v0 type veth peer name v1");
    h.ip("link set v0 up");
    h.ip("link set v1 up");
    let of = |name: &str| {
        let shown = h.exec(&["ip", "-o", "link", "show", "dev", name]);
        let index = shown.split(':').next().unwrap().parse().unwrap();
        h.netns().run(|| xdp_features(index)).unwrap()
    };
    let features = |redirect, ndo_xmit| Some(XdpFeatures { redirect, ndo_xmit });
    if of("v0").unwrap().is_none() {
        assert!(overlay_host::kernel::kernel_release().unwrap() < (6, 3));
        return;
    }
    // A veth accepts redirected frames only while its peer polls for them.
    assert_eq!(of("v0").unwrap(), features(true, false));
    h.exec(&["ethtool", "-K", "v1", "gro", "on"]);
    assert_eq!(of("v0").unwrap(), features(true, true));
    assert_eq!(of("lo").unwrap(), features(false, false));
    let none = h.netns().run(|| xdp_features(9999)).unwrap().unwrap_err();
    assert_eq!(none.errno(), Some(libc::ENODEV), "{none}");
}

#[test]
fn news_of_links_addresses_and_routes() {
    let h = namespace("h");
    h.block_on(async || {
        let (task, mut events) = Monitor::new().unwrap();
        let task = tokio::spawn(task);
        h.ip("link add v0 mtu 1400 address 02:00:00:00:00:01 type veth peer name v1");
        h.ip("link set v0 up");
        let up = await_event(
            &mut events,
            |event| matches!(event, HostEvent::LinkChanged { name, up: true, .. } if name == "v0"),
        );
        let HostEvent::LinkChanged {
            ifindex, mtu, mac, ..
        } = up.await
        else {
            unreachable!()
        };
        assert_eq!(mtu, 1400);
        assert_eq!(mac, Some(MacAddr([2, 0, 0, 0, 0, 1])));

        h.ip("address add 192.0.2.1/24 dev v0");
        let mut address = HostEvent::Address {
            ifindex,
            ip: ip("192.0.2.1"),
            added: true,
        };
        await_event(&mut events, |event| *event == address).await;
        h.ip("route add 198.51.100.0/24 dev v0");
        let route = HostEvent::Route("198.51.100.0/24".parse().unwrap());
        await_event(&mut events, |event| *event == route).await;
        h.ip("route add default dev v0");
        let route = HostEvent::Route("0.0.0.0/0".parse().unwrap());
        await_event(&mut events, |event| *event == route).await;
        h.ip("address del 192.0.2.1/24 dev v0");
        if let HostEvent::Address { added, .. } = &mut address {
            *added = false;
        }
        await_event(&mut events, |event| *event == address).await;

        // A flood that nobody reads causes an overrun, and later events still arrive.
        for flood in [
            "route add $ip dev v0",
            "neigh add $ip lladdr 2:0:0:0:0:1 dev v0",
        ] {
            let lines = format!(
                "for i in $(seq 9000); do ip=10.$((i/250)).$((i%250)).1; echo {flood}; done | ip \
                 -batch -"
            );
            h.exec(&["sh", "-c", &lines]);
            let told = drain(&mut events).await;
            assert!(
                told.contains(&HostEvent::Overrun),
                "{flood}: {}",
                told.len()
            );
        }
        h.ip("address add 192.0.2.9/24 dev v0");
        let later = HostEvent::Address {
            ifindex,
            ip: ip("192.0.2.9"),
            added: true,
        };
        await_event(&mut events, |event| *event == later).await;

        drop(events);
        task.await.unwrap();
    });
}

#[test]
fn a_name_without_its_mount_is_reported() {
    let ns = namespace("u");
    let umount = std::process::Command::new("umount")
        .arg("--lazy")
        .arg(ns.path())
        .status();
    assert!(umount.unwrap().success());
    let error = Netns::open(&NetnsRef::Name(ns.name().to_owned())).unwrap_err();
    assert!(matches!(error, Error::NamespaceNotMounted(_)), "{error}");
}

#[test]
fn namespaces_are_found_and_told_apart() {
    let (a, b) = (namespace("a"), namespace("b"));
    let by_path = NetnsRef::Path(a.path());
    assert!(a.netns().is_same(&Netns::open(&by_path).unwrap()));
    assert!(!a.netns().is_same(&b.netns()));
    assert!(!a.netns().is_same(&Netns::current().unwrap()));
    let own = Netns::open(&NetnsRef::Pid(std::process::id())).unwrap();
    assert!(own.is_same(&Netns::current().unwrap()));
    let inside = a.netns().run(|| Netns::current().unwrap()).unwrap();
    assert!(a.netns().is_same(&inside));

    for other in ["/proc/self/ns/mnt", "/etc/passwd", "/dev/null"] {
        let error = Netns::open(&NetnsRef::Path(other.into())).unwrap_err();
        assert!(matches!(error, Error::NotANamespace(_)), "{other}: {error}");
    }

    // A new namespace with the same name is a different one.
    let netns = a.netns();
    // The old one is kept alive, so that the new one can't get its inode number.
    let _keeper = a.start("sleep 60").unwrap();
    a.delete().unwrap();
    a.create_again().unwrap();
    let error = netns.run(|| ()).unwrap_err();
    assert!(matches!(error, Error::NamespaceGone(_)), "{error}");
}
