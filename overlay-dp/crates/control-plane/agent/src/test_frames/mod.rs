//! The last step of `verify`: sends real frames on the paths that containers' frames take.
//!
//! ```text
//!   each port:          container ⇄ port ⇄ punt link ⇄ slow path
//!   each kind of path:  container ⇄ port ⇄ (crypt link) ⇄ uplink ⇄ a container of another host
//! ```
//!
//! This finds what no comparison of state can, such as another program that ends a tcx chain, or a
//! driver that drops redirected frames.

mod exchange;

use std::collections::{BTreeMap, HashMap};
use std::future::ready;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use futures_util::future::join_all;
use futures_util::{StreamExt as _, stream};
use overlay_api::findings::Code;
use overlay_cluster::Cluster;
use overlay_common::wire::ip16;
use overlay_core::model::{Endpoint, Host, MacAddr, is_path_addr};
use overlay_dataplane::slowpath::test_frame;
use overlay_dataplane::{HookCheck, SharedTables};
use overlay_host::Netlink;
use rand::seq::SliceRandom as _;
use tokio::runtime::Handle;
use tokio::task::spawn_blocking;

use crate::local::ContainerPort;
use crate::peer::{self, AgentRequest, Exchange};
use crate::reachability::Reachability;
use crate::reconciler::Components;
use crate::report::Report;
use crate::verify::links;

/// The ports that are tested at a time, and the most that are reported.
const CONCURRENT_PORTS: usize = 16;
/// How long the other host's part of an exchange may take.
const PEER_TIMEOUT: Duration = Duration::from_secs(3);

/// What the test needs from the event loop.
pub struct FrameTest {
    cluster: Cluster,
    peers: Arc<Reachability>,
    tables: SharedTables,
    ports: Vec<ContainerPort>,
    hooks: HookCheck,
}

/// Paths of the same kind pass the same hooks and interfaces on this host.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct PathKind {
    ifindex: u32,
    is_encrypted: bool,
    is_through_nat: bool,
}

/// A container here, and one of another host in the same network.
struct Pair<'a> {
    port: &'a ContainerPort,
    host: Host,
    endpoint: Endpoint,
}

/// A port, and which of its frames are lost.
type Loss<'a> = (&'a ContainerPort, String);

impl FrameTest {
    /// Takes the snapshot.
    pub fn new(cluster: &Cluster, parts: &Components) -> FrameTest {
        FrameTest {
            cluster: cluster.clone(),
            peers: Arc::clone(parts.underlay.reachability()),
            tables: Arc::clone(parts.datapath.tables()),
            ports: parts.ports.state().ports().cloned().collect(),
            hooks: parts.datapath.hook_check(|_| true),
        }
    }

    /// Adds the losses that `report` doesn't explain yet.
    ///
    /// # Errors
    /// Returns an error if the kernel can't be queried.
    pub async fn run(self, report: Report) -> Result<Report> {
        spawn_blocking(|| Handle::current().block_on(self.run_here(report))).await?
    }

    async fn run_here(mut self, mut report: Report) -> Result<Report> {
        self.ports.shuffle(&mut rand::rng());
        let host = &Netlink::new()?;
        let tests = stream::iter(&self.ports).map(|port| test_port(host, port));
        let lost = tests.buffer_unordered(CONCURRENT_PORTS).filter_map(ready);
        let mut losses: Vec<Loss> = lost.take(CONCURRENT_PORTS).collect().await;
        if losses.is_empty() {
            let paths = self.sample_paths(&report);
            let tests = paths.values().map(|pairs| self.test_path(host, pairs));
            losses.extend(join_all(tests).await.into_iter().flatten());
        }
        if !losses.is_empty() {
            let links = links(host).await?;
            for (port, loss) in losses {
                let remedy = remedy(&self.hooks.earlier_programs(port.ifindex(), &links));
                report.add(
                    Code::FramesLost,
                    &port.endpoint.name,
                    format!("{loss}: {remedy}"),
                );
            }
        }
        Ok(report)
    }

    /// Chooses up to two pairs for each kind of path, with different hosts that have no finding.
    fn sample_paths(&self, report: &Report) -> BTreeMap<PathKind, Vec<Pair<'_>>> {
        let is_reported = |host: &Host| {
            report
                .findings
                .iter()
                .any(|finding| finding.subject == host.name)
        };
        let peers = self.peers.statuses().into_iter();
        let peers = peers.filter(|peer| peer.is_alive() && !is_reported(&peer.host));
        let mut hosts: HashMap<_, _> = peers.map(|peer| (peer.host.id, peer.host)).collect();
        hosts.remove(&self.cluster.me().id);
        let containers = self.ports.iter().filter(|port| !port.endpoint.router);
        let networks: HashMap<_, _> = containers.map(|port| (port.endpoint.vni, port)).collect();
        let mut paths: BTreeMap<_, Vec<Pair>> = BTreeMap::new();
        for (vni, port) in networks {
            let mut endpoints = self.cluster.endpoints(vni);
            endpoints.retain(|(_, endpoint)| !endpoint.router);
            endpoints.shuffle(&mut rand::rng());
            for (id, endpoint) in endpoints {
                if let Some(host) = hosts.get(&id)
                    && let Some(kind) = self.path_kind(port, host)
                    && let pairs = paths.entry(kind).or_default()
                    && pairs.len() < 2
                    && pairs.iter().all(|pair| pair.host.id != id)
                {
                    let host = host.clone();
                    pairs.push(Pair {
                        port,
                        host,
                        endpoint,
                    });
                }
            }
        }
        paths
    }

    /// Returns `None` without a next hop, which is a finding of its own.
    fn path_kind(&self, port: &ContainerPort, host: &Host) -> Option<PathKind> {
        let tables = self.tables.read();
        let ifindex = tables.vtep_entry(&ip16(host.vtep))?.ifindex;
        (ifindex != 0).then_some(PathKind {
            ifindex,
            is_encrypted: tables.port_entry(port.ifindex())?.is_encrypted(),
            is_through_nat: is_path_addr(host.vtep),
        })
    }

    /// A loss must repeat, with another host if there is one. So one broken host isn't a finding everywhere.
    async fn test_path<'a>(&self, host: &Netlink, pairs: &[Pair<'a>]) -> Option<Loss<'a>> {
        self.test_pair(host, pairs.first()?).await?;
        self.test_pair(host, pairs.last()?).await
    }

    /// There is no result if a container is stopping, or the other agent doesn't respond.
    async fn test_pair<'a>(&self, host: &Netlink, pair: &Pair<'a>) -> Option<Loss<'a>> {
        let exchange = Exchange::new(pair.port, pair.endpoint.mac);
        let request = AgentRequest::ExchangeFrames(exchange.reversed());
        let there = peer::request(&self.cluster, pair.host.id, &request, PEER_TIMEOUT);
        let direction = match tokio::try_join!(exchange.run(host, pair.port), there).ok()? {
            (true, true) => return None,
            (true, false) => "to",
            (false, true) => "from",
            (false, false) => "to and from",
        };
        let (other, host) = (&pair.endpoint.name, &pair.host.name);
        Some((
            pair.port,
            format!("frames {direction} {other} on {host} are lost"),
        ))
    }
}

/// A loss must repeat, because the slow path of a busy host may be late.
async fn test_port<'a>(host: &Netlink, port: &'a ContainerPort) -> Option<Loss<'a>> {
    let exchange = Exchange::new(port, MacAddr(test_frame::AGENT));
    for _ in 0..2 {
        if exchange.run(host, port).await.ok()? {
            return None;
        }
    }
    Some((
        port,
        format!(
            "frames between its port {} and the agent are lost",
            port.local.port
        ),
    ))
}

fn remedy(earlier_programs: &[String]) -> String {
    if earlier_programs.is_empty() {
        return "look for drops with 'overlay-dp monitor', and for filters on the path with 'bpftool net' and 'tc filter show'".to_owned();
    }
    format!(
        "another program runs before ours and may end the chain: {}; make it return TCX_NEXT or XDP_PASS for what it accepts, or attach it after ours",
        earlier_programs.join(", ")
    )
}
