//! Connects two containers on two hosts from a static table, and pings. All four are network namespaces.
//!
//! ```text
//!   c1 eth0 ── port host1 eth0 ══ VXLAN ══ eth0 host2 port ── eth0 c2
//!   10.0.0.1           192.0.2.1           192.0.2.2          10.0.0.2
//! ```
//!
//! It needs root, `ip`, `ethtool` and `ping`. With `--keep`, it waits for Enter before it removes everything.

use std::net::IpAddr;
use std::path::Path;
use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use overlay_core::model::{Endpoint, MacAddr, Network, Vni};
use overlay_dataplane::tables::{LocalVtep, NextHop};
use overlay_dataplane::{Datapath, Mode, Port, Settings};
use overlay_host::{Netlink, Netns, NetnsRef, Uplink, UplinkSpec};

const VNI: Vni = Vni::new(42).unwrap();
/// The uplink's MTU, less the outer headers.
const MTU: u32 = 1450;
const PINS: &str = "/sys/fs/bpf/two-hosts";

/// XDP can only send on a veth whose other end has GRO, and it loses offloaded checksums.
const SET_UP: &str = "
    for name in host1 host2 c1 c2; do ip netns add two-hosts-$name; done
    ip -n two-hosts-host1 link add eth0 type veth peer name eth0 netns two-hosts-host2
    for n in 1 2; do
        host=two-hosts-host$n container=two-hosts-c$n
        ip -n $host link set eth0 address 02:00:c0:00:02:0$n up
        ip -n $host address add 192.0.2.$n/24 dev eth0
        ip netns exec $host ethtool -K eth0 gro on
        ip -n $host link add port up type veth peer name eth0 netns $container
        ip -n $container link set eth0 address 02:42:0a:00:00:0$n mtu 1450 up
        ip -n $container address add 10.0.0.$n/24 dev eth0
        ip netns exec $container ethtool -K eth0 gro on tx off > /dev/null
        ip netns exec $container sh -c 'echo 0 > /proc/sys/net/ipv4/icmp_echo_ignore_broadcasts'
    done";

fn main() -> Result<()> {
    ensure!(
        rustix::process::geteuid().is_root(),
        "run this as root, for example with sudo"
    );
    let tear_down = || {
        shell(&format!(
            "rm -rf {PINS}; for name in host1 host2 c1 c2; do ip netns del two-hosts-$name 2> /dev/null || true; done"
        ))
    };
    tear_down()?;
    let result = shell(SET_UP).and_then(|()| connect_and_ping());
    tear_down().and(result)
}

fn connect_and_ping() -> Result<()> {
    overlay_host::bpffs::ensure_mounted("/sys/fs/bpf".as_ref())?;
    let start = |own, other| -> Result<Datapath> {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()?;
        let netns = Netns::open(&NetnsRef::Path(
            format!("/run/netns/two-hosts-host{own}").into(),
        ))?;
        netns.run(|| runtime.block_on(start_host(own, other)))?
    };
    let hosts = [start(1, 2)?, start(2, 1)?];
    // The XDP programs carry these.
    shell("ip netns exec two-hosts-c1 ping -c 3 -i 0.2 -w 10 10.0.0.2")?;
    // Only the slow path replicates frames, so this one passes AF_XDP on both hosts. With -L, only c2 answers.
    shell("ip netns exec two-hosts-c1 ping -c 1 -w 10 -L -I eth0 224.0.0.1")?;
    for (number, host) in (1..).zip(&hosts) {
        let (hooks, slow) = (host.hooks(), host.slow().status());
        let of = |site| {
            hooks
                .iter()
                .find(|hook| hook.site == site)
                .map_or("", |hook| &hook.attached)
        };
        println!(
            "host{number}: {} on the port, {} on the uplink, {} frames by {}",
            of("port"),
            of("uplink"),
            slow.received,
            slow.socket
        );
    }
    if std::env::args().any(|argument| argument == "--keep") {
        println!("The namespaces two-hosts-* stay until you press Enter.");
        std::io::stdin().read_line(&mut String::new())?;
    }
    Ok(())
}

/// Starts the data plane in the calling thread's namespace.
async fn start_host(own: u8, other: u8) -> Result<Datapath> {
    let (netlink, eth0) = (
        Netlink::new()?,
        UplinkSpec {
            iface: Some("eth0".to_owned()),
            ..UplinkSpec::default()
        },
    );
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
        pin_dir: Path::new(PINS).join(format!("host{own}")),
        state_dir: std::env::temp_dir(),
        owner: "two-hosts".to_owned(),
        flood: Default::default(),
        programs: Default::default(),
    };
    let prepared = overlay_dataplane::prepare(settings, &netlink, &uplink).await?;
    let mut datapath = Datapath::engage(prepared, Default::default(), &uplink)?;

    // The static table: one network, the other host with its container, and our own container.
    datapath.add_network(Network::new(
        "example",
        VNI,
        "10.0.0.0/24".parse()?,
        [10, 0, 0, 254].into(),
    ));
    let (vtep, uplink_mac) = (IpAddr::from([192, 0, 2, other]), |host| {
        [2, 0, 192, 0, 2, host]
    });
    let next_hop = NextHop {
        ifindex: uplink.ifindex,
        src_mac: uplink_mac(own),
        dst_mac: uplink_mac(other),
        mtu: MTU,
    };
    datapath.add_vtep(vtep)?;
    datapath.set_route(vtep, Some(next_hop), &[uplink.ifindex]);
    datapath.add_endpoint(vtep, &container(other))?;
    datapath.take_over_maps();
    let ifindex = netlink.link("port").await?.context("no port")?.index;
    datapath.attach_port(&Port {
        name: "port",
        ifindex,
        peer: "eth0",
        endpoint: &container(own),
        options: Default::default(),
    })?;
    Ok(datapath)
}

fn container(number: u8) -> Endpoint {
    Endpoint::new(
        &format!("c{number}"),
        VNI,
        MacAddr([2, 0x42, 10, 0, 0, number]),
        [10, 0, 0, number].into(),
    )
}

fn shell(script: &str) -> Result<()> {
    ensure!(
        Command::new("sh").args(["-ec", script]).status()?.success(),
        "this has failed: {script}"
    );
    Ok(())
}
