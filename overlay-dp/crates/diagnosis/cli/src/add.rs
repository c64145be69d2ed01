//! `container add`: what can be said of a new container.

use std::net::IpAddr;

use anyhow::Result;
use clap::Args;
use overlay_api::{ContainerAdd, NetnsSpec, Publish};
use overlay_core::model::{AllowedIp, MacAddr};

use super::args::parse_netns;
use super::limit::LimitArgs;
use super::repeat::Repeat;

/// `container add`
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  overlay-dp container add test.1 --network uber-net --netns c1
  overlay-dp container add web --network uber-net --pid 4711 --ip 10.0.0.80
  overlay-dp container add --service web --network uber-net --netns c3 --resolv-conf
  overlay-dp container add www --network uber-net --netns c4 --publish 8080:80
  overlay-dp container add bulk --network uber-net --netns c5 --rate 100mbit
  overlay-dp container add lb1 --network uber-net --netns c6 --allow-ip 10.0.0.200
  overlay-dp container add db --network uber-net --netns /run/docker/netns/1a2b3c --ifname net1")]
pub struct AddArgs {
    /// Name, unique on the network [default: SERVICE.SLOT.RANDOM]
    #[arg(required_unless_present = "service")]
    name: Option<String>,
    /// Network namespace: a name as in 'ip netns', or a path
    #[arg(
        long,
        value_name = "NAME|PATH",
        required_unless_present = "pid",
        conflicts_with = "pid"
    )]
    netns: Option<String>,
    /// PID of a process in the network namespace
    #[arg(long)]
    pid: Option<u32>,
    #[command(flatten)]
    endpoint: EndpointArgs,
    /// Write /etc/netns/NAME/resolv.conf, so that commands run by 'ip netns exec NAME' resolve
    /// the network's names
    #[arg(long, conflicts_with = "pid")]
    resolv_conf: bool,
    /// Whether it may exist already
    #[command(flatten)]
    pub repeat: Repeat,
}

/// The options that `container add` shares with `run`.
#[derive(Debug, Args)]
pub struct EndpointArgs {
    /// Network
    #[arg(long)]
    network: String,
    /// IP address [default: the next free one]
    #[arg(long)]
    ip: Option<IpAddr>,
    /// MAC address [default: two bytes, usually 02:42, followed by the IPv4 address]
    #[arg(long, value_name = "MAC")]
    mac_address: Option<MacAddr>,
    /// Name of the interface inside the container
    #[arg(long, default_value = "eth0", value_name = "NAME")]
    ifname: String,
    /// Additional DNS name; repeatable
    #[arg(long = "alias", value_name = "NAME")]
    aliases: Vec<String>,
    /// Service that the container is a task of
    #[arg(long, value_name = "NAME")]
    service: Option<String>,
    /// Publish a port, or a range such as 5000-5099:5000-5099, on this host; repeatable
    #[arg(short, long, value_name = "[HOSTIP:]HOSTPORT:PORT[/udp]")]
    publish: Vec<Publish>,
    /// How much it may send
    #[command(flatten)]
    limit: LimitArgs,
    /// Floating address that it may take over from other containers with this option, or a prefix
    /// outside the cluster's networks for which it is a router; repeatable
    #[arg(long = "allow-ip", value_name = "IP")]
    allow_ips: Vec<AllowedIp>,
}

impl AddArgs {
    /// What the agent is asked for.
    pub fn request(self) -> Result<ContainerAdd> {
        let netns = match (self.netns, self.pid) {
            (Some(text), _) => parse_netns(&text)?,
            (None, Some(pid)) => NetnsSpec::Pid(pid),
            (None, None) => unreachable!("the command line asks for one of them"),
        };
        Ok(ContainerAdd {
            resolv_conf: self.resolv_conf,
            ..self.endpoint.request(self.name, netns)
        })
    }
}

impl EndpointArgs {
    /// The request to attach a namespace with these options.
    pub fn request(self, name: Option<String>, netns: NetnsSpec) -> ContainerAdd {
        let (allow_ips, allow_prefixes) = AllowedIp::split(&self.allow_ips);
        ContainerAdd {
            name,
            network: self.network,
            netns,
            ip: self.ip,
            mac: self.mac_address,
            ifname: self.ifname,
            aliases: self.aliases,
            service: self.service,
            resolv_conf: false,
            attachment: None,
            publish: self.publish,
            limit: self.limit.limit(),
            ingress_limit: self.limit.ingress_limit(),
            allow_ips,
            allow_prefixes,
            pod: None,
            config_differences: Vec::new(),
            runtime_binds_ports: false,
        }
    }
}
