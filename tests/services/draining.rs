//! Tasks that get no new connections keep the ones they have.
//!
//! ```text
//!   test.1, new ── host1 ── router ── host2 ── old
//!                             └── outside
//! ```

use std::io::{ErrorKind, Read as _, Write as _};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use overlay_lab::{Container, Lab, LabSpec, Ns, Outside, Overlay, Teller, Told, test, wait_until};

use super::BIN;

const LATER: Duration = Duration::from_secs(60);
/// The ports of a [`Teller`], of the long connections, and of the health check. The first two are
/// published under the same numbers.
const TELLER: u16 = 8080;
const LONG: u16 = 8081;
const CHECK: u16 = 8082;

/// A client, and the address at which it reaches the service.
type Path<'a> = (&'a Ns, IpAddr);

#[test]
fn connections_survive_a_failed_check_and_an_outage() {
    let spec = LabSpec {
        containers: 1,
        ..LabSpec::default()
    };
    test(BIN, spec, |lab| {
        let outside = Outside::connect(lab)?;
        outside.with_ipv6(lab)?;
        let subnets = "--subnet 10.0.0.0/24 --subnet fd00:7::/64";
        let overlay = Overlay::start_network(lab, &["", ""], subnets)?;
        lab.host(1).overlay(&format!(
            "service create web --network uber-net --ip 10.0.0.100 --publish {TELLER}:{TELLER} \
             --publish {TELLER}:{TELLER}/udp --publish {LONG}:{LONG} --check tcp:{CHECK} \
             --health-interval 1 --health-retries 1"
        ))?;
        let client = &overlay.c(1).ns;
        let paths: [Path; 4] = [
            (&outside.ns, lab.host(1).ip.into()),
            (&outside.ns, "2001:db8:0:1::5".parse()?),
            (client, "10.0.0.100".parse()?),
            (client, "fd00:7::64".parse()?),
        ];
        let (old, check) = add_task(lab, 2, "old")?;
        wait_until("the task is ready", LATER, || {
            let shown = lab.host(1).overlay_json("service inspect web");
            shown.is_ok_and(|shown| shown[0]["tasks"][0]["ready"] == true)
        })?;
        lead_to(&paths, "old")?;
        let listener = listen(&old.ns, LONG)?;
        let long = paths.iter().map(|path| Connection::open(*path, &listener));
        let mut long = long.collect::<Result<Vec<_>>>()?;
        let udp = paths.iter().map(|path| udp_client(*path));
        let udp = udp.collect::<Result<Vec<_>>>()?;
        udp.iter().try_for_each(|socket| is_served(socket, "old"))?;

        drop(check);
        let (new, _check) = add_task(lab, 1, "new")?;
        lead_to(&paths, "new")?;
        long.iter_mut().try_for_each(Connection::send)?;
        let received = long.iter_mut().try_for_each(Connection::receive);
        received.context("after a failed check")?;
        udp.iter().try_for_each(|socket| is_served(socket, "old"))?;

        cut_off(lab, &old, overlay.c(1))?;
        udp.iter().try_for_each(|socket| is_served(socket, "new"))?;
        long.iter_mut().try_for_each(Connection::send)?;
        lead_to(&paths, "new")?;
        let verified = lab.host(1).overlay_any("verify")?.stdout;
        ensure!(
            !verified.contains("tables") && !verified.contains("maps"),
            "{verified}"
        );
        lab.heal()?;
        let received = long.iter_mut().try_for_each(Connection::receive);
        received.context("after an outage")?;

        // The host returns without the task: its clients are told so, long before the grace period ends.
        cut_off(lab, &old, overlay.c(1)).context("the second outage")?;
        old.detach(lab.host(2))?;
        lab.heal()?;
        long.iter_mut().try_for_each(Connection::is_reset)?;

        new.detach(lab.host(1))?;
        clients_of_a_removed_task_are_reset(lab, &paths, "open")?;
        for policy in [
            "in --to service:web --proto tcp",
            "out --egress --from service:web --to service:db",
            "client --to container:test.1 --from service:db",
        ] {
            lab.host(1)
                .overlay(&format!("policy add {policy} --network uber-net --force"))?;
        }
        clients_of_a_removed_task_are_reset(lab, &paths, "isolated")?;
        Ok(overlay)
    });
}

/// Removes two tasks of the other host, which send no FIN. The first leaves a successor, and the second none.
fn clients_of_a_removed_task_are_reset(lab: &Lab, paths: &[Path], prefix: &str) -> Result<()> {
    let connect = |task: &Container| -> Result<Vec<Connection>> {
        lead_to(paths, &task.name)?;
        let listener = listen(&task.ns, LONG)?;
        paths
            .iter()
            .map(|path| Connection::open(*path, &listener))
            .collect()
    };
    let (first, _check) = add_task(lab, 2, &format!("{prefix}-first"))?;
    let mut to_first = connect(&first)?;
    let (last, _check) = add_task(lab, 2, &format!("{prefix}-last"))?;
    first.detach(lab.host(2))?;
    let mut to_last = connect(&last)?;
    to_first
        .iter_mut()
        .try_for_each(Connection::is_reset)
        .context(first.name)?;
    last.detach(lab.host(2))?;
    to_last
        .iter_mut()
        .try_for_each(Connection::is_reset)
        .context(last.name)
}

/// Returns the task, and the socket without which it fails its check.
fn add_task(lab: &Lab, host: usize, name: &str) -> Result<(Container, TcpListener)> {
    let ns = lab.add_container(name)?;
    let task = Container::attach(
        lab.host(host),
        &ns,
        name,
        "--network uber-net --service web",
    )?;
    Teller::serve(&ns, TELLER, name)?;
    Ok((task, listen(&ns, CHECK)?))
}

fn listen(ns: &Ns, port: u16) -> Result<TcpListener> {
    ns.within(|| Ok(TcpListener::bind((Ipv6Addr::UNSPECIFIED, port))?))
}

/// Partitions the hosts, and waits until each has withdrawn the other's container.
fn cut_off(lab: &Lab, on_second: &Container, on_first: &Container) -> Result<()> {
    lab.partition(&[1], &[2])?;
    for (host, far) in [(1, on_second), (2, on_first)] {
        wait_until(&format!("{} is withdrawn", far.name), LATER, || {
            let fdb = lab.host(host).overlay("fdb show");
            fdb.is_ok_and(|fdb| !fdb.contains(&far.mac))
        })?;
    }
    Ok(())
}

/// Waits until all new connections go to this task.
fn lead_to(paths: &[Path], task: &str) -> Result<()> {
    paths.iter().try_for_each(|(from, to)| {
        let arrives = |_| Told::connect(from, (*to, TELLER)).is_ok_and(|told| told.server == task);
        wait_until(&format!("{to} leads to {task}"), LATER, || {
            (0..20).all(arrives)
        })
    })
}

fn udp_client((from, to): Path) -> Result<UdpSocket> {
    let any: IpAddr = match to {
        IpAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
        IpAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
    };
    let socket = from.within(|| Ok(UdpSocket::bind((any, 0))?))?;
    socket.connect((to, TELLER))?;
    socket.set_read_timeout(Some(Duration::from_millis(500)))?;
    Ok(socket)
}

fn is_served(socket: &UdpSocket, task: &str) -> Result<()> {
    let what = format!("{task} answers UDP to {}", socket.peer_addr()?);
    wait_until(&what, LATER, || {
        let mut reply = [0; 64];
        let answered = socket.send(b"?").and_then(|_| socket.recv(&mut reply));
        answered.is_ok() && reply.starts_with(task.as_bytes())
    })
}

/// Both ends of a TCP connection.
struct Connection {
    to: IpAddr,
    client: TcpStream,
    server: TcpStream,
}

impl Connection {
    fn open((from, to): Path, listener: &TcpListener) -> Result<Connection> {
        let address = SocketAddr::from((to, LONG));
        let client = from.within(|| Ok(TcpStream::connect_timeout(&address, LATER)?))?;
        let (server, _) = listener.accept()?;
        for end in [&client, &server] {
            end.set_read_timeout(Some(LATER))?;
        }
        Ok(Connection { to, client, server })
    }

    fn send(&mut self) -> Result<()> {
        let sent = self.client.write_all(b"?").and(self.server.write_all(b"!"));
        sent.with_context(|| format!("sending through {}", self.to))
    }

    fn receive(&mut self) -> Result<()> {
        let received = self.client.read_exact(&mut [0]);
        let received = received.and_then(|()| self.server.read_exact(&mut [0]));
        received.with_context(|| format!("receiving through {}", self.to))
    }

    fn is_reset(&mut self) -> Result<()> {
        // If a retransmission has caused the reset already, the write reports it.
        let written = self.client.write_all(b"?");
        let read = written.and_then(|()| self.client.read(&mut [0]));
        let read = read.map_err(|error| error.kind());
        ensure!(
            read == Err(ErrorKind::ConnectionReset),
            "{}: {read:?}",
            self.to
        );
        Ok(())
    }
}
