//! Today's Docker, as it is installed: from version 28 on it asks the host's resolvers from the host's
//! namespace, and makes a container's namespace before it asks for its network.

use anyhow::{Context as _, Result, ensure};
use overlay_lab::{
    Dockerd, IMAGE, NameServer, Outside, ServiceManager, Teller, resolves_throughout, wait_until,
};

use super::bed::{SOON, args, pings, with_todays_dockers};

#[test]
fn names_of_all_networks() {
    // One host's resolver is on its own loopback.
    with_todays_dockers(["172.31.1.1", "127.0.0.53"], |lab, bed| {
        let [one, two] = &bed.dockers;
        let host = lab.host(1);
        for network in ["uber-net", "blue", "dark --internal", "night --internal"] {
            let name = network.split(' ').next().context("a name")?;
            host.overlay(&format!("network create {network}"))?;
            host.overlay(&format!("docker create {name} --everywhere"))?;
            one.run(&format!("on-{name}"), &format!("--network {name}"))?;
        }
        // At once: nothing is tried a second time.
        let first = format!("run --rm --network uber-net {IMAGE} ping -c 1 -W 2 on-uber-net");
        two.docker(&first)?;
        two.docker("network create own")?;
        two.run("beside", "--network own")?;
        for networks in [["uber-net", "own", "blue"], ["own", "blue", "uber-net"]] {
            let [first, second, third] = networks;
            let made = format!("create --name many --network {first} {IMAGE} /busybox sleep 600");
            two.docker(&made)?;
            for network in [second, third] {
                two.docker(&format!("network connect {network} many"))?;
            }
            two.docker("start many")?;
            for name in ["on-uber-net", "on-blue", "on-blue.blue", "beside"] {
                two.docker(&format!("exec many ping -c 1 -W 2 {name}"))
                    .with_context(|| format!("{networks:?}"))?;
            }
            two.docker("rm -f many")?;
        }
        // Without a way out, on one such network and on two.
        two.run("inside", "--network dark")?;
        two.docker("exec inside ping -c 1 -W 2 on-dark")?;
        two.docker("network connect night inside")?;
        pings(two, "inside", "on-night")?;
        pings(two, "inside", "on-dark")?;

        let outside = Outside::connect(lab)?;
        Teller::serve(&outside.ns, 7000, "outside")?;
        super::bridge::ports_that_docker_chooses(lab, one, &outside)?;
        super::bridge::egress_obeys_each_network(lab, one, &outside)?;
        super::dns::queries_reach_their_server(lab, &bed.dockers, &outside)?;

        super::labels::labels_apply_from_the_first_packet(&bed.dockers)?;
        outside_names_come_from_docker(lab, two)?;
        the_agent_is_away(lab, &mut bed.agents, two)?;
        a_planned_restart(lab, &mut bed.agents, two)?;
        users_rules_come_first(two)
    });
}

/// Large answers arrive whole, and queries that the host's resolver ignores hold up no others.
fn outside_names_come_from_docker(lab: &overlay_lab::Lab, docker: &Dockerd) -> Result<()> {
    let resolver = NameServer::start(&docker.host().ns, "127.0.0.53")?;
    docker.run("asking", "--network blue")?;
    let (ns, _) = docker.adopt(lab, "asking", "blue")?;
    let dig = |query: &str| ns.run(&format!("dig @127.0.0.11 +short +tries=1 {query}"));
    let texts = dig("example.test TXT")?.lines().count();
    ensure!(texts == NameServer::TEXTS, "{texts} records");
    resolver.leave_unanswered(&ns, "127.0.0.11", 1024)?;
    for query in ["on-blue", "+tcp on-blue"] {
        let answer = dig(query)?;
        ensure!(answer.starts_with("10."), "{query}: {answer}");
    }
    Ok(())
}

/// Docker answers for itself then, and the next agent for the others again.
fn the_agent_is_away(
    lab: &overlay_lab::Lab,
    agents: &mut Vec<overlay_lab::AgentProc>,
    docker: &Dockerd,
) -> Result<()> {
    docker.run("here", "--network uber-net")?;
    docker.docker("network connect own here")?;
    pings(docker, "here", "on-uber-net")?;
    agents.remove(1).kill();
    docker.docker("exec here ping -c 1 -W 2 beside")?;
    agents.push(lab.start_agent(2, &args(lab, 2))?);
    pings(docker, "here", "on-uber-net")?;
    docker.docker("exec here ping -c 1 -W 2 beside").map(drop)
}

/// The service manager keeps the sockets, so Docker's resolver never denies another host's name.
fn a_planned_restart(
    lab: &overlay_lab::Lab,
    agents: &mut Vec<overlay_lab::AgentProc>,
    docker: &Dockerd,
) -> Result<()> {
    let manager = ServiceManager::new(lab)?;
    let keeping = format!("{} --on-exit keep", args(lab, 2));
    agents.remove(1).kill();
    let mut agent = manager.start_agent(lab, (2, &keeping), 0)?;
    docker.docker("rm -f inside asking")?;
    pings(docker, "here", "on-uber-net")?;
    let (ns, _) = docker.adopt(lab, "here", "own")?;
    let names = ["on-uber-net", "beside"];
    (agent, _) = resolves_throughout((&ns, "127.0.0.11"), &names, || {
        for _ in 0..2 {
            agent.stop()?;
            agent = manager.start_agent(lab, (2, &keeping), 2)?;
            pings(docker, "here", "on-uber-net")?;
        }
        Ok(agent)
    })?;
    ensure!(manager.stored() == 0);
    // Without a restart, the manager closes them.
    agent.stop()?;
    drop(manager);
    docker.docker("exec here ping -c 1 -W 2 beside")?;
    agents.push(lab.start_agent(2, &args(lab, 2))?);
    Ok(())
}

/// What a user forbids in DOCKER-USER is not let through by us.
fn users_rules_come_first(docker: &Dockerd) -> Result<()> {
    let host = docker.host();
    let order = || -> Result<Vec<String>> {
        let rules = host.ns.run("iptables -S FORWARD")?;
        let rules = rules.lines().filter_map(|rule| {
            let known = ["DOCKER-USER", "ovr-"].into_iter();
            known
                .into_iter()
                .find(|word| rule.contains(word))
                .map(str::to_owned)
        });
        Ok(rules.collect())
    };
    wait_until("users' rules come first", SOON, || {
        order().is_ok_and(|order| order == ["DOCKER-USER", "ovr-", "ovr-"])
    })
    .with_context(|| format!("{:?}", order()))?;
    ensure!(order()?.len() == 3);
    Ok(())
}
