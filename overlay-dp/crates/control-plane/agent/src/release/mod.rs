//! Gives Swarm's published ports back to Docker, whatever state this host's agent is in.
//!
//! This runs outside the agent. It [records](released) the removed networks, which is enough for an agent
//! that works, now or after its next start. It then removes what is still in Docker's way by itself.

mod ports;

use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Result, anyhow, bail, ensure};
use overlay_api::{Instance, Publish};
use overlay_core::model::ServicePort;
use tokio::task::spawn_blocking;

use crate::egress::withdraw::{self, Withdrawal};
use crate::local::released;
use ports::RecordedPorts;

/// How long a running agent gets to do the work itself.
const AGENT_TIMEOUT: Duration = Duration::from_secs(5);
/// An agent that still wants its rules has restored them after this time.
const RESTORE_TIME: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Makes `ports` reach Docker's ingress on this host, and removes what we have left of the networks with the
/// Docker ids `removed`, and of containers that Docker has stopped or disconnected. Idempotent, and takes
/// at most about 8 seconds.
///
/// Without `removed`, nothing is recorded and TCP connections stay: the next agent follows the cluster state.
///
/// # Errors
/// Fails if something of ours may still be in Docker's way. As much as possible is removed even then.
pub async fn release_swarm_networks(
    instance: &Instance,
    removed: &[String],
    ports: &[ServicePort],
) -> Result<()> {
    let release = Release {
        instance: instance.clone(),
        removed: removed.to_vec(),
        published: ports.iter().copied().map(Publish::from).collect(),
    };
    let done = spawn_blocking(move || release.run()).await?;
    done.map_err(|error| anyhow!("{error:#}: run 'swarm uninstall'"))
}

/// What to release. Its methods block the thread.
struct Release {
    instance: Instance,
    removed: Vec<String>,
    published: Vec<Publish>,
}

/// What is still on the host.
struct Leftovers {
    /// An error here doesn't keep the published ports from being released.
    ports: Result<RecordedPorts>,
    published: Vec<Publish>,
    rules: Withdrawal,
}

impl Release {
    fn run(&self) -> Result<()> {
        let instance = &self.instance;
        let has_state = instance.state_dir().try_exists()?;
        if !has_state && !instance.run_dir().try_exists()? && !instance.pin_dir().try_exists()? {
            return Ok(());
        }
        let mut ids = self.removed.iter().filter(|_| has_state);
        let recorded = ids.try_for_each(|id| released::add(instance, id));

        let deadline = Instant::now() + AGENT_TIMEOUT;
        while self.has_agent() && Instant::now() < deadline {
            if self
                .find_leftovers()
                .is_ok_and(|leftovers| leftovers.is_empty())
            {
                // An agent that has just started doesn't know its predecessor's flows.
                if !self.removed.is_empty() {
                    withdraw::forget_flows(&self.published, true)?;
                }
                return recorded;
            }
            sleep(POLL_INTERVAL);
        }

        let Leftovers {
            ports,
            published,
            rules,
        } = self.find_leftovers()?;
        let withdrawn = rules.apply();
        let forgotten = withdraw::forget_flows(&published, !self.removed.is_empty());
        let cleaned = ports.and_then(|ports| ports.remove_gone(instance));
        if self.has_agent() {
            sleep(RESTORE_TIME);
        }
        let rules = self.find_leftovers()?.rules;
        if !rules.is_empty() {
            // A change may also fail because the agent has just made it, so only the outcome counts.
            withdrawn?;
            bail!(
                "the agent keeps the published ports from Docker, because its cluster state is out of date"
            );
        }
        ensure!(
            has_state || !rules.has_bridge_filters(),
            "the agent's state is lost, and its policies may still block containers on Docker's gateway bridge"
        );
        recorded.and(forgotten).and(cleaned)
    }

    /// Whether an agent's process exists. It may be frozen.
    fn has_agent(&self) -> bool {
        self.instance.is_starting()
    }

    fn find_leftovers(&self) -> Result<Leftovers> {
        let (ports, unknown) = (
            RecordedPorts::read(&self.instance, &self.removed),
            RecordedPorts::default(),
        );
        let RecordedPorts { gone, kept } = ports.as_ref().unwrap_or(&unknown);
        // A task's UDP ports in host mode may lead through our network too.
        let in_host_mode = gone.iter().flat_map(|port| &port.bridge_udp_ports);
        let in_host_mode = in_host_mode.filter(|publish| {
            !kept
                .iter()
                .any(|port| port.bridge_udp_ports.contains(publish))
        });
        let published = Vec::from_iter(self.published.iter().chain(in_host_mode).cloned());
        let rules = Withdrawal::plan(&self.instance, &published, gone, kept)?;
        Ok(Leftovers {
            ports,
            published,
            rules,
        })
    }
}

impl Leftovers {
    fn is_empty(&self) -> bool {
        self.rules.is_empty() && self.ports.as_ref().is_ok_and(|ports| ports.gone.is_empty())
    }
}
