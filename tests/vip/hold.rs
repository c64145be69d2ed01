//! New connections wait for a service's next task if it asks for that, and nobody waits for an address that is gone.
//!
//! c1 on host1 and c2 on host2 take turns as the only task. c3 on host3 and c4 on host1 are clients.

use std::io::ErrorKind;
use std::net::{IpAddr, Ipv6Addr, SocketAddr, TcpStream};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use overlay_lab::{Cluster, Container, Lab, Ns, Outside, Teller, http, test, wait_until};

use super::{BIN, SOON, TASK, at, attach, reaches_at, refuses_at, service, spec, task};

const METRICS: &str = "127.0.0.1:9478";
const UNANSWERED: &str = "connections_total{service=\"web\",outcome=\"unanswered\"}";
/// A client that has waited for [`SOON`] may wait as long again for its next retransmission.
const CONNECT_TIMEOUT: Duration = SOON.saturating_mul(3);

#[test]
fn tcx_holds_connections() {
    exercise("tcx", |bed| {
        bed.by_default_they_are_refused()?;
        bed.the_successor_gets_them()?;
        bed.the_time_is_limited_without_an_agent()?;
        bed.clients_that_give_up_have_failed()?;
        bed.addresses_that_are_gone_refuse()
    });
}

#[test]
fn xdp_holds_connections() {
    exercise("xdp", |bed| {
        bed.the_successor_gets_them()?;
        bed.the_time_is_limited_without_an_agent()
    });
}

struct Bed<'a> {
    lab: &'a Lab,
    cluster: Cluster<'a>,
    vips: Vec<IpAddr>,
    task: Container,
    /// The number of the task's container, and of its host.
    number: usize,
    /// c4 has no connection before the first outage.
    clients: [Container; 2],
    outside: Outside,
}

/// A connection attempt in another thread, with its name.
struct Attempt(String, JoinHandle<Result<(), ErrorKind>>);

impl Attempt {
    fn start((from, to): (Ns, SocketAddr)) -> Attempt {
        let name = format!("{} to {to}", from.label());
        let connect = move || {
            let result = from.within(|| Ok(TcpStream::connect_timeout(&to, CONNECT_TIMEOUT)));
            result.unwrap().map(drop).map_err(|error| error.kind())
        };
        Attempt(name, thread::spawn(connect))
    }

    fn ends_with(self, expected: Result<(), ErrorKind>) -> Result<()> {
        let result = self.1.join().unwrap();
        ensure!(result == expected, "{}: {result:?}", self.0);
        Ok(())
    }
}

fn exercise(datapath: &str, steps: impl FnOnce(&mut Bed<'_>) -> Result<()>) {
    test(BIN, spec(), |lab| {
        let outside = Outside::connect(lab)?;
        outside.with_ipv6(lab)?;
        let args = format!("--datapath {datapath} --metrics {METRICS} --on-exit keep");
        let (cluster, vips) = service(lab, &args, "--ipv6")?;
        lab.host(1)
            .overlay("service update web --publish-add 8080:80")?;
        let client = |host, number| attach(lab, host, number, "--network uber-net");
        let mut bed = Bed {
            lab,
            cluster,
            vips,
            clients: [client(3, 3)?, client(1, 4)?],
            task: attach(lab, 1, 1, TASK)?,
            number: 1,
            outside,
        };
        steps(&mut bed)?;
        lab.verify_clean(SOON)
    });
}

impl Bed<'_> {
    fn by_default_they_are_refused(&mut self) -> Result<()> {
        let server = Teller::serve(&self.task.ns, 80, &self.task.name)?;
        self.wait_until_served()?;
        server.close()?;
        self.all_are_refused_at_once()?;
        self.task.detach(self.lab.host(self.number))?;
        self.lab.verify_clean(SOON)?;
        self.all_are_refused_at_once()?;
        self.add_task()
    }

    fn the_successor_gets_them(&mut self) -> Result<()> {
        self.set_hold("2m")?;
        let first = Teller::serve(&self.task.ns, 80, &self.task.name)?;
        self.wait_until_served()?;
        self.remove_task()?;
        first.close()?;
        let host = self.lab.host(3);
        let trace = host.overlay_any("trace c3 web --port 80 --no-connect")?;
        ensure!(trace.stdout.contains("being held"), "{trace:?}");
        let from_outside = format!(
            "trace {} {} --port 8080 --no-connect",
            self.outside.ip, host.ip
        );
        host.trace_fails(&from_outside, "no ready")?;

        let mut paths = self.paths();
        // No task has had this port yet.
        paths.push((self.clients[0].ns.clone(), (self.vips[0], 81).into()));
        let on_host3 = paths.len();
        paths.push((self.clients[1].ns.clone(), at(self.vips[0])));
        let attempts = Vec::from_iter(paths.into_iter().map(Attempt::start));
        self.wait_for_waiting(on_host3)?;
        self.add_task()?;
        let own = Attempt::start((self.task.ns.clone(), at(self.vips[0])));
        own.ends_with(Err(ErrorKind::ConnectionRefused))?;
        wait_until("the successor has refused", SOON, || {
            let shown = host.overlay("service ps web");
            shown.is_ok_and(|shown| shown.contains("refuses port 80"))
        })?;
        ensure!(attempts.iter().all(|attempt| !attempt.1.is_finished()));
        let serve = |port| Teller::serve(&self.task.ns, port, &self.task.name);
        let servers = [serve(80)?, serve(81)?];
        for attempt in attempts {
            attempt.ends_with(Ok(()))?;
        }
        self.wait_for_counter("held_connections_total{service=\"web\"}", on_host3)?;
        self.wait_for_counter(UNANSWERED, 0)?;
        servers.into_iter().try_for_each(Teller::close)
    }

    /// The programs alone end the wait. A new agent loads new ones, which know of no outage.
    fn the_time_is_limited_without_an_agent(&mut self) -> Result<()> {
        const LIMIT: Duration = Duration::from_secs(4);
        self.set_hold("4s")?;
        self.remove_task()?;
        self.cluster.kill(3);
        let began = Instant::now();
        let attempts = Vec::from_iter(self.paths().into_iter().map(Attempt::start));
        for attempt in attempts {
            attempt.ends_with(Err(ErrorKind::ConnectionRefused))?;
            ensure!(began.elapsed() >= LIMIT, "{:?}", began.elapsed());
        }
        self.all_are_refused_at_once()?;
        self.cluster.restart(3)?;
        self.add_task()
    }

    fn clients_that_give_up_have_failed(&mut self) -> Result<()> {
        self.set_hold("2m")?;
        self.remove_task()?;
        let (client, to) = (&self.clients[0].ns, at(self.vips[0]));
        let result =
            client.within(|| Ok(TcpStream::connect_timeout(&to, Duration::from_millis(500))))?;
        ensure!(result.is_err_and(|error| error.kind() == ErrorKind::TimedOut));
        self.wait_for_counter(UNANSWERED, 1)?;

        // Waiting clients are refused when holding is turned off.
        let attempts = Vec::from_iter(self.paths().into_iter().map(Attempt::start));
        self.wait_for_waiting(attempts.len())?;
        self.set_hold("0")?;
        for attempt in attempts {
            attempt.ends_with(Err(ErrorKind::ConnectionRefused))?;
        }
        ensure!(self.waiting()?.is_none(), "it is shown as held");
        self.add_task()
    }

    /// None of host3's clients needs a retransmission.
    fn all_are_refused_at_once(&self) -> Result<()> {
        for (from, to) in self.paths() {
            set_retransmissions(&from, false)?;
            Attempt::start((from.clone(), to)).ends_with(Err(ErrorKind::ConnectionRefused))?;
            set_retransmissions(&from, true)?;
        }
        Ok(())
    }

    fn wait_for_counter(&self, series: &str, count: usize) -> Result<()> {
        let (line, mut page) = (
            format!("overlay_dp_service_{series} {count}\n"),
            String::new(),
        );
        wait_until(&line, SOON, || {
            let response = http::get(&self.lab.host(3).ns, METRICS, "/metrics");
            page = response.and_then(|page| page.ok()).unwrap_or_default();
            page.contains(&line)
        })
        .with_context(|| {
            let counts = page
                .lines()
                .filter(|line| line.starts_with("overlay_dp_service_"));
            Vec::from_iter(counts).join("\n")
        })
    }

    /// This holds whether or not the client still has a neighbour entry, and whatever its policies are.
    fn addresses_that_are_gone_refuse(&mut self) -> Result<()> {
        let (client, host) = (self.clients[0].ns.clone(), self.lab.host(3));
        host.overlay("service create other --network uber-net")?;
        host.overlay("policy add closed --network uber-net --from service:other --to container:c3 --proto tcp --port 1")?;
        let ended = task(self.lab, 2, 5)?;
        for ip in &ended.ips[..2] {
            reaches_at(&client, at(*ip), &[&ended])?;
        }
        ended.detach(self.lab.host(2))?;
        host.overlay("service rm web")?;
        self.lab.verify_clean(SOON)?;
        for ip in ended.ips[..2].iter().chain(&self.vips) {
            refuses_at(&client, at(*ip))?;
            client.run("ip neigh flush all")?;
            Attempt::start((client.clone(), at(*ip)))
                .ends_with(Err(ErrorKind::ConnectionRefused))?;
        }
        let options = format!("--network uber-net --ip {}", ended.ip);
        let next = attach(self.lab, 2, 5, &options)?;
        reaches_at(&client, at(next.ip), &[&next])
    }

    /// The clients that host3 balances, each with its server's address.
    fn paths(&self) -> Vec<(Ns, SocketAddr)> {
        let (host, outside) = (self.lab.host(3), &self.outside.ns);
        let client = &self.clients[0].ns;
        vec![
            (client.clone(), at(self.vips[0])),
            (client.clone(), at(self.vips[1])),
            (outside.clone(), (host.ip, 8080).into()),
            (
                outside.clone(),
                (Ipv6Addr::new(0x2001, 0xdb8, 0, 3, 0, 0, 0, 5), 8080).into(),
            ),
            (host.ns.clone(), ([127, 0, 0, 1], 8080).into()),
        ]
    }

    fn wait_until_served(&self) -> Result<()> {
        let mut paths = self.paths().into_iter();
        paths.try_for_each(|(from, to)| reaches_at(&from, to, &[&self.task]))
    }

    /// Returns once all hosts know.
    fn remove_task(&self) -> Result<()> {
        self.task.detach(self.lab.host(self.number))?;
        for host in [1, 3].map(|number| self.lab.host(number)) {
            wait_until("the service is held", SOON, || {
                let service = host.overlay_json("service inspect web");
                service.is_ok_and(|service| service[0]["held"].is_u64())
            })?;
            // This returns when the host's rules are up to date.
            host.overlay("service update web --publish-add 8080:80")?;
        }
        Ok(())
    }

    /// Adds a task on the other host. It doesn't listen.
    fn add_task(&mut self) -> Result<()> {
        self.number = 3 - self.number;
        self.task = attach(self.lab, self.number, self.number, TASK)?;
        self.lab.verify_clean(SOON)
    }

    fn set_hold(&self, time: &str) -> Result<()> {
        for host in self.lab.hosts() {
            host.overlay(&format!("service update web --hold {time}"))?;
        }
        Ok(())
    }

    /// The connections that wait on host3, if it holds the service.
    fn waiting(&self) -> Result<Option<u64>> {
        Ok(self.lab.host(3).overlay_json("service inspect web")?[0]["held"].as_u64())
    }

    fn wait_for_waiting(&self, count: usize) -> Result<()> {
        let is_there = || self.waiting().is_ok_and(|now| now == Some(count as u64));
        wait_until("the connections wait", SOON, is_there)
            .with_context(|| format!("{:?} of {count}", self.waiting()))
    }
}

/// Lets a namespace send the same SYN again, or drops these.
fn set_retransmissions(ns: &Ns, are_sent: bool) -> Result<()> {
    let mut commands = "add table inet once; delete table inet once".to_owned();
    if !are_sent {
        commands += "; table inet once { chain output { type filter hook output priority 0; \
                     tcp flags syn tcp dport { 80, 8080 } ct status confirmed drop; }; }";
    }
    let output = ns.cmd("nft", [commands]).output()?;
    ensure!(output.status.success(), "{output:?}");
    Ok(())
}
