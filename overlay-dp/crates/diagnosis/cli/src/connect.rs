//! `network connect` and `network disconnect`: a container that is there gets a further network, or leaves one.

use std::net::IpAddr;

use anyhow::{Context, Result, ensure};
use clap::Args;
use hyper::Method;
use overlay_api::client::{call, get, post};
use overlay_api::{ContainerAdd, ContainerInfo, ContainerRemove, Instance, NetnsSpec};
use overlay_core::model::{AllowedIp, is_same_name};

use super::args::parse_netns;

/// `network connect`
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  overlay-dp network connect backend web
  overlay-dp network connect backend web --ip 10.0.1.9 --alias db")]
pub struct ConnectArgs {
    /// Network
    pub network: String,
    /// Container on this host
    pub container: String,
    /// IP address on that network [default: the next free one]
    #[arg(long)]
    pub ip: Option<IpAddr>,
    /// Additional DNS name on that network; repeatable
    #[arg(long = "alias", value_name = "NAME")]
    pub aliases: Vec<String>,
    /// Floating address that it may take over from other containers with this option, or a prefix
    /// outside the cluster's networks for which it is a router; repeatable
    #[arg(long = "allow-ip", value_name = "IP")]
    pub allow_ips: Vec<AllowedIp>,
}

/// Gives the container one more interface.
pub async fn connect(instance: &Instance, args: ConnectArgs) -> Result<ContainerInfo> {
    let name = &args.container;
    let all: Vec<ContainerInfo> = get(instance, "/v1/containers").await?;
    let here = || all.iter().filter_map(|c| Some((c, c.local.as_ref()?)));
    let mut called = here().filter(|(container, _)| is_same_name(&container.name, name));
    let (container, its) = called.next().with_context(|| {
        format!("no container '{name}' on this host: see 'overlay-dp container ls --local'")
    })?;
    ensure!(
        called.all(|(_, other)| other.netns == its.netns),
        "several containers on this host are called '{name}': use 'overlay-dp container add' with the --netns of one"
    );
    let inside = here().filter(|(_, other)| other.netns == its.netns);
    let taken: Vec<&str> = inside.map(|(_, other)| other.ifname.as_str()).collect();
    let mut names = (0..).map(|n| format!("eth{n}"));
    let ifname = names.find(|ifname| !taken.contains(&ifname.as_str()));
    let (allow_ips, allow_prefixes) = AllowedIp::split(&args.allow_ips);
    let request = ContainerAdd {
        name: Some(container.name.clone()),
        network: args.network,
        netns: netns(&its.netns)?,
        aliases: args.aliases,
        service: None,
        resolv_conf: false,
        ip: args.ip,
        mac: None,
        ifname: ifname.unwrap_or_default(),
        attachment: None,
        publish: Vec::new(),
        limit: None,
        ingress_limit: None,
        allow_ips,
        allow_prefixes,
        pod: None,
        config_differences: Vec::new(),
        runtime_binds_ports: false,
    };
    post(instance, "/v1/containers", &request).await
}

/// Takes the container's interface in that network away, or with `None` all its interfaces.
pub async fn disconnect(
    instance: &Instance,
    name: String,
    network: Option<String>,
) -> Result<Vec<ContainerInfo>> {
    let request = ContainerRemove { name, network };
    call(instance, Method::DELETE, "/v1/containers", Some(&request)).await
}

/// From what a container's namespace is called in answers.
fn netns(text: &str) -> Result<NetnsSpec> {
    match text.strip_prefix("PID ").map(str::parse) {
        Some(pid) => Ok(NetnsSpec::Pid(pid?)),
        None => parse_netns(text),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_namespace_is_found_again_by_its_text() {
        assert_eq!(netns("PID 4711").unwrap(), NetnsSpec::Pid(4711));
        assert_eq!(netns("c1").unwrap(), NetnsSpec::Name("c1".to_owned()));
        assert_eq!(
            netns("/run/netns/x").unwrap(),
            NetnsSpec::Path("/run/netns/x".into())
        );
    }
}
