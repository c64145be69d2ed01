//! The options that `service create` and `service update` share.

use anyhow::{Context as _, Result, bail};
use clap::Args;
use overlay_api::{Publish, split_protocol};
use overlay_core::health::{CheckUpdate, Probe};
use overlay_core::model::{PortSelector, ServicePort};

/// The options of a health check.
#[derive(Debug, Args)]
pub struct CheckArgs {
    /// Health check: prefer tasks that accept a TCP connection, or answer an HTTP request with a
    /// status below 400
    #[arg(long, value_name = "tcp:PORT|http:PORT/PATH")]
    check: Option<Probe>,
    /// Time between health checks of a task, at most 1 s while it fails [default in a new check: 5]
    #[arg(long, value_name = "TIME", value_parser = parse_duration)]
    health_interval: Option<u32>,
    /// Timeout of a health check [default in a new check: 3]
    #[arg(long, value_name = "TIME", value_parser = parse_duration)]
    health_timeout: Option<u32>,
    /// Failed checks in a row before a task is considered unhealthy [default in a new check: 3]
    #[arg(long, value_name = "NUMBER")]
    health_retries: Option<u32>,
}

impl CheckArgs {
    /// The ids of the options that mean nothing without a probe.
    pub const TUNING: [&str; 3] = ["health_interval", "health_timeout", "health_retries"];
}

impl From<CheckArgs> for CheckUpdate {
    fn from(args: CheckArgs) -> CheckUpdate {
        CheckUpdate {
            probe: args.check,
            interval_ms: args.health_interval,
            timeout_ms: args.health_timeout,
            retries: args.health_retries,
        }
    }
}

/// Parses a port or range to publish on every host, at all its addresses.
pub fn parse_port(text: &str) -> Result<ServicePort> {
    short_form(text)?.parse::<Publish>()?.for_service()
}

/// Parses `[HOSTPORT:]PORT[/PROTOCOL]`.
pub fn parse_selector(text: &str) -> Result<PortSelector> {
    let text = short_form(text)?;
    let (ports, protocol) = split_protocol(&text)?;
    let (host_ports, ports) = ports
        .split_once(':')
        .map_or((None, ports), |(host, ports)| (Some(host), ports));
    Ok(PortSelector {
        host_ports: host_ports.map(str::parse).transpose()?,
        ports: ports.parse()?,
        protocol: protocol.for_service()?,
    })
}

/// Turns Docker's `published=8080,target=80,protocol=udp` into `8080:80/udp`.
fn short_form(text: &str) -> Result<String> {
    if !text.contains('=') {
        return Ok(text.to_owned());
    }
    let (mut published, mut target, mut protocol) = (String::new(), None, "tcp");
    for field in text.split(',') {
        match field.split_once('=') {
            Some(("published", ports)) => published = format!("{ports}:"),
            Some(("target", ports)) => target = Some(ports),
            Some(("protocol", name)) => protocol = name,
            Some(("mode", "ingress")) => {}
            Some(("mode", "host")) => {
                bail!(
                    "a service publishes on every host: for one host, use 'container add --publish'"
                )
            }
            _ => bail!("'{field}' is not a field of a port: use published=, target= and protocol="),
        }
    }
    let target = target.context("the tasks' port is missing: add target=PORT")?;
    Ok(format!("{published}{target}/{protocol}"))
}

/// Returns milliseconds.
fn parse_duration(text: &str) -> Result<u32> {
    Ok(crate::duration::parse_within(text, "100ms", "1h")?
        .as_millis()
        .try_into()?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ports_are_read_in_both_of_dockers_forms() {
        for (text, port) in [
            ("8080:80/UDP", "8080:80/udp"),
            ("published=8080,target=80", "8080:80/tcp"),
            (
                "mode=ingress,target=1-2,published=3-4,protocol=udp",
                "3-4:1-2/udp",
            ),
        ] {
            assert_eq!(parse_port(text).unwrap().to_string(), port);
            assert_eq!(parse_selector(text).unwrap().to_string(), port);
        }
        for text in ["80", "target=80"] {
            assert_eq!(parse_selector(text).unwrap().to_string(), "80/tcp");
            assert!(parse_port(text).is_err());
        }
        for bad in [
            "",
            "0",
            "10.0.0.1:1:2",
            "published=1",
            "published=1,target=2,mode=host",
            "a=b",
        ] {
            assert!(
                parse_port(bad).is_err() && parse_selector(bad).is_err(),
                "{bad}"
            );
        }
    }

    #[test]
    fn durations_are_seconds_or_have_units() {
        for (text, ms) in [
            ("2", 2000),
            ("0.5", 500),
            ("100ms", 100),
            ("1m30s", 90_000),
            ("1h", 3_600_000),
        ] {
            assert_eq!(parse_duration(text).unwrap(), ms, "{text}");
        }
        for bad in ["", "s", "1m30", "5x", "5é", "-1", "NaN", "10ms", "2h"] {
            assert!(parse_duration(bad).is_err(), "{bad}");
        }
    }
}
