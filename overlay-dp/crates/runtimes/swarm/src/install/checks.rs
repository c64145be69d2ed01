//! The checks that concern several nodes, before anything changes.

use anyhow::{Context as _, Result, ensure};
use overlay_agent::UdpPorts;
use overlay_api::requests::Release;
use overlay_cluster::CONTROL_PORT;
use overlay_docker::installation::Underlay;

use crate::dispatch::{Dispatcher, Reports};
use crate::probe::Probe;
use crate::releases::check_image;
use crate::step::{Agent, Report, Step};
use crate::{names, option_value, refuse};

/// Checks that the image's name stands for the same, supported release on all nodes. One of them may have missed a
/// `docker load`.
pub fn check_one_release(reports: &Reports) -> Result<()> {
    for (node, report) in reports {
        check_image(&report.details).with_context(|| node.name.clone())?;
    }
    let mut known = reports
        .iter()
        .filter_map(|(node, report)| Some((node, report.details.version.as_ref()?)));
    let Some((first, expected)) = known.next() else {
        return Ok(());
    };
    let others = known.filter(|(_, version)| *version != expected);
    refuse(&Vec::from_iter(others.map(|(node, version)| {
        format!(
            "the image is release {version} on {}, but {expected} on {}: load the same one on all nodes",
            node.name, first.name
        )
    })))
}

/// Says so if the image is older than an agent that it would replace. This command's own release stands in for an unknown one.
pub fn describe_downgrade(reports: &Reports) -> Option<String> {
    reports.iter().find_map(|(_, Report { agent, details })| {
        let image = details.version.as_deref()?;
        let current = details.agent_version.as_deref().unwrap_or(env!("CARGO_PKG_VERSION"));
        let is_replaced = matches!(agent, Agent::Outdated | Agent::Stopped);
        (is_replaced && Release::parse(image) < Release::parse(current)).then(|| {
            format!("the image is release {image}, and so older than {current}: see \"Going back\" in upgrade.md")
        })
    })
}

/// Checks that the nodes with an agent are in one cluster.
pub fn check_one_cluster(reports: &Reports) -> Result<()> {
    // A stopped agent may have missed changes of the managers. Our own agents follow a recovered cluster later.
    let mut members = reports
        .iter()
        .filter(|(_, report)| report.details.host.is_some() && report.agent != Agent::Stopped);
    let Some((first, known)) = members.next() else {
        return Ok(());
    };
    let others = members.filter(|(_, report)| {
        [report.agent, known.agent].contains(&Agent::Foreign)
            && !report
                .details
                .managers
                .iter()
                .any(|ip| known.details.managers.contains(ip))
    });
    refuse(&Vec::from_iter(others.map(|(node, _)| {
        format!(
            "{} and {} are in different clusters: run 'overlay-dp detach' on one of them",
            node.name, first.name
        )
    })))
}

/// Says which addresses carry the containers' traffic.
pub fn show_addresses(reports: &Reports, underlay: Underlay) {
    for (node, report) in reports {
        let (name, details) = (&node.name, &report.details);
        let Some(address) = details.address.filter(|_| report.agent != Agent::Foreign) else {
            continue;
        };
        match details.data_path {
            Some(swarms) if swarms != address && !matches!(underlay, Underlay::Subnet(_)) => {
                eprintln!(
                    "warning: {name}: container traffic uses {address}, and not Swarm's data path \
                     address {swarms}: to move it, add --data-path-subnet"
                )
            }
            _ if details
                .host
                .as_ref()
                .is_some_and(|host| host.vtep == address) => {}
            _ if details.host.is_some() => {
                eprintln!("{name}: container traffic will move to {address}")
            }
            _ => eprintln!("{name}: container traffic will use {address}"),
        }
    }
}

/// Checks that all nodes reach the UDP ports of the new ones, and of those that move to another subnet.
/// A node whose address is unknown is left out.
pub async fn check_ports(dispatcher: &Dispatcher<'_>, reports: &Reports<'_>) -> Result<()> {
    let member = reports
        .iter()
        .find_map(|(_, report)| report.details.host.as_ref());
    let UdpPorts { data, gossip, esp } = UdpPorts::ALTERNATIVE;
    let (data, esp) = member.map_or((data, esp), |host| (host.data_port, host.esp_port));
    let ports = [
        ("--control-port", CONTROL_PORT),
        ("--data-port", data),
        ("--gossip-port", gossip),
        ("--esp-port", esp),
    ];
    let ports = ports.map(|(option, default)| {
        option_value(&dispatcher.request.release.options, option)
            .and_then(|port| port.parse().ok())
            .unwrap_or(default)
    });
    let [_, data_port, _, esp_port] = ports;
    ensure!(
        member.is_none() || (data_port, esp_port) == (data, esp),
        "the cluster uses data port {data} and ESP port {esp}, which can't change: omit \
         --data-port and --esp-port"
    );
    let senders = Vec::from_iter(
        reports
            .iter()
            .filter(|(_, report)| report.details.address.is_some())
            .map(|(node, _)| *node),
    );
    let moves = |Report { agent, details }: &Report| {
        matches!(dispatcher.request.underlay, Underlay::Subnet(_))
            && *agent != Agent::Foreign
            && details
                .host
                .as_ref()
                .is_some_and(|host| Some(host.vtep) != details.address)
    };
    let new = reports
        .iter()
        .filter(|(_, report)| report.details.has_free_ports || moves(report));
    let listeners = Vec::from_iter(new.filter_map(|(_, report)| report.details.address));
    if listeners.is_empty() || senders.len() == 1 {
        return Ok(());
    }
    eprintln!(
        "checking the UDP ports {}",
        ports.map(|port| port.to_string()).join(", ")
    );
    let probe = Probe {
        senders: senders.len(),
        listeners,
        ports: ports.into(),
        esp_port,
    };
    let probed = dispatcher.run(Step::Probe(probe), senders).await?;
    let mut obstacles = Vec::new();
    for ((node, report), port) in probed
        .iter()
        .flat_map(|listener| ports.map(|port| (listener, port)))
    {
        let (name, Some(address)) = (&node.name, report.details.address) else {
            continue;
        };
        let senders = probed
            .iter()
            .filter(|(_, sender)| sender.details.silent.contains(&(address, port).into()));
        let senders = names(senders.map(|(node, _)| *node));
        let text = format!(
            "{name}: UDP port {port} at {address} is not reachable from {senders}: open it \
             between the nodes"
        );
        if port != esp_port {
            obstacles.extend((!senders.is_empty()).then_some(text));
        } else if report.details.is_esp_port_taken {
            eprintln!("{name}: another program has UDP port {port}, so that port is not checked");
        } else if !senders.is_empty() {
            eprintln!("warning: {text}, if you use encrypted networks");
        }
    }
    refuse(&obstacles)
}

#[cfg(test)]
mod tests {
    use overlay_docker_api::Node;

    use super::*;
    use crate::step::Details;

    #[test]
    fn only_an_older_image_is_a_downgrade() {
        let node = Node::default();
        for (agent, running, image, expected) in [
            (Agent::Outdated, Some("0.10.0"), Some("0.9.0"), true),
            (Agent::Outdated, Some("0.9.0"), Some("0.10.0"), false),
            (Agent::Outdated, Some("0.8.0"), Some("0.8.0"), false),
            (Agent::Outdated, None, Some("0.8.0"), true),
            (Agent::Outdated, None, None, false),
            (Agent::Missing, None, Some("0.8.0"), false),
        ] {
            let details = Details {
                version: image.map(str::to_owned),
                agent_version: running.map(str::to_owned),
                address: "192.0.2.1".parse().ok(),
                ..Details::default()
            };
            let warning = describe_downgrade(&vec![(&node, Report { agent, details })]);
            assert_eq!(warning.is_some(), expected, "{running:?} to {image:?}");
        }
    }

    #[test]

    fn a_node_with_a_stale_image_is_refused() {
        let node = Node::default();
        let report = |version: Option<&str>, address: &str| {
            let details = Details {
                version: version.map(str::to_owned),
                address: address.parse().ok(),
                ..Details::default()
            };
            (
                &node,
                Report {
                    agent: Agent::Outdated,
                    details,
                },
            )
        };
        for (version, address, is_accepted) in [
            (Some("0.9.0"), "192.0.2.2", true),
            (Some("0.9.1"), "192.0.2.2", false),
            (None, "192.0.2.2", false),
            (None, "", true),
        ] {
            let reports = vec![report(Some("0.9.0"), "192.0.2.1"), report(version, address)];
            assert_eq!(
                check_one_release(&reports).is_ok(),
                is_accepted,
                "{version:?}"
            );
        }
    }
}
