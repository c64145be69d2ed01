//! A migration keeps the verdicts of the real ufw, and each task's data.
//!
//! ```text
//!   outside ── router ─┬─ host1: the manager, with `db` and `web`
//!                      └─ host2: a worker, with ufw
//! ```

use anyhow::{Context as _, Result, ensure};
use overlay_lab::{Background, Debian, Dockerd, Done};
use serde_json::Value;

use super::bed::{Bed, DRIVER, EVENTUALLY, SERVER, wait_slowly, with_hosts};
use crate::BIN;
use crate::docker::bed::pings;
use crate::docker::bridge::connects;

/// The usual way to put containers behind ufw: only private clients pass without a rule of `ufw route`.
const DOCKER_USER: &str = "private=10.0.0.0/8,172.16.0.0/12,192.168.0.0/16
iptables -I DOCKER-USER -d $private -m conntrack --ctstate NEW -j DROP
iptables -I DOCKER-USER -s $private -j RETURN
iptables -I DOCKER-USER -j ufw-user-forward";

#[test]
fn only_the_driver_changes() {
    let debian = Debian::with_engines().expect("another Debian's programs");
    with_hosts(BIN, 2, Some(&debian), |bed| {
        bed.start_swarm_with_driver("")?;
        deploy(bed)?;
        let before = specs(bed, ".Spec")?;
        let is_unchanged = |driver| {
            ensure!(bed.docker(1).inspect("shop", ".Driver")? == driver);
            for part in [".Spec", ".PreviousSpec"] {
                ensure!(
                    specs(bed, part)? == before,
                    "{before:?}\n{:?}",
                    specs(bed, part)
                );
            }
            bed.docker(1).docker(&format!(
                "exec {} /busybox ls /data/orders",
                bed.task(1, "db")?
            ))
        };
        other_rules_are_compared(bed)?;
        let remedy = ufw_would_open_a_port(bed)?;
        an_interrupted_pause_resumes(bed)?;
        is_unchanged(DRIVER)?;
        the_prediction_was_right(bed, &remedy)?;
        replies_come_from_the_task(bed)?;
        migrate(bed, "--to overlay")?.ok()?;
        is_unchanged("overlay").map(drop)
    });
}

/// With this machine's Docker. The agent dies in the pause, so no task starts on the new network.
#[test]
fn a_failed_migration_leaves_the_services_running() {
    with_hosts(BIN, 1, None, |bed| {
        bed.init_swarm("")?;
        bed.start_agents()?;
        bed.wait_for_driver()?;
        bed.docker(1)
            .docker("network create -d overlay --attachable shop")?;
        let options = "--network shop --endpoint-mode dnsrr --update-monitor 1s --restart-delay 2s";
        // It takes ten seconds to stop.
        bed.service("db", options, &[], &format!("trap '' TERM; {SERVER}"))?;
        bed.task(1, "db")?;
        bed.docker(1)
            .run("proxy", "--network shop --network-alias front")?;
        let works = |bed: &Bed| {
            pings(bed.docker(1), "proxy", "db")?;
            pings(bed.docker(1), &bed.task(1, "db")?, "front")
        };
        let failing = start_migration(bed, "--pause")?;
        wait_slowly("it has begun", || {
            Ok(bed.docker(1).docker("network ls")?.contains("migration"))
        })?;
        bed.kill_agent(1);
        failing
            .finish(2 * EVENTUALLY)?
            .fails_with(&["no overlay-dp agent", "the services run on"])?;
        works(bed)?;

        bed.start_agent(1, "")?;
        migrate(bed, "")?.ok()?;
        ensure!(bed.docker(1).inspect("shop", ".Driver")? == DRIVER);
        bed.docker(1).docker("restart -t 0 proxy")?;
        works(bed)?;
        bed.lab.verify_clean(EVENTUALLY)
    });
}

/// With this machine's Docker, and without an image. So the migration can't look at the worker, and has it delete
/// a copy of the old network in any case. A copy that stays would keep the task from starting.
#[test]
fn a_worker_keeps_no_copy_of_the_old_network() {
    with_hosts(BIN, 2, None, |bed| {
        bed.start_swarm_with_driver("")?;
        let old = bed
            .docker(1)
            .docker(&format!("network create -d {DRIVER} shop"))?;
        let options = "--network shop --constraint node.role==worker --update-monitor 1s";
        bed.service("web", options, &[], SERVER)?;
        bed.task(2, "web")?;
        migrate(bed, "--pause --to overlay")?.ok()?;
        bed.task(2, "web")?;
        wait_slowly("the worker only has the new network", || {
            let listed = bed.docker(2).docker("network ls --no-trunc")?;
            ensure!(
                !listed.contains(&old) && !listed.contains("migration"),
                "{listed}"
            );
            Ok(true)
        })
    });
}

/// `web` exits if it starts without `db`. Swarm would put the next task of `db` on the empty host2, until it gets the
/// pin that the command prints.
fn deploy(bed: &Bed) -> Result<()> {
    let (docker, options) = (bed.docker(1), "--network shop --update-monitor 1s");
    docker.docker("network create -d overlay shop")?;
    let on_manager = format!("{options} --constraint node.role==manager");
    bed.service(
        "db",
        &format!("{on_manager} --endpoint-mode dnsrr --mount src=data,dst=/data"),
        &[],
        SERVER,
    )?;
    docker.docker(&format!(
        "exec {} /busybox touch /data/orders",
        bed.task(1, "db")?
    ))?;
    docker.docker("service update -d --no-resolve-image --constraint-rm node.role==manager db")?;
    bed.service(
        "web",
        &format!("{on_manager} --mode global -p 80:80 -p 8081:80"),
        &[],
        &format!("ping -c1 -W1 db && {SERVER}"),
    )?;
    wait_slowly("web runs", || {
        Ok(docker.docker("service ls -f name=web")?.contains("1/1"))
    })?;
    let refusal = migrate(bed, "--pause --force")?;
    refusal.fails_with(&["this risk: --accept unpinned-data", "'db' has data on"])?;
    ensure!(!docker.docker("network ls")?.contains("migration"));
    let (_, remedy) = refusal
        .stderr
        .split_once("run 'docker ")
        .context("no command")?;
    let task = bed.task(1, "db")?;
    docker.docker(remedy.split('\'').next().unwrap_or_default())?;
    wait_slowly("nothing is in the way", || {
        migrate(bed, "--dry-run")?.ok().map(|_| true)
    })?;
    let plan = migrate(bed, "--dry-run")?.stderr;
    ensure!(bed.task(1, "db")? == task, "the pin has restarted it");
    for words in [
        "db stays on",
        "recommended: --pause",
        "swarm migrate --subnet",
        "subnet 10.255.255.0/24",
    ] {
        ensure!(plan.contains(words), "{words}: {plan}");
    }
    Ok(())
}

/// Each set of rules treats port 8081 differently on the two paths. A printed rule ends that.
fn other_rules_are_compared(bed: &Bed) -> Result<()> {
    let (unknown, port) = ("-m length --length 7", "-p tcp --dport 8081");
    on_worker(bed, "iptables -N f2b-web")?;
    let mut untranslated = format!("iptables -t nat -I PREROUTING {port} -j RETURN");
    if bed.docker(2).release()? >= (29, 8) {
        // Otherwise docker-proxy serves these clients, and the port is open on both paths.
        untranslated += &format!("; iptables -I INPUT {port} -j DROP");
    }
    for (rules, has_remedy) in [
        (
            format!("iptables -I FORWARD {port} ! -s 192.0.2.1 -j DROP"),
            true,
        ),
        (format!("iptables-legacy -I FORWARD {port} -j DROP"), true),
        (untranslated, true),
        (
            format!(
                "iptables -I DOCKER-USER {port} -j DROP; iptables -I DOCKER-USER {unknown} -j DROP"
            ),
            true,
        ),
        (
            format!("iptables -I DOCKER-USER {port} {unknown} -j DROP"),
            false,
        ),
        (format!("iptables -I DOCKER-USER {port} -j f2b-web"), false),
    ] {
        on_worker(bed, &rules)?;
        let plan = migrate(bed, "--dry-run")?.stderr;
        let line = plan.lines().last().unwrap_or_default();
        ensure!(
            line.contains("this risk: --accept firewall") && line.contains("--ctorigdstport 8081"),
            "{rules}: {plan}"
        );
        let remedy = line
            .split_once("add to the firewall: ")
            .map_or("", |(_, rule)| rule);
        on_worker(bed, remedy)?;
        ensure!(
            migrate(bed, "--dry-run")?.ok().is_ok() == has_remedy,
            "{rules}: {plan}"
        );
        on_worker(bed, &format!("{rules}; {remedy}").replace(" -I ", " -D "))?;
    }
    Ok(())
}

/// Returns the printed rule, which it has applied.
fn ufw_would_open_a_port(bed: &Bed) -> Result<String> {
    let (copy, manager) = (
        bed.lab.dir().join("ufw").display().to_string(),
        bed.lab.host(1).ip,
    );
    // It gets a copy of its configuration, so that nothing is enabled on this machine.
    on_worker(
        bed,
        &format!(
            "cp -a /etc/ufw {copy}; unshare --mount sh -ec 'mount --bind {copy} /etc/ufw; mount -t tmpfs run /run
         ufw allow from {manager}; ufw route allow proto tcp to any port 80; ufw --force enable'\n{DOCKER_USER}"
        ),
    )?;
    let refused = migrate(bed, "--pause")?;
    let line = refused.stderr.lines().last().unwrap_or_default();
    ensure!(
        [
            "this risk: --accept firewall",
            "host2",
            "DOCKER-USER",
            "port 8081/tcp"
        ]
        .iter()
        .all(|words| line.contains(words)),
        "{refused:?}"
    );
    ensure!(!bed.docker(1).docker("network ls")?.contains("migration"));
    let (_, remedy) = line
        .split_once("add to the firewall: ")
        .context("no rule")?;
    on_worker(bed, remedy).map(|_| remedy.to_owned())
}

fn an_interrupted_pause_resumes(bed: &Bed) -> Result<()> {
    let first = start_migration(bed, "--pause --subnet 172.28.0.0/24")?;
    wait_slowly("the services stop", || Ok(bed.tasks(1, "db")?.is_empty()))?;
    drop(first);
    let resumed = migrate(bed, "")?;
    ensure!(
        resumed.stderr.contains("starting the services"),
        "{resumed:?}"
    );
    resumed.ok()?;
    ensure!(
        bed.docker(1)
            .docker("network inspect shop")?
            .contains("172.28.0.0/24")
    );
    Ok(())
}

fn the_prediction_was_right(bed: &Bed, remedy: &str) -> Result<()> {
    let has_warning = || {
        bed.lab
            .host(2)
            .overlay("status")
            .map(|shown| shown.contains("port 8081/tcp"))
    };
    wait_slowly("the site answers", || Ok(is_open(bed, 80)))?;
    ensure!(!is_open(bed, 8081) && !has_warning()?);
    on_worker(bed, &remedy.replace(" -I ", " -D "))?;
    wait_slowly("the admin page opens without the rule", || {
        Ok(is_open(bed, 8081) && has_warning()?)
    })?;
    bed.lab
        .host(1)
        .overlay_any("network update shop --ingress docker")?
        .fails_with(&["port 8081/tcp", "--force"])?;
    let refused = migrate(bed, "--to overlay")?;
    ensure!(refused.stderr.contains("to keep it open") && refused.ok().is_err());
    on_worker(bed, "iptables -F DOCKER-USER").map(drop)
}

fn replies_come_from_the_task(bed: &Bed) -> Result<()> {
    let (worker, client) = (bed.lab.host(2), bed.outside.ip);
    on_worker(
        bed,
        &format!(
            "iptables -A DOCKER-USER -s 172.28.0.0/24,{client} -j RETURN; iptables -A DOCKER-USER \
             -j DROP"
        ),
    )?;
    wait_slowly("the site answers", || Ok(is_open(bed, 80)))?;
    on_worker(bed, "iptables -D DOCKER-USER 1")?;
    ensure!(!is_open(bed, 80));
    for command in [
        "verify",
        &format!("trace {client} {} --proto tcp --port 80", worker.ip),
    ] {
        let shown = worker.overlay_any(command)?.stdout;
        ensure!(
            shown.contains("repl")
                && shown.contains("DOCKER-USER")
                && !shown.contains("accept ovr-+"),
            "{shown}"
        );
    }
    on_worker(bed, "iptables -F DOCKER-USER").map(drop)
}

/// A part of both services, without the network's id.
fn specs(bed: &Bed, part: &str) -> Result<Vec<Value>> {
    let shown = bed
        .docker(1)
        .docker(&format!("service inspect -f {{{{{part}|json}}}} db web"))?;
    let shown = shown.replace(&bed.docker(1).inspect("shop", ".Id")?, "shop");
    // Docker only fills in the defaults of the current spec.
    let kept = [
        "/Labels",
        "/Mode",
        "/TaskTemplate/Networks",
        "/TaskTemplate/Placement",
        "/UpdateConfig",
    ];
    shown
        .lines()
        .map(|line| {
            let spec: Value = serde_json::from_str(line)?;
            Ok(kept
                .iter()
                .map(|path| spec.pointer(path).cloned())
                .collect())
        })
        .collect()
}

fn is_open(bed: &Bed, port: u16) -> bool {
    connects(&bed.outside.ns, (bed.lab.host(2).ip, port).into())
}

fn on_worker(bed: &Bed, script: &str) -> Result<String> {
    Background::start(bed.lab.host(2).ns.cmd("sh", ["-ec", script]))?
        .finish(EVENTUALLY)?
        .ok()
}

fn start_migration(bed: &Bed, options: &str) -> Result<Background> {
    let socket = Dockerd::dir(bed.lab, 1).join("docker.sock");
    Background::start(bed.lab.host(1).overlay_cmd(&format!(
        "swarm --docker-socket {} migrate {options} shop",
        socket.display()
    )))
}

fn migrate(bed: &Bed, options: &str) -> Result<Done> {
    start_migration(bed, options)?.finish(EVENTUALLY)
}
