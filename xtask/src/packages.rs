//! The Debian packages that tasks need, and how to install them.

use std::path::Path;
use std::process::Command;

use anyhow::{Result, bail};

use crate::process::{find_program, is_root, run, step};

/// A link to /dev/null here keeps systemd from starting firewalld.
const FIREWALLD_MASK: &str = "/etc/systemd/system/firewalld.service";

/// A Debian package, and how to check that it provides what we need.
#[derive(Clone, Copy)]
pub struct Package {
    name: &'static str,
    why: &'static str,
    /// A program's name, or an absolute path.
    pub proof: &'static str,
}

/// A package that is installed if `proof` exists. `why` says what it is needed for.
pub const fn package(name: &'static str, proof: &'static str, why: &'static str) -> Package {
    Package { name, why, proof }
}

/// A Rust that can compile `core` for BPF. It doesn't replace the user's own.
pub const EBPF_RUST: [Package; 3] = [
    package("rustc-web", "/usr/bin/rustc", "compiles the eBPF programs"),
    package(
        "rust-web-src",
        "/usr/lib/rustlib/src/rust/library/core/Cargo.toml",
        "source of Rust's core library, compiled for BPF",
    ),
    package("cargo-web", "/usr/bin/cargo", "builds the eBPF programs"),
];

/// The libraries that bpf-linker is compiled with.
pub const EBPF_LINKER: [Package; 2] = [
    package(
        "llvm-22-dev",
        "/usr/lib/llvm-22/lib/libLLVM.so",
        "bpf-linker is compiled against it",
    ),
    package("gcc", "cc", "links bpf-linker"),
];

/// Programs that the lab and the demo's checks run.
pub const LAB: [Package; 8] = [
    package("iproute2", "nstat", "namespaces, links, kernel counters"),
    package("iputils-ping", "ping", "checks round trips and MTU"),
    package("iperf3", "iperf3", "TCP and UDP load"),
    package("socat", "socat", "connects TUN devices"),
    package(
        "traceroute",
        "traceroute",
        "checks that the overlay is one hop",
    ),
    package("ethtool", "ethtool", "sets offloads of the lab's links"),
    package("procps", "sysctl", "turns the lab's router on"),
    package("nftables", "nft", "the firewalls of labs"),
];

/// Programs that the Kubernetes cluster needs in addition to [`ENGINES`].
pub const KUBERNETES: [Package; 2] = [
    package("openssl", "openssl", "makes the API server's certificate"),
    package("python3", "python3", "packs the pods' images"),
];

/// Programs that the tests need in addition to [`LAB`].
pub const TESTS: [Package; 21] = [
    package("faketime", "faketime", "sets an agent's clock ahead"),
    package(
        "firewalld",
        "firewalld",
        "a host's firewall, run only in labs",
    ),
    package("dbus-daemon", "dbus-daemon", "the bus of that firewalld"),
    package("ufw", "ufw", "a host's firewall, enabled only in labs"),
    package("iputils-arping", "/usr/bin/arping", "checks ARP"),
    package("bind9-dnsutils", "dig", "asks for names"),
    package(
        "chromium",
        "chromium",
        "shows the status page, without a window",
    ),
    package(
        "prometheus",
        "prometheus",
        "reads the metrics, and runs the dashboard's queries",
    ),
    package(
        "iptables",
        "iptables",
        "Docker does not start without; stands for it, dropping what is forwarded",
    ),
    package("tshark", "tshark", "decrypts what encrypted networks send"),
    package("tcpdump", "tcpdump", "for looking at frames in a kept lab"),
    package(
        "bpftool",
        "bpftool",
        "for looking at programs and maps in a kept lab",
    ),
    package("podman", "podman", "containers by CNI and netavark"),
    package("runc", "runc", "runs podman's and Docker's containers"),
    package("conmon", "conmon", "watches podman's containers"),
    // It must be linked statically, because containers don't have the libraries.
    package(
        "busybox-static",
        "/usr/share/doc/busybox-static/copyright",
        "what is in containers",
    ),
    package("docker.io", "dockerd", "containers of Docker's"),
    package(
        "docker-registry",
        "docker-registry",
        "serves our image to a swarm",
    ),
    package("containerd", "containerd", "watches Docker's containers"),
    package("util-linux", "setpriv", "runs the agent as systemd does"),
    package("systemd", "systemd-analyze", "checks the unit"),
];

/// Programs that boot other kernels. The guests also get those of [`LAB`].
pub const KERNELS: [Package; 5] = [
    package(
        "qemu-system-x86",
        "qemu-system-x86_64",
        "boots the kernels that the data path is tested on",
    ),
    package("wireguard-tools", "wg", "sets up WireGuard there"),
    package("kmod", "depmod", "loads those kernels' modules"),
    package("binutils", "strip", "makes the tests fit into a guest"),
    package(
        "ipvsadm",
        "ipvsadm",
        "sets up IPVS there, as Kubernetes' kube-proxy does",
    ),
];

/// Programs that create the disk of whole machines, and log in there. [`KERNELS`] are
/// needed as well.
pub const MACHINES: [Package; 7] = [
    package("mmdebstrap", "mmdebstrap", "makes the machines' Debian"),
    package("e2fsprogs", "mke2fs", "makes their disk of it"),
    package("openssh-client", "ssh", "types commands there"),
    package("busybox-static", "busybox", "gives them their addresses"),
    package("iproute2", "ip", "the router between them"),
    package("procps", "sysctl", "turns the router on"),
    package("iperf3", "iperf3", "TCP load from and to them"),
];

/// The load generator for Swarm on whole machines. [`MACHINES`] are needed as well.
pub const SWARM: [Package; 1] = [package("wrk", "wrk", "HTTP load for published ports")];

/// Programs that unpack current container engines.
pub const ENGINES: [Package; 1] = [package(
    "mmdebstrap",
    "mmdebstrap",
    "unpacks another Debian's packages",
)];

/// The compiler for libFuzzer.
pub const FUZZ: [Package; 1] = [package("g++", "c++", "compiles libFuzzer")];

/// Programs that build a Debian package.
pub const DEB: [Package; 1] = [package(
    "binutils",
    "readelf",
    "checks what the binary needs, and strips it",
)];

impl Package {
    fn is_missing(&self) -> bool {
        if self.proof.starts_with('/') {
            !Path::new(self.proof).exists()
        } else {
            find_program(self.proof).is_none()
        }
    }
}

/// Installs missing packages. Prints first which ones, and why.
///
/// # Errors
/// Returns an error if they can't be installed. The commands to do it by hand have been
/// printed then.
pub fn ensure(packages: &[&[Package]]) -> Result<()> {
    let missing: Vec<Package> = packages
        .concat()
        .iter()
        .copied()
        .filter(Package::is_missing)
        .collect();
    if missing.is_empty() {
        return Ok(());
    }
    install(&missing)
}

/// Installs the newest versions of `packages`, whether or not they are installed already.
///
/// # Errors
/// Returns the same errors as [`ensure`].
pub fn install(packages: &[Package]) -> Result<()> {
    let names: Vec<&str> = packages.iter().map(|package| package.name).collect();
    let debian = find_program("apt-get").is_some();
    if !debian || !is_root() {
        eprintln!("These are needed:");
        list(packages);
        if debian {
            eprintln!("Install them with:");
            eprintln!(
                "    sudo apt-get update && sudo apt-get install -y {}",
                names.join(" ")
            );
            bail!("packages are missing and only root can install them");
        }
        eprintln!("These are Debian's names; install what your distribution calls them.");
        bail!("packages are missing and this is no Debian, so they can't be installed for you");
    }
    step("installing Debian packages with apt-get:");
    list(packages);
    if names.contains(&"firewalld") {
        // The package would start it, and so change this machine's firewall.
        step(format!(
            "masking firewalld.service: remove {FIREWALLD_MASK} to undo that"
        ));
        let mask = Path::new(FIREWALLD_MASK);
        std::fs::create_dir_all(mask.parent().unwrap_or(mask))?;
        if !mask.is_symlink() {
            std::os::unix::fs::symlink("/dev/null", mask)?;
        }
    }
    run(apt_get().arg("update").arg("-qq"))?;
    run(apt_get()
        .args(["install", "-y", "-qq", "--no-install-recommends"])
        .args(&names))?;
    if let Some(package) = packages.iter().find(|package| package.is_missing()) {
        bail!(
            "apt-get installed {} but there is no {}: is it another release than Debian 12?",
            package.name,
            package.proof
        );
    }
    Ok(())
}

fn apt_get() -> Command {
    let mut command = Command::new("apt-get");
    command
        .env("DEBIAN_FRONTEND", "noninteractive")
        // Unattended upgrades may hold the lock.
        .args(["-o", "DPkg::Lock::Timeout=300"]);
    command
}

fn list(packages: &[Package]) {
    for package in packages {
        eprintln!("    {:<14} {}", package.name, package.why);
    }
}
