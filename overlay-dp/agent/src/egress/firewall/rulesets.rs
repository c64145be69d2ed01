//! Evaluates all of the host's filter chains for a packet: those of nftables, iptables-nft and iptables-legacy.

use std::collections::HashMap;

use anyhow::{Context as _, Result};
use overlay_netfilter::nftables::{
    AddressGroup, ChainName, Family, Hook, LegacyTable, Nftables, Packet, Prediction,
};

use super::{command, iptables, legacy, verdicts};

/// The tables of iptables that can drop packets.
const FILTERING: [&str; 4] = ["raw", "mangle", "filter", "security"];
/// The table of iptables that has Docker's DNAT.
pub const NAT: &str = "nat";
/// The rule that stands for all bans in a jail of fail2ban.
pub const ANY_BAN: &str = "-s BANNED -j DROP";

/// The host's rules. Those of iptables are read once, when they are first needed. All methods block the thread.
pub struct Rulesets {
    nftables: Nftables,
    /// By program and table. `None` if it can't be read.
    saved: HashMap<(&'static str, String), Option<LegacyTable>>,
    /// If set, ports count as published both by us and by Docker, whose bridge this is.
    pub dockers_bridge: Option<String>,
    /// The first error from reading a table of iptables-legacy. Such tables are left out.
    pub legacy_error: Option<anyhow::Error>,
    /// The first chain of iptables-nft that iptables can't list. Its extensions were not evaluated.
    pub unlisted: Option<ChainName>,
}

impl Rulesets {
    /// Reads nothing yet.
    pub fn open() -> Result<Rulesets> {
        let nftables = Nftables::open().context("can't read the host's nftables rules")?;
        Ok(Rulesets {
            nftables,
            saved: HashMap::new(),
            dockers_bridge: None,
            legacy_error: None,
            unlisted: None,
        })
    }

    /// For each packet, the base chains of a hook that drop it or may do so.
    pub fn predict(&mut self, hook: Hook, packets: &[Packet]) -> Result<Vec<Vec<Prediction>>> {
        let mut all = self
            .nftables
            .predict(hook, packets)
            .context("can't read the host's nftables rules")?;
        let loaded = Family::ALL.map(|family| {
            (
                family,
                Vec::from_iter(
                    FILTERING
                        .into_iter()
                        .filter(|table| legacy::is_loaded(family, table)),
                ),
            )
        });
        for (packet, found) in packets.iter().zip(&mut all) {
            *found = found
                .drain(..)
                .filter_map(|prediction| self.refine(hook, packet, prediction))
                .collect();
            for table in loaded
                .iter()
                .filter(|(family, _)| *family == packet.family)
                .flat_map(|(_, tables)| tables)
            {
                found.extend(
                    self.table(packet.family, true, table)
                        .and_then(|table| table.predict(hook, packet)),
                );
            }
            // What policies deny is no obstacle.
            found.retain(|prediction| prediction.dropped_in != verdicts::DENIED);
        }
        Ok(all)
    }

    /// The rule that keeps a new connection from Docker's DNAT, or may do so. Ours comes earlier.
    pub fn skips_dockers_nat(&mut self, packet: &Packet) -> Option<Prediction> {
        let mut backends = [false]
            .into_iter()
            .chain(legacy::is_loaded(packet.family, NAT).then_some(true));
        backends.find_map(|is_legacy| {
            let table = self
                .table(packet.family, is_legacy, NAT)
                .filter(|table| table.has_chain("DOCKER"))?;
            let mut prediction = table.predict(Hook::Prerouting, packet)?;
            if !is_legacy {
                prediction.base.family = "ip";
            }
            Some(prediction)
        })
    }

    /// The IPv4 ranges in the tables that earlier predictions have needed, and in other programs' nftables tables.
    pub fn address_groups(&mut self) -> Result<Vec<AddressGroup>> {
        let mut groups = self
            .nftables
            .address_groups(|table, chain| !is_ours(table) && chain != chain.to_uppercase())?;
        groups.extend(
            self.saved
                .values()
                .flatten()
                .flat_map(LegacyTable::address_groups),
        );
        Ok(groups)
    }

    /// Evaluates a chain of iptables-nft again from its text, because netlink doesn't describe its extensions.
    fn refine(
        &mut self,
        hook: Hook,
        packet: &Packet,
        prediction: Prediction,
    ) -> Option<Prediction> {
        let base = &prediction.base;
        if base.family == "inet"
            || !FILTERING.contains(&base.table.as_str())
            || base.chain != base.chain.to_uppercase()
        {
            return Some(prediction);
        }
        match self
            .table(packet.family, false, &base.table)
            .filter(|table| table.has_chain(&base.chain))
        {
            Some(table) => Some(Prediction {
                base: prediction.base,
                ..table.predict(hook, packet)?
            }),
            None => {
                self.unlisted.get_or_insert_with(|| prediction.base.clone());
                Some(prediction)
            }
        }
    }

    fn table(&mut self, family: Family, is_legacy: bool, name: &str) -> Option<&mut LegacyTable> {
        let program = match family {
            _ if is_legacy => LegacyTable::program(family),
            Family::Ipv4 => "iptables-nft",
            Family::Ipv6 => "ip6tables-nft",
        };
        let read = || {
            let program = format!("{program}-save");
            let saved = command::run(&program, &["-t", name])
                .and_then(|saved| saved.with_context(|| format!("{program} is not installed")));
            let mut saved = saved
                .map_err(|error| {
                    self.legacy_error = self.legacy_error.take().or(is_legacy.then_some(error))
                })
                .ok()?;
            if let Some(bridge) = self
                .dockers_bridge
                .as_ref()
                .filter(|_| name == iptables::TABLE)
            {
                saved = with_unknown_bans(&iptables::with_accepts(&saved, bridge));
            }
            Some(LegacyTable::parse(family, name, &saved))
        };
        self.saved
            .entry((program, name.to_owned()))
            .or_insert_with(read)
            .as_mut()
    }
}

/// Replaces the present bans of fail2ban by one that may apply to anybody, because an empty jail matters too.
fn with_unknown_bans(saved: &str) -> String {
    let jails = saved
        .lines()
        .filter_map(|line| line.strip_prefix(":f2b-")?.split(' ').next());
    let kept = saved
        .lines()
        .filter(|line| !line.starts_with("-A f2b-"))
        .map(|line| format!("{line}\n"));
    kept.chain(jails.map(|jail| format!("-A f2b-{jail} {ANY_BAN}\n")))
        .collect()
}

/// Whether an nftables table is an agent's.
pub fn is_ours(table: &str) -> bool {
    table.starts_with("overlay-dp")
}
