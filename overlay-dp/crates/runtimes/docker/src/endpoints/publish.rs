//! `docker run -p`: publishes a container's ports on the host.
//!
//! Docker sends the ports to the network that is the container's way out, and never to one that it
//! knows to be internal. It accepts no information in the reply, so nobody would learn which of the
//! host's ports the driver has chosen. Such containers get Docker's bridge instead.

use anyhow::{Context, Result, bail, ensure};
use overlay_api::PortProtocol;
use overlay_api::Publish;
use serde::Deserialize;

use crate::endpoints::Endpoints;
use crate::records::DockerEndpoint;
use crate::wire::short;
use crate::wire::{EndpointRequest, PORT_MAP};

/// Protocol numbers assigned by IANA.
const TCP: u8 = 6;
const UDP: u8 = 17;
const SCTP: u8 = 132;

/// A published port (libnetwork's `types.PortBinding`).
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct PortBinding {
    proto: u8,
    /// The container's port.
    port: u16,
    /// Empty for all addresses of the host.
    #[serde(rename = "HostIP")]
    host_ip: Option<String>,
    /// 0 if the driver is to choose a port.
    host_port: u16,
    /// If higher than `host_port`, the driver is to choose a port from this range.
    host_port_end: u16,
}

impl PortBinding {
    fn publish(&self) -> Result<Publish> {
        let protocol = match self.proto {
            TCP => PortProtocol::Tcp,
            UDP => PortProtocol::Udp,
            SCTP => bail!("sctp can't be published: only tcp and udp can"),
            other => bail!("protocol {other} can't be published: only tcp and udp can"),
        };
        let PortBinding {
            port, host_port, ..
        } = *self;
        ensure!(port != 0, "port 0 of the container can't be published");
        let name = protocol.name();
        ensure!(
            host_port != 0,
            "a network plugin can't choose the host's port for {port}/{name}: name one, as in -p \
             {port}:{port}/{name}, and omit -P"
        );
        ensure!(
            self.host_port_end <= host_port,
            "a network plugin can't choose one of the host's ports {host_port} to {} for \
             {port}/{name}: name one, as in -p {host_port}:{port}/{name}",
            self.host_port_end
        );
        let host_ip = match self.host_ip.as_deref().unwrap_or_default() {
            "" => None,
            text => {
                let ip = text.parse();
                Some(ip.with_context(|| format!("'{text}' is not an address"))?)
            }
        };
        Ok(Publish {
            host_ip,
            host_port,
            port,
            protocol,
            count: overlay_api::PortCount::ONE,
        })
    }
}

fn bindings(ask: &EndpointRequest) -> Result<Vec<PortBinding>> {
    let ports = ask.options.as_ref().and_then(|it| it.get(PORT_MAP));
    let ports = ports
        .map(Option::<Vec<PortBinding>>::deserialize)
        .transpose();
    Ok(ports
        .context("can't parse the published ports (-p) in Docker's request")?
        .flatten()
        .unwrap_or_default())
}

/// Parses the ports of `-p`.
pub(crate) fn read_ports(ask: &EndpointRequest) -> Result<Vec<Publish>> {
    bindings(ask)?.iter().map(PortBinding::publish).collect()
}

/// Whether a container has ports that only Docker can publish.
pub(crate) fn needs_docker(ask: &EndpointRequest) -> Result<bool> {
    let is_dockers =
        |it: &PortBinding| it.proto == SCTP || it.host_port == 0 || it.host_port_end > it.host_port;
    Ok(bindings(ask)?.iter().any(is_dockers))
}

impl Endpoints {
    /// Publishes the ports of `-p`. If this fails, Docker doesn't start the container.
    pub(crate) async fn publish(&self, ask: EndpointRequest) -> Result<()> {
        let id = ask.endpoint_id.clone();
        let endpoint = self.record(&id).ok();
        if endpoint.as_ref().is_some_and(|endpoint| endpoint.bridged) {
            return Ok(());
        }
        let publish = read_ports(&ask)?;
        let Some(endpoint) = endpoint else {
            ensure!(publish.is_empty(), "no endpoint {}", short(&id));
            return Ok(());
        };
        if publish.is_empty() && endpoint.publish.is_empty() {
            return Ok(());
        }
        // Save the ports first, so that the next agent publishes them if this one crashes.
        self.note(&id, &publish)?;
        let published = async {
            self.agent
                .publish_docker_ports(&id, publish.clone())
                .await?;
            if publish.is_empty() {
                return Ok(());
            }
            let network = self.network_of(&endpoint.network).await?;
            match self.agent.wait_for_egress(&network).await? {
                Some(problem) => bail!("ports can't be published: {problem}"),
                None => Ok(()),
            }
        };
        if let Err(error) = published.await {
            self.unpublish(&id).await?;
            return Err(error);
        }
        Ok(())
    }

    /// Stops publishing an endpoint's ports.
    pub(crate) async fn unpublish(&self, id: &str) -> Result<()> {
        self.note(id, &[])?;
        self.agent.publish_docker_ports(id, Vec::new()).await
    }

    /// Publishes the recorded ports of all endpoints again, in case a container's port was created
    /// again and has lost them. If another program uses one of the host's ports, this fails
    /// after it has tried all others.
    pub(crate) async fn publish_again(&self) -> Result<()> {
        let all = self.store.read(|records| {
            let publishing = records
                .endpoints
                .iter()
                .filter(|(_, it)| !it.publish.is_empty());
            publishing.map(|(id, _)| id.clone()).collect::<Vec<_>>()
        });
        let mut result = Ok(());
        for id in all {
            let mut last = None;
            // Docker may have changed the ports in the meantime.
            while let Ok(DockerEndpoint { publish, .. }) = self.record(&id)
                && last.as_ref() != Some(&publish)
            {
                let published = self.agent.publish_docker_ports(&id, publish.clone()).await;
                result = result.and(published.with_context(|| {
                    format!("can't publish the ports of endpoint {} again", short(&id))
                }));
                last = Some(publish);
            }
        }
        result
    }

    fn note(&self, id: &str, publish: &[Publish]) -> Result<()> {
        self.update_record(id, |record| record.publish = publish.to_vec())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn of(json: &str) -> Result<String> {
        let binding: PortBinding = serde_json::from_str(json)?;
        Ok(binding.publish()?.to_string())
    }

    #[test]
    fn what_docker_writes_is_read() {
        let all = r#"{"Proto":6,"IP":"","Port":80,"HostIP":"","HostPort":8080,"HostPortEnd":8080}"#;
        assert_eq!(of(all).unwrap(), "8080:80/tcp");
        let one = r#"{"Proto":17,"Port":53,"HostIP":"192.0.2.1","HostPort":53}"#;
        assert_eq!(of(one).unwrap(), "192.0.2.1:53:53/udp");
        let six = r#"{"Proto":6,"Port":80,"HostIP":"::1","HostPort":80,"HostPortEnd":80}"#;
        assert_eq!(of(six).unwrap(), "[::1]:80:80/tcp");
        for (bad, words) in [
            (r#"{"Proto":132,"Port":80,"HostPort":80}"#, "sctp"),
            (r#"{"Proto":1,"Port":80,"HostPort":80}"#, "only tcp and udp"),
            (r#"{"Proto":6,"Port":80}"#, "-p 80:80/tcp"),
            (r#"{"Proto":6,"HostPort":80}"#, "port 0"),
            (
                r#"{"Proto":6,"Port":80,"HostPort":8000,"HostPortEnd":8001}"#,
                "8000 to 8001",
            ),
            (
                r#"{"Proto":6,"Port":80,"HostPort":80,"HostIP":"x"}"#,
                "not an address",
            ),
        ] {
            let error = of(bad).unwrap_err().to_string();
            assert!(error.contains(words), "{bad}: {error}");
        }
    }
}
