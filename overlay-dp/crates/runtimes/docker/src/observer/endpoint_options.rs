//! Reads the options of a container's endpoint that Docker doesn't pass to a plugin, or doesn't let it honour.

use std::collections::BTreeMap;

use overlay_core::model::check_name;

use crate::client::InNetwork;
use crate::endpoints::floating::ALLOW_IP_OPTION;
use crate::options::IFNAME_OPTION;

/// The endpoint's aliases, followed by the other names that Docker's resolver has for it.
pub fn aliases(endpoint: &InNetwork) -> Vec<String> {
    let implied = endpoint
        .dns_names
        .iter()
        .flatten()
        .filter(|name| check_name(name).is_ok());
    endpoint.aliases.iter().chain(implied).cloned().collect()
}

/// The linked containers, by their aliases in lower case.
pub fn links(endpoint: &InNetwork) -> BTreeMap<String, String> {
    let parse = |link: &String| {
        // Docker also accepts its own notation, `/NAME:/CONTAINER/ALIAS`.
        let (name, alias) = link.split_once(':')?;
        Some((
            alias.rsplit('/').next()?.to_ascii_lowercase(),
            name.trim_start_matches('/').to_owned(),
        ))
    };
    endpoint.links.iter().filter_map(parse).collect()
}

/// Describes the options that have no effect with this `release` of Docker, each with a remedy.
pub fn ignored(endpoint: &InNetwork, release: Option<(u32, u32)>) -> Vec<String> {
    let mut all = Vec::new();
    for key in endpoint.driver_opts.keys() {
        if key == IFNAME_OPTION && release < Some((29, 8)) {
            all.push(format!(
                "interface_name ({key}) has no effect, because Docker before 29.8 lets no plugin \
                 name an interface: upgrade Docker, or find the interface by its address"
            ));
        } else if key.starts_with("overlay-dp.") && key != ALLOW_IP_OPTION {
            all.push(format!(
                "driver option {} has no effect: an endpoint only has {ALLOW_IP_OPTION}",
                key.escape_debug()
            ));
        }
    }
    if !endpoint.requested.link_local_ips.is_empty() {
        all.push(format!(
            "--link-local-ip has no effect, because the network drops packets from such an \
             address: use one of the subnet, with the driver option {ALLOW_IP_OPTION}"
        ));
    }
    all
}
