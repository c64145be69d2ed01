//! Ports that Docker chooses, and publishes through its gateway bridge.

use std::net::{IpAddr, SocketAddr, TcpStream};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use overlay_lab::{Dockerd, Lab, Ns, Outside, Told, wait_until};

use super::bed::{DRIVERS, SOON, pings};
use super::ways::serve;

/// Whether a connection's first packets get an answer.
pub fn connects(from: &Ns, to: SocketAddr) -> bool {
    let connect = || Ok(TcpStream::connect_timeout(&to, Duration::from_millis(500))?);
    from.within(connect).is_ok()
}

/// Where `docker port` says that a container's port 80 is published.
fn published(docker: &Dockerd, container: &str) -> Result<SocketAddr> {
    let shown = docker.docker(&format!("port {container} 80"))?;
    let first: SocketAddr = shown.lines().next().context("no port")?.parse()?;
    Ok((docker.host().ip, first.port()).into())
}

/// Needs the network `uber-net` in this Docker, and a server at port 7000 outside.
pub fn ports_that_docker_chooses(lab: &Lab, docker: &Dockerd, outside: &Outside) -> Result<()> {
    docker.run("peer", "--network uber-net")?;
    for (name, options) in [
        ("any-port", "--network uber-net -p 80"),
        ("all-ports", "--expose 80 -P"),
        ("range", "--network uber-net -p 8000-8010:80"),
    ] {
        docker.run(name, options)?;
        if !options.contains("uber-net") {
            docker.docker(&format!("network connect uber-net {name}"))?;
        }
        let ns = serve(lab, docker, name, name)?;
        let told = Told::connect(&outside.ns, published(docker, name)?)?;
        ensure!(
            (&*told.server, told.client) == (name, outside.ip),
            "{told:?}"
        );
        let told = Told::connect(&ns, (outside.ip, 7000))?;
        ensure!(told.client == IpAddr::from(docker.host().ip), "{told:?}");
        pings(docker, name, "peer")?;
    }
    ensure!((8000..=8010).contains(&published(docker, "range")?.port()));
    policies_apply(lab, docker, outside)?;
    docker
        .docker("rm -f peer any-port all-ports range")
        .map(drop)
}

/// Docker chooses the network with the default route, so that must not decide. Needs the same as
/// [`ports_that_docker_chooses`].
pub fn egress_obeys_each_network(lab: &Lab, docker: &Dockerd, outside: &Outside) -> Result<()> {
    let (host, server) = (docker.host(), (outside.ip, 7000).into());
    docker.docker(&format!(
        "network create {DRIVERS} -o overlay-dp.network=second second"
    ))?;
    docker.run("both", "--network uber-net")?;
    docker.docker("network connect second both")?;
    let ns = serve(lab, docker, "both", "both")?;
    for network in ["uber-net", "second"] {
        let add = |name: &str, peer: &str| {
            host.overlay(&format!(
                "policy add {name} --network {network} --egress --from container:both --to {peer}"
            ))
        };
        ensure!(connects(&ns, server));
        add("others", "container:both")?;
        ensure!(!connects(&ns, server), "{network} is ignored");
        add("server", &outside.ip.to_string())?;
        ensure!(connects(&ns, server), "{network} admits nothing");
        host.overlay("verify")?;
        host.overlay("policy rm others server")?;
    }
    docker.docker("rm -f both")?;
    docker.docker("network rm second")?;
    host.overlay_any("network rm second").map(drop)
}

fn policies_apply(lab: &Lab, docker: &Dockerd, outside: &Outside) -> Result<()> {
    let host = docker.host();
    let add = |name: &str, rule: &str| {
        host.overlay(&format!(
            "policy add {name} --network uber-net --force {rule}"
        ))
    };
    let (open, range) = (published(docker, "any-port")?, published(docker, "range")?);
    let mut before = Told::connect(&outside.ns, range)?;
    add("range", "--to container:range --from container:peer")?;
    add("db", "--to service:db --from container:peer")?;
    ensure!(!connects(&outside.ns, range) && connects(&outside.ns, open));
    ensure!(before.echo(1).is_err(), "an earlier connection goes on");

    // The name and the service of a new container are only known when it runs.
    docker.run(
        "db",
        "--network uber-net --label overlay-dp.service=db -p 80",
    )?;
    let ns = serve(lab, docker, "db", "db")?;
    let db = published(docker, "db")?;
    ensure!(!connects(&outside.ns, db) && connects(&outside.ns, open));
    // Docker's proxy accepts the connection, but doesn't get through.
    let directly = docker.docker("exec db /busybox ip route get 192.0.2.1")?;
    let directly = directly.split_whitespace().last().context("no address")?;
    ensure!(!connects(
        &host.ns,
        (directly.parse::<IpAddr>()?, 80).into()
    ));
    Told::connect(&ns, (outside.ip, 7000)).context("replies need no policy")?;

    add("others", "--to service:db --from 198.51.100.0/24")?;
    add("udp", "--to service:db --from outside --proto udp")?;
    add(
        "low",
        "--to service:db --from outside --proto tcp --port 1-79",
    )?;
    ensure!(!connects(&outside.ns, db));
    let clients = format!("--to service:db --from {}", outside.ip);
    add("clients", &format!("{clients} --proto tcp --port 80"))?;
    ensure!(Told::connect(&outside.ns, db)?.server == "db");
    add("never", &format!("{clients} --action deny"))?;
    ensure!(!connects(&outside.ns, db));
    add(
        "out",
        "--egress --from service:db --to outside --proto tcp --port 1-6999",
    )?;
    ensure!(!connects(&ns, (outside.ip, 7000).into()));
    add(
        "server",
        &format!("--egress --from service:db --to {}", outside.ip),
    )?;
    Told::connect(&ns, (outside.ip, 7000))?;
    host.overlay("verify")?;
    host.overlay("policy rm out server")?;

    for name in ["range", "db", "others", "udp", "low", "clients", "never"] {
        host.overlay(&format!("policy rm {name}"))?;
    }
    wait_until("it is open again", SOON, || connects(&outside.ns, db))?;
    docker.docker("rm -f db").map(drop)
}
