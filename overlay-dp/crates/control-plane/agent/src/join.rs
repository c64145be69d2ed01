//! How a host gets into a cluster: the join command, and what `attach` makes of its options.

use std::net::IpAddr;

use anyhow::{Context as _, Result, bail};
use overlay_api::Instance;
use overlay_cluster::{Cluster, Config, Start};
use overlay_common::esp;
use overlay_core::cluster_state::ClusterState;
use overlay_core::model::{Host, NatTraversal};
use overlay_host::Uplink;
use overlay_kubernetes::join_secret;

use crate::options::Options;
use crate::udp_ports::UdpPorts;

/// The command that joins another host to the cluster of `me`.
pub fn join_command(cluster: &Cluster, me: &Host, token: &str) -> String {
    cluster.state(|state| command(state, me, token))
}

fn command(state: &ClusterState, me: &Host, token: &str) -> String {
    let (address, settings) = (address(state, me), state.nat_traversal());
    let usual_tls_port = NatTraversal::default().tls_port.unwrap_or_default();
    let tls_port = settings.and_then(|settings| settings.tls_port);
    // The gossip port may differ between hosts, but firewalls are simpler if it doesn't.
    let ports = [
        ("--data-port", me.data_port, UdpPorts::DEFAULT.data),
        ("--gossip-port", me.gossip_port, UdpPorts::DEFAULT.gossip),
        ("--esp-port", me.esp_port, esp::PORT),
        (
            "--tls-port",
            tls_port.unwrap_or(usual_tls_port),
            usual_tls_port,
        ),
    ];
    let unusual = ports.iter().filter(|(_, port, usual)| port != usual);
    let unusual: String = unusual
        .map(|(name, port, _)| format!(" {name} {port}"))
        .collect();
    format!("overlay-dp attach --join {address} --token {token}{unusual}")
}

/// The address at which hosts join this one. Includes the port if it isn't the default. A relay's
/// public address comes first, because all hosts reach it.
pub fn join_address(cluster: &Cluster, me: &Host) -> String {
    cluster.state(|state| address(state, me))
}

fn address(state: &ClusterState, me: &Host) -> String {
    let relay = state.nat_traversal().and_then(|it| it.relays.first());
    let mut managers = std::iter::once(me).chain(state.managers());
    let manager = managers.find(|host| !host.is_behind_nat()).unwrap_or(me);
    let port = manager.control_port;
    match relay.map(|relay| (relay, relay.parse())) {
        None => join_secret::address(manager.vtep, port),
        Some((_, Ok(ip))) => join_secret::address(ip, port),
        Some((name, Err(_))) if port == overlay_cluster::CONTROL_PORT => name.clone(),
        Some((name, Err(_))) => format!("{name}:{port}"),
    }
}

/// The address to join, without the quotes, URL scheme and slashes that people paste with it.
pub fn address_of(join: &str) -> &str {
    let join = join.trim().trim_matches(['"', '\'']);
    let join = join.split_once("://").map_or(join, |(_, rest)| rest);
    join.trim_end_matches('/').trim()
}

/// The address of `ADDRESS`, `ADDRESS:PORT` or `[ADDRESS]:PORT`. Returns `None` if it is a name.
pub fn literal(join: &str) -> Option<IpAddr> {
    Some(overlay_cluster::literal(address_of(join))?.ip())
}

/// This host as the cluster is to know it.
pub fn cluster_config(options: &Options, uplink: &Uplink) -> Config {
    Config {
        data_port: options.data_port,
        esp_port: options.esp_port,
        control_port: options.control_port,
        gossip_port: options.gossip_port,
        local: uplink.addr,
        path_port: options.path_port,
        tls_port: options.tls_port,
        ..Config::new(
            options.instance.cluster_dir(),
            &options.host_name,
            uplink.advertised(),
        )
    }
}

/// Decides whether to create, join, restore or resume a cluster.
pub fn choose_start(options: &Options) -> Result<Start> {
    let dir = options.instance.cluster_dir();
    // If only the clock is wrong, the join fails until it is set, and pods go on meanwhile.
    if options.join_secret.is_some() && overlay_cluster::forget_if_expired(&dir)? {
        tracing::warn!("by this host's clock, its certificate has expired: joining again");
    }
    let stored = overlay_cluster::stored(&dir)?;
    // A restore takes effect when the state file appears. `cluster restore` refuses a member, so a
    // backup beside that file has been restored already.
    if stored.is_none()
        && let Some(backup) = read_if_there(&options.instance.restore_file())?
    {
        return Ok(Start::Restore(backup));
    }
    if options.join_secret.is_some() {
        return Ok(match stored {
            Some(_) => Start::Resume,
            None => Start::New,
        });
    }
    let join = options.join.as_deref().map(address_of);
    match (stored, &join, &options.token) {
        (None, None, None) => Ok(Start::New),
        (None, None, Some(_)) => bail!(
            "there is a join token, and no host to join: add --join ADDRESS, or omit the token to create a new \
             cluster"
        ),
        (None, Some(addr), Some(token)) => Ok(Start::Join {
            addr: (*addr).to_owned(),
            token: token.clone(),
        }),
        (Some(_), None, _) => Ok(Start::Resume),
        (Some(_), Some(addr), Some(token)) => Ok(Start::Rejoin {
            addr: (*addr).to_owned(),
            token: token.clone(),
        }),
        (Some(_), Some(addr), None) => Ok(Start::ResumeAt((*addr).to_owned())),
        (None, Some(_), None) => {
            bail!("--join needs --token: 'overlay-dp token show' on a manager prints both")
        }
    }
}

/// Removes the backup that this host was restored from, if there is one.
pub fn remove_restore_file(instance: &Instance) -> Result<()> {
    let path = instance.restore_file();
    match std::fs::remove_file(&path) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(()),
        removed => removed.with_context(|| format!("can't remove {}", path.display())),
    }
}

fn read_if_there(path: &std::path::Path) -> Result<Option<Vec<u8>>> {
    match std::fs::read(path) {
        Ok(bytes) => Ok(Some(bytes)),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error).with_context(|| format!("can't read {}", path.display())),
    }
}

#[cfg(test)]
mod tests {
    use overlay_core::model::HostId;

    use super::*;

    #[test]
    fn the_join_command_has_the_ports_that_are_not_the_usual_ones() {
        let me = |data_port, esp_port, control_port| Host {
            id: HostId(1),
            name: "host1".to_owned(),
            vtep: [172, 31, 1, 5].into(),
            data_port,
            esp_port,
            control_port,
            gossip_port: 7946,
            manager: true,
        };
        let join_command = |me, token| command(&ClusterState::default(), &me, token);
        let command = |rest: &str| format!("overlay-dp attach --join 172.31.1.5{rest}");
        for (me, wanted) in [
            (me(4789, 4500, 2377), " --token T"),
            (me(4790, 4500, 2377), " --token T --data-port 4790"),
            (me(4789, 4501, 2378), ":2378 --token T --esp-port 4501"),
            (
                me(4790, 4501, 2377),
                " --token T --data-port 4790 --esp-port 4501",
            ),
        ] {
            assert_eq!(join_command(me, "T"), command(wanted));
        }
        let beside_swarm = Host {
            gossip_port: 7947,
            ..me(4790, 4500, 2377)
        };
        let wanted = command(" --token T --data-port 4790 --gossip-port 7947");
        assert_eq!(join_command(beside_swarm, "T"), wanted);
    }
}
