//! One host with a dual-stack container whose ports are published, and a machine outside.

use std::io;
use std::net::{IpAddr, Ipv6Addr, SocketAddr, TcpStream};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use overlay_lab::{AgentProc, Container, Host, Lab, Ns, Outside, Teller, wait_until};

use crate::egress::SOON;

/// The port of every [`Teller`] here.
pub const PORT: u16 = 7000;
/// The container's IPv4 and IPv6 address.
pub const INSIDE: [&str; 2] = ["10.0.0.2", "fd00:5::2"];
/// The host's IPv4 and IPv6 address.
pub const HOST: [&str; 2] = ["172.31.1.5", "2001:db8:0:1::5"];

pub struct Site<'a> {
    pub host: &'a Host,
    pub outside: Outside,
    pub container: Container,
    pub agent: AgentProc,
}

impl Site<'_> {
    /// `prepare` runs before the agent starts.
    pub fn start(lab: &Lab, prepare: impl FnOnce(&Host) -> Result<()>) -> Result<Site<'_>> {
        let (outside, host) = (Outside::connect(lab)?, lab.host(1));
        outside.with_ipv6(lab)?;
        prepare(host)?;
        let agent = lab.start_agent(1, "--advertise-addr 172.31.1.5")?;
        host.overlay("network create dual --subnet 10.0.0.0/24 --subnet fd00:5::/64")?;
        let options = format!(
            "--network dual --publish 8080:{PORT} --publish [{six}]:8081:{PORT} \
             --publish 9000-9009:{low}-{PORT} --publish [{six}]:100-200:100-200/udp",
            six = HOST[1],
            low = PORT - 9,
        );
        let container = Container::attach(host, lab.c(1), "a", &options)?;
        Teller::serve(&outside.ns, PORT, "outside")?;
        Teller::serve(&container.ns, PORT, "a")?;
        Ok(Site {
            host,
            outside,
            container,
            agent,
        })
    }

    /// Waits until egress and the published ports work in both families.
    pub fn carries_traffic(&self, when: &str) -> Result<()> {
        let (inside, outside) = (&self.container.ns, &self.outside);
        for (from, to, port) in [
            (inside, outside.ip, PORT),
            (inside, outside.ip6, PORT),
            (&outside.ns, HOST[0].parse()?, 8080),
            (&outside.ns, HOST[1].parse()?, 8080),
            (&outside.ns, HOST[1].parse()?, 8081),
            (&outside.ns, HOST[0].parse()?, 9009),
            (&outside.ns, HOST[1].parse()?, 9009),
            (&self.host.ns, [127, 0, 0, 1].into(), 8080),
        ] {
            let what = format!("{when}, {} reaches {to} port {port}", from.label());
            wait_until(&what, 3 * SOON, || connects(from, to, port))?;
        }
        // A client of `localhost` must get on to 127.0.0.1 without a timeout.
        let to = SocketAddr::from((Ipv6Addr::LOCALHOST, 8080));
        let tried = self
            .host
            .ns
            .within(|| Ok(TcpStream::connect_timeout(&to, SOON)))?;
        let is_refused = |error: &io::Error| error.kind() == io::ErrorKind::ConnectionRefused;
        ensure!(
            tried.as_ref().is_err_and(is_refused),
            "{when}, {to}: {tried:?}"
        );
        Ok(())
    }

    /// Same as [`Site::carries_traffic`], and waits until `verify` is clean.
    pub fn works(&self, when: &str) -> Result<()> {
        self.carries_traffic(when)?;
        let mut found = Ok(Vec::new());
        let clean = wait_until("verify is clean", SOON, || {
            found = self.host.differences();
            found.as_ref().is_ok_and(Vec::is_empty)
        });
        clean.with_context(|| format!("{when}: {found:?}"))
    }

    /// Loads an nftables script.
    pub fn nft(&self, lab: &Lab, script: &str) -> Result<()> {
        let file = lab.dir().join("script.nft");
        std::fs::write(&file, script)?;
        self.host
            .ns
            .run(&format!("nft -f {}", file.display()))
            .map(drop)
    }
}

/// Whether a TCP connection is established without a retransmission.
pub fn connects(from: &Ns, to: IpAddr, port: u16) -> bool {
    let (to, timeout) = (SocketAddr::new(to, port), Duration::from_millis(400));
    from.within(|| Ok(TcpStream::connect_timeout(&to, timeout)?))
        .is_ok()
}

/// Checks that a [`Teller`] can't be reached at any of these addresses.
pub fn is_closed(from: &Ns, addresses: &[&str]) -> Result<()> {
    for to in addresses {
        ensure!(
            !connects(from, to.parse()?, PORT),
            "{} reaches {to}",
            from.label()
        );
    }
    Ok(())
}

/// Waits until a [`Teller`] is reached at all of these addresses.
pub fn is_open(from: &Ns, addresses: &[&str]) -> Result<()> {
    for to in addresses {
        let (what, to) = (format!("{} reaches {to}", from.label()), to.parse()?);
        wait_until(&what, 3 * SOON, || connects(from, to, PORT))?;
    }
    Ok(())
}
