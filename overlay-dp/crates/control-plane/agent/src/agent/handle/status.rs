//! What the agent knows, as users see it, and the tools that examine the data path.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use anyhow::Result;
use overlay_api::findings::Finding;
use overlay_api::mdb::MdbRow;
use overlay_api::monitor::DroppedFlows;
use overlay_api::services::Outcomes;
use overlay_api::trace::{Step, TraceRequest};
use overlay_api::{FdbRow, PortProtocol, Status, VtepInfo};
use overlay_common::counters::DropReason;
use overlay_common::wire::be16;
use overlay_core::model::{Endpoint, Vni, ip_addr};
use overlay_core::policy::identity;
use overlay_dataplane::bpf::Refusal;
use overlay_dataplane::slowpath::Bytes;
use overlay_dataplane::tables::VipRow;
use overlay_dataplane::{HookCheck, TestRun, TestRunResult, View};
use overlay_host::Netlink;
use tokio::task::spawn_blocking;

use super::{Agent, AgentHandle};
use crate::egress::{Departure, Entry};
use crate::local::Lookup;
use crate::reconciler::Components;
use crate::{fdb, findings, monitor, multicast, verify};

impl AgentHandle {
    /// The state of this host, without its findings.
    pub async fn status(&self) -> Result<Status> {
        let known = self.call(|agent| {
            let Components {
                datapath,
                egress,
                underlay,
                ..
            } = &agent.parts;
            let xdp_egress = datapath.ports_use_xdp().then(|| underlay.uplink().ifindex);
            (status(agent), egress.policy_counts(), xdp_egress)
        });
        let (status, counts, xdp_egress) = known.await?;
        let (mut status, hooks) = status?;
        let host = Netlink::new()?;
        if let Some(ifindex) = xdp_egress {
            status.uplink.bypassed_qdisc = host.shaping_qdisc(ifindex).await?;
        }
        let links = verify::links(&host).await?;
        status.hooks = spawn_blocking(move || hooks.current(&links)).await?;
        let [denied, audited] = counts.await;
        for (counters, reason, count) in [
            (&mut status.drops, DropReason::Policy, denied),
            (&mut status.stats, DropReason::PolicyAudit, audited),
        ] {
            let total = counters.entry(reason.name().to_owned()).or_default();
            *total = total.saturating_add(count);
        }
        Ok(status)
    }

    /// See [`overlay_api::monitor`]. The flows have no names yet.
    pub async fn dropped_flows(&self, after: Option<u64>) -> Result<DroppedFlows> {
        let polled = self.call(move |Agent { parts, .. }| {
            let sources = (&mut parts.datapath, &mut parts.egress);
            parts
                .monitor
                .poll(after, sources, (parts.ports.state(), &parts.domains))
        });
        polled.await?
    }

    /// How the other VTEPs are reached, sorted by address.
    pub async fn vteps(&self) -> Result<Vec<VtepInfo>> {
        self.call(|agent| agent.parts.underlay.vteps()).await
    }

    /// The VIPs that this host serves.
    pub async fn vips(&self) -> Result<Vec<VipRow>> {
        self.call(|Agent { parts, .. }| parts.datapath.tables().read().services().collect())
            .await
    }

    /// Whether this host knows a task of a service that gets new connections.
    pub async fn has_ready_task(&self, vni: Vni, service: String) -> Result<bool> {
        self.call(move |Agent { parts, .. }| {
            let tasks = parts.datapath.tables().read().backends(vni, &service);
            tasks.ready().next().is_some()
        })
        .await
    }

    /// The outcomes of the new connections that this host has balanced, for each of these services.
    pub async fn outcomes(&self, services: &[&str]) -> Result<Vec<Outcomes>> {
        let services = Vec::from_iter(services.iter().copied().map(identity));
        let read = self.call(|Agent { parts, .. }| {
            let held = parts.datapath.tables().read().held_services();
            (Arc::clone(&parts.services.redispatch), held)
        });
        let (records, held) = read.await?;
        spawn_blocking(move || records.outcomes(&services, held)).await?
    }

    /// The tasks of a service that have lately refused this host's clients, by name, each with its port.
    pub async fn refusals(&self, service: &str) -> Result<Vec<(String, u16)>> {
        let all = self.refusing_tasks().await?.into_iter();
        let own = all.filter(|(task, _)| task.is_task_of(service));
        Ok(own.map(|(task, port)| (task.name, port)).collect())
    }

    /// The same for all services.
    pub async fn refusing_tasks(&self) -> Result<Vec<(Endpoint, u16)>> {
        let records = self.call(|agent| Arc::clone(&agent.parts.services.redispatch));
        let records = records.await?;
        let refusals = spawn_blocking(move || records.refusals()).await??;
        let networks = refusals.iter().filter_map(|refusal| Vni::new(refusal.vni));
        let mut tasks = BTreeMap::new();
        for vni in BTreeSet::from_iter(networks) {
            for (_, task) in self.cluster.endpoints(vni) {
                tasks.extend(task.ips.iter().map(|ip| ((vni.get(), *ip), task.clone())));
            }
        }
        let task = |Refusal { vni, at }| Some((tasks.get(&(vni, at.ip()))?.clone(), at.port()));
        Ok(refusals.into_iter().filter_map(task).collect())
    }

    /// The forwarding table, sorted.
    pub async fn fdb(&self) -> Result<Vec<FdbRow>> {
        self.call(|Agent { parts, .. }| {
            fdb::rows(&parts.datapath.tables().read(), parts.ports.state())
        })
        .await
    }

    /// The members of multicast groups.
    pub async fn mdb(&self) -> Result<Vec<MdbRow>> {
        self.call(|Agent { parts, .. }| {
            multicast::mdb(&parts.datapath, parts.ports.state(), &parts.underlay)
        })
        .await
    }

    /// What the agent knows to be wrong without checking anything.
    pub async fn findings(&self) -> Result<Vec<Finding>> {
        self.call(|agent| findings::known(&agent.cluster, &agent.reconciler, &agent.parts).findings)
            .await
    }

    /// Why frames to a live host's VTEP are lost, with the remedy, if probes show that they are.
    /// `as_esp` says whether they go to the ESP port.
    pub async fn path_fault(&self, vtep: IpAddr, as_esp: bool) -> Result<Option<String>> {
        self.call(move |Agent { parts, cluster, .. }| {
            let faults = match as_esp {
                true => parts.encryption.faults(cluster, parts.datapath.tables()),
                false => parts.underlay.silent_data_paths(),
            };
            let fault = faults.into_iter().find(|(host, _)| host.vtep == vtep);
            fault.map(|(_, problem)| problem)
        })
        .await
    }

    /// Finds out what would happen to a frame.
    pub async fn test_run(&self, run: TestRun) -> Result<TestRunResult> {
        self.call(move |Agent { parts, .. }| {
            let port = run.port.and_then(|it| parts.ports.state().port_at(it));
            let is_router = port.is_some_and(|port| port.endpoint.router);
            let uplink = parts.underlay.uplink().ifindex;
            let Components {
                datapath,
                audit,
                domains,
                ..
            } = parts;
            audit.read_programs(datapath, domains, |_| true);
            let mut result = datapath.test_run(&run, is_router, uplink);
            let inner = View(&datapath.tables().read())
                .inner(&Bytes::whole(&run.frame), run.port.unwrap_or(0));
            let flow = monitor::parse(&run.frame, inner.map_or(0, |it| it.at)).flow;
            // The frame is no connection that a policy should be suggested for.
            let traced = (flow.protocol, be16(flow.ports[2], flow.ports[3]));
            audit.read_programs(datapath, domains, |it| {
                (it.protocol.into(), it.port) != traced
            });
            let to = ip_addr(&flow.dst);
            result.domain = run.port.and_then(|ifindex| domains.name_of(ifindex, to));
            result
        })
        .await
    }

    /// Traces a packet with this source and destination through the host's routes and firewalls.
    /// `denial` says why its sender's egress rules deny it, if they do. Returns `None` if the port
    /// with this ifindex is no router.
    pub async fn trace_router(
        &self,
        ifindex: u32,
        request: &TraceRequest,
        ends: (IpAddr, IpAddr),
        denial: Option<String>,
    ) -> Result<Option<Step>> {
        let port = self.port_at(ifindex).await?;
        let Some(router) = port.filter(|port| port.endpoint.router) else {
            return Ok(None);
        };
        self.trace_from_interface(&router.local.ifname, request, ends, denial)
            .await
            .map(Some)
    }

    /// Traces a container's packet that reaches the host on this interface: a router, or Docker's bridge.
    pub async fn trace_from_interface(
        &self,
        ifname: &str,
        request: &TraceRequest,
        ends: (IpAddr, IpAddr),
        denial: Option<String>,
    ) -> Result<Step> {
        let departure = Departure::new(ifname, request, ends, denial);
        let here = self.cluster.me().name;
        let step = self.call(|it| it.parts.egress.firewall().trace(here, departure));
        step.await?.await
    }

    /// The resolvers in the host's resolv.conf, if it can be read.
    pub fn host_resolvers(&self) -> Option<Vec<IpAddr>> {
        Some(overlay_dns::name_servers(
            &std::fs::read_to_string(&self.resolv_conf).ok()?,
        ))
    }

    /// Traces a packet with this source, destination and protocol from outside to a published port.
    pub async fn trace_entry(&self, packet: (IpAddr, SocketAddr, PortProtocol)) -> Result<Entry> {
        let here = self.cluster.me().name;
        let entry = self.call(move |it| it.parts.egress.firewall().trace_entry(here, packet));
        entry.await?.await
    }
}

/// The status without the hooks, which take long to check.
fn status(agent: &Agent) -> Result<(Status, HookCheck)> {
    let (parts, options, me) = (&agent.parts, &agent.options, agent.cluster.me());
    let (local, underlay, bpf) = (parts.ports.state(), &parts.underlay, parts.datapath.bpf());
    let has_containers = |vni: &_| local.find(&Lookup::Containers(*vni)).next().is_some();
    let stats = bpf.stats()?.into_iter();
    let mut stats: BTreeMap<_, _> = stats.map(|(it, n)| (it.name().to_owned(), n)).collect();
    let mut drops = parts.datapath.drops(|it| parts.encryption.drops(it))?;
    // Every join causes some of these, and no container's frame is lost.
    stats.extend(drops.remove_entry(DropReason::UnknownProbe.name()));
    stats.extend(drops.remove_entry(DropReason::PolicyAudit.name()));
    let datapath = serde_json::to_value(options.datapath)?;
    let status = Status {
        version: env!("CARGO_PKG_VERSION").to_owned(),
        instance: options.instance.name().to_owned(),
        pid: std::process::id(),
        uptime_s: agent.started.elapsed().as_secs(),
        host: me.id,
        host_name: me.name,
        manager: me.manager,
        uplink: underlay.uplink_status(),
        datapath: datapath.as_str().unwrap_or_default().to_owned(),
        metrics: agent.metrics,
        hooks: Vec::new(),
        slow_path: Some(parts.datapath.slow().status()),
        checksum_offload: parts.ports.checksum_offload(|it| underlay.host_name_at(it)),
        vteps: underlay.vtep_status(),
        probes: underlay.probe_counters(),
        networks_attached: local.networks().filter(has_containers).count(),
        ports: local.containers().count(),
        stats,
        drops,
        names: parts.dns.resolver().counters(),
        conntrack: bpf.conntrack()?,
        fdb_capacity: bpf.fdb_capacity(),
        map_backlog: bpf.backlog(),
        conflicts: Vec::new(),
        cluster_problems: Vec::new(),
        swarm_problems: Vec::new(),
        policy_problems: Vec::new(),
        findings: Vec::new(),
    };
    Ok((status, parts.datapath.hook_check(|_| true)))
}
