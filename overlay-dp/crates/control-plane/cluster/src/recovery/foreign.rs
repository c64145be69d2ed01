//! Notices agents with another CA where this cluster's hosts should be, and the reverse.
//!
//! A host that was reinstalled without `--join`, or restored from a backup with a retired CA, shares
//! no trust with its former peers, so all that either side sees is a failed TLS handshake. The caller
//! knows whom it expected, and the callee learns that from the server name. Each then fetches the
//! other's certificate. None of this is authenticated, so it only leads to reports.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use overlay_core::cluster_state::ClusterState;
use overlay_core::model::{HostId, is_path_addr};
use parking_lot::Mutex;
use quinn::Endpoint;
use tokio::time::timeout;

use crate::identity::pki::{self, ForeignCert, Identity, MANAGER_NAME, Presented};
use crate::identity::protocol::GOSSIP;
use crate::managers::guard;
use crate::members::links::Links;
use crate::state::replica::Replica;
use crate::tasks::Tasks;
use crate::transport;
use crate::transport::sockets::Sockets;
use crate::transport::tls::Tls;

/// How long a sighting counts. Hosts call a lost neighbour about every five seconds.
const LIFETIME: Duration = Duration::from_secs(20);
/// Maximum number of sightings, which also limits the handshakes that forged calls can cause.
const MAX_SIGHTINGS: usize = 64;
/// Time limit for fetching a certificate.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// Which side has called.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Call {
    /// This host has called a member.
    Outgoing(HostId),
    /// The other side has called this host, and expected this id.
    Incoming(HostId),
}

/// The failed handshakes with one address.
pub struct Sighting {
    last_call: Instant,
    last_probe: Option<Instant>,
    cert: Option<ForeignCert>,
}

/// A fault that needs the operator.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Mismatch {
    /// The member that it concerns, which may be this host.
    pub host: HostId,
    /// What is wrong, and the commands that repair it.
    pub problem: String,
    /// Whether the cause is a release that is too old, and not another CA.
    pub is_outdated: bool,
}

/// Tracks the agents with another CA.
pub struct ForeignAgents {
    pub me: HostId,
    pub tasks: Arc<Tasks>,
    pub replica: Arc<Replica>,
    pub tls: Arc<Tls>,
    pub sockets: Arc<Sockets>,
    pub links: Arc<Links>,
    /// Recent handshakes that have failed for lack of a common CA, by the other side's address.
    pub sightings: Mutex<BTreeMap<(SocketAddr, Call), Sighting>>,
}

impl ForeignAgents {
    /// Records a failed handshake, and fetches the other side's certificate unless that is recent.
    pub fn record(self: &Arc<Self>, addr: SocketAddr, call: Call) {
        if is_path_addr(addr.ip()) {
            return;
        }
        let (now, key) = (Instant::now(), (addr, call));
        let mut all = self.sightings.lock();
        all.retain(|_, it| now - it.last_call < LIFETIME);
        if all.len() >= MAX_SIGHTINGS && !all.contains_key(&key) {
            return;
        }
        let sighting = all.entry(key).or_insert(Sighting {
            last_call: now,
            last_probe: None,
            cert: None,
        });
        sighting.last_call = now;
        let interval = match sighting.cert {
            Some(_) => LIFETIME,
            None => PROBE_TIMEOUT,
        };
        if sighting.last_probe.is_none_or(|it| now - it >= interval) {
            sighting.last_probe = Some(now);
            self.tasks.spawn(self.clone().identify(key));
        }
    }

    async fn identify(self: Arc<Self>, key: (SocketAddr, Call)) {
        let Some(socket) = self.sockets.gossip() else {
            return;
        };
        let Some(cert) = probe(&socket, key.0).await else {
            return;
        };
        let before = self.mismatches();
        if let Some(sighting) = self.sightings.lock().get_mut(&key) {
            sighting.cert = Some(cert);
        }
        for new in self.mismatches() {
            if before.iter().all(|it| it.host != new.host) {
                tracing::error!("{}", new.problem);
            }
        }
    }

    /// The current faults, at most one for each member.
    pub fn mismatches(&self) -> Vec<Mismatch> {
        let mut seen: Vec<(SocketAddr, Call, ForeignCert)> = {
            let all = self.sightings.lock();
            let recent = all
                .iter()
                .filter(|(_, it)| it.last_call.elapsed() < LIFETIME);
            let known = recent.filter_map(|((addr, call), it)| Some((*addr, *call, it.cert?)));
            known.collect()
        };
        if seen.is_empty() {
            return Vec::new();
        }
        seen.retain(|(_, call, _)| match call {
            Call::Outgoing(host) => self.links.get(*host).is_none(),
            Call::Incoming(_) => true,
        });
        // The first sighting for a member counts, and only a manager's address is of use for joining.
        seen.sort_by_key(|(_, _, cert)| !cert.is_manager);
        let identity = self.tls.identity(Identity::clone);
        let mut found: Vec<Mismatch> = self.replica.state(|state| {
            let here = Here {
                me: self.me,
                identity: &identity,
                state,
            };
            let described = seen
                .iter()
                .filter_map(|(addr, call, cert)| here.describe(*addr, *call, cert));
            described.collect()
        });
        found.sort_by_key(|it| it.host);
        found.dedup_by_key(|it| it.host);
        found
    }
}

/// Fetches the certificate that an agent presents at its gossip port.
pub async fn probe(socket: &Endpoint, addr: SocketAddr) -> Option<ForeignCert> {
    // No CA has this fingerprint, so the handshake always ends at the certificate.
    let (crypto, presented) = pki::joiner([0; _], GOSSIP).ok()?;
    let config = transport::control_client(crypto);
    let connecting = transport::connect(socket, config, addr, MANAGER_NAME).ok()?;
    let _ = timeout(PROBE_TIMEOUT, connecting).await;
    match presented.get()? {
        Presented::Other(cert) => *cert,
        _ => None,
    }
}

/// What a sighting is compared with.
struct Here<'a> {
    me: HostId,
    identity: &'a Identity,
    state: &'a ClusterState,
}

impl Here<'_> {
    fn describe(&self, addr: SocketAddr, call: Call, cert: &ForeignCert) -> Option<Mismatch> {
        let is_removed = matches!(call, Call::Outgoing(host) if self.state.host(host).is_none());
        if is_removed || self.identity.has_ca(&cert.ca) {
            return None;
        }
        // Ids are random, so hosts that know each other's have been in one cluster.
        let is_related = call == Call::Outgoing(cert.host) || call == Call::Incoming(self.me);
        let is_later = !self.identity.had_ca(&cert.ca) && cert.has_ca_after(&self.identity.ca);
        let ip = addr.ip();
        let manager = match cert.is_manager {
            true => ip.to_string(),
            false => "MANAGER".to_owned(),
        };
        let (host, problem) = match call {
            _ if is_related && is_later => (
                self.me,
                format!(
                    "the host at {ip} has a later CA of this cluster, and doesn't accept this one. If \
                     this host is from a backup or snapshot older than 'cluster rotate-ca', run \
                     'overlay-dp detach --force' here, then restore a later backup, or run 'overlay-dp \
                     cluster recover --force' there. If the cluster was recovered, restart with \
                     'overlay-dp attach --join {manager} --token TOKEN'"
                ),
            ),
            Call::Incoming(_) if is_related => return None,
            Call::Incoming(id) => (
                self.me,
                format!(
                    "another cluster lists this host's address, and calls it from {ip}. To rejoin it, \
                     run 'overlay-dp detach --force' here, then 'overlay-dp attach --join {manager} \
                     --token TOKEN' as 'overlay-dp token show' prints it there. If this host has left \
                     it, run 'overlay-dp host rm {id}' there"
                ),
            ),
            Call::Outgoing(host) => (host, self.describe_member(host, addr, is_related)),
        };
        Some(Mismatch {
            host,
            problem,
            is_outdated: false,
        })
    }

    fn describe_member(&self, host: HostId, addr: SocketAddr, is_related: bool) -> String {
        let (name, ip) = (guard::name(self.state, host), addr.ip());
        let mut managers = self.state.managers();
        let manager = managers.find(|it| it.id != host && !it.is_behind_nat());
        let manager = manager.map_or("MANAGER".to_owned(), |it| it.vtep.to_string());
        let join = format!(
            "'overlay-dp attach --join {manager} --token TOKEN' as 'overlay-dp token show' prints it"
        );
        match is_related {
            true => format!(
                "host {name} at {ip} has a CA that this cluster has replaced. After 'cluster recover', \
                 restart it with {join}. If it is a manager, or from a backup or snapshot, run \
                 'overlay-dp detach --force' there first"
            ),
            false => format!(
                "another cluster answers at {ip} in place of host {name}, as after a reinstallation \
                 without --join. To bring it back, run 'overlay-dp detach --force' there, then {join}. \
                 If it has left, run 'overlay-dp host rm {name}'"
            ),
        }
    }
}
