//! An application: nginx in `c2` answers the requests of wrk in `c1`. Both may use any CPU.

use std::fs;
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use overlay_lab::{Background, Ns, program, wait_until};
use tempfile::TempDir;

use crate::bed::Bed;
use crate::cpu::on_any_cpu;
use crate::published::{Published, Task};
use crate::run::{Carried, Probe};
use crate::swarm::Bystander;

/// The server's port.
pub const PORT: u16 = 8080;
const CONNECTIONS: usize = 32;
/// One process, which is all that must be killed afterwards.
const CONFIG: &str = "daemon off; master_process off; pid nginx.pid; error_log stderr;
events {}
http {
    access_log off; keepalive_requests 1000000000; sendfile on;
    client_body_temp_path .; proxy_temp_path .; fastcgi_temp_path .; uwsgi_temp_path .; scgi_temp_path .;
    server { listen PORT backlog=1024; root .; }
}";

/// What the client asks for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub enum Requests {
    /// 100 bytes, over connections that stay open.
    KeepAlive,
    /// The same, with a connection for each request.
    Close,
    /// 100 kB, over connections that stay open.
    Large,
}

impl Requests {
    /// All kinds.
    pub const ALL: [Requests; 3] = [Requests::KeepAlive, Requests::Large, Requests::Close];
}

/// A running server, and the client's command.
pub struct Http {
    client: Ns,
    addresses: Vec<SocketAddr>,
    header: &'static str,
    /// How many have been answered.
    pub requests: u64,
    /// Whether host1 sends all requests through the tunnel.
    is_tunnelled: bool,
    _port: Option<Published>,
    _server: Background,
    _root: TempDir,
}

impl Http {
    /// Whether nginx and wrk are installed.
    pub fn is_installed() -> bool {
        program("nginx").is_some() && program("wrk").is_some()
    }

    /// Starts the server. With `task`, the client is outside, and uses a published port.
    pub fn open(requests: Requests, task: Option<Task>, bed: &Bed) -> Result<Http> {
        let port = task.map(|task| Published::open(task, bed)).transpose()?;
        let (client, addresses) = match &port {
            Some(port) => (&bed.outside.ns, port.addresses.clone()),
            None => (bed.c1(), vec![SocketAddr::new(bed.to, PORT)]),
        };
        Ok(Http {
            is_tunnelled: matches!(task, Some(Task::Remote) | None),
            _port: port,
            ..Http::between(requests, [client, bed.c2()], addresses)?
        })
    }

    /// Starts the server for traffic beside a swarm's network.
    pub fn beside(requests: Requests, bystander: Bystander, bed: &Bed) -> Result<Http> {
        let (ends, address) = bed
            .swarm
            .as_ref()
            .context("no swarm")?
            .route(bystander, &bed.outside);
        Http::between(requests, ends, vec![address])
    }

    fn between(
        requests: Requests,
        [client, server]: [&Ns; 2],
        addresses: Vec<SocketAddr>,
    ) -> Result<Http> {
        let root = TempDir::new()?;
        let (len, header) = match requests {
            Requests::KeepAlive => (100, "Connection: keep-alive"),
            Requests::Close => (100, "Connection: close"),
            Requests::Large => (100_000, "Connection: keep-alive"),
        };
        fs::write(root.path().join("page"), vec![b'x'; len])?;
        let config = CONFIG.replace("PORT", &PORT.to_string());
        fs::write(root.path().join("nginx.conf"), config)?;
        let nginx = format!("nginx -e stderr -c nginx.conf -p {}", root.path().display());
        let server = on_any_cpu(|| server.start(&nginx))?;
        for address in &addresses {
            wait_until("nginx listens", Duration::from_secs(10), || {
                client.within(|| Ok(TcpStream::connect(address)?)).is_ok()
            })?;
        }
        Ok(Http {
            client: client.clone(),
            is_tunnelled: false,
            _port: None,
            addresses,
            header,
            requests: 0,
            _server: server,
            _root: root,
        })
    }

    fn start_client(&self, address: SocketAddr, length: Duration) -> Result<Background> {
        // wrk's own duration is in whole seconds. It also reports when it is interrupted.
        let wrk = format!(
            "--preserve-status -s INT {} wrk -t1 -c{} -d10s http://{address}/page -H",
            length.as_secs_f64(),
            CONNECTIONS / self.addresses.len(),
        );
        let command = self
            .client
            .cmd("timeout", wrk.split(' ').chain([self.header]));
        on_any_cpu(|| Background::start(command))
    }

    /// Waits for a client, and returns its rate in thousands of requests a second.
    fn finish_client(&mut self, client: Background) -> Result<f64> {
        let done = client.finish(Duration::from_secs(20))?;
        let report = done.ok()?;
        ensure!(
            !report.contains("Socket errors") && !report.contains("Non-2xx"),
            "{report}"
        );
        let words: Vec<&str> = report.split_whitespace().collect();
        let requests = words.windows(2).find(|pair| pair[1] == "requests");
        let rate = words.windows(2).find(|pair| pair[0] == "Requests/sec:");
        let (requests, rate) = requests.zip(rate).with_context(|| report.clone())?;
        self.requests += requests[0].parse::<u64>()?;
        Ok(rate[1].parse::<f64>()? / 1e3)
    }
}

impl Probe for Http {
    fn slice(&mut self, length: Duration) -> Result<Vec<f64>> {
        let repeated = self.client.repeated_syns()?;
        let clients = self
            .addresses
            .iter()
            .map(|address| self.start_client(*address, length));
        let mut rate = 0.0;
        for client in clients.collect::<Result<Vec<_>>>()? {
            rate += self.finish_client(client)?;
        }
        Ok(vec![rate, (self.client.repeated_syns()? - repeated) as f64])
    }

    fn carried(&self) -> Carried {
        Carried::Encapsulated(if self.is_tunnelled { self.requests } else { 0 })
    }
}
