//! The programs that tasks need, and their packages in Debian and Ubuntu.

mod apt;

use std::path::Path;

use anyhow::{Result, bail};
use object::Object as _;

pub use apt::debian_mirror;

use crate::process::{find_program, step};
use crate::sudo;

/// A Debian package, and how to check that it provides what we need.
#[derive(Clone, Copy)]
pub struct Package {
    /// Alternatives are separated by `|`. The first one that apt knows is installed.
    name: &'static str,
    why: &'static str,
    /// A program's name, or an absolute path.
    pub proof: &'static str,
}

/// A package that is installed if `proof` exists. `why` says what it is needed for.
pub const fn package(name: &'static str, proof: &'static str, why: &'static str) -> Package {
    Package { name, why, proof }
}

/// Programs that the lab and the demo's checks run.
pub const LAB: [Package; 10] = [
    package("util-linux", "nsenter", "enters namespaces"),
    package("hostname", "hostname", "names the lab's hosts"),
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

/// Programs that the benchmarks need in addition to [`LAB`].
pub const BENCHMARKS: [Package; 2] = [
    package("nginx-light", "nginx", "serves HTTP, only in labs"),
    package("wrk", "wrk", "sends HTTP requests"),
];

/// Programs that the Kubernetes cluster needs in addition to [`ENGINES`].
pub const KUBERNETES: [Package; 2] = [
    package("openssl", "openssl", "makes the API server's certificate"),
    package("python3", "python3", "packs the pods' images"),
];

/// It must be linked statically, because containers don't have the libraries.
const BUSYBOX: Package = package(
    "busybox-static",
    "busybox",
    "runs in containers and guests; must be linked statically",
);

/// Programs that the basic tests need in addition to [`LAB`]. Debian 12 and 13 and Ubuntu 24.04 have them all.
pub const BASIC_TESTS: [Package; 14] = [
    package("iputils-arping", "/usr/bin/arping", "checks ARP"),
    package("bind9-dnsutils", "dig", "sends DNS queries"),
    package("binutils", "strip", "shrinks the program for Docker"),
    package("iptables", "iptables", "Docker's firewall"),
    package("ipset", "ipset", "the sets of generated firewalls"),
    package("tcpdump", "tcpdump", "captures packets"),
    package("podman", "podman", "containers by CNI and netavark"),
    package("runc", "runc", "runs podman's and Docker's containers"),
    BUSYBOX,
    package("docker.io", "dockerd", "Docker's containers, and Swarm"),
    package("docker-cli|docker.io", "docker", "Docker's client"),
    package("containerd", "containerd", "watches Docker's containers"),
    package("util-linux", "setpriv", "runs the agent as systemd does"),
    package("mount", "mount", "gives daemons their own files"),
];

/// What `swarm install` pulls from.
pub const REGISTRY: Package = package(
    "docker-registry",
    "docker-registry",
    "serves our image to a swarm",
);

/// Programs that the extended tests and the tiers need in addition to [`BASIC_TESTS`].
pub const EXTENDED_TESTS: [Package; 12] = [
    package(
        "containernetworking-plugins",
        "/usr/lib/cni/bandwidth",
        "a chained CNI plugin",
    ),
    package("faketime", "faketime", "sets an agent's clock ahead"),
    package(
        "firewalld",
        "firewalld",
        "a host's firewall, run only in labs",
    ),
    package("dbus-daemon", "dbus-daemon", "the bus of that firewalld"),
    package("ufw", "ufw", "a host's firewall, enabled only in labs"),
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
    package("tshark", "tshark", "decrypts what encrypted networks send"),
    package("bpftool", "bpftool", "damages an agent's maps and links"),
    REGISTRY,
    package("systemd", "systemd-analyze", "checks the unit"),
    package("keepalived", "keepalived", "moves an address between hosts"),
];

/// The tutorial's applications, except for Traefik, which Debian lacks.
pub const TUTORIAL: [Package; 3] = [
    package("nginx", "nginx", "the tutorial's web server"),
    package("redis-server", "redis-server", "the tutorial's database"),
    package("curl", "curl", "the tutorial's client"),
];

/// The programs that are compared on both drivers, besides those of [`TUTORIAL`].
pub const PROGRAMS: [Package; 8] = [
    package("haproxy", "haproxy", "a proxy"),
    package("gunicorn", "/usr/bin/gunicorn", "an application server"),
    package(
        "python3-redis",
        "/usr/lib/python3/dist-packages/redis",
        "its cache's client",
    ),
    package("postgresql", "pg_createcluster", "a database"),
    package("pgbouncer", "pgbouncer", "its pool"),
    package("etcd-server", "etcd", "a cluster with a quorum"),
    package("etcd-client", "etcdctl", "its client"),
    package(
        "musl-tools",
        "musl-gcc",
        "builds a client with musl's resolver",
    ),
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
    BUSYBOX,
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
pub const DEB: [Package; 2] = [
    package("dpkg", "dpkg-deb", "writes the package"),
    package(
        "binutils",
        "readelf",
        "checks what the binary needs, and strips it",
    ),
];

impl Package {
    fn is_missing(&self) -> bool {
        if self.proof.starts_with('/') {
            !Path::new(self.proof).exists()
        } else if self.name == BUSYBOX.name {
            !find_program(self.proof).is_some_and(|program| is_static(&program))
        } else {
            find_program(self.proof).is_none()
        }
    }
}

fn is_static(program: &Path) -> bool {
    let bytes = std::fs::read(program).unwrap_or_default();
    object::File::parse(bytes.as_slice()).is_ok_and(|elf| elf.section_by_name(".interp").is_none())
}

/// Installs missing packages. Prints first which ones, and why.
///
/// # Errors
/// Returns an error that names the missing programs if they can't be installed.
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
    let list: String = packages
        .iter()
        .map(|Package { name, why, proof }| format!("\n    {proof}, of Debian's {name}: {why}"))
        .collect();
    if find_program("apt-get").is_none() {
        bail!("install these with your package manager, and run the command again:{list}");
    }
    if !sudo::is_available() {
        bail!("install these, or run the command as root:{list}");
    }
    step(format!(
        "installing with apt-get, without starting or enabling a service:{list}"
    ));
    apt::install(packages.iter().map(|package| package.name))?;
    if let Some(Package { name, proof, why }) = packages.iter().find(|package| package.is_missing())
    {
        bail!(
            "apt-get has installed {name}, but a usable {proof} is still missing ({why}): install \
             it by hand, and check the PATH"
        );
    }
    Ok(())
}
