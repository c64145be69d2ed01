//! New connections wait for a service's next task, and nobody waits for an address that is gone.
//!
//! c1 on host1 and c2 on host2 take turns as the only task. c3 on host3 and c4 on host1 are clients.

use std::io::ErrorKind;
use std::net::{IpAddr, Ipv6Addr, SocketAddr, TcpListener, TcpStream};
use std::thread::{self, JoinHandle, sleep};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use overlay_common::redispatch::hold::CAPACITY;
use overlay_lab::{Cluster, Container, Lab, Ns, Outside, Teller, http, test, wait_until};
use socket2::{Domain, Socket, Type};

use super::{BIN, SOON, TASK, at, attach, reaches_at, refuses_at, service, spec, task};

const METRICS: &str = "127.0.0.1:9478";

#[test]
fn tcx_holds_connections() {
    exercise("tcx", |bed| {
        bed.the_successor_gets_them()?;
        bed.only_so_many_wait()?;
        bed.the_time_is_limited()?;
        bed.the_limit_needs_no_agent()?;
        bed.addresses_that_are_gone_refuse()
    });
}

#[test]
fn xdp_holds_connections() {
    exercise("xdp", |bed| {
        bed.the_successor_gets_them()?;
        bed.the_time_is_limited()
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
            let result = from.within(|| Ok(TcpStream::connect_timeout(&to, 2 * SOON)));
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
            .overlay("service update web --publish-add 8080:80 --hold 2m")?;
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
    fn the_successor_gets_them(&mut self) -> Result<()> {
        let first = Teller::serve(&self.task.ns, 80, "c1")?;
        self.wait_until_served()?;
        self.remove_task()?;
        first.close()?;
        let mut paths = self.paths();
        paths.push((self.clients[1].ns.clone(), at(self.vips[0])));
        // Without retransmissions, only the agent can make another attempt.
        for (from, _) in &paths {
            set_retransmissions(from, false)?;
        }
        let attempts = Vec::from_iter(paths.iter().cloned().map(Attempt::start));
        let on_host3 = self.paths().len();
        self.wait_for_waiting(on_host3)?;
        refuses_at(&self.clients[0].ns, (self.vips[0], 81).into())?;
        let host = self.lab.host(3);
        let trace = host.overlay_any("trace c3 web --port 80")?;
        ensure!(trace.stdout.contains("being held"), "{trace:?}");
        let from_outside = format!(
            "trace {} {} --port 8080 --no-connect",
            self.outside.ip, host.ip
        );
        host.trace_fails(&from_outside, "held")?;

        self.add_task()?;
        wait_until("the successor has refused", SOON, || {
            let shown = host.overlay("service ps web");
            shown.is_ok_and(|shown| shown.contains("refuses port 80"))
        })?;
        ensure!(attempts.iter().all(|attempt| !attempt.1.is_finished()));
        let server = Teller::serve(&self.task.ns, 80, &self.task.name)?;
        for attempt in attempts {
            attempt.ends_with(Ok(()))?;
        }
        for (from, _) in &paths {
            set_retransmissions(from, true)?;
        }
        // One more has come from `trace`.
        let held = on_host3 + 1;
        let series =
            format!("overlay_dp_service_held_connections_total{{service=\"web\"}} {held}\n");
        let mut page = String::new();
        wait_until("they are counted", SOON, || {
            let response = http::get(&host.ns, METRICS, "/metrics");
            page = response.and_then(|page| page.ok()).unwrap_or_default();
            page.contains(&series) && page.contains("outcome=\"unanswered\"} 0")
        })
        .with_context(|| {
            let counts = page
                .lines()
                .filter(|line| line.starts_with("overlay_dp_service_"));
            Vec::from_iter(counts).join("\n")
        })?;
        server.close()
    }

    fn only_so_many_wait(&mut self) -> Result<()> {
        self.remove_task()?;
        let to = at(self.vips[0]);
        let connect = |_| {
            let socket = Socket::new(Domain::IPV4, Type::STREAM.nonblocking(), None)?;
            let _in_progress = socket.connect(&to.into());
            Ok(socket)
        };
        let client = &self.clients[0].ns;
        set_retransmissions(client, false)?;
        let waiting: Vec<Socket> = client.within(|| (0..CAPACITY).map(connect).collect())?;
        self.wait_for_waiting(waiting.len())?;
        Attempt::start((client.clone(), to)).ends_with(Err(ErrorKind::ConnectionRefused))?;
        self.add_task()?;
        // Those that find the backlog full are tried again.
        let listen = || Ok(TcpListener::bind(("0.0.0.0", 80))?);
        let listener = Socket::from(self.task.ns.within(listen)?);
        listener.listen(100)?;
        let connected = || {
            waiting
                .iter()
                .filter(|socket| socket.peer_addr().is_ok())
                .count()
        };
        wait_until("the backlog is full", SOON, || connected() >= 100)?;
        sleep(Duration::from_millis(500));
        ensure!(connected() < waiting.len());
        listener.listen(2 * i32::try_from(CAPACITY)?)?;
        wait_until("all are connected", SOON, || connected() == waiting.len())?;
        set_retransmissions(&self.clients[0].ns, true)
    }

    /// The limit runs from the loss of the task, and a successor that doesn't listen doesn't renew it.
    fn the_time_is_limited(&mut self) -> Result<()> {
        self.set_hold("10s")?;
        self.remove_task()?;
        let attempts = Vec::from_iter(self.paths().into_iter().map(Attempt::start));
        self.wait_for_waiting(attempts.len())?;
        for attempt in attempts {
            attempt.ends_with(Err(ErrorKind::ConnectionRefused))?;
        }
        self.add_task()?;
        self.task.detach(self.lab.host(self.number))?;
        self.lab.verify_clean(SOON)?;
        for path in self.paths() {
            let began = Instant::now();
            Attempt::start(path).ends_with(Err(ErrorKind::ConnectionRefused))?;
            ensure!(began.elapsed() < Duration::from_secs(5), "it is held again");
        }
        ensure!(self.waiting()?.is_none(), "it is shown as held");
        self.add_task()?;
        let server = Teller::serve(&self.task.ns, 80, &self.task.name)?;
        self.wait_until_served()?;

        // Waiting clients are refused when holding is turned off.
        self.set_hold("2m")?;
        self.remove_task()?;
        server.close()?;
        let attempts = Vec::from_iter(self.paths().into_iter().map(Attempt::start));
        self.wait_for_waiting(attempts.len())?;
        self.set_hold("0")?;
        for attempt in attempts {
            attempt.ends_with(Err(ErrorKind::ConnectionRefused))?;
        }
        self.add_task()
    }

    fn the_limit_needs_no_agent(&mut self) -> Result<()> {
        const LIMIT: Duration = Duration::from_secs(15);
        self.set_hold("15")?;
        let server = Teller::serve(&self.task.ns, 80, &self.task.name)?;
        self.wait_until_served()?;
        self.remove_task()?;
        server.close()?;
        self.cluster.kill(3);
        let began = Instant::now();
        let attempts = Vec::from_iter(self.paths().into_iter().map(Attempt::start));
        sleep(Duration::from_millis(500));
        ensure!(attempts.iter().all(|attempt| !attempt.1.is_finished()));
        for attempt in attempts {
            attempt.ends_with(Err(ErrorKind::ConnectionRefused))?;
        }
        ensure!(began.elapsed() < LIMIT, "{:?}", began.elapsed());
        self.cluster.restart(3)?;
        self.add_task()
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
