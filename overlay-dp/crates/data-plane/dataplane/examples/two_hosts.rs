//! Connects two containers on two hosts from a static table, and pings. All four are network namespaces, which
//! `two_hosts.sh` creates. The crate's documentation follows the ping through the code.
//!
//! ```text
//!   c1 eth0 ── port host1 eth0 ══ VXLAN ══ eth0 host2 port ── eth0 c2
//!   10.0.0.1           192.0.2.1           192.0.2.2          10.0.0.2
//! ```
//!
//! It needs root, `ip`, `ethtool` and `ping`. With `--keep`, it waits for Enter before it removes everything.

use std::net::IpAddr;
use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use overlay_core::model::{Endpoint, MacAddr, Network, Vni};
use overlay_dataplane::tables::{LocalVtep, NextHop};
use overlay_dataplane::{Datapath, Mode, Port, Settings};
use overlay_host::{Netlink, Netns, NetnsRef, Uplink, UplinkSpec};
use tokio::runtime::Builder;

const VNI: Vni = Vni::new(42).unwrap();
/// The uplink's MTU, less the outer headers.
const MTU: u32 = 1450;
const NAMESPACES: &str = include_str!("two_hosts.sh");

fn main() -> Result<()> {
    let is_root = rustix::process::geteuid().is_root();
    ensure!(is_root, "run this as root, for example with sudo");
    let result = shell(NAMESPACES, "up").and_then(|()| connect_and_ping());
    shell(NAMESPACES, "down").and(result)
}

fn connect_and_ping() -> Result<()> {
    overlay_host::bpffs::ensure_mounted("/sys/fs/bpf".as_ref())?;
    let start = |own, other| -> Result<Datapath> {
        let runtime = Builder::new_current_thread().enable_all().build()?;
        let netns = NetnsRef::Path(format!("/run/netns/two-hosts-host{own}").into());
        Netns::open(&netns)?.run(|| runtime.block_on(start_host(own, other)))?
    };
    let hosts = [start(1, 2)?, start(2, 1)?];
    let ping = |arguments| shell("ip netns exec two-hosts-c1 ping -w 10 $1", arguments);
    // The eBPF programs carry these.
    ping("-c 3 -i 0.2 10.0.0.2")?;
    // Only the slow path replicates frames, so this one passes AF_XDP on both hosts. With -L, only c2 answers.
    ping("-c 1 -L -I eth0 224.0.0.1")?;
    for (number, host) in (1..).zip(&hosts) {
        for hook in host.hooks() {
            println!("host{number}: {} on the {}", hook.attached, hook.site);
        }
        let slow = host.slow().status();
        println!("host{number}: {} frames by {}", slow.received, slow.socket);
    }
    if std::env::args().any(|argument| argument == "--keep") {
        println!("The namespaces two-hosts-* stay until you press Enter.");
        std::io::stdin().read_line(&mut String::new())?;
    }
    Ok(())
}

/// Starts the data plane in the calling thread's namespace.
async fn start_host(own: u8, other: u8) -> Result<Datapath> {
    let netlink = Netlink::new()?;
    let eth0 = UplinkSpec {
        iface: Some("eth0".to_owned()),
        ..UplinkSpec::default()
    };
    let uplink = Uplink::find(&netlink, &eth0).await?.context("no uplink")?;
    let settings = Settings {
        local: LocalVtep {
            vtep: uplink.addr,
            data_port: 4789,
            esp_port: 4500,
            mtu: MTU,
            redirects: false,
        },
        mode: Mode::Xdp,
        pin_dir: format!("/sys/fs/bpf/two-hosts/host{own}").into(),
        state_dir: std::env::temp_dir(),
        owner: "two-hosts".to_owned(),
        flood: Default::default(),
        programs: Default::default(),
    };
    let prepared = overlay_dataplane::prepare(settings, &netlink, &uplink).await?;
    let mut datapath = Datapath::engage(prepared, Default::default(), &uplink)?;

    // The static table: one network, the other host with its container, and our own container.
    let (subnet, gateway) = ("10.0.0.0/24".parse()?, [10, 0, 0, 254].into());
    datapath.add_network(Network::new("example", VNI, subnet, gateway));
    let vtep = IpAddr::from([192, 0, 2, other]);
    let next_hop = NextHop {
        ifindex: uplink.ifindex,
        src_mac: [2, 0, 192, 0, 2, own],
        dst_mac: [2, 0, 192, 0, 2, other],
        mtu: MTU,
    };
    datapath.add_vtep(vtep)?;
    datapath.set_route(vtep, Some(next_hop), &[uplink.ifindex]);
    datapath.add_endpoint(vtep, &container(other))?;
    // Writes the VTEP to the maps, and starts the slow path. The network and its endpoints follow with its first port.
    datapath.take_over_maps();
    datapath.attach_port(&Port {
        name: "port",
        ifindex: netlink.link("port").await?.context("no port")?.index,
        peer: "eth0",
        endpoint: &container(own),
        options: Default::default(),
    })?;
    Ok(datapath)
}

fn container(number: u8) -> Endpoint {
    let mac = MacAddr([2, 0x42, 10, 0, 0, number]);
    Endpoint::new(&format!("c{number}"), VNI, mac, [10, 0, 0, number].into())
}

fn shell(script: &str, argument: &str) -> Result<()> {
    let arguments = ["-ec", script, "two_hosts", argument];
    let status = Command::new("sh").args(arguments).status()?;
    ensure!(status.success(), "a command has failed: see above");
    Ok(())
}
