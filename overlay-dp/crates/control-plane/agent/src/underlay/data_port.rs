//! Holds the tunnels' UDP port, so that packets which aren't ours don't end up at another tunnel or
//! program, and so that a second agent is noticed.

use std::net::{IpAddr, UdpSocket};

use anyhow::{Context, Result, anyhow};
use overlay_host::Netlink;
use rustix::io::Errno;

use crate::options::Options;

/// What holds the port.
pub enum DataPort {
    /// An idle vxlan device, which outlives the agent: see [`Netlink::create_outer_gro`].
    Device,
    /// A socket on the VTEP address, for kernels without vxlan devices.
    Socket { _held: UdpSocket },
}

impl DataPort {
    /// Takes the port.
    ///
    /// # Errors
    /// Returns an error if something else uses the port.
    pub async fn hold(host: &Netlink, options: &Options, address: IpAddr) -> Result<DataPort> {
        let port = options.data_port;
        let owner = options.instance.owner();
        match host.create_outer_gro(port, &owner).await {
            Ok(()) => {
                if let Err(error) = host.create_headroom(port, &owner).await {
                    tracing::info!(%error, "UDP from containers is slightly slower");
                }
                Ok(DataPort::Device)
            }
            Err(error) if errno(&error) == Some(Errno::ADDRINUSE) => Err(taken(host, port).await),
            Err(error) if errno(&error) == Some(Errno::OPNOTSUPP) => {
                tracing::warn!(
                    "this kernel has no vxlan device, which receive offload (GRO) of tunnels \
                     needs: bulk transfers take more CPU"
                );
                match UdpSocket::bind((address, port)) {
                    Ok(held) => Ok(DataPort::Socket { _held: held }),
                    Err(error) if error.kind() == std::io::ErrorKind::AddrInUse => {
                        Err(taken(host, port).await)
                    }
                    Err(error) => Err(anyhow!("can't use port {port}/udp on {address}: {error}")),
                }
            }
            Err(error) => Err(error.into()),
        }
    }
}

fn errno(error: &overlay_host::Error) -> Option<Errno> {
    error.errno().map(Errno::from_raw_os_error)
}

/// The error for a data port that a socket of another program, or of the kernel, is bound to.
#[derive(Debug, thiserror::Error)]
#[error(
    "port {0}/udp is in use: stop the program that uses it (see 'ss -ulpn'), or create the \
     cluster with --data-port {other} on all hosts",
    other = alternative(self.0)
)]
pub struct DataPortTaken(u16);

impl DataPortTaken {
    /// The message for the case that the host is in a Docker swarm.
    pub fn by_swarm(&self) -> String {
        format!(
            "port {}/udp is used by Docker Swarm: create the cluster with --data-port {}, or the swarm \
             with another --data-path-port",
            self.0,
            alternative(self.0)
        )
    }
}

/// An error that names what uses the port, and what to do. It suggests another port only for a new
/// cluster, since an existing one keeps its port.
pub async fn taken(host: &Netlink, port: u16) -> anyhow::Error {
    match host.vxlan_on(port).await {
        Ok(Some(device)) => anyhow!(
            "port {port}/udp is used by interface {device}: delete it if it is not needed, or \
             create the cluster with --data-port {} on all hosts",
            alternative(port)
        ),
        _ => DataPortTaken(port).into(),
    }
}

fn alternative(port: u16) -> u16 {
    if port == 4789 { 4790 } else { 4789 }
}

/// Opens the socket that sends probes of the data path.
pub fn echo_socket(address: IpAddr) -> Result<UdpSocket> {
    overlay_host::echo_socket(address)
        .with_context(|| format!("can't open a UDP socket on {address}"))
}
