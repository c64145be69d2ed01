//! New connections find a task that listens, through the VIP and through a published port.
//!
//! c1 on host1, and c2 and c5 on host2, are tasks. c3 on host3 and c4 on host1 are clients.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::io::{ErrorKind, Read as _};
use std::net::{IpAddr, Ipv6Addr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use overlay_common::wire::PROTO_TCP;
use overlay_lab::{
    Cluster, Container, Flapping, Lab, Ns, Outside, Teller, Told, ask_udp, http, test, wait_until,
};
use overlay_netfilter::conntrack::{self, Filter};

use super::{BIN, SOON, TASK, at, attach, reaches_at, refuses_at, service, spec};

const METRICS: &str = "127.0.0.1:9478";
const PORTS: &str = "--publish-add 8080:80 --publish-add 8080:80/udp --publish-add 8081-8082:81-82";
/// Enough connections that each task is the first one of some.
const CONNECTIONS: usize = 24;
const OUTCOMES: [&str; 6] = [
    "accepted",
    "redispatched",
    "refused",
    "unanswered",
    "closed",
    "denied",
];

#[test]
fn tcx_redispatches() {
    exercise("tcx", "--ipv6", |bed| {
        bed.a_single_listener_is_found()?;
        bed.a_clients_connections_take_turns()?;
        bed.a_closed_port_is_refused_and_shown()?;
        bed.only_the_service_is_redispatched()?;
        bed.datagrams_leave_a_closed_port()?;
        bed.the_hosts_conntrack_names_no_task()?;
        bed.a_task_without_a_link_needs_no_agent()
    });
}

#[test]
fn xdp_redispatches() {
    exercise("xdp", "--ipv6", |bed| {
        bed.a_single_listener_is_found()?;
        bed.datagrams_leave_a_closed_port()?;
        bed.a_silent_task_costs_one_retransmission()?;
        bed.a_task_without_a_link_needs_no_agent()
    });
}

#[test]
fn encrypted_networks_redispatch() {
    exercise("tcx", "--ipv6 --encrypted", |bed| {
        bed.a_single_listener_is_found()?;
        bed.flapping_servers_refuse_nobody()
    });
}

#[test]
fn options_and_policies_decide_as_before() {
    exercise("tcx", "", |bed| {
        bed.a_silent_task_costs_one_retransmission()?;
        bed.flapping_servers_refuse_nobody()?;
        bed.a_port_is_used_again_after_a_reset()?;
        bed.a_sticky_client_has_one_substitute()?;
        bed.a_sticky_client_outlasts_a_lost_syn()?;
        bed.a_banned_client_is_no_failure()?;
        bed.a_rule_for_a_task_is_named()?;
        bed.a_service_without_a_vip_is_published()?;
        bed.other_hosts_tasks_stand_in_for_preferred_ones()?;
        bed.policies_apply_to_each_attempt()?;
        bed.an_unready_task_is_no_substitute()?;
        bed.a_host_can_switch_it_off()
    });
}

#[test]
fn the_first_answer_wins_on_a_slow_link() {
    exercise("tcx", "", |bed| {
        bed.a_round_trip_is_longer_than_a_retransmission()
    });
}

struct Bed<'a> {
    lab: &'a Lab,
    cluster: Cluster<'a>,
    vips: Vec<IpAddr>,
    tasks: [Container; 3],
    clients: [Container; 2],
    outside: Outside,
    /// The servers at port 80, by the index of their task.
    servers: BTreeMap<usize, Teller>,
}

fn exercise(datapath: &str, network: &str, steps: impl FnOnce(&mut Bed<'_>) -> Result<()>) {
    test(BIN, spec(), |lab| {
        let outside = Outside::connect(lab)?;
        outside.with_ipv6(lab)?;
        let args = format!("--datapath {datapath} --metrics {METRICS} --on-exit keep");
        let (cluster, vips) = service(lab, &args, network)?;
        lab.host(1)
            .overlay(&format!("service update web {PORTS}"))?;
        let client = |host, number| attach(lab, host, number, "--network uber-net");
        let task = |host, number| attach(lab, host, number, TASK);
        let mut bed = Bed {
            lab,
            cluster,
            vips,
            tasks: [task(1, 1)?, task(2, 2)?, task(2, 5)?],
            clients: [client(3, 3)?, client(1, 4)?],
            outside,
            servers: BTreeMap::new(),
        };
        for task in &bed.tasks {
            // Otherwise a task only refuses one packet a second with ICMP.
            task.ns
                .run("sysctl -qw net.ipv4.icmp_ratelimit=0 net.ipv6.icmp.ratelimit=0")?;
        }
        bed.wait_for_all_tasks()?;
        steps(&mut bed)?;
        lab.verify_clean(SOON)
    });
}

impl Bed<'_> {
    fn a_single_listener_is_found(&mut self) -> Result<()> {
        for task in 0..self.tasks.len() {
            self.listen(&[task])?;
            for (from, to) in self.paths() {
                ensure!(
                    servers(&from, to)? == self.names(&[task]),
                    "{} to {to}",
                    from.label()
                );
            }
        }
        // A port of a range, and firewalls that refuse with ICMP errors.
        for (task, code) in [(1, "port-unreachable"), (2, "admin-prohibited")] {
            let chain = "chain input { type filter hook input priority 0";
            let rule = format!("tcp dport 82 reject with icmpx {code}");
            nft(
                &self.tasks[task].ns,
                &format!("table inet own {{ {chain}; {rule}; }}; }}"),
            )?;
        }
        let server = Teller::serve(&self.tasks[0].ns, 82, "c1")?;
        for to in self.published(3) {
            ensure!(servers(&self.outside.ns, (to.ip(), 8082).into())? == self.names(&[0]));
        }
        server.close()?;
        self.tasks[1..]
            .iter()
            .try_for_each(|task| nft(&task.ns, "delete table inet own"))
    }

    fn a_clients_connections_take_turns(&mut self) -> Result<()> {
        self.listen(&[0, 1, 2])?;
        for vip in self.vips.iter().cycle().take(20) {
            let pool = self
                .tasks
                .iter()
                .map(|_| Ok(Told::connect(&self.clients[0].ns, at(*vip))?.server));
            let pool = pool.collect::<Result<BTreeSet<_>>>()?;
            ensure!(pool == self.names(&[0, 1, 2]), "{pool:?}");
            // Neither another client nor another port takes this one's turn.
            Told::connect(&self.clients[1].ns, at(*vip))?;
            ensure!(Told::connect(&self.clients[0].ns, (*vip, 79)).is_err());
        }
        Ok(())
    }

    fn a_closed_port_is_refused_and_shown(&mut self) -> Result<()> {
        self.listen(&[])?;
        for (from, to) in self.paths() {
            let before = from.repeated_syns()?;
            refuses_at(&from, to)?;
            ensure!(
                from.repeated_syns()? == before,
                "{} waits for {to}",
                from.label()
            );
        }
        self.listen(&[0])?;
        let (client, vip) = (self.clients[0].ns.clone(), self.vips[0]);
        let before = self.outcomes(3)?;
        servers(&client, at(vip))?;
        ensure!(Told::connect(&client, (vip, 79)).is_err());
        self.ignore_syns(&[0, 1, 2], true)?;
        ensure!(Told::connect(&client, at(vip)).is_err());
        self.ignore_syns(&[0, 1, 2], false)?;
        self.listen(&[])?;
        ensure!(Told::connect(&client, at(vip)).is_err());
        // Now the service accepts nothing at all.
        ensure!(Told::connect(&client, (vip, 78)).is_err());
        self.listen(&[0])?;
        let expected = [CONNECTIONS / 3, 2 * CONNECTIONS / 3, 2, 1, 1, 0];
        let mut grown = Vec::new();
        wait_until("the outcomes are counted", SOON, || {
            let now = self.outcomes(3).unwrap_or(before);
            grown = Vec::from_iter(now.iter().zip(before).map(|(now, before)| now - before));
            grown == expected
        })
        .with_context(|| format!("{grown:?}"))?;
        // The other hosts' clients were refused by all tasks.
        for (from, to) in self.paths() {
            servers(&from, to)?;
        }
        let tasks = self.lab.host(2).overlay_json("service ps web")?;
        for task in tasks.as_array().context("no tasks")? {
            let refuses = task["refuses"]
                .as_array()
                .is_some_and(|ports| ports.contains(&80.into()));
            ensure!(refuses == (task["name"] != "c1"), "{tasks:#}");
        }
        let shown = self.lab.host(2).overlay("service ps web")?;
        ensure!(shown.contains("yes, refuses ports 78,80"), "{shown}");
        let status = self.lab.host(3).overlay("status")?;
        let findings = Vec::from_iter(
            status
                .lines()
                .filter(|line| line.contains("lately refused")),
        );
        ensure!(
            findings.len() == 1 && findings[0].contains("c2, c5"),
            "{status}"
        );
        Ok(())
    }

    /// A connection to a task's own address or port is for that task alone.
    fn only_the_service_is_redispatched(&mut self) -> Result<()> {
        self.listen(&[1])?;
        let (host, deaf) = (self.lab.host(1), &self.tasks[0]);
        deaf.detach(host)?;
        let options = format!("{TASK} --ip {} --publish 9090:80", deaf.ip);
        self.tasks[0] = attach(self.lab, 1, 1, &options)?;
        refuses_at(&self.outside.ns, (host.ip, 9090).into())?;
        for from in [&host.ns, &self.clients[0].ns] {
            refuses_at(from, at(self.tasks[0].ip))?;
        }
        // A saved ruleset must load again, or the host's whole firewall would be lost at the next boot.
        let (saved, listed) = (
            self.lab.dir().join("ruleset"),
            host.ns.run("nft list ruleset")?,
        );
        std::fs::write(&saved, listed)?;
        let empty = self.lab.add_container("empty")?;
        empty.run(&format!("nft -f {}", saved.display()))?;
        self.wait_for_all_tasks()
    }

    fn datagrams_leave_a_closed_port(&mut self) -> Result<()> {
        for (from, to) in self.paths() {
            let socket = from.within(|| Ok(UdpSocket::bind((Ipv6Addr::UNSPECIFIED, 0))?))?;
            socket.connect(to)?;
            socket.set_read_timeout(Some(SOON))?;
            for task in [0, 1, 2, 0] {
                self.listen(&[task])?;
                let mut answer = [0; 99];
                // Each attempt costs one datagram. The first task may come up again before all others have.
                let mut ask = || socket.send(b"?").and_then(|_| socket.recv(&mut answer));
                let is_served = (0..=self.tasks.len()).any(|_| ask().is_ok());
                let name = self.tasks[task].name.as_bytes();
                ensure!(
                    is_served && answer.starts_with(name),
                    "{} to {to}",
                    from.label()
                );
            }
        }
        Ok(())
    }

    /// So connections go on when another task is removed, and when the host forgets its neighbours.
    fn the_hosts_conntrack_names_no_task(&mut self) -> Result<()> {
        self.listen(&[0])?;
        let connect = |to| Told::connect(&self.outside.ns, to);
        let targets = self.published(3).into_iter().cycle().take(CONNECTIONS);
        let mut open = targets.map(connect).collect::<Result<Vec<_>>>()?;
        let (host, mut servers) = (self.lab.host(3), BTreeSet::new());
        let filter = Filter::ToPort {
            protocol: PROTO_TCP,
            port: 8080,
        };
        host.ns.within(|| {
            Ok(conntrack::for_each(filter, |flow| {
                servers.extend([flow.by])
            })?)
        })?;
        ensure!(
            servers == self.vips.iter().map(|vip| at(*vip)).collect(),
            "{servers:?}"
        );
        self.tasks[2].detach(self.lab.host(2))?;
        for restarts in [false, true] {
            if restarts {
                self.cluster.restart_with(3, "")?;
            }
            self.lab.verify_clean(SOON)?;
            host.ns.run("ip neigh flush all")?;
            open.iter_mut().try_for_each(|told| told.echo(1 << 16))?;
        }
        self.tasks[2] = attach(self.lab, 2, 5, TASK)?;
        self.wait_for_all_tasks()
    }

    /// Docker sets a task's link down when it ends, and deleting a namespace removes it.
    fn a_task_without_a_link_needs_no_agent(&mut self) -> Result<()> {
        self.listen(&[0])?;
        // The other hosts take 3 s to drain a silent agent's tasks, and host2's own programs never do.
        self.cluster.kill(2);
        let mut paths = self.paths();
        paths.retain(|(from, _)| {
            !self.tasks[1..]
                .iter()
                .any(|task| task.ns.name() == from.name())
        });
        self.tasks[1].ns.run("ip link set eth0 down")?;
        self.tasks[2].ns.run("ip link del eth0")?;
        wait_until("the port has lost its carrier", SOON, || {
            let links = self.lab.host(2).ns.run("ip link");
            links.is_ok_and(|links| links.contains("NO-CARRIER"))
        })?;
        for (from, to) in paths {
            ensure!(
                servers(&from, to)? == self.names(&[0]),
                "{} to {to}",
                from.label()
            );
        }
        self.cluster.restart(2)?;
        self.tasks[1].detach(self.lab.host(2))
    }

    fn a_silent_task_costs_one_retransmission(&mut self) -> Result<()> {
        self.listen(&[0, 1, 2])?;
        self.ignore_syns(&[1], true)?;
        let published = self.published(3)[0];
        for (from, to) in [
            (&self.clients[0].ns, at(self.vips[0])),
            (&self.outside.ns, published),
        ] {
            let before = from.repeated_syns()?;
            // All at once, because some take a second.
            let all = std::thread::scope(|scope| {
                let connect = |_| scope.spawn(|| Told::connect(from, to)?.echo(1000));
                let threads = Vec::from_iter((0..2 * CONNECTIONS).map(connect));
                threads
                    .into_iter()
                    .try_for_each(|thread| thread.join().unwrap())
            });
            all.with_context(|| format!("{} to {to}", from.label()))?;
            ensure!(
                from.repeated_syns()? > before,
                "no SYN went to the silent task"
            );
        }
        self.ignore_syns(&[1], false)
    }

    fn flapping_servers_refuse_nobody(&mut self) -> Result<()> {
        self.listen(&[2])?;
        let mut flapping = Flapping::default();
        for task in &self.tasks[..2] {
            flapping.add_server(&task.ns, 80);
        }
        for (from, to) in self.paths() {
            flapping.add_client(&from, to);
        }
        let before = self.outcomes(3)?[1];
        wait_until("connections are redispatched", SOON, || {
            self.outcomes(3).is_ok_and(|now| now[1] > before + 100)
        })?;
        let tally = flapping.finish()?;
        // How many connections a server has not yet read when it stops depends on the machine's load.
        ensure!(
            tally.refused.is_empty() && tally.served > tally.broken,
            "{tally:?}"
        );
        Ok(())
    }

    /// The host's conntrack still has the earlier connection, and doesn't call the next SYN new.
    fn a_port_is_used_again_after_a_reset(&mut self) -> Result<()> {
        self.listen(&[])?;
        let to = self.published(3)[0];
        let connect = |port| self.outside.connect_from(port, to);
        for task in self.tasks.iter().cycle().take(4) {
            let listener = task.ns.within(|| Ok(TcpListener::bind("0.0.0.0:80")?))?;
            let ports = (20_000..).take(CONNECTIONS);
            let open = ports.map(connect).collect::<Result<Vec<_>>>();
            drop(listener);
            for mut socket in open.with_context(|| format!("{} listens", task.name))? {
                let error = socket.read(&mut [0]).err().map(|error| error.kind());
                ensure!(error == Some(ErrorKind::ConnectionReset), "{error:?}");
            }
        }
        Ok(())
    }

    fn a_sticky_client_has_one_substitute(&mut self) -> Result<()> {
        self.listen(&[0, 1, 2])?;
        self.update("--sticky")?;
        let published = [1, 2, 3].map(|host| self.published(host)[0]);
        let paths = [
            (self.clients[0].ns.clone(), &[at(self.vips[0])][..]),
            (self.outside.ns.clone(), &published),
        ];
        for (from, targets) in paths {
            let mut listening = vec![0, 1, 2];
            while !listening.is_empty() {
                self.listen(&listening)?;
                let mut seen = BTreeSet::new();
                for to in targets {
                    seen.extend(servers(&from, *to)?);
                }
                ensure!(seen.len() == 1, "{}: {seen:?}", from.label());
                listening.retain(|task| !seen.contains(&self.tasks[*task].name));
            }
        }
        self.update("--sticky=false")
    }

    fn a_sticky_client_outlasts_a_lost_syn(&mut self) -> Result<()> {
        self.listen(&[0, 1, 2])?;
        self.update("--sticky")?;
        let every_other = "table inet own { chain input { type filter hook input priority 0; \
                           tcp flags syn numgen inc mod 2 0 drop; }; }";
        for (from, to) in [
            (&self.clients[0].ns, at(self.vips[0])),
            (&self.outside.ns, self.published(3)[0]),
        ] {
            let (own, before) = (Told::connect(from, to)?.server, from.repeated_syns()?);
            let task = self
                .tasks
                .iter()
                .find(|task| task.name == own)
                .context("no task")?;
            nft(&task.ns, every_other)?;
            ensure!(
                Told::connect(from, to)?.server == own && from.repeated_syns()? > before,
                "{to}"
            );
            nft(&task.ns, "delete table inet own")?;
        }
        self.update("--sticky=false")
    }

    /// Host 1 has a task and balances, while host 3 only hears from the tasks' hosts.
    fn a_banned_client_is_no_failure(&mut self) -> Result<()> {
        self.listen(&[0, 1, 2])?;
        self.lab
            .host(1)
            .overlay("policy add ban --network uber-net --from outside --action deny")?;
        self.lab.verify_clean(SOON)?;
        for host in [1, 3] {
            let (before, to) = (self.outcomes(host)?, self.published(host)[0]);
            for _ in 0..CONNECTIONS {
                let connect = || Ok(TcpStream::connect_timeout(&to, Duration::from_millis(50)));
                let error = self
                    .outside
                    .ns
                    .within(connect)?
                    .err()
                    .map(|error| error.kind());
                ensure!(error == Some(ErrorKind::TimedOut), "{error:?}");
            }
            let denied = self.outcomes(host)?[5] - before[5];
            ensure!(denied == CONNECTIONS, "host{host} counts {denied}");
        }
        self.lab.host(1).overlay("policy rm ban")?;
        self.lab.verify_clean(SOON)
    }

    fn a_rule_for_a_task_is_named(&mut self) -> Result<()> {
        self.listen(&[0, 1, 2])?;
        let (host, to) = (self.lab.host(3), self.published(3)[0]);
        let reject = |ip| {
            let chain = "chain forward { type filter hook forward priority 0";
            nft(
                &host.ns,
                &format!("table inet own {{ {chain}; ip daddr {ip} tcp dport 80 reject; }}; }}"),
            )
        };
        reject(self.tasks[0].ip)?;
        ensure!(servers(&self.outside.ns, to)?.contains("c1"));
        let said = host
            .overlay("verify")
            .unwrap_or_else(|error| format!("{error:#}"));
        ensure!(
            said.contains(&format!(
                "rule 1 of the chain 'forward' in the table own names the task {}",
                self.tasks[0].ip
            )),
            "{said}"
        );
        reject(self.vips[0])?;
        refuses_at(&self.outside.ns, to)?;
        nft(&host.ns, "delete table inet own")
    }

    /// Two such services have the same address and target port in the host's conntrack.
    fn a_service_without_a_vip_is_published(&mut self) -> Result<()> {
        let (host, mut tasks) = (self.lab.host(1), Vec::new());
        for (name, port) in [("one", 9001), ("two", 9002)] {
            let options =
                format!("--network uber-net --endpoint-mode dnsrr -p {port}:80 -p {port}:80/udp");
            host.overlay(&format!("service create {name} {options}"))?;
            let (ns, options) = (
                self.lab.add_container(name)?,
                format!("--network uber-net --service {name}"),
            );
            let task = Container::attach(host, &ns, &format!("{name}1"), &options)?;
            tasks.push((Teller::serve(&ns, 80, &task.name)?, task, port));
        }
        for (_, task, port) in &tasks {
            for to in [1, 3].map(|host| SocketAddr::from((self.lab.host(host).ip, *port))) {
                reaches_at(&self.outside.ns, to, &[task])?;
                ensure!(ask_udp(&self.outside.ns, to)?.0 == task.name);
            }
        }
        Ok(())
    }

    /// Each client retransmits its SYN before the first answer comes.
    fn a_round_trip_is_longer_than_a_retransmission(&mut self) -> Result<()> {
        const ROUND_TRIP: Duration = Duration::from_millis(1200);
        let paths = [
            (&self.clients[0].ns, at(self.vips[0])),
            (&self.outside.ns, self.published(3)[0]),
        ];
        // Only the tunnel is slow.
        self.lab
            .router()
            .run("ip rule add priority 150 ipproto tcp lookup main")?;
        let distance = self.lab.move_apart(ROUND_TRIP, 0)?;
        let ask = |(from, to): (&Ns, SocketAddr)| {
            let mut socket =
                from.within(|| Ok(TcpStream::connect_timeout(&to, 2 * ROUND_TRIP)?))?;
            socket.set_read_timeout(Some(4 * ROUND_TRIP))?;
            anyhow::Ok(socket.read_exact(&mut [0])?)
        };
        std::thread::scope(|scope| {
            let all = paths.into_iter().cycle().take(CONNECTIONS);
            let threads = Vec::from_iter(all.map(|path| scope.spawn(move || ask(path))));
            threads
                .into_iter()
                .try_for_each(|thread| thread.join().unwrap())
        })?;
        ensure!(self.clients[0].ns.repeated_syns()? > 0);
        // Without a reset, a task repeats its SYN-ACK for a minute.
        let is_waiting = |task: &Container| {
            task.ns
                .run("ss -Htn state syn-recv")
                .is_ok_and(|all| !all.is_empty())
        };
        wait_until("the other tasks are reset", 4 * ROUND_TRIP, || {
            !self.tasks.iter().any(is_waiting)
        })?;
        for host in self.lab.hosts() {
            self.lab
                .router()
                .run(&format!("ip rule del iif {}", host.router_port()))?;
        }
        drop(distance);
        Ok(())
    }

    fn other_hosts_tasks_stand_in_for_preferred_ones(&mut self) -> Result<()> {
        self.update("--prefer-local")?;
        let paths = [
            (self.tasks[1].ns.clone(), at(self.vips[0])),
            (self.outside.ns.clone(), self.published(2)[0]),
        ];
        for (listening, expected) in [(&[0, 2][..], 2), (&[0], 0)] {
            self.listen(listening)?;
            for (from, to) in &paths {
                ensure!(
                    servers(from, *to)? == self.names(&[expected]),
                    "{listening:?}"
                );
            }
        }
        self.update("--prefer-local=false")
    }

    fn policies_apply_to_each_attempt(&mut self) -> Result<()> {
        self.listen(&[0])?;
        let (host, vip) = (self.lab.host(1), at(self.vips[0]));
        for rule in [
            "in --to container:c1 --from container:c4 --action deny",
            "out --egress --from container:c3 --to container:c1 --action deny",
        ] {
            host.overlay(&format!("policy add {rule} --network uber-net"))?;
        }
        self.lab.verify_clean(SOON)?;
        for client in &self.clients {
            for _ in &self.tasks {
                let connect = || {
                    Ok(TcpStream::connect_timeout(
                        &vip,
                        Duration::from_millis(300),
                    )?)
                };
                ensure!(
                    client.ns.within(connect).is_err(),
                    "{} is admitted",
                    client.name
                );
            }
        }
        // The other tasks are not denied.
        self.listen(&[2])?;
        for client in &self.clients {
            ensure!(Told::connect(&client.ns, vip)?.server == "c5");
        }
        host.overlay("policy rm in out")?;
        self.lab.verify_clean(SOON)
    }

    fn an_unready_task_is_no_substitute(&mut self) -> Result<()> {
        self.listen(&[0])?;
        let healthy = Teller::serve(&self.tasks[1].ns, 90, "healthy")?;
        self.update("--check tcp:90 --health-interval 100ms --health-retries 1")?;
        for (from, to) in self.paths() {
            refuses_at(&from, to)?;
        }
        self.update("--no-healthcheck")?;
        healthy.close()?;
        self.wait_for_all_tasks()
    }

    fn a_host_can_switch_it_off(&mut self) -> Result<()> {
        self.cluster.restart_with(3, "--no-redispatch")?;
        self.wait_for_all_tasks()?;
        self.listen(&[0])?;
        refuses_at(&self.clients[0].ns, at(self.vips[0]))?;
        refuses_at(&self.outside.ns, self.published(3)[0])?;
        ensure!(servers(&self.clients[1].ns, at(self.vips[0]))? == self.names(&[0]));
        wait_until("refusals are counted", SOON, || {
            self.outcomes(3)
                .is_ok_and(|[_, redispatched, refused, ..]| redispatched == 0 && refused >= 2)
        })
    }

    /// Has exactly these tasks listen.
    fn listen(&mut self, wanted: &[usize]) -> Result<()> {
        for (index, task) in self.tasks.iter().enumerate() {
            if !wanted.contains(&index) {
                self.servers.remove(&index).map_or(Ok(()), Teller::close)?;
            } else if let Entry::Vacant(place) = self.servers.entry(index) {
                place.insert(Teller::serve(&task.ns, 80, &task.name)?);
            }
        }
        Ok(())
    }

    fn ignore_syns(&self, tasks: &[usize], ignores: bool) -> Result<()> {
        let command = match ignores {
            true => {
                "table inet own { chain input { type filter hook input priority 0; tcp dport 80 drop; }; }"
            }
            false => "delete table inet own",
        };
        tasks
            .iter()
            .try_for_each(|task| nft(&self.tasks[*task].ns, command))
    }

    fn update(&self, options: &str) -> Result<()> {
        self.lab
            .host(1)
            .overlay(&format!("service update web {options}"))?;
        for host in self.lab.hosts() {
            // This makes the host fetch the change.
            host.overlay("service update web --publish-add 8080:80")?;
        }
        self.lab.verify_clean(SOON)
    }

    fn wait_for_all_tasks(&mut self) -> Result<()> {
        self.listen(&[0, 1, 2])?;
        self.paths().iter().try_for_each(|(from, to)| {
            let others = self
                .tasks
                .iter()
                .filter(|task| task.ns.name() != from.name());
            reaches_at(from, *to, &Vec::from_iter(others))
        })
    }

    /// Each kind of client with its server's address: beside a task or not, a task itself, and a host.
    fn paths(&self) -> Vec<(Ns, SocketAddr)> {
        let (mut paths, host) = (Vec::new(), self.lab.host(2));
        for client in self.clients.iter().chain(&self.tasks[1..2]) {
            paths.extend(self.vips.iter().map(|vip| (client.ns.clone(), at(*vip))));
        }
        for to in [2, 3].into_iter().flat_map(|host| self.published(host)) {
            paths.push((self.outside.ns.clone(), to));
        }
        paths.push((host.ns.clone(), at(self.vips[0])));
        paths.push((host.ns.clone(), ([127, 0, 0, 1], 8080).into()));
        paths
    }

    /// A host's published port, in each of the network's families.
    fn published(&self, host: usize) -> Vec<SocketAddr> {
        let ipv6 = Ipv6Addr::new(0x2001, 0xdb8, 0, host as u16, 0, 0, 0, 5);
        let all = [IpAddr::from(self.lab.host(host).ip), ipv6.into()].map(|ip| (ip, 8080).into());
        all[..self.vips.len()].to_vec()
    }

    fn names(&self, tasks: &[usize]) -> BTreeSet<String> {
        tasks
            .iter()
            .map(|task| self.tasks[*task].name.clone())
            .collect()
    }

    /// A host's counts of connections, for each of the [`OUTCOMES`].
    fn outcomes(&self, host: usize) -> Result<[usize; 6]> {
        // The page is cached for a second.
        std::thread::sleep(Duration::from_millis(1100));
        let page = http::get(&self.lab.host(host).ns, METRICS, "/metrics")?.ok()?;
        let mut counts = [0; 6];
        for (count, outcome) in counts.iter_mut().zip(OUTCOMES) {
            let series = format!(
                "overlay_dp_service_connections_total{{service=\"web\",outcome=\"{outcome}\"}} "
            );
            let value = page.lines().find_map(|line| line.strip_prefix(&series));
            *count = value.with_context(|| format!("no {series}"))?.parse()?;
        }
        Ok(counts)
    }
}

/// The servers that new connections reach. None of these may fail, or have to repeat its SYN.
fn servers(from: &Ns, to: SocketAddr) -> Result<BTreeSet<String>> {
    let (before, mut names) = (from.repeated_syns()?, BTreeSet::new());
    for _ in 0..CONNECTIONS {
        let mut told = Told::connect(from, to)?;
        told.echo(3000)?;
        names.insert(told.server);
    }
    ensure!(
        from.repeated_syns()? == before,
        "{} has repeated a SYN to {to}",
        from.label()
    );
    Ok(names)
}

fn nft(ns: &Ns, commands: &str) -> Result<()> {
    let output = ns.cmd("nft", [commands]).output()?;
    ensure!(output.status.success(), "{output:?}");
    Ok(())
}
