//! `mdb`

use anyhow::Result;
use clap::Subcommand;
use overlay_api::Instance;
use overlay_api::client::get;
use overlay_api::mdb::MdbRow;

use super::listing::Listing;
use super::render::{table, vtep_address};

/// Subcommands of `mdb`.
#[derive(Debug, Subcommand)]
pub enum MdbCommand {
    /// Show multicast groups, with their members on this host and the other hosts that have some
    #[command(
        visible_alias = "ls",
        after_help = "The agent snoops IGMP and MLD, and queries for members every 125 s. Of other hosts only the \
    groups are known, not the individual containers. Groups that are always flooded are not listed: 224.0.0.0/24, \
    ff02::1 and solicited-node addresses.

Examples:
  overlay-dp mdb show
  overlay-dp mdb show --network uber-net"
    )]
    Show {
        /// Only groups of this network
        #[arg(long)]
        network: Option<String>,
        /// How to print the list
        #[command(flatten)]
        listing: Listing,
    },
}

pub(super) async fn mdb(instance: &Instance, json: bool, command: MdbCommand) -> Result<()> {
    let MdbCommand::Show { network, listing } = command;
    let mut rows: Vec<MdbRow> = get(instance, "/v1/mdb").await?;
    rows.retain(|row| network.as_ref().is_none_or(|name| *name == row.network));
    listing.print(json, &rows, |it| it.group, groups)
}

fn groups(rows: &[MdbRow]) -> String {
    let cells = rows.iter().map(|row| {
        let or_none = |text: &Option<String>| text.clone().unwrap_or_else(|| "-".to_owned());
        [
            row.network.clone(),
            row.group.to_string(),
            or_none(&row.container),
            or_none(&row.port),
            or_none(&row.host_name),
            row.vtep.map_or_else(|| "-".to_owned(), vtep_address),
        ]
    });
    let header = ["NETWORK", "GROUP", "CONTAINER", "PORT", "HOST", "VTEP"];
    table(header, cells)
}
