//! `key`

use anyhow::Result;
use clap::Subcommand;
use hyper::Method;
use overlay_api::Instance;
use overlay_api::client::{call, get};
use overlay_api::keys::{KeyInfo, SaInfo};

use super::listing::Listing;
use super::print;
use super::render::{table, vtep_address};

/// Subcommands of `key`.
#[derive(Debug, Subcommand)]
pub enum KeyCommand {
    /// List the keys of encrypted networks, without their secrets
    #[command(
        after_help = "Every host gives each other host a separate key to encrypt with, over a mutually authenticated \
    connection. The SPI identifies the key in ESP packets. After a rotation the old key is accepted for one more \
    minute. Keys are kept in memory only.

Examples:
  overlay-dp key ls
  overlay-dp key ls --json"
    )]
    Ls(Listing),
    /// Negotiate new keys with all hosts now, without losing packets
    #[command(after_help = "Example:
  overlay-dp key rotate")]
    Rotate,
}

pub(super) async fn key(instance: &Instance, json: bool, command: KeyCommand) -> Result<()> {
    let none = None::<&()>;
    match command {
        KeyCommand::Ls(listing) => {
            let mut all: Vec<KeyInfo> = get(instance, "/v1/keys").await?;
            // The table has no row for a host without keys, and -q follows the table.
            all.retain(|it| json || !it.inbound.is_empty() || it.outbound.is_some());
            listing.print(json, &all, |it| it.host_name.clone(), rows)
        }
        KeyCommand::Rotate => {
            let path = "/v1/keys/rotate";
            let before: Vec<KeyInfo> = call(instance, Method::POST, path, none).await?;
            print(json, &before, || match before.len() {
                1 => "Negotiating new keys with 1 host.".to_owned(),
                hosts => format!("Negotiating new keys with {hosts} hosts."),
            })
        }
    }
}

fn rows(keys: &[KeyInfo]) -> String {
    let one = |key: &KeyInfo, direction: &str, sa: &SaInfo| {
        let state = if sa.current { "in use" } else { "accepted" };
        [
            key.host_name.clone(),
            key.vtep.map_or("-".to_owned(), vtep_address),
            direction.to_owned(),
            sa.spi.clone(),
            state.to_owned(),
            age(sa.age_s),
            sa.packets.to_string(),
        ]
    };
    let of = |key: &KeyInfo| {
        let inbound = key.inbound.iter().map(|sa| one(key, "in", sa));
        let outbound = key.outbound.iter().map(|sa| one(key, "out", sa));
        inbound.chain(outbound).collect::<Vec<_>>()
    };
    table(
        [
            "HOST",
            "VTEP",
            "DIRECTION",
            "SPI",
            "STATE",
            "AGE",
            "PACKETS",
        ],
        keys.iter().flat_map(of),
    )
}

fn age(seconds: u64) -> String {
    match seconds {
        0..=119 => format!("{seconds} s"),
        120..=7199 => format!("{} min", seconds / 60),
        _ => format!("{} h", seconds / 3600),
    }
}
