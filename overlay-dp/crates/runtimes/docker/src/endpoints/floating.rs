//! Floating addresses of Docker's containers. They are set with `docker network connect
//! --driver-opt overlay-dp.allow-ip=10.0.0.200` or `docker run --network
//! name=uber-net,driver-opt=overlay-dp.allow-ip=10.0.0.200`.

use anyhow::{Result, anyhow};
use overlay_core::model::AllowedIp;

use crate::endpoints::Endpoints;
use crate::records::DockerEndpoint;
use crate::wire::EndpointRequest;

/// The floating addresses and prefixes that a container may use, separated by commas or spaces.
pub const ALLOW_IP_OPTION: &str = "overlay-dp.allow-ip";

/// Parses the option of a new endpoint.
pub(crate) fn allowed(ask: &EndpointRequest) -> Result<Vec<AllowedIp>> {
    let options = ask.options.as_ref();
    let text = options.and_then(|options| options.get(ALLOW_IP_OPTION)?.as_str());
    let ips = text.unwrap_or_default().split([',', ' ']);
    let ips = ips.filter(|ip| !ip.is_empty());
    let parse = |ip: &str| {
        ip.parse()
            .map_err(|error| anyhow!("{ALLOW_IP_OPTION}: {error}"))
    };
    ips.map(parse).collect()
}

impl Endpoints {
    /// Releases the floating addresses of an endpoint that is gone.
    pub(crate) async fn free_floating(&self, endpoint: &DockerEndpoint) {
        if !endpoint.allow_ips.is_empty()
            && let Ok(network) = self.network_of(&endpoint.network).await
        {
            let addresses = &self.agent.addresses;
            addresses.free_floating(network.vni, &endpoint.allow_ips);
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::Value;

    use super::*;

    #[test]
    fn one_or_several_are_allowed() {
        let of = |option: Value| {
            let ask = serde_json::json!({"Options": {ALLOW_IP_OPTION: option}});
            allowed(&serde_json::from_value(ask).unwrap())
        };
        let ips =
            ["10.0.0.200", "fd00::c8", "0.0.0.0/0"].map(|ip| ip.parse::<AllowedIp>().unwrap());
        assert_eq!(of("10.0.0.200".into()).unwrap(), ips[..1]);
        assert_eq!(of("10.0.0.200, fd00::c8 0.0.0.0/0".into()).unwrap(), ips);
        assert!(of(Value::Null).unwrap().is_empty());
        assert!(of("lb".into()).is_err());
    }
}
