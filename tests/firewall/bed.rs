//! A host that publishes ports as Docker's ingress and the agent do, without running either.

use std::io;
use std::process::Command;

use anyhow::{Context as _, Result};
use ipnetwork::IpNetwork;
use overlay_lab::{Ns, program};
use overlay_netfilter::firewall::priority::{ALIAS, PUBLISH, RESOLVE_ALIAS};
use overlay_netfilter::firewall::{
    Bridge, Endpoint, Entrance, FILTER, FilterTable, Interface, Origin, OriginKind, Outside, Ports,
    Publisher, Switch, is_legacy_loaded,
};
use overlay_netfilter::nftables::Family;

pub const SANDBOX: &str = "172.18.0.2";
pub const PORTS: [Ports; 3] = [
    Ports {
        is_tcp: true,
        first: 80,
        target: 80,
        count: 1,
    },
    Ports {
        is_tcp: true,
        first: 8081,
        target: 80,
        count: 1,
    },
    Ports {
        is_tcp: false,
        first: 5353,
        target: 53,
        count: 2,
    },
];
/// The host's interfaces, with their addresses.
pub const LINKS: [(&str, [&str; 2]); 5] = [
    ("eth0", ["172.31.1.11/24", "2001:db8:1::11/64"]),
    ("eth1", ["192.168.50.11/24", "fd50::11/64"]),
    ("docker_gwbridge", ["172.18.0.1/16", "fd18::1/64"]),
    // A real router has no address, so masquerading takes the host's first one.
    ("ovr-1", ["172.31.1.11/32", "2001:db8:1::11/128"]),
    ("docker0", ["172.17.0.1/16", "fd17::1/64"]),
];
/// The MAC address of all of them.
pub const MAC: [u8; 6] = [2, 0, 0, 0, 0, 1];
/// Further addresses of the host, which the comparison doesn't know.
const FLOATING: [&str; 2] = ["172.31.1.100", "2001:db8:1::100"];
/// The agent's DNAT only takes packets with this TTL, so that both paths exist at once.
pub const AGENTS_TTL: u8 = 99;
/// The task's address and its alias, for each IP version.
const TASK: [[&str; 2]; 2] = [
    ["10.0.1.5/24", "0.0.1.5/24"],
    ["fd00:1::5/64", "4000:1::5/64"],
];

pub fn single_ports() -> impl Iterator<Item = Ports> {
    PORTS
        .into_iter()
        .flat_map(|ports| (0..ports.count).map(move |position| ports.at(position)))
}

/// Some single clients of each group, each with one address that it connects to.
pub fn clients(switch: &Switch) -> Vec<Origin> {
    let mut all = Vec::new();
    for origin in Origin::all(&switch.outside, &switch.bridges) {
        let own = origin.sources.ip().to_string();
        let sources: &[_] = match &*origin.input.name {
            "eth0" => &["203.0.113.9", "198.51.100.9", "2001:db8:9::9", "3fff::9"],
            "eth1" => &["192.168.50.1", "fd50::1"],
            "docker0" => &["172.17.0.9", "fd17::9"],
            "docker_gwbridge" => &["172.18.0.9", "fd18::9"],
            _ => &[&*own],
        };
        let version = usize::from(origin.family() == Family::Ipv6);
        let other = if origin.kind == OriginKind::OtherAddress {
            FLOATING
        } else {
            LINKS[0].1
        };
        let address = origin.address.or(Some(subnet(other[version]).ip()));
        for sources in sources.iter().copied().map(subnet) {
            if origin.sources.contains(sources.ip()) {
                all.push(Origin {
                    sources,
                    address,
                    ..origin.clone()
                });
            }
        }
    }
    all
}

pub fn switch(to: Publisher, has_proxy: bool) -> Switch {
    let entrances = (0..2).flat_map(|link| {
        LINKS[link].1.map(|address| Entrance {
            input: interface(link),
            address: subnet(address).ip(),
        })
    });
    let mut bridges = Vec::from_iter([2, 4].into_iter().flat_map(|link| {
        LINKS[link].1.map(|address| Bridge {
            interface: interface(link),
            address: subnet(address),
        })
    }));
    let excluded = bridges.iter().map(|bridge| bridge.address).collect();
    // The proxy only serves IPv6 clients if the sandbox has no IPv6.
    bridges.retain(|bridge| {
        !has_proxy || bridge.interface != interface(2) || bridge.address.is_ipv4()
    });
    Switch {
        to,
        has_proxy,
        release: (29, 8),
        outside: Outside {
            entrances: entrances.collect(),
            excluded,
        },
        bridges,
        bridge: interface(2),
        sandbox: subnet(SANDBOX).ip(),
        router: interface(3),
        tasks: TASK
            .map(|[real, alias]| Endpoint::at(subnet(real)).with_alias(subnet(alias)))
            .into(),
    }
}

/// Sets up the calling thread's namespace. The other ends of its links have the same names in `wire`.
pub fn set_up(wire: &Ns) -> Result<()> {
    let (mut here, mut there, wire) = (String::new(), String::new(), wire.name());
    for (link, (name, [ipv4, ipv6])) in LINKS.iter().enumerate() {
        let index = interface(link).index;
        here += &format!(
            "link add {name} index {index} address 2:0:0:0:0:1 arp off up type veth peer {name} netns {wire}
             address add {ipv4} dev {name}
             address add {ipv6} dev {name} nodad\n"
        );
        there += &format!("link set {name} up\n");
    }
    for address in FLOATING {
        here += &format!("route add local {address} dev lo\n");
    }
    shell(&format!(
        "sysctl -q net.ipv4.ip_forward=1 net.ipv6.conf.all.forwarding=1 \
            net.ipv4.conf.all.rp_filter=0 net.ipv4.conf.default.rp_filter=0 net.ipv4.conf.all.route_localnet=1
         echo '{here}' | ip -b -
         echo '{there}' | ip -n {wire} -b -
         printf 'route add %s dev %s\\n' 0.0.0.0/0 eth0 ::/0 eth0 0.0.1.0/24 ovr-1 4000:1::/64 ovr-1 | ip -b -
         nft '{}'",
        agents_table()
    ))
}

/// Adds the rules with which the agent accepts its traffic in iptables.
pub fn accept_routers() -> Result<()> {
    for (family, name) in Family::ALL.into_iter().zip(["iptables", "ip6tables"]) {
        let mut tables = vec![(format!("{name}-nft"), FilterTable::read(family)?)];
        if let Ok(text) = run(&tables[0].0, &["-S"]) {
            tables[0].1 = FilterTable::parse(&text);
        }
        if is_legacy_loaded(family, FILTER) {
            let program = format!("{name}-legacy");
            tables.push((
                program.clone(),
                FilterTable::parse(&run(&program, &["-w", "-S"])?),
            ));
        }
        for (program, mut table) in tables {
            if let Some(position) = table.missing_at("overlay-dp:test")? {
                let rule = "-$side ovr-+ -m comment --comment overlay-dp:test -j ACCEPT";
                shell(&format!(
                    "for side in i o; do {program} -w -I FORWARD {position} {rule}; done"
                ))?;
            }
        }
    }
    Ok(())
}

/// Runs a program in the calling thread's namespace.
pub fn run(name: &str, arguments: &[&str]) -> io::Result<String> {
    let output = Command::new(program(name).ok_or(io::ErrorKind::NotFound)?)
        .args(arguments)
        .output()?;
    if !output.status.success() {
        return Err(io::Error::other(String::from_utf8_lossy(&output.stderr)));
    }
    Ok(String::from_utf8_lossy(&output.stdout).into())
}

pub fn shell(script: &str) -> Result<()> {
    let done = run(
        "sh",
        &["-ec", &format!("PATH=$PATH:/usr/sbin:/sbin\n{script}")],
    );
    done.map(drop)
        .context("a command fails: does this machine lack a program, or its kernel a module?")
}

/// The translations of the agent's table. It also keeps the host from refusing connections to itself.
fn agents_table() -> String {
    let mut table = String::new();
    for ((ip, ttl), task) in [("ip", "ttl"), ("ip6", "hoplimit")].into_iter().zip(TASK) {
        let [real, alias] = task.map(|address| subnet(address).ip());
        let published = String::from_iter(single_ports().map(|ports| {
            let to = std::net::SocketAddr::new(alias, ports.target);
            format!(
                "{ip} {ttl} {AGENTS_TTL} {} dport {} dnat to {to};",
                ports.protocol(),
                ports.first
            )
        }));
        table += &format!(
            "table {ip} overlay-dp_test {{
                chain alias {{ type filter hook prerouting priority {ALIAS}; {ip} saddr {real} {ip} saddr set {alias}; }}
                chain publish {{ type nat hook prerouting priority {PUBLISH}; {published} }}
                chain own {{ type nat hook output priority {PUBLISH}; {published} }}
                chain sent {{ type filter hook postrouting priority 9999; {ip} daddr {alias} {ip} daddr set {real}; }}
                chain resolve {{
                    type filter hook forward priority {RESOLVE_ALIAS}
                    {ip} saddr {alias} {ip} saddr set {real}; {ip} daddr {alias} {ip} daddr set {real}
                }}
                chain leave {{ type nat hook postrouting priority 1000; iifname ovr-1 masquerade; }}
                chain quiet {{ type filter hook output priority -999; tcp flags rst drop; meta l4proto != {{ tcp, udp }} drop; }}
            }}\n"
        );
    }
    table + "add rule ip overlay-dp_test leave ip saddr 127.0.0.0/8 oifname != lo masquerade"
}

fn interface(link: usize) -> Interface {
    Interface {
        name: LINKS[link].0.to_owned(),
        index: 100 + link as u32,
    }
}

fn subnet(text: &str) -> IpNetwork {
    text.parse().unwrap()
}
