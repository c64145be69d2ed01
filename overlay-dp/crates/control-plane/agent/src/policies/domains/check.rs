//! Finds the containers whose DNS queries don't reach the agent, so that policies by name allow nothing.

use std::fs::File;
use std::io::Read as _;
use std::net::IpAddr;
use std::path::Path;

use overlay_api::NetnsSpec;
use overlay_api::findings::Code;
use overlay_common::resolver::DOCKER;
use overlay_common::wire::{PROTO_TCP, PROTO_UDP};
use overlay_dataplane::tables::Tables;
use rustix::fs::{Mode, OFlags, ResolveFlags, openat2};

use crate::desired::{Desired, Port};
use crate::dns::Dns;
use crate::local::ContainerPort;
use crate::report::Report;

/// How much of a resolv.conf is read, in bytes.
const MAX_SIZE: u64 = 64 << 10;

/// Reports each such container, with the remedy.
pub fn check_queries(desired: &Desired, tables: &Tables, dns: &Dns, report: &mut Report) {
    for it in desired.ports.values() {
        let Some(rules) = it
            .policies
            .dns
            .as_ref()
            .filter(|_| !it.is_isolated && !it.policies.is_closed())
        else {
            continue;
        };
        let port = &it.port;
        let siblings = it.siblings.iter().filter_map(|it| desired.ports.get(it));
        let mut gateways = tables
            .network(port.endpoint.vni)
            .into_iter()
            .flat_map(|network| network.gateways());
        let may_ask = |ip, protocol| may_ask(tables, port.ifindex(), ip, protocol);
        if let Some(ip) = gateways
            .find(|ip| port.docker.is_none() && may_ask(*ip, PROTO_UDP) && !may_ask(*ip, PROTO_TCP))
        {
            let problem = format!(
                "its policies allow DNS only over UDP, so large responses fail: also allow '--egress --to {ip} --port 53/tcp'"
            );
            report.add(Code::PolicyIneffective, &port.endpoint.name, problem);
        }
        let problem = match port.docker {
            _ if rules.patterns.is_empty() => None,
            Some(_) => of_docker(port, dns),
            None => of_gateways(port, siblings, tables),
        };
        if let Some(problem) = problem {
            let problem = format!("its policies by DNS name allow nothing, because {problem}");
            // A container that starts or stops has no namespace.
            report.add_with(
                port.docker.is_some(),
                Code::PolicyIneffective,
                &port.endpoint.name,
                problem,
            );
        }
    }
}

fn of_docker(port: &ContainerPort, dns: &Dns) -> Option<String> {
    if !dns.intercepts(port.ifindex()) {
        return Some(
            "the agent can't intercept its DNS queries: see the agent's log, and restart the container"
                .to_owned(),
        );
    }
    let server = name_server(port).filter(|it| *it != IpAddr::from(DOCKER))?;
    Some(format!(
        "it uses the nameserver {server} instead of Docker's: don't override its /etc/resolv.conf"
    ))
}

fn of_gateways<'a>(
    port: &ContainerPort,
    siblings: impl Iterator<Item = &'a Port>,
    tables: &Tables,
) -> Option<String> {
    let gateways_of = |it: &'a Port| {
        let network = tables.network(it.port.endpoint.vni).into_iter();
        network
            .flat_map(|it| it.gateways())
            .map(|ip| (it.port.ifindex(), ip))
    };
    let mut gateways: Vec<(u32, IpAddr)> = siblings.flat_map(gateways_of).collect();
    if let Some(server) = name_server(port) {
        let (_, first) = *gateways.first()?;
        gateways.retain(|(_, ip)| *ip == server);
        if gateways.is_empty() {
            return Some(format!(
                "it sends DNS queries to {server}: make {first} the first nameserver in its resolv.conf"
            ));
        }
    }
    let is_denied = |(ifindex, ip): &(u32, IpAddr)| !may_ask(tables, *ifindex, *ip, PROTO_UDP);
    let (_, gateway) = gateways
        .first()
        .filter(|_| gateways.iter().all(is_denied))?;
    Some(format!(
        "its DNS queries to the gateway are denied: allow '--egress --to {gateway}', and use that address as its nameserver"
    ))
}

fn may_ask(tables: &Tables, ifindex: u32, server: IpAddr, protocol: u8) -> bool {
    tables
        .outside_denial(ifindex, (server, 53).into(), protocol)
        .is_none()
}

/// The resolver that a container asks first, if its resolv.conf can be found. The container controls
/// that file, so links stay within its root, and only a regular file is read.
fn name_server(port: &ContainerPort) -> Option<IpAddr> {
    let (root, path) = match &port.netns {
        NetnsSpec::Pid(pid) => (format!("/proc/{pid}/root"), "etc/resolv.conf".into()),
        NetnsSpec::Name(name) => (
            "/".to_owned(),
            Path::new("etc/netns").join(name).join("resolv.conf"),
        ),
        NetnsSpec::Path(_) => return None,
    };
    let open = |flags| {
        openat2(
            File::open(&root).ok()?,
            &path,
            flags | OFlags::CLOEXEC,
            Mode::empty(),
            ResolveFlags::IN_ROOT,
        )
        .ok()
        .map(File::from)
    };
    open(OFlags::PATH)?
        .metadata()
        .ok()
        .filter(|it| it.is_file())?;
    let (file, mut text) = (open(OFlags::RDONLY | OFlags::NONBLOCK)?, String::new());
    file.take(MAX_SIZE).read_to_string(&mut text).ok()?;
    overlay_dns::name_servers(&text).first().copied()
}
