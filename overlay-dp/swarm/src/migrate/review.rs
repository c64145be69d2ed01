//! Finds what would prevent a migration, or what it would change besides the driver.

use anyhow::{Context as _, Result};
use hyper::Method;
use ipnetwork::IpNetwork;
use overlay_api::admin::HostInfo;
use overlay_api::client::call;
use overlay_api::ingress::{IngressCheck, IngressReport};
use overlay_api::policies::{PolicyDefault, PolicyInfo};
use overlay_api::{Instance, NetworkInfo};
use overlay_core::model::{Ingress, check_name, is_same_name, overlap};
use overlay_core::policy::DefaultAction;
use overlay_docker::client::{Client, SwarmService, items, text};
use overlay_docker::options::Wanted;
use overlay_docker::{DOCKERS_DRIVER, GENERIC, SWARM_DRIVER, ingress_ports};
use serde::Deserialize as _;
use serde_json::{Value, json};

use super::network::{name_in_cluster, subnets, temporary_name};
use super::plan::Plan;
use super::service::Service;
use super::stage::Saved;

#[derive(Default)]
pub struct Review {
    /// What prevents the migration, each with its remedy.
    pub obstacles: Vec<String>,
    /// What only `--force` accepts.
    pub risks: Vec<String>,
    pub warnings: Vec<String>,
    /// The ranges that the temporary subnet must avoid.
    pub used: Vec<IpNetwork>,
}

impl Review {
    /// Once the old network is gone, only finishing helps, so little is checked then.
    pub async fn of(client: &Client, instance: &Instance, plan: &Plan<'_>) -> Result<Self> {
        let mut review = Self::default();
        review
            .used
            .extend(plan.networks.iter().flat_map(subnets).chain(plan.subnet()));
        review.check_subnet(plan);
        if let Some(old) = &plan.old {
            review.check_network(old);
            review.check_services(plan);
            review.check_nodes(client, plan, old).await?;
            review.check_cluster(instance, plan, old).await.context(
                "can't query this node's agent (after 'swarm install', \
                 use 'docker exec overlay-dp overlay-dp swarm migrate')",
            )?;
        }
        Ok(review)
    }

    fn check_subnet(&mut self, plan: &Plan) {
        let Some(subnet) = plan.migration.subnet else {
            return;
        };
        if (subnet.size() as usize) < plan.addresses() {
            self.obstacles.push(format!(
                "the services may need {} addresses: choose a larger subnet than {subnet}",
                plan.addresses()
            ));
        }
        for other in plan
            .networks
            .iter()
            .filter(|other| other["Name"] != plan.migration.network)
        {
            if subnets(other).any(|other| overlap(other, subnet.into())) {
                self.obstacles.push(format!(
                    "{subnet} overlaps the network {}: choose another subnet",
                    text(&other["Name"])
                ));
            }
        }
        let ip = subnet.ip();
        if matches!(ip.octets()[0], 0 | 127 | 224..) || ip.is_link_local() {
            self.obstacles
                .push(format!("{subnet} is reserved: choose a private subnet"));
        }
    }

    fn check_network(&mut self, old: &Value) {
        let name = text(&old["Name"]);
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
        for (_, what) in features.iter().filter(|(applies, _)| *applies) {
            self.obstacles
                .push(format!("{name} {what}, so it can't be migrated"));
        }
        if old["Attachable"] == true {
            self.warnings.push(format!(
                "Swarm doesn't list stopped containers; after the migration, \
                disconnect any from {name} and connect them again"
            ));
        }
    }

    fn check_services(&mut self, plan: &Plan) {
        let is_new = plan.temporary.is_none();
        for service in &plan.services {
            let name = service.name();
            self.obstacles.extend(
                service
                    .would_run_again()
                    .or_else(|| service.unhealthy().filter(|_| is_new)),
            );
            self.risks.extend(service.lost_data());
            if let Some(Saved { network, .. }) = Saved::of(service.spec())
                && network != plan.migration.network
                && plan
                    .networks
                    .iter()
                    .any(|other| other["Name"] == temporary_name(&network))
            {
                self.obstacles.push(format!(
                    "service '{name}' is in the migration of {network}: finish that first"
                ));
            }
            let is_tied = service.needs_pinning() || service.replicas().is_none();
            for node in plan
                .nodes
                .iter()
                .filter(|node| is_tied && !node.is_active && service.nodes().contains(&*node.id))
            {
                self.obstacles.push(format!(
                    "service '{name}' must stay on {0}, which takes no new tasks: \
                    run 'docker node update --availability active {0}'",
                    node.name
                ));
            }
        }
    }

    async fn check_nodes(&mut self, client: &Client, plan: &Plan<'_>, old: &Value) -> Result<()> {
        let (migration, name) = (plan.migration, &plan.migration.network);
        let mut tasks = client
            .list(
                "tasks",
                json!({"desired-state": ["running"], "runtime": ["container", "attachment", ""]}),
            )
            .await?;
        tasks.retain(|task| {
            items(&task["NetworksAttachments"]).any(|own| own["Network"]["ID"] == old["Id"])
        });
        for node in &plan.nodes {
            let mut here = tasks.iter().filter(|task| task["NodeID"] == node.id);
            for container in here
                .clone()
                .filter_map(|task| task["Spec"]["NetworkAttachmentSpec"]["ContainerID"].as_str())
            {
                self.obstacles.push(format!(
                    "container {container:.12} on {} is not a Swarm task: run 'docker network \
                     disconnect {name} {container:.12}' there, and connect it afterwards",
                    node.name
                ));
            }
            if migration.driver == SWARM_DRIVER
                && !node.has_driver
                && (node.is_manager || here.next().is_some())
            {
                self.obstacles.push(format!(
                    "{} lacks the driver {SWARM_DRIVER}: see 'overlay-dp status'",
                    node.name
                ));
            }
        }
        Ok(())
    }

    /// Checks what only the agents know.
    async fn check_cluster(
        &mut self,
        instance: &Instance,
        plan: &Plan<'_>,
        old: &Value,
    ) -> Result<()> {
        let networks: Vec<NetworkInfo> =
            call::<(), _>(instance, Method::GET, "/v1/networks", None).await?;
        self.used
            .extend(networks.iter().map(|network| network.subnet));
        let has_our_ingress = |network: &&Value| {
            network["Driver"] == SWARM_DRIVER
                && network["Internal"] != true
                && networks.iter().any(|own| {
                    own.name == name_in_cluster(network) && own.ingress == Some(Ingress::Overlay)
                })
        };
        // The services whose published ports change their path.
        let mut switched = Vec::from_iter(&plan.services);
        let (to, subnet) = if plan.migration.driver == SWARM_DRIVER {
            match Wanted::parse(&[(GENERIC.to_owned(), old["Options"].clone())].into()) {
                Ok(wanted)
                    if old["Internal"] == true || wanted.ingress == Some(Ingress::Docker) =>
                {
                    switched.clear()
                }
                Ok(_) => switched.retain(|service| {
                    !plan
                        .networks
                        .iter()
                        .filter(has_our_ingress)
                        .any(|network| service.is_on(network))
                }),
                Err(error) => self.obstacles.push(format!("{error:#}")),
            }
            self.check_arrival(instance, plan, name_in_cluster(old), &networks)
                .await?;
            (Ingress::Overlay, plan.subnet())
        } else {
            switched.retain(|_| has_our_ingress(&old));
            self.check_departure(instance, plan, old, &networks).await?;
            (Ingress::Docker, subnets(old).next())
        };
        let Some(subnet) = subnet else { return Ok(()) };
        let mut check = IngressCheck {
            to,
            subnet,
            ports: Vec::new(),
        };
        for service in switched {
            check.ports.extend(ingress_ports(
                &SwarmService::deserialize(&service.object)?,
                &mut Vec::new(),
            ));
        }
        let report: IngressReport =
            call(instance, Method::POST, "/v1/ingress/check", Some(&check)).await?;
        self.risks.extend([report.opened, report.closed].concat());
        self.warnings.extend(report.warnings);
        self.used.extend(report.used);
        Ok(())
    }

    async fn check_arrival(
        &mut self,
        instance: &Instance,
        plan: &Plan<'_>,
        name: &str,
        networks: &[NetworkInfo],
    ) -> Result<()> {
        let hosts: Vec<HostInfo> = call::<(), _>(instance, Method::GET, "/v1/hosts", None).await?;
        for host in hosts.iter().filter(|host| host.state == "down") {
            if plan.nodes.iter().any(|node| {
                node.is_ready
                    && (node.address == Some(host.vtep) || is_same_name(&node.name, &host.name))
            }) {
                self.obstacles.push(format!(
                    "the agent on {} is down, so no task could start there: start it",
                    host.name
                ));
            }
        }
        self.obstacles
            .extend(check_name(name).err().map(|error| error.to_string()));
        for other in networks {
            if is_same_name(&other.name, name)
                || plan
                    .subnet()
                    .is_some_and(|subnet| overlap(subnet, other.subnet))
            {
                self.obstacles.push(format!(
                    "the cluster's network '{}' has the same name or addresses: remove it first",
                    other.name
                ));
            }
        }
        Ok(())
    }

    async fn check_departure(
        &mut self,
        instance: &Instance,
        plan: &Plan<'_>,
        old: &Value,
        networks: &[NetworkInfo],
    ) -> Result<()> {
        let (name, mut labels) = (
            name_in_cluster(old),
            plan.services.iter().flat_map(Service::labels),
        );
        let defaults: Vec<PolicyDefault> =
            call::<(), _>(instance, Method::GET, "/v1/policy-defaults", None).await?;
        let policies: Vec<PolicyInfo> =
            call::<(), _>(instance, Method::GET, "/v1/policies", None).await?;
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
        for (_, what) in lost.iter().filter(|(applies, _)| *applies) {
            self.risks
                .push(format!("with Docker's driver, {name} would lose {what}"));
        }
        Ok(())
    }
}
