//! Examines a backup before it is restored.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use overlay_core::model::Host;
use tokio::task::JoinSet;

use super::foreign;
use crate::error::Error;
use crate::identity::token::fingerprint;
use crate::managers::backups::read_backup;
use crate::transport;

/// Maximum number of a backup's hosts that are asked for their CA. All have the same one.
const MAX_PROBES: usize = 64;

/// Describes a backup's contents in one line.
///
/// # Errors
/// Returns an error if the backup can't be restored.
pub fn describe_backup(backup: &[u8]) -> Result<String, Error> {
    let machine = read_backup(backup)?;
    let state = machine.state();
    let (hosts, networks) = (state.hosts().count(), state.networks().count());
    let managers: Vec<&str> = state.managers().map(|host| host.name.as_str()).collect();
    Ok(format!(
        "{hosts} hosts, {networks} networks; its managers were {}",
        managers.join(", ")
    ))
}

/// Returns one of a backup's managers, or `None` if the backup is damaged.
pub fn manager_in_backup(backup: &[u8]) -> Option<Host> {
    read_backup(backup).ok()?.state().managers().next().cloned()
}

/// Checks that the backup's hosts still have its CA, as far as they answer within two seconds.
///
/// # Errors
/// Fails if one has a later CA, and so would not accept the restored manager.
pub async fn check_backup_is_current(backup: &[u8]) -> Result<(), Error> {
    let machine = read_backup(backup)?;
    let (state, ca) = (machine.state(), &machine.secrets().ca_cert);
    let mut hosts: Vec<&Host> = state.hosts().filter(|it| !it.is_behind_nat()).collect();
    // A backup is restored because the managers are lost.
    hosts.sort_by_key(|host| host.manager);
    let any: IpAddr = match hosts.first() {
        Some(host) if host.vtep.is_ipv6() => Ipv6Addr::UNSPECIFIED.into(),
        _ => Ipv4Addr::UNSPECIFIED.into(),
    };
    // Without a socket no host can answer, which is no reason to refuse.
    let Ok(socket) = transport::bind(SocketAddr::new(any, 0), "--iface") else {
        return Ok(());
    };
    let mut probes = JoinSet::new();
    for host in hosts.into_iter().take(MAX_PROBES).cloned() {
        let (socket, addr) = (socket.clone(), SocketAddr::new(host.vtep, host.gossip_port));
        probes.spawn(async move { Some((foreign::probe(&socket, addr).await?, host)) });
    }
    let known: Vec<_> = state
        .trusted_cas()
        .iter()
        .chain([ca])
        .map(|it| fingerprint(it))
        .collect();
    let answers = probes.join_all().await.into_iter().flatten();
    let later = answers.filter(|(cert, host)| {
        cert.host == host.id && !known.contains(&cert.ca) && cert.has_ca_after(ca)
    });
    match later.map(|(_, host)| host.name).min() {
        Some(host) => Err(Error::StaleBackup { host }),
        None => Ok(()),
    }
}
