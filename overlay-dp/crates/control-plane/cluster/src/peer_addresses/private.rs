//! Lets two hosts of one VPC use their private addresses with each other, in place of the public ones
//! of their 1:1 NATs. Other VPCs have the same ranges, so an address counts only once its host has
//! shown its certificate there.
//!
//! Each host drops tunnel packets from an address that it doesn't send to, so both must agree. The
//! one with the lower id decides, anew on each gossip connection:
//!
//! 1. On a stream of that connection, the other host says what its local address is.
//! 2. It connects from its own to the other's. The handshake proves both addresses to both hosts.
//!    This connection stays open, and if it ends, the hosts begin again.
//! 3. If that has failed, it says so on the stream, and both use the advertised addresses.
//!
//! Without a gossip connection nothing changes, so traffic continues while an agent is down.
//!
//! If either host is behind NAT, its private address replaces an encrypted path, and the host may move
//! at any time. So both must be in one [`Lan`], and the addresses only last as long as the connection
//! of step 2.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use overlay_core::backoff::Backoff;
use overlay_core::cluster_state::ClusterState;
use overlay_core::format::Format;
use overlay_core::model::HostId;
use quinn::{Connection, RecvStream, SendStream};
use tokio::time::{sleep, timeout};

use super::AddressBook;
use super::offer::{Lan, Offer};
use super::table::InUse;
use crate::identity::pki::host_name;
use crate::refusals::Refusals;
use crate::state::own_host::OwnHost;
use crate::state::replica::Replica;
use crate::tasks::Tasks;
use crate::transport::framing::{StreamError, receive_in_time, send};
use crate::transport::sockets::Sockets;
use crate::transport::stream_kind::OFFER_ADDRESS;
use crate::transport::tls::Tls;
use crate::transport::{self, CloseReason, REQUEST_TIMEOUT};

/// Maximum size of a message, in bytes.
const MAX_SIZE: usize = 64;
/// How often hosts behind NAT check whether they have come into one LAN.
const LAN_CHECK_INTERVAL: Duration = Duration::from_secs(20);
/// How long a private address has to answer.
const PROOF_TIMEOUT: Duration = Duration::from_secs(4);
/// The delay before a private address is tried again.
const BACKOFF: Backoff =
    Backoff::new(Duration::from_secs(1), Duration::from_secs(1800)).with_factor(4);

/// How one round has ended.
enum Outcome<'a> {
    /// The private addresses are in use, for as long as this connection is open.
    Proven(Proof<'a>),
    /// The advertised ones are, as the private ones don't work now.
    Failed,
    /// The advertised ones are, and there are no others.
    Settled,
}

/// Whether `ip` may stand for `host`: it is neither another host's, nor one that containers may have.
fn is_free_for(state: &ClusterState, host: HostId, ip: IpAddr) -> bool {
    state.hosts().all(|it| it.id == host || it.vtep != ip)
        && !state.routed_subnets().any(|subnet| subnet.contains(ip))
}

/// Proves private addresses, and enters them in the address book.
pub struct PrivateAddresses {
    pub me: HostId,
    pub tasks: Arc<Tasks>,
    pub refusals: Arc<Refusals>,
    pub own: Arc<OwnHost>,
    pub addresses: Arc<AddressBook>,
    pub replica: Arc<Replica>,
    pub tls: Arc<Tls>,
    pub sockets: Arc<Sockets>,
}

impl PrivateAddresses {
    /// Keeps the addresses that this host and another use with each other agreed, for as long as their
    /// gossip connection lasts.
    pub async fn negotiate(&self, gossip: &Connection, host: HostId) {
        if self.me > host {
            return;
        }
        let mut backoff = BACKOFF;
        loop {
            match self.decide(gossip, host).await {
                Ok(Outcome::Proven(proof)) => {
                    let begun = Instant::now();
                    proof.hold().await;
                    if begun.elapsed() > PROOF_TIMEOUT {
                        backoff.reset();
                    }
                }
                Ok(Outcome::Failed) => {}
                Ok(Outcome::Settled) if self.has_path(host) => {
                    backoff.limit_next(LAN_CHECK_INTERVAL)
                }
                Ok(Outcome::Settled) => return,
                Err(error) => {
                    tracing::debug!(%host, %error, "can't agree on addresses");
                    // The two hosts may disagree now.
                    backoff.limit_next(REQUEST_TIMEOUT);
                }
            }
            sleep(backoff.next_delay()).await;
        }
    }

    async fn decide(&self, gossip: &Connection, host: HostId) -> Result<Outcome<'_>, StreamError> {
        let (mut out, mut recv) = gossip.open_bi().await?;
        out.write_all(&[OFFER_ADDRESS]).await?;
        let (own, format) = (self.offer_for(host), transport::format(gossip));
        let theirs: Offer = receive_in_time(&mut recv, format, MAX_SIZE).await?;
        let may_pair = own.may_pair_with(theirs);
        if may_pair
            && self
                .replica
                .state(|state| is_free_for(state, host, theirs.local))
        {
            match timeout(PROOF_TIMEOUT, self.prove(host, own, theirs.local)).await {
                Ok(Ok(proof)) => {
                    let proof = self.use_private(host, theirs, proof);
                    send(&mut out, format, &true, MAX_SIZE).await?;
                    return Ok(Outcome::Proven(proof));
                }
                Ok(Err(error)) => tracing::debug!(%host, %error, "not at its private address"),
                Err(_) => tracing::debug!(%host, "no answer at its private address"),
            }
        }
        send(&mut out, format, &false, MAX_SIZE).await?;
        // If its agent has just died, its data path still uses what it has.
        receive_in_time::<()>(&mut recv, format, MAX_SIZE).await?;
        self.use_advertised(host);
        Ok(if may_pair {
            Outcome::Failed
        } else {
            Outcome::Settled
        })
    }

    /// The other side of [`PrivateAddresses::decide`]'s stream.
    pub async fn follow(
        &self,
        host: HostId,
        format: Format,
        (mut out, mut recv): (SendStream, RecvStream),
    ) -> Result<(), StreamError> {
        send(&mut out, format, &self.offer_for(host), MAX_SIZE).await?;
        if !receive_in_time::<bool>(&mut recv, format, MAX_SIZE).await? {
            self.use_advertised(host);
            send(&mut out, format, &(), MAX_SIZE).await?;
        }
        Ok(())
    }

    /// Connects to a host's private address. Returns once that host has switched to this one's.
    async fn prove(&self, host: HostId, own: Offer, ip: IpAddr) -> Result<Connection, StreamError> {
        const GONE: StreamError = StreamError::Protocol("one of the hosts has left");
        let port = self
            .replica
            .state(|state| Some(state.host(host)?.gossip_port));
        let (socket, port) = self.sockets.gossip().zip(port).ok_or(GONE)?;
        let (addr, mut config) = (SocketAddr::new(ip, port), self.tls.path_client());
        if own.lan.is_some() {
            config.transport_config(transport::lan_transport());
        }
        let proof = transport::connect(&socket, config, addr, &host_name(host))?.await?;
        let (mut out, mut recv) = proof.open_bi().await?;
        let format = transport::format(&proof);
        send(&mut out, format, &(own, ip), MAX_SIZE).await?;
        receive_in_time::<()>(&mut recv, format, MAX_SIZE).await?;
        Ok(proof)
    }

    /// The other side of [`PrivateAddresses::prove`].
    pub fn accepted(self: &Arc<Self>, proof: Connection) {
        let host = transport::peer(&proof).filter(|host| self.replica.is_peer(*host));
        let Some(host) = host else {
            self.refusals.non_members.increment();
            return CloseReason::NotAMember.close(&proof);
        };
        let this = self.clone();
        self.tasks.spawn(async move {
            match timeout(PROOF_TIMEOUT, this.check(host, &proof)).await {
                Ok(Ok(proof)) => proof.hold().await,
                Ok(Err(error)) => tracing::debug!(%host, %error, "its private address is refused"),
                Err(_) => {}
            }
        });
    }

    async fn check(&self, host: HostId, proof: &Connection) -> Result<Proof<'_>, StreamError> {
        let (mut out, mut recv) = proof.accept_bi().await?;
        let format = transport::format(proof);
        let (theirs, called): (Offer, IpAddr) =
            receive_in_time(&mut recv, format, MAX_SIZE).await?;
        let own = self.offer_for(host);
        let is_untranslated = proof.remote_address().ip() == theirs.local && called == own.local;
        if !is_untranslated || !own.may_pair_with(theirs) || host > self.me {
            return Err(StreamError::Protocol("it has not come from that address"));
        }
        if !self
            .replica
            .state(|state| is_free_for(state, host, theirs.local))
        {
            return Err(StreamError::Protocol(
                "another host or a network has that address",
            ));
        }
        send(&mut out, format, &(), MAX_SIZE).await?;
        Ok(self.use_private(host, theirs, proof.clone()))
    }

    /// Uses an address at which a host has shown its certificate.
    fn use_private(&self, host: HostId, offer: Offer, connection: Connection) -> Proof<'_> {
        let in_use = self.replica.view(|view| {
            let (in_use, changed) =
                self.addresses
                    .table
                    .lock()
                    .insert(host, offer.local, offer.mac());
            self.addresses.announce_address(view, changed);
            in_use
        });
        // Only over a connection do the two hosts find out that the address no longer works.
        self.addresses.table.lock().unconnected.insert(host);
        self.addresses.unconnected.notify_one();
        Proof {
            owner: self,
            host,
            connection,
            in_use,
        }
    }

    /// Goes back to the address that a host advertises.
    fn use_advertised(&self, host: HostId) {
        self.replica.view(|view| {
            let had_other = self.addresses.table.lock().remove(host);
            self.addresses
                .announce_address(view, had_other.then_some(host));
        });
    }

    /// Goes back to the path to a host, until the LAN changes or the agent restarts. That ends the
    /// proof, so the other host follows.
    pub fn prefer_path(&self, host: HostId) {
        self.addresses.table.lock().unusable.insert(host);
        self.use_advertised(host);
    }

    /// Sets the LAN. A change ends all proofs that were made in the previous one.
    pub fn set_lan(&self, lan: Option<Lan>) {
        self.replica.view(|view| {
            let evicted = self.addresses.table.lock().set_lan(lan);
            self.addresses.announce_address(view, evicted);
        });
    }

    /// Whether this host or the other one is behind NAT.
    pub fn has_path(&self, host: HostId) -> bool {
        self.replica
            .state(|state| super::has_path(state, [self.me, host]))
    }

    /// What this host tells another about its own address.
    fn offer_for(&self, host: HostId) -> Offer {
        let has_path = self.has_path(host);
        let lan = self
            .addresses
            .table
            .lock()
            .lan_for(host)
            .filter(|_| has_path);
        // Nobody pairs with a path address.
        let local = match has_path && lan.is_none() {
            true => self.me.path_addr(),
            false => self.own.local(),
        };
        Offer {
            local,
            is_translated: local != self.own.info().vtep,
            lan: lan.map(|lan| (lan.mac, lan.subnet.prefix())),
        }
    }
}

/// The connection that proves a private address. Dropping it ends the use of an address in a LAN.
struct Proof<'a> {
    owner: &'a PrivateAddresses,
    host: HostId,
    connection: Connection,
    in_use: InUse,
}

impl Proof<'_> {
    /// Keeps the connection open until it ends, or the table no longer has its address.
    async fn hold(mut self) {
        tokio::select! {
            _ = self.connection.closed() => {}
            _ = self.in_use.changed() => CloseReason::Done.close(&self.connection),
        }
    }
}

impl Drop for Proof<'_> {
    fn drop(&mut self) {
        let is_current = self.in_use.has_changed().is_ok();
        if is_current && self.owner.addresses.mac(self.host).is_some() {
            self.owner.use_advertised(self.host);
        }
    }
}

#[cfg(test)]
mod tests {
    use overlay_core::cluster_state::{Command, NetworkSpec, StateMachine};

    use super::*;

    #[test]
    fn the_addresses_of_other_hosts_and_of_containers_are_refused() {
        let first = crate::Config::new("", "host1", [192, 168, 0, 1].into()).info();
        let (secrets, ula) = crate::identity::new_secrets().unwrap();
        let mut machine = StateMachine::new(first.host(HostId(1), true), secrets, ula, 1);
        let spec = NetworkSpec {
            name: "net".to_owned(),
            subnets: vec!["10.0.0.0/24".parse().unwrap()],
            ..NetworkSpec::default()
        };
        let avoid = Vec::new();
        machine
            .apply(9, &Command::NetworkCreate { spec, avoid })
            .unwrap();
        let is_free = |host, ip: [u8; 4]| is_free_for(machine.state(), HostId(host), ip.into());
        assert!(is_free(1, [192, 168, 0, 1]) && is_free(2, [10, 0, 1, 2]));
        assert!(!is_free(2, [192, 168, 0, 1]) && !is_free(2, [10, 0, 0, 2]));
    }
}
