//! A load balancer reuses its ports for short connections to a service, through both hosts in turn.
//!
//! ```text
//!   outside ── router ─┬─ host1
//!                      └─ host2 ── the task, which closes first, and so has the ports in TIME-WAIT
//! ```

use std::io::{Write as _, read_to_string};
use std::net::{IpAddr, Shutdown, SocketAddr, TcpListener, TcpStream};
use std::thread;

use anyhow::{Result, ensure};
use overlay_lab::{
    Container, Lab, LabSpec, Ns, Outside, Overlay, checksum_errors, test, wait_until,
};
use rustix::net::{AddressFamily, SocketType, bind, connect, socket, sockopt};

use super::{BIN, SOON};

#[test]
fn no_syn_is_repeated_with_tcx() {
    test(BIN, LabSpec::default(), |lab| {
        alternate(lab, "--datapath tcx")
    });
}

#[test]
fn no_syn_is_repeated_with_xdp() {
    test(BIN, LabSpec::default(), |lab| {
        alternate(lab, "--datapath xdp")
    });
}

fn alternate(lab: &Lab, options: &str) -> Result<Overlay> {
    let outside = Outside::connect(lab)?;
    outside.with_ipv6(lab)?;
    let overlay = Overlay::start_network(
        lab,
        &[options, options],
        "--subnet 10.0.0.0/24 --subnet fd00:5::/64",
    )?;
    let (host, task) = (lab.host(2), lab.add_container("task")?);
    host.overlay("service create web --network uber-net --publish 8080:80")?;
    Container::attach(host, &task, "web.1", "--network uber-net --service web")?;
    let listener = task.within(|| Ok(TcpListener::bind("[::]:80")?))?;
    thread::spawn(move || {
        while let Ok((mut stream, client)) = listener.accept() {
            let _ = write!(stream, "{}", client.ip().to_canonical());
        }
    });
    let ipv4 = [1, 2].map(|number| lab.host(number).ip.into());
    let ipv6 = ["2001:db8:0:1::5".parse()?, "2001:db8:0:2::5".parse()?];
    reuse_ports(&outside.ns, outside.ip, ipv4)?;
    reuse_ports(&outside.ns, outside.ip6, ipv6)?;
    host.overlay("policy add web --network uber-net --from outside --proto tcp --port 80")?;
    reuse_ports(&outside.ns, outside.ip, ipv4)?;
    ensure!(checksum_errors(&task)?.is_empty());
    Ok(overlay)
}

/// One of two changes of host goes back in the client's timestamps, whatever their offsets are.
fn reuse_ports(client: &Ns, ip: IpAddr, [one, other]: [IpAddr; 2]) -> Result<()> {
    for host in [one, other] {
        wait_until("the port is open", SOON, || {
            client.within(|| request((ip, 0).into(), host)).is_ok()
        })?;
    }
    let before = client.repeated_syns()?;
    for host in [one, other, one, other] {
        client.within(|| (21_000..21_020).try_for_each(|port| request((ip, port).into(), host)))?;
        let repeated = client.repeated_syns()? - before;
        ensure!(repeated == 0, "{repeated} SYNs to {host} were repeated");
    }
    Ok(())
}

fn request(from: SocketAddr, host: IpAddr) -> Result<()> {
    let family = if from.is_ipv4() {
        AddressFamily::INET
    } else {
        AddressFamily::INET6
    };
    let socket = socket(family, SocketType::STREAM, None)?;
    sockopt::set_socket_reuseaddr(&socket, true)?;
    for direction in [sockopt::Timeout::Send, sockopt::Timeout::Recv] {
        sockopt::set_socket_timeout(&socket, direction, Some(SOON))?;
    }
    bind(&socket, &from)?;
    connect(&socket, &SocketAddr::new(host, 8080))?;
    let stream = TcpStream::from(socket);
    let seen = read_to_string(&stream)?;
    // Closing isn't enough: a process that another test is starting may have a copy of the descriptor.
    stream.shutdown(Shutdown::Write)?;
    ensure!(seen == from.ip().to_string(), "the task sees {seen}");
    Ok(())
}
