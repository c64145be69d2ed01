//! A service with one replica loses no connection while that is replaced, and clusters with state work.
//!
//! ```text
//!   outside ── router ─┬─ host1: the manager, with the client; the outside connects to this node
//!                      ├─ host2 ─┬─ the services' tasks
//!                      └─ host3 ─┘
//! ```

use std::io::{ErrorKind, Read as _};
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{scope, sleep};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use overlay_lab::{NameServer, Ns, Teller, Told, http};

use super::bed::{Bed, DRIVER, EVENTUALLY, RESOLVER, SERVER, wait_slowly, with_hosts};
use crate::BIN;

const SLEEP: &str = "exec /busybox sleep 3600";
const WORKERS: &str = "--network net --constraint node.role==worker";
/// Each client opens a connection this often, without waiting for the earlier ones.
const INTERVAL: Duration = Duration::from_millis(100);

#[test]
fn the_only_replica_is_replaced() {
    with_hosts(BIN, 3, None, |bed| {
        bed.start_swarm_with_driver("")?;
        // Without an upstream resolver, lookups of unknown names would wait for a timeout.
        let _upstream = NameServer::start(bed.lab.router(), RESOLVER)?;
        let manager = bed.docker(1);
        manager.docker(&format!(
            "network create -d {DRIVER} --subnet 10.77.0.0/24 net"
        ))?;
        bed.service(
            "client",
            "--network net --constraint node.role==manager",
            &[],
            SLEEP,
        )?;
        let client = bed.enter(1, "client")?;
        no_connect_fails(bed, &client)?;
        starting_tasks_have_names_with_the_label(bed, &client)?;
        the_name_goes_with_the_last_task(bed, &client)?;
        only_the_primary_gets_connections(bed, &client)?;
        silent_connections_end_with_their_node(bed, &client)
    });
}

/// Prints the rows of the table of lost requests.
fn no_connect_fails(bed: &Bed, client: &Ns) -> Result<()> {
    let (manager, command) = (bed.docker(1), format!("/busybox sleep 2; {SERVER}"));
    let options = format!("{WORKERS} -p 8080:80 -l overlay-dp.hold=2m");
    bed.service("blog", &options, &[], &command)?;
    let place = || {
        let mut found = None;
        wait_slowly("the task runs", || {
            let tasks = [(2, bed.tasks(2, "blog")?), (3, bed.tasks(3, "blog")?)];
            found = tasks
                .into_iter()
                .find_map(|(host, mut tasks)| Some((host, tasks.pop()?)));
            Ok(found.is_some())
        })?;
        found.context("no task")
    };
    place()?;
    let vip = bed.vip(1, "blog")?;
    let paths = [
        (client, SocketAddr::from((vip, 80))),
        (&bed.outside.ns, (bed.lab.host(1).ip, 8080).into()),
    ];
    let is_served = || {
        let get =
            |(from, to): &(&Ns, SocketAddr)| http::get(from, &to.to_string(), "/hostname")?.ok();
        wait_slowly("it serves", || {
            paths
                .iter()
                .try_for_each(|path| get(path).map(drop))
                .map(|()| true)
        })
    };
    is_served()?;
    for event in ["is updated", "crashes", "has its node drained"] {
        let (host, task) = place()?;
        let node = bed.lab.host(host).ns.name();
        let waits = connecting(&paths, || {
            match event {
                "is updated" => manager.docker("service update -d --no-resolve-image --force blog"),
                "crashes" => bed.docker(host).docker(&format!("kill {task}")),
                _ => manager.docker(&format!("node update --availability drain {node}")),
            }?;
            wait_slowly("the task is replaced", || {
                let found = look_up(client, "blog")?;
                assert_eq!(found, [vip], "while the only replica {event}");
                let all = [bed.tasks(2, "blog")?, bed.tasks(3, "blog")?].concat();
                Ok(!all.is_empty() && !all.contains(&task))
            })?;
            is_served()
        });
        let waits = waits.with_context(|| format!("the only replica {event}"))?;
        let longest = waits.iter().max().context("no connection")?;
        println!(
            "| the only replica {event} | 0 of {} | {longest:.1?} |",
            waits.len()
        );
        ensure!(*longest > Duration::from_secs(1), "no connection was held");
        manager.docker(&format!("node update --availability active {node}"))?;
    }
    manager.docker("service scale -d blog=0")?;
    wait_slowly("the name is gone", || {
        Ok(look_up(client, "blog")?.is_empty())
    })?;
    for (from, to) in paths {
        wait_slowly("clients are refused", || {
            let result =
                from.within(|| Ok(TcpStream::connect_timeout(&to, Duration::from_secs(5))))?;
            Ok(result.is_err_and(|error| error.kind() == ErrorKind::ConnectionRefused))
        })?;
    }
    bed.lab.verify_clean(EVENTUALLY)
}

fn starting_tasks_have_names_with_the_label(bed: &Bed, client: &Ns) -> Result<()> {
    let options =
        format!("{WORKERS} --replicas 2 --hostname e{{{{.Task.Slot}}}} --health-start-period 1h");
    bed.service("etcd", &options, &["--health-cmd", "/busybox false"], SLEEP)?;
    let host = bed.lab.host(1);
    for name in ["tasks.etcd", "e2"] {
        wait_slowly("trace names the label", || {
            let shown = host
                .overlay_any(&format!("trace client {name} --port 80"))?
                .stdout;
            ensure!(
                shown.contains("etcd.2.") && shown.contains("resolve-unready"),
                "{shown}"
            );
            Ok(true)
        })?;
        ensure!(look_up(client, name)?.is_empty());
    }
    let vip = bed.vip(1, "etcd")?;
    ensure!(
        look_up(client, "etcd")?.is_empty(),
        "no task has been ready"
    );
    bed.docker(1).docker(
        "service update -d --no-resolve-image --label-add overlay-dp.resolve-unready=true etcd",
    )?;
    wait_slowly("the tasks have names", || {
        Ok(look_up(client, "tasks.etcd")?.len() == 2)
    })?;
    let mut own = [look_up(client, "e1")?, look_up(client, "e2")?].concat();
    own.sort_unstable();
    ensure!(own == look_up(client, "tasks.etcd")?, "{own:?}");
    let number = if bed.tasks(2, "etcd")?.is_empty() {
        3
    } else {
        2
    };
    let server = Teller::serve(&bed.enter(number, "etcd")?, 80, "etcd")?;
    ensure!(
        Told::connect(client, (vip, 80)).is_err(),
        "the VIP leads to a starting task"
    );
    server.close()?;
    bed.lab.verify_clean(EVENTUALLY)?;
    bed.docker(1).docker("service rm etcd").map(drop)
}

/// Swarm replaces a task that fails, but not one that completes. It sends no event for either.
fn the_name_goes_with_the_last_task(bed: &Bed, client: &Ns) -> Result<()> {
    let options = "--network net --constraint node.role==manager --restart-condition on-failure";
    bed.service(
        "once",
        options,
        &[],
        "trap 'exit 0' USR1; /busybox sleep 3600 & wait",
    )?;
    let (vip, first) = (bed.vip(1, "once")?, bed.task(1, "once")?);
    wait_slowly("it has its name", || Ok(look_up(client, "once")? == [vip]))?;
    bed.docker(1).docker(&format!("kill {first}"))?;
    wait_slowly("the task is replaced", || {
        assert_eq!(look_up(client, "once")?, [vip], "while it is replaced");
        Ok(bed.tasks(1, "once")?.iter().any(|task| *task != first)
            && !look_up(client, "tasks.once")?.is_empty())
    })?;
    bed.docker(1)
        .docker(&format!("kill -s USR1 {}", bed.task(1, "once")?))?;
    wait_slowly("the name is gone", || {
        Ok(look_up(client, "once")?.is_empty())
    })?;
    bed.docker(1).docker("service rm once").map(drop)
}

/// Both tasks accept connections, but only the primary listens at the port of the check.
fn only_the_primary_gets_connections(bed: &Bed, client: &Ns) -> Result<()> {
    let labels = "-l overlay-dp.check=tcp:8008 -l overlay-dp.hold=2m";
    bed.service(
        "db",
        &format!("{WORKERS} --mode global -p 5432:5432 {labels}"),
        &[],
        SLEEP,
    )?;
    let tasks = [bed.enter(2, "db")?, bed.enter(3, "db")?];
    for (task, name) in tasks.iter().zip(["first", "second"]) {
        Teller::serve(task, 5432, name)?;
    }
    let paths = [
        (client, SocketAddr::from((bed.vip(1, "db")?, 5432))),
        (&bed.outside.ns, (bed.lab.host(1).ip, 5432).into()),
    ];
    let all_reach = |name: &str| {
        wait_slowly("it serves", || {
            Ok(Told::connect(paths[1].0, paths[1].1)?.server == name)
        })?;
        for (from, to) in paths.iter().cycle().take(20) {
            ensure!(
                Told::connect(from, *to)?.server == name,
                "the standby serves {to}"
            );
        }
        Ok(())
    };
    let ready = || {
        let tasks = bed.lab.host(1).overlay_json("service ps db")?;
        let tasks = tasks.as_array().context("no tasks")?.iter();
        anyhow::Ok(tasks.filter(|task| task["ready"] == true).count())
    };
    let role = Teller::serve(&tasks[0], 8008, "primary")?;
    all_reach("first")?;
    let mut open = Told::connect(client, paths[0].1)?;
    role.close()?;
    wait_slowly("there is no primary", || Ok(ready()? == 0))?;
    connecting(&paths, || {
        wait_slowly("connections wait", || {
            Ok(bed.lab.host(1).overlay_json("service inspect db")?[0]["held"].as_u64() > Some(20))
        })?;
        Teller::serve(&tasks[1], 8008, "primary")?;
        all_reach("second")
    })?;
    open.echo(1000)?;
    ensure!(look_up(client, "tasks.db")?.len() == 2);
    bed.lab.verify_clean(EVENTUALLY)?;
    bed.docker(1)
        .docker("service update -d --no-resolve-image --label-rm overlay-dp.check db")?;
    wait_slowly("both are ready", || Ok(ready()? == 2))
}

/// The survivor is a client of the lost task at its VIP, and its server. It only accepts that one port.
fn silent_connections_end_with_their_node(bed: &Bed, survivor: &Ns) -> Result<()> {
    let node = bed.lab.host(3).ns.name();
    bed.service(
        "worker",
        &format!("--network net --constraint node.hostname=={node}"),
        &[],
        SLEEP,
    )?;
    let policy = "policy add locks --network net --from service:worker --to service:client --proto tcp --port 7000";
    bed.lab.host(1).overlay(policy)?;
    let lost = bed.enter(3, "worker")?;
    let (mut ends, mut lost_ends) = (Vec::new(), Vec::new());
    for (from, server, service) in [(survivor, &lost, "worker"), (&lost, survivor, "client")] {
        let listener = server.within(|| Ok(TcpListener::bind(("0.0.0.0", 7000))?))?;
        let to = SocketAddr::from((bed.vip(1, service)?, 7000));
        let mut opened = None;
        wait_slowly("it connects", || {
            opened = Some(from.within(|| Ok(TcpStream::connect_timeout(&to, EVENTUALLY)?))?);
            Ok(true)
        })?;
        let mut both = [opened.context("no connection")?, listener.accept()?.0];
        if service == "client" {
            both.reverse();
        }
        let [own, other] = both;
        ends.push(own);
        lost_ends.push(other);
    }
    bed.lab.partition(&[1, 2], &[3])?;
    for mut end in ends {
        end.set_read_timeout(Some(EVENTUALLY))?;
        let result = end.read(&mut [0]).map_err(|error| error.kind());
        ensure!(
            result == Err(ErrorKind::ConnectionReset),
            "{end:?}: {result:?}"
        );
    }
    bed.lab.heal()
}

/// Opens connections on all paths during an event, and returns how long each has taken. None may fail.
fn connecting(
    paths: &[(&Ns, SocketAddr)],
    event: impl FnOnce() -> Result<()>,
) -> Result<Vec<Duration>> {
    let is_over = AtomicBool::new(false);
    let connect = |(from, to): &(&Ns, SocketAddr)| {
        let began = Instant::now();
        let connected = from.within(|| Ok(TcpStream::connect_timeout(to, EVENTUALLY)?));
        connected
            .map(|_| began.elapsed())
            .with_context(|| format!("to {to}, after {:?}", began.elapsed()))
    };
    scope(|scope| {
        let clients = scope.spawn(|| {
            let (mut attempts, began) = (Vec::new(), Instant::now());
            while !is_over.load(Ordering::Relaxed) && began.elapsed() < EVENTUALLY {
                attempts.extend(paths.iter().map(|path| scope.spawn(move || connect(path))));
                sleep(INTERVAL);
            }
            attempts
                .into_iter()
                .map(|attempt| attempt.join().unwrap())
                .collect()
        });
        let result = event();
        is_over.store(true, Ordering::Relaxed);
        result.and(clients.join().unwrap())
    })
}

/// The addresses of a name, sorted.
fn look_up(client: &Ns, name: &str) -> Result<Vec<IpAddr>> {
    let shown = client.run(&format!("dig @127.0.0.11 +short {name}"))?;
    let mut found = Vec::from_iter(shown.lines().filter_map(|line| line.parse::<IpAddr>().ok()));
    found.sort_unstable();
    Ok(found)
}
