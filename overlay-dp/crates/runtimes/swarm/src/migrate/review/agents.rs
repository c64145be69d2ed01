//! The checks that need the agents.

use anyhow::Result;
use overlay_api::NetworkInfo;
use overlay_api::admin::HostInfo;
use overlay_api::consent::RiskKind;
use overlay_api::ingress::{IngressCheck, IngressReport};
use overlay_api::paths::{PathCheck, PathReport};
use overlay_api::policies::{DefaultInfo, PolicyDefault, PolicyInfo};
use overlay_core::model::{Ingress, check_name, is_same_name, overlap};
use overlay_core::policy::DefaultAction;
use overlay_docker::options::Wanted;
use overlay_docker::{BIND, SWARM_DRIVER, ingress_ports};
use overlay_docker_api::{Network, Node};

use super::Review;
use crate::dispatch::nodes::Nodes;
use crate::migrate::network::{has_ipv6, is_encrypted, name_in_cluster};
use crate::migrate::plan::{Move, Plan};
use crate::migrate::service::Role as _;

impl Review {
    /// Fails if this node's agent doesn't respond.
    pub(super) async fn check_agents(&mut self, nodes: &Nodes<'_>, plan: &Plan<'_>) -> Result<()> {
        let networks: Vec<NetworkInfo> = nodes.get("/v1/networks").await?;
        self.used
            .extend(networks.iter().map(|network| network.subnet));
        self.check_hosts(plan, &nodes.get::<Vec<HostInfo>>("/v1/hosts").await?);
        if plan.departures().any(|(_, old)| old.driver == SWARM_DRIVER) {
            self.check_losses(nodes, plan, &networks).await?;
        }
        if !plan.migration.goes_back() {
            self.check_waiting_policies(nodes, plan).await?;
        }
        for (one, old) in plan.departures() {
            if !plan.migration.goes_back() {
                self.check_arrival(one, old, &networks);
            }
            if let Some(check) = ingress_check(plan, one, old, &networks) {
                let report: IngressReport = nodes.post("/v1/ingress/check", &check).await?;
                for text in [report.opened, report.closed].concat() {
                    self.add_risk(RiskKind::Firewall, text);
                }
                self.warnings.extend(report.warnings);
                self.used.extend(report.used);
            }
        }
        for encrypted in [false, true] {
            let mut arriving = plan.departures().filter(|_| !plan.migration.goes_back());
            if arriving.any(|(one, _)| is_encrypted(&one.wanted) == encrypted) {
                let report: PathReport = nodes
                    .post("/v1/paths/check", &PathCheck { encrypted })
                    .await?;
                self.obstacles.extend(report.closed);
                self.warnings.extend(report.unchecked);
            }
        }
        Ok(())
    }

    fn check_hosts(&mut self, plan: &Plan, hosts: &[HostInfo]) {
        let goes_back = plan.migration.goes_back();
        self.do_agents_work = hosts.iter().any(|host| host.leader && host.state != "down");
        if !self.do_agents_work {
            self.report_fault(
                plan,
                "the cluster's managers have no leader",
                "see 'overlay-dp status'",
            );
        }
        for host in hosts {
            let name = &host.name;
            let is_its =
                |node: &&Node| node.address == Some(host.vtep) || is_same_name(&node.name, name);
            let Some(node) = plan.nodes.iter().filter(|node| node.is_ready).find(is_its) else {
                continue;
            };
            self.do_agents_work &= host.state == "alive";
            if host.state == "down" && goes_back {
                self.needs_pause |= node.has_driver && node.is_active;
                self.add_risk(
                    RiskKind::Unchecked,
                    format!("the agent on {name} is down, so its firewall was not checked"),
                );
            } else if host.state == "down" {
                self.obstacles.push(format!(
                    "the agent on {name} is down, so no task could start there: start it"
                ));
            }
        }
    }

    fn check_arrival(&mut self, one: &Move, old: &Network, networks: &[NetworkInfo]) {
        let name = name_in_cluster(old);
        self.obstacles.extend(
            Wanted::of(&one.wanted)
                .err()
                .map(|error| format!("{error:#}")),
        );
        self.obstacles
            .extend(check_name(name).err().map(|error| error.to_string()));
        for other in networks
            .iter()
            .filter(|other| old.driver != SWARM_DRIVER || other.name != name)
        {
            if is_same_name(&other.name, name)
                || one
                    .subnet()
                    .is_some_and(|subnet| overlap(subnet, other.subnet))
            {
                self.obstacles.push(format!(
                    "the cluster's network '{}' has the same name or addresses: remove it first",
                    other.name
                ));
            }
        }
    }

    /// Names the networks that would get the policies of an earlier one with their name.
    async fn check_waiting_policies(&mut self, nodes: &Nodes<'_>, plan: &Plan<'_>) -> Result<()> {
        let defaults: Vec<DefaultInfo> = nodes.get("/v1/policy-defaults").await?;
        for (_, old) in plan.departures() {
            let name = name_in_cluster(old);
            let waits =
                |info: &DefaultInfo| info.waiting && is_same_name(&info.default.network, name);
            if defaults.iter().any(waits) {
                self.warnings.push(format!(
                    "{name} gets the policies of an earlier network with that name: see 'overlay-dp \
                     policy ls' and 'overlay-dp policy default'"
                ));
            }
        }
        Ok(())
    }

    /// Finds what ends when our networks are removed.
    async fn check_losses(
        &mut self,
        nodes: &Nodes<'_>,
        plan: &Plan<'_>,
        networks: &[NetworkInfo],
    ) -> Result<()> {
        let defaults: Vec<PolicyDefault> = nodes.get("/v1/policy-defaults").await?;
        let policies: Vec<PolicyInfo> = nodes.get("/v1/policies").await?;
        for (one, old) in plan
            .departures()
            .filter(|(_, old)| old.driver == SWARM_DRIVER)
        {
            let name = name_in_cluster(old);
            let denies = |default: &PolicyDefault| {
                default.network == name && default.action == DefaultAction::Deny
            };
            let mut services = plan
                .services
                .iter()
                .filter(|service| service.spec().is_on(&old.id));
            let lost = [
                (
                    policies.iter().any(|policy| policy.network == name)
                        || defaults.iter().any(denies),
                    "its policies",
                    RiskKind::Policies,
                ),
                (
                    services.any(|service| service.has_label(BIND)),
                    "its services' overlay-dp.bind labels",
                    RiskKind::Policies,
                ),
                (
                    !is_encrypted(&one.wanted)
                        && networks.iter().any(|own| own.name == name && own.encrypted),
                    "its encryption",
                    RiskKind::Encryption,
                ),
            ];
            for (_, what, kind) in lost.iter().filter(|(applies, ..)| *applies) {
                self.add_risk(
                    *kind,
                    if plan.migration.goes_back() {
                        format!("with Docker's driver, {name} would lose {what}")
                    } else {
                        format!("{name} would lose {what} while it has Docker's driver")
                    },
                );
            }
        }
        Ok(())
    }
}

/// The request that compares the firewalls' verdicts for the ports that change their path.
fn ingress_check(
    plan: &Plan,
    one: &Move,
    old: &Network,
    networks: &[NetworkInfo],
) -> Option<IngressCheck> {
    let has_our_ingress = |network: &Network| {
        let is_ours = |own: &NetworkInfo| {
            own.name == name_in_cluster(network) && own.ingress == Some(Ingress::Overlay)
        };
        !network.internal && networks.iter().any(is_ours)
    };
    let (to, ours, is_switched) = if plan.migration.goes_back() {
        (Ingress::Docker, old, has_our_ingress(old))
    } else {
        let keeps_dockers = Wanted::of(&one.wanted).ok()?.ingress == Some(Ingress::Docker);
        (
            Ingress::Overlay,
            &one.wanted,
            !old.internal && !keeps_dockers,
        )
    };
    let switched = plan.services_on(one).filter(|service| {
        is_switched
            && (to == Ingress::Docker || !plan.remaining_networks(service).any(has_our_ingress))
    });
    Some(IngressCheck {
        to,
        subnet: ours.subnets().find(|subnet| subnet.is_ipv4())?,
        ipv6: has_ipv6(ours),
        ports: switched
            .flat_map(|service| ingress_ports(&service.service, &mut Vec::new()))
            .collect(),
    })
}
