//! The plugin protocol of netavark, podman's network stack, version 1.0.0:
//! <https://github.com/containers/netavark/blob/main/plugin-API.md>.

mod resolvers;
mod routes;

use std::collections::BTreeMap;
use std::io::Read as _;
use std::net::IpAddr;
use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::{Context, Result, anyhow, bail};
use ipnetwork::IpNetwork;
use overlay_api::attachments::{NETAVARK, redirect_table};
use overlay_api::client::agent_runs;
use overlay_api::{Attachment, AttachmentRef, ContainerAdd, Instance, NetnsSpec, NetworkInfo};
use overlay_core::model::{AllowedIp, MacAddr, Name, is_same_name};
use overlay_host::{Netns, NetnsRef};
use overlay_netfilter::nftables::Nftables;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::network::{Make, find_or_make, gateways, on_link};
use super::ports::{PortMapping, attach, detach, published};
use super::{block_on, offline};
use crate::render::families;
use routes::Route;

const API_VERSION: &str = "1.0.0";
/// The maximum size of a request, in bytes.
const INPUT_LIMIT: u64 = 16 << 20;
/// The options of `podman network create --opt`.
const OPTIONS: [&str; 3] = ["network", "instance", "socket"];
/// The option of `podman run --network NAME:…` with floating addresses and prefixes, separated by spaces.
const ALLOW_IP_OPTION: &str = "allow-ip";
/// Where a network's `ipam_options` keep an `--ipam-driver` that was replaced.
const IGNORED_IPAM: &str = "ignored_driver";

/// What netavark asks for.
#[derive(Debug, PartialEq, Eq)]
pub enum Call {
    /// Complete the description of a new network, and create it in the cluster if it doesn't exist.
    Create,
    /// Attach the container with this network namespace.
    Setup(PathBuf),
    /// Detach the container with this network namespace.
    Teardown(PathBuf),
    /// Print the version of the protocol.
    Info,
}

impl Call {
    /// Parses the arguments; `None` if they are not netavark's.
    pub fn parse(words: &[&str]) -> Option<Call> {
        match words {
            ["create"] => Some(Call::Create),
            ["info"] => Some(Call::Info),
            ["setup", netns] => Some(Call::Setup(PathBuf::from(netns))),
            ["teardown", netns] => Some(Call::Teardown(PathBuf::from(netns))),
            _ => None,
        }
    }
}

/// Handles one call, and prints the result or the error.
pub fn main(call: Call) -> ExitCode {
    match block_on(answer(call)) {
        Ok(None) => ExitCode::SUCCESS,
        Ok(Some(answer)) => {
            println!("{answer}");
            ExitCode::SUCCESS
        }
        Err(error) => {
            println!("{}", json!({ "error": format!("{error:#}") }));
            ExitCode::FAILURE
        }
    }
}

async fn answer(call: Call) -> Result<Option<Value>> {
    match call {
        Call::Info => Ok(Some(json!({
            "version": env!("CARGO_PKG_VERSION"),
            "api_version": API_VERSION,
        }))),
        Call::Create => create(read()?).await.map(Some),
        Call::Setup(netns) => setup(netns, read()?).await.map(Some),
        Call::Teardown(netns) => teardown(netns, read()?).await.map(|()| None),
    }
}

fn read<T: DeserializeOwned>() -> Result<T> {
    let mut text = String::new();
    std::io::stdin()
        .take(INPUT_LIMIT)
        .read_to_string(&mut text)
        .context("can't read netavark's request")?;
    serde_json::from_str(&text).context("netavark's request is invalid")
}

/// Parses a request as far as possible without the agent.
pub(super) fn understand(text: &[u8]) {
    if let Ok(network) = serde_json::from_slice::<Network>(text) {
        let _ = network.make();
    }
    if let Ok(exec) = serde_json::from_slice::<Exec>(text) {
        let mappings = exec.port_mappings.as_deref().unwrap_or_default();
        let _ = (super::ports::published(mappings), exec.reference());
    }
}

/// A network, as podman stores it.
#[derive(Debug, Deserialize)]
struct Network {
    name: String,
    subnets: Option<Vec<Subnet>>,
    #[serde(default)]
    ipv6_enabled: bool,
    #[serde(default)]
    internal: bool,
    options: Option<BTreeMap<String, String>>,
    ipam_options: Option<BTreeMap<String, String>>,
    network_interface: Option<String>,
    network_dns_servers: Option<Vec<IpAddr>>,
    routes: Option<Vec<Route>>,
}

#[derive(Debug, Deserialize)]
struct Subnet {
    subnet: IpNetwork,
    gateway: Option<IpAddr>,
    lease_range: Option<Value>,
}

impl Network {
    fn option(&self, name: &str) -> Option<&str> {
        self.options.as_ref()?.get(name).map(String::as_str)
    }

    fn ipam_option(&self, name: &str) -> Option<&str> {
        self.ipam_options.as_ref()?.get(name).map(String::as_str)
    }

    /// The name of the cluster's network.
    fn ours(&self) -> Result<Name> {
        Ok(self.option("network").unwrap_or(&self.name).parse()?)
    }

    /// The agent's instance and socket.
    fn instance(&self) -> Result<Instance> {
        let fallback = std::env::var("OVERLAY_DP_INSTANCE").ok();
        let name = self.option("instance").map(str::to_owned).or(fallback);
        let instance = Instance::new(name.as_deref().unwrap_or("default"))?.used_by("netavark");
        Ok(match self.option("socket") {
            Some(socket) => instance.at(PathBuf::from(socket)),
            None => instance,
        })
    }

    /// How to create the cluster's network if it doesn't exist.
    fn make(&self) -> Result<Make> {
        let mut make = Make {
            create: true,
            ipv6: self.ipv6_enabled,
            internal: self.internal,
            ..Make::default()
        };
        match self.subnets.as_deref().unwrap_or_default() {
            [] => {}
            [one] => {
                if one.lease_range.is_some() {
                    bail!(
                        "--ip-range is not supported here: use 'overlay-dp network create \
                         --ip-range' first"
                    );
                }
                // podman also sets this for an IPv6 subnet, which needs no second one.
                make.ipv6 &= one.subnet.is_ipv4();
                make.subnet = Some(one.subnet);
                make.gateway = one.gateway;
            }
            _ => bail!(
                "only one --subnet is supported here: use 'overlay-dp network create' for \
                        more"
            ),
        }
        Ok(make)
    }
}

async fn create(mut described: Value) -> Result<Value> {
    let network: Network =
        serde_json::from_value(described.clone()).context("the network is invalid")?;
    let mut options = network.options.iter().flatten().map(|(name, _)| name);
    if let Some(name) = options.find(|name| !OPTIONS.contains(&name.as_str())) {
        bail!("unknown option '{name}': use {}", OPTIONS.join(", "));
    }
    let make = network.make()?;
    let ours = find_or_make(&network.instance()?, &network.ours()?, &make).await?;
    let wanted = network.subnets.iter().flatten().map(|wanted| wanted.subnet);
    let known = |wanted: &IpNetwork| families(&ours).any(|(subnet, _)| subnet == *wanted);
    if let Some(other) = wanted.into_iter().find(|wanted| !known(wanted)) {
        bail!(
            "network '{}' has subnet {}, not {other}: omit --subnet",
            ours.name,
            ours.subnet
        );
    }
    if let Some(other) = make
        .gateway
        .filter(|ip| gateways(&ours).all(|it| it != *ip))
    {
        bail!(
            "the gateway of '{}' is not {other}: omit --gateway",
            ours.name
        );
    }
    if make.ipv6 && !subnets_have_ipv6(&ours) {
        bail!("network '{}' has no IPv6: omit --ipv6", ours.name);
    }
    let subnets: Vec<Value> = families(&ours)
        .map(|(subnet, gateway)| json!({ "subnet": subnet, "gateway": gateway }))
        .collect();
    described["subnets"] = subnets.into();
    described["ipv6_enabled"] = subnets_have_ipv6(&ours).into();
    // The agent assigns the addresses. It also answers DNS queries: podman starts no DNS server for
    // a plugin's network.
    described["ipam_options"] = json!({ "driver": "none" });
    if let Some(driver) = network
        .ipam_option("driver")
        .filter(|driver| !["", "host-local"].contains(driver))
    {
        described["ipam_options"][IGNORED_IPAM] = driver.into();
    }
    Ok(described)
}

fn subnets_have_ipv6(network: &NetworkInfo) -> bool {
    families(network).any(|(subnet, _)| subnet.is_ipv6())
}

/// The request of `setup` and `teardown`.
#[derive(Debug, Deserialize)]
struct Exec {
    container_name: String,
    container_id: String,
    port_mappings: Option<Vec<PortMapping>>,
    network: Network,
    network_options: NetworkOptions,
}

#[derive(Debug, Deserialize)]
struct NetworkOptions {
    aliases: Option<Vec<String>>,
    interface_name: String,
    static_ips: Option<Vec<IpAddr>>,
    static_mac: Option<MacAddr>,
    options: Option<BTreeMap<String, String>>,
}

impl Exec {
    /// Describes the options that have no effect. They don't stop a container.
    fn ignored_options(&self, ours: &NetworkInfo) -> Vec<String> {
        let network = &self.network;
        let interface = network.network_interface.as_deref().unwrap_or_default();
        // podman passes `dns_enabled: false` to every plugin, so `--disable-dns` is invisible.
        let of_network = [
            (!interface.is_empty(), "--interface-name"),
            (network.ipam_option(IGNORED_IPAM).is_some(), "--ipam-driver"),
        ];
        let mut ignored = Vec::new();
        for (_, name) in of_network.iter().filter(|(is_given, _)| *is_given) {
            ignored.push(format!("has the option {name}, which has no effect"));
        }
        let of_container = self.network_options.options.iter().flat_map(BTreeMap::keys);
        for name in of_container.filter(|name| *name != ALLOW_IP_OPTION) {
            ignored.push(format!(
                "got the option {}, which has no effect, from the container {}",
                name.escape_debug(),
                self.container_name.escape_debug()
            ));
        }
        let routes = network.routes.iter().flatten();
        ignored.extend(routes.filter_map(|route| route.problem(ours)));
        ignored
    }

    fn allowed_ips(&self) -> Result<Vec<AllowedIp>> {
        let list = self
            .network_options
            .options
            .iter()
            .filter_map(|options| options.get(ALLOW_IP_OPTION));
        let parse = |ip: &str| {
            ip.parse()
                .map_err(|error| anyhow!("{ALLOW_IP_OPTION}: {error}"))
        };
        list.flat_map(|list| list.split_whitespace())
            .map(parse)
            .collect()
    }

    fn resolvers_file(&self, instance: &Instance) -> Option<PathBuf> {
        self.reference()
            .attachment
            .resolvers_file(instance, &self.network_options.interface_name)
    }

    fn reference(&self) -> AttachmentRef {
        AttachmentRef {
            attachment: Attachment {
                owner: format!("{NETAVARK}{}", self.network.name),
                id: self.container_id.clone(),
            },
            ifname: Some(self.network_options.interface_name.clone()),
        }
    }
}

async fn setup(netns: PathBuf, exec: Exec) -> Result<Value> {
    let instance = exec.network.instance()?;
    let network = find_or_make(&instance, &exec.network.ours()?, &Make::default()).await?;
    let options = &exec.network_options;
    let mut aliases = options.aliases.clone().unwrap_or_default();
    aliases.retain(|alias| !is_same_name(alias, &exec.container_name));
    let ips = options.static_ips.clone().unwrap_or_default();
    let (allow_ips, allow_prefixes) = AllowedIp::split(&exec.allowed_ips()?);
    let request = ContainerAdd {
        name: Some(exec.container_name.clone()),
        network: network.name.clone(),
        netns: NetnsSpec::Path(netns.clone()),
        aliases,
        service: None,
        resolv_conf: false,
        ip: ips.first().copied(),
        mac: options.static_mac,
        ifname: options.interface_name.clone(),
        attachment: Some(exec.reference().attachment),
        publish: published(exec.port_mappings.as_deref().unwrap_or_default())
            .map_err(|error| anyhow!("{error}"))?,
        limit: None,
        ingress_limit: None,
        allow_ips,
        allow_prefixes,
        pod: None,
        config_differences: exec.ignored_options(&network),
        runtime_binds_ports: true,
    };
    let added = attach(&instance, request).await?;
    let configure = async {
        if let Some(ip) = ips.iter().find(|ip| !added.ips.contains(ip)) {
            bail!("{ip} can't be given together with {}", ips[0]);
        }
        for route in exec.network.routes.iter().flatten() {
            route.add(&network, &netns, &added.ips).await?;
        }
        if let Some(path) = exec.resolvers_file(&instance) {
            let servers = exec
                .network
                .network_dns_servers
                .as_deref()
                .unwrap_or_default();
            resolvers::record(&path, &exec.container_id, servers)
                .with_context(|| format!("can't write {}", path.display()))?;
        }
        Ok(())
    };
    if let Err(error) = configure.await {
        detach(&instance, &exec.reference()).await?;
        return Err(error);
    }
    let on_link = added.ips.iter().filter_map(|ip| on_link(&network, *ip));
    let subnets: Vec<Value> = on_link
        .map(|(address, gateway)| json!({ "ipnet": address, "gateway": gateway }))
        .collect();
    let dns: Vec<IpAddr> = gateways(&network).take(1).collect();
    let mut interfaces = BTreeMap::new();
    let interface = json!({ "mac_address": added.mac, "subnets": subnets });
    interfaces.insert(options.interface_name.clone(), interface);
    Ok(json!({
        "dns_search_domains": network.search,
        "dns_server_ips": dns,
        "interfaces": interfaces,
    }))
}

async fn teardown(netns: PathBuf, exec: Exec) -> Result<()> {
    let instance = exec.network.instance()?;
    if let Some(path) = exec.resolvers_file(&instance) {
        let _ = std::fs::remove_file(path);
    }
    if agent_runs(&instance).await {
        return detach(&instance, &exec.reference()).await;
    }
    let ifname = &exec.network_options.interface_name;
    if let Ok(inside) = Netns::open(&NetnsRef::Path(netns.clone())) {
        // Only a container that is also on a bridge has this table.
        let _ = inside.run(|| Nftables::open()?.remove(&redirect_table(ifname)));
    }
    Ok(offline::detach(&instance, &netns, ifname).await?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn its_verbs_are_none_of_the_command_lines() {
        assert_eq!(Call::parse(&["info"]), Some(Call::Info));
        let setup = Call::parse(&["setup", "/run/netns/x"]);
        assert_eq!(setup, Some(Call::Setup("/run/netns/x".into())));
        for other in [&["status"][..], &["setup"], &["create", "n"], &[]] {
            assert_eq!(Call::parse(other), None);
        }
        let command = <crate::args::Cli as clap::CommandFactory>::command();
        for verb in ["create", "setup", "teardown", "info"] {
            assert!(command.find_subcommand(verb).is_none(), "{verb}");
        }
    }

    #[test]
    fn ipv6_is_added_to_an_ipv4_subnet() {
        for (subnet, is_added) in [("10.9.0.0/24", true), ("fd00:9::/64", false)] {
            let subnets = json!([{ "subnet": subnet }]);
            let network = json!({ "name": "n", "ipv6_enabled": true, "subnets": subnets });
            let network: Network = serde_json::from_value(network).unwrap();
            assert_eq!(network.make().unwrap().ipv6, is_added, "{subnet}");
        }
    }
}
