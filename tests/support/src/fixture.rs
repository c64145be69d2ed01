//! The setup of most end-to-end tests.

use std::net::IpAddr;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::Value;

use crate::agent::AgentProc;
use crate::cluster::join_args;
use crate::lab::{Host, Lab, LabSpec, PREVIOUS_BIN};
use crate::ns::Ns;
use crate::ping::{Ping, TooBig, ping};
use crate::process::wait_until;

/// How long a test's changes may take to reach all hosts.
const VERIFY_WAIT: Duration = Duration::from_secs(30);

/// Runs an end-to-end test in its own lab. What `body` returns, usually the agents, lives until `overlay-dp
/// verify` has checked all hosts; a test without agents at its end calls [`Lab::ends_without_agents`]. It
/// also fails if an agent or a command has panicked, or if an agent has exited unexpectedly: see
/// [`AgentProc`]. A failure shows the agents' logs.
///
/// # Panics
/// Panics if the test fails, or if this process isn't root.
pub fn test<T>(bin: &str, spec: LabSpec, body: impl FnOnce(&Lab) -> Result<T>) {
    let lab = Lab::new(&spec, Path::new(bin)).unwrap_or_else(|error| panic!("{error:?}"));
    let lab = lab.with_small_maps();
    let outcome = catch_unwind(AssertUnwindSafe(|| {
        let _agents = body(&lab)?;
        // After every test, the cluster state, gossip, the BPF maps and the kernel must agree.
        lab.verify_end(VERIFY_WAIT)
    }));
    // The agents have been dropped, so their exit statuses are known.
    let faults = lab.check_faults().err().map(|error| format!("{error}\n"));
    let faults = faults.unwrap_or_default();
    let logs = lab.logs();
    drop(lab);
    match outcome {
        Ok(Ok(())) => assert!(faults.is_empty(), "{faults}{logs}"),
        Ok(Err(error)) => panic!("{faults}{error:?}\n{logs}"),
        Err(panic) => {
            eprintln!("{faults}{logs}");
            resume_unwind(panic);
        }
    }
}

/// Runs cases that share a lab, as in `cases!(lab, (lab, &overlay), [first, second])`. Each is a function of these
/// arguments, and must leave the lab fit for the later ones. [`Lab::conclude_case`] follows each.
#[macro_export]
macro_rules! cases {
    ($lab:expr, $arguments:tt, [$($case:path),+ $(,)?]) => {
        $($lab.conclude_case(stringify!($case), $case $arguments)?;)+
    };
}

impl Lab {
    /// Checks the result of one of a test's [cases](crate::cases), and then the hosts, as at a test's end.
    ///
    /// # Errors
    /// Returns an error that names the case.
    pub fn conclude_case(&self, name: &str, result: Result<()>) -> Result<()> {
        let verified = result.and_then(|()| self.verify_clean(VERIFY_WAIT));
        verified.with_context(|| format!("in the case {name}"))
    }

    /// Removes the containers that earlier cases have added, and waits until no host lists one.
    ///
    /// # Errors
    /// Returns an error if a command fails.
    pub fn without_containers(&self) -> Result<&Lab> {
        let hosts = Vec::from_iter(self.hosts().iter().filter(|host| host.has_agent()));
        for host in &hosts {
            let listed = host.overlay_json("container ls --local")?;
            for row in listed.as_array().context("no list")? {
                let [name, network] =
                    ["name", "network"].map(|field| row[field].as_str().unwrap_or_default());
                host.overlay(&format!("container rm {name} --network {network}"))?;
            }
        }
        let is_empty = |host: &&Host| {
            host.overlay("container ls -q")
                .is_ok_and(|names| names.trim().is_empty())
        };
        wait_until("all containers are gone", VERIFY_WAIT, || {
            hosts.iter().all(is_empty)
        })?;
        Ok(self)
    }
}

/// The path of the released binary that upgrades start from.
///
/// # Panics
/// Panics if `OVERLAY_DP_PREVIOUS_BIN` is not set.
pub fn released() -> String {
    std::env::var(PREVIOUS_BIN)
        .expect("this needs an earlier release: run '$(cargo xtask build-previous)' first")
}

/// The value of an environment variable, such as a seed.
pub fn setting<T: std::str::FromStr>(name: &str) -> Option<T> {
    std::env::var(name).ok()?.parse().ok()
}

/// A container namespace that has been added to a network.
#[derive(Clone, Debug)]
pub struct Container {
    /// `test.1`, `test.2`, …
    pub name: String,
    /// The network's name.
    pub network: String,
    /// Its namespace.
    pub ns: Ns,
    /// Its first address in the overlay.
    pub ip: IpAddr,
    /// All its addresses.
    pub ips: Vec<IpAddr>,
    /// Its MAC address.
    pub mac: String,
}

impl Container {
    /// Adds namespace `ns` to `uber-net` on host `host` as `name`.
    ///
    /// # Errors
    /// Returns an error if `overlay-dp container add` fails.
    pub fn add(lab: &Lab, host: usize, ns: &Ns, name: &str) -> Result<Container> {
        Container::attach(lab.host(host), ns, name, "--network uber-net")
    }

    /// Adds namespace `ns` on `host` as `name`, with options such as `--network …`.
    ///
    /// # Errors
    /// Returns an error if `overlay-dp container add` fails.
    pub fn attach(host: &Host, ns: &Ns, name: &str, options: &str) -> Result<Container> {
        let added = host.overlay_json(&format!(
            "container add {name} {options} --netns {}",
            ns.name()
        ))?;
        Container::from_json(&added, ns)
    }

    /// Its link-local IPv6 address, with the interface, as others of the network write it.
    ///
    /// # Errors
    /// Returns an error if there is none.
    pub fn link_local(&self) -> Result<String> {
        let addresses = self.ns.run("ip -6 -o addr show dev eth0 scope link")?;
        let mut words = addresses.split_whitespace();
        let address = words.find_map(|word| word.strip_suffix("/64"));
        Ok(format!(
            "{}%eth0",
            address.context("no link-local address")?
        ))
    }

    /// Parses the output of `overlay-dp container add --json` for namespace `ns`.
    ///
    /// # Errors
    /// Returns an error if something is missing.
    pub fn from_json(added: &Value, ns: &Ns) -> Result<Container> {
        let text = |field: &Value| {
            let text = field.as_str().with_context(|| format!("not text: {added}"));
            text.map(str::to_owned)
        };
        let ips = added["ips"]
            .as_array()
            .with_context(|| format!("no addresses: {added}"))?;
        let ips: Vec<IpAddr> = ips
            .iter()
            .map(|ip| Ok(text(ip)?.parse()?))
            .collect::<Result<_>>()?;
        Ok(Container {
            name: text(&added["name"])?,
            network: text(&added["network"])?,
            ns: ns.clone(),
            ip: *ips
                .first()
                .with_context(|| format!("no address: {added}"))?,
            ips,
            mac: text(&added["mac"])?,
        })
    }

    /// Removes it from its network on `host`.
    ///
    /// # Errors
    /// Returns an error if `overlay-dp container rm` fails.
    pub fn detach(&self, host: &Host) -> Result<()> {
        host.overlay(&format!(
            "container rm {} --network {}",
            self.name, self.network
        ))
        .map(drop)
    }

    /// Whether all addresses of another container answer a ping.
    pub fn reaches(&self, to: &Container) -> bool {
        to.ips
            .iter()
            .all(|ip| ping(&self.ns, *ip, 1, 56, false).is_ok_and(|stats| stats.lost() == 0))
    }

    /// Waits until [`Container::reaches`] is true.
    ///
    /// # Errors
    /// Returns an error if that takes longer than `within`.
    pub fn wait_reaches(&self, to: &Container, within: Duration) -> Result<()> {
        let what = format!("{} pings {}", self.name, to.name);
        wait_until(&what, within, || self.reaches(to))
    }
}

/// Waits until every container reaches every other one on its network.
///
/// # Errors
/// Returns an error if that takes longer than `within` for one pair.
pub fn all_reach_each_other<'a>(
    containers: impl IntoIterator<Item = &'a Container>,
    within: Duration,
) -> Result<()> {
    let all: Vec<&Container> = containers.into_iter().collect();
    for from in &all {
        let others = all.iter().filter(|to| to.network == from.network);
        for to in others.filter(|to| to.name != from.name) {
            from.wait_reaches(to, within)?;
        }
    }
    Ok(())
}

/// Checks that `to` replies exactly once to each of five broadcasts on 10.0.0.0/24.
///
/// # Errors
/// Returns an error if it doesn't.
pub fn check_broadcast(from: &Container, to: &Container) -> Result<()> {
    let ignore = "sysctl -qw net.ipv4.icmp_echo_ignore_broadcasts";
    to.ns.run(&format!("{ignore}=0"))?;
    let interval = Duration::from_millis(100);
    let stats = Ping {
        interval,
        ..Ping::new([10, 0, 0, 255].into(), 5)
    }
    .run(&from.ns)?;
    to.ns.run(&format!("{ignore}=1"))?;
    ensure!(
        stats.replies_from(to.ip).len() == 5 && stats.lost() == 0,
        "{stats:?}"
    );
    Ok(())
}

/// Checks that packets of `mtu` bytes pass on 10.0.0.0/24, and that the sender of larger ones learns this MTU.
///
/// # Errors
/// Returns an error if not.
pub fn check_mtu(from: &Container, to: &Container, mtu: u16) -> Result<()> {
    const HEADERS: u16 = 28;
    let send = |count, len: u16| ping(&from.ns, to.ip, count, len - HEADERS, true);
    let fits = send(5, mtu)?;
    ensure!(fits.lost() == 0, "{}", fits.output);
    let local = send(1, mtu + 1)?;
    ensure!(
        local.too_big == Some(TooBig::Local(mtu.into())),
        "{local:?}"
    );
    // A container that has raised its own MTU gets an ICMP error from the gateway.
    for len in [mtu + 1, 1500] {
        from.ns.run("ip link set eth0 mtu 1500")?;
        let refused = send(1, len)?;
        from.ns.run(&format!("ip link set eth0 mtu {mtu}"))?;
        from.ns.run("ip route flush cache")?;
        let expected = TooBig::From([10, 0, 0, 1].into(), mtu.into());
        ensure!(refused.too_big == Some(expected), "{len}: {refused:?}");
    }
    Ok(())
}

/// Waits until `vtep ls` shows this state of checksums for a host's only VTEP.
///
/// # Errors
/// Returns an error if that takes longer than 20 s.
pub fn wait_checksums(host: &Host, state: &str) -> Result<()> {
    let what = format!("checksums from {} are {state}", host.ns.label());
    wait_until(&what, Duration::from_secs(20), || {
        let rows = host.overlay_json("vtep ls");
        rows.is_ok_and(|rows| rows[0]["checksums"] == state)
    })
}

/// The network `uber-net` on all hosts of a lab. Container n is on host n; if there are more
/// containers than hosts, they continue from host 1.
#[derive(Debug)]
pub struct Overlay {
    /// Host n's agent is `agents[n - 1]`.
    pub agents: Vec<AgentProc>,
    /// Container `c1` is `containers[0]`.
    pub containers: Vec<Container>,
    /// The network, as printed by `network create --json`.
    pub network: Value,
}

impl Overlay {
    /// Starts and joins the agents, creates the network, and adds the containers.
    ///
    /// # Errors
    /// Returns an error if one of these fails, or if the containers can't ping each other within 10 s.
    pub fn start(lab: &Lab, attach_args: &str) -> Result<Overlay> {
        let hosts = lab.hosts().len();
        Overlay::start_on(lab, hosts, attach_args)
    }

    /// Same as [`Overlay::start`], with agents on the first `hosts` hosts only.
    ///
    /// # Errors
    /// Same as [`Overlay::start`].
    pub fn start_on(lab: &Lab, hosts: usize, attach_args: &str) -> Result<Overlay> {
        Overlay::start_each(lab, &vec![attach_args; hosts])
    }

    /// Same as [`Overlay::start`], with one agent for each element of `attach_args`.
    ///
    /// # Errors
    /// Same as [`Overlay::start`].
    pub fn start_each(lab: &Lab, attach_args: &[&str]) -> Result<Overlay> {
        Overlay::start_network(lab, attach_args, "")
    }

    /// Same as [`Overlay::start_each`], with options for `network create`.
    ///
    /// # Errors
    /// Same as [`Overlay::start`].
    pub fn start_network(lab: &Lab, attach_args: &[&str], options: &str) -> Result<Overlay> {
        let (first, others) = attach_args.split_first().context("no agents")?;
        let mut agents = vec![lab.start_agent(1, first)?];
        let join = join_args(lab.host(1), false)?;
        for (number, args) in (2..).zip(others) {
            agents.push(lab.start_agent(number, &format!("{args} {join}"))?);
        }
        let hosts = attach_args.len();
        let network = lab
            .host(1)
            .overlay_json(&format!("network create uber-net {options}"))?;
        let containers = lab
            .containers()
            .iter()
            .enumerate()
            .map(|(index, ns)| {
                Container::add(lab, index % hosts + 1, ns, &format!("test.{}", index + 1))
            })
            .collect::<Result<_>>()?;
        let overlay = Overlay {
            agents,
            containers,
            network,
        };
        // Gossip takes a moment to tell every host about every container.
        all_reach_each_other(&overlay.containers, Duration::from_secs(10))?;
        Ok(overlay)
    }

    /// Container `number`, from 1. Panics when there are fewer.
    pub fn c(&self, number: usize) -> &Container {
        &self.containers[number - 1]
    }
}
