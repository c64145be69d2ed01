//! Reads the parts of stack and Compose files that concern overlay-dp.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{self, Read};
use std::net::IpAddr;
use std::path::Path;

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use overlay_core::policy::labels::{PREFIX, qualified};
use overlay_core::policy::{PolicyProtocol, PortRange};
use serde_json::{Value, json};

use overlay_docker::GENERIC;
use overlay_docker::client::items;
use overlay_docker::options::{Wanted, parse_bool};

/// The maximum size of a file in bytes, also with its anchors expanded.
const MAX_SIZE: usize = 4 << 20;
/// Real files have fewer than ten levels.
const MAX_DEPTH: usize = 32;
/// The report has a line for each pair of services.
const MAX_SERVICES: usize = 500;

/// The remedy for what only Compose resolves.
const USE_COMPOSE: &str = "run 'docker compose config | overlay-dp stack check -c -'";

/// The merged files.
#[derive(Default)]
pub struct Stack {
    pub name: Option<String>,
    pub services: BTreeMap<String, Service>,
    pub networks: BTreeMap<String, Network>,
    /// The names of all of Swarm's services, if the check runs on a manager.
    pub swarm_services: Option<Vec<String>>,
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
    pub ports: Vec<(PolicyProtocol, PortRange)>,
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
}

/// Reads a file, or standard input for `-`.
pub fn read(path: &Path) -> Result<Value> {
    if path == Path::new("-") {
        parse(io::stdin())
    } else {
        parse(File::open(path)?)
    }
}

/// Parses YAML in UTF-8 or UTF-16.
pub fn parse(input: impl Read) -> Result<Value> {
    let mut bytes = Vec::new();
    input.take(MAX_SIZE as u64 + 1).read_to_end(&mut bytes)?;
    ensure!(
        bytes.len() <= MAX_SIZE,
        "the file has more than {} MiB, which is too large for a stack file",
        MAX_SIZE >> 20
    );
    let options = serde_saphyr::options! {
        budget: serde_saphyr::budget! { max_depth: MAX_DEPTH, max_total_scalar_bytes: MAX_SIZE, max_nodes: 100_000, enforce_alias_anchor_ratio: false },
        strict_booleans: true,
        with_snippet: false,
        reject_unsupported_tags: true,
        non_finite_float_policy: serde_saphyr::NonFiniteFloatPolicy::AsString,
    };
    serde_saphyr::from_reader_with_options(&bytes[..], options).map_err(|error| match error {
        serde_saphyr::Error::UnsupportedTag { .. } => {
            anyhow!("tags such as !reset and !override are not supported: {USE_COMPOSE}")
        }
        _ => anyhow!(
            "the YAML is invalid, too large or too deeply nested: {}",
            error.render_with_formatter(&serde_saphyr::UserMessageFormatter)
        ),
    })
}

impl Stack {
    /// Later files add to earlier ones, as with Docker.
    pub fn merge(files: Vec<Value>, name: Option<String>) -> Result<Stack> {
        let mut stack = Stack::default();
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
                    .merge(value)
                    .with_context(|| format!("service {key}"))?;
            }
            for (key, value) in mapping(&file["networks"]).context("networks")? {
                stack
                    .networks
                    .entry(key.clone())
                    .or_default()
                    .merge(value)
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

    /// Its name, or a placeholder.
    pub fn prefix(&self) -> &str {
        self.name.as_deref().unwrap_or("STACK")
    }
}

impl Service {
    fn merge(&mut self, value: &Value) -> Result<()> {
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
        self.ports
            .extend(items(&value["ports"]).filter_map(published_port));
        Ok(())
    }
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

    /// Parses its options as the plugin does.
    pub(super) fn wanted(&self) -> Result<Wanted> {
        Wanted::parse(&[(GENERIC.to_owned(), json!(self.options))].into())
    }

    fn merge(&mut self, value: &Value) -> Result<()> {
        mapping(value)?;
        let flag = |key| scalar(&value[key]).and_then(|text| parse_bool(&text));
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
        Ok(())
    }
}

fn update(field: &mut Option<String>, value: &Value) {
    *field = scalar(value).or(field.take());
}

fn scalar(value: &Value) -> Option<String> {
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

/// Reads the short or the long form of an entry in `ports`.
fn published_port(value: &Value) -> Option<(PolicyProtocol, PortRange)> {
    let text = scalar(value).or_else(|| scalar(&value["target"]))?;
    let (ports, protocol) = text
        .split_once('/')
        .unwrap_or((&text, value["protocol"].as_str().unwrap_or("tcp")));
    Some((
        protocol.parse().ok()?,
        ports.rsplit(':').next()?.parse().ok()?,
    ))
}
