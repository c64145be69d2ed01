//! What the agent answers without Docker's resolver, and what that answers without the agent.
//!
//! ```text
//!   the host's resolver ── router ── host1 ── net: client, web (alias api)
//! ```

use std::net::UdpSocket;
use std::thread::sleep;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use overlay_common::resolver::STALL;
use overlay_lab::{NameServer, Ns};

use super::bed::{Bed, DRIVER, RESOLVER, SERVER, wait_slowly, with_hosts};
use crate::BIN;

const OUTSIDE: &str = "www.example.test";

#[test]
fn the_agent_and_docker_stand_in_for_each_other() {
    with_hosts(BIN, 1, None, |bed| {
        let _resolver = NameServer::start(bed.lab.router(), RESOLVER)?;
        bed.start_swarm_with_driver("")?;
        bed.docker(1)
            .docker(&format!("network create -d {DRIVER} net"))?;
        bed.service("web", "--network name=net,alias=api", &[], SERVER)?;
        bed.service("client", "--network net", &[], SERVER)?;
        let (client, vip) = (bed.enter(1, "client")?, bed.vip(1, "web")?.to_string());
        wait_slowly("both tasks are ready", || {
            Ok(look_up(bed, &client, "web")?.0 == vip && look_up(bed, &client, "client")?.1 == 0)
        })?;
        ensure!(
            look_up(bed, &client, "api.net")? == (vip, 0),
            "the first lookup was forwarded"
        );

        let outside = NameServer::ADDRESS.to_string();
        ensure!(look_up(bed, &client, OUTSIDE)? == (outside.clone(), 1));
        wait_slowly("the response is repeated", || {
            Ok(look_up(bed, &client, OUTSIDE)? == (outside.clone(), 0))
        })?;
        an_alias_on_another_drivers_network_takes_an_outside_name(bed)?;
        docker_soon_answers_for_a_frozen_agent(bed, &client)?;

        // The earlier response must not get around a policy.
        let host = bed.lab.host(1);
        host.overlay("policy add only --network net --egress --from service:client --to dns:other.example.test")?;
        wait_slowly("the name is refused", || {
            Ok(look_up(bed, &client, OUTSIDE)?.0.is_empty())
        })?;
        host.overlay(&format!(
            "policy add www --network net --egress --from service:client --to dns:{OUTSIDE}"
        ))?;
        wait_slowly("the name is allowed", || {
            Ok(look_up(bed, &client, OUTSIDE)?.0 == outside)
        })?;
        ensure!(
            look_up(bed, &client, OUTSIDE)? == (outside, 1),
            "a policy's name was repeated"
        );
        Ok(())
    });
}

/// Returns a name's address, and how many queries the agent has passed on for it.
fn look_up(bed: &Bed, client: &Ns, name: &str) -> Result<(String, u64)> {
    let forwarded = || {
        let names = bed.lab.host(1).overlay_json("status")?["names"].take();
        names["forwarded"].as_u64().context("no counter")
    };
    let before = forwarded()?;
    let shown = client.run(&format!("dig @127.0.0.11 +short +nocookie +tries=1 {name}"))?;
    Ok((shown.trim().to_owned(), forwarded()? - before))
}

fn an_alias_on_another_drivers_network_takes_an_outside_name(bed: &Bed) -> Result<()> {
    let docker = bed.docker(1);
    docker.docker("network create -d overlay --attachable other")?;
    bed.service("mixed", "--network net --network other", &[], SERVER)?;
    let (client, outside) = (bed.enter(1, "mixed")?, NameServer::ADDRESS.to_string());
    wait_slowly("the outside name resolves", || {
        Ok(look_up(bed, &client, OUTSIDE)?.0 == outside)
    })?;
    docker.run("www", &format!("--network other --network-alias {OUTSIDE}"))?;
    let address = look_up(bed, &client, OUTSIDE)?.0;
    ensure!(address.starts_with("10."), "the alias is '{address}'");
    Ok(())
}

/// The first query that the agent leaves unread is the only one, long before its heartbeat expires.
fn docker_soon_answers_for_a_frozen_agent(bed: &Bed, client: &Ns) -> Result<()> {
    let host = bed.lab.host(1);
    let pid = &host.overlay_json("status")?["pid"];
    let socket = client.within(|| Ok(UdpSocket::bind("0.0.0.0:0")?))?;
    socket.set_read_timeout(Some(Duration::from_secs(10)))?;
    host.ns.run(&format!("kill -STOP {pid}"))?;
    let second_response = || {
        for _ in 0..2 {
            sleep(2 * STALL);
            socket.send_to(&NameServer::query("web"), "127.0.0.11:53")?;
        }
        socket
            .recv(&mut [0; 512])
            .context("Docker has not answered")
    };
    let answered = second_response();
    host.ns.run(&format!("kill -CONT {pid}"))?;
    answered.map(drop)
}
