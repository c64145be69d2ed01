//! Two hosts, each with an agent and a real daemon.

use std::net::IpAddr;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result};
use overlay_lab::{AgentProc, Debian, Dockerd, Host, Lab, LabSpec, join_args, test, wait_until};

use super::BIN;

/// For what takes some milliseconds on a quiet machine.
pub const SOON: Duration = Duration::from_secs(20);
pub const DRIVERS: &str = "-d overlay-dp --ipam-driver overlay-dp";

/// The agents and daemons of both hosts. The daemons go first, as they ask the agents to.
pub struct Bed {
    pub dockers: [Dockerd; 2],
    pub agents: Vec<AgentProc>,
}

impl Bed {
    /// With a resolv.conf for each host, which its daemon sees as its own.
    fn start(lab: &Lab, debian: Option<&Debian>, resolvers: [&str; 2]) -> Result<Bed> {
        for (number, resolver) in (1..).zip(resolvers) {
            let dir = Dockerd::dir(lab, number);
            std::fs::create_dir_all(&dir)?;
            std::fs::write(dir.join("resolv.conf"), format!("nameserver {resolver}\n"))?;
        }
        let start = |number| match debian {
            Some(debian) => Dockerd::start_of(debian, lab, number),
            None => Dockerd::start(lab, number),
        };
        let mut dockers = [start(1)?, start(2)?];
        let mut agents = vec![lab.start_agent(1, &args(lab, 1))?];
        let join = join_args(lab.host(1), false)?;
        agents.push(lab.start_agent(2, &format!("{} {join}", args(lab, 2)))?);
        for docker in &mut dockers {
            docker.wait()?;
            docker.load_image(&["ping", "traceroute"])?;
            hostile(docker.host())?;
        }
        Ok(Bed { dockers, agents })
    }
}

/// As the hosts of users have it who have Docker: what is forwarded is dropped, and what passes
/// bridges is shown to iptables.
fn hostile(host: &Host) -> Result<()> {
    host.ns.run("iptables -P FORWARD DROP")?;
    host.ns.run("ip6tables -P FORWARD DROP")?;
    let bridge = "net.bridge.bridge-nf-call-iptables";
    if Path::new("/proc/sys/net/bridge").exists() {
        host.ns.run(&format!("sysctl -qw {bridge}=1"))?;
    } else {
        eprintln!("this kernel has no {bridge}: no bridge's packets can be dropped");
    }
    Ok(())
}

pub fn args(lab: &Lab, number: usize) -> String {
    let resolv_conf = Dockerd::dir(lab, number).join("resolv.conf");
    let plugin = Dockerd::agent_args(lab, number);
    format!("{plugin} --resolv-conf {}", resolv_conf.display())
}

pub fn pings(docker: &Dockerd, from: &str, to: &str) -> Result<()> {
    let mut last = String::new();
    wait_until(&format!("{from} pings {to}"), SOON, || {
        let done = docker.docker(&format!("exec {from} ping -c 1 -W 1 {to}"));
        done.map_err(|error| last = format!("{error:#}")).is_ok()
    })
    .with_context(|| last)?;
    // With several requests, ping succeeds even if some are lost.
    let script = format!("for _ in 1 2 3; do /bin/ping -c 1 -W 1 {to}; done");
    let pings = docker.start_docker(&format!("exec {from} /busybox sh -ec"), &[&script])?;
    pings.finish(3 * SOON)?.ok().map(drop)
}

pub fn ip(docker: &Dockerd, container: &str, network: &str) -> Result<IpAddr> {
    let shown = docker.docker(&format!("inspect {container}"))?;
    let shown: serde_json::Value = serde_json::from_str(&shown)?;
    let ip = &shown[0]["NetworkSettings"]["Networks"][network]["IPAddress"];
    Ok(ip.as_str().context("no address")?.parse()?)
}

/// Runs a test with both.
pub fn with_dockers(resolvers: [&str; 2], body: impl FnOnce(&Lab, &mut Bed) -> Result<()>) {
    with_dockers_of(BIN, None, resolvers, body);
}

/// As [`with_dockers`], with today's Docker.
pub fn with_todays_dockers(resolvers: [&str; 2], body: impl FnOnce(&Lab, &mut Bed) -> Result<()>) {
    let debian = Debian::with_engines().expect("another Debian's programs");
    with_dockers_of(BIN, Some(&debian), resolvers, body);
}

/// As [`with_dockers`], with the agents of another binary.
pub fn with_dockers_of(
    bin: &str,
    debian: Option<&Debian>,
    resolvers: [&str; 2],
    body: impl FnOnce(&Lab, &mut Bed) -> Result<()>,
) {
    Dockerd::check_installed().unwrap();
    let spec = LabSpec {
        containers: 0,
        ..LabSpec::default()
    };
    test(bin, spec, |lab| {
        let mut bed = Bed::start(lab, debian, resolvers)?;
        let done = body(lab, &mut bed);
        let Bed { dockers, agents } = bed;
        drop(dockers);
        done?;
        Ok(agents)
    });
}
