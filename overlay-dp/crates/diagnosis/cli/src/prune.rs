//! `network prune`

use std::collections::BTreeSet;
use std::io::{IsTerminal as _, Write as _};

use anyhow::{Result, bail};
use clap::Args;
use overlay_api::client::get;
use overlay_api::services::ServiceDetail;
use overlay_api::{InUse, Instance, NetworkInfo};

use super::batch::Batch;
use super::{delete, has_label, lines, network_detail};

/// `network prune`
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  overlay-dp network prune
  overlay-dp network prune --force --label stage=test")]
pub struct PruneArgs {
    /// Do not ask for confirmation
    #[arg(short, long)]
    force: bool,
    /// Only networks with this label, with any value if none is given; repeatable
    #[arg(long = "label", value_name = "NAME[=VALUE]")]
    labels: Vec<String>,
}

/// Removes the networks that nothing uses on any host.
pub async fn prune(instance: &Instance, json: bool, args: PruneArgs) -> Result<()> {
    let networks: Vec<NetworkInfo> = get(instance, "/v1/networks").await?;
    let services: Vec<ServiceDetail> = get(instance, "/v1/services").await?;
    let served: BTreeSet<&str> = services
        .iter()
        .map(|it| it.service.network.as_str())
        .collect();
    let mut unused = Vec::new();
    for network in networks {
        let wanted = args.labels.iter().all(|label| has_label(&network, label));
        if !wanted || served.contains(network.name.as_str()) {
            continue;
        }
        // This includes containers on other hosts.
        let detail = network_detail(instance, &network.name).await?;
        if detail.containers.is_empty() {
            unused.push(network.name);
        }
    }
    if !args.force && !unused.is_empty() && !confirm(&unused)? {
        return Ok(());
    }
    let ask = async |name: &String| {
        match delete(instance, "networks", name).await {
            // Only the managers know what else holds a network: Docker, or 'attach --connect'.
            Err(error) if error.is::<InUse>() => Ok(Vec::new()),
            removed => removed.map(|network| vec![network]),
        }
    };
    let gone: Batch<NetworkInfo> = Batch::of(&unused, ask).await.concat();
    gone.print(json, |gone| lines(gone, |network| network.name.clone()))
}

/// Asks the user for confirmation.
fn confirm(networks: &[String]) -> Result<bool> {
    let names = networks.join(", ");
    if !std::io::stdin().is_terminal() {
        bail!("this would remove {names} on all hosts: add --force to do it without a question");
    }
    eprint!("This removes {names} on all hosts, unless a host still uses them. Continue? [y/N] ");
    std::io::stderr().flush()?;
    let mut answer = String::new();
    std::io::stdin().read_line(&mut answer)?;
    Ok(matches!(answer.trim(), "y" | "Y" | "yes"))
}
