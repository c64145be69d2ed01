//! wireguard-go: the hosts encrypt what they route between the containers' subnets, in user space.

use std::io::{Read as _, Write as _};
use std::net::IpAddr;
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use overlay_lab::{Background, Lab, ping, wait_until};

const PORT: u16 = 51820;
/// What WireGuard leaves of an MTU of 1500 bytes.
const MTU: u16 = 1420;
/// Private and public keys of the two hosts, which protect nothing.
const KEYS: [[&str; 2]; 2] = [
    [
        "38f46af444364f6a80c1e3c1d1fa1efb842097c7d89fade745a7e88e5c2e4153",
        "0b5cccad4c9a38d2d7dc5c1f228b5f937674968b41a82921bdc2060237dd725d",
    ],
    [
        "f00829f2468977e656e76f5d8a2ebe25c27f676c535a71ef0b80c524a4ea0f4e",
        "ae2ae188d7bd14b394121c082dd30c5a72ff7e61affe08c20e103a6a0e185a66",
    ],
];

/// Both hosts' processes. Dropping them stops them.
pub struct Wireguard {
    pub ips: [IpAddr; 2],
    _running: Vec<Background>,
}

impl Wireguard {
    /// Connects `c1` on host1 with `c2` on host2.
    pub fn start(lab: &Lab) -> Result<Wireguard> {
        let mut running = Vec::new();
        for (number, other) in [(1, 2), (2, 1)] {
            let (host, container) = (lab.host(number), lab.c(number));
            // This also names the socket for its settings. All namespaces share those, so the
            // names must differ.
            let device = format!("ovl-wg{number}");
            let line = format!("env WG_PROCESS_FOREGROUND=1 wireguard-go -f {device}");
            let process = host.ns.start(&line);
            running.push(process.context("'apt-get install wireguard-go' has it")?);
            let settings = format!(
                "set=1\nprivate_key={}\nlisten_port={PORT}\npublic_key={}\nendpoint={}:{PORT}\n\
                 allowed_ip=0.0.0.0/0\n\n",
                KEYS[number - 1][0],
                KEYS[other - 1][1],
                lab.host(other).ip
            );
            configure(&device, &settings)?;
            host.ns
                .add_veth_with_mtu("port", container, "eth0", MTU.into())?;
            for line in [
                "sysctl -qw net.ipv4.ip_forward=1".to_owned(),
                format!("ip link set {device} mtu {MTU} up"),
                format!("ip addr add 10.0.{number}.1/24 dev port"),
                "ip link set port up".to_owned(),
                format!("ip route add 10.0.{other}.0/24 dev {device}"),
            ] {
                host.ns.run(&line)?;
            }
            container.run(&format!("ip addr add 10.0.{number}.2/24 dev eth0"))?;
            container.run("ip link set eth0 up")?;
            container.run(&format!("ip route add default via 10.0.{number}.1"))?;
        }
        let ips = [1, 2].map(|number| IpAddr::from([10, 0, number, 2]));
        wait_until("wireguard-go works", Duration::from_secs(10), || {
            ping(lab.c(1), ips[1], 1, 56, false).is_ok_and(|stats| stats.lost() == 0)
        })?;
        Ok(Wireguard {
            ips,
            _running: running,
        })
    }
}

/// Configures wireguard-go through its socket.
fn configure(device: &str, settings: &str) -> Result<()> {
    let socket = PathBuf::from(format!("/var/run/wireguard/{device}.sock"));
    wait_until("wireguard-go listens", Duration::from_secs(10), || {
        UnixStream::connect(&socket).is_ok()
    })?;
    let mut stream = UnixStream::connect(&socket)?;
    stream.write_all(settings.as_bytes())?;
    let mut answer = [0; 100];
    let len = stream.read(&mut answer)?;
    let answer = String::from_utf8_lossy(&answer[..len]);
    ensure!(answer.starts_with("errno=0\n"), "{answer}");
    Ok(())
}
