//! `swarm`: published ports on two whole machines with IPVS, where Docker's routing mesh is live beside ours.
//!
//! ```text
//!   host1: manager ── router: the clients ── host2: the tasks of `web` and `mesh`
//! ```

mod encryption;
mod http;
mod install;
mod losses;
mod migrate;

use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};
use overlay_lab::wait_until;

use super::guest::Guest;
use super::steps::{FOUND, both, enable, join, no_warnings, step, wait};
use super::with_docker;
use crate::kernels::SERIES;
use crate::process::root;
use crate::{dist, ebpf};
use http::{Client, compare};

/// The nodes are in the subnets that Swarm gives to its first two networks.
const CLOUD_LANS: [&str; 2] = ["10.0.1", "10.0.2"];
/// The address of the clients.
const CLIENT: &str = "203.0.113.9";
/// The port of `web`, which is on our network.
const OURS: u16 = 8080;
/// The port of `mesh`, which is on a network with Docker's driver.
const DOCKERS: u16 = 8081;
/// The beginning of the addresses in Docker's ingress network.
const HIDDEN: &str = "10.0.0.";

/// Makes an image of the guest's own nginx, which responds with the client's address.
const MAKE_IMAGE: &str = r#"echo 'daemon off; pid /pid; events { worker_connections 4096; } http { access_log off;
keepalive_timeout 3600; keepalive_requests 1000000; server { listen 80; return 200 "$remote_addr\n"; } }' > /web.conf &&
tar -ch /web.conf /etc/passwd /etc/group /var/lib/nginx /var/log/nginx /bin/sh /usr/bin/busybox /usr/sbin/nginx \
$(ldd /usr/sbin/nginx | grep -o '/[^ ]*') | docker import -c 'CMD ["/usr/sbin/nginx", "-c", "/web.conf"]' - web"#;

/// The options of `swarm`.
#[derive(clap::Args)]
pub struct Options {
    /// Try 'swarm install' and a power cut instead
    #[arg(long)]
    install: bool,
    /// Compare encrypted networks with Docker's instead
    #[arg(long, conflicts_with = "install")]
    encryption: bool,
    /// The guests' kernel
    #[arg(long, default_value = "6.1", value_parser = SERIES)]
    kernel: String,
    /// With a build that is not optimized
    #[arg(long)]
    debug: bool,
}

/// Returns whether all steps have passed. `OVERLAY_DP_BIN` names an agent that is built already.
///
/// # Errors
/// Returns an error if something that they need is missing.
pub fn run(options: &Options) -> Result<bool> {
    let binary = match std::env::var_os("OVERLAY_DP_BIN") {
        Some(path) => PathBuf::from(path),
        None => {
            ebpf::build()?;
            dist::binary(dist::Build::for_test(options.debug))?
        }
    };
    with_docker(&binary, CLOUD_LANS, &options.kernel, |guests| {
        create_swarm(guests)?;
        if options.install {
            return install::check(guests, &binary);
        }
        install_agents(guests, &binary)?;
        if options.encryption {
            return encryption::compare(guests);
        }
        deploy(guests)?;
        migrate::check(guests)?;
        check(guests)
    })
}

fn create_swarm(guests: &[Guest; 2]) -> Result<()> {
    step("an image with nginx", || {
        both(guests, |guest| {
            wait(guest, "Docker answers", "docker version")?;
            guest.run(MAKE_IMAGE)
        })
    })?;
    let [manager, worker] = guests;
    let router = manager.router();
    router.run(&format!("ip addr add {CLIENT} dev lo"))?;
    for Guest { ip, name, .. } in guests {
        router.run(&format!("ip route add {ip} dev to-{name} src {CLIENT}"))?;
    }
    step("docker swarm init, and join", || {
        // An emulated node misses heartbeats under load.
        manager.run("docker swarm init --dispatcher-heartbeat 60s")?;
        let token = manager.run("docker swarm join-token -q worker")?;
        worker.run(&format!(
            "docker swarm join --token {} {}",
            token.trim(),
            manager.ip
        ))
    })
}

fn install_agents(guests: &[Guest; 2], binary: &Path) -> Result<()> {
    let [manager, _] = guests;
    step("the agents install the driver", || {
        both(guests, |guest| {
            guest.copy(binary, "/usr/bin/overlay-dp")?;
            guest.copy(
                &root().join("overlay-dp/dist/overlay-dp.service"),
                "/etc/systemd/system/overlay-dp.service",
            )?;
            guest.run("chmod +x /usr/bin/overlay-dp")
        })?;
        enable(manager)?;
        join(guests, "--data-port 4790 --gossip-port 7947")?;
        let nodes = "docker node inspect host1 host2 -f '{{.Description.Engine.Plugins}}'";
        wait(
            manager,
            "both nodes have it",
            &format!("{nodes} | grep -c overlay-dp:swarm | grep -x 2"),
        )
    })
}

fn deploy(guests: &[Guest; 2]) -> Result<()> {
    let [manager, _] = guests;
    step("two services", || {
        manager
            .run("docker network create -d overlay-dp:swarm -o overlay-dp.ingress=docker ours")?;
        manager.run("docker network create -d overlay dockers")?;
        for (name, network, port) in [("web", "ours", OURS), ("mesh", "dockers", DOCKERS)] {
            manager.run(&format!(
                "docker service create -d --no-resolve-image --name {name} --network {network} \
                 --constraint node.hostname==host2 -p {port}:80 web"
            ))?;
        }
        wait_for_client(guests, DOCKERS, false)?;
        manager.run("grep -w ^ip_vs /proc/modules")
    })
}

fn check(guests: &[Guest; 2]) -> Result<()> {
    let [manager, worker] = guests;
    step("with Docker's ingress, the task sees no client", || {
        wait_for_client(guests, OURS, false)
    })?;
    step("the switch shows the client, and keeps connections", || {
        switch(guests, "overlay-dp")
    })?;
    step("the other service is left alone", || {
        wait_for_client(guests, DOCKERS, false)
    })?;
    step("a node reaches the port at 127.0.0.1", || {
        both(guests, |guest| {
            guest.run(&format!(
                "{} | grep -Fx {}",
                get("127.0.0.1", OURS),
                // The task sees the node in its own subnet under an alias.
                guest.ip.replace("10.0.1.", "0.0.1.")
            ))
        })
    })?;
    for (guest, place) in [(manager, "without"), (worker, "with")] {
        step(
            &format!("ours to Docker's mesh, at the node {place} the task"),
            || compare(guest.router(), at(guest, OURS)?, at(guest, DOCKERS)?),
        )?;
    }
    step(
        "a policy closes the port, and Docker's ingress network",
        || policies(guests),
    )?;
    step("overlay-dp.bind refuses, although Docker listens", || {
        let update = "docker service update -d --no-resolve-image";
        manager.run(&format!(
            "{update} --label-add overlay-dp.bind={} web",
            worker.ip
        ))?;
        wait_until("host1 refuses", FOUND, || {
            seen_client(manager, OURS).is_err()
        })?;
        seen_client(worker, OURS)?;
        manager.run(&format!("{update} --label-rm overlay-dp.bind web"))?;
        wait_for_client(guests, OURS, true)
    })?;
    step("the port works while the agents are down", || {
        both(guests, |guest| guest.run("systemctl stop overlay-dp"))?;
        let seen = wait_for_client(guests, OURS, true)?;
        both(guests, enable)?;
        Ok(seen)
    })?;
    step("overlay-dp verify", || {
        both(guests, |guest| {
            wait(guest, "verify finds nothing", "overlay-dp verify")
        })
    })?;
    step("the switch back keeps connections", || {
        switch(guests, "docker")
    })?;
    step("docker service rm leaves nothing", || {
        manager.run("docker service rm web")?;
        both(guests, |guest| {
            wait(
                guest,
                "all is gone",
                "! (ip link; nft list tables) | grep -E 'ovr-|inet overlay-dp'",
            )
        })
    })?;
    step("no warnings of the kernels", || both(guests, no_warnings))
}

fn at(guest: &Guest, port: u16) -> Result<SocketAddr> {
    Ok(SocketAddr::new(guest.ip.parse()?, port))
}

/// A command line that prints a server's response.
fn get(ip: &str, port: u16) -> String {
    format!("busybox timeout 10 busybox wget -qO- http://{ip}:{port}/")
}

/// The address that a task sees of a new client from outside.
fn seen_client(guest: &Guest, port: u16) -> Result<String> {
    Client::connect(guest.router(), at(guest, port)?)?.ask()
}

/// Waits until the task sees the real address of clients at both nodes, or one of Docker's ingress network.
fn wait_for_client(guests: &[Guest; 2], port: u16, is_real: bool) -> Result<String> {
    both(guests, |guest| {
        let (to, mut seen) = (at(guest, port)?, String::new());
        wait_until(&format!("{to} answers as expected"), FOUND, || {
            Client::connect(guest.router(), to).is_ok_and(|mut client| {
                seen = client.ask().unwrap_or_default();
                if is_real {
                    client.is_from(&seen)
                } else {
                    seen.starts_with(HIDDEN)
                }
            })
        })
        .with_context(|| format!("the task last saw '{seen}'"))?;
        Ok(seen)
    })
}

fn switch(guests: &[Guest; 2], ingress: &str) -> Result<String> {
    let mut older = Vec::new();
    for guest in guests {
        let mut client = Client::connect(guest.router(), at(guest, OURS)?)?;
        older.push((client.ask()?, client));
    }
    guests[0].run(&format!(
        "overlay-dp network update ours --ingress {ingress}"
    ))?;
    let seen = wait_for_client(guests, OURS, ingress != "docker")?;
    for (before, mut client) in older {
        ensure!(client.ask().context("an older connection")? == before);
    }
    Ok(seen)
}

fn policies(guests: &[Guest; 2]) -> Result<String> {
    let [manager, worker] = guests;
    let task = worker.run(
        "docker inspect -f '{{.NetworkSettings.Networks.ingress.IPAddress}}' $(docker ps -qf \
         name=web)",
    )?;
    let in_mesh = format!(
        "nsenter --net=/run/docker/netns/ingress_sbox {}",
        get(task.trim(), 80)
    );
    manager.run(&in_mesh)?;
    manager.run("overlay-dp policy add p --network ours --to service:web --from 192.0.2.0/24")?;
    for guest in guests {
        wait_until("the port is closed", FOUND, || {
            seen_client(guest, OURS).is_err()
        })?;
    }
    wait(
        manager,
        "the mesh no longer reaches the task",
        &format!("! {in_mesh}"),
    )?;
    manager.run("overlay-dp policy rm p")?;
    wait(manager, "the mesh reaches the task again", &in_mesh)?;
    wait_for_client(guests, OURS, true)
}
