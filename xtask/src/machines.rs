//! `machines`: two whole machines in QEMU with Debian, systemd and a network card each, and a
//! router between them. The package is installed there, and used as the README says.
//!
//! ```text
//!   c1 ─ host1 172.31.1.5/24 ── router (a network namespace) ── 192.168.1.5/24 host2 ─ c2
//! ```

mod guest;
mod image;
mod measure;
mod steps;
pub mod swarm;
pub mod upgrade;

use std::fs;
use std::path::Path;

use anyhow::{Context, Result, bail, ensure};
use overlay_lab::{Lab, LabSpec};

use crate::kernels::{Accel, Kernel, SERIES};
use crate::process::{is_root, step};
use crate::{dist, packages};
use guest::{Guest, Hardware};
use image::{Image, Recipe};

/// Two guests, each with one kernel of [`SERIES`].
struct Pair {
    name: &'static str,
    /// In the order of the guests.
    kernels: [&'static str; 2],
    hardware: [Hardware; 2],
}

/// Together, these give each kernel both roles, both numbers of queues, both buffer modes and both names of the uplink.
const PAIRS: [Pair; 2] = [
    Pair {
        name: "plain",
        kernels: [SERIES[0], SERIES[1]],
        hardware: [card(1, true, "eth0"), card(2, true, "ens3")],
    },
    Pair {
        name: "small-buffers",
        kernels: [SERIES[1], SERIES[0]],
        hardware: [card(1, false, "eth0"), card(2, false, "ens3")],
    },
];

/// The hosts are guests here.
const ROUTER_ONLY: LabSpec = LabSpec {
    hosts: 0,
    containers: 0,
    mtu: 1500,
    is_cloud: false,
    is_bridged: false,
};

/// The first three bytes of the guests' addresses.
const LANS: [&str; 2] = ["172.31.1", "192.168.1"];

const fn card(queues: u32, mrg_rxbuf: bool, uplink: &'static str) -> Hardware {
    Hardware {
        queues,
        mrg_rxbuf,
        uplink,
    }
}

/// Runs all pairs, or one of them. Returns whether all have passed.
///
/// # Errors
/// Returns an error if something that they need is missing.
pub fn run(name: Option<&str>, debug: bool) -> Result<bool> {
    let chosen = PAIRS
        .iter()
        .filter(|pair| name.is_none_or(|name| name == pair.name));
    let chosen: Vec<&Pair> = chosen.collect();
    if chosen.is_empty() {
        let names: Vec<&str> = PAIRS.iter().map(|pair| pair.name).collect();
        bail!("no such machines: they are {}", names.join(", "));
    }
    ensure!(
        is_root(),
        "network namespaces and the guests' disk can only be made by root"
    );
    packages::ensure(&[&packages::KERNELS, &packages::MACHINES])?;
    let package = dist::deb(dist::Build::for_test(debug), None)?;
    let kernels = SERIES
        .map(Kernel::fetch)
        .into_iter()
        .collect::<Result<Vec<_>>>()?;
    let recipe = Recipe {
        name: "plain",
        packages: &[],
    };
    let image = Image::ensure(&recipe, &kernels)?;
    let accel = Accel::here();
    if accel == Accel::Tcg {
        step(
            "NO KVM HERE: the guests' CPUs are emulated, which takes a quarter of an hour for each pair",
        );
    }
    overlay_lab::stop_on_signals()?;
    let mut passed = true;
    for pair in chosen {
        step(format!(
            "{}: Linux {:?}, {:?}",
            pair.name, pair.kernels, pair.hardware
        ));
        let lab = Lab::new(&ROUTER_ONLY, &package)?;
        let guest = |index: usize| {
            let at = SERIES
                .iter()
                .position(|series| *series == pair.kernels[index]);
            let kernel = &kernels[at.context("a kernel of no known series")?];
            let hardware = pair.hardware[index];
            Guest::new(index + 1, LANS, hardware, &lab, kernel, accel, &image)
        };
        let mut guests = [guest(0)?, guest(1)?];
        if let Err(error) = steps::all(&mut guests, &package, accel) {
            overlay_lab::check_signals()?;
            eprintln!("{error:?}");
            guests.iter().for_each(explain);
            passed = false;
        }
    }
    Ok(passed)
}

/// Boots two guests with Docker, and runs `steps` with them. Returns whether these have passed.
fn with_docker(
    agent: &Path,
    lans: [&str; 2],
    kernel: &str,
    steps: impl FnOnce(&mut [Guest; 2]) -> Result<()>,
) -> Result<bool> {
    ensure!(
        is_root(),
        "network namespaces and the guests' disk can only be made by root"
    );
    packages::ensure(&[&packages::KERNELS, &packages::MACHINES, &packages::SWARM])?;
    let kernels = [Kernel::fetch(kernel)?];
    let recipe = Recipe {
        name: "swarm",
        packages: &[
            "apparmor",
            "docker.io",
            "iptables",
            "nginx",
            "busybox-static",
            "wrk",
        ],
    };
    let image = Image::ensure(&recipe, &kernels)?;
    overlay_lab::stop_on_signals()?;
    let lab = Lab::new(&ROUTER_ONLY, agent)?;
    let (hardware, accel) = (card(1, true, "eth0"), Accel::here());
    let guest = |number| Guest::new(number, lans, hardware, &lab, &kernels[0], accel, &image);
    let mut guests = [guest(1)?, guest(2)?];
    let result = steps::boot(&mut guests).and_then(|()| steps(&mut guests));
    if let Err(error) = &result {
        overlay_lab::check_signals()?;
        eprintln!("{error:?}");
        guests.iter().for_each(explain);
    }
    Ok(result.is_ok())
}

/// Prints the last lines of a guest's agent log and console.
fn explain(guest: &Guest) {
    let log = guest.run("journalctl --no-pager -o cat -n 40 -u overlay-dp");
    let console = fs::read(guest.console()).unwrap_or_default();
    let console = String::from_utf8_lossy(&console);
    let lines: Vec<&str> = console.lines().collect();
    let last = lines[lines.len().saturating_sub(10)..].join("\n");
    eprintln!(
        "--- {}: its agent\n{}\n--- its console\n{last}",
        guest.name,
        log.unwrap_or_default()
    );
}
