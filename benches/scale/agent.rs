//! An agent in a lab, and requests to its socket.

use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use hyper::{Method, Request};
use overlay_api::client::{agent_runs, call};
use overlay_api::{ContainerAdd, ContainerInfo, ContainerRemove, Instance, NetnsSpec, http};
use overlay_bench::process::{cpu_clock, memory};
use overlay_core::cluster_state::NetworkSpec;
use overlay_lab::{AgentProc, Dockerd, Host, Lab, LabSpec, Ns};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use tokio::net::UnixStream;
use tokio::runtime::Runtime;

/// The program to measure, unless `OVERLAY_DP_BIN` names another.
pub const BIN: &str = env!("CARGO_BIN_EXE_overlay-dp");
/// Number of ports in one namespace.
pub const PORTS_PER_NS: usize = 25;

/// A lab with a single host.
pub struct Bench {
    /// Declared before the lab, so that it ends first.
    pub agent: Option<AgentProc>,
    pub lab: Lab,
    instance: Instance,
    runtime: Runtime,
}

impl Bench {
    /// Builds the lab, without an agent yet.
    pub fn build() -> Result<Bench> {
        let spec = LabSpec {
            hosts: 1,
            containers: 0,
            ..LabSpec::default()
        };
        let lab = Lab::new(&spec, BIN.as_ref())?;
        Ok(Bench {
            agent: None,
            instance: Instance::new(&lab.host(1).instance)?,
            runtime: tokio::runtime::Builder::new_current_thread()
                .enable_all()
                .build()?,
            lab,
        })
    }

    pub fn host(&self) -> &Host {
        self.lab.host(1)
    }

    /// Starts the agent, and returns how long it took until it answered.
    pub fn start(&mut self, args: &str) -> Result<Duration> {
        let begin = Instant::now();
        let mut process = self.lab.spawn_agent(1, args)?;
        // A killed agent's socket may accept connections for another moment.
        while !self.runtime.block_on(agent_runs(&self.instance))
            || self
                .ask::<(), Value>(Method::GET, "/v1/status", None)
                .is_err()
        {
            anyhow::ensure!(process.is_running(), "the agent ended:\n{}", process.log());
            std::thread::sleep(Duration::from_millis(1));
        }
        self.agent = Some(process);
        Ok(begin.elapsed())
    }

    pub fn agent(&self) -> Result<&AgentProc> {
        self.agent.as_ref().context("no agent runs")
    }

    pub fn ask<B: Serialize, A: DeserializeOwned>(
        &self,
        method: Method,
        path: &str,
        body: Option<&B>,
    ) -> Result<A> {
        self.runtime
            .block_on(call(&self.instance, method, path, body))
            .with_context(|| path.to_owned())
    }

    /// Calls the agent's plugin, as Docker does.
    pub fn call_plugin(&self, method: &str, body: &Value) -> Result<Value> {
        let socket = Dockerd::dir(&self.lab, 1).join("overlay-dp.sock");
        let bytes = self.runtime.block_on(async {
            let stream = UnixStream::connect(socket).await?;
            let response =
                http::send(stream, Request::post(format!("/{method}")), Some(body)).await?;
            http::read(response, 1 << 20, "the plugin's").await
        })?;
        let response: Value = serde_json::from_slice(&bytes)?;
        let error = response.get("Err").or(response.get("Error"));
        anyhow::ensure!(error.is_none(), "{method}: {response}");
        Ok(response)
    }

    pub fn timed<B: Serialize>(
        &self,
        method: Method,
        path: &str,
        body: Option<&B>,
    ) -> Result<Duration> {
        let begin = Instant::now();
        let _: Value = self.ask(method, path, body)?;
        Ok(begin.elapsed())
    }

    pub fn network(&self, name: &str, subnet: Option<&str>) -> Result<Duration> {
        let body = NetworkSpec {
            name: name.to_owned(),
            subnets: subnet.map(str::parse).transpose()?.into_iter().collect(),
            ..NetworkSpec::default()
        };
        self.timed(Method::POST, "/v1/networks", Some(&body))
    }

    /// Attaches container `number`, and returns how long that took.
    pub fn attach(&self, spaces: &[Ns], network: &str, number: usize) -> Result<Duration> {
        self.add(&container(&spaces[number / PORTS_PER_NS], network, number))
    }

    /// Attaches a container, and returns how long that took.
    pub fn add(&self, container: &ContainerAdd) -> Result<Duration> {
        let begin = Instant::now();
        let _: ContainerInfo = self.ask(Method::POST, "/v1/containers", Some(container))?;
        Ok(begin.elapsed())
    }

    pub fn remove(&self, number: usize) -> Result<Duration> {
        let body = ContainerRemove {
            name: format!("c{number}"),
            network: None,
        };
        self.timed(Method::DELETE, "/v1/containers", Some(&body))
    }

    /// Creates namespaces for `ports` ports. On a real host, each port has its own.
    pub fn spaces(&self, ports: usize) -> Result<Vec<Ns>> {
        let count = ports.div_ceil(PORTS_PER_NS);
        let spaces = (1..=count).map(|number| self.lab.add_container(&format!("c{number}")));
        spaces.collect()
    }

    /// The agent's resident memory, in bytes.
    pub fn memory(&self) -> Result<u64> {
        memory(&self.agent()?.pid().to_string())
    }

    /// The agent's CPU time.
    pub fn cpu(&self) -> Result<Duration> {
        cpu_clock(self.agent()?.pid())
    }

    /// What follows `took=` in the lines of the agent's log that contain `word`.
    pub fn took(&self, word: &str) -> Result<Vec<String>> {
        let log = self.agent()?.log();
        let lines = log.lines().filter(|line| line.contains(word));
        Ok(lines
            .filter_map(|line| Some(line.split_once("took=")?.1.to_owned()))
            .collect())
    }
}

/// The request for container `number`, without any options.
pub fn container(ns: &Ns, network: &str, number: usize) -> ContainerAdd {
    ContainerAdd {
        name: Some(format!("c{number}")),
        network: network.to_owned(),
        netns: NetnsSpec::Name(ns.name().to_owned()),
        aliases: Vec::new(),
        service: None,
        resolv_conf: false,
        ip: None,
        mac: None,
        ifname: format!("p{number}"),
        attachment: None,
        publish: Vec::new(),
        limit: None,
        ingress_limit: None,
        allow_ips: Vec::new(),
        allow_prefixes: Vec::new(),
        pod: None,
        config_differences: Vec::new(),
        runtime_binds_ports: false,
    }
}
