//! The options of `attach` and `detach`.

use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use overlay_api::datapath::{Datapath, OnExit};
use overlay_common::punt::CRYPT_QUEUES;
use overlay_core::model::Name;
use overlay_dataplane::slowpath::FloodLimit;

use super::docker::DockerArgs;

/// `attach`
#[derive(Debug, Args)]
#[command(
    after_help = "The agent runs in the foreground and logs to standard error; RUST_LOG sets the log level. On \
    Ctrl-C or SIGTERM it detaches its containers and removes everything it created on the host, but the host stays a \
    member of the cluster: the next 'attach' resumes. After a crash the data path keeps running, and the next \
    'attach' takes it over.

Under systemd the agent waits for an uplink that is missing, down or has no address; otherwise that is an error.

Examples:
  overlay-dp attach                                    # the first host creates the cluster
  overlay-dp attach --join 172.31.1.5 --token OVTKN-1-…
  overlay-dp attach                                    # later: resume membership
  overlay-dp attach --iface eth1                       # the other hosts are not behind the default route
  overlay-dp attach --advertise-addr 198.51.100.1      # a cloud server's public address
  overlay-dp attach --nat-traversal                    # hosts behind NAT may join this one
  overlay-dp attach --on-exit keep                     # under systemd: restarts don't stop traffic"
)]
pub struct AttachArgs {
    /// Uplink: the interface that reaches the other hosts [default: the previous uplink; else the
    /// interface with the route to --join, or with the default route]
    #[arg(long, value_name = "NAME")]
    pub iface: Option<String>,
    /// Managers of the cluster to join, separated by commas: addresses or DNS names, with or without
    /// :PORT; a member needs no token, and finds managers that have moved by this
    #[arg(long, value_name = "ADDRESS")]
    pub join: Option<String>,
    /// Kubernetes Secret that says where to join, in the agent's pod's namespace: while it is empty,
    /// the first host creates the cluster and fills it in
    #[arg(long, value_name = "NAME", conflicts_with = "join")]
    pub join_secret: Option<String>,
    /// Join token, as printed by 'overlay-dp token show' on that manager
    #[arg(
        long,
        env = super::token_arg::VARIABLE,
        hide_env_values = true,
        value_name = "TOKEN"
    )]
    pub token: Option<String>,
    /// Hooks for the data path
    #[arg(long, value_enum, default_value_t)]
    pub datapath: Datapath,
    /// Upper limit of the containers' MTU [default: the uplink's minus 50, or 70 over IPv6]
    #[arg(long, value_name = "BYTES")]
    pub mtu: Option<u32>,
    /// VTEP address, IPv4 or IPv6: one of any interface, or the public address of a 1:1 NAT [default:
    /// the previous one; else a stable one of the uplink]
    #[arg(long, value_name = "IP")]
    pub advertise_addr: Option<IpAddr>,
    /// UDP port for VXLAN; the same on all hosts [default: the cluster's; for a new one 4789, or
    /// 4790 beside Docker Swarm]
    #[arg(long, value_name = "PORT", value_parser = clap::value_parser!(u16).range(1..))]
    pub data_port: Option<u16>,
    /// UDP port for ESP, for encrypted networks; the same on all hosts [default: the cluster's; for a new
    /// one 4500]
    #[arg(long, value_name = "PORT", value_parser = clap::value_parser!(u16).range(1..))]
    pub esp_port: Option<u16>,
    /// Key rotation interval for encrypted networks
    #[arg(long, default_value = "12h", value_name = "TIME", value_parser = parse_lifetime)]
    pub key_lifetime: Duration,
    /// Workers that encrypt and decrypt, 1 to 8 [default: one for each CPU]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u8).range(1..=i64::from(CRYPT_QUEUES)))]
    pub crypt_workers: Option<u8>,
    /// Encrypt all networks that are created on this host, as 'network create --encrypted' does
    #[arg(long)]
    pub encrypt_networks: bool,
    /// Broadcast and multicast frames per second that each container may send; 0 for no limit
    #[arg(long, default_value_t = FloodLimit::default().frames, value_name = "FRAMES")]
    pub flood_limit: u32,
    /// Broadcast and multicast bytes per second that each container may send; 0 for no limit
    #[arg(long, default_value_t = FloodLimit::default().bytes, value_name = "BYTES")]
    pub flood_limit_bytes: u64,
    /// UDP port for joining, and between managers
    #[arg(long, default_value_t = 2377, value_name = "PORT", value_parser = clap::value_parser!(u16).range(1..))]
    pub control_port: u16,
    /// UDP port for gossip [default: as at the last start; at first 7946, or 7947 beside Docker
    /// Swarm]
    #[arg(long, value_name = "PORT", value_parser = clap::value_parser!(u16).range(1..))]
    pub gossip_port: Option<u16>,
    /// Let hosts behind NAT join, as 'cluster nat-traversal on' does; for a manager
    #[arg(long)]
    pub nat_traversal: bool,
    /// UDP port for NAT traversal: a worker's own, or with --nat-traversal the relays' [default: the
    /// relays', 4501 at first; behind NAT, any]
    #[arg(long, value_name = "PORT", value_parser = clap::value_parser!(u16).range(1..))]
    pub path_port: Option<u16>,
    /// The relays' TCP port, for joining where UDP is blocked, and for --nat-traversal; 0 for none
    #[arg(long, default_value_t = 443, value_name = "PORT")]
    pub tls_port: u16,
    /// Name of this host in the cluster [default: its hostname]
    #[arg(long, value_name = "NAME")]
    pub host_name: Option<String>,
    /// Networks that this host itself reaches, also while it has no container there; repeat it, or
    /// separate them by commas
    #[arg(long, value_name = "NETWORK", value_delimiter = ',')]
    pub connect: Vec<String>,
    /// What happens to containers and data path when the agent is stopped
    #[arg(long, value_enum, default_value_t)]
    pub on_exit: OnExit,
    /// Group whose members may use the other commands, which is equivalent to root access [default:
    /// overlay-dp, if that group exists]
    #[arg(long, value_name = "GROUP")]
    pub group: Option<String>,
    /// File with the host's DNS servers, to which all names outside the overlay are forwarded
    #[arg(long, default_value = "/etc/resolv.conf", value_name = "FILE")]
    pub resolv_conf: PathBuf,
    /// Serve the status page and Prometheus metrics on this address, without a password [default
    /// without an address: 127.0.0.1:9478]
    #[arg(long, value_name = "ADDR:PORT", num_args = 0..=1, default_missing_value = "127.0.0.1:9478")]
    pub metrics: Option<SocketAddr>,
    /// Further DNS name that the status page is opened by, besides the host's own; repeatable
    #[arg(long = "metrics-name", value_name = "NAME", requires = "metrics")]
    pub metrics_names: Vec<String>,
    /// Let containers read the status page and the metrics
    #[arg(long, requires = "metrics")]
    pub metrics_containers: bool,
    /// Log packets that the eBPF programs drop or pass to the agent (slow)
    #[arg(long)]
    pub bpf_log: bool,
    /// Save most of the kernel's memory for maps, with room for an eighth of the endpoints, VIPs and connections
    #[arg(long, env = "OVERLAY_DP_SMALL_MAPS", value_parser = clap::builder::BoolishValueParser::new())]
    pub small_maps: bool,
    /// Don't try another task when one refuses or doesn't answer a connection that this host balances
    #[arg(long, env = "OVERLAY_DP_NO_REDISPATCH", value_parser = clap::builder::BoolishValueParser::new())]
    pub no_redispatch: bool,
    /// For tests and benchmarks: treat GSO packets as kernels before 7.3 require
    #[arg(long, hide = true, env = "OVERLAY_DP_KEEP_TUNNEL_GSO", value_parser = clap::builder::BoolishValueParser::new())]
    pub keep_tunnel_gso: bool,
    /// Threads for the control plane: 1 saves CPU time, and managers of thousands of hosts need more
    #[arg(long, value_name = "N", default_value_t = 2, value_parser = clap::value_parser!(u8).range(1..))]
    pub threads: u8,
    /// Docker's plugin
    #[command(flatten)]
    pub docker: DockerArgs,
}

/// `detach`
#[derive(Debug, Args)]
#[command(
    after_help = "A manager first becomes a worker, which the leader refuses if the managers that answer would \
    then be no majority. Without a running agent, this removes what that one has left, and the other hosts notice by \
    themselves that this host is gone; a manager then needs --force.

Examples:
  overlay-dp detach
  overlay-dp detach --force      # the only manager: this deletes the cluster"
)]
pub struct DetachArgs {
    /// Detach a manager even if that deletes the cluster, or may cost its quorum; and a node that runs
    /// tasks of Docker Swarm on the cluster's networks
    #[arg(long)]
    pub force: bool,
}

/// The hostname. If that is not a valid name, derives one from it, and says so on standard error.
pub fn default_host_name() -> Name {
    let system = rustix::system::uname();
    let text = system.nodename().to_string_lossy();
    text.parse().unwrap_or_else(|_| {
        let name = Name::derived_from(system.nodename().to_bytes());
        eprintln!(
            "warning: the hostname {text:?} is not a valid name, so this host is called '{name}': \
             --host-name sets another"
        );
        name
    })
}

fn parse_lifetime(text: &str) -> anyhow::Result<Duration> {
    crate::duration::parse_within(text, "10s", "168h")
}
