//! The command line.

use std::net::IpAddr;
use std::path::PathBuf;

use clap::{Args, Parser, Subcommand};
use ipnetwork::IpNetwork;
use overlay_core::model::{Ingress, MacAddr, Multicast, Vni};

use super::admin::{ClusterCommand, HostCommand};
use super::attach::{AttachArgs, DetachArgs};
use super::key::KeyCommand;
use super::listing::Listing;
use super::mdb::MdbCommand;
use super::repeat::Repeat;
use super::service::ServiceCommand;
use super::token::TokenCommand;

/// VXLAN overlay networks for containers, with an eBPF data plane: for Docker Swarm, Kubernetes, or alone.
#[derive(Debug, Parser)]
#[command(
    name = "overlay-dp",
    version,
    after_help = "Examples:
  manager# overlay-dp swarm install --image registry.example.com/overlay-dp:0.10.0
  manager# overlay-dp swarm migrate shop_default
  manager# overlay-dp trace shop_web db --port 5432

  host1# overlay-dp attach
  host2# overlay-dp attach --join 172.31.1.5 --token OVTKN-1-…
  host1# overlay-dp network create uber-net
  host1# overlay-dp container add test.1 --network uber-net --netns c1
  host2# overlay-dp container add test.2 --network uber-net --netns c2"
)]
pub struct Cli {
    /// Agent to use, if several run on this machine (each in its own network namespace)
    #[arg(
        long,
        global = true,
        help_heading = "Global options",
        env = "OVERLAY_DP_INSTANCE",
        default_value = "default",
        value_name = "NAME"
    )]
    pub instance: String,

    /// Print JSON
    #[arg(long, global = true, help_heading = "Global options")]
    pub json: bool,

    /// What to do
    #[command(subcommand)]
    pub command: Command,
}

/// The verbs.
#[derive(Debug, Subcommand)]
pub enum Command {
    /// Run the agent on this host: create a cluster, join one, or resume
    Attach(Box<AttachArgs>),
    /// Leave the cluster, and remove everything overlay-dp created on this host
    Detach(DetachArgs),
    /// Check whether 'attach' would work here, or what a running agent finds; changes nothing
    Doctor(Box<super::doctor::DoctorArgs>),
    /// Manage networks
    #[command(subcommand)]
    Network(NetworkCommand),
    /// Manage containers on networks
    #[command(subcommand)]
    Container(ContainerCommand),
    /// Run a command in its own network namespace, attached to a network
    Run(Box<super::run::RunArgs>),
    /// Make networks available to Docker
    #[command(subcommand)]
    Docker(super::docker::DockerCommand),
    /// Install and test overlay-dp on a Docker swarm, and move its networks
    Swarm(super::swarm::SwarmArgs),
    /// Check a stack or Compose file before it is deployed
    #[command(subcommand)]
    Stack(super::stack::StackCommand),
    /// Manage services, and the ports they publish on every host
    #[command(subcommand)]
    Service(ServiceCommand),
    /// Manage policies: who may reach which containers
    #[command(subcommand)]
    Policy(super::policy::PolicyCommand),
    /// Manage the forwarding table: which MAC is behind which VTEP or port
    #[command(subcommand)]
    Fdb(FdbCommand),
    /// Show multicast groups and their members
    #[command(subcommand)]
    Mdb(MdbCommand),
    /// Show remote VTEPs
    #[command(subcommand)]
    Vtep(VtepCommand),
    /// Choose between tcx and XDP on the uplink
    #[command(subcommand)]
    Datapath(super::datapath::DatapathCommand),
    /// Manage the cluster's hosts
    #[command(subcommand, visible_alias = "node")]
    Host(HostCommand),
    /// Manage the keys of encrypted networks
    #[command(subcommand)]
    Key(KeyCommand),
    /// Manage join tokens
    #[command(subcommand)]
    Token(TokenCommand),
    /// Show the managers' quorum; back up, restore and recover the cluster
    #[command(subcommand)]
    Cluster(ClusterCommand),
    /// Check the BPF maps and the kernel against the cluster state
    #[command(after_help = VERIFY_HELP)]
    Verify {
        /// Repair what can be repaired
        #[arg(long)]
        repair: bool,
        /// Check all hosts of the cluster; only on a manager
        #[arg(long)]
        all_hosts: bool,
    },
    /// Capture packets of containers or tunnels to a pcapng file
    Capture(Box<super::capture::CaptureArgs>),
    /// Show live rates, drops and latency
    Top(super::top::TopArgs),
    /// Follow a connection from the name to the socket, and say why it fails
    Trace(super::trace::TraceArgs),
    /// Show the flows that are dropped, and why, as it happens
    Monitor(super::monitor::MonitorArgs),
    /// Show the agent's state, hooks, VTEPs, counters and drops
    #[command(after_help = "Examples:
  overlay-dp status
  overlay-dp status --json | jq .drops")]
    Status,
    /// Show the versions of this program and of the running agent
    #[command(after_help = "Example:
  overlay-dp version")]
    Version,
    /// Print a shell completion script
    Completion(super::docs::CompletionArgs),
    /// Write the manual pages
    #[command(hide = true)]
    Man(super::docs::ManArgs),
}

/// `network`
#[derive(Debug, Subcommand)]
pub enum NetworkCommand {
    /// Create a network on all hosts
    #[command(after_help = "Examples:
  overlay-dp network create uber-net
  overlay-dp network create blue --subnet 10.20.0.0/16 --gateway 10.20.0.254 --vni 5000
  overlay-dp network create green --subnet 10.30.0.0/16 --ip-range 10.30.128.0/17
  overlay-dp network create dual --ipv6
  overlay-dp network create backend --internal
  overlay-dp network create secret --encrypted
  overlay-dp network create big --subnet 10.40.0.0/16 --multicast snoop
  overlay-dp network create shop --label team=red --label stage=test
  overlay-dp network create six --subnet 2001:db8:1::/64")]
    Create(NetworkCreateArgs),
    /// List networks
    #[command(after_help = "Examples:
  overlay-dp network ls
  overlay-dp network ls --label team=red
  overlay-dp network ls --json | jq -r .[].name")]
    Ls {
        /// Only networks with this label, with any value if none is given; repeatable
        #[arg(long = "label", value_name = "NAME[=VALUE]")]
        labels: Vec<String>,
        /// How to print the list
        #[command(flatten)]
        listing: Listing,
    },
    /// Show details of networks
    #[command(after_help = "Examples:
  overlay-dp network inspect uber-net
  overlay-dp network inspect blue green --json")]
    Inspect {
        /// Names
        #[arg(required = true)]
        names: Vec<String>,
    },
    /// Change a network while its containers run
    #[command(
        group = clap::ArgGroup::new("change").required(true).multiple(true).args(["encrypted", "ingress"]),
        after_help = "Examples:
  overlay-dp network update --encrypted uber-net
  overlay-dp network update --ingress overlay-dp swarm-net")]
    Update {
        /// Name of the network
        name: String,
        /// Encrypt traffic between hosts from now on; connections stay open
        #[arg(long)]
        encrypted: bool,
        /// Who serves the published ports of a network of Docker Swarm; connections stay open
        #[arg(long, value_name = "overlay-dp|docker", value_parser = parse_ingress)]
        ingress: Option<Ingress>,
        /// Switch even if a host's firewall then opens or closes a port
        #[arg(long, requires = "ingress")]
        force: bool,
    },
    /// Connect a container of this host to a further network
    Connect(super::connect::ConnectArgs),
    /// Disconnect a container of this host from a network
    #[command(after_help = "Example:
  overlay-dp network disconnect backend web")]
    Disconnect {
        /// Network
        network: String,
        /// Container on this host
        container: String,
    },
    /// Remove all networks that no container and no service uses
    Prune(super::prune::PruneArgs),
    /// Remove networks that have no containers
    #[command(after_help = "Examples:
  overlay-dp network rm uber-net
  overlay-dp network rm blue green")]
    Rm {
        /// Names
        #[arg(required = true)]
        names: Vec<String>,
    },
}

/// `network create`
#[derive(Debug, Args)]
pub struct NetworkCreateArgs {
    /// Name of the network
    pub name: String,
    /// Subnet, IPv4 or IPv6; repeat it for both [default: the next free private /24]
    #[arg(long = "subnet", value_name = "CIDR")]
    pub subnets: Vec<IpNetwork>,
    /// Gateway of each subnet [default: its first address]
    #[arg(long = "gateway", value_name = "IP")]
    pub gateways: Vec<IpAddr>,
    /// Part of the subnet from which containers get addresses automatically
    #[arg(long, value_name = "CIDR")]
    pub ip_range: Option<IpNetwork>,
    /// Add IPv6 to IPv4 [default subnet: a /64 of the cluster's own unique local prefix]
    #[arg(long)]
    pub ipv6: bool,
    /// VNI, 1 to 16777215 [default: the next free one from 4096 up]
    #[arg(long, value_parser = parse_vni)]
    pub vni: Option<Vni>,
    /// Isolate the network: no route in or out, and no published ports
    #[arg(long)]
    pub internal: bool,
    /// Encrypt traffic between hosts (ESP, AES-256-GCM)
    #[arg(long)]
    pub encrypted: bool,
    /// Docker's spelling of --encrypted: -o encrypted
    #[arg(short = 'o', long = "opt", value_name = "encrypted[=BOOL]", value_parser = parse_option)]
    pub encrypted_options: Vec<bool>,
    /// How to handle broadcast and multicast: 'snoop' sends multicast to group members only,
    /// 'flood' sends both to every container, 'off' drops both; ARP and neighbour discovery
    /// always work [default: snoop, or off for subnets with more than 4096 addresses]
    #[arg(long, value_name = "snoop|flood|off", value_parser = parse_multicast)]
    pub multicast: Option<Multicast>,
    /// What happens to traffic that no policy matches: see 'policy default'
    #[arg(long, value_name = "ACTION", default_value = "allow")]
    pub policy_default: super::policy::DefaultArg,
    /// Label of the network, for 'network ls --label'; repeatable
    #[arg(long = "label", value_name = "NAME[=VALUE]", value_parser = parse_label)]
    pub labels: Vec<(String, String)>,
    /// Whether it may exist already
    #[command(flatten)]
    pub repeat: Repeat,
}

/// `container`
#[derive(Debug, Subcommand)]
pub enum ContainerCommand {
    /// Attach a network namespace to a network
    Add(Box<super::add::AddArgs>),
    /// Detach containers on this host
    #[command(after_help = "Examples:
  overlay-dp container rm test.1
  overlay-dp container rm web db --network uber-net")]
    Rm {
        /// Names
        #[arg(required = true)]
        names: Vec<String>,
        /// Detach from this network only [default: from all]
        #[arg(long)]
        network: Option<String>,
    },
    /// Show details of containers
    #[command(after_help = "Examples:
  overlay-dp container inspect test.1
  overlay-dp container inspect web db --json")]
    Inspect {
        /// Names
        #[arg(required = true)]
        names: Vec<String>,
    },
    /// List containers
    #[command(after_help = "Examples:
  overlay-dp container ls
  overlay-dp container ls --network uber-net --local")]
    Ls {
        /// Only those on this network
        #[arg(long)]
        network: Option<String>,
        /// Only those on this host
        #[arg(long)]
        local: bool,
        /// How to print the list
        #[command(flatten)]
        listing: Listing,
    },
}

/// `fdb`
#[derive(Debug, Subcommand)]
pub enum FdbCommand {
    /// Show entries
    #[command(
        visible_alias = "ls",
        after_help = "Examples:
  overlay-dp fdb show
  overlay-dp fdb show --network uber-net"
    )]
    Show {
        /// Only entries of this network
        #[arg(long)]
        network: Option<String>,
        /// How to print the list
        #[command(flatten)]
        listing: Listing,
    },
    /// Add a MAC behind a VTEP outside the cluster, such as a Linux vxlan device
    #[command(
        after_help = "The entry applies to this host only: add it on every host that needs to reach the VTEP. Frames \
    from the VTEP are accepted, and broadcasts are sent to it.

Example:
  overlay-dp fdb add 02:42:0a:00:00:09 --network uber-net --vtep 172.31.2.5 --ip 10.0.0.9"
    )]
    Add {
        /// MAC address
        mac: MacAddr,
        /// Network
        #[arg(long)]
        network: String,
        /// VTEP address
        #[arg(long)]
        vtep: IpAddr,
        /// IP address of that MAC, for answering ARP locally; repeatable
        #[arg(long = "ip", value_name = "IP")]
        ips: Vec<IpAddr>,
        /// Whether it may exist already
        #[command(flatten)]
        repeat: Repeat,
    },
    /// Remove a MAC added with 'fdb add'
    #[command(after_help = "Example:
  overlay-dp fdb del 02:42:0a:00:00:09 --network uber-net")]
    Del {
        /// MAC address
        mac: MacAddr,
        /// Network
        #[arg(long)]
        network: String,
    },
}

/// Says what the exit status means.
const VERIFY_HELP: &str =
    "The exit status is 0 if nothing differs or everything was repaired, and 1 otherwise, or if a host can't be checked.

Examples:
  overlay-dp verify
  overlay-dp verify --all-hosts
  overlay-dp verify --repair";

/// `vtep`
#[derive(Debug, Subcommand)]
pub enum VtepCommand {
    /// List remote VTEPs, with latency, loss and path MTU
    #[command(
        after_help = "STATE is the state of the host's agent in the cluster. DATA PATH says whether the host's data \
    path answers probes: 'answers', 'silent', or 'unknown' if it never has, as with a Linux vxlan device. LATENCY is \
    the average round-trip time of the last 100 probes, and P99 their 99th percentile. PATH MTU is the \
    largest IP packet that gets through in both directions.

Examples:
  overlay-dp vtep ls
  overlay-dp vtep ls --json | jq '.[] | {address, path_mtu}'"
    )]
    Ls(Listing),
}

/// The namespace that `--netns` names: what has a slash is a path, made absolute here, because
/// the agent runs elsewhere.
pub fn parse_netns(text: &str) -> anyhow::Result<overlay_api::NetnsSpec> {
    if text.contains('/') {
        Ok(overlay_api::NetnsSpec::Path(std::path::absolute(
            PathBuf::from(text),
        )?))
    } else {
        Ok(overlay_api::NetnsSpec::Name(text.to_owned()))
    }
}

fn parse_multicast(text: &str) -> Result<Multicast, String> {
    Multicast::named(text).ok_or_else(|| "expected snoop, flood or off".to_owned())
}

/// Parses the only driver option of Docker's that applies here. Returns whether to encrypt.
fn parse_option(text: &str) -> Result<bool, String> {
    match text {
        "encrypted" | "encrypted=" | "encrypted=true" | "encrypted=1" => Ok(true),
        "encrypted=false" | "encrypted=0" => Ok(false),
        _ => Err(
            "expected encrypted[=true|false]: other settings have options of their own".to_owned(),
        ),
    }
}

/// As Docker's: without a value it is empty.
fn parse_label(text: &str) -> Result<(String, String), String> {
    let (name, value) = text.split_once('=').unwrap_or((text, ""));
    match name.is_empty() {
        true => Err("expected NAME=VALUE".to_owned()),
        false => Ok((name.to_owned(), value.to_owned())),
    }
}

fn parse_vni(text: &str) -> Result<Vni, String> {
    let number: u32 = text
        .parse()
        .map_err(|_| format!("'{text}' is not a number"))?;
    Vni::try_from(number).map_err(|e| e.to_string())
}

fn parse_ingress(text: &str) -> Result<Ingress, &'static str> {
    Ingress::named(text).ok_or("use overlay-dp or docker")
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory as _;

    use super::*;

    #[test]
    fn the_definition_is_sound() {
        Cli::command().debug_assert();
    }

    #[test]
    fn each_command_that_does_something_has_examples() {
        let (mut commands, mut without) = (0, Vec::new());
        leaves(&mut Cli::command(), "", &mut |name, command| {
            commands += 1;
            let help = command.render_long_help().to_string();
            let examples = help.lines().skip_while(|line| !line.starts_with("Example"));
            let shown = format!("overlay-dp{name}");
            if !examples.skip(1).any(|line| line.contains(&shown)) {
                without.push(shown);
            }
        });
        assert!(commands > 30, "{commands}");
        assert!(without.is_empty(), "{without:#?}");
    }

    #[test]
    fn each_create_and_add_can_be_repeated() {
        let mut found = 0;
        leaves(&mut Cli::command(), "", &mut |name, command| {
            if name.ends_with(" create") || name.ends_with(" add") {
                let mut options = command.get_arguments().filter_map(|it| it.get_long());
                assert!(options.any(|it| it == "if-not-exists"), "{name}");
                found += 1;
            }
        });
        assert!(found >= 7, "{found}");
    }

    /// Those that have no commands of their own, with their names.
    fn leaves(
        command: &mut clap::Command,
        name: &str,
        see: &mut impl FnMut(&str, &mut clap::Command),
    ) {
        if !command.has_subcommands() {
            return see(name, command);
        }
        for sub in command.get_subcommands_mut() {
            let name = format!("{name} {}", sub.get_name());
            leaves(sub, &name, see);
        }
    }

    #[test]
    fn dockers_spellings_are_understood() {
        let parse = |line: &str| {
            let words = ["overlay-dp"].into_iter().chain(line.split(' '));
            format!("{:?}", Cli::try_parse_from(words).unwrap())
        };
        for (dockers, ours) in [
            ("node ls", "host ls"),
            (
                "run --name a --network n -p 1:2/TCP -- sh",
                "run --name a --network n --publish 1:2 -- sh",
            ),
            (
                "container add a --network n --pid 1 -p 1:2",
                "container add a --network n --pid 1 --publish 1:2",
            ),
            (
                "service create a --network n -p 1:2",
                "service create a --network n --publish 1:2",
            ),
            (
                "service update a --health-timeout 1m",
                "service update a --health-timeout 60",
            ),
        ] {
            assert_eq!(parse(dockers), parse(ours));
        }
        let mut listed = 0;
        leaves(&mut Cli::command(), "", &mut |name, command| {
            if command.get_name_and_visible_aliases().contains(&"ls") {
                assert!(parse(&format!("{} -q", name.trim())).contains("quiet: true"));
                listed += 1;
            }
        });
        assert!(listed >= 9, "{listed}");
    }

    #[test]
    fn options_that_are_missing_or_contradict_each_other_are_refused() {
        for bad in [
            "overlay-dp container add a --network n",
            "overlay-dp container add a --network n --netns c1 --pid 1",
            "overlay-dp container add --network n --netns c1",
            "overlay-dp container add a --network n --pid 1 --resolv-conf",
            "overlay-dp network create n --vni 0",
            "overlay-dp network create n -o encrypt",
            "overlay-dp service create s --network n --health-retries 1",
            "overlay-dp service update s",
            "overlay-dp service update s --no-healthcheck --check tcp:80",
            "overlay-dp service update s --no-healthcheck --health-retries 1",
            "overlay-dp network create n --multicast some",
            "overlay-dp attach --iface eth0 --data-port 0",
        ] {
            assert!(Cli::try_parse_from(bad.split(' ')).is_err(), "{bad}");
        }
    }
}
