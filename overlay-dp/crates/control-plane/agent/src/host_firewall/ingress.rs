//! Compares what the host's firewall does with a published port behind Docker's ingress and behind ours.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::{Duration, Instant};

use anyhow::Result;
use ipnetwork::IpNetwork;
use overlay_api::PortProtocol;
use overlay_api::ingress::{IngressCheck, IngressReport, SPARE_RANGES};
use overlay_core::model::{Ingress, Network, SubnetAlias};
use overlay_core::shell;
use overlay_netfilter::conntrack::{self, Filter};
use overlay_netfilter::firewall::{
    Bridge, Change, DockerRelease, Doubt, Endpoint, OriginKind, Outside, Ports, Publisher, Switch,
};
use overlay_netfilter::nftables::{Family, Hook};
use tokio::task::spawn_blocking;

use super::inspect::{bridges, named, outside, planned, with_firewall};
use super::messages::{culprit, describe};
use crate::ifnames::{ROUTER_PREFIX, router_ifname};

/// The range from which the cluster chooses IPv6 subnets.
const UNIQUE_LOCAL: &str = "fd00::/8";

/// The namespace of Docker's ingress on this host.
pub struct Sandbox {
    /// The bridge that it is attached to.
    pub bridge: String,
    /// Its address there.
    pub address: IpAddr,
    /// Docker's release.
    pub release: DockerRelease,
}

/// Compares both paths of all these ports. `networks` are the cluster's, which may have a check's network.
///
/// # Errors
/// Fails if the rules can't be read, or can't be evaluated within `timeout`.
pub async fn compare(
    sandbox: Sandbox,
    checks: Vec<IngressCheck>,
    networks: Vec<Network>,
    timeout: Duration,
) -> Result<IngressReport> {
    let deadline = Instant::now() + timeout;
    with_firewall(move |firewall| {
        let all = Vec::from_iter(checks.iter().flat_map(ports));
        let has_proxy = firewall.find_mappings(&sandbox.bridge, &all, sandbox.release)?;
        firewall.assume_published(&sandbox.bridge, &format!("{ROUTER_PREFIX}+"))?;
        let (outside, mut report) = (outside(Some(&sandbox.bridge))?, IngressReport::default());
        let mut bridges = bridges(&outside)?;
        bridges.extend(networks.iter().flat_map(routers));
        for check in &checks {
            let network = networks
                .iter()
                .find(|network| network.subnet == check.subnet);
            let mut switch = switch(&sandbox, outside.clone(), bridges.clone(), check, network);
            switch.has_proxy = has_proxy;
            let comparison = firewall.compare(&switch, &ports(check), deadline)?;
            for change in &comparison.changes {
                let findings = if change.opens {
                    &mut report.opened
                } else {
                    &mut report.closed
                };
                findings.push(describe_change(change, &switch));
            }
            report
                .warnings
                .extend(comparison.doubts.iter().map(describe_doubt));
            if check.to == Ingress::Docker
                && !has_proxy
                && switch.tasks.iter().any(|tasks| tasks.addresses.is_ipv6())
                && outside
                    .entrances
                    .iter()
                    .any(|entrance| entrance.address.is_ipv6())
            {
                report
                    .warnings
                    .push("Docker's ingress won't serve its IPv6 clients".to_owned());
            }
        }
        Ok(report)
    })
    .await
}

/// The /24s in [`SPARE_RANGES`] that the host has connections with, or forwards some to.
///
/// # Errors
/// Fails if the kernel refuses.
pub async fn spare_ranges_in_use() -> Result<BTreeSet<IpNetwork>> {
    spawn_blocking(|| {
        let mut used = BTreeSet::new();
        conntrack::for_each(Filter::All, |flow| {
            for ip in [flow.from.ip(), flow.to.ip()] {
                if let IpAddr::V4(ip) = ip
                    && let [first, second, third, _] = ip.octets()
                    && SPARE_RANGES.contains(&[first, second])
                {
                    used.extend(IpNetwork::new([first, second, third, 0].into(), 24));
                }
            }
        })?;
        Ok(used)
    })
    .await?
}

/// Where the containers of one of our networks reach the host. Swarm's tasks use Docker's bridge.
fn routers(network: &Network) -> impl Iterator<Item = Bridge> {
    let router = named(&router_ifname(network.vni)).filter(|_| network.is_routed_by_hosts());
    let subnets = network.subnets().map(|family| family.subnet);
    subnets.filter_map(move |address| {
        Some(Bridge {
            interface: router.clone()?,
            address,
        })
    })
}

/// Describes a check's paths. Before a migration, its network doesn't exist.
fn switch(
    sandbox: &Sandbox,
    outside: Outside,
    bridges: Vec<Bridge>,
    check: &IngressCheck,
    network: Option<&Network>,
) -> Switch {
    let ipv6 = network.and_then(|network| Some(network.ipv6.as_ref()?.subnet));
    let ipv6 = ipv6.or(UNIQUE_LOCAL.parse().ok().filter(|_| check.ipv6));
    let tasks = |subnet| Endpoint::at(subnet).with_alias(SubnetAlias::preferred(subnet).alias);
    Switch {
        to: match check.to {
            Ingress::Overlay => Publisher::Agent,
            Ingress::Docker => Publisher::Docker,
        },
        outside,
        bridges,
        bridge: planned(sandbox.bridge.clone()),
        sandbox: sandbox.address,
        has_proxy: false,
        release: sandbox.release,
        router: planned(network.map_or(format!("{ROUTER_PREFIX}0"), |network| {
            router_ifname(network.vni)
        })),
        tasks: [check.subnet].into_iter().chain(ipv6).map(tasks).collect(),
    }
}

fn ports(check: &IngressCheck) -> Vec<Ports> {
    let ports = check.ports.iter().map(|range| Ports {
        is_tcp: PortProtocol::from(range.protocol) == PortProtocol::Tcp,
        first: range.host_port,
        target: range.port,
        count: range.count.get(),
    });
    ports.collect()
}

fn describe_change(change: &Change, switch: &Switch) -> String {
    let (mut port, input) = (name_of(change.port), &change.origin.input.name);
    let is_proxied = switch.proxies(change.family);
    port.extend((is_proxied && change.family == Family::Ipv6).then_some(" over IPv6"));
    let name = match change.origin.kind {
        OriginKind::Outside => port,
        OriginKind::OtherAddress => format!("{port} (at an address that {input} doesn't have now)"),
        OriginKind::Containers => format!("{port} (for the containers on {input})"),
        OriginKind::Host => format!("{port} (for the node's own programs)"),
    };
    let culprit = culprit(&change.culprit);
    let remedy = change.remedy.as_ref().map(|commands| match commands[..] {
        [] => "add the rules for the other ports".to_owned(),
        _ => format!(
            "add to the firewall: {}",
            Vec::from_iter(commands.iter().map(shell::join)).join("; ")
        ),
    });
    let by_port = format!(
        "'-m conntrack --ctorigdstport {} --ctdir ORIGINAL'",
        change.port.first
    );
    if change.family == Family::Ipv6 && !is_proxied {
        let otherwise = if change.culprit.hook == Hook::Input {
            "if that is intended, accept the port in that chain; "
        } else {
            ""
        };
        return format!(
            "{culprit} keeps clients from {name}, but our ingress admits them over IPv6: \
             {otherwise}to keep it closed, {}",
            remedy.unwrap_or(format!(
                "filter them in ip6tables' mangle FORWARD with {by_port}"
            ))
        );
    }
    let Some(remedy) = remedy else {
        let chain = match change.origin.kind {
            OriginKind::Host => "an output chain",
            _ if is_proxied => "mangle PREROUTING, which also sees docker-proxy's clients",
            _ => "a forward chain",
        };
        return format!(
            "{culprit} may keep other clients from {name} behind Docker's ingress than behind \
             ours: filter in {chain}, and in the rules and jumps for this port, replace \
             ports and containers' addresses by {by_port}"
        );
    };
    let [closed, open] = if change.opens == (switch.to == Publisher::Agent) {
        ["Docker's", "our"]
    } else {
        ["our", "Docker's"]
    };
    let state = if change.opens { "closed" } else { "open" };
    format!(
        "{culprit} closes {name} behind {closed} ingress, but not behind {open} ingress: to keep \
         it {state} with both, {remedy}"
    )
}

fn describe_doubt(Doubt { ports, base, rule }: &Doubt) -> String {
    format!(
        "{} depends on {rule} below {}, which can't be evaluated: check that port afterwards",
        name_of(*ports),
        describe(base)
    )
}

fn name_of(ports: Ports) -> String {
    match ports.count {
        0 | 1 => format!("port {}/{}", ports.first, ports.protocol()),
        count => format!(
            "port {}-{}/{}",
            ports.first,
            ports.at(count - 1).first,
            ports.protocol()
        ),
    }
}
