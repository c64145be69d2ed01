//! What an operator has closed stays closed, on a service with two networks.
//!
//! ```text
//!   outside ── host1:8080 ── one, two ── web
//! ```

use anyhow::{Result, ensure};

use crate::BIN;
use crate::docker::bridge::connects;
use crate::docker::swarm::bed::{Bed, DRIVER, SERVER, wait_slowly, with_hosts};

const NETWORKS: [&str; 2] = ["one", "two"];

#[test]
fn a_published_port_obeys_each_network_and_their_successors() {
    with_hosts(BIN, 1, None, |bed| {
        bed.init_swarm("")?;
        bed.start_agents()?;
        bed.wait_for_driver()?;
        deploy(bed)?;
        wait_slowly("the port answers", || Ok(is_open(bed)))?;
        // Only one of them carries the port.
        for network in NETWORKS {
            the_network_decides(bed, network)?;
        }
        the_policies_outlive_the_networks(bed)?;
        remove(bed)
    });
}

fn deploy(bed: &Bed) -> Result<()> {
    for network in NETWORKS {
        let create = format!("network create -d {DRIVER} {network}");
        bed.docker(1).docker(&create)?;
    }
    let options = "--network one --network two -p 8080-8083:80-83";
    bed.service("web", options, &[], SERVER)?;
    bed.task(1, "web").map(drop)
}

fn remove(bed: &Bed) -> Result<()> {
    let docker = bed.docker(1);
    docker.docker("service rm web")?;
    wait_slowly("the task is gone", || {
        Ok(docker.docker("ps -q")?.is_empty())
    })?;
    docker.docker("network rm one two")?;
    wait_slowly("the networks are gone", || {
        Ok(bed.lab.host(1).overlay("network ls -q")?.is_empty())
    })
}

fn is_open(bed: &Bed) -> bool {
    connects(&bed.outside.ns, (bed.lab.host(1).ip, 8080).into())
}

fn the_network_decides(bed: &Bed, network: &str) -> Result<()> {
    let host = bed.lab.host(1);
    host.overlay(&format!("policy default {network} audit"))?;
    let suggested = "--from outside --to service:web --proto tcp --port 80-83 ";
    wait_slowly("the whole range is suggested", || {
        ensure!(is_open(bed));
        Ok(host
            .overlay(&format!("policy suggest {network}"))?
            .contains(suggested))
    })?;

    let allow = |name, from| {
        host.overlay(&format!(
            "policy add {name} --network {network} --to service:web --from {from} --port 80/tcp"
        ))
    };
    allow("office", "198.51.100.7".to_owned())?;
    ensure!(!is_open(bed), "{network} admits only the office");
    allow("client", bed.outside.ip.to_string())?;
    ensure!(is_open(bed), "{network} admits the client");
    host.overlay("verify")?;
    host.overlay("policy rm office client")?;
    host.overlay(&format!("policy default {network} allow"))?;
    ensure!(is_open(bed), "{network} is open again");
    Ok(())
}

fn the_policies_outlive_the_networks(bed: &Bed) -> Result<()> {
    let host = bed.lab.host(1);
    host.overlay("policy default one deny")?;
    host.overlay("policy add no --network two --from outside --action deny")?;
    remove(bed)?;
    let listed = host.overlay("policy ls")? + &host.overlay("policy default")?;
    ensure!(
        listed.contains("one (waiting)") && listed.contains("two (waiting)"),
        "{listed}"
    );

    for opening in ["policy default one allow", "policy rm no"] {
        deploy(bed)?;
        wait_slowly("the task is ready", || {
            Ok(host.overlay_json("service inspect web")?[0]["tasks"][0]["ready"] == true)
        })?;
        ensure!(!is_open(bed), "the port is open before '{opening}'");
        remove(bed)?;
        host.overlay(opening)?;
    }
    deploy(bed)?;
    wait_slowly("the port answers again", || Ok(is_open(bed)))
}
