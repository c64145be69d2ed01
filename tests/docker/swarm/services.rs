//! What people do with services. Each step after the tutorial needs what the earlier ones leave.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use overlay_lab::{Ns, Target, Teller, Told, ask_udp};

use super::bed::{Bed, DRIVER, EVENTUALLY, SERVER, wait_slowly};
use crate::docker::bed::pings;
use crate::docker::bridge::connects;

/// The id of the container that serves a request.
fn served_by(from: &Ns, to: impl Into<SocketAddr>) -> Result<String> {
    let target = Target::Address(to.into());
    let body = from.within(|| target.get(0, Duration::from_secs(5)))?;
    Ok(body.lines().last().context("no body")?.to_owned())
}

/// Waits until a VIP leads to exactly this many tasks, and to nothing else.
pub fn balances(from: &Ns, vip: IpAddr, tasks: usize) -> Result<()> {
    balances_at(from, (vip, 80).into(), tasks)
}

/// The same for any port.
pub fn balances_at(from: &Ns, to: SocketAddr, tasks: usize) -> Result<()> {
    wait_slowly(&format!("{to} leads to {tasks} tasks"), || {
        let all = (0..50).map(|_| served_by(from, to));
        Ok(all.collect::<Result<BTreeSet<_>>>()?.len() == tasks)
    })
}

/// Waits until a task's connections to its own VIP lead to so many other tasks, or with 0 only to itself.
pub fn balances_to_others(task: &Ns, vip: IpAddr, others: usize) -> Result<()> {
    wait_slowly(&format!("{vip} leads to {others} other tasks"), || {
        let own = served_by(task, SocketAddr::from(([127, 0, 0, 1], 80)))?;
        let all = (0..50).map(|_| served_by(task, SocketAddr::from((vip, 80))));
        let mut all = all.collect::<Result<BTreeSet<_>>>()?;
        Ok(all.remove(&own) == (others == 0) && all.len() == others)
    })
}

/// Leaves the network `uber-net`, and a task of `test` on each host.
pub fn tutorial(bed: &Bed) -> Result<()> {
    let (one, two) = (bed.docker(1), bed.docker(2));
    one.docker(&format!("network create -d {DRIVER} --attachable uber-net"))?;
    let ports = "--publish mode=host,published=8081,target=80 --publish 8080:80";
    bed.service(
        "test",
        &format!("--network uber-net --mode global {ports}"),
        &[],
        SERVER,
    )?;
    let (first, second) = (bed.task(1, "test")?, bed.task(2, "test")?);
    let ip = crate::docker::bed::ip(two, &second, "uber-net")?;
    for to in [
        &ip.to_string(),
        &format!("{second}.uber-net"),
        "tasks.test.uber-net",
    ] {
        pings(one, &first, to)?;
    }
    let hops = one.docker(&format!("exec {first} traceroute -n -m 3 -q 1 -w 2 {ip}"))?;
    ensure!(hops.lines().count() == 2, "{hops}");
    let client = bed.enter(1, "test")?;
    balances_to_others(&client, bed.vip(1, "test")?, bed.dockers.len() - 1)?;

    let outside = &bed.outside;
    Teller::serve(&outside.ns, 7000, "outside")?;
    let (host1, host2) = (bed.lab.host(1), bed.lab.host(2));
    ensure!(Told::connect(&client, (outside.ip, 7000))?.client == host1.ip);
    ensure!(
        two.inspect(&second, ".Id")?
            .starts_with(&served_by(&outside.ns, (host2.ip, 8081))?)
    );
    balances_at(&outside.ns, (host2.ip, 8080).into(), bed.dockers.len())?;

    let trace = host1.overlay(&format!("trace {first} test --proto tcp --port 80"))?;
    ensure!(trace.contains("the service's backend"), "{trace}");
    let trace = host1.overlay("trace test test --port 80/tcp")?;
    ensure!(
        trace
            .lines()
            .next()
            .is_some_and(|packet| packet.starts_with("TCP") && packet.contains("(test.")),
        "{trace}"
    );
    let trace = host1.overlay(&format!("trace {first} {}", outside.ip))?;
    ensure!(trace.contains("Docker routes"), "{trace}");
    Ok(())
}

/// Leaves the service `web`, with two tasks. Each listens only a second after its start.
pub fn rolling_update(bed: &Bed) -> Result<()> {
    let options = "--network uber-net --replicas 2 --publish 8082:80 --health-interval 300ms \
                   --health-start-period 60s --update-monitor 1s --health-cmd";
    let check = "/busybox wget -qO- 127.0.0.1/hostname";
    bed.service(
        "web",
        options,
        &[check],
        &format!("/busybox sleep 1; {SERVER}"),
    )?;
    let (client, vip) = (bed.enter(2, "test")?, bed.vip(1, "web")?);
    balances(&client, vip, 2)?;
    let (outside, published) = (&bed.outside.ns, (bed.lab.host(1).ip, 8082).into());
    balances_at(outside, published, 2)?;
    let is_done = AtomicBool::new(false);
    let seen = std::thread::scope(|scope| {
        let load = scope.spawn(|| {
            let mut seen = BTreeSet::new();
            while !is_done.load(Ordering::Relaxed) {
                seen.insert(served_by(&client, (vip, 80)).context("a request is lost")?);
                seen.insert(served_by(outside, published).context("one from outside is lost")?);
                std::thread::sleep(Duration::from_millis(10));
            }
            anyhow::Ok(seen)
        });
        let update = "service update -q --no-resolve-image --env-add V=2 web";
        let updated = bed.docker(1).start_docker(update, &[]);
        let updated = updated.and_then(|it| it.finish(EVENTUALLY)?.ok());
        is_done.store(true, Ordering::Relaxed);
        updated.and(load.join().expect("the client has panicked"))
    })?;
    ensure!(seen.len() == 4, "{seen:?}");
    Ok(())
}

pub fn policies(bed: &Bed) -> Result<()> {
    let host = bed.lab.host(1);
    let (client, web) = (bed.enter(2, "web")?, bed.vip(1, "web")?);
    let (test, published) = (bed.vip(1, "test")?, (host.ip, 8081).into());
    ensure!(connects(&bed.outside.ns, published));
    host.overlay("policy add p --network uber-net --to service:test --from service:web")?;
    ensure!(!connects(&bed.outside.ns, published));
    balances(&client, test, 2)?;
    let other = bed.enter(1, "test")?;
    let peer = crate::docker::bed::ip(bed.docker(2), &bed.task(2, "test")?, "uber-net")?;
    wait_slowly("a task of test is denied", || {
        Ok(!connects(&other, (peer, 80).into()))
    })?;
    balances(&other, web, 2)?;
    host.overlay("policy rm p").map(drop)
}

pub fn ipv6(bed: &Bed) -> Result<()> {
    let docker = bed.docker(1);
    docker.docker(&format!("network create -d {DRIVER} --ipv6 dual"))?;
    bed.service(
        "six",
        "--network dual --mode global --endpoint-mode dnsrr",
        &[],
        SERVER,
    )?;
    let (client, task) = (bed.enter(1, "six")?, bed.task(2, "six")?);
    let id = bed.docker(2).inspect(&task, ".Id")?;
    let shown = bed
        .lab
        .host(2)
        .overlay_json(&format!("container inspect {task}"))?;
    let ip: IpAddr = shown[0]["ips"][1].as_str().context("no IPv6")?.parse()?;
    ensure!(ip.is_ipv6());
    wait_slowly("IPv6 works", || {
        Ok(id.starts_with(&served_by(&client, (ip, 80))?))
    })?;
    bed.outside.with_ipv6(bed.lab)?;
    let node = bed.lab.host(2).ns.name();
    let options =
        format!("--network dual --constraint node.hostname=={node} -p 8086:7000 -p 8086:7000/udp");
    let service = "published-under-a-name-too-long-for-its-task";
    bed.service(service, &options, &[], SERVER)?;
    Teller::serve(&bed.enter(2, service)?, 7000, "published")?;
    for host in ["[2001:db8:0:1::5]:8086", "[2001:db8:0:2::5]:8086"] {
        let (outside, to) = (&bed.outside, host.parse::<SocketAddr>()?);
        wait_slowly("the task sees an IPv6 client", || {
            Ok([
                Told::connect(&outside.ns, to)?.client,
                ask_udp(&outside.ns, to)?.1,
            ] == [outside.ip6; 2])
        })?;
    }
    let long_name = bed.task(2, service)?;
    ensure!(long_name.len() > 63, "{long_name}");
    bed.lab
        .host(2)
        .overlay(&format!("trace {long_name} {task}"))?;
    docker.docker(&format!("network create -d {DRIVER} aside"))?;
    bed.service(
        "rr",
        "--network dual --network aside --endpoint-mode dnsrr",
        &[],
        SERVER,
    )?;
    wait_slowly("a dnsrr service shows both networks", || {
        let listed = bed.lab.host(1).overlay("service ls")?;
        Ok(listed
            .lines()
            .any(|line| line.contains("dual") && line.contains("aside")))
    })?;
    docker
        .docker(&format!("service rm rr six {service}"))
        .map(drop)
}
