//! The lab: its topology, its hosts, and how they run overlay-dp.

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::fs;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::{Arc, Mutex, PoisonError, RwLock};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use rustix::fs::{StatVfsMountFlags, statvfs};
use rustix::mount::{MountFlags, mount};

use crate::agent::AgentProc;
use crate::ns::Ns;
use crate::process::{Background, Done};
use crate::remove::{LABS, LabId};

/// The environment variable with the path of the released binary.
pub(crate) const PREVIOUS_BIN: &str = "OVERLAY_DP_PREVIOUS_BIN";

/// What to build.
#[derive(Clone, Debug)]
pub struct LabSpec {
    /// Number of hosts. By default, each has its own subnet behind the router.
    pub hosts: usize,
    /// Number of empty namespaces for containers.
    pub containers: usize,
    /// MTU of all underlay links, in bytes.
    pub mtu: u32,
    /// Whether host n has 10.0.n.5/24, as in a cloud's private network. Swarm uses the same subnets.
    pub is_cloud: bool,
    /// Whether the hosts share one bridge and one subnet, so that their packets pass no router.
    pub is_bridged: bool,
}

impl Default for LabSpec {
    /// Two hosts, two containers, Ethernet's MTU.
    fn default() -> Self {
        LabSpec {
            hosts: 2,
            containers: 2,
            mtu: 1500,
            is_cloud: false,
            is_bridged: false,
        }
    }
}

/// One host: its namespace, underlay address, and the `overlay-dp` instance that belongs to it.
#[derive(Clone, Debug)]
pub struct Host {
    /// Its namespace.
    pub ns: Ns,
    /// Address of its eth0.
    pub ip: Ipv4Addr,
    /// Value of `OVERLAY_DP_INSTANCE` for all that runs on it.
    pub instance: String,
    bin: Arc<RwLock<PathBuf>>,
    pub(crate) log: PathBuf,
    pub(crate) small_maps: bool,
    /// See [`Host::expected_agents`].
    pub(crate) agents: Arc<Mutex<BTreeSet<u32>>>,
}

impl Host {
    /// The router's end of its cable.
    pub fn router_port(&self) -> String {
        format!("to-{}", self.ns.label())
    }

    /// The router's address on its link.
    pub fn gateway(&self) -> Ipv4Addr {
        let [a, b, c, _] = self.ip.octets();
        Ipv4Addr::new(a, b, c, 1)
    }

    /// Replaces the overlay-dp binary on this host. Running processes are not affected.
    pub fn install(&self, bin: &Path) {
        *self.bin.write().unwrap_or_else(PoisonError::into_inner) = bin.to_owned();
    }

    /// The overlay-dp binary.
    pub(crate) fn bin(&self) -> PathBuf {
        let bin = self.bin.read().unwrap_or_else(PoisonError::into_inner);
        bin.clone()
    }

    /// The command `overlay-dp …` on this host, with `line` split at blanks.
    pub fn overlay_cmd(&self, line: &str) -> Command {
        let mut command = self.ns.cmd(self.bin(), line.split_whitespace());
        command.env("OVERLAY_DP_INSTANCE", &self.instance);
        command
    }

    /// Same as [`Host::overlay_cmd`], but run by a program that changes its privileges or its view
    /// of the system, such as `setpriv …`.
    pub fn overlay_cmd_under(&self, wrapper: &str, line: &str) -> Command {
        let words = wrapper.split_whitespace().map(OsStr::new);
        let bin = self.bin();
        let words = words.chain([bin.as_os_str()]);
        let mut command = self
            .ns
            .cmd("env", words.chain(line.split_whitespace().map(OsStr::new)));
        command.env("OVERLAY_DP_INSTANCE", &self.instance);
        command
    }

    /// Runs `overlay-dp …` and returns its output.
    ///
    /// # Errors
    /// Returns an error with all its output if its exit code is not 0.
    pub fn overlay(&self, line: &str) -> Result<String> {
        self.overlay_any(line)?
            .ok()
            .with_context(|| format!("on {}", self.ns.label()))
    }

    /// Runs `overlay-dp …` and accepts any exit code. After a successful `detach`, the agent is
    /// expected to exit.
    ///
    /// # Errors
    /// Returns an error if it can't be started or takes longer than 30 s.
    pub fn overlay_any(&self, line: &str) -> Result<Done> {
        let mut command = Command::new(self.bin());
        command
            .args(line.split_whitespace())
            .env("OVERLAY_DP_INSTANCE", &self.instance);
        let running = self.ns.start_command(command)?;
        let done = running.finish(Duration::from_secs(30))?;
        if done.status.success() && line.split_whitespace().next() == Some("detach") {
            self.expected_agents().clear();
        }
        Ok(done)
    }

    /// Runs `overlay-dp …`, which must fail and say why: see [`Done::fails_with`].
    ///
    /// # Errors
    /// Returns an error if it doesn't.
    pub fn overlay_fails(&self, line: &str, words: &[&str]) -> Result<()> {
        self.overlay_any(line)?
            .fails_with(words)
            .with_context(|| format!("on {}", self.ns.label()))
    }

    /// Runs `overlay-dp trace`, which must find that the packet doesn't arrive, and say why once.
    ///
    /// # Errors
    /// Returns an error unless its conclusion has these words.
    pub fn trace_fails(&self, line: &str, words: &str) -> Result<()> {
        let done = self.overlay_any(line)?;
        let conclusion = done.stdout.lines().last().unwrap_or_default();
        ensure!(
            done.status.code() == Some(1) && conclusion.contains(words) && done.stderr.is_empty(),
            "{done:?}"
        );
        Ok(())
    }

    /// Runs `overlay-dp … --json` and returns its output.
    ///
    /// # Errors
    /// Returns the same errors as [`Host::overlay`], and one if the output is not JSON.
    pub fn overlay_json(&self, line: &str) -> Result<serde_json::Value> {
        let text = self.overlay(&format!("{line} --json"))?;
        serde_json::from_str(&text).with_context(|| format!("overlay-dp {line}: not JSON: {text}"))
    }

    /// Returns how many packets the host has dropped for `reason`.
    ///
    /// # Errors
    /// Returns the same errors as [`Host::overlay_json`], and one if `status` has no such counter.
    pub fn drops(&self, reason: &str) -> Result<u64> {
        let drops = &self.overlay_json("status")?["drops"];
        let count = drops[reason].as_u64();
        count.with_context(|| format!("no {reason} in {drops}"))
    }
}

/// What a test has to verify at its end.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Agents {
    /// Nothing: no agent was started, or all are gone on purpose.
    #[default]
    None,
    /// Agents have been started.
    Started,
    /// `verify` has found no differences since the last one was started.
    Verified,
}

/// The whole lab. Dropping it removes it, with everything that runs in it.
#[derive(Debug)]
pub struct Lab {
    id: LabId,
    router: Ns,
    hosts: Vec<Host>,
    containers: Vec<Ns>,
    mtu: u32,
    agents: Mutex<Agents>,
}

impl Lab {
    /// Builds a lab. Its hosts run the overlay-dp binary `bin`, unless the variable
    /// `OVERLAY_DP_BIN` names another. Labs that dead processes have left behind are removed first.
    ///
    /// # Errors
    /// Returns an error if this process isn't root, or if a command fails. Nothing is left behind then.
    pub fn new(spec: &LabSpec, bin: &Path) -> Result<Lab> {
        let id = LabId::claim()?;
        // An upgrade must start from the release, whatever binary is tested.
        let is_released = std::env::var_os(PREVIOUS_BIN).is_some_and(|released| released == bin);
        let other = std::env::var_os("OVERLAY_DP_BIN").filter(|_| !is_released);
        let bin = other.map_or_else(|| bin.to_owned(), PathBuf::from);
        let bin = bin
            .canonicalize()
            .with_context(|| format!("no binary {}", bin.display()))?;
        Lab::build(spec, &bin, id)
    }

    fn build(spec: &LabSpec, bin: &Path, lab_id: LabId) -> Result<Lab> {
        let id = lab_id.as_str();
        let dir = Path::new(LABS).join(id);
        fs::create_dir_all(&dir)?;
        // Containers' files will be here, but most distributions have a small /run in which nothing may be executed.
        if statvfs(&dir)?.f_flag.contains(StatVfsMountFlags::NOEXEC) {
            mount(
                "overlay-lab",
                &dir,
                "tmpfs",
                MountFlags::empty(),
                c"mode=755",
            )?;
        }
        let router = Ns::create(id, "router")?;
        router.run("sysctl -qw net.ipv4.ip_forward=1")?;
        let hosts: Vec<Host> = (1..=spec.hosts)
            .map(|number| {
                let host = Host {
                    ns: Ns::create(id, &format!("host{number}"))?,
                    ip: underlay_ip(number, spec)?,
                    instance: format!("{id}-host{number}"),
                    bin: Arc::new(RwLock::new(bin.to_owned())),
                    log: dir.join(format!("host{number}.log")),
                    small_maps: false,
                    agents: Arc::default(),
                };
                connect(&router, &host.ns, &host, spec.mtu)?;
                Ok(host)
            })
            .collect::<Result<_>>()?;
        if spec.is_bridged {
            bridge(&router, &hosts)?;
        }
        let containers = (1..=spec.containers)
            .map(|number| Ns::create(id, &format!("c{number}")))
            .collect::<Result<_>>()?;
        Ok(Lab {
            id: lab_id,
            router,
            hosts,
            containers,
            mtu: spec.mtu,
            agents: Mutex::default(),
        })
    }

    /// Gives small maps to the agents that this lab starts. Creating, verifying and freeing large
    /// ones would take a good part of a test's time.
    pub fn with_small_maps(mut self) -> Lab {
        for host in &mut self.hosts {
            host.small_maps = true;
        }
        self
    }

    /// Gives all hosts the first one's binary without its symbols. On each node of a swarm, Docker compresses
    /// and copies the whole file for the plugin.
    ///
    /// # Errors
    /// Returns an error if `strip` fails.
    pub fn strip_binary(&self) -> Result<()> {
        let stripped = self.dir().join("overlay-dp");
        let mut strip = Command::new("strip");
        strip.arg("-o").arg(&stripped).arg(self.host(1).bin());
        Background::start(strip)?
            .finish(Duration::from_secs(60))?
            .ok()?;
        self.hosts.iter().for_each(|host| host.install(&stripped));
        Ok(())
    }

    /// The prefix of all names in this lab.
    pub fn id(&self) -> &str {
        self.id.as_str()
    }

    pub(crate) fn mtu(&self) -> u32 {
        self.mtu
    }

    /// The router between the hosts.
    pub fn router(&self) -> &Ns {
        &self.router
    }

    /// Host `number`, from 1. Panics when the lab has fewer.
    pub fn host(&self, number: usize) -> &Host {
        &self.hosts[number - 1]
    }

    /// All hosts.
    pub fn hosts(&self) -> &[Host] {
        &self.hosts
    }

    /// Container namespace `number`, from 1. Panics when the lab has fewer.
    pub fn c(&self, number: usize) -> &Ns {
        &self.containers[number - 1]
    }

    /// The container namespaces that the spec asked for.
    pub fn containers(&self) -> &[Ns] {
        &self.containers
    }

    /// Creates another empty namespace, which is not in [`Lab::containers`].
    ///
    /// # Errors
    /// Returns an error if the name is taken.
    pub fn add_container(&self, label: &str) -> Result<Ns> {
        Ns::create(self.id(), label)
    }

    /// Adopts a process's namespace that another program, such as Docker, has created. Removing the
    /// lab kills what still runs in it; the namespace itself belongs to its creator.
    ///
    /// # Errors
    /// Returns an error if there is no such process, or if the name is taken.
    pub fn adopt(&self, label: &str, pid: u32) -> Result<Ns> {
        Ns::adopt(self.id(), label, pid)
    }

    /// A directory that is removed with this lab.
    pub fn dir(&self) -> PathBuf {
        Path::new(LABS).join(self.id())
    }

    /// Runs `overlay-dp attach --iface eth0 <args>` on host `number` and waits until it is ready.
    ///
    /// # Errors
    /// Returns an error with its log if it exits, or is not ready within 30 s.
    pub fn start_agent(&self, number: usize, args: &str) -> Result<AgentProc> {
        self.start_agent_through(&[], number, args)
    }

    /// The same, with a command that execs the agent.
    pub(crate) fn start_agent_through(
        &self,
        wrapper: &[&str],
        number: usize,
        args: &str,
    ) -> Result<AgentProc> {
        self.set_agents(Agents::Started);
        AgentProc::start(self.host(number), wrapper, args)
    }

    /// Same as [`Lab::start_agent`], but doesn't wait until it is ready.
    ///
    /// # Errors
    /// Returns an error if it can't be started.
    pub fn spawn_agent(&self, number: usize, args: &str) -> Result<AgentProc> {
        self.set_agents(Agents::Started);
        AgentProc::spawn(self.host(number), &[], args)
    }

    /// Declares that all agents are gone on purpose, so that there is nothing to verify at the test's end.
    pub fn ends_without_agents(&self) {
        self.set_agents(Agents::None);
    }

    pub(crate) fn agents(&self) -> Agents {
        *self.agents.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn set_agents(&self, agents: Agents) {
        *self.agents.lock().unwrap_or_else(PoisonError::into_inner) = agents;
    }

    /// The end of each agent's log, to show with a failure.
    pub fn logs(&self) -> String {
        let mut text = String::new();
        for host in &self.hosts {
            if let Ok(log) = fs::read_to_string(&host.log) {
                text += &format!(
                    "--- log of the agent on {}\n{}",
                    host.ns.label(),
                    tail(&log, 80)
                );
            }
        }
        text
    }

    /// Keeps the lab and its agents running until [`crate::remove_kept`].
    ///
    /// # Errors
    /// Returns an error if its directory can't be written; the lab is removed then.
    pub fn keep(self, agents: Vec<AgentProc>) -> Result<()> {
        self.id.keep()?;
        agents.into_iter().for_each(AgentProc::leave);
        Ok(())
    }
}

impl Drop for Lab {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("{}", self.logs());
        }
    }
}

/// 172.31.1.5, 192.168.1.5, 172.31.2.5, 172.31.3.5, …, unless the lab [is a cloud](LabSpec::is_cloud) or
/// [is bridged](LabSpec::is_bridged).
fn underlay_ip(number: usize, spec: &LabSpec) -> Result<Ipv4Addr> {
    Ok(match number {
        _ if spec.is_bridged => Ipv4Addr::new(
            172,
            31,
            1,
            u8::try_from(number + 4).context("too many hosts")?,
        ),
        _ if spec.is_cloud => {
            Ipv4Addr::new(10, 0, u8::try_from(number).context("too many hosts")?, 5)
        }
        1 => Ipv4Addr::new(172, 31, 1, 5),
        2 => Ipv4Addr::new(192, 168, 1, 5),
        _ => Ipv4Addr::new(
            172,
            31,
            u8::try_from(number - 1).context("too many hosts")?,
            5,
        ),
    })
}

/// Gives `ns` the host's cable and address. It is the host's own namespace, or that of its NAT.
pub(crate) fn connect(router: &Ns, ns: &Ns, host: &Host, mtu: u32) -> Result<()> {
    let port = host.router_port();
    let gateway = host.gateway();
    ns.add_veth_with_mtu("eth0", router, &port, mtu)?;
    ns.run(&format!("ip addr add {}/24 dev eth0", host.ip))?;
    router.run(&format!("ip addr add {gateway}/24 dev {port}"))?;
    // The kernel drops frames that XDP redirects into a veth unless the peer has NAPI, which GRO turns on.
    router.run(&format!("ethtool -K {port} gro on"))?;
    router.run(&format!("ip link set {port} up"))?;
    ns.run("ip link set eth0 up")?;
    ns.run(&format!("ip route add default via {gateway}"))?;
    Ok(())
}

/// Moves the router's ends of the hosts' links, and its address on them, to a bridge.
fn bridge(router: &Ns, hosts: &[Host]) -> Result<()> {
    router.run("ip link add lan up type bridge")?;
    // A switch has no netfilter hooks. The setting only exists with the module br_netfilter.
    router.run_any("sysctl -qw net.bridge.bridge-nf-call-iptables=0")?;
    for host in hosts {
        let port = host.router_port();
        router.run(&format!("ip -4 addr flush dev {port}"))?;
        router.run(&format!("ip link set {port} master lan"))?;
        router.run(&format!("ip addr replace {}/24 dev lan", host.gateway()))?;
    }
    Ok(())
}

fn tail(text: &str, lines: usize) -> String {
    let all: Vec<&str> = text.lines().collect();
    let mut text = all[all.len().saturating_sub(lines)..].join("\n");
    text.push('\n');
    text
}
