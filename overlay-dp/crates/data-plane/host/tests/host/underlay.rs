//! The uplink, routes and next hops, and the checks of kernel, capabilities and BPF file system.
//!
//! ```text
//!     host (ohp-…-h)                 router (ohp-…-r)
//!       up0 172.31.1.5/24 ── veth ── r0 172.31.1.1/24 ── (198.51.100.0/24)
//! ```

use std::net::IpAddr;
use std::time::Duration;

use crate::support::{NsExt, await_event, ip, namespace};
use overlay_core::model::MacAddr;
use overlay_host::{
    Error, HostEvent, Monitor, Netlink, PreviousUplink, Uplink, UplinkSpec, bpffs, caps, kernel,
};
use overlay_lab::{TempNs, wait_until};
use rustix::thread::{CapabilitySet, capabilities, set_capabilities};

const ROUTER_MAC: MacAddr = MacAddr([0x02, 0, 0, 0, 0, 0xfe]);

/// Finds the uplink on a given interface.
async fn find_on(host: &Netlink, ifname: &str, advertise: Option<IpAddr>) -> Result<Uplink, Error> {
    let spec = UplinkSpec {
        iface: Some(ifname.to_owned()),
        advertise,
        ..UplinkSpec::default()
    };
    Uplink::find(host, &spec).await.map(Option::unwrap)
}

fn lab() -> (TempNs, TempNs) {
    let (h, r) = (namespace("h"), namespace("r"));
    h.add_veth("up0", &r, "r0").unwrap();
    r.ip(&format!("link set r0 address {ROUTER_MAC}"));
    h.ip("link set up0 up");
    r.ip("link set r0 up");
    h.ip("address add 172.31.1.5/24 dev up0");
    r.ip("address add 172.31.1.1/24 dev r0");
    h.ip("route add 198.51.100.0/24 via 172.31.1.1 mtu 1400");
    (h, r)
}

#[test]
fn the_next_hop_is_the_router() {
    let (h, r) = lab();
    h.block_on(async || {
        let host = Netlink::new().unwrap();
        let (task, mut events) = Monitor::new().unwrap();
        tokio::spawn(task);
        let (src, dst) = (ip("172.31.1.5"), ip("198.51.100.7"));
        let up0 = host.link("up0").await.unwrap().unwrap();

        let hop = host.resolve(dst, src).await.unwrap();
        assert_eq!((hop.ifindex, hop.dst_mac), (up0.index, None));
        assert_eq!(hop.gateway_or_dst, ip("172.31.1.1"));
        assert_eq!(hop.src_mac, up0.mac);
        assert_eq!((hop.link_mtu, hop.route_mtu), (1500, Some(1400)));

        let found = HostEvent::Neighbour {
            ip: ip("172.31.1.1"),
            ifindex: up0.index,
            mac: Some(ROUTER_MAC),
        };
        await_event(&mut events, |event| *event == found).await;
        let hop = host.resolve(dst, src).await.unwrap();
        assert_eq!(hop.dst_mac, Some(ROUTER_MAC));

        let on_link = host.resolve(ip("172.31.1.1"), src).await.unwrap();
        assert_eq!(on_link.gateway_or_dst, ip("172.31.1.1"));
        assert_eq!(
            (on_link.dst_mac, on_link.route_mtu),
            (Some(ROUTER_MAC), None)
        );

        // A stale entry is probed when it is used, and not before.
        h.ip("neigh change 172.31.1.1 dev up0 nud stale");
        host.keep_fresh(ip("172.31.1.1"), up0.index).await.unwrap();
        let state = h.json("neigh show 172.31.1.1")[0]["state"].to_string();
        assert!(
            state.contains("DELAY") || state.contains("PROBE"),
            "{state}"
        );

        // The router changes its address, as after a failover.
        r.ip("link set r0 address 02:00:00:00:00:aa");
        h.ip("neigh flush dev up0");
        host.resolve(dst, src).await.unwrap();
        await_event(&mut events, |event| {
            matches!(event, HostEvent::Neighbour { mac: Some(mac), .. } if mac.0[5] == 0xaa)
        })
        .await;

        // It stops answering: the entry fails, and an event reports the loss.
        r.ip("link set r0 arp off");
        h.ip("neigh flush dev up0");
        assert_eq!(host.resolve(dst, src).await.unwrap().dst_mac, None);
        await_event(&mut events, |event| {
            matches!(event, HostEvent::Neighbour { mac: None, .. })
        })
        .await;
        assert_eq!(host.resolve(dst, src).await.unwrap().dst_mac, None);

        let error = host.resolve(ip("203.0.113.1"), src).await.unwrap_err();
        assert!(matches!(error, Error::NoRoute(_)), "{error}");
        h.ip("route add blackhole 203.0.113.0/24");
        let error = host.resolve(ip("203.0.113.1"), src).await.unwrap_err();
        assert!(matches!(error, Error::NoRoute(_)), "{error}");
        let error = host.resolve(src, src).await.unwrap_err();
        assert!(matches!(error, Error::LocalDestination(_)), "{error}");
        let error = host.resolve(dst, ip("192.0.2.1")).await.unwrap_err();
        assert!(matches!(error, Error::NotOurAddress(_)), "{error}");
        h.ip("route add 203.0.113.9/32 dev lo");
        assert!(host.resolve(ip("203.0.113.9"), src).await.is_err());
    });
}

#[test]
fn the_next_hop_over_ipv6() {
    let (h, r) = lab();
    h.ip("address add fd31::5/64 dev up0 nodad");
    r.ip("address add fd31::1/64 dev r0 nodad");
    h.ip("route add fd99::/64 via fd31::1");
    h.ip("route add 192.0.2.0/24 via inet6 fd31::1");
    h.block_on(async || {
        let host = Netlink::new().unwrap();
        let (task, mut events) = Monitor::new().unwrap();
        tokio::spawn(task);
        let hop = host.resolve(ip("fd99::7"), ip("fd31::5")).await.unwrap();
        assert_eq!(hop.gateway_or_dst, ip("fd31::1"));
        if hop.dst_mac.is_none() {
            await_event(&mut events, |event| {
                matches!(event, HostEvent::Neighbour { ip, mac: Some(_), .. } if *ip == hop.gateway_or_dst)
            })
            .await;
        }
        let hop = host.resolve(ip("fd99::7"), ip("fd31::5")).await.unwrap();
        assert_eq!(hop.dst_mac, Some(ROUTER_MAC));
        let hop = host.resolve(ip("192.0.2.7"), ip("172.31.1.5")).await.unwrap();
        assert_eq!((hop.gateway_or_dst, hop.dst_mac), (ip("fd31::1"), Some(ROUTER_MAC)));
    });
}

#[test]
fn an_uplink_is_checked() {
    let (h, _r) = lab();
    h.ip("address add 172.31.1.6/24 dev up0");
    h.ip("link add ovl-near type veth peer name ovl-far");
    h.ip("link add down0 type bridge");
    h.ip("link add bare0 type bridge");
    h.ip("link set bare0 up addrgenmode none");
    h.block_on(async || {
        let host = Netlink::new().unwrap();
        let uplink = find_on(&host, "up0", None).await.unwrap();
        assert_eq!((uplink.addr, uplink.mtu), (ip("172.31.1.5"), 1500));
        assert_eq!((uplink.driver.name.as_str(), uplink.up), ("veth", true));
        assert_eq!(
            (uplink.name.as_str(), uplink.container_mtu()),
            ("up0", 1450)
        );
        let other = Some(ip("172.31.1.6"));
        let uplink = find_on(&host, "up0", other).await.unwrap();
        assert_eq!(Some(uplink.addr), other);

        let error = async |name: &str, advertise: Option<&str>| {
            let found = find_on(&host, name, advertise.map(ip)).await;
            found.unwrap_err().to_string()
        };
        assert_eq!(
            error("eth9", None).await,
            "no interface 'eth9': there are up0, down0, bare0"
        );
        assert_eq!(
            error("down0", None).await,
            "interface down0 is down: bring it up with 'ip link set down0 up'"
        );
        assert!(
            error("bare0", None)
                .await
                .starts_with("interface bare0 has no address to be reached at")
        );
        assert_eq!(
            error("up0", Some("10.0.2.1")).await,
            "10.0.2.1 is not an address of interface up0: up0 has 172.31.1.5, 172.31.1.6"
        );
        // Link-local and deprecated addresses can't be advertised.
        h.ip("address add fe80::1/64 dev up0 nodad");
        assert_eq!(
            error("up0", Some("fe80::1")).await,
            "fe80::1 is valid on its own link only: advertise a global or unique local address"
        );
        h.ip("address add fd00::1/64 dev up0 nodad");
        let sixth = find_on(&host, "up0", Some(ip("fd00::1"))).await;
        assert_eq!(sixth.unwrap().container_mtu(), 1430);
        h.ip("address add fd00::2/64 dev bare0 preferred_lft 0 nodad");
        assert!(
            error("bare0", Some("fd00::2"))
                .await
                .starts_with("fd00::2 on interface bare0 can't be used")
        );
        h.ip("address add fd00::3/64 dev bare0 nodad");
        let only = find_on(&host, "bare0", None).await.unwrap();
        assert_eq!(only.addr, ip("fd00::3"));
        h.ip("link set up0 mtu 1279");
        assert_eq!(
            error("up0", None).await,
            "the MTU of up0 is 1279, and QUIC between the hosts needs 1280: \
             raise it with 'ip link set up0 mtu 1500'"
        );
        h.ip("link set up0 mtu 1280");
        let least = find_on(&host, "up0", None).await.unwrap();
        assert_eq!(least.container_mtu(), 1230);
        assert!(error("lo", None).await.contains("lo has no address"));
        h.ip("address add 10.0.2.1/32 dev lo");
        let routed = find_on(&host, "lo", None).await.unwrap();
        assert_eq!((routed.name.as_str(), routed.addr), ("up0", ip("10.0.2.1")));
    });
}

#[test]
fn temporary_addresses_and_the_routes_of_vpns_are_recognized() {
    let (h, _r) = lab();
    h.ip("tuntap add tun0 mode tun");
    h.ip("link set tun0 up");
    h.ip("route add default via 172.31.1.1");
    h.ip("route add 100.64.0.1 dev tun0 table 52");
    h.ip("route add default dev tun0 table 52");
    h.ip("rule add pref 5270 lookup 52");
    h.block_on(async || {
        let host = Netlink::new().unwrap();
        for (join, name) in [("100.64.0.1", "tun0"), ("203.0.113.5", "up0")] {
            let chosen = host.default_uplink(Some(ip(join))).await.unwrap();
            assert_eq!(chosen.name, name);
        }
        for (setting, value) in [("use_tempaddr", "2"), ("accept_dad", "0")] {
            std::fs::write(format!("/proc/sys/net/ipv6/conf/up0/{setting}"), value).unwrap();
        }
        h.ip("-4 address flush dev up0");
        h.ip(
            "address add 2001:db8::5/64 dev up0 mngtmpaddr nodad valid_lft 9000 preferred_lft 9000",
        );
        let has_temporary = || {
            !h.ip("-6 address show dev up0 temporary -tentative")
                .is_empty()
        };
        wait_until(
            "a temporary address",
            Duration::from_secs(10),
            has_temporary,
        )
        .unwrap();
        // It would be kept if it counted as stable.
        let shown = h.ip("-6 -o address show dev up0 temporary");
        let temporary = shown.split([' ', '/']).find(|it| it.starts_with("2001:"));
        let spec = UplinkSpec {
            previous: Some(PreviousUplink {
                holder: "up0".to_owned(),
                addr: ip(temporary.unwrap()),
                public: None,
                is_vpn: false,
            }),
            ..UplinkSpec::default()
        };
        let uplink = Uplink::find(&host, &spec).await.unwrap().unwrap();
        assert_eq!(uplink.addr, ip("2001:db8::5"));
    });
}

#[test]
fn routes_of_all_tables_and_rules_are_found() {
    let (h, _r) = lab();
    h.ip("route add default via 172.31.1.1");
    h.ip("route add 10.1.0.0/16 nexthop via 172.31.1.1 nexthop via 172.31.1.2");
    h.ip("route add 10.2.0.0/16 dev up0 table 77");
    h.ip("route add 10.3.0.0/16 dev up0 table 51820");
    h.ip("route add 0.0.0.0/1 dev up0 table 77");
    h.ip("rule add to 10.4.0.0/16 lookup 51820");
    h.ip("rule add to 10.5.0.0/16 lookup main");
    h.ip("rule add not to 10.6.0.0/16 lookup 78");
    h.ip("address add fd00::1/64 dev up0 nodad");
    h.block_on(async || {
        let host = Netlink::new().unwrap();
        let overlay_host::HostRoutes { main, all } = host.host_routes("ovr-").await.unwrap();
        for (prefix, in_main, in_all) in [
            ("172.31.1.0/24", true, true),
            ("10.1.0.0/16", true, true),
            ("fd00::/64", true, true),
            ("10.2.0.0/16", false, true),
            ("10.3.0.0/16", false, true),
            ("10.4.0.0/16", false, true),
            ("10.5.0.0/16", false, false),
            ("10.6.0.0/16", false, false),
            ("0.0.0.0/0", false, false),
            ("0.0.0.0/1", false, false),
        ] {
            let prefix = prefix.parse().unwrap();
            let route = (prefix, "up0".to_owned());
            assert_eq!(main.contains(&route), in_main, "{prefix}");
            assert_eq!(all.contains(&prefix), in_all, "{prefix}");
        }
        let others = host.host_routes("up").await.unwrap().all;
        assert!(!others.contains(&"10.2.0.0/16".parse().unwrap()));
    });
}

#[test]
fn this_machine_will_do() {
    kernel::kernel_release().unwrap();
    caps::check_privileges().unwrap();
    // Capabilities are per thread, so dropping one here affects no other test.
    std::thread::spawn(|| {
        let mut sets = capabilities(None).unwrap();
        sets.effective.remove(CapabilitySet::SYS_ADMIN);
        set_capabilities(None, sets).unwrap();
        let error = caps::check_privileges().unwrap_err().to_string();
        assert!(
            error.starts_with("missing CAP_SYS_ADMIN: run as root"),
            "{error}"
        );
    })
    .join()
    .unwrap();
}

#[test]
fn bpffs_is_mounted_where_it_is_not() {
    struct Dir(std::path::PathBuf);
    impl Drop for Dir {
        fn drop(&mut self) {
            let _ = rustix::mount::unmount(&self.0, rustix::mount::UnmountFlags::empty());
            let _ = std::fs::remove_dir(&self.0);
        }
    }
    let dir = Dir(std::env::temp_dir().join(format!("ohp-{}-bpf", std::process::id())));
    let mounts = || {
        let all = std::fs::read_to_string("/proc/self/mounts").unwrap();
        let dir = format!(" {} bpf ", dir.0.display());
        all.lines().filter(|line| line.contains(&dir)).count()
    };
    bpffs::ensure_mounted(&dir.0).unwrap();
    bpffs::ensure_mounted(&dir.0).unwrap();
    assert_eq!(mounts(), 1);
    let inside = dir.0.join("sub");
    bpffs::ensure_mounted(&inside).unwrap();
    std::fs::remove_dir(&inside).unwrap();
    let file = std::path::Path::new("/etc/passwd/x");
    let error = bpffs::ensure_mounted(file).unwrap_err();
    assert!(matches!(error, Error::Bpffs { .. }), "{error}");
}
