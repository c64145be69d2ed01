//! Compares the addresses of names, and the tasks to which these addresses lead.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

use anyhow::{Context as _, Result};

use super::answers::{Address, Answer, Meaning, Owner, evaluate};
use super::deployment::{Client, Deployment};
use super::exceptions::{DOCKERS_CHOICE, WAITING_VIP};
use super::report::Comparison;
use super::sockets::{DIRECT, USUAL};
use super::spec::TARGETS;
use super::tasks::{Label, Path};

/// Compares each name in each client.
pub fn compare(
    ours: &Deployment,
    reference: &Deployment,
    comparison: &mut Comparison,
) -> Result<()> {
    for (client, counterpart) in ours.clients().iter().zip(&reference.clients()) {
        let mut observer = Observer {
            ours,
            reference,
            client,
            counterpart,
            reached: BTreeMap::new(),
            comparison,
        };
        for name in ours.plan.names() {
            let subject = format!("{name} in {}", client.name);
            if let Err(error) = observer.compare_name(&name) {
                observer
                    .comparison
                    .differences
                    .insert(subject, format!("{error:#}"));
            }
        }
        observer.probe_unlisted_vips()?;
    }
    Ok(())
}

/// One client's part of a comparison.
struct Observer<'a> {
    ours: &'a Deployment<'a>,
    reference: &'a Deployment<'a>,
    client: &'a Client<'a>,
    /// The same client in the reference.
    counterpart: &'a Client<'a>,
    /// The tasks behind the addresses that have been probed.
    reached: BTreeMap<Ipv4Addr, BTreeSet<Label>>,
    comparison: &'a mut Comparison,
}

impl<'a> Observer<'a> {
    /// Returns a difference as an error.
    fn compare_name(&mut self, name: &str) -> Result<()> {
        let queries = [
            self.client.namespace.query(USUAL, name)?,
            self.client.namespace.query(DIRECT, name)?,
            self.counterpart.namespace.query(USUAL, name)?,
        ];
        let [ips, local, reference] = queries.map(|query| query.addresses());
        let local = local.context("Docker's resolver in our swarm")?;
        let meanings = self.meanings(name, &local);
        let local = identify_all(self.ours, local);
        let reference = identify_all(self.reference, reference.context("the reference")?);
        let (ips, mut ours) = (ips?, Answer::new());
        let is_link = meanings.iter().any(|meaning| meaning.is_link);
        for ip in &ips {
            // A link keeps Docker's answer, even a former VIP. The service's own name has the current one.
            let tasks = self.probe(*ip, !is_link)?;
            if is_link && tasks.is_empty() {
                self.reached.remove(ip);
            }
            ours.entry(identify(self.ours, *ip))
                .or_default()
                .extend(tasks);
        }

        self.comparison.is_gossip_late |= local
            .iter()
            .any(|(_, owner)| matches!(owner, Owner::Unknown(_)));
        let mut verdict = evaluate(&ours, &reference, &meanings);
        let first = local.first().zip(reference.first());
        let networks_differ = first.is_some_and(|((one, _), (other, _))| one != other);
        if networks_differ || (verdict.is_err() && local != reference) {
            verdict = evaluate(&ours, &local, &meanings);
            self.comparison.exceptions.insert(DOCKERS_CHOICE);
        }
        if verdict.is_err() && may_be_kept(&ours, &local, &meanings) {
            let short = name.rsplit_once('.').map_or(name, |(short, _)| short);
            let wanted = &self.ours.wanted_vips(name)? | &self.ours.wanted_vips(short)?;
            if ips.is_subset(&wanted) {
                verdict = Ok(vec![WAITING_VIP]);
            }
        }
        self.comparison
            .exceptions
            .extend(verdict.map_err(|problem| {
                anyhow::anyhow!(
                    "{problem}\n    ours: {ours:?} at {ips:?}\n    reference: {reference:?}\n    \
                 Docker's resolver in our swarm: {local:?}"
                )
            })?);
        Ok(())
    }

    /// Programs keep addresses, so a VIP that is in no answer must not lead to unready tasks either.
    fn probe_unlisted_vips(&mut self) -> Result<()> {
        for (ip, service) in &self.ours.vips {
            let mut tasks = self.ours.tasks.values();
            if self.client.plain.is_none()
                && self.ours.plan.network_of(*ip).is_some()
                && tasks.any(|task| task.spec.service == *service && !task.is_ready())
            {
                self.probe(*ip, false)?;
            }
        }
        Ok(())
    }

    /// Returns the tasks behind an address, and records a difference if the reference lacks one of them.
    /// An address that `is_listed` in an answer must also accept every connection, if it has ready tasks.
    fn probe(&mut self, ip: Ipv4Addr, is_listed: bool) -> Result<BTreeSet<Label>> {
        if let Some(tasks) = self.reached.get(&ip) {
            return Ok(tasks.clone());
        }
        let path = Path {
            from: self.client.namespace,
            to: (ip, TARGETS[0]).into(),
            holder: self.client.plain.is_none().then_some(&self.client.name),
        };
        let tasks = match identify(self.ours, ip) {
            (network, Owner::Vip(service)) => {
                let expected: BTreeSet<Label> = (self.reference.tasks.values())
                    .filter(|task| task.is_ready() && task.spec.service == service)
                    .filter(|task| task.addresses.contains_key(network))
                    .map(|task| task.label)
                    .collect();
                let reached = path.sample(&self.ours.tasks, expected.len())?;
                let tasks = BTreeSet::from_iter(reached.targets.iter().map(|(task, _)| *task));
                let must_accept = is_listed && !expected.is_empty();
                if !tasks.is_subset(&expected) || (must_accept && reached.has_failed) {
                    self.comparison.differences.insert(
                        format!("VIP {ip} in {}", self.client.name),
                        format!(
                            "Vip({service})\n    ours: {reached:?}\n    reference: {expected:?}"
                        ),
                    );
                }
                tasks
            }
            (_, Owner::Task(_)) => {
                BTreeSet::from_iter(path.connect(&self.ours.tasks)?.map(|(task, _)| task))
            }
            _ => BTreeSet::new(),
        };
        self.reached.insert(ip, tasks.clone());
        Ok(tasks)
    }

    /// On each of the client's networks, a query may be a whole name or `NAME.NETWORK`.
    /// `local` is the answer of Docker's resolver in our swarm.
    fn meanings(&self, query: &str, local: &BTreeSet<Ipv4Addr>) -> Vec<Meaning<'a>> {
        let mut meanings = Vec::new();
        for network in &self.ours.plan.networks {
            if (self.client.plain).is_none_or(|plain| plain.networks.contains_key(network)) {
                meanings.push(self.meaning(network, query, local));
                let name = query.strip_suffix(&format!(".{network}"));
                meanings.extend(name.map(|name| self.meaning(network, name, local)));
            }
        }
        meanings
    }

    fn meaning(&self, network: &'a str, name: &str, local: &BTreeSet<Ipv4Addr>) -> Meaning<'a> {
        let link = self.client.plain.filter(|plain| plain.link_alias == name);
        let name = link.map_or(name, |plain| &plain.link_target);
        let tasks_of = name.strip_prefix("tasks.");
        let wanted = tasks_of.unwrap_or(name);
        let tasks = (self.reference.tasks.values())
            .filter(|task| task.is_ready() && task.spec.has_name(network, wanted));
        let services = tasks.clone().map(|task| task.spec.service);
        Meaning {
            network,
            balanced: tasks
                .clone()
                .filter(|task| !task.spec.is_dnsrr)
                .map(|task| task.spec.service)
                .filter(|service| {
                    !self.has_only_former_vips(local, *service)
                        || self.all_tasks_have_name(*service, network, wanted)
                })
                .collect(),
            tasks: tasks.map(|task| task.label).collect(),
            services: services.filter(|_| tasks_of.is_none()).collect(),
            has_plain: self.reference.plain.as_ref().is_some_and(|plain| {
                let aliases = plain.spec.networks.get(network);
                aliases.is_some_and(|aliases| plain.spec.name == name || aliases.contains(name))
            }),
            is_link: link.is_some(),
        }
    }

    /// Whether an answer has VIPs of a service, but none that the service still has.
    fn has_only_former_vips(&self, answer: &BTreeSet<Ipv4Addr>, service: u32) -> bool {
        let mut vips = (answer.iter()).filter(|ip| self.ours.vips.get(ip) == Some(&service));
        vips.clone().next().is_some() && !vips.any(|ip| self.ours.current_vips.contains(ip))
    }

    /// Whether all ready tasks behind a service's VIP have the name.
    fn all_tasks_have_name(&self, service: u32, network: &str, name: &str) -> bool {
        (self.reference.tasks.values())
            .filter(|task| task.is_ready() && task.spec.service == service)
            .filter(|task| task.addresses.contains_key(network))
            .all(|task| task.spec.has_name(network, name))
    }
}

/// Translates the addresses of a response.
pub fn identify_all<'a>(
    deployment: &Deployment<'a>,
    ips: BTreeSet<Ipv4Addr>,
) -> BTreeSet<Address<'a>> {
    ips.into_iter().map(|ip| identify(deployment, ip)).collect()
}

fn identify<'a>(deployment: &Deployment<'a>, ip: Ipv4Addr) -> Address<'a> {
    let network = deployment.plan.network_of(ip).unwrap_or("another network");
    let mut tasks = deployment.tasks.values();
    let owner = if let Some(task) = tasks.find(|task| task.addresses.get(network) == Some(&ip)) {
        Owner::Task(task.label)
    } else if (deployment.plain.iter()).any(|plain| plain.addresses.contains(&ip)) {
        Owner::Plain
    } else if let Some(service) = deployment.vips.get(&ip) {
        Owner::Vip(*service)
    } else {
        Owner::Unknown(ip)
    };
    (network, owner)
}

/// Whether our answer is in a network where neither a ready task nor Docker has the name, and no earlier network has
/// it. Docker tries the networks in the order of their names.
fn may_be_kept(
    ours: &Answer<'_>,
    dockers: &BTreeSet<Address<'_>>,
    meanings: &[Meaning<'_>],
) -> bool {
    let Some((own, _)) = ours.keys().next() else {
        return false;
    };
    let mut earlier = meanings.iter().filter(|meaning| meaning.network <= *own);
    earlier.all(|meaning| meaning.tasks.is_empty())
        && dockers
            .iter()
            .all(|(network, owner)| network > own || matches!(owner, Owner::Vip(_)))
}
