//! A cluster on the hosts of a lab. Agents and hosts can die and return.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::Value;

use crate::agent::AgentProc;
use crate::lab::{Host, Lab};
use crate::process::wait_until;

/// Timeout for all hosts of a lab to find each other.
const SETTLED: Duration = Duration::from_secs(20);
/// How many agents to start at once. More would only take the CPUs from those that run.
const AT_ONCE: usize = 4;
/// Timeout for each of these.
const MANY_READY: Duration = Duration::from_secs(60);

/// `--join … --token …` for joining the cluster of host `of`.
///
/// # Errors
/// Returns an error if that host can't show a token.
pub fn join_args(of: &Host, manager: bool) -> Result<String> {
    Ok(format!("--join {} --token {}", of.ip, token(of, manager)?))
}

/// The cluster's token for workers or managers, as host `of` shows it.
///
/// # Errors
/// Returns an error if it can't show one, or if the output isn't a token.
pub fn token(of: &Host, manager: bool) -> Result<String> {
    let which = if manager { " --manager" } else { "" };
    let shown = of.overlay_json(&format!("token show{which}"))?;
    let token = shown["token"]
        .as_str()
        .with_context(|| format!("no token in {shown}"))?;
    ensure!(token.starts_with("OVTKN-1-"), "not a token: {token}");
    Ok(token.to_owned())
}

/// Agents on hosts 1 to n of a lab, in one cluster. Dropping it kills them; the lab removes what they leave behind.
#[derive(Debug)]
pub struct Cluster<'a> {
    lab: &'a Lab,
    args: String,
    /// Host n's agent is `agents[n - 1]`.
    agents: Vec<Option<AgentProc>>,
}

impl<'a> Cluster<'a> {
    /// Host 1 creates a cluster. Hosts up to `managers` join as managers, all others as workers.
    ///
    /// # Errors
    /// Returns an error if one of them can't, or if they don't find each other within 20 s.
    pub fn start(lab: &'a Lab, managers: usize, args: &str) -> Result<Cluster<'a>> {
        Cluster::start_on(lab, lab.hosts().len(), managers, args)
    }

    /// Same as [`Cluster::start`], but only on the first `hosts` hosts.
    ///
    /// # Errors
    /// Same as [`Cluster::start`].
    pub fn start_on(
        lab: &'a Lab,
        hosts: usize,
        managers: usize,
        args: &str,
    ) -> Result<Cluster<'a>> {
        let mut cluster = Cluster {
            lab,
            args: args.to_owned(),
            agents: vec![Some(lab.start_agent(1, args)?)],
        };
        for number in 2..=hosts {
            let join = join_args(lab.host(1), number <= managers)?;
            cluster.join(number, &join)?;
        }
        cluster.wait_settled(SETTLED)?;
        Ok(cluster)
    }

    /// Starts host `number`'s agent with more arguments, such as `--join …`.
    ///
    /// # Errors
    /// Returns an error if it exits, or is not ready within 30 s.
    pub fn join(&mut self, number: usize, join: &str) -> Result<()> {
        let agent = self
            .lab
            .start_agent(number, &format!("{} {join}", self.args))?;
        self.keep(number, agent);
        Ok(())
    }

    /// Same as [`Cluster::join`] for many hosts, a few at a time.
    ///
    /// # Errors
    /// Returns an error if one exits, or is not ready within a minute.
    pub fn join_all(&mut self, numbers: RangeInclusive<usize>, join: &str) -> Result<()> {
        let args = format!("{} {join}", self.args);
        let numbers: Vec<usize> = numbers.collect();
        for some in numbers.chunks(AT_ONCE) {
            let spawn = |number: &usize| self.lab.spawn_agent(*number, &args);
            let agents: Vec<AgentProc> = some.iter().map(spawn).collect::<Result<_>>()?;
            for (number, mut agent) in some.iter().zip(agents) {
                agent.wait_ready(MANY_READY)?;
                self.keep(*number, agent);
            }
        }
        Ok(())
    }

    fn keep(&mut self, number: usize, agent: AgentProc) {
        if self.agents.len() < number {
            self.agents.resize_with(number, || None);
        }
        self.agents[number - 1] = Some(agent);
    }

    /// The lab's host `number`.
    pub fn host(&self, number: usize) -> &'a Host {
        self.lab.host(number)
    }

    /// The hosts with a running agent.
    pub fn running(&self) -> Vec<usize> {
        let agents = self.agents.iter().zip(1..);
        agents
            .filter(|(agent, _)| agent.is_some())
            .map(|(_, number)| number)
            .collect()
    }

    /// Whether host `number` has an agent that wasn't stopped. One that exited by itself still counts.
    pub fn is_running(&self, number: usize) -> bool {
        self.agents.get(number - 1).is_some_and(Option::is_some)
    }

    /// The PID of host `number`'s agent, if it has one.
    pub fn pid(&self, number: usize) -> Option<u32> {
        Some(self.agents.get(number - 1)?.as_ref()?.pid())
    }

    /// Checks that no agent has exited by itself.
    ///
    /// # Errors
    /// Returns an error if one has.
    pub fn check_running(&mut self) -> Result<()> {
        for agent in self.agents.iter_mut().flatten() {
            let name = agent.host().ns.label().to_owned();
            ensure!(
                agent.is_running(),
                "the agent on {name} has ended by itself"
            );
        }
        Ok(())
    }

    /// Hands over host `number`'s agent, to wait for its exit.
    pub fn take(&mut self, number: usize) -> Option<AgentProc> {
        self.agents.get_mut(number - 1)?.take()
    }

    /// Kills an agent with SIGKILL; its data path keeps running.
    pub fn kill(&mut self, number: usize) {
        if let Some(agent) = self.take(number) {
            agent.kill();
        }
    }

    /// Restarts an agent, which is still a member.
    ///
    /// # Errors
    /// Same as [`Cluster::join`].
    pub fn restart(&mut self, number: usize) -> Result<()> {
        self.join(number, "")
    }

    /// Stops a running agent as systemd does, and starts it with more arguments.
    ///
    /// # Errors
    /// Returns the errors of [`AgentProc::stop`] and [`Cluster::join`].
    pub fn restart_with(&mut self, number: usize, args: &str) -> Result<()> {
        self.take(number).context("no agent runs there")?.stop()?;
        self.join(number, args)
    }

    /// Lets a host die, as the others see it: kills its agent and pulls its cable.
    ///
    /// # Errors
    /// Same as [`Lab::unplug`].
    pub fn die(&mut self, number: usize) -> Result<()> {
        // Pull the cable first, so that nobody hears a last word.
        self.lab.unplug(number)?;
        self.kill(number);
        Ok(())
    }

    /// Undoes [`Cluster::die`].
    ///
    /// # Errors
    /// Same as [`Cluster::join`].
    pub fn revive(&mut self, number: usize) -> Result<()> {
        self.lab.plug(number)?;
        self.restart(number)
    }

    /// Cuts a host's power: see [`Lab::power_off`].
    ///
    /// # Errors
    /// Same as [`Lab::power_off`].
    pub fn power_off(&mut self, number: usize) -> Result<()> {
        self.lab.unplug(number)?;
        self.kill(number);
        self.lab.power_off(number)
    }

    /// Undoes [`Cluster::power_off`], and starts the agent.
    ///
    /// # Errors
    /// Same as [`Cluster::join`].
    pub fn power_on(&mut self, number: usize) -> Result<()> {
        self.lab.power_on(number)?;
        self.restart(number)
    }

    /// Waits until all hosts with a running agent see each other alive, and the managers have a quorum and a leader.
    ///
    /// # Errors
    /// Returns an error that says who doesn't see whom if that takes longer than `within`.
    pub fn wait_settled(&self, within: Duration) -> Result<()> {
        let running = self.running();
        let mut problem = String::new();
        wait_until("all hosts see each other", within, || {
            let found = running.iter().try_for_each(|&number| {
                self.sees(number, &running)
                    .with_context(|| format!("host{number}"))
            });
            problem = found
                .as_ref()
                .err()
                .map_or(String::new(), |e| format!("{e:#}"));
            found.is_ok()
        })
        .with_context(|| problem.clone())
    }

    fn sees(&self, number: usize, all: &[usize]) -> Result<()> {
        let states = self.states(number)?;
        for other in all {
            let state = states.get(other).map_or("unknown", String::as_str);
            ensure!(state == "alive", "host{other} is {state}");
        }
        let cluster = self.host(number).overlay_json("cluster status")?;
        ensure!(
            cluster["quorum"] == true && !cluster["leader"].is_null(),
            "{cluster}"
        );
        Ok(())
    }

    /// Every member's state as host `number` sees it: `alive`, `suspect` or `down`.
    ///
    /// # Errors
    /// Returns an error if its agent doesn't answer.
    pub fn states(&self, number: usize) -> Result<BTreeMap<usize, String>> {
        let rows = self.host(number).overlay_json("host ls")?;
        let rows = rows.as_array().context("not a list of hosts")?.iter();
        rows.map(|row| {
            let state = row["state"].as_str().context("no state")?;
            Ok((self.number_of(row)?, state.to_owned()))
        })
        .collect()
    }

    /// The managers, as host `number` knows them.
    ///
    /// # Errors
    /// Returns an error if its agent doesn't answer.
    pub fn managers(&self, number: usize) -> Result<Vec<usize>> {
        let rows = self.host(number).overlay_json("host ls")?;
        let rows = rows.as_array().context("not a list of hosts")?.iter();
        let mut managers = rows
            .filter(|row| row["manager"] == true)
            .map(|row| self.number_of(row))
            .collect::<Result<Vec<_>>>()?;
        managers.sort_unstable();
        Ok(managers)
    }

    /// The managers' leader, as host `number` knows it.
    ///
    /// # Errors
    /// Returns an error if its agent doesn't answer, or knows no leader.
    pub fn leader(&self, number: usize) -> Result<usize> {
        let rows = self.host(number).overlay_json("host ls")?;
        let mut rows = rows.as_array().context("not a list of hosts")?.iter();
        let leader = rows.find(|row| row["leader"] == true);
        self.number_of(leader.context("no leader is known")?)
    }

    /// The number of a row's host: 3 for `host3`.
    fn number_of(&self, row: &Value) -> Result<usize> {
        let name = row["name"].as_str().context("a host without a name")?;
        let hosts = self.lab.hosts();
        let index = hosts.iter().position(|host| host.ns.label() == name);
        Ok(index.with_context(|| format!("an unknown host: {row}"))? + 1)
    }
}

impl Drop for Cluster<'_> {
    fn drop(&mut self) {
        for agent in self.agents.drain(..).flatten() {
            agent.kill();
        }
    }
}
