//! The events. Each ends with what the operator has to do, which is mostly nothing.

use std::time::Duration;

use anyhow::{Result, ensure};
use rand::RngExt as _;

use super::{Chaos, HOSTS};
use crate::docker::swarm::bed::wait_slowly;
use crate::docker::swarm::services::balances_at;

type Event = fn(&mut Chaos) -> Result<()>;

pub const ALL: [(&str, Event); 12] = [
    ("all containers are removed", remove_containers),
    ("an agent hangs", hang),
    (
        "an agent is stopped on purpose, and pruned",
        stop_on_purpose,
    ),
    ("our service is removed", remove_service),
    ("a worker gets another address", change_address),
    ("an upgrade while nodes are away", upgrade),
    ("a manager joins drained", join_drained),
    ("a worker is cloned", clone_worker),
    ("a new node can't serve", join_unfit),
    ("an agent's state is damaged", damage_state),
    ("two of three managers are lost", lose_quorum),
    ("Swarm is restored on a new machine", restore),
];

fn remove_containers(chaos: &mut Chaos) -> Result<()> {
    let docker = chaos.bed.docker(chaos.rng.random_range(1..=3));
    // Swarm removes some of them at the same time.
    docker
        .docker_any(&format!("rm -f {}", docker.docker("ps -aq")?))
        .map(drop)
}

fn hang(chaos: &mut Chaos) -> Result<()> {
    let host = chaos.rng.random_range(1..=3);
    let (docker, task) = (chaos.bed.docker(host), chaos.bed.task(host, "web")?);
    let process = docker.inspect("overlay-dp", ".State.Pid")?;
    docker.docker("kill -s STOP overlay-dp")?;
    docker.docker(&format!("kill {task}"))?;
    wait_slowly("the agent is restarted", || {
        Ok(docker.inspect("overlay-dp", ".State.Pid")? != process)
    })
}

fn stop_on_purpose(chaos: &mut Chaos) -> Result<()> {
    let host = chaos.rng.random_range(2..=3);
    let (docker, name) = (chaos.bed.docker(host), chaos.name(host));
    chaos.manage(&format!(
        "node update --label-add overlay-dp=unmanaged {name}"
    ))?;
    wait_slowly("our task has stopped", || {
        Ok(chaos.bed.tasks(host, "overlay-dp")?.is_empty())
    })?;
    docker.docker("stop overlay-dp")?;
    let finding = chaos.finding(&[&name, "--label-rm"])?;
    std::thread::sleep(Duration::from_secs(10));
    ensure!(docker.inspect("overlay-dp", ".State.Status")? == "exited");
    // The other hosts drain its task, and it keeps using all.
    chaos.check_ports(&Vec::from_iter(
        HOSTS.into_iter().filter(|other| *other != host),
    ))?;
    let port = (chaos.addresses[host - 1], 8080).into();
    balances_at(&chaos.bed.outside.ns, port, HOSTS.len())?;
    docker.docker("system prune -af")?;
    chaos.apply_remedy(1, &finding)
}

fn remove_service(chaos: &mut Chaos) -> Result<()> {
    chaos.manage("service rm overlay-dp")?;
    let finding = chaos.finding(&["service 'overlay-dp' is gone"])?;
    chaos.check_ports(&HOSTS)?;
    chaos.apply_remedy(1, &finding)
}

fn change_address(chaos: &mut Chaos) -> Result<()> {
    chaos.power_off(3)?;
    chaos.addresses[2] = (chaos.addresses[2].to_bits() ^ 0x40).into();
    chaos.boot(3)
}

/// host2 is a drained manager, and host3 is down or drained.
fn upgrade(chaos: &mut Chaos) -> Result<()> {
    let ([second, third], is_down) = ([2, 3].map(|host| chaos.name(host)), chaos.rng.random());
    chaos.manage(&format!(
        "node update --role manager --availability drain {second}"
    ))?;
    chaos.wait_for_managers(2)?;
    if is_down {
        chaos.power_off(3)?;
        chaos.wait_for_node(3, "down")?;
    } else {
        chaos.manage(&format!("node update --availability drain {third}"))?;
    }
    chaos.images.reverse();
    chaos.install()?;
    let docker = chaos.bed.docker(2);
    ensure!(docker.inspect("overlay-dp", ".Image")? == docker.inspect(&chaos.images[0], ".Id")?);
    if is_down {
        chaos.boot(3)?;
    }
    chaos.manage(&format!("node update --availability active {third}"))?;
    chaos
        .manage(&format!(
            "node update --role worker --availability active {second}"
        ))
        .map(drop)
}

fn join_drained(chaos: &mut Chaos) -> Result<()> {
    chaos.wipe(2)?;
    chaos.remove_node(2)?;
    chaos.add_node(2, "manager --availability drain")?;
    let name = chaos.name(2);
    chaos.apply_remedy(
        2,
        &chaos.finding(&[&format!("manager '{name}' has no agent")])?,
    )?;
    chaos.wait_for_managers(2)?;
    chaos
        .manage(&format!(
            "node update --role worker --availability active {name}"
        ))
        .map(drop)
}

/// Docker's own files have absolute paths, so only the agent's state is copied.
fn clone_worker(chaos: &mut Chaos) -> Result<()> {
    chaos.power_off(3)?;
    chaos.remove_node(3)?;
    let (ns, [original, copy]) = (
        &chaos.bed.lab.host(3).ns,
        [2, 3].map(|host| chaos.path(host, "var-lib")),
    );
    chaos.bed.docker(2).docker("pause overlay-dp")?;
    ns.run(&format!("rm -r {copy}"))?;
    ns.run(&format!("cp -a {original} {copy}"))?;
    chaos.bed.docker(2).docker("unpause overlay-dp")?;
    let of_original = |chaos: &Chaos| {
        anyhow::Ok((
            chaos.bed.task(2, "web")?,
            chaos.bed.docker(2).inspect("overlay-dp", ".State.Pid")?,
        ))
    };
    let before = of_original(chaos)?;
    chaos.add_node(3, "worker")?;
    chaos.check_ports(&HOSTS)?;
    ensure!(of_original(chaos)? == before);
    Ok(())
}

/// Its data port is taken at first, and then closed.
fn join_unfit(chaos: &mut Chaos) -> Result<()> {
    chaos.wipe(3)?;
    chaos.remove_node(3)?;
    let (lab, rule) = (
        chaos.bed.lab,
        format!(
            "FORWARD -d {} -p udp --dport 4790 -j DROP",
            chaos.addresses[2]
        ),
    );
    lab.router().run(&format!("iptables -I {rule}"))?;
    lab.host(3)
        .ns
        .run("ip link add other up type vxlan id 9 dstport 4790")?;
    chaos.add_node(3, "worker")?;
    chaos.finding(&[&chaos.name(3), "has no agent", "4790"])?;
    lab.host(3).ns.run("ip link del other")?;
    chaos.finding(&[&chaos.name(3), "no other host reaches"])?;
    ensure!(chaos.bed.tasks(3, "web")?.is_empty());
    chaos.check_ports(&[1, 2])?;
    lab.router().run(&format!("iptables -D {rule}")).map(drop)
}

fn damage_state(chaos: &mut Chaos) -> Result<()> {
    std::fs::write(chaos.path(2, "var-lib/overlay-dp/default/uplink.json"), "{")?;
    chaos.bed.docker(2).docker("restart overlay-dp")?;
    let finding = chaos.finding(&[&chaos.name(2), "is damaged"])?;
    ensure!(
        chaos.apply_remedy(1, &finding).is_err(),
        "the remedy has reset another node"
    );
    chaos.apply_remedy(2, &finding)
}

fn lose_quorum(chaos: &mut Chaos) -> Result<()> {
    chaos.manage(&format!("node promote {} {}", chaos.name(2), chaos.name(3)))?;
    chaos.wait_for_managers(3)?;
    [2, 3].into_iter().try_for_each(|host| chaos.wipe(host))?;
    chaos.manage(&format!(
        "swarm init --force-new-cluster --advertise-addr {}",
        chaos.addresses[0]
    ))?;
    // Silent agents on nodes that still exist are no cause.
    wait_slowly("the agent waits", || {
        Ok(chaos
            .overlay(1, "status")?
            .contains("remove the nodes that are lost"))
    })?;
    [2, 3]
        .into_iter()
        .try_for_each(|host| chaos.remove_node(host))?;
    [2, 3]
        .into_iter()
        .try_for_each(|host| chaos.add_node(host, "worker"))
}

fn restore(chaos: &mut Chaos) -> Result<()> {
    chaos.wipe(1)?;
    chaos.boot(1)?;
    HOSTS
        .into_iter()
        .try_for_each(|host| chaos.wait_for_node(host, "ready"))?;
    chaos.install()?;
    // This leader doesn't know the addresses of the tasks that have survived, and assigns some of them again.
    chaos.check()?;
    chaos
        .manage("service update -q --no-resolve-image --force db")
        .map(drop)
}
