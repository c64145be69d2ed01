//! Accepts the traffic of our router interfaces where iptables' FORWARD chain would drop all of it:
//! by its policy, as with Docker and ufw, or by a final rule. Our own nftables table decides what
//! may pass. Users' rules in DOCKER-USER still come first.
//!
//! Traffic between containers doesn't get here: their ports are only on a bridge that is never up,
//! so bridge-nf never sees their frames.
//!
//! iptables-nft can't list a table in which another program has a native nftables rule, as Tailscale
//! does, but it still inserts rules there. Such a table is read over netlink instead.

use std::collections::BTreeSet;

use anyhow::{Context as _, Result};
use overlay_api::Instance;
use overlay_netfilter::nftables::{Family, LegacyTable, Nftables, RuleOutline};

use super::{command, legacy};
use crate::ifnames::ROUTER_PREFIX;

/// The table that iptables-nft keeps the FORWARD chain in.
pub const TABLE: &str = "filter";
/// The chain that Docker leaves to its users.
pub const USERS: &str = "DOCKER-USER";
/// The table and the chain of our rules.
const FORWARD: (&str, &str) = (TABLE, "FORWARD");
/// Begins the comment of our rules.
const OWNER_PREFIX: &str = "overlay-dp:";
const DIRECTIONS: [&str; 2] = ["-i", "-o"];
/// The kernel nests chains no deeper than this.
const MAX_DEPTH: usize = 16;

/// The programs that may have rules. A host can have rules of both backends at once.
pub fn programs() -> Vec<&'static str> {
    let mut all = vec!["iptables", "ip6tables"];
    let loaded = Family::ALL
        .into_iter()
        .filter(|it| legacy::is_loaded(*it, TABLE));
    all.extend(loaded.map(LegacyTable::program));
    all
}

/// The state of our rules in a program's FORWARD chain.
pub struct Found {
    /// Whether it has any of them.
    pub has_ours: bool,
    /// Where they have to go, counted from 1 and without them. `None` if they are in place or not needed.
    pub missing: Option<usize>,
}

/// A program's filter table.
struct Listing {
    /// The rules, in the format of `iptables -S`.
    text: String,
    /// Whether the program has failed to list them, so that `text` is only an [`outline`].
    is_outline: bool,
}

/// Lists a program's rules, and looks for ours.
///
/// # Errors
/// Fails if the program may have rules that can't be read.
pub fn find(instance: &Instance, program: &str) -> Result<Found> {
    let (listing, owner) = (list(instance, program)?.text, instance.owner());
    Ok(Found {
        has_ours: listing.contains(&owner),
        missing: position(&listing, &owner),
    })
}

/// Inserts our rules, or moves them.
pub fn insert(instance: &Instance, program: &str, position: usize) -> Result<()> {
    remove(instance, program)?;
    for direction in DIRECTIONS {
        let insert = ["-I", "FORWARD", &position.to_string()];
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
    let (listing, owner) = (list(instance, program)?, instance.owner());
    if listing.is_outline {
        // `iptables -D` gives up at the first rule that it can't parse.
        let (mut nftables, family) = (Nftables::open()?, family_of(program));
        let rules = nftables.outline(family, FORWARD, &owner)?;
        for rule in rules.iter().filter(|rule| rule.has_comment) {
            let deleted = nftables.delete_rule(family, FORWARD, rule.handle);
            deleted.with_context(|| format!("can't remove our rules from {program}"))?;
        }
        return Ok(());
    }
    let comment = format!("\"{owner}\"");
    for rule in rules_of(&listing.text, "FORWARD").filter(|rule| rule.contains(&comment)) {
        if let Some(direction) = DIRECTIONS
            .iter()
            .find(|direction| rule.starts_with(**direction))
        {
            let deleted = change(instance, program, &["-D", "FORWARD"], direction);
            deleted.context("can't remove our rules")?;
        }
    }
    Ok(())
}

/// Adds the rules that we and Docker would add for a published port to a saved filter table. `bridge` is Docker's.
pub fn with_accepts(saved: &str, bridge: &str) -> String {
    let accepts = |name: &str| DIRECTIONS.map(|direction| format!("{direction} {name} -j ACCEPT"));
    let others = rules_of(saved, "FORWARD")
        .filter(|rule| !rule.contains(OWNER_PREFIX))
        .count();
    let mut rules = Vec::from_iter(rules_of(saved, "FORWARD").map(str::to_owned));
    if let Some(at) = position(
        &saved.replace(":FORWARD DROP", "-P FORWARD DROP\n"),
        OWNER_PREFIX,
    )
    .filter(|_| others == rules.len())
    {
        rules.splice(at - 1..at - 1, accepts(&format!("{ROUTER_PREFIX}+")));
    }
    let is_dockers = |rule: &String| {
        target_of_all(rule).is_some_and(|chain| chain.starts_with("DOCKER-") && chain != USERS)
    };
    let users = rules
        .iter()
        .position(|rule| target_of_all(rule) == Some(USERS))
        .unwrap_or(0);
    if let Some(at) = rules.iter().skip(users).position(is_dockers) {
        rules.splice(users + at..users + at, accepts(bridge));
    }
    let rest = saved
        .lines()
        .filter(|line| !line.starts_with("-A FORWARD "))
        .map(|line| format!("{line}\n"));
    rest.chain(rules.iter().map(|rule| format!("-A FORWARD {rule}\n")))
        .collect()
}

fn list(instance: &Instance, program: &str) -> Result<Listing> {
    let listed = |text| Listing {
        text,
        is_outline: false,
    };
    let error = match run(program, &["-S"]) {
        Ok(text) => return Ok(listed(text.unwrap_or_default())),
        Err(error) => error,
    };
    let family = family_of(program);
    let listing = match command::run(program, &["--version"]) {
        Ok(Some(version)) if version.contains("nf_tables") => outline(family, &instance.owner())
            .map(|text| Listing {
                text,
                is_outline: true,
            }),
        // The kernel lacks this backend, so the program manages no rules.
        Ok(_) if !legacy::is_loaded(family, TABLE) => Ok(listed(String::new())),
        _ => Err(error),
    };
    listing.with_context(|| {
        format!("can't check whether {program} drops packets of {ROUTER_PREFIX}*: make '{program} -S' work")
    })
}

/// Reads from the kernel as much of iptables-nft's table as [`position`] needs: FORWARD, and the
/// chains that all of its packets reach.
fn outline(family: Family, owner: &str) -> Result<String> {
    let mut nftables = Nftables::open()?;
    let mut text = String::new();
    if nftables.drops_by_policy(family, TABLE, "FORWARD")? {
        text.push_str("-P FORWARD DROP\n");
    }
    let mut seen = BTreeSet::from(["FORWARD", "ACCEPT", "DROP", "RETURN"].map(str::to_owned));
    let mut pending = vec!["FORWARD".to_owned()];
    while let Some(chain) = pending.pop() {
        for rule in nftables.outline(family, (TABLE, &chain), owner)? {
            text.push_str(&format!("-A {chain} {}\n", options_of(&rule, owner)));
            pending.extend(rule.target.filter(|target| seen.insert(target.clone())));
        }
    }
    Ok(text)
}

/// Options that [`position`] treats like those of the real rule.
fn options_of(rule: &RuleOutline, owner: &str) -> String {
    match &rule.target {
        _ if rule.has_comment => {
            let direction = if rule.matches_input { "-i" } else { "-o" };
            format!("{direction} {ROUTER_PREFIX}+ -m comment --comment \"{owner}\" -j ACCEPT")
        }
        Some(target) => format!("-j {target}"),
        None => "conditional".to_owned(),
    }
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

/// Same as [`Found::missing`], for the output of `iptables -S`.
fn position(listing: &str, owner: &str) -> Option<usize> {
    let mut others = Vec::new();
    // Our rules, each with the number of others' rules before it.
    let mut ours = Vec::new();
    for rule in rules_of(listing, "FORWARD") {
        match rule.contains(owner) {
            true => ours.push((rule, others.len())),
            false => others.push(rule),
        }
    }
    let users = others
        .iter()
        .position(|rule| target_of_all(rule) == Some(USERS));
    let first = users.map_or(0, |users| users + 1);
    let drops = |rule: &&str| target_of_all(rule).is_some_and(|to| drops_all(listing, to, 0));
    let last = others[first..].iter().position(drops).map(|at| first + at);
    let is_in_place = |direction: &&str| {
        ours.iter().any(|(rule, at)| {
            rule.starts_with(direction) && (first..=last.unwrap_or(usize::MAX)).contains(at)
        })
    };
    if DIRECTIONS.iter().all(is_in_place) {
        return None;
    }
    // Under the policy ACCEPT, the rules before the final one are the operator's exceptions.
    let by_policy = listing.lines().any(|line| line == "-P FORWARD DROP");
    by_policy.then_some(first).or(last).map(|index| index + 1)
}

fn rules_of<'a>(listing: &'a str, chain: &'a str) -> impl Iterator<Item = &'a str> {
    listing.lines().filter_map(move |line| {
        let rule = line.strip_prefix("-A ")?.strip_prefix(chain)?;
        rule.strip_prefix(' ')
    })
}

/// A rule's target, if the rule matches all new connections.
fn target_of_all(rule: &str) -> Option<&str> {
    let mut rest = rule;
    while let Some(extension) = rest.strip_prefix("-m ") {
        let (name, extension) = extension.split_once(' ')?;
        let (option, value) = extension.split_once(' ')?;
        let (value, after) = match value.strip_prefix('"') {
            Some(quoted) => quoted.split_once("\" ")?,
            None => value.split_once(' ')?,
        };
        let is_state = matches!(option, "--ctstate" | "--state");
        if name != "comment" && !(is_state && value.split(',').any(|state| state == "NEW")) {
            return None;
        }
        rest = after;
    }
    let target = rest.strip_prefix("-j ").or(rest.strip_prefix("-g "))?;
    target.split(' ').next()
}

/// Whether a target drops everything that no conditional rule has accepted.
fn drops_all(listing: &str, target: &str, depth: usize) -> bool {
    let targets = rules_of(listing, target).filter_map(target_of_all);
    let mut reached = targets.take_while(|inner| !matches!(*inner, "ACCEPT" | "RETURN"));
    matches!(target, "DROP" | "REJECT")
        || (depth < MAX_DEPTH && reached.any(|inner| drops_all(listing, inner, depth + 1)))
}

#[cfg(test)]
mod tests {
    use super::*;

    const OURS: &str = "-A FORWARD -o ovr-+ -m comment --comment \"us\" -j ACCEPT\n\
                        -A FORWARD -i ovr-+ -m comment --comment \"us\" -j ACCEPT";
    const DROP: &str = "-P FORWARD DROP";
    const DOCKER: &str = "-A FORWARD -j DOCKER-USER";
    const EXCEPTION: &str = "-A FORWARD -d 192.0.2.1/32 -j DROP";
    const REJECT: &str = "-A FORWARD -j REJECT --reject-with icmp-host-prohibited";

    #[test]
    fn our_rules_come_after_the_users_and_before_what_drops_everything() {
        let commented = "-A FORWARD -m comment --comment \"the rest\" -j DROP";
        let new = "-A FORWARD -m conntrack --ctstate INVALID,NEW -j DROP";
        let invalid = "-A FORWARD -m conntrack --ctstate INVALID -j DROP";
        let (jump, inner) = ("-A FORWARD -j site", "-A site -j REJECT");
        for (lines, expected) in [
            (&[EXCEPTION, invalid][..], None),
            (&[DROP, EXCEPTION], Some(1)),
            (&[DROP, DOCKER, EXCEPTION], Some(2)),
            (&[DROP, DOCKER, OURS], None),
            (&[DROP, OURS, DOCKER], Some(2)),
            (&[EXCEPTION, REJECT], Some(2)),
            (&[EXCEPTION, OURS, REJECT], None),
            (&[EXCEPTION, REJECT, OURS], Some(2)),
            (&[commented], Some(1)),
            (&[new], Some(1)),
            (&[EXCEPTION, jump, inner], Some(2)),
            (&[jump, "-A site -j RETURN", inner], None),
            (&[DOCKER, "-A DOCKER-USER -j DROP"], None),
        ] {
            assert_eq!(
                position(&lines.join("\n"), "\"us\""),
                expected,
                "{lines:#?}"
            );
        }
    }
}
