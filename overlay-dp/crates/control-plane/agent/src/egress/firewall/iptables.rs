//! Accepts the traffic of our router interfaces where iptables' FORWARD chain would drop all of it:
//! by its policy, as with Docker and ufw, or by a final rule. Our own nftables table decides what
//! may pass. Users' rules in DOCKER-USER still come first.
//!
//! Traffic between containers doesn't get here: their ports are only on a bridge that is never up,
//! so bridge-nf never sees their frames.
//!
//! iptables-nft can't list a table in which another program has a native nftables rule, as Tailscale
//! does, but it still inserts rules there. Such a table is read over netlink instead.

use anyhow::{Context as _, Result};
use overlay_api::Instance;
use overlay_netfilter::firewall::{FILTER, FORWARD, FilterTable, is_legacy_loaded, legacy_program};
use overlay_netfilter::nftables::{Family, Nftables};

use crate::host_firewall::command;
use crate::ifnames::ROUTER_PREFIX;

/// The programs that may have rules. A host can have rules of both backends at once.
pub fn programs() -> Vec<&'static str> {
    let mut all = vec!["iptables", "ip6tables"];
    let loaded = Family::ALL
        .into_iter()
        .filter(|family| is_legacy_loaded(*family, FILTER));
    all.extend(loaded.map(legacy_program));
    all
}

/// The state of our rules in a program's FORWARD chain.
pub struct Found {
    /// Whether it has any of them.
    pub has_ours: bool,
    /// Where they have to go, counted from 1 and without them. `None` if they are in place or not needed.
    pub missing: Option<usize>,
}

/// Lists a program's rules, and looks for ours.
///
/// # Errors
/// Fails if the program may have rules that can't be read.
pub fn find(instance: &Instance, program: &str) -> Result<Found> {
    let (mut table, owner) = (list(program)?, instance.owner());
    Ok(Found {
        has_ours: !table.own_rules(&owner)?.is_empty(),
        missing: table.missing_at(&owner)?,
    })
}

/// Inserts our rules, or moves them.
pub fn insert(instance: &Instance, program: &str, position: usize) -> Result<()> {
    remove(instance, program)?;
    for direction in ["-i", "-o"] {
        let insert = ["-I", FORWARD, &position.to_string()];
        change(instance, program, &insert, direction)?;
    }
    tracing::info!("{program} drops forwarded packets: accepting those of {ROUTER_PREFIX}*");
    Ok(())
}

/// Removes our rules, including duplicates.
///
/// # Errors
/// Fails if some may be left.
pub fn remove(instance: &Instance, program: &str) -> Result<()> {
    for rule in list(program)?.own_rules(&instance.owner())? {
        let direction = if rule.matches_input { "-i" } else { "-o" };
        let deleted = match rule.handle {
            // `iptables -D` gives up at the first rule that it can't parse.
            Some(handle) => Nftables::open()?
                .delete_rule(family_of(program), (FILTER, FORWARD), handle)
                .map_err(Into::into),
            None => change(instance, program, &["-D", FORWARD], direction),
        };
        deleted.with_context(|| format!("can't remove our rules from {program}"))?;
    }
    Ok(())
}

fn list(program: &str) -> Result<FilterTable> {
    let error = match run(program, &["-S"]) {
        Ok(text) => return Ok(FilterTable::parse(&text.unwrap_or_default())),
        Err(error) => error,
    };
    let family = family_of(program);
    let table = match command::run(program, &["--version"]) {
        Ok(Some(version)) if version.contains("nf_tables") => {
            FilterTable::read(family).map_err(Into::into)
        }
        // The kernel lacks this backend, so the program manages no rules.
        Ok(_) if !is_legacy_loaded(family, FILTER) => Ok(FilterTable::parse("")),
        _ => Err(error),
    };
    table.with_context(|| {
        format!("can't check whether {program} drops packets of {ROUTER_PREFIX}*: make '{program} -S' work")
    })
}

fn family_of(program: &str) -> Family {
    if program.starts_with("ip6") {
        Family::Ipv6
    } else {
        Family::Ipv4
    }
}

fn change(instance: &Instance, program: &str, what: &[&str], direction: &str) -> Result<()> {
    let (any, owner) = (format!("{ROUTER_PREFIX}+"), instance.owner());
    let comment = ["-m", "comment", "--comment", &owner];
    let rule = [what, &[direction, &any], &comment, &["-j", "ACCEPT"]];
    run(program, &rule.concat()).map(drop)
}

fn run(program: &str, arguments: &[&str]) -> Result<Option<String>> {
    command::run(program, &[&["-w", "2"], arguments].concat())
}
