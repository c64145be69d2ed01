//! Ports of the host that a runtime asks to publish.

use std::net::IpAddr;

use hyper::Method;
use overlay_api::client::{call, post};
use overlay_api::{AttachmentRef, ContainerAdd, ContainerInfo, Instance, PortCount, Publish};
use serde::Deserialize;

/// A port mapping, in the spelling of CNI (`hostPort`) or netavark (`host_port`).
#[derive(Clone, Debug, Deserialize)]
pub struct PortMapping {
    #[serde(alias = "hostPort")]
    host_port: u16,
    #[serde(alias = "containerPort")]
    container_port: u16,
    /// Empty for TCP. May be a list, separated by commas.
    #[serde(default)]
    protocol: String,
    /// Empty for all addresses of the host.
    #[serde(default, alias = "hostIP")]
    host_ip: String,
    /// Number of consecutive ports; one if absent.
    range: Option<u16>,
}

impl PortMapping {
    /// Returns one entry for each protocol, or none if `host_port` is 0.
    ///
    /// # Errors
    /// Fails if a port, the address or a protocol is invalid or can't be published.
    pub fn publish(&self) -> Result<Vec<Publish>, String> {
        if self.host_port == 0 {
            return Ok(Vec::new());
        }
        let host_ip = Some(self.host_ip.as_str()).filter(|ip| !ip.is_empty());
        let parse = |ip: &str| {
            ip.parse()
                .map_err(|_| format!("'{ip}' is not an IP address"))
        };
        let host_ip: Option<IpAddr> = host_ip.map(parse).transpose()?;
        let names = match self.protocol.as_str() {
            "" => "tcp",
            names => names,
        };
        let count = self.range.and_then(PortCount::new).unwrap_or_default();
        let entry = |name: &str| {
            // Parse the protocol as the command line does.
            let text = format!("{}:{}/{name}", self.host_port, self.container_port);
            let publish = Publish {
                host_ip,
                count,
                ..text.parse()?
            };
            publish.check().map(|()| publish)
        };
        let all: anyhow::Result<_> = names.split(',').map(entry).collect();
        all.map_err(|error| format!("{error:#}"))
    }
}

/// Returns the entries of all mappings.
///
/// # Errors
/// Same as [`PortMapping::publish`].
pub fn published(mappings: &[PortMapping]) -> Result<Vec<Publish>, String> {
    let each = mappings.iter().map(PortMapping::publish);
    Ok(each.collect::<Result<Vec<_>, _>>()?.concat())
}

/// Attaches a runtime's container.
///
/// # Errors
/// Same as [`call`].
pub async fn attach(instance: &Instance, request: ContainerAdd) -> anyhow::Result<ContainerInfo> {
    post(instance, "/v1/containers", &request).await
}

/// Detaches a runtime's container.
///
/// # Errors
/// Same as [`call`].
pub async fn detach(instance: &Instance, which: &AttachmentRef) -> anyhow::Result<()> {
    call::<_, Vec<ContainerInfo>>(instance, Method::DELETE, "/v1/attachments", Some(which)).await?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn of(json: &str) -> Result<String, String> {
        let mappings: Vec<PortMapping> = serde_json::from_str(json).unwrap();
        let all = published(&mappings)?;
        Ok(all.iter().map(|p| format!("{p} ")).collect())
    }

    #[test]
    fn both_spellings_are_read() {
        let cni = r#"[{"hostPort":8080,"containerPort":80,"protocol":"TCP","hostIP":"127.0.0.1"},
                      {"hostPort":0,"containerPort":81}]"#;
        assert_eq!(of(cni).unwrap(), "127.0.0.1:8080:80/tcp ");
        let netavark = r#"[{"host_ip":"","host_port":53,"container_port":1053,"protocol":"tcp,udp","range":2}]"#;
        assert_eq!(
            of(netavark).unwrap(),
            "53-54:1053-1054/tcp 53-54:1053-1054/udp "
        );
        for bad in [
            r#"[{"host_port":80,"container_port":80,"protocol":"dccp"}]"#,
            r#"[{"host_port":80,"container_port":0}]"#,
            r#"[{"host_port":65535,"container_port":80,"range":2}]"#,
            r#"[{"host_port":80,"container_port":80,"host_ip":"x"}]"#,
        ] {
            assert!(of(bad).is_err(), "{bad}");
        }
    }
}
