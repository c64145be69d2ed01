//! `token`.

use std::time::Duration;

use anyhow::Result;
use clap::Subcommand;
use overlay_api::admin::TokenRequest;
use overlay_api::client::{get, post};
use overlay_api::tokens::{LimitedTokenInfo, NewToken, TokenCreate};
use overlay_api::{Instance, TokenInfo};
use time::OffsetDateTime;

use super::batch::Batch;
use super::listing::Listing;
use super::render::table;
use super::repeat::Repeat;
use super::{delete, lines, print};

/// The longest time that a token may be valid.
const MAX_TTL: Duration = Duration::from_secs(3650 * 24 * 3600);

/// `token`
#[derive(Debug, Subcommand)]
pub enum TokenCommand {
    /// Print the join token, and the command that joins a host
    #[command(after_help = "Examples:
  overlay-dp token show
  overlay-dp token show --manager
  overlay-dp token show --json | jq -r .token")]
    Show {
        /// Use the token for joining as a manager
        #[arg(long)]
        manager: bool,
    },
    /// Replace the join token: the old one stops working, and hosts that have joined stay
    #[command(after_help = "Examples:
  overlay-dp token rotate
  overlay-dp token rotate --manager")]
    Rotate {
        /// Use the token for joining as a manager
        #[arg(long)]
        manager: bool,
    },
    /// Make a token that expires, or admits only some hosts
    #[command(
        after_help = "The token is shown only now. With --if-not-exists, a valid one with the same role and \
    uses left is shown instead, unless it expires later.

Examples:
  overlay-dp token create --ttl 1h --uses 1
  overlay-dp token create --ttl 7d --json | jq -r .join_command"
    )]
    Create {
        /// How long it is valid, as in 90s, 30m, 12h or 7d; 0 for no limit, with --uses
        #[arg(long, default_value = "24h", value_name = "TIME", value_parser = parse_ttl)]
        ttl: Duration,
        /// How many hosts it admits [default: any number]
        #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
        uses: Option<u32>,
        /// Admit managers
        #[arg(long)]
        manager: bool,
        /// Whether it may exist already
        #[command(flatten)]
        repeat: Repeat,
    },
    /// List the valid tokens of 'token create', without their secrets
    #[command(after_help = "Examples:
  overlay-dp token ls
  overlay-dp token ls --json")]
    Ls(Listing),
    /// End tokens of 'token create'; hosts that have joined stay
    #[command(after_help = "Examples:
  overlay-dp token rm 3f2a9c01b7de
  overlay-dp token rm $(overlay-dp token ls -q)")]
    Rm {
        /// Ids, as 'token ls' shows them
        #[arg(required = true, value_name = "ID")]
        ids: Vec<String>,
    },
}

pub(super) async fn token(instance: &Instance, json: bool, command: TokenCommand) -> Result<()> {
    match command {
        TokenCommand::Show { manager } => permanent(instance, json, manager, false).await,
        TokenCommand::Rotate { manager } => permanent(instance, json, manager, true).await,
        TokenCommand::Create {
            ttl,
            uses,
            manager,
            repeat,
        } => {
            let ask = TokenCreate {
                manager,
                ttl_s: Some(ttl.as_secs()).filter(|seconds| *seconds != 0),
                uses,
            };
            let new: NewToken = repeat.create(instance, "/v1/tokens", &ask).await?;
            print(json, &new, || {
                let limits = tokens(std::slice::from_ref(&new.limits));
                format!("{}\n\n{limits}", usage(&new.join, manager))
            })
        }
        TokenCommand::Ls(listing) => {
            let all: Vec<LimitedTokenInfo> = get(instance, "/v1/tokens").await?;
            listing.print(json, &all, |token| token.id.clone(), tokens)
        }
        TokenCommand::Rm { ids } => {
            let ask = async |id: &String| delete(instance, "tokens", id).await;
            let gone: Batch<String> = Batch::of(&ids, ask).await;
            gone.print(json, |gone| lines(gone, String::clone))
        }
    }
}

async fn permanent(instance: &Instance, json: bool, manager: bool, rotate: bool) -> Result<()> {
    let ask = TokenRequest { manager, rotate };
    let token: TokenInfo = post(instance, "/v1/token", &ask).await?;
    print(json, &token, || usage(&token, manager))
}

fn usage(token: &TokenInfo, manager: bool) -> String {
    let what = if manager { "manager" } else { "host" };
    format!(
        "{}\n\nTo add a {what}, run there:\n  {}",
        token.token, token.join_command
    )
}

fn tokens(tokens: &[LimitedTokenInfo]) -> String {
    let row = |token: &LimitedTokenInfo| {
        let end = token.expires.and_then(|end| i64::try_from(end).ok());
        let end = end.and_then(|end| OffsetDateTime::from_unix_timestamp(end).ok());
        let end = end.map(|end| {
            let (hour, minute, second) = end.to_hms();
            format!("{} {hour:02}:{minute:02}:{second:02} UTC", end.date())
        });
        [
            token.id.clone(),
            if token.manager { "manager" } else { "worker" }.to_owned(),
            end.unwrap_or_else(|| "never".to_owned()),
            token
                .uses_left
                .map_or("any".to_owned(), |uses| uses.to_string()),
        ]
    };
    table(
        ["ID", "ROLE", "EXPIRES", "USES LEFT"],
        tokens.iter().map(row),
    )
}

fn parse_ttl(text: &str) -> Result<Duration> {
    let ttl =
        crate::duration::parse_within(text, "0", &format!("{}d", MAX_TTL.as_secs() / 86_400))?;
    // Less than a second must not become 0, which means forever.
    Ok(Duration::from_secs(
        ttl.as_secs() + u64::from(ttl.subsec_nanos() > 0),
    ))
}
