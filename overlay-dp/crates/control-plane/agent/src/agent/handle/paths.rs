//! Proves with real packets that a new network would work between all hosts.
//!
//! Each host probes its own paths to the others. The regular probes can't stand in for that: their
//! verdicts may be old, and without an encrypted network there are no keys for ESP.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use anyhow::{Result, anyhow, ensure};
use futures_util::future::join_all;
use futures_util::{StreamExt as _, stream};
use overlay_api::paths::{PathCheck, PathReport};
use overlay_cluster::{Member, MemberState};
use overlay_core::model::{Host, HostId};
use tokio::time::{Instant, sleep};

use super::AgentHandle;
use crate::path_report::{self, Verdict, Verdicts};
use crate::peer::{self, AgentRequest};
use crate::reachability::PeerStatus;
use crate::underlay::echo;

/// How long a host may probe. A request keeps its slot for 10 seconds.
const PROBING_TIMEOUT: Duration = Duration::from_secs(9);
/// How long to wait for a host's verdicts, including the time to connect.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(14);
/// A port counts as closed after so many rounds of echo requests, of a second each.
const ECHO_ROUNDS: u32 = 3;
/// A port counts as closed after so many lost ESP probes.
const ESP_PROBES: u32 = 12;
/// The time that an ESP probe gets to arrive.
const ESP_INTERVAL: Duration = Duration::from_millis(250);
/// The number of paths that a host probes at the same time.
const PARALLEL_PATHS: usize = 64;

/// The number of packets that have arrived with each SPI.
type EspCounts = BTreeMap<u32, u64>;

impl AgentHandle {
    /// Has all hosts probe the port that a new network would use between them.
    pub async fn check_paths(&self, mut check: PathCheck) -> PathReport {
        let cluster = &self.cluster;
        check.encrypted |= self.encrypt_networks || cluster.state(|state| state.encrypts_all());
        let request = &AgentRequest::ProbePaths(check);
        let collect = |member: Member| async move {
            let verdicts = match member.state {
                _ if member.me => Ok(self.probe_paths(check).await),
                MemberState::Down => Err(anyhow!("its agent is down")),
                _ => peer::request(cluster, member.host.id, request, RESPONSE_TIMEOUT).await,
            };
            (member.host, verdicts)
        };
        let hosts = join_all(cluster.members().into_iter().map(collect)).await;
        path_report::summarize(&hosts, check)
    }

    /// Sends `count` probes to a VTEP's data port, and returns how many are lost.
    pub async fn count_lost_probes(&self, vtep: IpAddr, count: usize) -> Result<usize> {
        let to = SocketAddr::new(vtep, self.cluster.me().data_port);
        Ok(echo::count_lost(self.cluster.local_addr(), to, count, &self.echoes).await?)
    }

    /// Probes the paths from this host. Those that get no verdict in time are left out.
    pub(super) async fn probe_paths(&self, check: PathCheck) -> Verdicts {
        let probe = |peer: PeerStatus| async move {
            let verdict = self.probe_path(&peer, check).await;
            let unknown = |error| Verdict::Unknown(format!("{error:#}"));
            (peer.host.id, verdict.unwrap_or_else(unknown))
        };
        // Each host begins with its successor, so that they don't all probe the same ones at once.
        let (mut peers, me) = (self.reachability.statuses(), self.cluster.me().id);
        peers.sort_by_key(|peer| (peer.host.id < me, peer.host.id));
        stream::iter(peers)
            .map(probe)
            .buffer_unordered(PARALLEL_PATHS)
            .take_until(sleep(PROBING_TIMEOUT))
            .collect()
            .await
    }

    /// Serves [`AgentRequest::CountEsp`].
    pub(super) async fn count_esp(&self, from: HostId) -> Result<EspCounts> {
        self.hold_keys(from).await?;
        let rows = self.keys.rows().into_iter().filter(|row| row.host == from);
        let inbound = rows.flat_map(|row| row.inbound);
        Ok(inbound.map(|sa| (sa.spi, sa.packets)).collect())
    }

    async fn probe_path(&self, peer: &PeerStatus, check: PathCheck) -> Result<Verdict> {
        let host = &peer.host;
        ensure!(
            peer.agent != MemberState::Down,
            "their agents have no contact on port {}/udp",
            host.gossip_port
        );
        // A path through NAT encrypts all networks.
        let is_open = if check.encrypted || peer.nat_path.is_some() {
            self.esp_arrives(host).await?
        } else {
            self.echo_returns(host).await?
        };
        Ok(match peer.nat_path {
            _ if is_open => Verdict::Open,
            Some(_) => Verdict::ClosedNatPath,
            None => Verdict::Closed(host.vtep),
        })
    }

    async fn echo_returns(&self, host: &Host) -> Result<bool> {
        let vtep = [SocketAddr::new(host.vtep, host.data_port)];
        for _ in 0..ECHO_ROUNDS {
            if echo::answers(self.cluster.local_addr(), &vtep, &self.echoes).await? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Only a probe with a key that the other host accepts counts as lost, so a slow negotiation is never
    /// mistaken for a closed port. The caller limits the time.
    async fn esp_arrives(&self, host: &Host) -> Result<bool> {
        let (cluster, request) = (&self.cluster, AgentRequest::CountEsp);
        let count = || async {
            self.hold_keys(host.id).await?;
            peer::request::<EspCounts>(cluster, host.id, &request, peer::TIMEOUT).await
        };
        let (before, mut lost) = (count().await?, 0);
        while lost < ESP_PROBES {
            let row = self.keys.rows().into_iter().find(|row| row.host == host.id);
            let key = row.and_then(|row| row.outbound);
            if key.is_some() {
                self.keys.probe(cluster.local_addr(), host.vtep)?;
            }
            sleep(ESP_INTERVAL).await;
            let now = count().await?;
            let has_risen = |(spi, packets)| packets > before.get(spi).unwrap_or(&0);
            if now.iter().any(has_risen) {
                return Ok(true);
            }
            lost += u32::from(key.is_some_and(|key| now.contains_key(&key.spi)));
        }
        Ok(false)
    }

    async fn hold_keys(&self, host: HostId) -> Result<()> {
        let until = Instant::now() + peer::TIMEOUT;
        self.call(move |agent| agent.parts.encryption.hold(host, until, &agent.cluster))
            .await?
    }
}
