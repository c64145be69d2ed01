use super::*;
use overlay_core::model::MacAddr;

/// Parses `eth0`, `br0=bridge`, `tun0=none` (no MAC address), `ppp0=ppp`, and `eth1!` (no carrier).
pub(crate) fn links(text: &str) -> Vec<LinkInfo> {
    let link = |(index, word): (u32, &str)| {
        let (name, kind) = word.split_once('=').unwrap_or((word, ""));
        LinkInfo {
            index,
            name: name.trim_end_matches('!').to_owned(),
            mac: (kind != "none").then_some(MacAddr([2, 0, 0, 0, 0, 1])),
            framing: match kind {
                "none" => Framing::Tunnel,
                "ppp" => Framing::Line,
                _ => Framing::Ethernet,
            },
            mtu: 1500,
            up: true,
            carrier: !name.ends_with('!'),
            kind: kind.to_owned(),
            alias: None,
            group: 0,
            peer_index: None,
            link_netnsid: None,
            master: None,
            xdp: None,
        }
    };
    (1..).zip(text.split_whitespace()).map(link).collect()
}

/// Parses the output format of `ip route`: `default via dev eth0 metric 100, 10.0.0.0/8 dev eth1`.
fn routes(text: &str, links: &[LinkInfo]) -> Vec<Route> {
    let route = |line: &str| {
        let words: Vec<&str> = line.split_whitespace().collect();
        let after = |word| Some(words[words.iter().position(|it| *it == word)? + 1]);
        let to = match words[0] {
            "default" => "0.0.0.0/0",
            "default6" => "::/0",
            other => other,
        };
        let name = after("dev").unwrap();
        Route {
            to: to.parse().unwrap(),
            interface: links.iter().find(|l| l.name == name).unwrap().index,
            main: !words.contains(&"table"),
            routed: words.contains(&"via"),
            metric: after("metric").map_or(0, |text| text.parse().unwrap()),
        }
    };
    text.split(',')
        .filter(|line| !line.is_empty())
        .map(route)
        .collect()
}

fn chosen(all: &str, table: &str, join: Option<&str>) -> std::result::Result<String, String> {
    let links = links(all);
    let routes = routes(table, &links);
    let join = join.map(|ip| ip.parse().unwrap());
    let chosen = choose(&routes, links, join);
    chosen.map(|chosen| chosen.name).map_err(|e| e.to_string())
}

#[test]
fn the_default_route_tells_and_no_vpn_does() {
    for (who, all, table, wanted) in [
        (
            "a cloud server",
            "ens3 docker0=bridge",
            "default via dev ens3 metric 100, 172.17.0.0/16 dev docker0",
            "ens3",
        ),
        (
            "a laptop on a dock",
            "wlan0 eth0",
            "default via dev wlan0 metric 600, default via dev eth0 metric 100",
            "eth0",
        ),
        (
            "the same, whose cable is out",
            "wlan0 eth0!",
            "default via dev wlan0 metric 600, default via dev eth0 metric 100",
            "wlan0",
        ),
        (
            "a bond",
            "eth0 eth1 bond0=bond",
            "default via dev bond0",
            "bond0",
        ),
        (
            "a VLAN",
            "eth0 eth0.7=vlan",
            "default via dev eth0.7",
            "eth0.7",
        ),
        (
            "a bridge with the address",
            "eth0 br0=bridge",
            "default via dev br0",
            "br0",
        ),
        (
            "a machine of namespaces",
            "eth0=veth",
            "default via dev eth0",
            "eth0",
        ),
        (
            "IPv6 alone",
            "eth0",
            "default6 via dev eth0 metric 1024",
            "eth0",
        ),
        (
            "IPv6 elsewhere",
            "eth0 eth1",
            "default6 via dev eth0 metric 1, default via dev eth1 metric 100",
            "eth1",
        ),
        (
            "two routers on one interface",
            "eth0",
            "default6 via dev eth0 metric 100, default6 via dev eth0 metric 100",
            "eth0",
        ),
        (
            "OpenVPN's two halves",
            "eth0 tun0=none",
            "default via dev eth0, 0.0.0.0/1 via dev tun0, 128.0.0.0/1 via dev tun0",
            "eth0",
        ),
        (
            "a VPN with the lower metric",
            "wlan0 tun0=none",
            "default dev tun0 metric 50, default via dev wlan0 metric 600",
            "wlan0",
        ),
        (
            "a VPN like Ethernet",
            "wlan0 tap0=tun",
            "default via dev tap0 metric 50, default via dev wlan0 metric 600",
            "wlan0",
        ),
        (
            "a VPN that has replaced the default route",
            "eth0 eth1 wg0=none",
            "default dev wg0, 10.0.0.0/8 via dev eth1, 198.51.100.7/32 via dev eth0, 192.0.2.0/24 dev eth0",
            "eth0",
        ),
        (
            "PPPoE",
            "eth0 eth1 ppp0=ppp",
            "default dev ppp0, 192.168.1.0/24 dev eth1",
            "ppp0",
        ),
        (
            "L2TP",
            "eth0 ppp0=ppp",
            "default dev ppp0, 198.51.100.7/32 via dev eth0",
            "eth0",
        ),
        (
            "one card, and no router (yet)",
            "lo=none eth0! docker0=bridge",
            "172.17.0.0/16 dev docker0",
            "eth0",
        ),
        (
            "a DHCP client on containers' interfaces",
            "eth0 veth12ab=veth ovr-4096=veth",
            "default dev veth12ab, default dev ovr-4096, default via dev eth0 metric 202",
            "eth0",
        ),
    ] {
        assert_eq!(chosen(all, table, None), Ok(wanted.to_owned()), "{who}");
    }
}

#[test]
fn the_way_to_the_joined_host_comes_before_the_default_route() {
    let table = "default via dev eth0, 10.0.0.0/16 dev eth1, 0.0.0.0/1 dev tun0";
    for (join, wanted) in [
        ("10.0.0.2", "eth1"),
        ("10.9.0.2", "eth0"),
        ("203.0.113.5", "eth0"),
    ] {
        let chosen = chosen("eth0 eth1 tun0=none", table, Some(join));
        assert_eq!(chosen, Ok(wanted.to_owned()), "{join}");
    }
}

#[test]
fn a_vpn_is_chosen_if_it_alone_leads_to_the_joined_host() {
    let links = links("eth0 tun0=none");
    for (table, join, is_chosen) in [
        ("100.64.0.1/32 dev tun0 table 52", "100.64.0.1", true),
        (
            "10.0.0.0/8 via dev eth0, 10.8.0.0/24 dev tun0",
            "10.8.0.1",
            true,
        ),
        ("default dev tun0 table 51820", "203.0.113.5", false),
        (
            "128.0.0.0/1 via dev tun0, 10.8.0.0/24 dev tun0",
            "203.0.113.5",
            false,
        ),
        (
            "10.0.0.0/24 dev eth0, 10.0.0.0/24 dev tun0 table 52",
            "10.0.0.2",
            false,
        ),
    ] {
        let routes = routes(&format!("default via dev eth0, {table}"), &links);
        let vpn = vpn_to(join.parse().unwrap(), 2, &routes, &links);
        assert_eq!(vpn.is_some(), is_chosen, "{table}");
    }
}

#[test]
fn who_has_to_choose_is_told_among_what() {
    let none =
        "no default route tells which interface reaches the other hosts: name it with --iface; ";
    for (all, table, problem) in [
            (
                "lo eth0 eth1 docker0",
                "192.0.2.0/24 dev eth0",
                format!("{none}there are eth0, eth1"),
            ),
            ("lo=none", "", format!("{none}there is none; add one first")),
            (
                "eth0 eth1",
                "default via dev eth0 metric 1, default via dev eth1 metric 1",
                "eth0 and eth1 have equally good routes: name the one that reaches the other hosts with --iface"
                    .to_owned(),
            ),
        ] {
            assert_eq!(chosen(all, table, None), Err(problem));
        }
}
