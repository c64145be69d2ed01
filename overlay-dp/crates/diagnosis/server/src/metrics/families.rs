//! The metrics themselves: names, help texts, labels.
//!
//! The meaning of a name never changes. A name ends with its unit, if it has one, which is always a base unit.
//! The encoder appends `_total` for counters.

mod paths;
mod services;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Error;

use anyhow::{Context as _, Result};
use overlay_api::findings::Code;
use overlay_api::overview::PortTraffic;
use overlay_api::{DataPath, VtepInfo};
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric, text::encode};
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::gauge::ConstGauge;
use prometheus_client::registry::{Registry, Unit};

use super::Sources;
use super::process::Process;

/// All metrics, as OpenMetrics text.
pub fn text(sources: Sources) -> Result<String> {
    let mut registry = Registry::default();
    registry.register_collector(Box::new(sources));
    let mut text = String::new();
    encode(&mut text, &registry).context("can't write the metrics")?;
    Ok(text)
}

impl Collector for Sources {
    fn encode(&self, encoder: DescriptorEncoder<'_>) -> Result<(), Error> {
        let mut to = Writer(encoder);
        self.agent(&mut to)?;
        self.datapath(&mut to)?;
        self.containers(&mut to)?;
        self.vteps(&mut to)?;
        self.paths(&mut to)?;
        self.cluster(&mut to)?;
        self.services(&mut to)?;
        self.dns(&mut to)
    }
}

impl Sources {
    fn agent(&self, to: &mut Writer<'_>) -> Result<(), Error> {
        let (status, process) = (&self.status, Process::look());
        let of_build = [
            ("version", status.version.as_str()),
            ("host", &status.host_name),
            ("instance_name", &status.instance),
            ("datapath", &status.datapath),
        ];
        to.gauges(
            "build_info",
            "Version of the agent; always 1",
            [(of_build, 1.0)],
        )?;
        to.gauge(
            "uptime_seconds",
            "Time since the agent started; the data path may be older",
            status.uptime_s as f64,
        )?;
        to.gauge(
            "manager",
            "1 if this host is a manager",
            f64::from(u8::from(status.manager)),
        )?;
        to.gauges(
            "verify_differences",
            "Differences that 'overlay-dp verify' has last found; scrapes repeat it every five minutes",
            self.differences.map(|count| ([], count as f64)),
        )?;
        let findings = Code::ALL.iter().map(|code| {
            let count = self
                .findings
                .iter()
                .filter(|finding| finding.code == *code)
                .count();
            let kind = code.kind();
            (
                [("code", kind.name), ("level", kind.level.name())],
                count as f64,
            )
        });
        let help = "This host's findings: see 'overlay-dp doctor'";
        to.gauges("findings", help, findings)?;
        let memory = [
            ([("kind", "resident")], process.resident as f64),
            ([("kind", "virtual")], process.virtual_memory as f64),
        ];
        to.gauges(
            "agent_memory_bytes",
            "Memory of the agent, without BPF maps",
            memory,
        )?;
        to.family(
            "agent_cpu_seconds",
            "CPU time of the agent, without the eBPF programs",
            [([], ConstCounter::new(process.cpu.as_secs_f64()))],
        )?;
        to.gauge(
            "agent_threads",
            "Threads of the agent",
            process.threads as f64,
        )?;
        to.gauge(
            "agent_open_fds",
            "Open files of the agent",
            process.fds as f64,
        )
    }

    fn datapath(&self, to: &mut Writer<'_>) -> Result<(), Error> {
        let status = &self.status;
        let events = status.stats.iter();
        to.counters(
            "datapath_frames",
            "Frames in the data path since it was created, by action",
            events.map(|(event, n)| ([("event", event.as_str())], *n)),
        )?;
        let drops = status.drops.iter();
        to.counters(
            "drops",
            "Frames dropped by the data path and the slow path, by reason",
            drops.map(|(reason, n)| ([("reason", reason.as_str())], *n)),
        )?;
        to.gauge(
            "conntrack_connections",
            "Established TCP connections that the data path tracks",
            status.conntrack.established.into(),
        )?;
        to.gauge(
            "conntrack_capacity",
            "Established TCP connections that the data path has room for",
            status.conntrack.capacity.into(),
        )?;
        to.gauge(
            "endpoints_capacity",
            "Endpoints that the data path's forwarding table has room for",
            status.fdb_capacity.into(),
        )?;
        to.gauge(
            "map_backlog",
            "Writes to BPF maps that have failed, and are tried again",
            status.map_backlog as f64,
        )?;
        let missing = |site: &str, gone: bool| {
            let hooks = status.hooks.iter();
            let of_site = hooks.filter(|hook| hook.site == site);
            of_site
                .filter(|hook| (hook.attached == "MISSING") == gone)
                .count() as f64
        };
        let sites: BTreeSet<&str> = status.hooks.iter().map(|hook| hook.site.as_str()).collect();
        let hooks = sites.into_iter().flat_map(|site| {
            [("attached", false), ("missing", true)]
                .map(|(state, gone)| ([("site", site), ("state", state)], missing(site, gone)))
        });
        to.gauges(
            "hooks",
            "Programs attached to interfaces, and programs that were removed by someone else",
            hooks,
        )?;
        let up = &status.uplink;
        let mtus = [
            ([("of", "uplink")], f64::from(up.mtu)),
            ([("of", "containers")], f64::from(up.inner_mtu)),
        ];
        to.gauges("mtu_bytes", "MTU of the uplink and of containers", mtus)?;
        to.gauge(
            "uplink_problem",
            "1 if the uplink has a problem: see 'overlay-dp status'",
            f64::from(u8::from(up.problem.is_some())),
        )
    }

    fn containers(&self, to: &mut Writer<'_>) -> Result<(), Error> {
        type Field = fn(&PortTraffic) -> u64;
        let fields: [(&str, &str, Field); 6] = [
            (
                "container_receive_bytes",
                "Bytes received by containers on this host, as counted by the kernel",
                |t| t.rx_bytes,
            ),
            (
                "container_transmit_bytes",
                "Bytes sent by containers on this host, as counted by the kernel",
                |t| t.tx_bytes,
            ),
            (
                "container_receive_packets",
                "Packets received by containers on this host; a GRO packet counts once",
                |t| t.rx_packets,
            ),
            (
                "container_transmit_packets",
                "Packets sent by containers on this host; a GSO packet counts once",
                |t| t.tx_packets,
            ),
            (
                "container_receive_dropped",
                "Packets dropped on receipt by containers' interfaces",
                |t| t.rx_dropped,
            ),
            (
                "container_transmit_dropped",
                "Packets that containers' interfaces failed to send",
                |t| t.tx_dropped,
            ),
        ];
        for (name, help, field) in fields {
            let rows = self.traffic.iter();
            let rows = rows.map(|t| {
                let labels = [("network", t.network.as_str()), ("container", &t.container)];
                (labels, field(t))
            });
            to.counters(name, help, rows)?;
        }
        to.gauge(
            "containers",
            "Containers attached on this host",
            self.status.ports as f64,
        )?;
        let of_here = self.groups.iter().filter(|row| row.vtep.is_none());
        let mut members: BTreeMap<&str, f64> = BTreeMap::new();
        for row in of_here {
            *members.entry(&row.network).or_default() += 1.0;
        }
        to.gauges(
            "network_group_members",
            "Multicast group memberships of containers on this host",
            members.iter().map(|(name, n)| ([("network", *name)], *n)),
        )?;
        let networks = self.networks.iter();
        let endpoints = networks.filter_map(|network| {
            let endpoints = network.endpoints? as f64;
            Some(([("network", network.name.as_str())], endpoints))
        });
        to.gauges(
            "network_endpoints",
            "Endpoints on all hosts, on networks with a container on this host",
            endpoints,
        )
    }

    fn vteps(&self, to: &mut Writer<'_>) -> Result<(), Error> {
        type Field = fn(&VtepInfo) -> Option<f64>;
        let fields: [(&str, &str, Field); 7] = [
            (
                "vtep_up",
                "1 if the other host's data path answers probes; absent before its first answer",
                |v| match v.data_path {
                    DataPath::Answers => Some(1.0),
                    DataPath::Silent => Some(0.0),
                    DataPath::Unknown => None,
                },
            ),
            (
                "vtep_latency_average_seconds",
                "Round-trip time between the data paths of two hosts, moving average",
                |v| v.latency.map(|l| l.average_us as f64 / 1e6),
            ),
            (
                "vtep_latency_min_seconds",
                "Minimum round-trip time of the last 100 probes",
                |v| v.latency.map(|l| l.min_us as f64 / 1e6),
            ),
            (
                "vtep_latency_p99_seconds",
                "99th percentile of the round-trip time of the last 100 probes",
                |v| v.latency.map(|l| l.p99_us as f64 / 1e6),
            ),
            (
                "vtep_loss_ratio",
                "Fraction of the last 100 probes that was not answered",
                |v| v.loss_percent.map(|percent| percent / 100.0),
            ),
            (
                "vtep_path_mtu_bytes",
                "Largest IP packet that gets through in both directions",
                |v| v.path_mtu.map(f64::from),
            ),
            (
                "vtep_next_hop_resolved",
                "1 if the next hop is resolved",
                |v| Some(f64::from(u8::from(v.interface.is_some()))),
            ),
        ];
        for (name, help, field) in fields {
            let rows: Vec<_> = self
                .vteps
                .iter()
                .filter_map(|v| Some((v.host_name.as_str(), v.address.to_string(), field(v)?)))
                .collect();
            let rows = rows
                .iter()
                .map(|(host, vtep, value)| ([("peer", *host), ("vtep", vtep)], *value));
            to.gauges(name, help, rows)?;
        }
        let probes = self.status.probes;
        let answers = [
            ([("kind", "in_time")], probes.answers),
            ([("kind", "late")], probes.late),
            ([("kind", "unknown")], probes.unknown),
        ];
        to.counters("probe_answers", "Answers to probes of VTEPs", answers)
    }

    fn cluster(&self, to: &mut Writer<'_>) -> Result<(), Error> {
        let (cluster, hosts) = (&self.cluster, &self.hosts);
        let states = ["alive", "suspect", "down"].map(|state| {
            let of_state = hosts.iter().filter(|host| host.state == state);
            ([("state", state)], of_state.count() as f64)
        });
        to.gauges(
            "cluster_hosts",
            "Hosts of the cluster, as this one sees them",
            states,
        )?;
        to.gauge(
            "cluster_managers",
            "Managers of the cluster",
            cluster.managers.len() as f64,
        )?;
        to.gauge(
            "cluster_quorum",
            "1 if the managers have a quorum, as far as this host knows",
            f64::from(u8::from(cluster.quorum)),
        )?;
        to.gauge(
            "cluster_history_conflicts",
            "Hosts whose cluster state the managers' history doesn't include: see 'overlay-dp cluster recover'",
            cluster.conflicts.len() as f64,
        )?;
        to.gauge(
            "cluster_managers_may_fail",
            "How many more managers may fail before nothing can be agreed on",
            cluster.may_fail as f64,
        )?;
        to.gauges(
            "cluster_backup_age_seconds",
            "Age of the newest backup that this manager has made by itself",
            cluster.backup.as_ref().map(|it| ([], it.age_s as f64)),
        )?;
        to.gauge(
            "cluster_leader_known",
            "1 if this host knows the managers' leader",
            f64::from(u8::from(cluster.leader.is_some())),
        )?;
        if let Some(end) = self.certificate_end {
            to.gauge(
                "certificate_end_timestamp_seconds",
                "Expiry of this host's certificate, as Unix time; it is renewed automatically 60 \
                 days before",
                end as f64,
            )?;
        }
        let index = cluster.version.rsplit_once('.');
        let index = index.and_then(|(_, index)| index.parse::<u64>().ok());
        to.gauge(
            "cluster_facts_version",
            "Version of the cluster state on this host; if it lags behind other hosts, updates \
             don't arrive",
            index.unwrap_or(0) as f64,
        )?;
        to.gauge(
            "cluster_networks",
            "Networks of the cluster",
            cluster.networks as f64,
        )?;
        let rtts: Vec<(&str, f64)> = hosts
            .iter()
            .filter_map(|host| Some((host.name.as_str(), host.rtt_us? as f64 / 1e6)))
            .collect();
        to.gauges(
            "gossip_round_trip_seconds",
            "Round-trip time of the control connection to another host's agent",
            rtts.iter().map(|(host, rtt)| ([("peer", *host)], *rtt)),
        )?;
        let refused = self.refused;
        let refused = [
            ("joins", refused.joins_refused),
            ("packets", refused.packets_refused),
            ("messages", refused.messages_refused),
            ("strangers", refused.strangers_refused),
            ("records", refused.records_refused),
        ];
        to.counters(
            "cluster_refused",
            "Protocol violations by other hosts",
            refused.map(|(what, n)| ([("what", what)], n)),
        )
    }

    fn dns(&self, to: &mut Writer<'_>) -> Result<(), Error> {
        let outcomes = self.status.names.iter();
        to.counters(
            "dns_questions",
            "DNS queries from containers since the agent started, by outcome",
            outcomes.map(|(outcome, n)| ([("outcome", outcome.as_str())], *n)),
        )
    }
}

/// Writes metrics as text, and leaves out families without rows.
struct Writer<'e>(DescriptorEncoder<'e>);

impl Writer<'_> {
    fn gauge(&mut self, name: &str, help: &str, value: f64) -> Result<(), Error> {
        self.gauges(name, help, [([], value)])
    }

    fn gauges<'l, const N: usize>(
        &mut self,
        name: &str,
        help: &str,
        rows: impl IntoIterator<Item = ([(&'static str, &'l str); N], f64)>,
    ) -> Result<(), Error> {
        self.family(
            name,
            help,
            rows.into_iter()
                .map(|(labels, value)| (labels, ConstGauge::new(value))),
        )
    }

    fn counters<'l, const N: usize>(
        &mut self,
        name: &str,
        help: &str,
        rows: impl IntoIterator<Item = ([(&'static str, &'l str); N], u64)>,
    ) -> Result<(), Error> {
        self.family(
            name,
            help,
            rows.into_iter()
                .map(|(labels, value)| (labels, ConstCounter::new(value))),
        )
    }

    fn family<'l, const N: usize, M: EncodeMetric>(
        &mut self,
        name: &str,
        help: &str,
        rows: impl IntoIterator<Item = ([(&'static str, &'l str); N], M)>,
    ) -> Result<(), Error> {
        let mut rows = rows.into_iter().peekable();
        let Some((_, first)) = rows.peek() else {
            return Ok(());
        };
        // The encoder takes the unit separately, and appends it again.
        let (stem, unit) = match name.rsplit_once('_') {
            Some((stem, "bytes")) => (stem, Some(Unit::Bytes)),
            Some((stem, "seconds")) => (stem, Some(Unit::Seconds)),
            Some((stem, unit @ "ratio")) => (stem, Some(Unit::Other(unit.to_owned()))),
            _ => (name, None),
        };
        let name = format!("overlay_dp_{stem}");
        let kind = first.metric_type();
        let to = &mut self.0;
        let mut encoder = to.encode_descriptor(&name, help, unit.as_ref(), kind)?;
        if N == 0 {
            return match rows.next() {
                Some((_, value)) => value.encode(encoder),
                None => Ok(()),
            };
        }
        rows.try_for_each(|(labels, value)| value.encode(encoder.encode_family(&labels)?))
    }
}
