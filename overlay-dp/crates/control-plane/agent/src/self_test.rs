//! Tests with real frames, and with the help of other hosts, whether this host's data path works.
//!
//! ```text
//!   received:  this host ── echo from the data port ──► another host's program ──► our program ──► slow path
//!   sent:      this host ── peer request ──► another host's agent ── echo ──► our program ──► back
//! ```

use std::net::{IpAddr, SocketAddr};

use anyhow::{Context as _, Result};
use futures_util::future::join_all;
use overlay_cluster::{Cluster, MemberState};
use overlay_core::model::{Host, HostId};
use overlay_dataplane::{Echoes, TestResult, XdpLoss};

use crate::peer::{self, AgentRequest};
use crate::reachability::Reachability;
use crate::underlay::echo;

/// The number of hosts that take part in a test. One response is enough.
const SAMPLE_SIZE: usize = 3;

/// Tests both directions. The VTEPs that the host's IPsec has `covered` can't help, because the uplink's
/// hook only passes their packets on.
pub(crate) async fn test_uplink(
    cluster: &Cluster,
    echoes: &Echoes,
    covered: &[IpAddr],
) -> TestResult {
    let me = SocketAddr::new(cluster.local_addr(), cluster.me().data_port);
    let peers = sample_neighbours(cluster, |host| {
        !host.is_behind_nat() && !covered.contains(&host.vtep)
    });
    let vteps: Vec<SocketAddr> = peers.iter().map(data_addr).collect();
    if vteps.is_empty() {
        return TestResult::Inconclusive;
    }
    match echo::answers_to_data_port(me, &vteps, echoes).await {
        Ok(true) => {}
        Ok(false) => {
            return match echo::answers(me.ip(), &vteps, echoes).await {
                Ok(true) => TestResult::Failed(XdpLoss::Received),
                _ => TestResult::Inconclusive,
            };
        }
        Err(error) => {
            tracing::warn!(%error, "can't test whether the uplink's hook carries frames");
            return TestResult::Inconclusive;
        }
    }
    let responses = request_probes(cluster, &peers).await;
    // Requests that fail say nothing about the uplink.
    match responses.is_empty() || responses.contains(&true) {
        true => TestResult::Passed,
        false => TestResult::Failed(XdpLoss::Sent),
    }
}

/// Returns for each of the hosts that responds whether it reaches this one.
pub async fn request_probes(cluster: &Cluster, hosts: &[Host]) -> Vec<bool> {
    let requests = hosts.iter().map(|host| request_probe(cluster, host.id));
    join_all(requests).await.into_iter().flatten().collect()
}

/// Has another host probe this one's data path. Returns true if that responds, and `None` if the
/// request fails.
pub(crate) async fn request_probe(cluster: &Cluster, host: HostId) -> Option<bool> {
    let response = peer::request(cluster, host, &AgentRequest::Reach, peer::TIMEOUT);
    response.await.ok()
}

/// Serves [`request_probe`]: returns true if the requesting host's data path responds.
pub(crate) async fn probe_requester(
    cluster: &Cluster,
    peers: &Reachability,
    echoes: &Echoes,
    host: HostId,
) -> Result<bool> {
    let requester = peers.status(host);
    let requester = requester.context("the requesting host is not known here yet")?;
    if let Some(works) = requester.nat_path_works() {
        return Ok(works);
    }
    Ok(echo::answers(cluster.local_addr(), &[data_addr(&requester.host)], echoes).await?)
}

/// Returns a few neighbours that are up and match `filter`, starting at a random one.
pub fn sample_neighbours(cluster: &Cluster, filter: impl Fn(&Host) -> bool) -> Vec<Host> {
    let members = cluster.members().into_iter();
    let up = members.filter(|it| it.neighbour && it.state == MemberState::Alive);
    let mut hosts: Vec<Host> = up.map(|member| member.host).filter(filter).collect();
    if !hosts.is_empty() {
        let first = rand::random_range(0..hosts.len());
        hosts.rotate_left(first);
    }
    hosts.truncate(SAMPLE_SIZE);
    hosts
}

fn data_addr(host: &Host) -> SocketAddr {
    SocketAddr::new(host.vtep, host.data_port)
}
