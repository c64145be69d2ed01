//! Swarm's services on networks of the cluster, with `-d overlay-dp:swarm`.

mod availability;
mod bed;
mod chaos;
mod cloud;
mod diagnosis;
mod emergency;
mod generated;
mod ingress;
mod install;
mod ipv6_option;
mod lifetime;
mod lookups;
mod migration;
mod names;
mod parity;
mod plain_migration;
mod production;
mod programs;
mod quick_start;
mod reachability;
mod reference;
mod release;
mod services;
mod single_replica;
mod stack;

use anyhow::{Context as _, Result, ensure};
use overlay_lab::{Debian, Host, IMAGE};

use crate::BIN;
use crate::docker::bed::pings;
use bed::{Bed, DRIVER, EVENTUALLY, SERVER, wait_slowly, with_hosts};
use services::{balances, balances_at, ipv6, policies, rolling_update, tutorial};

/// With this machine's Docker, and a cluster that was there first.
#[test]
fn the_swarm_tutorial() {
    with_hosts(BIN, 2, None, |bed| {
        bed.start_agents()?;
        swarm_comes_second(bed)?;
        tutorial(bed)?;
        rolling_update(bed)?;
        policies(bed)?;
        release::broken_agents_give_up_their_ports(bed)?;
        bed.outside.with_ipv6(bed.lab)?;
        ipv6_option::only_published_ports_change(bed)?;
        stack::policies_are_adopted(bed)?;
        stack::peers::a_stack_is_admitted_as_a_whole(bed)?;
        a_small_network(bed)?;
        parity::a_hung_daemon(bed)?;
        parity::a_network_with_options_is_replaced(bed)?;
        conflicts_are_reported(bed)?;
        detach_removes_the_plugin(bed)
    });
}

/// With today's Docker, and a swarm of three managers that was there first.
#[test]
fn the_swarm_tutorial_with_todays_docker() {
    let debian = Debian::with_engines().expect("another Debian's programs");
    with_hosts(BIN, 3, Some(&debian), |bed| {
        bed.init_swarm("")?;
        bed.join_swarm("manager")?;
        let command = bed.start_agents()?;
        ensure!(
            command.ends_with("--data-port 4790 --gossip-port 7947"),
            "{command}"
        );
        bed.wait_for_driver()?;
        availability::managers_follow_swarm(bed)?;
        tutorial(bed)?;
        rolling_update(bed)?;
        names::answers_are_dockers(bed)?;
        ipv6(bed)?;
        ipv6_option::only_published_ports_change(bed)?;
        stack::policies_are_adopted(bed)?;
        a_new_leader(bed)?;
        parity::a_plain_container_restarts(bed)?;
        nodes_leave(bed)
    });
}

fn reports(host: &Host, words: &[&str]) -> Result<()> {
    wait_slowly(&format!("status and verify say {words:?}"), || {
        let shown = [host.overlay("status")?, host.overlay_any("verify")?.stdout];
        Ok(shown
            .iter()
            .all(|it| words.iter().all(|word| it.contains(word))))
    })
}

fn networks(host: &Host) -> Result<Vec<String>> {
    let all = host.overlay_json("network ls")?;
    let all = all.as_array().context("no list")?.iter();
    Ok(all
        .filter_map(|it| Some(it["name"].as_str()?.to_owned()))
        .collect())
}

/// The agents have Swarm's ports. The remedy that they give works.
fn swarm_comes_second(bed: &mut Bed) -> Result<()> {
    bed.init_swarm("")?;
    reports(
        bed.lab.host(1),
        &["--gossip-port 7947", "--data-path-port 4790"],
    )?;
    for number in [1, 2] {
        bed.kill_agent(number);
        bed.start_agent(number, "--gossip-port 7947")?;
    }
    bed.docker(1).docker("swarm leave --force")?;
    bed.init_swarm("--data-path-port 4790")?;
    bed.join_swarm("worker")?;
    bed.wait_for_driver()?;
    let bare = bed
        .docker(1)
        .docker_any("network create -d overlay-dp bare")?;
    ensure!(
        bare.stderr
            .contains(&format!("docker network create -d {DRIVER}")),
        "{bare:?}"
    );
    Ok(())
}

/// All addresses but the gateway's and the VIP go to tasks, whose names are longer than ours may be.
fn a_small_network(bed: &Bed) -> Result<()> {
    let (docker, host) = (bed.docker(1), bed.lab.host(1));
    let options = "--subnet 10.77.0.0/29 -o encrypted --internal";
    docker.docker(&format!("network create -d {DRIVER} {options} small"))?;
    let name = "long".repeat(15);
    bed.service(&name, "--network small --replicas 4", &[], SERVER)?;
    services::balances_to_others(&bed.enter(2, &name)?, bed.vip(1, &name)?, 3)?;
    let shown = &host.overlay_json("network inspect small")?[0];
    ensure!(
        shown["encrypted"] == true && shown["internal"] == true,
        "{shown}"
    );
    let routes = format!("exec {} /busybox ip route", bed.task(1, &name)?);
    ensure!(!docker.docker(&routes)?.contains("default"));
    let netns = bed.lab.add_container("stranger")?;
    let add = format!(
        "container add stranger --network small --netns {}",
        netns.name()
    );
    host.overlay_fails(&add, &["Swarm", "--attachable"])?;
    host.overlay_fails("service create other --network small", &["Swarm"])?;
    // As with `stack rm`, the network goes while its tasks are still stopping.
    bed.lab.verify_clean(EVENTUALLY)?;
    docker.docker(&format!("service rm {name}"))?;
    let (mut is_removed, mut found) = (false, Vec::new());
    wait_slowly("Swarm and the cluster remove it", || {
        is_removed = is_removed || docker.docker("network rm small").is_ok();
        let is_gone = networks(host)? == ["uber-net"];
        for host in bed.lab.hosts() {
            found.extend(host.differences()?);
        }
        Ok(is_gone)
    })?;
    ensure!(found.is_empty(), "while the tasks stop: {found:#?}");
    Ok(())
}

/// Swarm accepts these networks without a word.
fn conflicts_are_reported(bed: &Bed) -> Result<()> {
    let (docker, host) = (bed.docker(1), bed.lab.host(1));
    let shown = host.overlay("network create own")?;
    ensure!(
        shown.contains("10.16.0.0/24"),
        "it takes Swarm's next subnet: {shown}"
    );
    for (name, subnet) in [("on-ours", "10.16.0.0/25"), ("on-ingress", "10.0.0.0/25")] {
        docker.docker(&format!(
            "network create -d {DRIVER} --subnet {subnet} {name}"
        ))?;
    }
    reports(
        host,
        &[
            "'on-ours'",
            "network 'own'",
            "'on-ingress'",
            "ingress has 10.0.0.0/24",
        ],
    )?;
    docker.docker("network rm on-ingress")?;
    host.overlay("network rm own")?;
    wait_slowly("the network is created", || {
        Ok(networks(host)? == ["on-ours", "uber-net"])
    })
}

fn detach_removes_the_plugin(bed: &mut Bed) -> Result<()> {
    let plugins = |bed: &Bed, number| bed.docker(number).docker("plugin ls --format {{.Enabled}}");
    bed.docker(2)
        .docker(&format!("plugin disable -f {DRIVER}"))?;
    wait_slowly("it is enabled again", || Ok(plugins(bed, 2)? == "true"))?;
    bed.lab
        .host(2)
        .overlay_fails("detach", &["tasks of Docker Swarm", "--force"])?;
    bed.docker(1).docker("service rm test web")?;
    wait_slowly("the tasks are gone", || {
        Ok(bed.docker(2).docker("ps -q -f is-task=true")?.is_empty())
    })?;
    bed.kill_agent(2);
    // With a dead agent, and with a running one.
    for (number, force) in [(2, ""), (1, "--force")] {
        let shown = bed.lab.host(number).overlay(&format!("detach {force}"))?;
        ensure!(
            shown.contains(DRIVER) && plugins(bed, number)?.is_empty(),
            "{shown}"
        );
    }
    bed.agents[0].take().context("no agent")?.ended()?;
    bed.lab.ends_without_agents();
    Ok(())
}

/// The leader's Docker restarts while no agent runs anywhere. Then the agents start without their
/// earlier options.
fn a_new_leader(bed: &mut Bed) -> Result<()> {
    let (client, vip) = (bed.enter(2, "test")?, bed.vip(2, "web")?);
    (1..=3).for_each(|number| bed.kill_agent(number));
    bed.dockers[0].stop();
    let leader = "node ls --format {{.ManagerStatus}}";
    wait_slowly("another node leads", || {
        let shown = bed.docker(2).docker(leader)?;
        Ok(shown.contains("Leader") && shown.contains("Unreachable"))
    })?;
    bed.dockers[0] = bed.start_docker(1)?;
    bed.dockers[0].wait()?;
    for number in 1..=3 {
        bed.start_agent(number, "")?;
    }
    balances(&client, vip, 2)?;
    let published = (bed.lab.host(1).ip, 8082).into();
    balances_at(&bed.outside.ns, published, 2)?;
    // The new leader knows which addresses are taken.
    bed.docker(2).docker("service scale -d web=4")?;
    balances(&client, vip, 4)?;
    balances_at(&bed.outside.ns, published, 4)?;
    pings(bed.docker(1), &bed.task(1, "test")?, &bed.task(3, "test")?)
}

/// A drained node, nodes that leave, and at last the end of the swarm leave nothing behind.
fn nodes_leave(bed: &Bed) -> Result<()> {
    let (client, vip) = (bed.enter(1, "test")?, bed.vip(1, "web")?);
    let (docker, host) = (bed.docker(1), bed.lab.host(1));
    let node = |number| bed.lab.host(number).ns.name();
    let ports = |number| {
        anyhow::Ok(
            bed.lab
                .host(number)
                .ns
                .run("ip -br link")?
                .lines()
                .filter(|it| it.starts_with("ovp-"))
                .count(),
        )
    };
    docker.docker(&format!("node update --availability drain {}", node(3)))?;
    wait_slowly("the drained node only has its router's port", || {
        Ok(ports(3)? == 1 && bed.lab.host(3).overlay_json("status")?["ports"] == 0)
    })?;
    balances(&client, vip, 4)?;
    balances_at(&bed.outside.ns, (bed.lab.host(3).ip, 8082).into(), 4)?;
    let run = format!("run --rm --network uber-net {IMAGE} /busybox wget -qO- web/passwd");
    ensure!(bed.docker(2).docker(&run)?.starts_with("root:"));
    for number in [3, 2] {
        docker.docker(&format!("node demote {}", node(number)))?;
        let leave = || bed.docker(number).docker("swarm leave").map(|_| true);
        wait_slowly("the node leaves", leave)?;
    }
    docker.docker("swarm leave --force")?;
    for number in 1..=3 {
        wait_slowly("nothing is left of the swarm", || {
            let plugins = bed.docker(number).docker("plugin ls -q")?;
            Ok(ports(number)? == 0 && plugins.is_empty() && networks(host)?.is_empty())
        })?;
    }
    Ok(())
}
