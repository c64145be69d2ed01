//! Code that the benches share: the programs in the kernel, the endpoints in their maps, and frames.
//!
//! ```text
//!   OWN 10.255.0.1 (lo) ─┐                           ┌─ endpoint(0), endpoint(2), …
//!                        ├─ 172.31.1.5 ── 192.0.2.1 ─┘
//!   peer 10.255.0.2 (7) ─┘         └───── 192.0.2.2 ─── endpoint(1), endpoint(3), …
//! ```

pub mod cargo;
pub mod process;
pub mod verdict;

use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use aya::programs::{Program, TestRun, TestRunOptions};
use criterion::Criterion;
use overlay_common::layout::Config;
use overlay_common::wire::{Mac, map_v4};
use overlay_core::model::{Endpoint, MacAddr, Multicast, Network, Stack, Vni};
use overlay_dataplane::bpf::Bpf;
use overlay_dataplane::tables::{LocalVtep, MapUpdate, NextHop, Tables};
use overlay_frames::{BROADCAST, ETH_ARP, Ends, eth};

/// The interface on which all frames of BPF_PROG_TEST_RUN arrive: the loopback.
pub const OWN_PORT: u32 = 1;
/// The port of the other local container.
pub const PEER_PORT: u32 = 7;
/// The local container that sends.
pub const OWN: Ipv4Addr = Ipv4Addr::new(10, 255, 0, 1);
/// The other local container.
pub const PEER: Ipv4Addr = Ipv4Addr::new(10, 255, 0, 2);
/// This host's underlay address.
pub const VTEP: Ipv4Addr = Ipv4Addr::new(172, 31, 1, 5);
/// The other hosts' underlay addresses.
pub const REMOTE_VTEPS: [Ipv4Addr; 2] = [Ipv4Addr::new(192, 0, 2, 1), Ipv4Addr::new(192, 0, 2, 2)];
/// The network's VNI.
pub const VNI: u32 = 4096;
/// The network's MTU.
pub const MTU: u32 = 1450;
/// The length of the Ethernet, IPv4 and TCP headers.
const TCP_HEADERS: usize = 14 + 20 + 20;

/// Whether to run everything only once, to check that it works: with `cargo bench -- --test`, and
/// with `cargo test --benches`, which doesn't pass `--bench`. (Criterion has the same rule.)
pub fn test_mode() -> bool {
    let has = |flag| std::env::args().any(|arg| arg == flag);
    has("--test") || !has("--bench")
}

/// Whether this process is root. If not, it prints that a benchmark is skipped.
#[must_use]
pub fn require_root() -> bool {
    let is_root = rustix::process::geteuid().is_root();
    if !is_root {
        eprintln!("SKIPPED: this benchmark needs root: run 'cargo xtask bench'");
    }
    is_root
}

/// Criterion, set so that the many short benchmarks together take about a minute.
pub fn criterion() -> Criterion {
    Criterion::default()
        .without_plots()
        .nresamples(10_000)
        .warm_up_time(Duration::from_millis(100))
        .measurement_time(Duration::from_millis(500))
        .configure_from_args()
}

/// Keeps this thread, and those that it starts, on one CPU. Prints a message if that fails.
pub fn pin_to_cpu(cpu: usize) {
    let mut only = rustix::thread::CpuSet::new();
    only.set(cpu);
    if let Err(error) = rustix::thread::sched_setaffinity(None, &only) {
        eprintln!("can't keep to CPU {cpu}, the times will vary more: {error}");
    }
}

/// The address of a remote endpoint; `number` up to 2^20.
pub fn endpoint_ip(number: u32) -> Ipv4Addr {
    Ipv4Addr::from_bits(0x0a00_0002 + number)
}

/// The VTEP that a remote endpoint is behind.
pub fn endpoint_vtep(number: u32) -> Ipv4Addr {
    REMOTE_VTEPS[number as usize % REMOTE_VTEPS.len()]
}

/// The MAC address of the endpoint with this IP address.
pub const fn mac(ip: Ipv4Addr) -> Mac {
    MacAddr::from_ipv4(ip).0
}

/// [`VNI`] as the tables take it.
pub fn vni() -> Vni {
    Vni::new(VNI).expect("a VNI")
}

/// An endpoint of the network.
pub fn endpoint(name: &str, ip: Ipv4Addr) -> Endpoint {
    Endpoint {
        name: name.to_owned(),
        vni: vni(),
        mac: MacAddr::from_ipv4(ip),
        ips: vec![ip.into()],
        aliases: Vec::new(),
        service: None,
        router: false,
        unready: false,
        network_id: None,
        swarm_vip: None,
        assigned: None,
        task_spec: None,
        stack: Stack::None,
    }
}

/// The next hop to all remote VTEPs.
pub fn next_hop() -> NextHop {
    NextHop {
        ifindex: 50,
        src_mac: [0x52, 0x54, 0, 0, 0, 2],
        dst_mac: [0x52, 0x54, 0, 0, 0, 1],
        mtu: MTU,
    }
}

/// The tables of a host with two ports, and `remote` endpoints behind two VTEPs.
pub fn tables(remote: u32) -> Result<Tables> {
    let mut tables = Tables::new(LocalVtep {
        vtep: VTEP.into(),
        data_port: 4789,
        esp_port: 4500,
        mtu: MTU,
        redirects: false,
    })?;
    tables.network_add(Network {
        name: "bench".to_owned(),
        vni: vni(),
        subnet: "10.0.0.0/8".parse()?,
        gateway: Ipv4Addr::new(10, 0, 0, 1).into(),
        ipv6: None,
        internal: false,
        encrypted: false,
        switched: overlay_core::model::Encryption::Off,
        multicast: Some(Multicast::Flood),
        labels: Default::default(),
    });
    for vtep in REMOTE_VTEPS {
        tables.vtep_add(vtep.into())?;
        tables.next_hop(vtep.into(), Some(next_hop()));
    }
    tables.port_up(OWN_PORT, &endpoint("own", OWN))?;
    tables.port_up(PEER_PORT, &endpoint("peer", PEER))?;
    for number in 0..remote {
        let endpoint = endpoint(&format!("e{number}"), endpoint_ip(number));
        tables.endpoint_up(endpoint_vtep(number).into(), &endpoint)?;
    }
    Ok(tables)
}

/// The agent's programs, loaded into the kernel, but not attached.
pub struct Programs {
    bpf: Bpf,
}

impl Programs {
    /// Loads them as the agent does, with the content of `tables` in their maps.
    pub fn load(tables: &mut Tables) -> Result<Programs> {
        overlay_host::bpffs::ensure_mounted(Path::new("/sys/fs/bpf"))?;
        let pins = PathBuf::from(format!("/sys/fs/bpf/ovl-bench-{}", std::process::id()));
        let bpf = Bpf::load(&pins, Default::default());
        // The maps live as long as they are open, so nothing is left behind, however this process ends.
        Bpf::unpin_all(&pins)?;
        let mut programs = Programs { bpf: bpf? };
        for (name, program) in programs.bpf.ebpf_mut()?.programs_mut() {
            match program {
                Program::Xdp(program) => program.load(),
                Program::SchedClassifier(program) => program.load(),
                _ => bail!("{name} is of an unknown type"),
            }
            .with_context(|| format!("the kernel refused {name}"))?;
        }
        programs.bpf.set_config(Config {
            vtep: map_v4(VTEP.octets()),
            punt_ifindex: 900,
            data_port: 4789,
            crypt_ifindex: 901,
            esp_port: 4500,
        })?;
        // Otherwise they would ask the kernel for each packet's route, as while no agent runs.
        programs.bpf.lease_next_hops(Duration::from_secs(86_400))?;
        while let Some(update) = tables.poll_update() {
            programs.bpf.apply(update)?;
        }
        Ok(programs)
    }

    /// Writes an update to the maps.
    pub fn apply(&mut self, update: MapUpdate) -> Result<()> {
        self.bpf.apply(update)
    }

    /// Runs a program on a frame, `repeat` times within one system call. Returns the time of one
    /// run, as measured by the kernel.
    ///
    /// The kernel passes the frame as one run leaves it to the next, so only a program that doesn't
    /// change the frame can be repeated.
    pub fn run(&mut self, program: &str, frame: &[u8], repeat: u32) -> Result<Duration> {
        let options = TestRunOptions {
            data_in: Some(frame),
            repeat,
            ..TestRunOptions::default()
        };
        let result = match self.bpf.ebpf_mut()?.program(program) {
            Some(Program::Xdp(program)) => program.test_run(options),
            Some(Program::SchedClassifier(program)) => program.test_run(options),
            _ => bail!("the object has no program {program}"),
        };
        Ok(result?.duration)
    }

    /// How often `event` was counted by the programs.
    pub fn count(&self, event: Event) -> Result<u64> {
        let counters = match event {
            Event::Stat(stat) => {
                let all = self.bpf.stats()?;
                all.into_iter()
                    .find(|(which, _)| *which == stat)
                    .map(|(_, count)| count)
            }
            Event::Drop(reason) => {
                let all = self.bpf.drops()?;
                all.into_iter()
                    .find(|(which, _)| *which == reason)
                    .map(|(_, count)| count)
            }
        };
        counters.context("no such counter")
    }

    /// Returns an error unless `event` was counted exactly `times` times since it was at `before`.
    /// This proves that the bench measures what its name says.
    pub fn check(&self, event: Event, before: u64, times: u64) -> Result<()> {
        let counted = self.count(event)? - before;
        ensure!(
            counted == times,
            "{times} runs, but {event:?} counted {counted} times"
        );
        Ok(())
    }
}

/// What a program counts.
#[derive(Clone, Copy, Debug)]
pub enum Event {
    /// A frame that was handled.
    Stat(overlay_common::counters::Stat),
    /// A frame that was dropped.
    Drop(overlay_common::counters::DropReason),
}

/// A TCP segment from OWN in a frame of `len` bytes.
pub fn tcp_frame(to: Ipv4Addr, len: usize) -> Vec<u8> {
    tcp_between(OWN, to, len)
}

/// A TCP segment between two endpoints, in a frame of `len` bytes.
pub fn tcp_between(from: Ipv4Addr, to: Ipv4Addr, len: usize) -> Vec<u8> {
    let ends = Ends::new((mac(from), from), (mac(to), to));
    ends.tcp_frame((40_000, 5201), &vec![0x5a; len - TCP_HEADERS])
}

/// A VXLAN packet with this inner frame, from a VTEP to this host.
pub fn encapsulated(from: Ipv4Addr, inner: &[u8]) -> Vec<u8> {
    Ends::new(([4; 6], from), ([2; 6], VTEP)).vxlan_frame(0, VNI, inner)
}

/// An ARP request from OWN.
pub fn arp_request(target: Ipv4Addr) -> Vec<u8> {
    let packet = overlay_frames::arp_request(mac(OWN), OWN.octets(), target.octets());
    eth(BROADCAST, mac(OWN), ETH_ARP, &packet)
}
