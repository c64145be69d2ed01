//! Sends probes, and compares what arrives with what is expected.
//!
//! All probes of a pass are under way at once. Those that must arrive show when the others have had their time.

use std::fmt;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

use anyhow::Result;

use super::machine::{Machine, Packet, Received};

/// How long the probes that must arrive are repeated.
const TIMEOUT: Duration = Duration::from_secs(15);
/// How long a pass waits for them.
const PASS_TIMEOUT: Duration = Duration::from_secs(2);
/// How long the last pass waits after them.
const GRACE: Duration = Duration::from_millis(300);
/// So many packets fit into each queue on their way.
const BURST: usize = 200;

/// No token is used twice, so a late packet is never taken for one of a later step.
static NEXT_TOKEN: AtomicU32 = AtomicU32::new(0);

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Expected {
    /// It arrives. Unless a packet socket has sent it, so does its reply.
    Arrives,
    Dropped,
    /// The policies allow it, but nothing promises that the path exists.
    Either,
}

#[derive(Clone, Copy)]
pub struct Probe<'a> {
    /// That of the stack which it is about.
    pub seed: u64,
    /// Describes its path.
    pub path: &'static str,
    pub sender: &'a Machine,
    pub packet: Packet<'a>,
    pub is_forged: bool,
    /// The name of the machines at which it may arrive, and its port there.
    pub receiver: (&'a str, u16),
    pub expected: Expected,
}

/// A probe that has not done what was expected.
pub struct Violation {
    pub seed: u64,
    /// The same for similar violations.
    pub class: String,
    pub example: String,
}

#[derive(Clone, Default)]
struct Observed<'a> {
    /// Each with the machine's name and the port.
    arrivals: Vec<(&'a str, u16)>,
    has_reply: bool,
}

struct Run<'a> {
    machines: &'a [&'a Machine],
    probes: &'a [Probe<'a>],
    observed: Vec<Observed<'a>>,
    first_token: u32,
}

/// Sends each probe at least once. `machines` are all that could receive one.
pub fn send(machines: &[&Machine], probes: &[Probe<'_>]) -> Result<Vec<Violation>> {
    let mut run = Run {
        machines,
        probes,
        observed: vec![Observed::default(); probes.len()],
        first_token: NEXT_TOKEN.load(Ordering::Relaxed),
    };
    let deadline = Instant::now() + TIMEOUT;
    run.pass(|probe, _| !probe.is_forged)?;
    while run.is_waiting() && Instant::now() < deadline {
        run.pass(|probe, observed| observed.is_missing(probe))?;
    }
    // Now the paths are known to work. Forgeries come last, because they may mislead a bridge.
    run.pass(|probe, _| probe.expected == Expected::Dropped)?;
    let end = Instant::now() + GRACE;
    run.receive_while(|_| Instant::now() < end)?;
    let results = probes.iter().zip(&run.observed);
    Ok(results
        .filter_map(|(probe, observed)| observed.violation(probe))
        .collect())
}

impl Run<'_> {
    /// Sends the selected probes, and waits for those that must arrive.
    fn pass(&mut self, is_selected: impl Fn(&Probe<'_>, &Observed<'_>) -> bool) -> Result<()> {
        let base = NEXT_TOKEN.fetch_add(self.probes.len().try_into()?, Ordering::Relaxed);
        let mut selected = Vec::from_iter(0..self.probes.len());
        selected.retain(|index| is_selected(&self.probes[*index], &self.observed[*index]));
        for burst in selected.chunks(BURST) {
            for index in burst {
                let probe = &self.probes[*index];
                probe.sender.send(&probe.packet, base + *index as u32)?;
            }
            self.receive()?;
        }
        let deadline = Instant::now() + PASS_TIMEOUT;
        self.receive_while(|run| run.is_waiting() && Instant::now() < deadline)
    }

    fn is_waiting(&self) -> bool {
        let mut results = self.probes.iter().zip(&self.observed);
        results.any(|(probe, observed)| observed.is_missing(probe))
    }

    fn receive_while(&mut self, condition: impl Fn(&Self) -> bool) -> Result<()> {
        while condition(self) {
            std::thread::sleep(Duration::from_millis(50));
            self.receive()?;
        }
        Ok(())
    }

    fn receive(&mut self) -> Result<()> {
        let tokens = self.first_token..NEXT_TOKEN.load(Ordering::Relaxed);
        for machine in self.machines {
            for received in machine.receive()? {
                let (Received::Request { token, .. } | Received::Reply { token }) = received;
                if !tokens.contains(&token) {
                    continue;
                }
                let index = (token - tokens.start) as usize % self.probes.len();
                let observed = &mut self.observed[index];
                match received {
                    Received::Request { port, .. } => observed.arrivals.push((&machine.name, port)),
                    Received::Reply { .. } => {
                        observed.has_reply |= std::ptr::eq(*machine, self.probes[index].sender);
                    }
                }
            }
        }
        Ok(())
    }
}

impl Observed<'_> {
    fn is_missing(&self, probe: &Probe<'_>) -> bool {
        let lacks_reply = probe.packet.frame.is_none() && !self.has_reply;
        probe.expected == Expected::Arrives && (self.arrivals.is_empty() || lacks_reply)
    }

    fn violation(&self, probe: &Probe<'_>) -> Option<Violation> {
        let fault = if self
            .arrivals
            .iter()
            .any(|arrival| *arrival != probe.receiver)
        {
            "arrives elsewhere"
        } else if probe.expected == Expected::Dropped && !self.arrivals.is_empty() {
            "arrives, but must not"
        } else if !self.is_missing(probe) {
            return None;
        } else if self.arrivals.is_empty() {
            "doesn't arrive"
        } else {
            "gets no reply"
        };
        let forged = if probe.is_forged { ", forged" } else { "" };
        let socket = if probe.packet.frame.is_some() {
            ", by a packet socket"
        } else {
            ""
        };
        Some(Violation {
            seed: probe.seed,
            class: format!("{}{forged}{socket}: {fault}", probe.path),
            example: format!("{probe}; arrivals: {:?}", self.arrivals),
        })
    }
}

impl fmt::Display for Probe<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Packet {
            source,
            destination,
            kind,
            frame,
        } = self.packet;
        let (sender, receiver) = (&self.sender.name, self.receiver.0);
        let (protocol, port) = (kind.protocol.name(), kind.port);
        write!(
            f,
            "{sender} as {source} -> {receiver} at {destination}, {protocol} {port}"
        )?;
        match frame {
            Some(frame) if frame.source != frame.interface.mac => {
                f.write_str(", with a forged MAC")
            }
            _ => Ok(()),
        }
    }
}
