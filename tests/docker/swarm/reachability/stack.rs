//! A stack with its policies, and the file and the commands that deploy it.

use std::collections::BTreeSet;
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};

use overlay_lab::IMAGE;

use super::machine::Protocol;
use crate::docker::swarm::bed::DRIVER;

/// The service of [`Form::Extended`] that stands for any container which no policy names.
pub const STRANGER: &str = "stranger";

#[derive(Clone)]
pub struct Stack {
    pub seed: u64,
    pub networks: Vec<Network>,
    pub services: Vec<Service>,
}

#[derive(Clone)]
pub struct Network {
    pub key: &'static str,
    pub is_internal: bool,
    /// `None` if Swarm chooses it.
    pub subnet: Option<String>,
    pub default: &'static str,
    /// Whether `policy default` sets the default, instead of the file.
    pub has_default_by_command: bool,
}

#[derive(Clone)]
pub struct Service {
    pub key: &'static str,
    pub networks: BTreeSet<&'static str>,
    /// The node of its only task. `None` for a global service.
    pub node: Option<usize>,
    pub has_vip: bool,
    pub ports: Vec<Ports>,
    pub policies: Vec<Policy>,
}

/// A range of published ports.
#[derive(Clone, Copy, Hash)]
pub struct Ports {
    pub protocol: Protocol,
    pub published: u16,
    pub target: u16,
    pub count: u16,
    pub is_host_mode: bool,
}

#[derive(Clone, Hash, PartialEq, Eq)]
pub struct Policy {
    pub name: String,
    pub place: Place,
    pub is_egress: bool,
    /// As a label names it.
    pub peer: String,
    /// A policy in [`Place::Command`] always has one.
    pub network: Option<&'static str>,
    /// The options for protocol, ports, action and audit mode.
    pub options: String,
}

/// Where a policy is written.
#[derive(Clone, Copy, Hash, PartialEq, Eq)]
pub enum Place {
    ContainerLabel,
    ServiceLabel,
    /// In `policy add`.
    Command,
}

/// The variants of a stack's file.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Form {
    /// For `docker stack deploy`.
    Deployed,
    /// For `stack check`, which only reads files. It has labels and options in place of the commands.
    Checked,
    /// The same, but it makes the check also show what a [`STRANGER`] may do, and what the policies admit from
    /// outside at ports that aren't published.
    Extended,
}

impl Stack {
    pub fn name(&self) -> String {
        format!("seed{}", self.seed)
    }

    /// Docker's name for a service or a network of the file.
    pub fn qualified(&self, key: &str) -> String {
        format!("{}_{key}", self.name())
    }

    /// `hostnames` are those of the nodes.
    pub fn file(&self, form: Form, hostnames: &[&str]) -> String {
        let mut file = "version: '3.8'\nnetworks:\n".to_owned();
        file.extend(self.networks.iter().map(|network| network.entry(form)));
        file += "services:\n";
        let services = self.services.iter();
        file.extend(services.map(|service| service.entry(form, hostnames)));
        if form == Form::Extended {
            let keys = Vec::from_iter(self.networks.iter().map(|network| network.key));
            file += &format!("  {STRANGER}: {{networks: [{}]}}\n", keys.join(", "));
        }
        file
    }

    /// Our commands that complete the deployed file, each with the one that undoes it.
    pub fn commands(&self) -> Vec<(String, String)> {
        let mut commands = Vec::new();
        for network in &self.networks {
            if network.has_default_by_command {
                let set =
                    |action| format!("policy default {} {action}", self.qualified(network.key));
                commands.push((set(network.default), set("allow")));
            }
        }
        for service in &self.services {
            for policy in &service.policies {
                let (Place::Command, Some(network)) = (policy.place, policy.network) else {
                    continue;
                };
                let name = self.qualified(&policy.name);
                let own = format!("service:{}", self.qualified(service.key));
                let peer =
                    (policy.peer).replace("service:", &format!("service:{}", self.qualified("")));
                let ends = if policy.is_egress {
                    format!("--egress --from {own} --to {peer}")
                } else {
                    format!("--from {peer} --to {own}")
                };
                let (network, options) = (self.qualified(network), &policy.options);
                commands.push((
                    format!("policy add {name} --network {network} {ends}{options}"),
                    format!("policy rm {name}"),
                ));
            }
        }
        commands
    }
}

impl Network {
    fn entry(&self, form: Form) -> String {
        let mut entry = format!(
            "  {}:\n    driver: '{DRIVER}'\n    attachable: true\n    internal: {}\n",
            self.key, self.is_internal
        );
        if let Some(subnet) = &self.subnet {
            entry += &format!("    ipam: {{config: [{{subnet: {subnet}}}]}}\n");
        }
        if self.default != "allow" && !(self.has_default_by_command && form == Form::Deployed) {
            let default = self.default;
            entry += &format!("    driver_opts: {{overlay-dp.policy-default: {default}}}\n");
        }
        entry
    }
}

impl Service {
    /// The value of the label `revision`, by which a task of this spec differs from one that it replaces.
    pub fn revision(&self) -> String {
        let parts = (
            &self.networks,
            &self.ports,
            self.labels(Place::ContainerLabel),
        );
        let hash = BuildHasherDefault::<DefaultHasher>::default().hash_one(parts);
        format!("r{hash:x}")
    }

    fn labels(&self, place: Place) -> Vec<String> {
        let policies = self.policies.iter().filter(|policy| policy.place == place);
        policies.map(Policy::label).collect()
    }

    fn entry(&self, form: Form, hostnames: &[&str]) -> String {
        let mut labels = self.labels(Place::ContainerLabel);
        if form != Form::Deployed {
            labels.extend(self.labels(Place::Command));
        }
        if form == Form::Extended {
            // The line for a range isn't limited to the published ports. No probe has this port.
            labels
                .push("overlay-dp.policy.line: --from 0.0.0.0/0 --port 1/tcp --action deny".into());
        }
        let mut lines = vec![
            format!("image: {IMAGE}"),
            "command: [/busybox, sleep, '3600']".to_owned(),
            "stop_signal: SIGKILL".to_owned(),
            format!(
                "networks: [{}]",
                Vec::from_iter(self.networks.iter().copied()).join(", ")
            ),
            format!(
                "ports: [{}]",
                Vec::from_iter(self.ports.iter().map(Ports::entry)).join(", ")
            ),
            "labels:".to_owned(),
            format!("  revision: {}", self.revision()),
        ];
        lines.extend(labels.iter().map(|label| format!("  {label}")));
        lines.extend([
            "deploy:".to_owned(),
            format!(
                "  endpoint_mode: {}",
                if self.has_vip { "vip" } else { "dnsrr" }
            ),
            "  update_config: {parallelism: 0, monitor: 1ms}".to_owned(),
            self.node.map_or("  mode: global".to_owned(), |node| {
                format!(
                    "  placement: {{constraints: [node.hostname=={}]}}",
                    hostnames[node - 1]
                )
            }),
        ]);
        let labels = self.labels(Place::ServiceLabel);
        if !labels.is_empty() {
            lines.push("  labels:".to_owned());
            lines.extend(labels.iter().map(|label| format!("    {label}")));
        }
        format!("  {}:\n    {}\n", self.key, lines.join("\n    "))
    }
}

impl Ports {
    fn entry(&self) -> String {
        let Ports {
            protocol,
            published,
            target,
            count,
            is_host_mode,
        } = *self;
        let protocol = protocol.name();
        let range = |first: u16| format!("{first}-{}", first + count - 1);
        if is_host_mode {
            format!(
                "{{published: {published}, target: {target}, protocol: {protocol}, mode: host}}"
            )
        } else if count == 1 {
            format!("'{published}:{target}/{protocol}'")
        } else {
            format!("'{}:{}/{protocol}'", range(published), range(target))
        }
    }
}

impl Policy {
    fn label(&self) -> String {
        let Policy {
            name,
            peer,
            options,
            ..
        } = self;
        let side = if self.is_egress {
            "--egress --to"
        } else {
            "--from"
        };
        let network = self.network.map(|key| format!(" --network {key}"));
        format!(
            "overlay-dp.policy.{name}: {side} {peer}{options}{}",
            network.unwrap_or_default()
        )
    }
}
