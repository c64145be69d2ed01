//! A task serves whatever it does in its namespace, and its connections end when Swarm gives up on it.
//!
//! ```text
//!   outside ── router ─┬─ host1: the manager
//!                      ├─ host2: client; the outside connects to this node
//!                      └─ host3: vpn
//! ```

use std::io::{self, ErrorKind, Read as _, Write as _};
use std::net::{SocketAddr, TcpListener, TcpStream};

use anyhow::{Context as _, Result, ensure};
use overlay_lab::{Ns, Teller, Told};

use super::bed::{Bed, DRIVER, EVENTUALLY, wait_slowly, with_hosts};
use crate::BIN;

/// The ports of a [`Teller`] and of the long connections, in the task and on the nodes.
const TELLER: u16 = 8080;
const LONG: u16 = 8081;
const SLEEP: &str = "exec /busybox sleep 3600";

/// The ends of a connection.
struct Connection {
    client: TcpStream,
    server: TcpStream,
}

#[test]
fn a_task_serves_until_swarm_gives_up_on_it() {
    with_hosts(BIN, 3, None, |bed| {
        bed.start_swarm_with_driver("")?;
        bed.docker(1).docker(&format!(
            "network create -d {DRIVER} --subnet 10.77.0.0/24 net"
        ))?;
        let on = |number| {
            format!(
                "--network net --constraint node.hostname=={}",
                bed.lab.host(number).ns.name()
            )
        };
        bed.service("client", &on(2), &[], SLEEP)?;
        let options = format!(
            "{} -p {TELLER}:{TELLER} -p {LONG}:{LONG} --health-interval 1s --health-start-period 1h",
            on(3)
        );
        bed.service(
            "vpn",
            &options,
            &["--health-cmd", "/busybox grep wg0 /proc/net/dev"],
            SLEEP,
        )?;
        let client = bed.enter(2, "client")?;

        let (first, mut connections) = (bed.task(3, "vpn")?, connect(bed, &client)?);
        a_partition_that_swarm_tolerates(bed, &mut connections)?;
        bed.lab.partition(&[1, 2], &[3])?;
        connections
            .iter_mut()
            .try_for_each(Connection::is_reset)
            .context("in a long partition")?;
        bed.lab.heal()?;
        wait_slowly("Swarm replaces the task", || {
            Ok(!bed.tasks(3, "vpn")?.contains(&first))
        })?;

        // As on a node that swaps, only the kernel still responds.
        let mut connections = connect(bed, &client)?;
        bed.kill_agent(3);
        bed.dockers[2].set_frozen(true);
        let ended = connections.iter_mut().try_for_each(Connection::is_reset);
        bed.dockers[2].set_frozen(false);
        bed.start_agent(3, "")?;
        ended.context("on a frozen node")
    });
}

/// Starts the task's tunnel, which makes it healthy, and connects through its VIP and its published port.
fn connect(bed: &Bed, client: &Ns) -> Result<Vec<Connection>> {
    let task = bed.enter(3, "vpn")?;
    let has_our_table = || Ok(task.run("nft list tables")?.contains("overlay-dp"));
    wait_slowly("the task has our table", has_our_table)?;
    for command in [
        "nft flush ruleset; add table inet vpn; add chain inet vpn out { type filter hook output priority 0; }; \
         add rule inet vpn out oifname lo drop",
        "ip tuntap add wg0 mode tun",
        "ip link set wg0 up",
        "ip route add default dev wg0 table 51820",
    ] {
        task.run(command)?;
    }
    Teller::serve(&task, TELLER, "vpn")?;
    let paths = [
        (client, bed.vip(1, "vpn")?),
        (&bed.outside.ns, bed.lab.host(2).ip.into()),
    ];
    // The rules of wg-quick go before ours each time.
    for verb in ["add", "del", "add"] {
        task.run(&format!("ip rule {verb} not fwmark 51820 table 51820"))?;
        task.run(&format!(
            "ip rule {verb} table main suppress_prefixlength 0"
        ))?;
        for (from, to) in paths {
            wait_slowly(&format!("{to} leads to the task"), || {
                Told::connect(from, (to, TELLER)).map(|_| true)
            })?;
        }
    }
    wait_slowly("our table is back", has_our_table)?;
    // BitTorrent clients bind a socket to each address.
    let listed = task.run("ip -json address show to 10.77.0.0/24")?;
    let listed: serde_json::Value = serde_json::from_str(&listed)?;
    let mut links = listed.as_array().into_iter().flatten();
    let own = links.find_map(|link| link["addr_info"][0]["local"].as_str());
    for source in ["0.0.0.0", own.context("the task has no address")?] {
        let route = task.run(&format!(
            "ip route get {} from {source} ipproto tcp sport 40000",
            bed.outside.ip
        ))?;
        ensure!(
            route.contains("wg0"),
            "the task's own traffic bypasses the tunnel: {route}"
        );
    }
    let listener = task.within(|| Ok(TcpListener::bind(("0.0.0.0", LONG))?))?;
    paths
        .iter()
        .map(|(from, to)| Connection::open(from, (*to, LONG).into(), &listener))
        .collect()
}

/// The client's node loses the task's, which Swarm still reaches.
fn a_partition_that_swarm_tolerates(bed: &Bed, connections: &mut [Connection]) -> Result<()> {
    // The manager's agent must not vouch for the task's host either.
    bed.lab.router().run(&format!(
        "nft add table ip cut; add chain ip cut udp-only {{ type filter hook forward priority 0; }}; \
         add rule ip cut udp-only ip saddr {} meta l4proto udp drop",
        bed.lab.host(3).ip
    ))?;
    wait_slowly("the host is unreachable", || {
        Ok(bed.lab.host(2).log().contains("host dead"))
    })?;
    // The host asks the managers meanwhile.
    std::thread::sleep(std::time::Duration::from_secs(5));
    bed.lab.router().run("nft delete table ip cut")?;
    connections
        .iter_mut()
        .try_for_each(Connection::echo)
        .context("after the partition")
}

impl Connection {
    fn open(from: &Ns, to: SocketAddr, listener: &TcpListener) -> Result<Connection> {
        let client = from.within(|| Ok(TcpStream::connect_timeout(&to, EVENTUALLY)?))?;
        let (server, _) = listener.accept()?;
        for end in [&client, &server] {
            end.set_read_timeout(Some(EVENTUALLY))?;
        }
        Ok(Connection { client, server })
    }

    fn echo(&mut self) -> io::Result<()> {
        self.client.write_all(b"?")?;
        self.server.read_exact(&mut [0])?;
        self.server.write_all(b"!")?;
        self.client.read_exact(&mut [0])
    }

    /// Keeps sending until the connection fails.
    fn is_reset(&mut self) -> Result<()> {
        let mut result = Ok(());
        wait_slowly("the connection ends", || {
            result = self.client.write_all(b"?").map_err(|error| error.kind());
            Ok(result.is_err())
        })?;
        ensure!(result == Err(ErrorKind::ConnectionReset), "{result:?}");
        Ok(())
    }
}
