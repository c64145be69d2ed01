//! `service`

mod options;
mod render;

use std::net::IpAddr;

use anyhow::Result;
use clap::{ArgGroup, Subcommand, ValueEnum};
use overlay_api::Instance;
use overlay_api::client::{get, post};
use overlay_api::services::{ServiceDetail, ServiceInfo, describe_hold};
use overlay_core::cluster_state::{ServiceSpec, ServiceUpdate};
use overlay_core::health::CheckUpdate;
use overlay_core::model::{Balancing, EndpointMode, PortSelector, ServicePort};

use options::{CheckArgs, parse_port, parse_selector};
use render::{one, rows, tasks};

use super::batch::Batch;
use super::listing::Listing;
use super::repeat::Repeat;
use super::{delete, lines, path_part, print};

/// Subcommands of `service`.
#[derive(Debug, Subcommand)]
pub enum ServiceCommand {
    /// Create a service on all hosts
    #[command(
        group = ArgGroup::new("tuning").multiple(true).args(CheckArgs::TUNING).requires("check"),
        after_help = "Containers added to the network with '--service NAME' are the service's tasks. Containers on \
    the network reach it by name at a virtual IP (VIP): every TCP connection, and every client port of UDP, is \
    assigned to one task and stays with it as long as the task exists. 'tasks.NAME' resolves to the tasks' own \
    addresses. Published ports are open on every host of the cluster, and lead to a task on any host. In both cases \
    the task sees the client's real address.

Examples:
  overlay-dp service create web --network uber-net
  overlay-dp service create db --network uber-net --ip 10.0.0.53
  overlay-dp service create cache --network uber-net --endpoint-mode dnsrr
  overlay-dp service create web --network uber-net --publish 8080:80
  overlay-dp service create ftp --network uber-net --sticky -p 21:21 -p 21000-21099:21000-21099
  overlay-dp service create api --network uber-net --check http:8080/healthz --health-interval 2
  overlay-dp service create dns --network uber-net --publish 53:53/udp --publish 53:53"
    )]
    Create {
        /// Name, as used by 'container add --service'
        name: String,
        /// Network
        #[arg(long)]
        network: String,
        /// Publish a port of the tasks, or a range of ports, on every host; repeatable
        #[arg(short, long, value_name = "HOSTPORT:PORT[/udp]", value_parser = parse_port)]
        publish: Vec<ServicePort>,
        /// What the service's name resolves to
        #[arg(long, value_name = "MODE", default_value = "vip")]
        endpoint_mode: Mode,
        /// Virtual IP [default: the next free address]
        #[arg(long, value_name = "ADDR")]
        ip: Option<IpAddr>,
        /// Send all connections from one client address to the same task
        #[arg(long)]
        sticky: bool,
        /// Use only a host's own tasks while one of them is ready
        #[arg(long)]
        prefer_local: bool,
        /// Let new TCP connections wait up to this long while no task accepts them, instead of refusing them
        #[arg(long, value_name = "DURATION", value_parser = Balancing::parse_hold)]
        hold: Option<u8>,
        /// The health check
        #[command(flatten)]
        check: CheckArgs,
        /// Whether it may exist already
        #[command(flatten)]
        repeat: Repeat,
    },
    /// Change the published ports, the balancing or the health check of a service, and keep its VIP
    #[command(
        override_usage = "overlay-dp service update [OPTIONS] <NAME>",
        group = ArgGroup::new("change").required(true).multiple(true)
            .args(["publish_add", "publish_rm", "no_healthcheck", "check", "sticky", "prefer_local", "hold"]).args(CheckArgs::TUNING),
        after_help = "Connections stay open, except those to a published port that is removed or leads to \
    another port afterwards. All changes of one command take effect together.

Examples:
  overlay-dp service update web --publish-add 8443:443 --publish-rm 80
  overlay-dp service update sip --publish-rm 10000-10999/udp --publish-add 10000-19999:10000-19999/udp
  overlay-dp service update api --check http:8080/ready --health-interval 2s
  overlay-dp service update web --sticky --prefer-local=false
  overlay-dp service update api --no-healthcheck"
    )]
    Update {
        /// Name
        name: String,
        /// Publish a further port or range; repeatable
        #[arg(long, value_name = "HOSTPORT:PORT[/udp]", value_parser = parse_port)]
        publish_add: Vec<ServicePort>,
        /// Stop publishing a port or range of the tasks; repeatable
        #[arg(long, value_name = "[HOSTPORT:]PORT[/udp]", value_parser = parse_selector)]
        publish_rm: Vec<PortSelector>,
        /// Send all connections from one client address to the same task
        #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
        sticky: Option<bool>,
        /// Use only a host's own tasks while one of them is ready
        #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
        prefer_local: Option<bool>,
        /// How long new TCP connections wait while no task accepts them, or 0 to refuse them
        #[arg(long, value_name = "DURATION", value_parser = Balancing::parse_hold)]
        hold: Option<u8>,
        /// The changes to the health check
        #[command(flatten)]
        check: CheckArgs,
        /// Remove the health check, which makes all tasks ready
        #[arg(long, conflicts_with = "check", conflicts_with_all = CheckArgs::TUNING)]
        no_healthcheck: bool,
    },
    /// List services
    #[command(after_help = "Examples:
  overlay-dp service ls
  overlay-dp service ls --json")]
    Ls(Listing),
    /// List the tasks of services
    #[command(after_help = "Examples:
  overlay-dp service ps web
  overlay-dp service ps -q web db")]
    Ps {
        /// Names
        #[arg(required = true)]
        names: Vec<String>,
        /// How to print the list
        #[command(flatten)]
        listing: Listing,
    },
    /// Show services and their tasks
    #[command(after_help = "Examples:
  overlay-dp service inspect web
  overlay-dp service inspect web db --json")]
    Inspect {
        /// Names
        #[arg(required = true)]
        names: Vec<String>,
    },
    /// Remove services, but not their tasks
    #[command(
        after_help = "Connections to its VIP end; those to the tasks' own addresses are not affected.

Examples:
  overlay-dp service rm web"
    )]
    Rm {
        /// Names
        #[arg(required = true)]
        names: Vec<String>,
    },
}

/// `--endpoint-mode`
#[derive(Clone, Copy, Debug, ValueEnum)]
pub enum Mode {
    /// A virtual IP, whose connections are balanced across the tasks
    Vip,
    /// The addresses of all tasks, in random order
    Dnsrr,
}

impl From<Mode> for EndpointMode {
    fn from(mode: Mode) -> EndpointMode {
        match mode {
            Mode::Vip => EndpointMode::Vip,
            Mode::Dnsrr => EndpointMode::Dnsrr,
        }
    }
}

pub(super) async fn service(
    instance: &Instance,
    json: bool,
    command: ServiceCommand,
) -> Result<()> {
    let path = |name: &str| format!("/v1/services/{}", path_part(name));
    let detail =
        async |name: &String| -> Result<ServiceDetail> { get(instance, &path(name)).await };
    match command {
        ServiceCommand::Create {
            name,
            network,
            publish,
            endpoint_mode,
            ip,
            sticky,
            prefer_local,
            hold,
            check,
            repeat,
        } => {
            let spec = ServiceSpec {
                name,
                network,
                publish,
                mode: endpoint_mode.into(),
                ip,
                check: CheckUpdate::from(check).apply(None),
                balancing: Balancing {
                    sticky,
                    prefer_local,
                    hold,
                    ..Balancing::default()
                },
            };
            let made: ServiceInfo = repeat.create(instance, "/v1/services", &spec).await?;
            print(json, &made, || one(&made))
        }
        ServiceCommand::Update {
            name,
            publish_add,
            publish_rm,
            sticky,
            prefer_local,
            hold,
            check,
            no_healthcheck,
        } => {
            let update = ServiceUpdate {
                publish_rm,
                publish_add,
                no_check: no_healthcheck,
                check: check.into(),
                sticky,
                prefer_local,
                hold,
            };
            let path = format!("{}/update", path(&name));
            let updated: ServiceInfo = post(instance, &path, &update).await?;
            print(json, &updated, || one(&updated))
        }
        ServiceCommand::Ls(listing) => {
            let all: Vec<ServiceDetail> = get(instance, "/v1/services").await?;
            listing.print(json, &all, |it| it.service.name.clone(), rows)
        }
        ServiceCommand::Ps { names, listing } => {
            let ask = async |name: &String| {
                let detail = detail(name).await?;
                if let Some(waiting) = detail.held.filter(|_| !json) {
                    eprintln!(
                        "service '{}' is {}",
                        detail.service.name,
                        describe_hold(waiting)
                    );
                }
                Ok(detail.tasks)
            };
            let found = Batch::of(&names, ask).await.concat();
            found.print_with(json, |all| {
                listing.print(json, all, |it| it.name.clone(), tasks)
            })
        }
        ServiceCommand::Inspect { names } => {
            let found = Batch::of(&names, detail).await;
            found.print(json, |found| {
                let each = found
                    .iter()
                    .map(|detail| format!("{}\n\n{}", one(&detail.service), tasks(&detail.tasks)));
                each.collect::<Vec<_>>().join("\n\n")
            })
        }
        ServiceCommand::Rm { names } => {
            let ask = async |name: &String| delete(instance, "services", name).await;
            let gone: Batch<ServiceInfo> = Batch::of(&names, ask).await;
            gone.print(json, |gone| lines(gone, |service| service.name.clone()))
        }
    }
}
