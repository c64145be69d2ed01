//! Chooses the port to publish. It takes that port on all nodes, even from their own programs.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use anyhow::{Context as _, Result, bail};

use super::services::Deployer;
use crate::traffic::Role;

/// The ports that Swarm gives to services which name none.
const AUTOMATIC: RangeInclusive<u16> = 30_000..=32_767;

/// Returns the `wanted` port unless it is in use, or by default a free one.
pub async fn choose(deployer: &Deployer<'_>, wanted: Option<u16>) -> Result<u16> {
    let (all, mut users) = (deployer.client.nodes().await?, BTreeMap::new());
    let nodes = Vec::from_iter(
        all.iter()
            .filter(|node| node.is_linux && node.is_ready && node.is_active),
    );
    let listed = deployer
        .run::<Vec<u16>>("ports", Role::Listeners, &["host"], &nodes)
        .await?;
    for (node, ports) in nodes.iter().zip(listed) {
        let ports = match ports {
            // The test itself reports that node, and Swarm could give an automatic port to any service.
            Err(_) if wanted.is_none() => continue,
            ports => ports
                .with_context(|| format!("can't check that --port is free on {}", node.name))?,
        };
        users.extend(
            ports
                .into_iter()
                .map(|port| (port.into(), format!("a program on {}", node.name))),
        );
    }
    for service in deployer.client.services(&[]).await? {
        let ports = service
            .endpoint
            .ports
            .iter()
            .filter(|port| port.protocol == "tcp");
        users.extend(ports.map(|port| {
            (
                port.published_port,
                format!("the service {}", service.spec.name),
            )
        }));
    }
    let user_of = |port: u16| users.get(&u32::from(port));
    if let Some(user) = wanted.and_then(user_of) {
        bail!("{user} uses that port: choose another --port");
    }
    wanted
        .or_else(|| AUTOMATIC.into_iter().find(|port| user_of(*port).is_none()))
        .context("no port is free: choose one with --port")
}
