//! The bridge that gives veths headroom for outer headers.

use overlay_core::model::MacAddr;
use overlay_host::{Error, Netlink, PortSpec};

use crate::support::{NsExt, OWNER, namespace};

const UDP_PORT: u16 = 4789;

#[test]
fn ports_join_the_bridge_which_forwards_nothing() {
    let (h, c) = (namespace("h"), namespace("c"));
    let netns = c.netns();
    let members = || -> Vec<String> {
        let links = h.json("link show master ovl-room");
        let names = links.as_array().unwrap().iter();
        names
            .map(|link| link["ifname"].as_str().unwrap().to_owned())
            .collect()
    };
    h.block_on(async || {
        let host = Netlink::new().unwrap();
        host.create_outer_gro(UDP_PORT, OWNER).await.unwrap();
        host.create_headroom(UDP_PORT, OWNER).await.unwrap();
        let spec = |host_ifname, container_ifname| PortSpec {
            host_ifname,
            owner: OWNER,
            container_ifname,
            netns: &netns,
            in_host: false,
            headroom: true,
            mac: MacAddr([2, 0x42, 10, 0, 0, 2]),
            host_mtu: 1500,
            container_mtu: 1450,
            addrs: &[],
            gateways: &[],
        };
        host.create_port(&spec("ovp-1", "eth0")).await.unwrap();
        assert_eq!(members(), ["ovl-gro-4789", "ovp-1"]);
        assert!(!host.link("ovl-room").await.unwrap().unwrap().up);
        let port = h.json("link show ovp-1");
        assert_eq!(port[0]["linkinfo"]["info_slave_data"]["state"], "disabled");

        // An agent that starts later finds the bridge, perhaps with another UDP port.
        host.create_outer_gro(5000, OWNER).await.unwrap();
        host.create_headroom(5000, OWNER).await.unwrap();
        host.create_headroom(5000, OWNER).await.unwrap();
        assert_eq!(members(), ["ovp-1", "ovl-gro-5000"]);
        let error = host.create_headroom(5000, "another").await.unwrap_err();
        assert!(matches!(error, Error::NotOurs { .. }), "{error}");

        let owned = host.links_owned_by(OWNER).await.unwrap();
        let indexes: Vec<u32> = owned.iter().map(|link| link.index).collect();
        host.delete_links(&indexes, OWNER).await.unwrap();
        assert!(!h.has_link("ovl-room") && !h.has_link("ovp-1"));

        // Ports work without the bridge too.
        host.create_port(&spec("ovp-2", "eth1")).await.unwrap();
        assert!(h.has_link("ovp-2") && !h.has_link("ovl-room"));
    });
}
