//! Plans a migration, and finds the problems that would prevent it.

use std::process::Command;

use anyhow::{Context as _, Result};
use hyper::Method;
use ipnetwork::IpNetwork;
use overlay_api::admin::HostInfo;
use overlay_api::client::call;
use overlay_api::policies::{PolicyDefault, PolicyInfo};
use overlay_api::{Instance, NetworkInfo};
use overlay_core::model::{check_name, is_same_name, overlap};
use overlay_core::policy::DefaultAction;
use serde_json::{Value, json};

use super::Migration;
use overlay_docker::GENERIC;
use overlay_docker::client::{Client, Node, items, text};
use overlay_docker::options::{DOCKERS_VNI_OPTION, Wanted, parse_bool};
use overlay_docker::{DOCKERS_DRIVER, NETWORK_OPTION, SWARM_DRIVER};

/// Swarm's names have at most 63 characters.
pub fn temporary_name(name: &str) -> String {
    format!("{name:.53}-migration")
}

pub fn name_in_cluster(network: &Value) -> &str {
    network["Options"][NETWORK_OPTION]
        .as_str()
        .unwrap_or(text(&network["Name"]))
}

/// A service's networks, with its aliases and options in each.
pub fn attachments(service: &Value) -> std::slice::Iter<'_, Value> {
    let spec = &service["Spec"];
    // Older clients put them at the top.
    items(
        spec["TaskTemplate"]
            .get("Networks")
            .unwrap_or(&spec["Networks"]),
    )
}

pub fn attachment<'a>(service: &'a Value, network: &Value) -> Option<&'a Value> {
    attachments(service).find(|attachment| attachment["Target"] == network["Id"])
}

/// The request that creates a network like this one.
pub fn request_for(network: &Value) -> Value {
    let mut request = Value::from_iter(
        [
            "Name",
            "Internal",
            "Attachable",
            "IPAM",
            "Options",
            "Labels",
        ]
        .map(|key| (key, network[key].clone())),
    );
    if let Some(options) = request["Options"].as_object_mut() {
        options.remove(DOCKERS_VNI_OPTION);
        // Docker's driver encrypts with any value of this option, and ours doesn't.
        if let Some(value) = options.get("encrypted")
            && parse_bool(text(value)) != Some(true)
        {
            options.remove("encrypted");
            options.extend(
                (network["Driver"] == DOCKERS_DRIVER).then(|| ("encrypted".to_owned(), json!(""))),
            );
        }
    }
    request
}

/// The request for the temporary network, for which Swarm chooses a subnet.
pub fn temporary_for(wanted: &Value) -> Value {
    json!({
        "Name": temporary_name(text(&wanted["Name"])),
        "Driver": DOCKERS_DRIVER,
        "Internal": wanted["Internal"],
        "Options": wanted["Options"],
    })
}

/// The plan for the user, with warnings.
pub fn describe(migration: &Migration, services: &[Value], is_resumed: bool) -> String {
    let Migration {
        network, driver, ..
    } = migration;
    let (temporary, mut names) = (
        temporary_name(network),
        Vec::from_iter(
            services
                .iter()
                .map(|service| text(&service["Spec"]["Name"])),
        ),
    );
    names.sort_unstable();
    let mut lines = vec![
        format!(
            "{} for {network}, with the services: {}",
            if is_resumed {
                "resuming the plan"
            } else {
                "plan"
            },
            if names.is_empty() {
                "none".to_owned()
            } else {
                names.join(", ")
            }
        ),
        format!(
            "  1. connect them to the temporary network {temporary}, and disconnect them from {network}"
        ),
        format!("  2. create {network} again, with the driver {driver}"),
        format!(
            "  3. connect them to {network}, disconnect them from {temporary}, and remove the temporary network"
        ),
        "each service gets four rolling updates".to_owned(),
    ];
    let listing = Command::new("iptables")
        .args(["-w", "2", "-S", "DOCKER-USER"])
        .output();
    let rules = listing
        .map(|output| String::from_utf8_lossy(&output.stdout).into_owned())
        .unwrap_or_default();
    for service in services {
        let (spec, name) = (&service["Spec"], text(&service["Spec"]["Name"]));
        if (service["ServiceStatus"]["DesiredTasks"] == 1
            || spec["UpdateConfig"]["Parallelism"] == 0)
            && spec["UpdateConfig"]["Order"] != "start-first"
        {
            lines.push(format!("warning: {name} is down for a moment in each update, because all its tasks stop first"));
        }
        if spec["Labels"]["traefik.enable"] == "true" {
            lines.push(format!("warning: if Traefik reaches {name} through {network}, it loses that route for half of the migration"));
        }
        for port in
            items(&service["Endpoint"]["Ports"]).filter(|port| port["PublishMode"] != "host")
        {
            let [published, target] =
                ["PublishedPort", "TargetPort"].map(|key| port[key].as_u64().unwrap_or(0));
            let (before, after) = if driver == SWARM_DRIVER {
                (published, target)
            } else {
                (target, published)
            };
            lines.extend(rules.lines().filter(|rule| stops_matching(rule, before, after)).map(|rule| format!(
                "warning: '{rule}' will stop matching port {published} of {name}: on every node, match '-m conntrack \
                 --ctorigdstport {published} --ctdir ORIGINAL' instead"
            )));
        }
    }
    lines.join("\n")
}

/// Whether a rule matches a packet to port `before`, but not once that leaves by another interface to port `after`.
fn stops_matching(rule: &str, before: u64, after: u64) -> bool {
    let value_of = |option| {
        rule.split(' ')
            .skip_while(|word| !word.starts_with(option))
            .nth(1)
    };
    let matches = |port| {
        value_of("--dport").map(|list| {
            list.split(',').any(|range| {
                let (first, last) = range.split_once(':').unwrap_or((range, range));
                (first.parse().unwrap_or(0)..=last.parse().unwrap_or(0)).contains(&port)
            })
        })
    };
    let names_interface =
        value_of("-o").is_some_and(|name| name == "docker_gwbridge" || name.starts_with("ovr-"));
    matches(before) != Some(false) && (names_interface || matches(after) == Some(false))
}

/// An update would run a finished service again, and take the last tasks from a failing one.
pub fn missing_tasks(service: &Value) -> Option<String> {
    let [running, desired] = ["RunningTasks", "DesiredTasks"]
        .map(|key| service["ServiceStatus"][key].as_u64().unwrap_or(0));
    (running < desired && service["UpdateStatus"]["State"] != "updating").then(|| format!(
        "service '{}' runs {running} of {desired} tasks: repair it, scale it down, or remove it first", text(&service["Spec"]["Name"])
    ))
}

/// What keeps the network `old` and its services from moving, each with its remedy.
pub async fn obstacles(
    client: &Client,
    instance: &Instance,
    migration: &Migration,
    old: &Value,
    services: &[Value],
) -> Result<Vec<String>> {
    let name = &migration.network;
    let features = [
        (
            ![DOCKERS_DRIVER, SWARM_DRIVER].contains(&text(&old["Driver"])),
            "is not an overlay network",
        ),
        (old["Ingress"] == true, "is Swarm's ingress network"),
        (old["EnableIPv6"] == true, "has IPv6"),
        (
            old["EnableIPv6"] != true && items(&old["IPAM"]["Config"]).len() > 1,
            "has several subnets",
        ),
        (
            !text(&old["ConfigFrom"]["Network"]).is_empty(),
            "was created with --config-from",
        ),
    ];
    let mut all: Vec<_> = features
        .iter()
        .filter(|(applies, _)| *applies)
        .map(|(_, what)| format!("{name} {what}, so it can't be migrated"))
        .collect();
    for service in services.iter().map(|service| &service["Spec"]) {
        if service["Mode"]
            .get("ReplicatedJob")
            .or(service["Mode"].get("GlobalJob"))
            .is_some()
        {
            all.push(format!(
                "each update would run the job '{}' again: remove it first",
                text(&service["Name"])
            ));
        }
    }
    let nodes = client.nodes().await?;
    let mut tasks = client
        .list(
            "tasks",
            json!({"desired-state": ["running"], "runtime": ["container", "attachment", ""]}),
        )
        .await?;
    tasks.retain(|task| {
        items(&task["NetworksAttachments"]).any(|own| own["Network"]["ID"] == old["Id"])
    });
    for node in &nodes {
        let mut here = tasks.iter().filter(|task| task["NodeID"] == node.id);
        for container in here
            .clone()
            .filter_map(|task| task["Spec"]["NetworkAttachmentSpec"]["ContainerID"].as_str())
        {
            all.push(format!("container {container:.12} on {} is not a Swarm task: run 'docker network disconnect \
             {name} {container:.12}' there, and connect it afterwards", node.name));
        }
        if migration.driver == SWARM_DRIVER
            && !node.has_driver
            && (node.is_manager || here.next().is_some())
        {
            all.push(format!(
                "{} lacks the driver {SWARM_DRIVER}: see 'overlay-dp status'",
                node.name
            ));
        }
    }
    if old["Attachable"] == true {
        eprintln!(
            "warning: Swarm doesn't list stopped containers; after the migration, disconnect any from {name} and connect them again"
        );
    }
    // An update may run all tasks twice, and Docker's driver takes an address on each node.
    let needed = 2 * tasks.len() + services.len() + nodes.len();
    let swarm: Value = client.get("/swarm").await?.unwrap_or_default();
    let prefix = swarm["SubnetSize"].as_u64().unwrap_or(24).clamp(8, 30);
    if needed + 3 > 1 << (32 - prefix) {
        all.push(format!("the temporary network is a /{prefix}, but may need {needed} addresses: scale the services down first"));
    }
    let ours = in_cluster(instance, migration, old, services, &nodes).await;
    all.extend(ours.context("can't query this node's agent (after 'swarm install', use 'docker exec overlay-dp overlay-dp swarm migrate')")?);
    Ok(all)
}

/// The obstacles that only the agent knows.
async fn in_cluster(
    instance: &Instance,
    migration: &Migration,
    old: &Value,
    services: &[Value],
    nodes: &[Node],
) -> Result<Vec<String>> {
    let networks: Vec<NetworkInfo> =
        call::<(), _>(instance, Method::GET, "/v1/networks", None).await?;
    let (name, mut all) = (name_in_cluster(old), Vec::new());
    if migration.driver == SWARM_DRIVER {
        all.extend(
            Wanted::parse(&[(GENERIC.to_owned(), old["Options"].clone())].into())
                .err()
                .map(|error| format!("{error:#}")),
        );
        let hosts: Vec<HostInfo> = call::<(), _>(instance, Method::GET, "/v1/hosts", None).await?;
        let is_needed = |host: &&HostInfo| {
            nodes.iter().any(|node| {
                node.is_ready
                    && (node.address == Some(host.vtep) || is_same_name(&node.name, &host.name))
            })
        };
        all.extend(
            hosts
                .iter()
                .filter(is_needed)
                .filter(|host| host.state == "down")
                .map(|host| {
                    format!(
                        "the agent on {} is down, so no task could start there: start it",
                        host.name
                    )
                }),
        );
        all.extend(check_name(name).err().map(|error| error.to_string()));
        let subnet = text(&old["IPAM"]["Config"][0]["Subnet"])
            .parse::<IpNetwork>()
            .ok();
        let clashes = |other: &&NetworkInfo| {
            is_same_name(&other.name, name)
                || subnet.is_some_and(|subnet| overlap(subnet, other.subnet))
        };
        all.extend(networks.iter().filter(clashes).map(|other| {
            format!(
                "the cluster's network '{}' has the same name or addresses: remove it first",
                other.name
            )
        }));
    } else if !migration.is_forced {
        let defaults: Vec<PolicyDefault> =
            call::<(), _>(instance, Method::GET, "/v1/policy-defaults", None).await?;
        let policies: Vec<PolicyInfo> =
            call::<(), _>(instance, Method::GET, "/v1/policies", None).await?;
        let mut labels = services
            .iter()
            .filter_map(|service| service["Spec"]["Labels"].as_object())
            .flat_map(|labels| labels.keys());
        let lost = [
            (
                policies.iter().any(|policy| policy.network == name)
                    || defaults.iter().any(|default| {
                        default.network == name && default.action == DefaultAction::Deny
                    }),
                "its policies",
            ),
            (
                labels.any(|key| key.starts_with("overlay-dp.bind")),
                "its services' overlay-dp.bind labels",
            ),
            (
                old["Options"].get("encrypted").is_none()
                    && networks
                        .iter()
                        .any(|network| network.name == name && network.encrypted),
                "its encryption",
            ),
        ];
        all.extend(
            lost.iter()
                .filter(|(applies, _)| *applies)
                .map(|(_, what)| {
                    format!(
                        "with Docker's driver, {name} would lose {what}: use --force to accept that"
                    )
                }),
        );
    }
    Ok(all)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn encryption_stays_as_the_old_driver_has_understood_it() {
        for (driver, expected) in [
            (DOCKERS_DRIVER, json!({"encrypted": ""})),
            (SWARM_DRIVER, json!({})),
        ] {
            let network = json!({"Driver": driver, "Options": {"encrypted": "false", DOCKERS_VNI_OPTION: "4097"}});
            assert_eq!(request_for(&network)["Options"], expected);
        }
    }

    #[test]
    fn a_service_may_only_lack_tasks_during_an_update() {
        for (running, state, is_refused) in [
            (2, "", false),
            (0, "", true),
            (1, "paused", true),
            (1, "updating", false),
        ] {
            let service = json!({"ServiceStatus": {"RunningTasks": running, "DesiredTasks": 2}, "UpdateStatus": {"State": state}});
            assert_eq!(missing_tasks(&service).is_some(), is_refused, "{service}");
        }
    }

    #[test]
    fn rules_for_the_published_port_or_dockers_bridge_stop_matching() {
        for (rule, expected) in [
            ("-p tcp -m tcp --dport 8080", true),
            ("-p tcp -m multiport --dports 22,8000:8100", true),
            ("-p tcp -m multiport --dports 80,8080", false),
            ("-p tcp -m tcp --dport 443", false),
            ("-m conntrack --ctorigdstport 8080", false),
            ("-i eth0 -o docker_gwbridge", true),
            ("-s 203.0.113.9/32", false),
        ] {
            assert_eq!(
                stops_matching(&format!("-A DOCKER-USER {rule} -j DROP"), 8080, 80),
                expected,
                "{rule}"
            );
        }
    }
}
