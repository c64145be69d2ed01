//! Hosts with an agent and a daemon each, and what the tests do with their swarm.

use std::cell::Cell;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result};
use overlay_lab::{
    AgentProc, Debian, Dockerd, IMAGE, Lab, LabSpec, Ns, Outside, Registry, setting, test,
    wait_until,
};

use crate::BIN;
use crate::docker::bed::args;

pub const DRIVER: &str = "overlay-dp:swarm";
/// For what Swarm does. On a busy machine, Docker takes a minute to store a plugin without
/// optimization, and a node reports it up to 20 seconds later.
pub const EVENTUALLY: Duration = Duration::from_secs(240);
/// The hosts' resolver: the router's address towards the outside.
pub const RESOLVER: &str = "203.0.113.1";
/// A task that serves its /etc by HTTP.
pub const SERVER: &str = "exec /busybox httpd -f -p 80 -h /etc";

/// The daemons go first, as they ask the agents to.
pub struct Bed<'a> {
    pub dockers: Vec<Dockerd>,
    pub agents: Vec<Option<AgentProc>>,
    pub lab: &'a Lab,
    pub outside: Outside,
    debian: Option<&'a Debian>,
    adopted: Cell<usize>,
}

/// Runs a test with daemons on this many hosts. It starts the agents itself.
pub fn with_hosts(
    bin: &str,
    hosts: usize,
    debian: Option<&Debian>,
    body: impl FnOnce(&mut Bed) -> Result<()>,
) {
    with_prepared_hosts(bin, hosts, debian, |_, _| Ok(()), body);
}

/// Same as [`with_hosts`], and calls `prepare` before each daemon starts.
pub fn with_prepared_hosts(
    bin: &str,
    hosts: usize,
    debian: Option<&Debian>,
    prepare: fn(&Lab, usize) -> Result<()>,
    body: impl FnOnce(&mut Bed) -> Result<()>,
) {
    Dockerd::check_installed().unwrap();
    let spec = LabSpec {
        hosts,
        containers: 0,
        is_cloud: true,
        ..LabSpec::default()
    };
    test(bin, spec, |lab| {
        lab.strip_binary()?;
        let mut bed = Bed {
            dockers: Vec::new(),
            agents: (0..hosts).map(|_| None).collect(),
            lab,
            outside: Outside::connect(lab)?,
            debian,
            adopted: Cell::new(0),
        };
        for number in 1..=hosts {
            let dir = Dockerd::dir(lab, number);
            std::fs::create_dir_all(&dir)?;
            // Nobody listens there.
            std::fs::write(dir.join("resolv.conf"), format!("nameserver {RESOLVER}\n"))?;
            prepare(lab, number)?;
            let docker = bed.start_docker(number)?;
            bed.dockers.push(docker);
        }
        for docker in &mut bed.dockers {
            docker.wait()?;
            docker.load_image(&["ping", "traceroute", "sh"])?;
        }
        body(&mut bed)?;
        Ok(bed.agents)
    });
}

impl Bed<'_> {
    pub fn docker(&self, number: usize) -> &Dockerd {
        &self.dockers[number - 1]
    }

    pub fn start_docker(&self, number: usize) -> Result<Dockerd> {
        match self.debian {
            Some(debian) => Dockerd::start_of(debian, self.lab, number),
            None => Dockerd::start(self.lab, number),
        }
    }

    /// The id of a host's node in Swarm.
    pub fn node_id(&self, number: usize) -> Result<String> {
        self.docker(number).docker("info -f {{.Swarm.NodeID}}")
    }

    /// Whether Docker's own VIPs work. They need IPVS, except with Docker 29.10's backend for nftables.
    pub fn has_dockers_vips(&self) -> Result<bool> {
        Ok(has_ipvs()
            || self
                .docker(1)
                .docker("info -f json")?
                .contains(r#""Driver":"nftables""#))
    }

    /// Serves our image on the router.
    pub fn start_registry(&self) -> Result<Registry> {
        let program = setting("OVERLAY_DP_BIN").unwrap_or_else(|| PathBuf::from(BIN));
        Registry::start(self.lab.router(), RESOLVER, &program, &Debian::tree()?)
    }

    pub fn start_agent(&mut self, number: usize, more: &str) -> Result<()> {
        let args = format!("{} {more}", args(self.lab, number));
        self.agents[number - 1] = Some(self.lab.start_agent(number, &args)?);
        Ok(())
    }

    pub fn kill_agent(&mut self, number: usize) {
        if let Some(agent) = self.agents[number - 1].take() {
            agent.kill();
        }
    }

    /// Starts all agents, with the join command that the first one shows. Returns that.
    pub fn start_agents(&mut self) -> Result<String> {
        self.start_agent(1, "")?;
        let shown = self.lab.host(1).overlay_json("token show")?;
        let command = shown["join_command"].as_str().context("no command")?;
        for number in 2..=self.agents.len() {
            let mut options = command.trim_start_matches("overlay-dp attach");
            if number > 2 {
                // It learns the ports from the manager.
                options = options.split(" --data-port").next().unwrap_or(options);
            }
            self.start_agent(number, options)?;
        }
        Ok(command.to_owned())
    }

    pub fn init_swarm(&self, options: &str) -> Result<()> {
        let ip = self.lab.host(1).ip;
        let init = format!("swarm init --advertise-addr {ip} {options}");
        self.docker(1).docker(&init).map(drop)
    }

    /// Joins the other hosts as `worker` or `manager`.
    pub fn join_swarm(&self, role: &str) -> Result<()> {
        let token = self
            .docker(1)
            .docker(&format!("swarm join-token -q {role}"))?;
        let join = format!("swarm join --token {token} {}", self.lab.host(1).ip);
        self.dockers[1..]
            .iter()
            .try_for_each(|it| it.docker(&join).map(drop))
    }

    /// Makes a swarm of one manager and its workers, all with our driver. `options` are for `docker swarm init`.
    pub fn start_swarm_with_driver(&mut self, options: &str) -> Result<()> {
        self.init_swarm(options)?;
        self.join_swarm("worker")?;
        self.start_agents()?;
        self.wait_for_driver()
    }

    /// Waits until Swarm knows that all nodes have the driver.
    pub fn wait_for_driver(&self) -> Result<()> {
        let list = "node inspect -f {{.Description.Engine.Plugins}}";
        let nodes = self.docker(1).docker("node ls -q")?;
        wait_slowly("all nodes report the driver", || {
            let shown = self.docker(1).docker(&format!("{list} {nodes}"))?;
            Ok(shown.matches(DRIVER).count() == self.dockers.len())
        })
    }

    /// Creates a service whose tasks run a shell command. Returns at once.
    pub fn service(&self, name: &str, options: &str, more: &[&str], command: &str) -> Result<()> {
        let create = format!(
            "service create -d --no-resolve-image --init --restart-delay 0s --name {name} {options}"
        );
        let more = [more, &[IMAGE, "/bin/sh", "-c", command]].concat();
        let done = self.docker(1).start_docker(&create, &more)?;
        done.finish(EVENTUALLY)?.ok().map(drop)
    }

    /// The names of a service's running tasks on a host.
    pub fn tasks(&self, number: usize, service: &str) -> Result<Vec<String>> {
        let its = format!("-f label=com.docker.swarm.service.name={service}");
        let shown = self
            .docker(number)
            .docker(&format!("ps --format {{{{.Names}}}} {its}"))?;
        Ok(shown.lines().map(str::to_owned).collect())
    }

    /// Waits for a task of a service on a host, and returns its name.
    pub fn task(&self, number: usize, service: &str) -> Result<String> {
        let what = format!("host{number} runs a task of {service}");
        wait_slowly(&what, || Ok(!self.tasks(number, service)?.is_empty()))?;
        self.tasks(number, service)?.pop().context("it has ended")
    }

    /// The namespace of a task of a service on a host.
    pub fn enter(&self, number: usize, service: &str) -> Result<Ns> {
        let task = self.task(number, service)?;
        let pid = self.docker(number).inspect(&task, ".State.Pid")?.parse()?;
        let count = self.adopted.replace(self.adopted.get() + 1);
        self.lab.adopt(&format!("task{count}"), pid)
    }

    /// The VIP that Swarm has given to a service. For one that publishes ports, this skips the
    /// ingress network's.
    pub fn vip(&self, number: usize, service: &str) -> Result<IpAddr> {
        let format = "{{range.Endpoint.VirtualIPs}}{{.Addr}},{{end}}";
        let shown = self
            .docker(number)
            .docker(&format!("service inspect -f {format} {service}"))?;
        let last = shown.trim_end_matches(',').rsplit(',').next();
        Ok(last
            .and_then(|it| it.split('/').next())
            .context("no VIP")?
            .parse()?)
    }
}

/// Whether this kernel has IPVS.
pub fn has_ipvs() -> bool {
    Path::new("/proc/net/ip_vs").exists()
}

/// Same as [`wait_until`], for conditions that take some work to check.
pub fn wait_slowly(what: &str, mut check: impl FnMut() -> Result<bool>) -> Result<()> {
    let mut last = String::new();
    wait_until(what, EVENTUALLY, || {
        let result = check().map_err(|error| last = format!("{error:#}"));
        if result != Ok(true) {
            std::thread::sleep(Duration::from_millis(300));
        }
        result == Ok(true)
    })
    .with_context(|| last)
}
