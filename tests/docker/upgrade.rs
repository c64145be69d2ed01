//! Docker's networks and containers outlive an upgrade from the release.

use std::net::IpAddr;
use std::path::Path;

use anyhow::{Result, ensure};
use overlay_lab::{Dockerd, IMAGE, released, wait_until};

use super::BIN;
use super::bed::{Bed, DRIVERS, SOON, args, ip, pings, with_dockers_of};

/// The labels by which Compose puts a container into the project `shop`.
const IN_SHOP: &str = "-l com.docker.compose.project=shop -l com.docker.compose.config-hash=1";

#[test]
fn containers_of_the_release_go_on() {
    let resolvers = ["172.31.1.1", "192.168.1.1"];
    with_dockers_of(&released(), None, resolvers, |lab, bed| {
        let Bed {
            dockers: [one, two],
            agents,
        } = bed;
        for docker in [&*one, &*two] {
            docker.docker(&format!(
                "network create {DRIVERS} --subnet 10.0.7.0/24 -o overlay-dp.network=uber-net \
                 -o overlay-dp.vni=5000 uber-net"
            ))?;
        }
        one.docker(&format!(
            "network create {DRIVERS} -o overlay-dp.network=common -o overlay-dp.everywhere=true \
             common"
        ))?;
        one.run("test.1", "--network uber-net --network-alias first")?;
        two.run(
            "test.2",
            &format!("--network uber-net --label overlay-dp.service=web {IN_SHOP}"),
        )?;
        all_by_name(one, two)?;
        let addresses = [
            ip(one, "test.1", "uber-net")?,
            ip(two, "test.2", "uber-net")?,
        ];

        for number in [1, 2] {
            let status = agents.remove(0).stop()?;
            ensure!(status.success(), "host{number}: {status}");
            lab.host(number).install(Path::new(BIN));
            agents.push(lab.start_agent(number, &args(lab, number))?);
            all_by_name(one, two)?;
            stacks_are_known(one, addresses[1])?;
            let docker = if number == 1 { &*one } else { &*two };
            // A restart may change it: a host returns its addresses when its last container stops.
            ensure!(addresses[number - 1] == ip(docker, &format!("test.{number}"), "uber-net")?);
            // What Docker asks now is about what it was told before.
            docker.docker(&format!("restart -t 0 test.{number}"))?;
            docker.run("new", "--network uber-net")?;
            docker.run("shared", "--network common")?;
            all_by_name(one, two)?;
            pings(docker, "new", "first")?;
            docker.docker("rm -f new shared")?;
        }
        one.docker("rm -f test.1")?;
        two.docker("rm -f test.2")?;
        for docker in [&*one, &*two] {
            docker.docker("network rm uber-net")?;
        }
        wait_until("it is gone", SOON, || {
            let networks = lab.host(1).overlay_json("network ls");
            networks.is_ok_and(|networks| !networks.to_string().contains("uber-net"))
        })
    });
}

/// A container in `shop` is admitted, because hosts of both releases tell its stack.
fn stacks_are_known(docker: &Dockerd, peer: IpAddr) -> Result<()> {
    for policy in ["--to stack:shop", "--to stack:other --action deny"] {
        let label = format!("overlay-dp.policy.p=--egress {policy}");
        let ping = [&label, IMAGE, "ping", "-c1", "-W1", &peer.to_string()];
        let run = docker.start_docker("run --rm --network uber-net -l", &ping)?;
        let done = run.finish(3 * SOON)?;
        ensure!(done.status.success(), "{policy}: {done:?}");
    }
    Ok(())
}

fn all_by_name(one: &Dockerd, two: &Dockerd) -> Result<()> {
    for name in ["test.2", "tasks.web"] {
        pings(one, "test.1", name)?;
    }
    for name in ["test.1", "first"] {
        pings(two, "test.2", name)?;
    }
    Ok(())
}
