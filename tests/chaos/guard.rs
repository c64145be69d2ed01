//! Isolated containers that are probed all the time, to show that their policy is never off.

use std::net::{IpAddr, UdpSocket};
use std::sync::mpsc::{self, RecvTimeoutError, Sender};
use std::thread;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use overlay_lab::{Container, wait_until};

use crate::chaos::ledger::Use;
use crate::chaos::{Chaos, HEALED};

/// The port that the policy closes.
const CLOSED_PORT: u16 = 7000;
/// The port that the policy allows. It shows that the probes get as far as the policy.
const OPEN_PORT: u16 = 7001;
const PROBE_INTERVAL: Duration = Duration::from_millis(10);

/// An isolated container, and another one that sends datagrams to both its ports.
pub struct Guard {
    isolated: String,
    prober: String,
    closed: UdpSocket,
    open: UdpSocket,
    /// Dropping it ends the probes.
    _probing: Sender<()>,
}

impl Chaos<'_> {
    /// Adds a guard with new policies on two of `hosts`.
    pub fn add_guard(&mut self, hosts: &[usize]) -> Result<()> {
        let networks = self.ledger.sure_networks();
        let names: Vec<&str> = networks.iter().map(String::as_str).collect();
        let network = self.pick(&names).context("no network")?;
        let host = self.pick(hosts).context("no host")?;
        let others: Vec<usize> = hosts.iter().copied().filter(|it| *it != host).collect();
        let other = self.pick(&others).unwrap_or(host);
        let isolated = self.attach(host, network)?;
        let guard = Guard::start(&isolated, &self.attach(other, network)?)?;
        wait_until("the probes arrive without a policy", HEALED, || {
            drain(&guard.closed) > 0
        })?;
        let name = &isolated.name;
        let asked = self.cluster.host(host);
        let to = format!("--network {network} --to container:{name}");
        asked.overlay(&format!("policy add {name}-ping {to} --proto icmp"))?;
        asked.overlay(&format!(
            "policy add {name}-open {to} --proto udp --port {OPEN_PORT}"
        ))?;
        // The ports are probed in turn, so two in a row at one port mean that the other is closed.
        let mut in_a_row = 0;
        wait_until("the policy is in force", HEALED, || {
            in_a_row += drain(&guard.open);
            if drain(&guard.closed) > 0 {
                in_a_row = 0;
            }
            in_a_row > 2
        })?;
        self.note(&format!("{name} is isolated"));
        self.guards.push(guard);
        Ok(())
    }

    /// Checks that no probe has ever passed a policy. Then ends the guards that have lost a
    /// container, before its namespace is used again.
    pub fn check_guards(&mut self) -> Result<()> {
        for guard in &self.guards {
            let (name, passed) = (&guard.isolated, drain(&guard.closed));
            ensure!(passed == 0, "{name}'s policy was off for {passed} probes");
        }
        let is_attached = |name: &str| self.ledger.attached().any(|it| it.name == name);
        self.guards
            .retain(|guard| is_attached(&guard.isolated) && is_attached(&guard.prober));
        Ok(())
    }

    /// Removes containers until so many namespaces are free. All hosts must be running.
    pub fn make_room(&mut self, count: usize) -> Result<()> {
        for slot in self.ledger.slots_where(|usage| !matches!(usage, Use::Free)) {
            if self.ledger.free_slots().len() < count {
                self.remove_from(slot)?;
            }
        }
        self.check_guards()
    }
}

impl Guard {
    fn start(isolated: &Container, prober: &Container) -> Result<Guard> {
        let (closed, open) = (bind(isolated, CLOSED_PORT)?, bind(isolated, OPEN_PORT)?);
        let (socket, ip) = (bind(prober, 0)?, isolated.ip);
        let (probing, ended) = mpsc::channel();
        thread::spawn(move || {
            while ended.recv_timeout(PROBE_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                for port in [CLOSED_PORT, OPEN_PORT] {
                    // This fails while the other host is down.
                    let _ = socket.send_to(b"probe", (ip, port));
                }
            }
        });
        Ok(Guard {
            isolated: isolated.name.clone(),
            prober: prober.name.clone(),
            closed,
            open,
            _probing: probing,
        })
    }

    /// Waits for a new probe at the open port.
    pub fn wait_open_port(&self) -> Result<()> {
        drain(&self.open);
        let what = format!("{} reaches {}", self.prober, self.isolated);
        wait_until(&what, HEALED, || drain(&self.open) > 0)
    }
}

fn bind(container: &Container, port: u16) -> Result<UdpSocket> {
    let addr = (IpAddr::from([0; 4]), port);
    let socket = container.ns.within(|| Ok(UdpSocket::bind(addr)?))?;
    socket.set_nonblocking(true)?;
    Ok(socket)
}

/// The number of datagrams that have arrived since the last call.
fn drain(socket: &UdpSocket) -> usize {
    std::iter::from_fn(|| socket.recv(&mut [0; 8]).ok()).count()
}
