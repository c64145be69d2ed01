//! Tables for people, in the style of `ip`, `bridge` and `docker network`.

pub mod admin;
pub mod recovery;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::net::IpAddr;

use comfy_table::{Table, presets};
use ipnetwork::IpNetwork;
use overlay_api::findings::Finding;
use overlay_api::{
    ChecksumState, ContainerInfo, DataPath, FdbRow, NetworkDetail, NetworkInfo, Status, VtepInfo,
};
use overlay_core::model::{Multicast, Network};
use overlay_core::policy::RateLimit;

use crate::visible::visible;

/// Aligns columns under their headings.
pub fn table<const N: usize>(header: [&str; N], rows: impl Iterator<Item = [String; N]>) -> String {
    let mut table = Table::new();
    table.load_style(presets::NOTHING).set_header(header);
    for row in rows {
        table.add_row(row.iter().map(|cell| visible(cell, &[])));
    }
    for column in table.column_iter_mut() {
        column.set_padding((0, 2));
    }
    table.trim_fmt()
}

pub fn list<T: ToString>(items: &[T]) -> String {
    items.iter().map(T::to_string).collect::<Vec<_>>().join(",")
}

/// A dash stands for an empty cell.
pub fn or_dash(text: String) -> String {
    match text.is_empty() {
        true => "-".to_owned(),
        false => text,
    }
}

/// Subnets and gateways, IPv4 first.
pub fn families(n: &NetworkInfo) -> impl Iterator<Item = (IpNetwork, IpAddr)> {
    let second = n.ipv6.map(|family| (family.subnet, family.gateway));
    std::iter::once((n.subnet, n.gateway)).chain(second)
}

/// `network ls`
pub fn networks(networks: &[NetworkInfo]) -> String {
    table(
        [
            "NAME",
            "VNI",
            "SUBNET",
            "HOSTS",
            "ENDPOINTS",
            "ATTACHED",
            "OPTIONS",
        ],
        networks.iter().map(|n| {
            [
                n.name.clone(),
                n.vni.to_string(),
                list(&families(n).map(|(subnet, _)| subnet).collect::<Vec<_>>()),
                n.hosts.to_string(),
                n.endpoints.map_or("-".into(), |n| n.to_string()),
                if n.attached { "yes" } else { "no" }.to_owned(),
                options(n),
            ]
        }),
    )
}

/// A network's options that differ from the defaults.
fn options(n: &NetworkInfo) -> String {
    let multicast = match (n.multicast, n.multicast_by_size) {
        (Multicast::Snoop, _) => None,
        (Multicast::Off, true) => Some("multicast off (by size)".to_owned()),
        (mode, _) => Some(format!("multicast {}", mode.name())),
    };
    let internal = n.internal.then(|| "internal".to_owned());
    let encrypted = n.encrypted.then(|| "encrypted".to_owned());
    let switching = n.switching.then(|| "switching to encrypted".to_owned());
    let all: Vec<String> = [internal, encrypted, switching, multicast]
        .into_iter()
        .flatten()
        .collect();
    or_dash(all.join(", "))
}

/// `network inspect`
pub fn network_details(details: &[NetworkDetail]) -> String {
    let one = |d: &NetworkDetail| {
        let n = &d.network;
        format!(
            "{}\n  VNI       {}\n  subnet    {}\n  gateway   {}\n  attached  {}\n  internal  {}\n  encrypted {}\n  multicast {}{}{}\n\n{}",
            n.name,
            n.vni,
            list(&families(n).map(|(subnet, _)| subnet).collect::<Vec<_>>()),
            list(&families(n).map(|(_, gateway)| gateway).collect::<Vec<_>>()),
            if n.attached {
                "yes"
            } else {
                "no: no container on this host uses it"
            },
            if n.internal {
                "yes: no traffic in or out"
            } else {
                "no"
            },
            if n.encrypted {
                "yes: ESP, AES-256-GCM, between hosts"
            } else if n.switching {
                "halfway: 'network update --encrypted' completes the switch"
            } else {
                "no"
            },
            multicast(n),
            n.ingress
                .map_or(String::new(), |it| format!("\n  ingress   {}", it.name())),
            labels(n),
            containers(&d.containers),
        )
    };
    details.iter().map(one).collect::<Vec<_>>().join("\n\n")
}

/// One more line, if there are labels.
fn labels(n: &NetworkInfo) -> String {
    let one = |(name, value): (&String, &String)| match value.is_empty() {
        true => name.clone(),
        false => format!("{name}={value}"),
    };
    if n.labels.is_empty() {
        return String::new();
    }
    let labels: Vec<String> = n.labels.iter().map(one).collect();
    format!("\n  labels    {}", list(&labels))
}

/// How broadcast and multicast are handled, and why.
fn multicast(n: &NetworkInfo) -> String {
    let what = match n.multicast {
        Multicast::Snoop => {
            "snoop: multicast reaches group members, broadcast reaches all containers"
        }
        Multicast::Flood => "flood: broadcast and multicast reach all containers",
        Multicast::Off => "off: dropped, except ARP and neighbour discovery",
    };
    let most = Network::MULTICAST_ENDPOINTS;
    match (n.multicast_by_size, n.multicast) {
        (false, _) => format!("{what} (set explicitly)"),
        (true, Multicast::Off) => format!("{what} (default for more than {most} addresses)"),
        (true, _) => format!("{what} (default)"),
    }
}

/// `container ls`
pub fn containers(containers: &[ContainerInfo]) -> String {
    table(
        ["NAME", "NETWORK", "IP", "HOST", "SERVICE", "PUBLISHED"],
        containers.iter().map(|c| {
            let published = c.local.as_ref().map_or(&[][..], |local| &local.publish);
            [
                c.name.clone(),
                c.network.clone(),
                addresses(c),
                c.host_name.clone(),
                c.service.clone().unwrap_or_else(|| "-".into()),
                or_dash(list(published)),
            ]
        }),
    )
}

/// `container inspect`
pub fn container_details(containers: &[ContainerInfo]) -> String {
    let one = |c: &ContainerInfo| {
        let mut rows = vec![
            ("network", c.network.clone()),
            ("addresses", addresses(c)),
            ("MAC", c.mac.to_string()),
            ("host", c.host_name.clone()),
        ];
        if let Some(service) = &c.service {
            let ready = if c.ready { "" } else { ", not ready" };
            rows.push(("service", format!("{service}{ready}")));
        }
        rows.push(("aliases", list(&c.aliases)));
        if let Some(local) = &c.local {
            let interface = format!("{} in {}, MTU {}", local.ifname, local.netns, local.mtu);
            rows.push(("interface", interface));
            rows.push(("port", local.port.clone()));
            rows.push(("published", list(&local.publish)));
            for (row, limit) in [("rate", local.limit), ("ingress rate", local.ingress_limit)] {
                let text =
                    |it: RateLimit| format!("{} kbit/s, burst {} bytes", it.rate / 125, it.burst);
                rows.extend(limit.map(|limit| (row, text(limit))));
            }
            rows.push(("floating", list(&local.allow_ips)));
            rows.push(("routes", list(&local.allow_prefixes)));
        }
        rows.retain(|(_, is)| !is.is_empty());
        let rows = rows.iter().map(|(what, is)| format!("\n  {what:<9} {is}"));
        format!("{}{}", c.name, rows.collect::<String>())
    };
    containers.iter().map(one).collect::<Vec<_>>().join("\n\n")
}

/// Addresses of both families.
fn addresses(c: &ContainerInfo) -> String {
    or_dash(list(&c.ips))
}

/// `container add`
pub fn container_added(c: &ContainerInfo) -> String {
    let ip = addresses(c);
    let added = match &c.local {
        Some(l) => format!(
            "{}: {ip} on {}, {} in {}, MAC {}, MTU {}",
            c.name, c.network, l.ifname, l.netns, c.mac, l.mtu
        ),
        None => format!("{}: {ip} on {}", c.name, c.network),
    };
    with_warning(added, c.warning.as_deref())
}

/// What was done, and what its user should know about it.
pub fn with_warning(done: String, warning: Option<&str>) -> String {
    match warning {
        Some(warning) => format!("{done}; warning: {warning}"),
        None => done,
    }
}

/// `fdb show`
pub fn fdb(rows: &[FdbRow]) -> String {
    table(
        [
            "NETWORK",
            "MAC",
            "DESTINATION",
            "ORIGIN",
            "IPS",
            "INSTALLED",
        ],
        rows.iter().map(|r| {
            let to = match (&r.port, r.vtep) {
                (Some(port), _) => format!("dev {port}"),
                (None, Some(vtep)) => format!("dst {}", vtep_address(vtep)),
                (None, None) => "-".to_owned(),
            };
            [
                r.network.clone(),
                r.mac.to_string(),
                to,
                r.origin.clone(),
                list(&r.ips),
                if r.installed { "yes" } else { "no" }.to_owned(),
            ]
        }),
    )
}

/// `vtep ls`
pub fn vteps(vteps: &[VtepInfo]) -> String {
    let reasons = vteps.iter().filter_map(|vtep| {
        let why = vtep.path.as_ref()?.explanation.as_ref()?;
        Some(format!("\n{}: {why}", vtep.host_name))
    });
    let reasons: String = reasons.collect();
    match reasons.is_empty() {
        true => vtep_table(vteps),
        false => format!("{}\n{reasons}", vtep_table(vteps)),
    }
}

fn vtep_table(vteps: &[VtepInfo]) -> String {
    table(
        [
            "ADDRESS",
            "HOST",
            "STATE",
            "DATA PATH",
            "LATENCY",
            "P99",
            "LOSS",
            "PATH MTU",
            "CHECKSUMS",
            "INTERFACE",
            "PATH",
        ],
        vteps.iter().map(|v| {
            let path = match v.data_path {
                DataPath::Answers => "answers",
                DataPath::Silent => "silent",
                DataPath::Unknown => "unknown",
            };
            let dash = || "-".to_owned();
            let time = |us: Option<u64>| us.map_or_else(dash, duration);
            [
                vtep_address(v.address),
                v.host_name.clone(),
                v.state.clone(),
                path.to_owned(),
                time(v.latency.map(|latency| latency.average_us)),
                time(v.latency.map(|latency| latency.p99_us)),
                v.loss_percent.map_or_else(dash, |p| format!("{p:.0}%")),
                v.path_mtu.map_or_else(dash, |mtu| mtu.to_string()),
                match v.checksums {
                    ChecksumState::Ok => "ok".to_owned(),
                    ChecksumState::Broken => "broken".to_owned(),
                    ChecksumState::Unknown => "unknown".to_owned(),
                },
                v.interface.clone().unwrap_or_else(dash),
                v.path
                    .as_ref()
                    .map_or("direct".to_owned(), overlay_api::PathInfo::way),
            ]
        }),
    )
}

/// A VTEP's address, unless that only stands for a host.
pub fn vtep_address(address: std::net::IpAddr) -> String {
    match overlay_core::model::is_path_addr(address) {
        true => "(NAT)".to_owned(),
        false => address.to_string(),
    }
}

/// Formats microseconds, with at most three digits.
pub fn duration(us: u64) -> String {
    match us as f64 / 1000.0 {
        ms if us < 1000 => format!("{ms:.2} ms"),
        ms if us < 100_000 => format!("{ms:.1} ms"),
        ms if us < 1_000_000 => format!("{ms:.0} ms"),
        ms => format!("{:.1} s", ms / 1000.0),
    }
}

/// `status`
pub fn status(s: &Status) -> String {
    let role = if s.manager { "manager" } else { "worker" };
    let up = &s.uplink;
    let problem = up.problem.as_ref();
    let mut problem = problem.map_or(String::new(), |what| format!("\n  PROBLEM: {what}"));
    if up.has_ingress_filters {
        problem += "\n  tunnel packets bypass its tc ingress filters, and so ingress shaping";
    }
    if let Some(kind) = &up.bypassed_qdisc {
        problem += &format!(
            "\n  XDP bypasses its {kind} qdisc: to shape containers' traffic, use --datapath tcx"
        );
    }
    let page = s
        .metrics
        .map_or(String::new(), |at| format!("\nstatus page http://{at}/"));
    let conflicts = recovery::conflicts(&s.conflicts);
    let findings = findings(s, &format!("{problem}{conflicts}"));
    let head = format!(
        "{} ({role}, id {}), overlay-dp {}, pid {}, up {} s\n\
         uplink {} ({}): VTEP {}, port {}/udp, MTU {}, containers {}{problem}\n\
         containers {}, networks {}{page}{conflicts}{findings}",
        s.host_name,
        s.host,
        s.version,
        s.pid,
        s.uptime_s,
        up.interface,
        up.driver,
        up.address,
        up.data_port,
        up.mtu,
        up.inner_mtu,
        s.ports,
        s.networks_attached,
    );
    let hooks = table(
        ["INTERFACE", "SITE", "ATTACHED", "WHY"],
        s.hooks.iter().map(|h| {
            [
                h.interface.clone(),
                h.site.clone(),
                h.attached.clone(),
                h.why.clone(),
            ]
        }),
    );
    let slow_path = s.slow_path.as_ref().map_or(String::new(), |slow| {
        format!(
            "slow path: {} socket on {}, {} frames received, {} sent\n",
            slow.socket, slow.interface, slow.received, slow.sent
        )
    });
    let offload = &s.checksum_offload;
    let on = if offload.on { "on" } else { "off" };
    let offload = format!("checksum offload of containers: {on} ({})", offload.why);
    let vteps = table(
        ["VTEP", "HOST", "STATE", "NEXT HOP", "MTU"],
        s.vteps.iter().map(|v| {
            [
                vtep_address(v.address),
                v.host_name.clone(),
                v.state.clone(),
                match (v.next_hop, v.ifindex) {
                    (Some(mac), _) => mac.to_string(),
                    (None, Some(_)) => "-".into(),
                    (None, None) => "unresolved".into(),
                },
                v.mtu.map_or("-".into(), |m| m.to_string()),
            ]
        }),
    );
    format!(
        "{head}\n\nhooks (--datapath {}):\n{hooks}\n{slow_path}{offload}\n\nVTEPs:\n{vteps}\n\ncounters:\n{}\n\ndrops:\n{}\n\nDNS:\n{}",
        s.datapath,
        counters(&s.stats),
        counters(&s.drops),
        counters(&s.names),
    )
}

/// A line for each finding that isn't `shown` yet, each after a line break.
fn findings(status: &Status, shown: &str) -> String {
    let others = status
        .findings
        .iter()
        .filter(|finding| !shown.contains(&finding.problem));
    let line = |finding: &Finding| {
        let level = if finding.is_fault() {
            "PROBLEM"
        } else {
            "warning"
        };
        format!("\n{level:<11}{}", finding.line())
    };
    others.map(line).collect()
}

/// Lists the counters that are not zero.
fn counters(all: &BTreeMap<String, u64>) -> String {
    let lines: Vec<String> = all
        .iter()
        .filter(|(_, n)| **n > 0)
        .map(|(name, n)| format!("  {name:<22} {n}"))
        .collect();
    if lines.is_empty() {
        "  none".to_owned()
    } else {
        lines.join("\n")
    }
}
