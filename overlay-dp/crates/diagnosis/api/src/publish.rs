//! Published ports: `[HOSTIP:]HOSTPORT:PORT[/PROTOCOL]`, as in Docker. Both ports may be ranges.

use std::fmt;
use std::net::IpAddr;
use std::str::FromStr;

use anyhow::{Context, Error, Result, bail, ensure};
use overlay_core::model::ServicePort;
pub use overlay_core::model::{PortCount, Protocol};
use overlay_core::policy::PortRange;
use serde::{Deserialize, Serialize};

/// The protocol of a port that one host publishes. The cluster state only knows [`Protocol`].
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize,
)]
#[serde(rename_all = "lowercase")]
pub enum PortProtocol {
    /// TCP.
    #[default]
    Tcp,
    /// UDP.
    Udp,
    /// SCTP.
    Sctp,
}

impl PortProtocol {
    /// All protocols.
    pub const ALL: [PortProtocol; 3] = [PortProtocol::Tcp, PortProtocol::Udp, PortProtocol::Sctp];

    /// The name in commands and output.
    pub const fn name(self) -> &'static str {
        match self {
            PortProtocol::Tcp => "tcp",
            PortProtocol::Udp => "udp",
            PortProtocol::Sctp => "sctp",
        }
    }

    /// Converts it for a service.
    ///
    /// # Errors
    /// Returns an error for SCTP.
    pub fn for_service(self) -> Result<Protocol> {
        match self {
            PortProtocol::Tcp => Ok(Protocol::Tcp),
            PortProtocol::Udp => Ok(Protocol::Udp),
            PortProtocol::Sctp => bail!("a service can't publish sctp: only tcp and udp"),
        }
    }
}

impl From<Protocol> for PortProtocol {
    fn from(protocol: Protocol) -> PortProtocol {
        match protocol {
            Protocol::Tcp => PortProtocol::Tcp,
            Protocol::Udp => PortProtocol::Udp,
        }
    }
}

/// Forwards a port of the host to a port of a container, or a range of ports to another.
#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Publish {
    /// The host's address; all its addresses if absent.
    pub host_ip: Option<IpAddr>,
    /// The host's first port.
    pub host_port: u16,
    /// The container's first port.
    pub port: u16,
    /// The transport protocol.
    #[serde(default)]
    pub protocol: PortProtocol,
    /// The number of consecutive ports, on both sides; one if absent.
    #[serde(default)]
    pub count: PortCount,
}

impl Publish {
    /// Converts it for a service.
    ///
    /// # Errors
    /// Returns an error if it has an address, or a protocol that services lack.
    pub fn for_service(&self) -> Result<ServicePort> {
        ensure!(
            self.host_ip.is_none(),
            "services are published on all addresses of every host: use HOSTPORT:PORT"
        );
        Ok(ServicePort {
            host_port: self.host_port,
            port: self.port,
            protocol: self.protocol.for_service()?,
            count: self.count,
        })
    }

    /// The host's ports.
    pub const fn host_ports(&self) -> PortRange {
        self.count.starting_at(self.host_port)
    }

    /// The container's ports.
    pub const fn ports(&self) -> PortRange {
        self.count.starting_at(self.port)
    }

    /// Whether this is more than one port.
    pub const fn is_range(&self) -> bool {
        self.count.get() > 1
    }

    /// Checks what the types don't.
    ///
    /// # Errors
    /// Returns an error if a port is 0, or a range goes beyond 65535.
    pub fn check(&self) -> Result<()> {
        let (host_port, port, count) = (self.host_port, self.port, self.count.get());
        ensure!(
            self.count.fits_from(host_port) && self.count.fits_from(port),
            "{host_port}:{port} with a count of {count} can't be published: use ports from 1 to 65535"
        );
        Ok(())
    }

    /// The lowest port that both need at the same address.
    pub fn conflict(&self, other: &Publish) -> Option<u16> {
        let any = |ip: &Option<IpAddr>| ip.filter(|ip| !ip.is_unspecified()).is_none();
        let same_ip = any(&self.host_ip) || any(&other.host_ip) || self.host_ip == other.host_ip;
        let shared = self.host_ports().first_shared(other.host_ports());
        shared.filter(|_| same_ip && self.protocol == other.protocol)
    }
}

impl From<ServicePort> for Publish {
    fn from(port: ServicePort) -> Publish {
        Publish {
            host_ip: None,
            host_port: port.host_port,
            port: port.port,
            protocol: port.protocol.into(),
            count: port.count,
        }
    }
}

impl fmt::Display for Publish {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.host_ip {
            Some(IpAddr::V4(ip)) => write!(f, "{ip}:")?,
            Some(IpAddr::V6(ip)) => write!(f, "[{ip}]:")?,
            None => {}
        }
        let protocol = self.protocol.name();
        write!(f, "{}:{}/{protocol}", self.host_ports(), self.ports())
    }
}

impl FromStr for Publish {
    type Err = Error;

    fn from_str(text: &str) -> Result<Publish> {
        let bad = || {
            format!(
                "'{text}' is not a published port: use [HOSTIP:]HOSTPORT:PORT[/udp], such as \
                     8080:80 or 5000-5099:5000-5099"
            )
        };
        let (ports, protocol) = split_protocol(text)?;
        let (front, port) = ports.rsplit_once(':').with_context(bad)?;
        let (host_ip, host_port) = match front.rsplit_once(':') {
            None => (None, front),
            Some((ip, host_port)) => {
                let bare = ip.strip_prefix('[').and_then(|ip| ip.strip_suffix(']'));
                (
                    Some(bare.unwrap_or(ip).parse().ok().with_context(bad)?),
                    host_port,
                )
            }
        };
        let range = |text: &str| text.parse::<PortRange>().ok().with_context(bad);
        let (host_ports, ports) = (range(host_port)?, range(port)?);
        let count = PortCount::of(host_ports);
        ensure!(
            count == PortCount::of(ports),
            "'{text}' has a different number of ports on each side: use ranges of the same length, \
             such as {host_ports}:{host_ports}"
        );
        Ok(Publish {
            host_ip,
            host_port: host_ports.first,
            port: ports.first,
            protocol,
            count,
        })
    }
}

/// Splits off a protocol such as `/udp`, in any case. Without one, the protocol is TCP.
///
/// # Errors
/// Returns an error for an unknown protocol.
pub fn split_protocol(text: &str) -> Result<(&str, PortProtocol)> {
    let (ports, name) = text.rsplit_once('/').unwrap_or((text, "tcp"));
    let mut all = PortProtocol::ALL.into_iter();
    match all.find(|it| it.name().eq_ignore_ascii_case(name)) {
        Some(protocol) => Ok((ports, protocol)),
        None => bail!("'{name}' can't be published: only tcp and udp can, and a container's sctp"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_written_is_read() {
        for text in [
            "8080:80/tcp",
            "127.0.0.1:53:5353/udp",
            "[::1]:1:65535/tcp",
            "1-65535:1-65535/udp",
            "3868:3868/sctp",
            "[::1]:5000-5009:6000-6009/tcp",
        ] {
            let publish: Publish = text.parse().unwrap();
            assert_eq!(publish.to_string(), text);
        }
        for text in ["8080:80", "8080:80/TCP", "8080-8080:80"] {
            assert_eq!(text.parse::<Publish>().unwrap().to_string(), "8080:80/tcp");
        }
        for text in ["80-81:80", "80:80-81", "80-82:80-81"] {
            let error = text.parse::<Publish>().unwrap_err().to_string();
            assert!(error.contains("the same length"), "{text}: {error}");
        }
        for bad in [
            "",
            "80",
            ":80",
            "80:",
            "0:80",
            "80:0",
            "80:65536",
            "x:80:80",
            "80:80/dccp",
            "-1:80",
            "1:2:3:4",
            "81-80:81-80",
            "0-1:1-2",
            "80-:80-",
            "65535-65536:1-2",
        ] {
            let error = bad.parse::<Publish>().unwrap_err().to_string();
            assert!(
                error.contains("use [HOSTIP:]") || error.contains("only tcp and udp"),
                "{bad}: {error}"
            );
        }
    }

    #[test]
    fn services_have_no_address_and_no_sctp() {
        let convert = |text: &str| text.parse::<Publish>().unwrap().for_service();
        assert_eq!(convert("53:54/udp").unwrap().to_string(), "53:54/udp");
        assert!(convert("10.0.0.1:53:53").is_err() && convert("53:53/sctp").is_err());
    }

    #[test]
    fn conflicts() {
        let conflict = |a: &str, b: &str| {
            let (a, b): (Publish, Publish) = (a.parse().unwrap(), b.parse().unwrap());
            assert_eq!(a.conflict(&b), b.conflict(&a));
            a.conflict(&b).is_some()
        };
        assert!(conflict("80:1", "80:2"));
        assert!(conflict("10.0.0.1:80:1", "80:2"));
        assert!(conflict("0.0.0.0:80:1", "10.0.0.1:80:2"));
        assert!(!conflict("10.0.0.1:80:1", "10.0.0.2:80:2"));
        assert!(!conflict("80:1/udp", "80:1/tcp"));
        assert!(conflict("70-80:70-80", "80-90:1-11"));
        assert!(conflict("70-90:70-90", "10.0.0.1:80:1"));
        assert!(!conflict("70-79:70-79", "80-90:70-80"));
    }

    #[test]
    fn json_without_a_count_is_one_port_and_others_are_checked() {
        let read = |more: &str| {
            let json = format!(r#"{{"host_port":65534,"port":80{more}}}"#);
            let publish: Publish = serde_json::from_str(&json)?;
            publish.check().map(|()| publish.to_string())
        };
        assert_eq!(read("").unwrap(), "65534:80/tcp");
        assert_eq!(read(r#","count":2"#).unwrap(), "65534-65535:80-81/tcp");
        assert!(read(r#","count":3"#).is_err() && read(r#","count":0"#).is_err());
    }
}
