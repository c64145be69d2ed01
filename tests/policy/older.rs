//! Flows that are older than their container's first policy, on ports that suggest either direction.
//!
//! ```text
//!   peer ── host1 ─ router ─ host2 ── denied, isolated, muted, jailed, revoked
//! ```

use std::net::IpAddr;
use std::path::Path;

use anyhow::{Result, ensure};
use overlay_lab::{
    Cluster, Container, Counts, FlowSpec, Flows, Lab, LabSpec, Style, ask_udp, released, test,
};

use super::{BIN, SOON, Teller};

/// A client's and a server's port. The kernel gives those from 32768 on to clients.
const PORTS: [(u16, u16); 4] = [
    (40_000, 7000),
    (20_000, 50_000),
    (41_000, 51_000),
    (21_000, 8000),
];
const VIP: [u8; 4] = [10, 0, 0, 100];

struct Bed<'l> {
    lab: &'l Lab,
    cluster: Cluster<'l>,
    flows: Flows,
    peer: Container,
    /// What is added to the next flows' ports.
    offset: u16,
}

impl<'l> Bed<'l> {
    fn start(lab: &'l Lab) -> Result<Bed<'l>> {
        let cluster = Cluster::start(lab, 1, "--on-exit keep")?;
        let (host, vip) = (lab.host(1), IpAddr::from(VIP));
        host.overlay("network create uber-net")?;
        host.overlay(&format!(
            "service create peers --network uber-net --ip {vip}"
        ))?;
        let options = "--network uber-net --service peers";
        Ok(Bed {
            lab,
            cluster,
            flows: Flows::start(),
            peer: Container::attach(host, lab.c(1), "peer", options)?,
            offset: 0,
        })
    }

    fn attach(&self, name: &str) -> Result<Container> {
        let container = Container::add(self.lab, 2, &self.lab.add_container(name)?, name)?;
        container.wait_reaches(&self.peer, SOON)?;
        Ok(container)
    }

    /// Starts a flow for each pair of ports, and waits until it runs both ways.
    fn flows(
        &mut self,
        client: &Container,
        (server, ip): (&Container, IpAddr),
        style: Style,
        ports: &[(u16, u16)],
    ) -> Result<Vec<usize>> {
        self.offset += 4;
        let add = |(client_port, port): &(u16, u16)| {
            self.flows.add(FlowSpec {
                client: client.ns.clone(),
                client_port: client_port + self.offset,
                server: server.ns.clone(),
                to: (ip, port + self.offset).into(),
                style,
            })
        };
        let flows = ports.iter().map(add).collect::<Result<Vec<_>>>()?;
        self.go_on(&flows, runs)?;
        Ok(flows)
    }

    /// Flows of both styles, on all ports.
    fn all_flows(&mut self, client: &Container, server: &Container) -> Result<Vec<usize>> {
        let mut add = |style| self.flows(client, (server, server.ip), style, &PORTS);
        Ok([add(Style::Streams)?, add(Style::Connected)?].concat())
    }

    fn policy(&self, name: &str, rule: &str) -> Result<()> {
        let line = format!("policy add {name} --network uber-net {rule}");
        self.lab.host(2).overlay(&line).map(drop)
    }

    fn go_on(&self, flows: &[usize], has_run: fn(&Counts, &Counts) -> bool) -> Result<()> {
        self.flows.settle()?;
        self.flows.wait("the flow goes on", flows, has_run)
    }

    /// Returns a check that nothing more of these flows has arrived.
    fn silence(&self, flows: &[usize]) -> Result<impl Fn(&Flows) -> Result<()> + use<>> {
        self.flows.settle()?;
        let count = |index: &usize| (*index, self.flows.counts(*index));
        let before: Vec<_> = flows.iter().map(count).collect();
        Ok(move |flows: &Flows| {
            flows.settle()?;
            for (index, before) in &before {
                let (flow, now) = (flows.describe(*index), flows.counts(*index));
                let is_silent = now.arrived() == before.arrived() && now.sent > before.sent;
                ensure!(is_silent, "{flow}: from {before:?} to {now:?}");
            }
            Ok(())
        })
    }

    fn replace_agent(&mut self, bin: &str) -> Result<()> {
        self.lab.host(2).install(Path::new(bin));
        self.cluster.restart_with(2, "")
    }
}

fn tcp_runs(before: &Counts, now: &Counts) -> bool {
    now.server_read > before.server_read && now.client_read > before.client_read
}

fn runs(before: &Counts, now: &Counts) -> bool {
    tcp_runs(before, now) && now.datagrams > before.datagrams && now.replies > before.replies
}

#[test]
fn a_first_policy_stops_what_it_denies_and_nothing_else() {
    test(BIN, LabSpec::default(), |lab| {
        let mut bed = Bed::start(lab)?;
        let peer = bed.peer.clone();
        let [denied, isolated, muted, revoked] =
            ["denied", "isolated", "muted", "revoked"].map(|name| bed.attach(name));
        let (denied, isolated, muted, revoked) = (denied?, isolated?, muted?, revoked?);
        let jailed = bed.attach("jailed")?;
        let either_end = [PORTS[0], PORTS[2], PORTS[3]];
        let stopped = [
            bed.all_flows(&peer, &denied)?,
            bed.all_flows(&peer, &isolated)?,
            bed.all_flows(&muted, &peer)?,
            bed.flows(&jailed, (&peer, peer.ip), Style::Streams, &either_end)?,
            bed.flows(&jailed, (&peer, peer.ip), Style::Connected, &PORTS)?,
            bed.flows(&muted, (&peer, VIP.into()), Style::Streams, &PORTS)?,
        ];
        let allowed_at_first = bed.all_flows(&peer, &revoked)?;
        let kept = [
            bed.flows(&isolated, (&peer, VIP.into()), Style::Streams, &PORTS)?,
            bed.flows(&peer, (&revoked, revoked.ip), Style::Streams, &PORTS[..1])?,
        ];
        let outside = Container {
            ns: lab.router().clone(),
            ..peer.clone()
        };
        let routed = (&outside, lab.host(2).gateway().into());
        let routed = bed.flows(&isolated, routed, Style::Streams, &PORTS)?;
        let kept_tcp = [
            bed.all_flows(&denied, &peer)?,
            bed.all_flows(&peer, &muted)?,
            bed.all_flows(&isolated, &peer)?,
        ];
        Teller::serve(&revoked.ns, 53, "revoked")?;

        bed.policy(
            "in",
            "--to container:denied --from service:peers --action deny",
        )?;
        bed.policy("only", "--to container:isolated --proto icmp")?;
        bed.policy(
            "out",
            "--egress --from container:muted --to service:peers --action deny",
        )?;
        bed.policy("jail", "--egress --from container:jailed --proto icmp")?;
        bed.policy("all", "--to container:revoked")?;
        bed.policy("ping", "--to container:revoked --proto icmp")?;
        let check_stopped = bed.silence(&stopped.concat())?;
        bed.go_on(&allowed_at_first, runs)?;
        bed.policy("quiet", "--egress --from container:revoked --proto icmp")?;
        bed.go_on(&kept.concat(), runs)?;
        bed.go_on(&routed, runs)?;
        bed.go_on(&kept_tcp.concat(), tcp_runs)?;
        // New flows work at once, also at an older listener.
        ensure!(ask_udp(&peer.ns, (revoked.ip, 53))?.0 == "revoked");
        let new = bed.flows(&isolated, (&peer, peer.ip), Style::Streams, &PORTS)?;
        lab.host(2).overlay("policy rm quiet all")?;
        let check_revoked = bed.silence(&allowed_at_first)?;

        bed.replace_agent(BIN)?;
        bed.go_on(&[&new[..], &kept[0]].concat(), runs)?;
        bed.go_on(&kept_tcp.concat(), tcp_runs)?;
        check_stopped(&bed.flows)?;
        check_revoked(&bed.flows)?;
        Ok([1, 2].map(|host| bed.cluster.take(host)))
    });
}

#[test]
fn after_an_upgrade_only_the_allowed_older_flows_go_on() {
    let released = released();
    test(&released, LabSpec::default(), |lab| {
        let mut bed = Bed::start(lab)?;
        let peer = bed.peer.clone();
        let (denied, isolated) = (bed.attach("denied")?, bed.attach("isolated")?);
        let stopped = [
            bed.all_flows(&peer, &denied)?,
            bed.flows(
                &peer,
                (&isolated, isolated.ip),
                Style::Streams,
                &[PORTS[0], PORTS[3]],
            )?,
        ];
        let older = bed.flows(&isolated, (&peer, peer.ip), Style::Connected, &PORTS[..1])?;
        bed.policy(
            "in",
            "--to container:denied --from service:peers --action deny",
        )?;
        bed.policy("only", "--to container:isolated --proto icmp")?;
        // The UDP flow is older than the policies, so its replies need one.
        bed.go_on(&older, tcp_runs)?;
        let high = [PORTS[0], PORTS[2]];
        let kept = [
            bed.flows(&isolated, (&peer, peer.ip), Style::Streams, &high)?,
            bed.flows(&denied, (&peer, peer.ip), Style::Connected, &high)?,
        ];

        bed.replace_agent(BIN)?;
        // The agent reads the sockets after its start, and each CPU caches decisions for a second.
        let mut check_stopped = None;
        overlay_lab::wait_until("the denied flows stop", SOON, || {
            let check = bed.silence(&stopped.concat()).ok();
            check_stopped = check.filter(|check| check(&bed.flows).is_ok());
            check_stopped.is_some()
        })?;
        bed.go_on(&kept.concat(), runs)?;
        bed.go_on(&older, tcp_runs)?;
        check_stopped.map_or(Ok(()), |check| check(&bed.flows))?;
        for bin in [released.as_str(), BIN] {
            bed.replace_agent(bin)?;
            bed.go_on(&older, tcp_runs)?;
            bed.go_on(&kept.concat(), runs)?;
        }
        Ok([1, 2].map(|host| bed.cluster.take(host)))
    });
}
