//! The queues in front of the crypt workers. Threads are stopped with ptrace, so that nothing
//! depends on their speed.
//!
//! ```text
//!   c1 ─ host1 (8 workers) ── router ── host2 (8 workers) ─ c2
//! ```

use std::collections::HashMap;
use std::fs;
use std::net::{SocketAddr, UdpSocket};
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use nix::sys::ptrace;
use nix::sys::socket::{setsockopt, sockopt};
use nix::sys::wait::{WaitPidFlag, waitpid};
use nix::unistd::Pid;
use overlay_lab::{Lab, LabSpec, Overlay, test, wait_until};
use rustix::thread::{CpuSet, sched_getcpu, sched_setaffinity};

use crate::BIN;

const WORKERS: usize = 8;
const SPARSE: &str = "crypt-sparse-";
const BULK: &str = "crypt-";
/// The most datagrams in a GSO packet of a crypt worker.
const GSO_SEGMENTS: u64 = 64;
const TIMEOUT: Duration = Duration::from_secs(60);

#[test]
fn flows_are_spread_kept_in_order_and_counted() {
    test(BIN, LabSpec::default(), |lab| {
        let args = format!("--crypt-workers {WORKERS}");
        let overlay = Overlay::start_network(lab, &[&args, &args], "--encrypted")?;
        // A flow that moves to another CPU may be reordered on its way to the programs.
        let mut cpu = CpuSet::new();
        cpu.set(sched_getcpu());
        sched_setaffinity(None, &cpu)?;
        for container in &overlay.containers {
            // Router solicitations could be dropped too, and would be counted with the datagrams.
            container
                .ns
                .run("sysctl -qw net.ipv6.conf.eth0.disable_ipv6=1")?;
        }
        let mut bed = Bed::new(lab, &overlay, GSO_SEGMENTS)?;
        bed.every_worker_has_flows().context("all workers")?;
        bed.a_burst_follows_its_sparse_beginning()
            .context("order")?;
        bed.a_backlog_delays_nobody_else().context("overload")?;
        bed.a_delayed_worker_sees_no_replays().context("replay")?;
        // A dropped GSO packet counts once, so the counters are only exact for single datagrams.
        lab.router()
            .run("ethtool -K to-host2 tx-udp-segmentation off")?;
        let mut single = Bed::new(lab, &overlay, 1)?;
        single
            .a_backlog_delays_nobody_else()
            .context("overload, without GSO")?;
        single
            .a_stopped_receiver_counts_each_drop()
            .context("the receiver's overload")?;
        bed.monitor_shows_the_inner_flow().context("monitor")?;
        Ok(overlay.agents)
    });
}

/// Numbered datagrams from `c1` to `c2`.
struct Bed<'a> {
    lab: &'a Lab,
    overlay: &'a Overlay,
    inbox: UdpSocket,
    /// The most datagrams in a packet that reaches host2.
    segments: u64,
    /// The hosts' counts of overload before the first datagram.
    dropped_before: [u64; 2],
    sent: u64,
    arrived: u64,
    /// The number of each flow's last datagram.
    last: HashMap<SocketAddr, u64>,
}

impl<'a> Bed<'a> {
    fn new(lab: &'a Lab, overlay: &'a Overlay, segments: u64) -> Result<Bed<'a>> {
        let to = overlay.c(2);
        let inbox = to.ns.within(|| Ok(UdpSocket::bind((to.ip, 0))?))?;
        setsockopt(&inbox, sockopt::RcvBufForce, &(128 << 20))?;
        inbox.set_nonblocking(true)?;
        Ok(Bed {
            lab,
            overlay,
            inbox,
            segments,
            dropped_before: overload_drops(lab)?,
            sent: 0,
            arrived: 0,
            last: HashMap::new(),
        })
    }

    fn every_worker_has_flows(&mut self) -> Result<()> {
        let flows = self.flows(200)?;
        for host in [1, 2] {
            // Each thread that is let go adds datagrams to those that have arrived.
            let stopped = self.stop(host, SPARSE)?;
            self.send(&flows, 1, 8)?;
            for thread in stopped {
                let before = self.arrived;
                drop(thread);
                self.wait("one more worker has had flows", |bed| bed.arrived > before)?;
                self.settle()?;
            }
            self.wait("all arrives", |bed| bed.arrived == bed.sent)?;
        }
        Ok(())
    }

    fn a_burst_follows_its_sparse_beginning(&mut self) -> Result<()> {
        let flow = self.flows(1)?;
        let _stopped = self.stop(1, SPARSE)?;
        self.send(&flow, 40, 1200)?;
        self.wait("the burst arrives", |bed| bed.arrived >= bed.sent - 20)
    }

    fn a_backlog_delays_nobody_else(&mut self) -> Result<()> {
        self.settle()?;
        let stopped = self.stop(1, BULK)?;
        // More than the flows' limits, and more than the sockets hold.
        self.send(&self.flows(16)?, 2000, 1200)?;
        // One of them may have the hash of a flow above.
        let flooded = self.sent;
        self.send(&self.flows(4)?, 1, 1200)?;
        self.wait("a sparse flow passes", |bed| {
            bed.last.values().any(|last| *last > flooded)
        })?;
        drop(stopped);
        self.wait_accounted()?;
        ensure!(self.arrived < self.sent, "nothing was too much");
        Ok(())
    }

    fn a_delayed_worker_sees_no_replays(&mut self) -> Result<()> {
        let flows = self.flows(64)?;
        let delayed = self.stop(2, BULK)?.pop();
        let window_passed = self.arrived + u64::from(overlay_esp::window::SIZE);
        for _ in 0..100 {
            self.send(&flows, 60, 600)?;
            self.settle()?;
            if self.arrived > window_passed {
                break;
            }
        }
        ensure!(self.arrived > window_passed, "the other workers are stuck");
        drop(delayed);
        self.settle()?;
        let replayed = self.lab.host(2).drops("replay")?;
        ensure!(replayed == 0, "{replayed} dropped as replays");
        self.wait_accounted()
    }

    fn a_stopped_receiver_counts_each_drop(&mut self) -> Result<()> {
        let (flow, [_, before]) = (self.flows(1)?, self.dropped()?);
        let stopped = self.stop(2, BULK)?;
        // Together they exceed the flow's limit at the receiver, and none does at the sender.
        for _ in 0..8 {
            self.send(&flow, 500, 1200)?;
            self.settle()?;
        }
        drop(stopped);
        self.wait_accounted()?;
        ensure!(self.dropped()?[1] > before, "nothing was too much");
        Ok(())
    }

    /// A frame from a port already has outer headers when its queue refuses it.
    fn monitor_shows_the_inner_flow(&mut self) -> Result<()> {
        let (flow, _stopped) = (self.flows(1)?, self.stop(1, BULK)?);
        let line = "--json monitor --reason crypt-overload --count 1";
        let mut command = self.lab.host(1).overlay_cmd(line);
        let mut monitor = command.stdout(Stdio::piped()).spawn()?;
        let ended = wait_until("monitor shows a drop", TIMEOUT, || {
            self.send(&flow, 1000, 1200).is_ok() && matches!(monitor.try_wait(), Ok(Some(_)))
        });
        monitor.kill()?;
        let output = monitor.wait_with_output()?;
        ended?;
        let shown: serde_json::Value = serde_json::from_slice(&output.stdout)?;
        ensure!(
            shown["to"]["port"] == self.inbox.local_addr()?.port(),
            "{shown:#}"
        );
        Ok(())
    }

    fn flows(&self, count: usize) -> Result<Vec<UdpSocket>> {
        let to = self.inbox.local_addr()?;
        let flow = |_| {
            let socket = UdpSocket::bind((self.overlay.c(1).ip, 0))?;
            socket.connect(to)?;
            // Datagrams that wait for a worker must not make it block.
            setsockopt(&socket, sockopt::SndBufForce, &(64 << 20))?;
            Ok(socket)
        };
        self.overlay
            .c(1)
            .ns
            .within(|| (0..count).map(flow).collect())
    }

    /// Sends `count` datagrams of `len` bytes on each flow.
    fn send(&mut self, flows: &[UdpSocket], count: usize, len: usize) -> Result<()> {
        let mut datagram = vec![0; len];
        for flow in flows {
            for _ in 0..count {
                self.sent += 1;
                datagram[..8].copy_from_slice(&self.sent.to_be_bytes());
                flow.send(&datagram)?;
                // Linux 6.1 may leave the datagrams to ksoftirqd, whose queue must not overflow.
                if self.sent.is_multiple_of(200) {
                    std::thread::sleep(Duration::from_millis(1));
                }
            }
        }
        Ok(())
    }

    /// Reads what has arrived. Fails if it is out of order.
    fn receive(&mut self) -> Result<()> {
        let mut number = [0; 8];
        while let Ok((_, from)) = self.inbox.recv_from(&mut number) {
            let number = u64::from_be_bytes(number);
            let last = self.last.insert(from, number).unwrap_or(0);
            ensure!(last < number, "{number} came after {last}");
            self.arrived += 1;
        }
        Ok(())
    }

    fn wait(&mut self, what: &str, is_done: impl Fn(&Self) -> bool) -> Result<()> {
        let mut received = Ok(());
        let waited = wait_until(what, TIMEOUT, || {
            received = self.receive();
            received.is_err() || is_done(self)
        });
        received?;
        waited.with_context(|| format!("{} of {} have arrived", self.arrived, self.sent))
    }

    /// Waits until the workers that run have nothing left to do.
    fn settle(&mut self) -> Result<()> {
        let threads = [(1, SPARSE), (1, BULK), (2, SPARSE), (2, BULK)];
        let threads = threads
            .into_iter()
            .map(|(host, kind)| self.threads(host, kind));
        let threads = threads.collect::<Result<Vec<_>>>()?.concat();
        self.wait("the workers are idle", |_| threads.iter().all(is_waiting))?;
        self.receive()
    }

    /// The packets that the sender and the receiver have dropped since the first datagram.
    fn dropped(&self) -> Result<[u64; 2]> {
        let now = overload_drops(self.lab)?;
        Ok([0, 1].map(|index| now[index] - self.dropped_before[index]))
    }

    /// Waits until each datagram has arrived or is counted as overload, and none is both. The sender drops single
    /// datagrams, and the receiver packets of up to [`Bed::segments`].
    fn wait_accounted(&mut self) -> Result<()> {
        self.wait("each loss is counted", |bed| {
            bed.dropped().is_ok_and(|[datagrams, packets]| {
                bed.arrived + datagrams + packets * bed.segments >= bed.sent
            })
        })
        .with_context(|| format!("the hosts have dropped {:?}", self.dropped()))?;
        self.settle()?;
        let [datagrams, packets] = self.dropped()?;
        let missing = self.sent - self.arrived;
        ensure!(
            datagrams + packets <= missing,
            "{missing} are missing, but the hosts have counted {datagrams} and {packets}"
        );
        Ok(())
    }

    /// The workers' threads of one kind.
    fn threads(&self, host: usize, prefix: &str) -> Result<Vec<Pid>> {
        let mut threads = Vec::new();
        for task in fs::read_dir(format!(
            "/proc/{}/task",
            self.overlay.agents[host - 1].pid()
        ))? {
            let task = task?;
            let name = fs::read_to_string(task.path().join("comm")).unwrap_or_default();
            let index = name.trim().strip_prefix(prefix);
            if index.is_some_and(|index| index.parse::<u8>().is_ok()) {
                threads.push(Pid::from_raw(task.file_name().to_string_lossy().parse()?));
            }
        }
        ensure!(
            threads.len() == WORKERS,
            "{} threads {prefix}N",
            threads.len()
        );
        Ok(threads)
    }

    fn stop(&self, host: usize, prefix: &str) -> Result<Vec<Stopped>> {
        let threads = self.threads(host, prefix)?;
        threads.into_iter().map(Stopped::new).collect()
    }
}

/// How many packets each host has dropped for its crypt workers' overload.
fn overload_drops(lab: &Lab) -> Result<[u64; 2]> {
    let of = |host| lab.host(host).drops("crypt-overload");
    Ok([of(1)?, of(2)?])
}

/// Whether a worker's thread waits for frames, and so holds no lock.
fn is_waiting(thread: &Pid) -> bool {
    let call = fs::read_to_string(format!("/proc/{thread}/syscall")).unwrap_or_default();
    call.starts_with(&format!("{} ", libc::SYS_ppoll))
}

/// A thread that doesn't run until this is dropped.
struct Stopped(Pid);

impl Stopped {
    fn new(thread: Pid) -> Result<Stopped> {
        for _ in 0..1000 {
            ptrace::seize(thread, ptrace::Options::empty())?;
            let stopped = Stopped(thread);
            ptrace::interrupt(thread)?;
            waitpid(thread, Some(WaitPidFlag::__WALL))?;
            if is_waiting(&thread) {
                return Ok(stopped);
            }
            drop(stopped);
            std::thread::sleep(Duration::from_millis(10));
        }
        anyhow::bail!("the thread {thread} never waits")
    }
}

impl Drop for Stopped {
    fn drop(&mut self) {
        let _ = ptrace::detach(self.0, None);
    }
}
