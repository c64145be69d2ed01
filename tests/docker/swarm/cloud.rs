//! README's stack on a cloud's private network. Swarm gives it the subnet that host1 is in.
//!
//! ```text
//!   outside ── router ─┬─ 10.0.1.0/24 ─ host1 10.0.1.5     the stack: 10.0.1.0/24
//!                      └─ 10.0.2.0/24 ─ host2 10.0.2.5
//! ```

use std::net::{IpAddr, Ipv4Addr, SocketAddr, UdpSocket};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use overlay_lab::{Dockerd, IMAGE, Ns, Teller, Told, ask_udp};

use super::bed::{Bed, DRIVER, EVENTUALLY, SERVER, wait_slowly, with_hosts};
use crate::BIN;
use crate::docker::bed::ip;
use crate::docker::bridge::connects;

pub const README: &str = include_str!("../../../README.md");
/// The published port of `web`.
const PORT: u16 = 8080;

#[test]
fn readmes_stack_runs() {
    with_hosts(BIN, 2, None, |bed| {
        bed.start_swarm_with_driver("")?;
        readmes_stack(bed)
    });
}

fn readmes_stack(bed: &Bed) -> Result<()> {
    let routing = || -> Result<Vec<String>> {
        let hosts = bed.lab.hosts().iter();
        hosts
            .map(|host| Ok(host.ns.run("ip route")? + &host.ns.run("ip rule")?))
            .collect()
    };
    for host in bed.lab.hosts() {
        host.ns
            .run(&format!("ip route add 10.0.0.0/16 via {}", host.gateway()))?;
        host.ns.run("sysctl -qw net.ipv4.conf.all.rp_filter=1")?;
    }
    let before = routing()?;
    let (_, db) = deploy(bed)?;
    let networks = bed.lab.host(1).overlay("network ls")?;
    ensure!(networks.contains("10.0.1.0/24"), "{networks}");
    ensure!(routing()? == before, "{:?}", routing()?);
    clients_with_the_tasks_addresses(bed, &db)?;
    a_node_with_the_tasks_address(bed)?;
    a_dns_server(bed)?;
    a_client_in_another_network_of_the_task(bed)?;
    bed.lab.verify_clean(EVENTUALLY)
}

/// Runs the stack with a [`Teller`] in place of each image, and waits until both work. Returns
/// the namespaces of `web` and `db`.
pub fn deploy(bed: &Bed) -> Result<(Ns, Ns)> {
    let stack = README
        .split("```")
        .find_map(|block| block.strip_prefix("yaml"));
    let mut stack = stack.context("README has no stack")?.to_owned();
    for (image, number) in [("nginx", 2), ("redis", 1)] {
        let node = bed.lab.host(number).ns.name();
        let stand_in = format!(
            "{IMAGE}\n    init: true\n    command: /busybox sleep 3600\n    \
             deploy: {{placement: {{constraints: [node.hostname=={node}]}}}}"
        );
        stack = stack.replace(image, &stand_in);
    }
    let file = Dockerd::dir(bed.lab, 1).join("readme.yml");
    std::fs::write(&file, stack)?;
    bed.docker(1).docker(&format!(
        "stack deploy --resolve-image never -c {} readme",
        file.display()
    ))?;
    let (web, db) = (bed.enter(2, "readme_web")?, bed.enter(1, "readme_db")?);
    Teller::serve(&web, 80, "web")?;
    Teller::serve(&db, 6379, "db")?;
    for host in bed.lab.hosts() {
        wait_slowly("web sees the client's address", || {
            Ok(Told::connect(&bed.outside.ns, (host.ip, PORT))?.client == bed.outside.ip)
        })?;
    }
    let to_db = (bed.vip(1, "readme_db")?, 6379).into();
    wait_slowly("web reaches db", || Ok(connects(&web, to_db)))?;
    Ok((web, db))
}

fn alias(ip: IpAddr) -> Result<IpAddr> {
    Ok(ip.to_string().replacen("10", "0", 1).parse()?)
}

/// The outside machine takes addresses that `web` has, or would take for a neighbour's.
fn clients_with_the_tasks_addresses(bed: &Bed, db: &Ns) -> Result<()> {
    let (host, client, router) = (bed.lab.host(2), &bed.outside.ns, bed.lab.router());
    let (web, to) = (
        bed.task(2, "readme_web")?,
        SocketAddr::from((host.ip, PORT)),
    );
    let of_db = ip(bed.docker(1), &bed.task(1, "readme_db")?, "readme_default")?;
    let of_web = ip(bed.docker(2), &web, "readme_default")?;
    let in_ingress = ip(bed.docker(2), &web, "ingress")?;
    let balancer = IpAddr::from([10, 0, 1, 200]);
    Teller::serve(client, 7100, "machine")?;
    for address in [in_ingress, of_web, of_db, balancer] {
        // One of the tasks may have the address of host1, which then is the client.
        let from = if address == bed.lab.host(1).ip {
            &bed.lab.host(1).ns
        } else {
            client.run(&format!("ip addr add {address} dev eth0"))?;
            client.run(&format!(
                "ip route replace {} via 203.0.113.1 src {address}",
                host.ip
            ))?;
            router.run(&format!("ip route add {address} via {}", bed.outside.ip))?;
            ensure!(Told::connect(&host.ns, (address, 7100))?.server == "machine");
            client
        };
        let mut told = Told::connect(from, to)?;
        ensure!(told.client == alias(address)?, "{address}: {told:?}");
        told.echo(300_000)?;
        let trace = host.overlay(&format!("trace {address} host2 --proto tcp --port {PORT}"))?;
        ensure!(trace.contains("(outside)"), "{trace}");
    }

    let (manager, add) = (
        bed.lab.host(1),
        "--network readme_default --to service:readme_web --from",
    );
    manager.overlay(&format!("policy add tasks {add} 10.0.1.0/24"))?;
    wait_slowly("the balancer is no task", || Ok(!connects(client, to)))?;
    ensure!(connects(db, (of_web, 80).into()));
    host.trace_fails(
        &format!("trace {of_db} host2 --proto tcp --port {PORT}"),
        "policy",
    )?;
    manager.overlay(&format!("policy add cloud {add} 10.0.0.0/16"))?;
    wait_slowly("the balancer is in the cloud's network", || {
        Ok(connects(client, to))
    })?;
    manager.overlay("policy rm tasks cloud")?;
    client.run(&format!("ip route del {}", host.ip))?;
    wait_slowly("the port is open again", || Ok(connects(client, to)))
}

fn a_node_with_the_tasks_address(bed: &Bed) -> Result<()> {
    let host = bed.lab.host(1);
    let address = ip(bed.docker(2), &bed.task(2, "readme_web")?, "readme_default")?;
    host.ns
        .run(&format!("ip addr replace {address}/24 dev eth0"))?;
    host.ns.run("ip neigh flush all")?;
    Told::connect(&bed.outside.ns, (host.ip, PORT))?.echo(300_000)?;
    ensure!(Told::connect(&host.ns, (address, PORT))?.server == "web");
    let own = Told::connect(&host.ns, (Ipv4Addr::LOCALHOST, PORT))?;
    ensure!(own.client == alias(host.ip.into())?, "{own:?}");
    Ok(())
}

/// One UDP target is published in both modes, and at the port of the node's stub resolver.
fn a_dns_server(bed: &Bed) -> Result<()> {
    let (host, outside) = (bed.lab.host(2), &bed.outside);
    let stub = host.ns.within(|| Ok(UdpSocket::bind("127.0.0.53:53")?))?;
    let options = format!(
        "--network readme_default --constraint node.hostname=={} -p 53:5353/udp \
         -p mode=host,published=5301,target=5353,protocol=udp",
        host.ns.name()
    );
    bed.service("dns", &options, &[], SERVER)?;
    Teller::serve(&bed.enter(2, "dns")?, 5353, "dns")?;
    wait_slowly("the ingress port answers", || {
        Ok(ask_udp(&outside.ns, (host.ip, 53))?.1 == outside.ip)
    })?;
    ensure!(ask_udp(&outside.ns, (host.ip, 5301))?.1 == outside.ip);
    ensure!(ask_udp(&host.ns, (Ipv4Addr::LOCALHOST, 53))?.0 == "dns");
    let address = stub.local_addr()?;
    std::thread::spawn(move || {
        let (_, from) = stub.recv_from(&mut [0; 16])?;
        stub.send_to(b"stub 127.0.0.1", from)
    });
    ensure!(ask_udp(&host.ns, address)?.0 == "stub");
    Ok(())
}

/// The outside machine has an address in a network of the task through which no port is published.
fn a_client_in_another_network_of_the_task(bed: &Bed) -> Result<()> {
    let (docker, client, router) = (bed.docker(1), &bed.outside.ns, bed.lab.router());
    let to = SocketAddr::from((bed.lab.host(2).ip, 8099));
    docker.docker(&format!(
        "network create -d {DRIVER} --internal --subnet 10.79.0.0/24 back"
    ))?;
    let options = format!(
        "--network readme_default --network back -p 8099:80 -p 8099:80/udp --constraint \
         node.hostname=={}",
        bed.lab.host(2).ns.name()
    );
    bed.service("both", &options, &[], SERVER)?;
    client.run("ip addr add 10.79.0.200 dev eth0")?;
    client.run(&format!(
        "ip route add {} via 203.0.113.1 src 10.79.0.200",
        to.ip()
    ))?;
    router.run(&format!(
        "ip route add 10.79.0.200 via {} mtu 1200",
        bed.outside.ip
    ))?;
    wait_slowly("the port is open", || Ok(connects(client, to)))?;

    let bind = |ns: &Ns| {
        let socket = ns.within(|| Ok(UdpSocket::bind("0.0.0.0:80")?))?;
        socket.set_read_timeout(Some(Duration::from_millis(500)))?;
        anyhow::Ok(socket)
    };
    let (near, far) = (bind(client)?, bind(&bed.enter(2, "both")?)?);
    wait_slowly("the task learns the path's MTU", || {
        near.send_to(b"?", to)?;
        far.send_to(&[0; 1400], far.recv_from(&mut [0])?.1)?;
        Ok(near.recv(&mut [0; 1500])? == 1400)
    })?;

    for (more, is_admitted) in [("", false), (" --network readme_default", true)] {
        let label = format!("overlay-dp.policy.in=--from 10.79.0.0/24{more}");
        docker
            .start_docker(
                "service update -d --no-resolve-image both --label-add",
                &[&label],
            )?
            .finish(EVENTUALLY)?
            .ok()?;
        wait_slowly(&label, || Ok(connects(client, to) == is_admitted))?;
    }
    client.run(&format!("ip route del {}", to.ip()))?;
    docker.docker("service rm both")?;
    wait_slowly("the network is removed", || {
        docker.docker("network rm back").map(|_| true)
    })
}
