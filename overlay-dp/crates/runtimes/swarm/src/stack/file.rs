//! Reads the parts of stack and Compose files that concern overlay-dp.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use anyhow::{Context as _, Result, bail, ensure};
use ipnetwork::IpNetwork;
use overlay_core::policy::labels::{PREFIX, qualified};
use overlay_core::text::parse_duration;
use overlay_docker_api::TaskSpec;
use serde_json::{Value, json};

use super::ports::{self, Port};
use super::yaml::USE_COMPOSE;
use overlay_docker::options::{Wanted, parse_bool};
use overlay_docker::{DRIVER, GENERIC, SWARM_DRIVER};

/// The report has a line for each pair of services.
const MAX_SERVICES: usize = 500;

/// The program that deploys the files. The two merge them differently.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Deployer {
    /// `docker stack deploy`
    #[default]
    Swarm,
    /// `docker compose`
    Compose,
}

impl Deployer {
    /// The one that the last of our drivers in these files is for.
    pub(super) fn of(files: &[Value]) -> Option<Deployer> {
        let networks = files
            .iter()
            .rev()
            .filter_map(|file| file["networks"].as_object())
            .flatten();
        networks
            .into_iter()
            .find_map(|(_, network)| match network["driver"].as_str()? {
                SWARM_DRIVER => Some(Deployer::Swarm),
                DRIVER => Some(Deployer::Compose),
                _ => None,
            })
    }
}

/// The merged files.
#[derive(Default)]
pub struct Stack {
    pub name: Option<String>,
    pub deployer: Deployer,
    pub services: BTreeMap<String, Service>,
    pub networks: BTreeMap<String, Network>,
    /// All of Swarm's services, each with the names of its networks, if the check runs on a manager.
    pub swarm_services: Option<BTreeMap<String, BTreeSet<String>>>,
}

#[derive(Default)]
pub struct Service {
    pub labels: BTreeMap<String, String>,
    pub deploy_labels: BTreeMap<String, String>,
    pub networks: BTreeSet<String>,
    pub network_mode: Option<String>,
    pub container_name: Option<String>,
    /// The names in `extra_hosts`.
    pub fixed_names: Vec<String>,
    pub dns_servers: BTreeSet<IpAddr>,
    /// The container's ports that are published.
    pub ports: Vec<Port>,
    /// The times of its tasks' health check and restart policy, if the files mention them.
    pub task: TaskSpec,
    /// `vip` or `dnsrr`.
    pub endpoint_mode: Option<String>,
}

#[derive(Default)]
pub struct Network {
    pub name: Option<String>,
    pub driver: Option<String>,
    pub ipam_driver: Option<String>,
    pub options: BTreeMap<String, String>,
    pub labels: BTreeMap<String, String>,
    pub is_external: bool,
    pub is_internal: bool,
    /// Its subnets, as they are written.
    pub subnets: Vec<String>,
    /// Our settings that a later file has dropped by mentioning the network again.
    pub dropped: BTreeSet<String>,
}

impl Stack {
    /// Merges files as `deployer` does.
    pub fn merge(files: Vec<Value>, name: Option<String>, deployer: Deployer) -> Result<Stack> {
        let mut stack = Stack {
            deployer,
            ..Stack::default()
        };
        for file in files {
            let services = mapping(&file["services"]).context("services")?;
            ensure!(
                file["include"].is_null()
                    && services
                        .iter()
                        .all(|(_, service)| service["extends"].is_null()
                            && service["label_file"].is_null()),
                "'include', 'extends' and 'label_file' are not supported: {USE_COMPOSE}"
            );
            update(&mut stack.name, &file["name"]);
            for (key, value) in services {
                stack
                    .services
                    .entry(key.clone())
                    .or_default()
                    .merge(value, deployer)
                    .with_context(|| format!("service {key}"))?;
            }
            for (key, value) in mapping(&file["networks"]).context("networks")? {
                stack
                    .networks
                    .entry(key.clone())
                    .or_default()
                    .merge(value, deployer)
                    .with_context(|| format!("network {key}"))?;
            }
        }
        ensure!(
            stack.services.len() <= MAX_SERVICES,
            "there are more than {MAX_SERVICES} services: split the stack"
        );
        for service in stack.services.values_mut() {
            if service.networks.is_empty() && service.network_mode.is_none() {
                service.networks.insert("default".to_owned());
            }
            if service.networks.contains("default") {
                stack.networks.entry("default".to_owned()).or_default();
            }
        }
        stack.name = name.or(stack.name);
        Ok(stack)
    }

    /// Those of a service's networks that the files define, with their keys.
    pub fn networks_of<'a>(
        &'a self,
        service: &Service,
    ) -> impl Iterator<Item = (&'a String, &'a Network)> + Clone {
        let keys = service.networks.iter();
        keys.filter_map(move |key| self.networks.get_key_value(key))
    }

    /// Its name, or a placeholder.
    pub fn prefix(&self) -> &str {
        self.name.as_deref().unwrap_or("STACK")
    }
}

impl Service {
    fn merge(&mut self, value: &Value, deployer: Deployer) -> Result<()> {
        mapping(value)?;
        self.labels
            .extend(pairs(&value["labels"]).context("labels")?);
        self.deploy_labels
            .extend(pairs(&value["deploy"]["labels"]).context("deploy.labels")?);
        match &value["networks"] {
            Value::Object(networks) => self.networks.extend(networks.keys().cloned()),
            other => self
                .networks
                .extend(pairs(other).context("networks")?.into_keys()),
        }
        update(&mut self.network_mode, &value["network_mode"]);
        update(&mut self.container_name, &value["container_name"]);
        let hosts = pairs(&value["extra_hosts"]).unwrap_or_default();
        self.fixed_names.extend(
            hosts
                .keys()
                .filter_map(|entry| entry.split(':').next().map(str::to_owned)),
        );
        let servers = items(&value["dns"]).chain([&value["dns"]]);
        self.dns_servers
            .extend(servers.filter_map(|server| server.as_str()?.parse::<IpAddr>().ok()));
        ports::merge(
            &mut self.ports,
            items(&value["ports"]).filter_map(Port::parse).collect(),
            deployer,
        );
        update(&mut self.endpoint_mode, &value["deploy"]["endpoint_mode"]);
        self.merge_health_check(&value["healthcheck"]);
        self.merge_restart_policy(&value["deploy"]["restart_policy"]);
        Ok(())
    }

    fn merge_restart_policy(&mut self, value: &Value) {
        if value.is_object() {
            let policy = self.task.restart_policy.get_or_insert_default();
            policy.delay = nanoseconds(&value["delay"]).or(policy.delay);
            if let Some(condition) = value["condition"].as_str() {
                condition.clone_into(&mut policy.condition);
            }
        }
    }

    fn merge_health_check(&mut self, value: &Value) {
        if !value.is_object() {
            return;
        }
        let check = self.task.container_spec.healthcheck.get_or_insert_default();
        if value["disable"] == true || value["test"][0] == "NONE" {
            check.test = vec!["NONE".to_owned()];
        }
        for (key, field) in [
            ("interval", &mut check.interval),
            ("start_period", &mut check.start_period),
            ("start_interval", &mut check.start_interval),
        ] {
            *field = nanoseconds(&value[key]).unwrap_or(*field);
        }
    }
}

/// A duration as Docker's API has it. Docker itself reports one that can't be parsed.
fn nanoseconds(value: &Value) -> Option<i64> {
    parse_duration(value.as_str()?)?.as_nanos().try_into().ok()
}

impl Network {
    /// Its name in Docker.
    pub fn full_name(&self, stack: &str, key: &str) -> String {
        self.name.clone().unwrap_or_else(|| {
            if self.is_external {
                key.to_owned()
            } else {
                qualified(stack, key)
            }
        })
    }

    /// Whether it has one of our drivers. An unknown external network is presumed to.
    pub fn is_ours(&self) -> bool {
        self.driver
            .as_deref()
            .map_or(self.is_external, overlay_docker::is_our_driver)
    }

    /// Its IPv4 subnet, if that is known.
    pub fn subnet(&self) -> Option<IpNetwork> {
        self.subnets
            .iter()
            .filter_map(|subnet| subnet.parse().ok())
            .find(IpNetwork::is_ipv4)
    }

    /// The keys of the settings that protect a network of our driver.
    fn our_settings(&self) -> impl Iterator<Item = String> {
        let keys = self
            .options
            .keys()
            .map(String::as_str)
            .chain(["driver"])
            .chain(self.is_internal.then_some("internal"));
        keys.filter(|_| self.driver.as_deref() == Some(SWARM_DRIVER))
            .map(str::to_owned)
    }

    /// Parses its options as the plugin does.
    pub(super) fn wanted(&self) -> Result<Wanted> {
        Wanted::parse(&[(GENERIC.to_owned(), json!(self.options))].into())
    }

    fn merge(&mut self, value: &Value, deployer: Deployer) -> Result<()> {
        mapping(value)?;
        if deployer == Deployer::Swarm {
            let earlier = std::mem::take(self);
            self.dropped
                .extend(earlier.our_settings().chain(earlier.dropped.clone()));
        }
        let flag = |key| match scalar(&value[key])?.as_str() {
            // Docker also takes these from a variable.
            "y" | "Y" => Some(true),
            "n" | "N" => Some(false),
            text => parse_bool(text),
        };
        update(&mut self.name, &value["external"]["name"]);
        update(&mut self.name, &value["name"]);
        update(&mut self.driver, &value["driver"]);
        update(&mut self.ipam_driver, &value["ipam"]["driver"]);
        self.options
            .extend(pairs(&value["driver_opts"]).context("driver_opts")?);
        self.labels
            .extend(pairs(&value["labels"]).context("labels")?);
        self.is_external =
            flag("external").unwrap_or(self.is_external || value["external"].is_object());
        self.is_internal = flag("internal").unwrap_or(self.is_internal);
        for subnet in items(&value["ipam"]["config"]).filter_map(|pool| scalar(&pool["subnet"])) {
            self.subnets
                .extend((!self.subnets.contains(&subnet)).then_some(subnet));
        }
        self.dropped
            .retain(|key| value[key].is_null() && !self.options.contains_key(key));
        Ok(())
    }
}

fn update(field: &mut Option<String>, value: &Value) {
    *field = scalar(value).or(field.take());
}

/// A string, number or boolean as text.
pub fn scalar(value: &Value) -> Option<String> {
    match value {
        Value::String(text) => Some(text.clone()),
        Value::Bool(_) | Value::Number(_) => Some(value.to_string()),
        _ => None,
    }
}

fn mapping(value: &Value) -> Result<Vec<(&String, &Value)>> {
    ensure!(
        value.is_object() || value.is_null(),
        "expected lines of the form 'KEY: VALUE'"
    );
    Ok(value.as_object().into_iter().flatten().collect())
}

/// Reads a mapping, or a list of `KEY=VALUE`.
fn pairs(value: &Value) -> Result<BTreeMap<String, String>> {
    let of_list = |item| {
        let text = scalar(item).with_context(|| {
            format!("{item} is invalid in a list: write '- KEY=VALUE', or omit the dash")
        })?;
        let (key, value) = text.split_once('=').unwrap_or((&text, ""));
        Ok((key.to_owned(), value.to_owned()))
    };
    let of_mapping = |(key, value): (&String, &Value)| match scalar(value) {
        None if !value.is_null() => bail!("the value of {key} must be a string"),
        text => Ok((key.clone(), text.unwrap_or_default())),
    };
    match value {
        Value::Array(list) => list.iter().map(of_list).try_fold(
            BTreeMap::new(),
            |mut all, pair: Result<(String, String)>| {
                let (key, value) = pair?;
                ensure!(
                    !(key.starts_with(PREFIX) && all.contains_key(&key)),
                    "{key} appears twice, and only the last would count: rename one"
                );
                all.insert(key, value);
                Ok(all)
            },
        ),
        _ => mapping(value)?.into_iter().map(of_mapping).collect(),
    }
}

/// The items of a list, or none for anything else.
fn items(value: &Value) -> impl Iterator<Item = &Value> {
    value.as_array().into_iter().flatten()
}
