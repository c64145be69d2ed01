//! The options of `docker network create`.

use std::collections::BTreeMap;

use anyhow::{Context, Result, bail};
use overlay_core::model::{INGRESS_LABEL, Ingress, MTU_LABEL, Multicast, Network, Vni};
use overlay_core::policy::DefaultAction;
use serde_json::{Value, json};

use crate::wire::{GENERIC, INTERNAL, NetworkRequest};
use crate::{
    DEFAULT_OPTION, ENCRYPTED_OPTION, EVERYWHERE_OPTION, FOLLOWS, IPV6_OPTION, MULTICAST_OPTION,
    NETWORK_OPTION, VNI_OPTION, client,
};

/// The option of an endpoint for Compose's `interface_name`.
pub(crate) const IFNAME_OPTION: &str = "com.docker.network.endpoint.ifname";
/// The prefix of Docker's own options.
const DOCKER_PREFIX: &str = "com.docker.network.";
/// As for Docker's overlay driver, this is the MTU of the underlay.
const MTU_OPTION: &str = "com.docker.network.driver.mtu";
const VXLAN_OVERHEAD: u32 = 50;
/// With Docker's overlay driver, tasks then have their VIP as an address.
const DSR_OPTION: &str = "dsr";
/// Options that Swarm adds by itself.
const AUTOMATIC: [&str; 2] = [
    "com.docker.network.enable_ipv4",
    "com.docker.network.enable_ipv6",
];

/// Swarm adds this option to the networks of Docker's driver.
pub const DOCKERS_VNI_OPTION: &str = "com.docker.network.driver.overlay.vxlanid_list";

/// Whether a network may have an option that its user hasn't given.
pub fn is_automatic(key: &str) -> bool {
    key == DOCKERS_VNI_OPTION || AUTOMATIC.contains(&key)
}

/// The options of a new network.
#[derive(Default)]
pub struct Wanted {
    /// The network's name in the cluster.
    pub name: Option<String>,
    /// Its VNI, if the user has chosen one.
    pub vni: Option<Vni>,
    /// Whether every host's Docker gets it.
    pub everywhere: bool,
    /// An agent has created it in Docker, because every host has it.
    pub follows: bool,
    /// Whether it has no egress.
    pub internal: bool,
    /// Whether its traffic is encrypted.
    pub encrypted: bool,
    /// Whether it must have IPv6.
    pub ipv6: bool,
    /// How it handles broadcast and multicast.
    pub multicast: Option<Multicast>,
    /// Who serves the published ports. Only Swarm's networks have any.
    pub ingress: Option<Ingress>,
    /// What happens to traffic that no policy matches.
    pub policy_default: DefaultAction,
    /// The labels that carry options to all hosts.
    pub labels: BTreeMap<String, String>,
    /// Those of Docker's own options that this driver doesn't have.
    unsupported: Vec<String>,
}

/// Parses a request as far as possible without the agent.
pub fn understand(ask: &NetworkRequest) {
    if let Some(options) = &ask.options {
        let _ = Wanted::parse(options);
    }
}

impl Wanted {
    /// Parses the options of a network that Docker has.
    ///
    /// # Errors
    /// Names the first option that is invalid.
    pub fn of(network: &client::Network) -> Result<Wanted> {
        Wanted::parse(&[(GENERIC.to_owned(), json!(network.options))].into())
    }

    /// Parses the options of a request from Docker.
    ///
    /// # Errors
    /// Names the first option that is invalid.
    pub fn parse(options: &BTreeMap<String, Value>) -> Result<Wanted> {
        let internal = options.get(INTERNAL).map(|value| flag(INTERNAL, value));
        let mut wanted = Wanted {
            internal: internal.transpose()?.unwrap_or(false),
            ..Wanted::default()
        };
        let generic = options.get(GENERIC).and_then(Value::as_object);
        for (key, value) in generic.into_iter().flatten() {
            let text = value.as_str().unwrap_or_default();
            match key.as_str() {
                NETWORK_OPTION => wanted.name = Some(text.to_owned()),
                EVERYWHERE_OPTION if text == FOLLOWS => wanted.follows = true,
                EVERYWHERE_OPTION => wanted.everywhere = flag(key, value)?,
                VNI_OPTION => {
                    let number: u32 = text.parse().with_context(|| format!("-o {key}={text}"))?;
                    wanted.vni = Some(number.try_into()?);
                }
                // Docker's own overlay driver has the same option.
                ENCRYPTED_OPTION => wanted.encrypted = flag(key, value)?,
                IPV6_OPTION => wanted.ipv6 = flag(key, value)?,
                MULTICAST_OPTION => {
                    let mode = Multicast::named(text);
                    let mode = mode.with_context(|| {
                        format!("-o {key}={text}: expected snoop, flood or off")
                    })?;
                    wanted.multicast = Some(mode);
                }
                DEFAULT_OPTION => {
                    let expected = || format!("-o {key}={text}: expected allow, audit or deny");
                    wanted.policy_default = DefaultAction::named(text).with_context(expected)?;
                }
                INGRESS_LABEL => {
                    let expected = || format!("-o {key}={text}: expected overlay-dp or docker");
                    wanted.ingress = Some(Ingress::named(text).with_context(expected)?);
                }
                _ if key.starts_with("overlay-dp.") => bail!(
                    "unknown option -o {key}: use {NETWORK_OPTION}, {EVERYWHERE_OPTION}, \
                     {VNI_OPTION}, {MULTICAST_OPTION}, {INGRESS_LABEL}, {DEFAULT_OPTION}, \
                     {IPV6_OPTION} or {ENCRYPTED_OPTION}"
                ),
                MTU_OPTION => match text.parse::<u32>() {
                    Ok(0) => {}
                    Ok(mtu @ 576..) => {
                        wanted
                            .labels
                            .insert(MTU_LABEL.to_owned(), (mtu - VXLAN_OVERHEAD).to_string());
                    }
                    _ => wanted.unsupported.push(format!("{key}={text}")),
                },
                DSR_OPTION => wanted.unsupported.push(key.to_owned()),
                key if key.starts_with(DOCKER_PREFIX) && !AUTOMATIC.contains(&key) => {
                    wanted.unsupported.push(key.to_owned())
                }
                _ => {}
            }
        }
        Ok(wanted)
    }

    /// Describes the options that have no effect on the cluster's network.
    pub fn warnings(&self, network: &Network) -> Vec<String> {
        let unsupported = self.unsupported.iter().map(|it| (it.as_str(), "omit it"));
        let lacks_mtu = self
            .labels
            .get(MTU_LABEL)
            .is_some_and(|it| network.labels.get(MTU_LABEL) != Some(it));
        let mtu = lacks_mtu.then_some((
            MTU_OPTION,
            "the cluster's network was created without this option; recreate the network to apply \
             it",
        ));
        let describe = |(option, remedy): (&str, _)| {
            format!(
                "-o {} has no effect on network '{}': {remedy}",
                option.escape_debug(),
                network.name
            )
        };
        let ingress = self.ingress.filter(|_| !network.is_swarm());
        let ingress = ingress.map(|_| (INGRESS_LABEL, "it is only for the networks of Swarm"));
        unsupported
            .chain(mtu)
            .chain(ingress)
            .map(describe)
            .collect()
    }
}

/// Parses a boolean option. One without a value is true. Anything unknown is refused, because a
/// misspelt `true` must not leave a network unencrypted.
fn flag(key: &str, value: &Value) -> Result<bool> {
    let text = value
        .as_str()
        .map_or_else(|| value.to_string(), str::to_ascii_lowercase);
    parse_bool(&text).with_context(|| format!("-o {key}={text}: expected true or false"))
}

/// Parses the value of a boolean option or label.
pub fn parse_bool(text: &str) -> Option<bool> {
    match text.to_ascii_lowercase().as_str() {
        "" | "true" | "t" | "1" | "yes" | "on" => Some(true),
        "false" | "f" | "0" | "no" | "off" | "null" => Some(false),
        _ => None,
    }
}
