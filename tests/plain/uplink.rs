//! How an agent starts: which uplink it takes, and what a service manager is told, whose part the
//! test plays.

use std::io::ErrorKind;
use std::net::UdpSocket;
use std::os::unix::net::UnixDatagram;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use overlay_lab::{Background, Host, Lab, LabSpec, test, wait_until};
use rustix::process::Signal;

use super::BIN;

const SOON: Duration = Duration::from_secs(20);
const ONE_HOST: LabSpec = LabSpec {
    hosts: 1,
    containers: 0,
    mtu: 1500,
    is_cloud: false,
    is_bridged: false,
};

/// What `sd_notify` leads to.
struct Manager {
    socket: UnixDatagram,
    told: String,
}

impl Manager {
    /// Starts `attach` as a unit of `Type=notify` does.
    fn start(lab: &Lab, args: &str) -> Result<(Manager, Background)> {
        let path = lab.dir().join("notify");
        let _ = std::fs::remove_file(&path);
        let socket = UnixDatagram::bind(&path)?;
        socket.set_nonblocking(true)?;
        let mut command = lab.host(1).overlay_cmd(&format!("attach {args}"));
        command.env("NOTIFY_SOCKET", path);
        let told = String::new();
        Ok((Manager { socket, told }, Background::start(command)?))
    }

    /// All that was told so far.
    fn told(&mut self) -> Result<&str> {
        let mut news = [0; 4096];
        loop {
            match self.socket.recv(&mut news) {
                Ok(len) => self.told += std::str::from_utf8(&news[..len])?,
                Err(error) if error.kind() == ErrorKind::WouldBlock => return Ok(&self.told),
                Err(error) => return Err(error.into()),
            }
        }
    }

    fn is_told(&mut self, words: &str) -> Result<()> {
        let is_told = wait_until(words, SOON, || {
            self.told().is_ok_and(|told| told.contains(words))
        });
        is_told.with_context(|| self.told.clone())
    }
}

fn uplink(host: &Host) -> Result<String> {
    let status = host.overlay_json("status")?;
    let name = status["uplink"]["interface"].as_str();
    Ok(name.with_context(|| status.to_string())?.to_owned())
}

#[test]
fn a_service_managers_agent_waits_for_its_uplink() {
    test(BIN, ONE_HOST, |lab| {
        let host = lab.host(1);
        host.ns.run("ip addr flush dev eth0")?;
        let (mut manager, agent) = Manager::start(lab, "--iface eth0 --on-exit keep")?;
        manager.is_told("STATUS=waiting for the uplink: interface eth0 has no address")?;
        host.ns.run("ip link set eth0 down")?;
        manager.is_told("STATUS=waiting for the uplink: interface eth0 is down")?;
        ensure!(manager.told()?.contains("EXTEND_TIMEOUT_USEC="));
        ensure!(!manager.told()?.contains("READY=1"), "{}", manager.told);
        ensure!(!manager.told.contains("WATCHDOG"), "{}", manager.told);
        host.ns.run("ip link set eth0 up")?;
        let address = format!("ip addr add {}/24 dev eth0", host.ip);
        host.ns.run(&address)?;
        manager.is_told("READY=1")?;
        manager.is_told("STATUS=attached as")?;
        manager.is_told("WATCHDOG_USEC=60000000")?;
        manager.is_told("WATCHDOG=1")?;
        host.overlay("detach")?;
        agent.finish(SOON)?.ok()?;
        let left = host.leftovers()?;
        ensure!(left.is_empty(), "{left:#?}");
        lab.ends_without_agents();
        Ok(())
    });
}

#[test]
fn one_that_is_stopped_while_it_waits_leaves_nothing() {
    test(BIN, ONE_HOST, |lab| {
        let host = lab.host(1);
        let (mut manager, mut agent) = Manager::start(lab, "--iface eht0")?;
        manager.is_told("no interface 'eht0': there is eth0")?;
        agent.signal(Signal::TERM);
        agent.finish(SOON)?.ok()?;
        let left = host.leftovers()?;
        ensure!(left.is_empty(), "{left:#?}");
        lab.ends_without_agents();
        Ok(())
    });
}

/// The first time whoever has it started must know at once. From then on the service manager starts
/// it again and again.
#[test]
fn what_fails_again_leaves_its_reason_to_be_read() {
    test(BIN, ONE_HOST, |lab| {
        let host = lab.host(1);
        let taken = host.ns.within(|| Ok(UdpSocket::bind("0.0.0.0:4789")?))?;
        let (mut manager, agent) = Manager::start(lab, "--data-port 4789")?;
        agent.finish(SOON)?.fails_with(&["4789"])?;
        manager.is_told("STATUS=port 4789/udp is in use")?;
        let (mut manager, mut agent) = Manager::start(lab, "--data-port 4789")?;
        manager.is_told("STATUS=port 4789/udp is in use")?;
        std::thread::sleep(Duration::from_secs(1));
        ensure!(agent.is_running(), "the service manager has its say");
        host.overlay_fails("status", &["4789"])?;
        agent.signal(Signal::TERM);
        agent
            .finish(Duration::from_secs(2))?
            .fails_with(&["4789"])?;
        drop(taken);
        let (mut manager, agent) = Manager::start(lab, "")?;
        manager.is_told("READY=1")?;
        host.overlay("detach")?;
        agent.finish(SOON)?.ok()?;
        lab.ends_without_agents();
        Ok(())
    });
}

#[test]
fn the_default_route_names_the_uplink_the_first_time() {
    test(BIN, ONE_HOST, |lab| {
        let host = lab.host(1);
        let start = || -> Result<Background> {
            let agent = Background::start(host.overlay_cmd("attach"))?;
            wait_until("the agent answers", SOON, || host.has_agent())?;
            Ok(agent)
        };
        let mut agent = start()?;
        ensure!(uplink(host)? == "eth0", "{}", uplink(host)?);
        agent.signal(Signal::TERM);
        agent.finish(SOON)?.ok()?;
        // Another one has it now, as when a second card is plugged in.
        host.ns
            .run("ip link add eth1 type veth peer name eth1-far")?;
        for line in [
            "ip link set eth1-far up",
            "ip link set eth1 up",
            "ip addr add 192.0.2.5/24 dev eth1",
            "ip route replace default via 192.0.2.1 dev eth1",
        ] {
            host.ns.run(line)?;
        }
        let agent = start()?;
        ensure!(uplink(host)? == "eth0", "{}", uplink(host)?);
        host.overlay("detach")?;
        agent.finish(SOON)?.ok()?;
        // It is no member any more: it chooses anew.
        let agent = start()?;
        ensure!(uplink(host)? == "eth1", "{}", uplink(host)?);
        host.overlay("detach")?;
        agent.finish(SOON)?.ok()?;
        lab.ends_without_agents();
        Ok(())
    });
}
