//! The published ports of Swarm's services, on a network of the last release. Each step needs what the
//! earlier ones leave.
//!
//! ```text
//!   outside ── router ─┬─ host1: the task of `guest`
//!                      └─ host2: the task of `web`
//! ```

use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpStream};
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use overlay_lab::{Ns, Teller, Told, ask_udp, released};

use super::bed::{Bed, DRIVER, EVENTUALLY, SERVER, wait_slowly, with_hosts};
use super::reports;
use crate::BIN;
use crate::docker::bed::ip;
use crate::docker::bridge::connects;

/// The published port of `web`. Its task has a [`Teller`] at port 7000.
const PORT: u16 = 8080;

#[test]
fn published_ports_show_the_client() {
    let released = released();
    with_hosts(&released, 2, None, |bed| {
        bed.init_swarm("")?;
        bed.join_swarm("worker")?;
        let task = upgrade(bed)?;
        the_switch_keeps_connections(bed, &task)?;
        all_clients_get_through(bed)?;
        policies_apply(bed)?;
        labels(bed)?;
        each_task_keeps_its_target(bed)?;
        a_redeployed_service_has_its_new_vip(bed)?;
        old_tasks_keep_their_network(bed)?;
        the_switch_back_opens_nothing_through_the_proxy(bed)?;
        the_switch_back_keeps_connections(bed)?;
        nothing_is_left(bed)
    });
}

fn at(bed: &Bed, number: usize) -> SocketAddr {
    (bed.lab.host(number).ip, PORT).into()
}

fn update(bed: &Bed, options: &str) -> Result<()> {
    let update = format!("service update -d --no-resolve-image {options} web");
    bed.docker(1).docker(&update).map(drop)
}

/// Waits until new connections from outside reach a server.
fn wait_for(bed: &Bed, to: SocketAddr, server: &str) -> Result<()> {
    wait_slowly(&format!("{to} leads to {server}"), || {
        Ok(Told::connect(&bed.outside.ns, to)?.server == server)
    })
}

fn is_refused(from: &Ns, to: SocketAddr) -> Result<bool> {
    let result = from.within(|| Ok(TcpStream::connect_timeout(&to, Duration::from_secs(1))))?;
    Ok(result.is_err_and(|error| error.kind() == ErrorKind::ConnectionRefused))
}

/// Returns the namespace of the task of `web`.
fn upgrade(bed: &mut Bed) -> Result<Ns> {
    bed.start_agents()?;
    bed.wait_for_driver()?;
    bed.docker(1).docker(&format!(
        "network create -d {DRIVER} --subnet 10.0.9.0/24 -o overlay-dp.ingress=docker net"
    ))?;
    let mut open = open_connections(bed)?;
    for (name, number, ports) in [
        ("web", 2, "-p 8080:7000 -p 8080:7000/udp"),
        ("guest", 1, "-p 8090:80"),
    ] {
        let node = bed.lab.host(number).ns.name();
        let options = format!("--network net --constraint node.hostname=={node} {ports}");
        bed.service(name, &options, &[], SERVER)?;
    }
    let task = bed.enter(2, "web")?;
    Teller::serve(&task, 7000, "web")?;
    for number in [1, 2] {
        bed.kill_agent(number);
        bed.lab.host(number).install(Path::new(BIN));
        bed.start_agent(number, "")?;
        wait_slowly("the host doesn't route Swarm's subnet", || {
            Ok(!bed.lab.host(number).ns.run("ip route")?.contains("ovr-"))
        })?;
        open.iter_mut().try_for_each(|told| told.echo(100_000))?;
        if number == 1 {
            bed.service("mixed", "--network net --replicas 0", &[], SERVER)?;
            wait_slowly("the last release gets new copies", || {
                Ok(bed.lab.host(2).overlay("service ls -q")?.contains("mixed"))
            })?;
            bed.docker(1).docker("service rm mixed")?;
        }
    }
    bed.docker(1).docker("service rm open")?;
    let host = bed.lab.host(1);
    wait_slowly("both services are listed", || {
        Ok(host.overlay("service ls -q")?.lines().eq(["guest", "web"]))
    })?;
    ensure!(host.overlay_json("network inspect net")?[0]["ingress"] == "docker");
    bed.lab.verify_clean(EVENTUALLY)?;
    for host in bed.lab.hosts() {
        // A removed service's connections need the table until its tasks have ended.
        wait_slowly("the table is gone", || {
            Ok(!host.ns.run("nft list tables")?.contains("overlay-dp"))
        })?;
    }
    Ok(task)
}

/// Opens connections to a published port with two tasks, from outside and from the nodes themselves.
fn open_connections(bed: &Bed) -> Result<Vec<Told>> {
    bed.docker(1).docker(&format!(
        "network create -d {DRIVER} --subnet 10.0.8.0/24 open"
    ))?;
    bed.service(
        "open",
        "--network open --mode global -p 8070:7000",
        &[],
        SERVER,
    )?;
    for number in [1, 2] {
        Teller::serve(&bed.enter(number, "open")?, 7000, &format!("task{number}"))?;
    }
    let mut all = Vec::new();
    for host in bed.lab.hosts() {
        for task in ["task1", "task2"] {
            for (from, ip) in [(&bed.outside.ns, host.ip), (&host.ns, Ipv4Addr::LOCALHOST)] {
                wait_slowly(&format!("{ip} leads to {task}"), || {
                    all.push(Told::connect(from, (ip, 8070))?);
                    Ok(all.last().is_some_and(|told| told.server == task))
                })?;
            }
        }
    }
    Ok(all)
}

fn the_switch_keeps_connections(bed: &Bed, task: &Ns) -> Result<()> {
    // These rules stand in for those of Docker's mesh, which needs IPVS.
    let bridged = bed.docker(2).docker(&format!(
        "exec {} /busybox ip route get 192.0.2.1",
        bed.task(2, "web")?
    ))?;
    let bridged = bridged
        .split_whitespace()
        .skip_while(|it| *it != "src")
        .nth(1)
        .unwrap_or_default();
    Teller::serve(task, 7001, "mesh")?;
    bed.lab
        .host(2)
        .ns
        .run_any("iptables -t nat -N DOCKER-INGRESS")?;
    for rule in [
        "PREROUTING -t nat -m addrtype --dst-type LOCAL -j DOCKER-INGRESS".to_owned(),
        format!(
            "DOCKER-INGRESS -t nat -p tcp -i eth0 --dport {PORT} -j DNAT --to-destination \
             {bridged}:7001"
        ),
        "DOCKER-USER -p tcp --dport 7001 -j ACCEPT".to_owned(),
    ] {
        bed.lab.host(2).ns.run(&format!("iptables -I {rule}"))?;
    }
    let mut older = Told::connect(&bed.outside.ns, at(bed, 2))?;
    ensure!(older.server == "mesh");
    bed.lab
        .host(2)
        .overlay("network update net --ingress overlay-dp")?;
    (1..=2).try_for_each(|number| wait_for(bed, at(bed, number), "web"))?;
    older.echo(100_000)
}

fn all_clients_get_through(bed: &mut Bed) -> Result<()> {
    let guest = bed.enter(1, "guest")?;
    let (outside, manager) = (&bed.outside, bed.lab.host(1));
    // The task has this address's subnet on its interface in Docker's ingress network.
    let (lan, clashing) = (bed.lab.add_container("lan")?, Ipv4Addr::new(10, 0, 0, 200));
    lan.add_veth("eth0", bed.lab.router(), "to-lan")?;
    for (ns, line) in [
        (bed.lab.router(), "addr add 10.0.0.199/24 dev to-lan"),
        (bed.lab.router(), "link set to-lan up"),
        (&lan, "addr add 10.0.0.200/24 dev eth0"),
        (&lan, "link set eth0 up"),
        (&lan, "route add default via 10.0.0.199"),
    ] {
        ns.run(&format!("ip {line}"))?;
    }
    for (host, to) in bed.lab.hosts().iter().zip([at(bed, 1), at(bed, 2)]) {
        let mut told = Told::connect(&outside.ns, to)?;
        told.echo(300_000)?;
        ensure!([told.client, ask_udp(&outside.ns, to)?.1] == [outside.ip; 2]);
        ensure!(Told::connect(&lan, to)?.client == IpAddr::from(clashing));
        ensure!(ask_udp(&lan, to)?.1 == IpAddr::from([0, 0, 0, 200]));
        for to in [to, (Ipv4Addr::LOCALHOST, PORT).into()] {
            ensure!(
                [
                    Told::connect(&host.ns, to)?.client,
                    ask_udp(&host.ns, to)?.1
                ] == [host.ip; 2]
            );
        }
        ensure!(Told::connect(&guest, to)?.client == manager.ip);
    }

    let trace = format!("trace {} host1 --proto tcp --port {PORT}", outside.ip);
    ensure!(
        bed.lab
            .host(2)
            .overlay(&trace)?
            .contains("reaches its interface")
    );
    let rule = "DOCKER-USER -p tcp --dport 7000 -j DROP";
    manager.ns.run(&format!("iptables -I {rule}"))?;
    ensure!(!connects(&outside.ns, at(bed, 1)));
    manager.trace_fails(&trace, "does not arrive")?;
    manager.ns.run(&format!("iptables -D {rule}"))?;

    ensure!(manager.overlay("service ls")?.contains("8080:7000/udp"));
    ensure!(
        manager
            .overlay("service ps web")?
            .contains(&bed.task(2, "web")?)
    );
    let tasks = r#"overlay_dp_service_tasks{service="web",network="net",state="ready"} 1"#;
    ensure!(manager.metrics()?.contains(tasks));
    manager.overlay_fails("service rm web", &["docker service rm web"])?;

    let mut older = Told::connect(&outside.ns, at(bed, 1))?;
    (1..=2).for_each(|number| bed.kill_agent(number));
    bed.lab.host(1).ns.run("ip neigh flush all")?;
    Told::connect(&bed.outside.ns, at(bed, 1))?.echo(1000)?;
    (1..=2).try_for_each(|number| bed.start_agent(number, ""))?;
    bed.lab.verify_clean(EVENTUALLY)?;
    older.echo(1000)
}

fn policies_apply(bed: &Bed) -> Result<()> {
    let (host, outside, guest) = (bed.lab.host(1), &bed.outside, bed.enter(1, "guest")?);
    let in_mesh = (ip(bed.docker(2), &bed.task(2, "web")?, "ingress")?, 7000).into();
    // Without Docker's rules in its namespace, that task can stand in for the mesh.
    guest.run("iptables -F")?;
    ensure!(connects(&guest, in_mesh));
    let allow = "--network net --to service:web --from";
    host.overlay(&format!("policy add p {allow} 192.0.2.0/24"))?;
    wait_slowly("all ways are closed", || {
        Ok(!connects(&guest, in_mesh)
            && !connects(&outside.ns, at(bed, 1))
            && !connects(&outside.ns, at(bed, 2)))
    })?;
    let trace = format!("trace {} web --proto tcp --port {PORT}", outside.ip);
    host.trace_fails(&trace, "policy")?;
    host.overlay(&format!("policy add q {allow} {}", outside.ip))?;
    (1..=2).try_for_each(|number| wait_for(bed, at(bed, number), "web"))?;
    ensure!(!connects(bed.lab.router(), at(bed, 1)) && !connects(&guest, in_mesh));
    host.overlay("policy rm p q")?;
    wait_slowly("the ingress network is open again", || {
        Ok(connects(&guest, in_mesh))
    })
}

fn labels(bed: &Bed) -> Result<()> {
    let (host, outside) = (bed.lab.host(2), &bed.outside.ns);
    let loopback = (Ipv4Addr::LOCALHOST, PORT).into();
    update(
        bed,
        &format!(
            "--label-add overlay-dp.bind=127.0.0.1,{}/24",
            bed.lab.host(1).ip
        ),
    )?;
    wait_slowly("host2 refuses, although Docker would not", || {
        is_refused(outside, at(bed, 2))
    })?;
    ensure!(connects(&host.ns, loopback) && connects(outside, at(bed, 1)));
    update(
        bed,
        "--label-add overlay-dp.bind=localhost --label-add overlay-dp.stiky=true",
    )?;
    reports(
        bed.lab.host(1),
        &["overlay-dp.bind=localhost", "overlay-dp.stiky"],
    )?;
    wait_slowly("the port is closed", || is_refused(&host.ns, loopback))?;
    update(
        bed,
        "--label-rm overlay-dp.bind --label-rm overlay-dp.stiky",
    )?;
    wait_for(bed, at(bed, 2), "web")?;

    bed.service(
        "both",
        "--network net --mode global -p 8081:7000",
        &[],
        SERVER,
    )?;
    for number in [1, 2] {
        Teller::serve(&bed.enter(number, "both")?, 7000, &format!("task{number}"))?;
    }
    let guest = bed.enter(1, "guest")?;
    let ways = [
        (&guest, SocketAddr::new(bed.vip(1, "both")?, 7000)),
        (outside, SocketAddr::from((bed.lab.host(1).ip, 8081))),
        (outside, SocketAddr::from((host.ip, 8081))),
    ];
    let wait = |options: &str, is_right: &dyn Fn([BTreeSet<String>; 3]) -> bool| {
        bed.docker(1).docker(&format!(
            "service update -d --no-resolve-image {options} both"
        ))?;
        wait_slowly(options, || {
            let [a, b, c] = ways.map(|(from, to)| {
                (0..24)
                    .map(|_| Ok(Told::connect(from, to)?.server))
                    .collect::<Result<_>>()
            });
            Ok(is_right([a?, b?, c?]))
        })
    };
    wait("--label-add overlay-dp.sticky=false", &|seen| {
        seen.iter().all(|it| it.len() == 2)
    })?;
    wait("--label-add overlay-dp.sticky=true", &|[vip, one, two]| {
        vip.len() == 1 && one.len() == 1 && one == two
    })?;
    wait(
        "--label-rm overlay-dp.sticky --label-add overlay-dp.prefer-local=true",
        &|seen| seen.iter().flatten().eq(["task1", "task1", "task2"]),
    )?;

    bed.docker(1)
        .docker("service update -d --no-resolve-image --constraint-add node.hostname==none both")?;
    wait_slowly("the tasks are gone", || {
        Ok(bed.tasks(1, "both")?.is_empty() && bed.tasks(2, "both")?.is_empty())
    })?;
    wait_slowly("the VIP refuses", || is_refused(&guest, ways[0].1))?;
    bed.lab.verify_clean(EVENTUALLY)
}

/// The update that would move a service to another network never gets a task running.
fn old_tasks_keep_their_network(bed: &Bed) -> Result<()> {
    let (docker, to) = (bed.docker(1), SocketAddr::from((bed.lab.host(1).ip, 8084)));
    docker.docker(&format!(
        "network create -d {DRIVER} --subnet 10.0.7.0/24 next"
    ))?;
    let options = format!(
        "--network net -p 8084:7000 -p 8084:7000/udp --update-order start-first --constraint \
         node.hostname=={}",
        bed.lab.host(2).ns.name()
    );
    bed.service("leaving", &options, &[], SERVER)?;
    Teller::serve(&bed.enter(2, "leaving")?, 7000, "old")?;
    wait_for(bed, to, "old")?;
    let (mut open, vip) = (Told::connect(&bed.outside.ns, to)?, bed.vip(1, "leaving")?);
    docker.docker(
        "service update -d --no-resolve-image --network-rm net --network-add next \
         --constraint-add node.labels.none==1 leaving",
    )?;
    wait_slowly("the copy has the new network", || {
        Ok(bed.lab.host(2).overlay("service ls")?.contains("next"))
    })?;
    bed.lab.verify_clean(EVENTUALLY)?;
    open.echo(100_000)?;
    ensure!(connects(&bed.outside.ns, to) && ask_udp(&bed.outside.ns, to)?.0 == "old");
    ensure!(connects(&bed.enter(1, "guest")?, (vip, 7000).into()));
    bed.service(
        "twin",
        "--network net --network next --replicas 0",
        &[],
        SERVER,
    )?;
    wait_slowly("both networks are listed", || {
        let shown = bed.lab.host(2).overlay("service inspect twin")?;
        ensure!(
            shown.contains("net,next") || shown.contains("next,net"),
            "{shown}"
        );
        Ok(true)
    })?;
    docker.docker("service rm leaving twin")?;
    wait_slowly("the network is removed", || {
        docker.docker("network rm next").map(|_| true)
    })
}

/// An update to another target port stops halfway, and is rolled back.
fn each_task_keeps_its_target(bed: &Bed) -> Result<()> {
    let (outside, to) = (
        &bed.outside.ns,
        SocketAddr::from((bed.lab.host(1).ip, 8082)),
    );
    let update = |options: &str| {
        bed.docker(1)
            .docker(&format!("service update -d {options} moved"))
    };
    let options = "--network net --mode global -p 8082:7000 -p 8082:7000/udp --update-delay 1h \
                   --stop-grace-period 8s";
    bed.service("moved", options, &[], &format!("trap '' TERM; {SERVER}"))?;
    let (mut names, mut open) = (Vec::new(), Vec::new());
    let connect_to = |server: &str| {
        let mut found = None;
        wait_slowly(&format!("{to} leads to {server}"), || {
            found = Some(Told::connect(outside, to)?).filter(|told| told.server == server);
            Ok(found.is_some())
        })?;
        found.context("no connection")
    };
    for number in [1, 2] {
        let name = bed.task(number, "moved")?;
        Teller::serve(&bed.enter(number, "moved")?, 7000, &name)?;
        open.push(connect_to(&name)?);
        names.push(name);
    }
    update(
        "--no-resolve-image --publish-rm 7000/tcp --publish-rm 7000/udp --publish-add 8082:7002 \
         --publish-add 8082:7002/udp",
    )?;
    let mut replaced = 0;
    wait_slowly("one task is replaced", || {
        replaced = replaced % 2 + 1;
        Ok(bed
            .tasks(replaced, "moved")?
            .iter()
            .any(|name| !names.contains(name)))
    })?;
    open.remove(replaced - 1);
    Teller::serve(&bed.enter(replaced, "moved")?, 7002, "new")?;
    open.push(connect_to("new")?);
    let mut seen = BTreeSet::new();
    for _ in 0..24 {
        seen.extend([
            ("tcp", Told::connect(outside, to)?.server),
            ("udp", ask_udp(outside, to)?.0),
        ]);
    }
    ensure!(seen.len() == 4, "{seen:?}");
    bed.lab.verify_clean(EVENTUALLY)?;

    update("--rollback")?;
    wait_slowly("the copy has the old target", || {
        Ok(bed.lab.host(1).overlay("service ls")?.contains("8082:7000"))
    })?;
    open.iter_mut().try_for_each(|told| told.echo(100_000))?;
    wait_slowly("no rule has the other target", || {
        Ok(!bed
            .lab
            .host(1)
            .ns
            .run("nft list ruleset")?
            .contains(":7002"))
    })?;
    open[0].echo(100_000)?;
    bed.docker(1).docker("service rm moved").map(drop)
}

/// While the old task stops, Docker may give its VIP for the new service's name.
fn a_redeployed_service_has_its_new_vip(bed: &Bed) -> Result<()> {
    let guest = bed.enter(1, "guest")?;
    for port in [81, 82, 83] {
        let server = format!("trap '' TERM; exec /busybox httpd -f -p {port}");
        bed.service("again", "--network net --mode global", &[], &server)?;
        wait_slowly("the current VIP answers", || {
            Ok(connects(&guest, (bed.vip(1, "again")?, port).into()))
        })?;
        bed.lab.verify_clean(EVENTUALLY)?;
        bed.docker(1).docker("service rm again")?;
    }
    Ok(())
}

fn the_switch_back_opens_nothing_through_the_proxy(bed: &Bed) -> Result<()> {
    let (host, port) = (bed.lab.host(1), format!("-p tcp --dport {PORT}"));
    let rules = [
        // Docker 29.8 publishes a port like this, and leaves the tasks' connections to its proxy.
        format!("DOCKER -t nat ! -i docker_gwbridge {port} -j DNAT --to 172.18.0.2:{PORT}"),
        format!("DOCKER-USER -i docker_gwbridge -m conntrack --ctorigdstport {PORT} -j DROP"),
    ];
    for rule in &rules {
        host.ns.run(&format!("iptables -I {rule}"))?;
    }
    host.overlay_fails(
        "network update net --ingress docker",
        &[
            "behind our ingress, but not behind Docker's",
            "-I INPUT -i docker_gwbridge",
        ],
    )?;
    for rule in &rules {
        host.ns.run(&format!("iptables -D {rule}"))?;
    }
    Ok(())
}

fn the_switch_back_keeps_connections(bed: &Bed) -> Result<()> {
    let (outside, host) = (&bed.outside.ns, bed.lab.host(1));
    let mut older = [
        Told::connect(outside, at(bed, 1))?,
        Told::connect(outside, at(bed, 2))?,
    ];
    host.overlay("network update net --ingress docker")?;
    wait_for(bed, at(bed, 2), "mesh")?;
    older.iter_mut().try_for_each(|it| it.echo(100_000))?;
    host.overlay("network update net --ingress overlay-dp")?;
    wait_for(bed, at(bed, 2), "web")
}

fn nothing_is_left(bed: &Bed) -> Result<()> {
    update(bed, "--publish-rm 7000/tcp --publish-rm 7000/udp")?;
    bed.docker(1).docker("service rm guest both")?;
    for host in bed.lab.hosts() {
        wait_slowly("the router and the table are gone", || {
            Ok(!host.ns.run("ip -br link")?.contains("ovr-")
                && !host.ns.run("nft list tables")?.contains("overlay-dp"))
        })?;
    }
    wait_slowly("only web is listed", || {
        Ok(bed.lab.host(1).overlay("service ls -q")?.trim() == "web")
    })?;
    // No change of the table has failed, and so made an agent replace it.
    ensure!(!bed.lab.host(2).log().contains("restored it"));
    bed.docker(1).docker("service rm web")?;
    wait_slowly("the tasks are gone", || Ok(bed.tasks(2, "web")?.is_empty()))?;
    bed.lab.verify_clean(EVENTUALLY)
}
