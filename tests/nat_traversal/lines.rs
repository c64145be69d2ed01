//! All features over narrow lines, on which no ICMP error arrives.
//!
//! ```text
//!   host1 ───┬─ router ─ narrow ─ NAT ── NAT ── host2, in the LAN 10.0.0.0/24
//!   outside ─┘    └───── NAT that changes ports ─ MTU 1280 ─ host3, with Docker
//! ```

use std::net::{Ipv4Addr, TcpStream, UdpSocket};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use overlay_lab::{
    Cluster, Container, Dockerd, Lab, NameServer, Nat, Ns, Outside, Teller, Told,
    all_reach_each_other, join_args, test, wait_until,
};

use super::{BIN, SOON, spec, wait_path};

const LARGE: usize = 300_000;

#[test]
fn everything_works_on_narrow_lines() {
    test(BIN, spec(3), |lab| {
        let (manager, outside) = (lab.host(1), Outside::connect(lab)?);
        let (home, inner) = (
            lab.put_behind_nat(2, Nat::KeepsPorts)?,
            lab.add_container("inner")?,
        );
        home.add_inner_nat(&inner, lab.host(2), Ipv4Addr::new(10, 0, 0, 5))?;
        let mobile = lab.put_behind_nat(3, Nat::ChangesPorts)?;
        mobile.ns.run("ip link set lan mtu 1280")?;
        lab.host(3).ns.run("ip link set eth0 mtu 1280")?;
        let _resolver = NameServer::start(&inner, "10.0.0.1")?;
        let resolv_conf = lab.dir().join("resolv.conf");
        std::fs::write(&resolv_conf, "nameserver 10.0.0.1\n")?;
        let mut docker = Dockerd::start(lab, 3)?;

        let mut cluster = Cluster::start_on(lab, 1, 1, "--on-exit keep")?;
        manager.overlay("cluster nat-traversal on")?;
        ensure!(manager.overlay_json("network create first")?["subnet"] == "10.0.0.0/24");
        let join = join_args(manager, false)?;
        cluster.join(
            2,
            &format!("{join} --resolv-conf {}", resolv_conf.display()),
        )?;
        cluster.join(3, &format!("{join} {}", Dockerd::agent_args(lab, 3)))?;
        a_colliding_lan_is_kept_and_named(lab)?;
        ensure!(lab.host(3).overlay_json("network create net --ipv6")?["subnet"] == "10.0.1.0/24");

        manager.overlay("service create web --network net --publish 8080:80")?;
        let attach = |n: usize, more| {
            Container::attach(
                lab.host(n),
                lab.c(n),
                &format!("c{n}"),
                &format!("--network net {more}"),
            )
        };
        let all = [attach(1, "")?, attach(2, "--service web")?, attach(3, "")?];
        let [near, task, far] = &all;
        Teller::serve(&task.ns, 80, "task")?;
        for ns in [&outside.ns, &manager.ns, &near.ns, &task.ns, &far.ns] {
            let rules = "icmp type destination-unreachable drop; icmpv6 type packet-too-big drop;";
            ns.run(&format!("nft add table inet wall {{ chain in {{ type filter hook input priority 0; {rules} }}; }}"))?;
        }
        all_reach_each_other(&all, SOON)?;
        wait_path(lab, (3, 2), "kind", "relayed")?;

        // This connection's segments are too large for all later lines.
        wait_mtu(lab, 1500)?;
        let mut older = Told::connect(&near.ns, (task.ip, 80))?;
        // PPPoE, DS-Lite, a mobile network, and the minimum.
        for mtu in [1492, 1460, 1358, 1280] {
            home.ns.run(&format!("ip link set eth0 mtu {mtu}"))?;
            lab.router().run(&format!(
                "ip link set {} mtu {mtu}",
                lab.host(2).router_port()
            ))?;
            wait_mtu(lab, mtu)?;
            older.echo(LARGE).context(mtu)?;
            large_packets_pass(near, task).context(mtu)?;
        }
        large_packets_pass(task, far)?;
        let newer = Told::connect(&near.ns, (task.ip, 80))?;
        let socket = near.ns.run(&format!("ss -Hti sport = {}", newer.port()?))?;
        ensure!(socket.contains(" mss:1120 "), "{socket}");

        let mut published = Told::connect(&outside.ns, (manager.ip, 8080))?;
        ensure!(published.client == outside.ip);
        published.echo(LARGE)?;
        let vip = resolve(&far.ns, "10.0.1.1", "web")?;
        ensure!(vip != task.ip && resolve(&far.ns, "10.0.1.1", "c2")? == task.ip);
        Told::connect(&far.ns, (vip, 80))?.echo(LARGE)?;
        Told::connect(&far.ns, (task.ips[1], 80))?.echo(LARGE)?;

        docker.wait()?;
        docker.load_image(&["ping"])?;
        docker.host().overlay("docker create net")?;
        docker.run("client", "--network net")?;
        docker.docker("exec client ping -c 1 -w 30 -s 4000 c2")?;

        lab.host(2)
            .overlay("policy add only-c3 --network net --to service:web --from container:c3")?;
        Told::connect(&far.ns, (vip, 80))?.echo(LARGE)?;
        let denied = near.ns.within(|| {
            Ok(TcpStream::connect_timeout(
                &(vip, 80).into(),
                Duration::from_secs(1),
            )?)
        });
        ensure!(denied.is_err() && lab.host(2).drops("policy")? > 0);
        docker.docker("rm -f client")?;
        lab.verify_clean(SOON)
    });
}

fn a_colliding_lan_is_kept_and_named(lab: &Lab) -> Result<()> {
    let (manager, home) = (lab.host(1), lab.host(2));
    let attach =
        |n: usize| Container::attach(lab.host(n), lab.c(n), &format!("c{n}"), "--network first");
    let both = [attach(1)?, attach(2)?];
    all_reach_each_other(&both, SOON)?;
    for ns in [&home.ns, &both[1].ns] {
        ensure!(resolve(ns, "10.0.0.1", "www.example.test")? == NameServer::ADDRESS);
    }
    let finding = "host host2: its LAN 10.0.0.0/24 overlaps network 'first'";
    wait_until(finding, SOON, || {
        manager
            .differences()
            .is_ok_and(|it| it.concat().contains(finding))
    })?;
    both[0].detach(manager)?;
    both[1].detach(home)?;
    wait_until("the network is removed", SOON, || {
        manager.overlay("network rm first").is_ok()
    })
}

fn resolve(ns: &Ns, server: &str, name: &str) -> Result<Ipv4Addr> {
    let response = ns.run(&format!("dig +short @{server} {name}"))?;
    response
        .trim()
        .parse()
        .with_context(|| format!("{name} is '{response}'"))
}

/// Waits until hosts 1 and 2 have measured their path.
fn wait_mtu(lab: &Lab, mtu: u32) -> Result<()> {
    wait_until(&format!("the path's MTU is {mtu}"), 2 * SOON, || {
        [(1, "host2"), (2, "host1")].iter().all(|(from, to)| {
            let rows = lab.host(*from).overlay_json("vtep ls").unwrap_or_default();
            let mut rows = rows.as_array().into_iter().flatten();
            rows.any(|row| row["host_name"] == *to && row["path_mtu"] == mtu)
        })
    })
}

/// Sends packets of the containers' full MTU: in both families, to a group and to all.
fn large_packets_pass(from: &Container, to: &Container) -> Result<()> {
    for (ip, size) in to.ips.iter().zip([1422, 1402]) {
        from.ns
            .run(&format!("ping -c 1 -w 30 -M do -s {size} {ip}"))?;
    }
    let (any, group) = (Ipv4Addr::UNSPECIFIED, Ipv4Addr::new(239, 1, 1, 1));
    let receiver = to.ns.within(|| Ok(UdpSocket::bind((any, 9999))?))?;
    receiver.join_multicast_v4(&group, &any)?;
    receiver.set_read_timeout(Some(Duration::from_millis(200)))?;
    let sender = from.ns.within(|| Ok(UdpSocket::bind((any, 0))?))?;
    sender.set_broadcast(true)?;
    for address in [group, Ipv4Addr::BROADCAST] {
        let (sent, mut received) = (address.octets().repeat(1000), vec![0; 4000]);
        wait_until(&format!("4000 bytes reach {address}"), SOON, || {
            sender.send_to(&sent, (address, 9999)).is_ok()
                && receiver.recv(&mut received).is_ok()
                && received == sent
        })?;
    }
    Ok(())
}
