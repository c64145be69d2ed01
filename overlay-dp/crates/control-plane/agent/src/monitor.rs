//! Collects the flows whose packets are dropped, while somebody runs `overlay-dp monitor`.
//!
//! The programs, the slow path and the nftables table each report into a bounded queue. Clients poll,
//! and each request empties these queues into a log that all clients share.

use std::collections::{HashMap, VecDeque};
use std::net::IpAddr;
use std::time::Duration;

use anyhow::Result;
use overlay_api::monitor::{DroppedFlow, DroppedFlows, FlowEnd};
use overlay_common::conntrack::{self, FlowKey, Scratch, Untracked};
use overlay_common::counters::DropReason;
use overlay_common::monitor::Report;
use overlay_common::policy::Direction;
use overlay_common::verdict::Frame as _;
use overlay_common::wire::{Ip16, be16};
use overlay_common::{punt, resolver};
use overlay_core::model::{MacAddr, Vni, ip_addr};
use overlay_dataplane::slowpath::Bytes;
use overlay_dataplane::tables::Tables;
use overlay_dataplane::{Asked, Datapath, Inner, View};
use overlay_netfilter::trace::Traces;
use tokio::time::Instant;

use crate::egress::Egress;
use crate::local::{ContainerPort, LocalState};
use crate::policies::Domains;
use crate::timer::wait_until;

/// How long drops are reported after a client's last request.
const LEASE: Duration = Duration::from_secs(3);
/// The most reports that one request reads from each queue.
const MAX_REPORTS: usize = 2048;
/// The most flows that one request adds to the log.
const MAX_FLOWS: usize = 256;
/// The most flows that the log keeps for slower clients.
const MAX_LOG: usize = 4096;

/// The log, while somebody watches.
#[derive(Default)]
pub struct Monitor {
    session: Option<Session>,
    /// The number of flows that were ever added to the log.
    count: u64,
}

struct Session {
    until: Instant,
    log: VecDeque<DroppedFlow>,
    /// `None` on a kernel without nftables.
    traces: Option<Traces>,
}

impl Monitor {
    /// Returns the flows from position `after` on, or from now on. Starts to watch, or goes on.
    ///
    /// # Errors
    /// Returns an error if the kernel refuses.
    pub fn poll(
        &mut self,
        after: Option<u64>,
        (datapath, egress): (&mut Datapath, &mut Egress),
        (local, domains): (&LocalState, &Domains),
    ) -> Result<DroppedFlows> {
        if self.session.is_none() {
            // What is left in the queues is old.
            datapath.take_drops(MAX_REPORTS);
            datapath.slow().unanswered().take_new();
            domains.watch().take_refused();
            egress.set_watched(true);
        }
        let session = self.session.get_or_insert_with(|| Session {
            until: Instant::now(),
            log: VecDeque::new(),
            traces: Traces::open().ok(),
        });
        session.until = Instant::now() + LEASE;
        datapath.report_drops(Some(LEASE))?;
        let reports = datapath.take_drops(MAX_REPORTS).into_iter();
        let tables = datapath.tables().read();
        let locate = |it: Report| {
            (
                it,
                View(&tables).inner(&Bytes::whole(it.frame()), it.ifindex),
            )
        };
        let mut reports: Vec<_> = reports.map(locate).collect();
        let denied = session.traces.iter_mut();
        let denied = denied
            .flat_map(|traces| egress.firewall().denied_packets(traces, MAX_REPORTS))
            .chain(egress.sandboxes.denied_packets(MAX_REPORTS));
        reports.extend(
            denied.filter_map(|(reason, packet)| report_of(reason, &packet, &tables, local)),
        );

        // Packets that have passed in audit mode must not displace real drops.
        reports.sort_by_key(|(report, _)| report.reason == DropReason::PolicyAudit as u32);
        let mut flows = summarize(&reports, &tables, domains);
        for ((ifindex, name), count) in domains.watch().take_refused() {
            flows.extend(
                local
                    .port_at(ifindex)
                    .map(|port| refused_query(port, name, count)),
            );
        }
        let unanswered = datapath.slow().unanswered().take_new();
        for (Asked { ifindex, ip }, count) in unanswered {
            let port = local.port_at(ifindex);
            flows.extend(port.map(|port| unanswered_request(port, ip, count)));
        }
        self.count += flows.len() as u64;
        session.log.extend(flows);
        session
            .log
            .drain(..session.log.len().saturating_sub(MAX_LOG));
        let wanted = self.count.saturating_sub(after.unwrap_or(self.count));
        let skipped = session.log.len().saturating_sub(wanted as usize);
        Ok(DroppedFlows {
            flows: session.log.range(skipped..).cloned().collect(),
            next: self.count,
        })
    }

    /// Waits until nobody watches any more. Call [`Monitor::stop`] next. Cancel safe.
    pub async fn wait(&self) {
        wait_until(self.session.as_ref().map(|session| session.until)).await;
    }

    /// Stops the reports.
    pub fn stop(&mut self, datapath: &mut Datapath, egress: &mut Egress) {
        self.session = None;
        egress.set_watched(false);
        // The programs' deadline passes anyway.
        let _ = datapath.report_drops(None);
    }
}

fn refused_query(port: &ContainerPort, name: String, count: u64) -> DroppedFlow {
    let mut flow = flow_from(
        port,
        resolver::DOCKER.into(),
        "dns",
        DropReason::Policy,
        count,
    );
    (flow.to.port, flow.domain) = (Some(53), Some(name));
    flow.policy = Some("no egress policy allows this name".to_owned());
    flow
}

/// The container's kernel drops the packets themselves, so only its requests for the address show.
fn unanswered_request(port: &ContainerPort, ip: IpAddr, count: u64) -> DroppedFlow {
    let protocol = if ip.is_ipv4() { "arp" } else { "icmp" };
    flow_from(port, ip, protocol, DropReason::UnknownDestination, count)
}

fn flow_from(
    ContainerPort { endpoint, .. }: &ContainerPort,
    to: IpAddr,
    protocol: &str,
    reason: DropReason,
    packets: u64,
) -> DroppedFlow {
    let end = |mac, ip| FlowEnd {
        name: None,
        service: None,
        mac,
        ip,
        port: None,
    };
    let own = endpoint.ips.iter().find(|ip| ip.is_ipv4() == to.is_ipv4());
    DroppedFlow {
        vni: Some(endpoint.vni),
        network: None,
        from: end(Some(endpoint.mac), own.or(endpoint.ips.first()).copied()),
        to: end(None, Some(to)),
        domain: None,
        protocol: protocol.to_owned(),
        reason: reason.name().to_owned(),
        policy: None,
        packets,
    }
}

/// Makes a frame of the headers of a packet that the nftables table has dropped or audited: one that a
/// pod sends, or one on Docker's bridge.
fn report_of(
    reason: DropReason,
    packet: &[u8],
    tables: &Tables,
    local: &LocalState,
) -> Option<(Report, Option<Inner>)> {
    let ethertype = punt::ip_ethertype(*packet.first()?);
    let mut frame = [&[0; 12][..], &ethertype.to_be_bytes(), packet].concat();
    let flow = parse(&frame, 0).flow;
    let port_at = |ip: Ip16, direction| {
        let ip = ip_addr(&ip);
        let has_it = |it: &&ContainerPort| {
            let filter = tables.filter_entry(it.ifindex());
            (it.endpoint.ips.contains(&ip) || it.other_ips().any(|own| own == ip))
                && filter.is_some_and(|filter| filter.sets(direction).restrict())
        };
        local.containers().find(has_it)
    };
    let from = port_at(flow.src, Direction::Egress);
    let port = from.or_else(|| port_at(flow.dst, Direction::Ingress))?;
    let (vni, ifindex) = (port.endpoint.vni, Some(port.ifindex()));
    let (gateway, own) = (tables.network(vni)?.gateway_mac().0, port.endpoint.mac.0);
    let (macs, from, to) = match from {
        Some(_) => ([gateway, own], ifindex, None),
        None => ([own, gateway], None, ifindex),
    };
    frame[..12].copy_from_slice(macs.as_flattened());
    let inner = Inner {
        at: 0,
        vni: vni.get(),
        from,
        to,
    };
    Some((Report::new(reason, port.ifindex(), &frame), Some(inner)))
}

/// One entry for each flow and reason, in the order of their first packets.
fn summarize(
    reports: &[(Report, Option<Inner>)],
    tables: &Tables,
    domains: &Domains,
) -> Vec<DroppedFlow> {
    let (view, mut flows) = (View(tables), Vec::<DroppedFlow>::new());
    let mut known: HashMap<(u32, u32, FlowKey), usize> = HashMap::new();
    for &(report, inner) in reports {
        let frame = Bytes::whole(report.frame());
        let at = inner.map_or(0, |inner| inner.at);
        let Scratch { packet, .. } = parse(report.frame(), at);
        let (flow, vni) = (packet.flow, inner.map_or(0, |inner| inner.vni));
        if let Some(index) = known.get(&(report.reason, vni, flow)) {
            flows[*index].packets += 1;
            continue;
        }
        let Some(reason) = DropReason::ALL.get(report.reason as usize) else {
            continue;
        };
        if flows.len() == MAX_FLOWS {
            continue;
        }
        let is_ip = packet.version != 0;
        let end = |mac_at, ip: Ip16, port| FlowEnd {
            name: None,
            service: None,
            mac: frame.load(mac_at).filter(|_| inner.is_some()).map(MacAddr),
            ip: is_ip.then(|| ip_addr(&ip)),
            port: (packet.has_header() && packet.has_ports()).then_some(port),
        };
        let [s0, s1, d0, d1] = flow.ports;
        let policy = inner.and_then(|inner| match reason {
            DropReason::Policy => view.denial(&frame, inner),
            DropReason::PolicyAudit => view.audit_denial(&frame, inner),
            _ => None,
        });
        let to = end(at, flow.dst, be16(d0, d1));
        let sender = inner.and_then(|inner| inner.from).zip(to.ip);
        known.insert((report.reason, vni, flow), flows.len());
        flows.push(DroppedFlow {
            vni: Vni::new(vni),
            network: None,
            from: end(at + 6, flow.src, be16(s0, s1)),
            to,
            domain: sender.and_then(|(ifindex, ip)| domains.name_of(ifindex, ip)),
            protocol: protocol(&packet),
            reason: reason.name().to_owned(),
            policy,
            packets: 1,
        });
    }
    flows
}

/// Parses the headers of a frame whose Ethernet header is at `at`.
pub fn parse(frame: &[u8], at: usize) -> Scratch {
    let mut scratch = Scratch::default();
    conntrack::parse(&Bytes::whole(frame), &Untracked, &mut scratch, at, 0);
    scratch
}

fn protocol(packet: &conntrack::Headers) -> String {
    match (packet.part, packet.version, packet.flow.protocol) {
        (conntrack::Part::Arp, ..) => "arp",
        (_, 0, _) => "ethernet",
        (.., 0) => "ip",
        (.., 1) => "icmp",
        (.., 6) => "tcp",
        (.., 17) => "udp",
        (.., 132) => "sctp",
        (.., number) => return number.to_string(),
    }
    .to_owned()
}
