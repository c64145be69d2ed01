//! `policy`

mod suggest;

use std::ffi::OsStr;
use std::str::FromStr;

use anyhow::{Result, ensure};
use clap::builder::{PossibleValue, TypedValueParser};
use clap::{Args, Subcommand, ValueEnum};
use hyper::Method;
use overlay_api::Instance;
use overlay_api::client::{call, get, post};
use overlay_api::policies::{DefaultInfo, PolicyAdd, PolicyDefault, PolicyInfo, Suggestions};
use overlay_core::model::is_same_name;
use overlay_core::policy::{
    self, DefaultAction, PolicyDirection, PolicyError, PolicyProtocol, PolicyRule, PortOption,
    Selector,
};

use super::batch::Batch;
use super::listing::Listing;
use super::render::table;
use super::repeat::Repeat;
use super::{delete, lines, path_part, print};

/// The verbs.
#[derive(Debug, Subcommand)]
pub enum PolicyCommand {
    /// Allow or deny what containers of a network receive or send, on all hosts
    #[command(
        after_help = "Deny policies take precedence over allow policies; otherwise their order does not matter. A \
    container that is the --to of any allow policy accepts only what some policy allows. A container without \
    policies accepts everything, unless 'policy default NETWORK deny' is set. Replies to connections that a \
    container opened itself always pass, as do ARP, neighbour discovery and ICMP errors.

WHO is any, service:NAME, container:NAME, an address, a subnet, or stack:NAME for all containers of a Swarm stack or Compose \
    project. --from also takes outside: the hosts themselves, and traffic \
    through their published ports.

With --egress, the policy applies to what the --from containers send, and --to may be outside or any address. A \
    container that is the --from of any such allow policy sends only what one of them allows, including DNS queries. \
    An allow policy's --to may also be dns:NAME or dns:*.DOMAIN: the addresses that the container has resolved from such a name.

Examples:
  overlay-dp policy add web-only --network uber-net --to service:web --from service:api --proto tcp --port 80
  overlay-dp policy add web-public --network uber-net --to service:web --from outside --proto tcp --port 80
  overlay-dp policy add no-db --network uber-net --to service:db --from service:web --action deny
  overlay-dp policy add backup --network uber-net --to service:db --from container:backup.1
  overlay-dp policy add shop --network uber-net --to service:db --from stack:shop --proto tcp --port 5432
  overlay-dp policy add ping --network uber-net --to service:web --proto icmp
  overlay-dp policy add smtp --network uber-net --egress --from service:web --to outside --proto tcp --port 25 --action deny
  overlay-dp policy add pay --network uber-net --egress --from service:api --to dns:api.example.com --audit"
    )]
    Add(PolicyAddArgs),
    /// List policies, including those that wait for a removed network to be created again
    #[command(after_help = "Examples:
  overlay-dp policy ls
  overlay-dp policy ls --network uber-net --json")]
    Ls {
        /// Only list the policies of this network
        #[arg(long)]
        network: Option<String>,
        /// How to print the list
        #[command(flatten)]
        listing: Listing,
    },
    /// Show policies
    #[command(after_help = "Examples:
  overlay-dp policy inspect web-only --json")]
    Inspect {
        /// Names
        #[arg(required = true)]
        names: Vec<String>,
    },
    /// Remove policies
    #[command(after_help = "Examples:
  overlay-dp policy rm web-only")]
    Rm {
        /// Names
        #[arg(required = true)]
        names: Vec<String>,
    },
    /// Set what happens to traffic that no policy covers, or show it
    #[command(after_help = "Examples:
  overlay-dp policy default
  overlay-dp policy default uber-net audit
  overlay-dp policy default uber-net deny
  overlay-dp policy default uber-net allow")]
    Default {
        /// Network
        #[arg(requires = "action")]
        network: Option<String>,
        /// What to do with the traffic
        action: Option<DefaultArg>,
    },
    /// Print the allow policies for the connections that the hosts have seen in audit mode
    #[command(
        after_help = "Start audit mode with 'policy default NETWORK audit', or with 'policy add --audit'. The exit status is 1 if \
    connections may be missing.

Examples:
  overlay-dp policy suggest uber-net
  overlay-dp policy suggest uber-net --labels"
    )]
    Suggest {
        /// Network
        network: String,
        /// Print labels for a Compose or stack file, instead of commands
        #[arg(long)]
        labels: bool,
        /// Clear the recorded connections after printing the suggestions
        #[arg(long)]
        reset: bool,
    },
}

/// `policy add`
#[derive(Debug, Args)]
pub struct PolicyAddArgs {
    /// Name of the policy
    name: String,
    /// Network
    #[arg(long)]
    network: String,
    /// Apply the policy to what the --from containers send
    #[arg(long)]
    egress: bool,
    /// Destination of the traffic
    #[arg(long, value_name = "WHO", default_value = "any", value_parser = unquoted::<Selector>)]
    to: Selector,
    /// Source of the traffic
    #[arg(long, value_name = "WHO", default_value = "any", value_parser = unquoted::<Selector>)]
    from: Selector,
    /// Protocol [default: any]
    #[arg(long, value_name = "PROTOCOL", value_parser = ProtocolParser)]
    proto: Option<PolicyProtocol>,
    /// Destination ports, such as 80, 8000-8010 or 80,443 with --proto, or 443/tcp
    #[arg(long = "port", value_name = "PORT", value_parser = unquoted::<PortOption>)]
    ports: Option<PortOption>,
    /// What to do with the traffic
    #[arg(
        long,
        value_name = "ACTION",
        default_value = "allow",
        ignore_case = true
    )]
    action: Action,
    /// Don't enforce this policy; only report what it would drop
    #[arg(long)]
    audit: bool,
    /// Add the policy even if the service or container that it names doesn't exist yet
    #[arg(long)]
    force: bool,
    /// Whether it may exist already
    #[command(flatten)]
    repeat: Repeat,
}

/// The argument of `policy default`.
#[derive(Clone, Copy, Debug, ValueEnum)]
pub enum DefaultArg {
    /// Let it pass
    Allow,
    /// Let it pass, but report that it would be dropped
    Audit,
    /// Drop it
    Deny,
}

impl From<DefaultArg> for DefaultAction {
    fn from(action: DefaultArg) -> DefaultAction {
        match action {
            DefaultArg::Allow => DefaultAction::Allow,
            DefaultArg::Audit => DefaultAction::Audit,
            DefaultArg::Deny => DefaultAction::Deny,
        }
    }
}

/// `--action`
#[derive(Clone, Copy, Debug, ValueEnum)]
pub enum Action {
    /// Let it pass
    Allow,
    /// Drop it
    Deny,
}

/// Parses `--proto` as labels do, and offers its values to the shell's completion.
#[derive(Clone)]
struct ProtocolParser;

impl TypedValueParser for ProtocolParser {
    type Value = PolicyProtocol;

    fn parse_ref(
        &self,
        command: &clap::Command,
        arg: Option<&clap::Arg>,
        value: &OsStr,
    ) -> Result<PolicyProtocol, clap::Error> {
        unquoted.parse_ref(command, arg, value)
    }

    fn possible_values(&self) -> Option<Box<dyn Iterator<Item = PossibleValue>>> {
        Some(Box::new(
            ["tcp", "udp", "icmp"].into_iter().map(PossibleValue::new),
        ))
    }
}

fn unquoted<T: FromStr<Err = PolicyError>>(text: &str) -> Result<T, PolicyError> {
    policy::labels::without_quotes(text).parse()
}

impl From<Action> for policy::PolicyAction {
    fn from(action: Action) -> policy::PolicyAction {
        match action {
            Action::Allow => policy::PolicyAction::Allow,
            Action::Deny => policy::PolicyAction::Deny,
        }
    }
}

pub(super) async fn policy(instance: &Instance, json: bool, command: PolicyCommand) -> Result<()> {
    let path = |name: &str| format!("/v1/policies/{}", path_part(name));
    match command {
        PolicyCommand::Add(args) => {
            let mut ask = PolicyAdd {
                name: args.name,
                network: args.network,
                rule: PolicyRule {
                    to: args.to,
                    from: args.from,
                    protocol: None,
                    ports: None,
                    action: args.action.into(),
                    direction: match args.egress {
                        true => PolicyDirection::Egress,
                        false => PolicyDirection::Ingress,
                    },
                    audit: args.audit,
                },
                force: args.force,
            };
            ask.rule.set_ports(args.proto, args.ports)?;
            let added: PolicyInfo = args.repeat.create(instance, "/v1/policies", &ask).await?;
            print(json, &added, || {
                format!("{} on {}: {}", added.name, added.network, says(&added))
            })
        }
        PolicyCommand::Ls { network, listing } => {
            let mut all: Vec<PolicyInfo> = get(instance, "/v1/policies").await?;
            let is_on = |p: &PolicyInfo, name: &String| is_same_name(&p.network, name);
            all.retain(|p| network.as_ref().is_none_or(|name| is_on(p, name)));
            listing.print(json, &all, |it| it.name.clone(), rows)
        }
        PolicyCommand::Inspect { names } => {
            let ask = async |name: &String| get(instance, &path(name)).await;
            let found: Batch<PolicyInfo> = Batch::of(&names, ask).await;
            found.print(json, rows)
        }
        PolicyCommand::Rm { names } => {
            let ask = async |name: &String| delete(instance, "policies", name).await;
            let gone: Batch<PolicyInfo> = Batch::of(&names, ask).await;
            gone.print(json, |gone| lines(gone, |policy| policy.name.clone()))
        }
        PolicyCommand::Suggest {
            network,
            labels,
            reset,
        } => {
            let method = if reset { Method::DELETE } else { Method::GET };
            let path = format!("/v1/networks/{}/audit", path_part(&network));
            let found: Suggestions = call(instance, method, &path, None::<&()>).await?;
            print(json, &found, || match labels {
                _ if found.policies.is_empty() => {
                    "# no connections were seen in audit mode".to_owned()
                }
                true => suggest::labels(&found),
                false => suggest::commands(&found),
            })?;
            let gaps = found.incomplete.join("; ");
            ensure!(
                gaps.is_empty(),
                "the record is incomplete, so connections may be missing: {gaps}"
            );
            Ok(())
        }
        PolicyCommand::Default { network, action } => {
            const PATH: &str = "/v1/policy-defaults";
            let defaults: Vec<DefaultInfo> = match network.zip(action) {
                Some((network, action)) => {
                    let ask = PolicyDefault {
                        network,
                        action: action.into(),
                    };
                    vec![post(instance, PATH, &ask).await?]
                }
                None => get(instance, PATH).await?,
            };
            print(json, &defaults, || {
                let rows = defaults.iter().map(|DefaultInfo { default, waiting }| {
                    let action = default.action.name().to_owned();
                    [network_cell(&default.network, *waiting), action]
                });
                table(["NETWORK", "DEFAULT"], rows)
            })
        }
    }
}

/// A network's name in a table, which says so if the network was removed.
fn network_cell(name: &str, is_waiting: bool) -> String {
    if is_waiting {
        format!("{name} (waiting)")
    } else {
        name.to_owned()
    }
}

fn says(policy: &PolicyInfo) -> String {
    let PolicyRule {
        action, from, to, ..
    } = &policy.rule;
    let what = policy.rule.traffic();
    let way = match policy.rule.direction {
        PolicyDirection::Ingress => "",
        PolicyDirection::Egress => " (egress)",
    };
    let mode = if policy.rule.audit {
        ", in audit mode"
    } else {
        ""
    };
    format!("{} {what} from {from} to {to}{way}{mode}", action.name())
}

fn rows(policies: &[PolicyInfo]) -> String {
    let mut text = table(
        [
            "POLICY",
            "NETWORK",
            "ACTION",
            "FROM",
            "TO",
            "PROTO",
            "PORT",
            "DIRECTION",
            "MODE",
            "OWNER",
        ],
        policies.iter().map(|policy| {
            let rule = &policy.rule;
            [
                policy.name.clone(),
                network_cell(&policy.network, policy.waiting),
                rule.action.name().to_owned(),
                rule.from.to_string(),
                rule.to.to_string(),
                rule.protocol.map_or("any", |p| p.name()).to_owned(),
                rule.ports
                    .as_ref()
                    .map_or("any".to_owned(), |p| p.to_string()),
                rule.direction.name().to_owned(),
                if rule.audit { "audit" } else { "enforce" }.to_owned(),
                policy
                    .owner
                    .as_ref()
                    .map_or("-".to_owned(), |owner| match &owner.stack {
                        Some(stack) => format!("stack:{stack}"),
                        None => owner.of.to_string(),
                    }),
            ]
        }),
    );
    for policy in policies
        .iter()
        .filter(|policy| !policy.unfiltered_networks.is_empty())
    {
        text += &format!(
            "\nwarning: {} does not filter peers on other drivers' networks: {}",
            policy.name,
            policy.unfiltered_networks.join(", ")
        );
    }
    text
}
