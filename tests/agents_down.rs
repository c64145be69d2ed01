//! A restarted agent knows the containers of a host whose agent is down.
//!
//! ```text
//!   db, vault, near ── host1 172.31.1.5 ─ router ─ host2 192.168.1.5 ── bad, good, task (web)
//!                                           └─ outside
//! ```
//!
//! `db` denies `bad` and `near` by name, and may not send to `bad`. `vault` allows only `good`.

use std::collections::BTreeSet;
use std::fs;
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, sleep};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use overlay_lab::{
    Cluster, Container, Lab, LabSpec, Outside, Teller, Told, released, test, wait_until,
};

use crate::BIN;

const SOON: Duration = Duration::from_secs(30);
const PUBLISHED: u16 = 8080;
/// The UDP port that no datagram may reach.
const TRAP: u16 = 9;
/// The time between two denied datagrams.
const PACE: Duration = Duration::from_millis(2);

fn spec() -> LabSpec {
    LabSpec {
        containers: 7,
        ..LabSpec::default()
    }
}

#[test]
fn policies_services_and_names_outlive_both_agents() {
    test(BIN, spec(), |lab| {
        let (mut cluster, bed) = Bed::start(lab)?;
        bed.while_denied_traffic_is_sent(|| {
            cluster.restart_with(1, "")?;
            bed.check_all().context("with the other agent up")?;

            Container::attach(lab.host(1), lab.c(7), "gone", "--network net")?;
            cluster.take(2).context("no agent")?.stop()?;
            cluster.kill(1);
            // Nothing of this container may be left in the maps.
            lab.c(7).run("ip link del eth0")?;
            cluster.restart(1)?;
            bed.check_all().context("with the other agent down")?;
            let differences = lab.host(1).differences()?;
            ensure!(differences.is_empty(), "{differences:?}");
            // This agent has heard nothing itself. It will forward a query for a name that is gone,
            // which only a resolver on its own host refuses without delay.
            cluster.restart_with(1, "--resolv-conf /dev/null")?;
            bed.check_all().context("after a second restart")?;

            // The tasks of a dead host stay in the maps, and so must the rules that name them.
            lab.unplug(2)?;
            wait_until("host2 is dead", SOON, || {
                bed.resolve("task").is_ok_and(|ips| ips.is_empty())
            })?;
            lab.plug(2)?;
            let drops = lab.host(1).drops("policy")?;
            wait_until("more is denied", SOON, || {
                lab.host(1).drops("policy").is_ok_and(|it| it > drops + 500)
            })?;
            cluster.restart(2)?;
            bed.good.wait_reaches(&bed.vault, SOON)?;
            // That ping doesn't depend on host1's agent, which has yet to restore the withdrawn task.
            wait_until("host2 is back", SOON, || {
                bed.resolve("task").is_ok_and(|ips| !ips.is_empty())
            })?;
            lab.verify_clean(SOON)?;
            bed.check_all().context("with both agents back")
        })?;
        Ok([1, 2].map(|number| cluster.take(number)))
    });
}

#[test]
fn a_silent_hosts_task_drains_unless_it_is_the_only_one() {
    test(BIN, spec(), |lab| {
        let (mut cluster, bed) = Bed::start(lab)?;
        let spare = Container::attach(
            lab.host(1),
            lab.c(7),
            "spare",
            "--network net --service web",
        )?;
        Teller::serve(&spare.ns, 80, "spare")?;
        let paths = [
            (&bed.near.ns, (bed.vip, 80).into()),
            (&bed.outside.ns, bed.published),
        ];
        let leads_to = |tasks: &[&Container]| {
            let wanted = BTreeSet::from_iter(tasks.iter().map(|task| task.name.clone()));
            wait_until(&format!("connections go to {wanted:?}"), SOON, || {
                let is_balanced = paths.iter().all(|(client, to)| {
                    let servers = (0..30).map(|_| Ok(Told::connect(client, *to)?.server));
                    servers
                        .collect::<Result<BTreeSet<_>>>()
                        .is_ok_and(|found| found == wanted)
                });
                is_balanced
                    && bed
                        .resolve("tasks.web")
                        .is_ok_and(|ips| ips.len() == tasks.len())
            })
        };
        leads_to(&[&bed.task, &spare])?;
        let mut connections = (0..100).map_while(|_| Told::connect(paths[0].0, paths[0].1).ok());
        let mut open = connections
            .find(|told| told.server == "task")
            .context("no connection")?;
        cluster.kill(2);
        leads_to(&[&spare])?;
        let listed = lab.host(1).overlay("service ls")?;
        ensure!(listed.contains("1/2"), "{listed}");
        open.echo(1000)
            .context("a connection to the drained task")?;
        cluster.restart(2)?;
        leads_to(&[&bed.task, &spare])?;

        cluster.kill(2);
        leads_to(&[&spare])?;
        lab.host(1).overlay("container rm spare")?;
        leads_to(&[&bed.task]).context("the only task")?;
        cluster.restart(2)?;
        Ok([1, 2].map(|number| cluster.take(number)))
    });
}

/// Without the journal of endpoints, only the maps are left, which have no names.
#[test]
fn an_upgrade_stays_closed_and_serves_while_the_other_agent_is_down() {
    test(&released(), spec(), |lab| {
        let (mut cluster, bed) = Bed::start(lab)?;
        let host = lab.host(1);
        bed.while_denied_traffic_is_sent(|| {
            cluster.kill(2);
            cluster.kill(1);
            host.install(Path::new(BIN));
            let run_dir = Path::new("/run/overlay-dp").join(&host.instance);
            fs::remove_dir_all(run_dir.join("endpoints"))?;
            cluster.restart(1)?;
            bed.check_service()?;
            ensure!(!bed.good.reaches(&bed.vault), "its name can't be known");
            let differences = host.differences()?;
            let is_reported = matches!(&differences[..], [it] if it.contains("names are unknown"));
            ensure!(is_reported, "{differences:?}");

            cluster.restart(2)?;
            bed.good.wait_reaches(&bed.vault, SOON)?;
            bed.check_all()
        })?;
        Ok([1, 2].map(|number| cluster.take(number)))
    });
}

/// The release leaves the other hosts' endpoints, with their names.
#[test]
fn an_upgrade_keeps_the_names_while_the_other_agent_is_down() {
    test(&released(), spec(), |lab| {
        let (mut cluster, bed) = Bed::start(lab)?;
        bed.while_denied_traffic_is_sent(|| {
            cluster.kill(2);
            cluster.kill(1);
            lab.host(1).install(Path::new(BIN));
            cluster.restart(1)?;
            bed.check_service()?;
            ensure!(bed.good.reaches(&bed.vault), "its name is forgotten");
            cluster.restart(2)?;
            bed.check_all()
        })?;
        Ok([1, 2].map(|number| cluster.take(number)))
    });
}

struct Bed {
    db: Container,
    vault: Container,
    near: Container,
    bad: Container,
    good: Container,
    task: Container,
    outside: Outside,
    vip: IpAddr,
    published: SocketAddr,
}

impl Bed {
    fn start(lab: &Lab) -> Result<(Cluster<'_>, Bed)> {
        let cluster = Cluster::start(lab, 1, "--on-exit keep")?;
        let host = lab.host(1);
        host.overlay("network create net")?;
        let create = format!("service create web --network net --publish {PUBLISHED}:80");
        let service = host.overlay_json(&create)?;
        let attach = |host, number, name, options| {
            let options = format!("--network net {options}");
            Container::attach(lab.host(host), lab.c(number), name, &options)
        };
        let bed = Bed {
            db: attach(1, 1, "db", "")?,
            vault: attach(1, 2, "vault", "")?,
            near: attach(1, 3, "near", "")?,
            bad: attach(2, 4, "bad", "--service jobs")?,
            good: attach(2, 5, "good", "")?,
            task: attach(2, 6, "task", "--service web")?,
            outside: Outside::connect(lab)?,
            vip: service["vips"][0].as_str().context("no VIP")?.parse()?,
            published: (host.ip, PUBLISHED).into(),
        };
        Teller::serve(&bed.task.ns, 80, "task")?;
        for (from, to) in bed.denied() {
            from.wait_reaches(to, SOON)?;
        }
        for policy in [
            "not-bad --to container:db --from container:bad --action deny",
            "not-near --to container:db --from container:near --action deny",
            "no-bad --egress --from container:db --to container:bad --action deny",
            "only-good --to container:vault --from container:good",
        ] {
            host.overlay(&format!("policy add {policy} --network net"))?;
        }
        lab.verify_clean(SOON)?;
        bed.check_all()?;
        Ok((cluster, bed))
    }

    /// The senders and receivers that the policies keep apart.
    fn denied(&self) -> [(&Container, &Container); 4] {
        [
            (&self.bad, &self.db),
            (&self.near, &self.db),
            (&self.bad, &self.vault),
            (&self.db, &self.bad),
        ]
    }

    /// Runs `steps`, and fails if one denied datagram arrives meanwhile.
    fn while_denied_traffic_is_sent(&self, steps: impl FnOnce() -> Result<()>) -> Result<()> {
        let bind = |it: &Container, port| it.ns.within(|| Ok(UdpSocket::bind((it.ip, port))?));
        let mut flows = Vec::new();
        for ((from, to), port) in self.denied().into_iter().zip(TRAP..) {
            flows.push((bind(from, 0)?, bind(to, port)?, &from.name, &to.name));
        }
        let is_done = AtomicBool::new(false);
        let done = thread::scope(|scope| {
            scope.spawn(|| {
                while !is_done.load(Ordering::Relaxed) {
                    for (sender, trap, ..) in &flows {
                        // A neighbour may be unreachable for a while.
                        let _ = trap.local_addr().and_then(|to| sender.send_to(b"?", to));
                    }
                    sleep(PACE);
                }
            });
            let done = steps();
            is_done.store(true, Ordering::Relaxed);
            done
        });
        for (_, trap, from, to) in &flows {
            trap.set_nonblocking(true)?;
            ensure!(trap.recv(&mut [0]).is_err(), "{from} has reached {to}");
        }
        done
    }

    fn check_all(&self) -> Result<()> {
        self.check_service()?;
        for to in [&self.db, &self.vault] {
            ensure!(self.good.reaches(to), "good doesn't reach {}", to.name);
        }
        for container in [&self.task, &self.good] {
            let ips = self.resolve(&container.name)?;
            ensure!(ips == [container.ip], "{}: {ips:?}", container.name);
        }
        Ok(())
    }

    fn check_service(&self) -> Result<()> {
        Told::connect(&self.near.ns, (self.vip, 80)).context("the VIP")?;
        Told::connect(&self.outside.ns, self.published).context("the published port")?;
        for (name, ip) in [("web", self.vip), ("tasks.web", self.task.ip)] {
            let ips = self.resolve(name)?;
            ensure!(ips == [ip], "{name}: {ips:?}");
        }
        Ok(())
    }

    fn resolve(&self, name: &str) -> Result<Vec<IpAddr>> {
        let dig = format!("dig @10.0.0.1 +short +time=2 +tries=3 {name}.net");
        let lines = self.near.ns.run(&dig)?;
        Ok(lines.lines().filter_map(|it| it.parse().ok()).collect())
    }
}
