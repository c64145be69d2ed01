//! What a running agent has measured on the paths to other hosts. Containers' traffic survives these
//! faults, so `verify` doesn't report them.

use anyhow::Result;
use hyper::Method;
use overlay_api::admin::HostDetail;
use overlay_api::client::call;
use overlay_api::doctor::{Check, Level};
use overlay_api::{DataPath, Instance, Status, VtepInfo};

const SUBJECT: &str = "hosts";

/// Warns of hosts that only answer on the data path, and of paths with a small MTU.
pub async fn peers(instance: &Instance) -> Vec<Check> {
    let found = find(instance)
        .await
        .unwrap_or_else(|error| vec![format!("not checked: {error:#}")]);
    found
        .into_iter()
        .map(|text| Check::new(SUBJECT, Level::Warning, text))
        .collect()
}

async fn find(instance: &Instance) -> Result<Vec<String>> {
    let Status { uplink, .. } = call::<(), _>(instance, Method::GET, "/v1/status", None).await?;
    let vteps: Vec<VtepInfo> = call::<(), _>(instance, Method::GET, "/v1/vteps", None).await?;
    let mut found = Vec::new();
    // Paths through NAT have their own port and MTU.
    for vtep in vteps
        .iter()
        .filter(|vtep| vtep.path.is_none() && vtep.data_path == DataPath::Answers)
    {
        let (name, Some(id)) = (&vtep.host_name, vtep.host) else {
            continue;
        };
        if vtep.state == "down" {
            let host: HostDetail =
                call::<(), _>(instance, Method::GET, &format!("/v1/hosts/{id}"), None).await?;
            found.push(format!(
                "{name} answers on the data path, but not in gossip: start its agent, or open UDP \
                 port {} between the hosts",
                host.gossip_port
            ));
        }
        if let Some(mtu) = vtep.path_mtu.filter(|mtu| *mtu < uplink.mtu)
            && vtep.interface.as_ref() == Some(&uplink.interface)
        {
            found.push(format!(
                "the path to {name} has an MTU of {mtu}, but {} has {}: if the hosts' own \
                 connections stall, such as Swarm's, lower the interface's MTU",
                uplink.interface, uplink.mtu
            ));
        }
    }
    Ok(found)
}
