//! Agents are upgraded, stopped, killed and restarted, while all else works. Allowed traffic must not
//! notice.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use overlay_lab::Style;
use rand::RngExt;
use rand::seq::SliceRandom;

use crate::chaos::sentry::{self, Sentry};
use crate::chaos::{BIN, Chaos, HEALED, HOSTS};

impl Chaos<'_> {
    /// Posts the sentry, and replaces all agents with the current version, for at least `length`.
    pub fn replace_agents(&mut self, length: Duration) -> Result<()> {
        let end = Instant::now() + length;
        let sentry = self.sentry.insert(Sentry::start(self.lab)?);
        sentry.deny(0, Style::OneWay)?;
        sentry.allow("friend", "--ip 10.77.0.15", "container:friend")?;
        self.note("the sentry is posted");
        self.restart_without_peer(sentry::HOSTS)?;
        let mut others: Vec<usize> = (1..=HOSTS).collect();
        others.retain(|host| !sentry::HOSTS.contains(host));
        others.shuffle(&mut self.rng);
        for host in others {
            self.toggle_agent(host)?;
            self.toggle_agent(host)?;
        }
        self.cluster.wait_settled(HEALED)?;
        let sentry = self.sentry.as_mut().context("no sentry")?;
        sentry.deny(1, Style::Streams)?;
        self.note("running flows are denied");
        self.restart_without_peer(sentry::HOSTS)?;
        self.restart_without_peer([sentry::HOSTS[1], sentry::HOSTS[0]])?;
        while Instant::now() < end {
            // Half of the events are on the sentry's hosts.
            let any = self.rng.random_range(1..=HOSTS);
            let host = self.pick(&[any, any, sentry::HOSTS[0], sentry::HOSTS[1]]);
            self.toggle_agent(host.unwrap_or(any))?;
        }
        for host in 1..=HOSTS {
            if !self.cluster.is_running(host) {
                self.toggle_agent(host)?;
            }
        }
        self.cluster.wait_settled(HEALED)
    }

    fn restart_without_peer(&mut self, [host, peer]: [usize; 2]) -> Result<()> {
        let order = [peer, host, host, peer];
        order.into_iter().try_for_each(|it| self.toggle_agent(it))
    }

    /// Stops or kills a host's agent, or starts the current version if none runs.
    fn toggle_agent(&mut self, host: usize) -> Result<()> {
        match self.cluster.take(host) {
            None => {
                self.note(&format!("host{host}'s agent starts"));
                self.cluster.host(host).install(Path::new(BIN));
                self.cluster.restart(host)?;
            }
            Some(agent) if self.rng.random() => {
                self.note(&format!("host{host}'s agent is stopped"));
                agent.stop()?;
            }
            Some(agent) => {
                self.note(&format!("host{host}'s agent is killed"));
                agent.kill();
            }
        }
        let sentry = self.sentry.as_ref().context("no sentry")?;
        let allowed = sentry.check_allowed();
        sentry.check_denied().and(allowed)
    }
}
