//! Finds the host's base chains, in nftables and in iptables-legacy.

mod expressions;
mod fields;
mod ipset;
pub mod listing;
mod matches;
mod options;
pub mod sets;
pub mod table;
mod targets;
mod translator;

use std::collections::HashMap;
use std::io;
use std::rc::Rc;
use std::time::Instant;

use netlink_packet_netfilter::NetfilterProtoFamily;
use netlink_packet_netfilter::nftables::{ChainMessage, NfTablesMessage};

use super::rule::{ChainName, legacy_program};
use crate::attributes::Attributes;
use crate::nftables::{Family, Hook, Nftables};
use crate::socket::Socket;
use ipset::Ipset;
use listing::Listing;
pub use table::Runner;
use table::Table;

/// Begins the names of agents' tables, and the comments of their rules in iptables.
pub const OWNER_PREFIX: &str = "overlay-dp";
/// The priorities at which the kernel tracks connections, and translates destinations and sources.
pub const CONNTRACK_PRIORITY: i64 = -200;
pub const DNAT_PRIORITY: i64 = -100;
pub const SNAT_PRIORITY: i64 = 100;
/// The tables of iptables-legacy, with their priorities.
pub const LEGACY_TABLES: [(&str, i64); 5] = [
    ("raw", -300),
    ("mangle", -150),
    ("nat", DNAT_PRIORITY),
    ("filter", 0),
    ("security", 50),
];
/// The hooks in the order of their numbers, with the names of iptables' chains.
pub const HOOKS: [(Hook, &str); 5] = [
    (Hook::Prerouting, "PREROUTING"),
    (Hook::Input, "INPUT"),
    (Hook::Forward, "FORWARD"),
    (Hook::Output, "OUTPUT"),
    (Hook::Postrouting, "POSTROUTING"),
];

/// Other programs' rules. Each is read once, when it is first needed, so all methods may block.
#[derive(Default)]
pub struct Firewall {
    pub(super) bases: Vec<Rc<Base>>,
    pub(super) tables: Vec<Table>,
    /// Whether a rule that records a packet counts as one that may drop it. A ban that only one path
    /// can trigger is a difference between the paths.
    pub(super) counts_records: bool,
    /// Docker's release, if its ingress consists of port mappings.
    pub(super) mappings: Option<super::DockerRelease>,
    /// When to give up.
    pub(super) deadline: Option<Instant>,
    ipsets: HashMap<String, Ipset>,
    /// The first error from reading a table of iptables-legacy. Predictions leave such tables out.
    pub legacy_error: Option<io::Error>,
}

/// A chain that is attached to a hook.
#[derive(Clone)]
pub struct Base {
    pub name: ChainName,
    /// An index into [`Firewall::tables`].
    pub table: usize,
    /// The only IP version that it sees, if there is one.
    pub family: Option<Family>,
    pub hook: Hook,
    pub priority: i64,
    pub is_nat: bool,
    pub drops_by_policy: bool,
    /// The interfaces of an ingress chain, which counts as a very early chain of [`Hook::Prerouting`].
    pub devices: Option<Vec<String>>,
}

impl Firewall {
    /// Finds the chains of all tables other than agents' own. `run` starts the programs of iptables.
    ///
    /// # Errors
    /// Fails if nftables can't be read.
    pub fn read(run: Runner) -> io::Result<Firewall> {
        let (mut firewall, mut nftables) = (Firewall::default(), Nftables::open()?);
        use NetfilterProtoFamily::{IPv4, IPv6, Inet, NetDev};
        for family in [Inet, IPv4, IPv6, NetDev] {
            let bases = base_chains(&mut nftables.0, family)?;
            for bases in bases.chunk_by(|one, other| one.name.table == other.name.table) {
                let name = &bases[0].name.table;
                if !name.starts_with(OWNER_PREFIX) && nftables.is_active(family, name)? {
                    let is_of_iptables = bases.iter().any(|base| base.name.is_of_iptables());
                    let run = is_of_iptables.then_some(run);
                    firewall.add(Table::in_kernel(family, name, run)?, bases.to_vec());
                }
            }
        }
        for family in Family::ALL {
            for (table, _) in LEGACY_TABLES
                .iter()
                .filter(|(table, _)| is_legacy_loaded(family, table))
            {
                match run(&format!("{}-save", legacy_program(family)), &["-t", table]) {
                    Ok(text) => firewall.add_listed(family, table, &text),
                    Err(error) => firewall.legacy_error = firewall.legacy_error.or(Some(error)),
                }
            }
        }
        Ok(firewall)
    }

    /// Whether no other program has a chain.
    pub fn is_empty(&self) -> bool {
        self.bases.is_empty()
    }

    /// Adds a table of iptables-legacy from its listing.
    pub(super) fn add_listed(&mut self, family: Family, table: &str, text: &str) {
        let (listing, is_nat) = (Listing::parse(text), table == "nat");
        let priority = priority_of(table);
        let hooks = HOOKS
            .into_iter()
            .filter(|(_, chain)| listing.chains.contains_key(*chain));
        let bases = Vec::from_iter(hooks.map(|(hook, chain)| {
            let name = ChainName {
                family: legacy_program(family),
                table: table.to_owned(),
                chain: chain.to_owned(),
            };
            Base {
                family: Some(family),
                priority: if is_nat && matches!(hook, Hook::Input | Hook::Postrouting) {
                    SNAT_PRIORITY
                } else {
                    priority
                },
                is_nat,
                drops_by_policy: listing.closed.contains(&name.chain),
                ..Base::new(name, hook)
            }
        }));
        self.add(Table::listed(listing), bases);
    }

    /// A built-in chain of iptables. If the kernel lacks it, an empty one is added.
    pub(super) fn built_in(&mut self, family: Family, table: &str, hook: Hook) -> Rc<Base> {
        let chain = HOOKS.iter().find(|(other, _)| *other == hook);
        let name = ChainName {
            family: if family == Family::Ipv4 { "ip" } else { "ip6" },
            table: table.to_owned(),
            chain: chain.map_or("", |(_, name)| name).to_owned(),
        };
        if let Some(base) = self.bases.iter().find(|base| base.name == name) {
            return Rc::clone(base);
        }
        let base = Base {
            family: Some(family),
            priority: priority_of(table),
            ..Base::new(name, hook)
        };
        self.add(Table::listed(Listing::default()), vec![base]);
        Rc::clone(&self.bases[self.bases.len() - 1])
    }

    pub(super) fn ipset(&mut self, name: &str) -> io::Result<&Ipset> {
        if !self.ipsets.contains_key(name) {
            self.ipsets
                .insert(name.to_owned(), Ipset::read(&mut Socket::open()?, name)?);
        }
        Ok(&self.ipsets[name])
    }

    fn add(&mut self, contents: Table, bases: Vec<Base>) {
        let table = self.tables.len();
        self.tables.push(contents);
        for base in bases {
            self.bases.push(Rc::new(Base { table, ..base }));
        }
    }
}

impl Base {
    fn new(name: ChainName, hook: Hook) -> Base {
        Base {
            name,
            table: 0,
            family: None,
            hook,
            priority: 0,
            is_nat: false,
            drops_by_policy: false,
            devices: None,
        }
    }
}

/// Whether a table of iptables-legacy is in use in this network namespace. Listing one that isn't
/// would load it.
pub fn is_legacy_loaded(family: Family, table: &str) -> bool {
    let list = match family {
        Family::Ipv4 => "/proc/thread-self/net/ip_tables_names",
        Family::Ipv6 => "/proc/thread-self/net/ip6_tables_names",
    };
    std::fs::read_to_string(list).is_ok_and(|tables| tables.lines().any(|name| name == table))
}

/// The base chains of a family of nftables, table by table.
pub fn base_chains(socket: &mut Socket, family: NetfilterProtoFamily) -> io::Result<Vec<Base>> {
    let (mut all, attributes) = (Vec::new(), Vec::new());
    let request = NfTablesMessage::GetChain(ChainMessage { attributes });
    socket.dump(family, request, |reply| {
        all.extend(base_chain(family, Attributes::of(reply)));
        Ok(())
    })?;
    Ok(all)
}

/// The priority of the chains in a table of iptables.
fn priority_of(table: &str) -> i64 {
    let found = LEGACY_TABLES.iter().find(|(name, _)| *name == table);
    found.map_or(0, |(_, priority)| *priority)
}

fn base_chain(family: NetfilterProtoFamily, chain: Attributes<'_>) -> Option<Base> {
    const NF_INET_INGRESS: u32 = 5;
    // NFTA_CHAIN_HOOK, with NFTA_HOOK_HOOKNUM, _PRIORITY, _DEV and _DEVS
    let hook = chain.get(4)?;
    let (number, priority) = (hook.number(1)?, i64::from(hook.number(2)?.cast_signed()));
    let devices = hook.list(4).chain(hook.get(3)).map(Attributes::to_text);
    let (family, only, is_ingress) = match family {
        NetfilterProtoFamily::IPv4 => ("ip", Some(Family::Ipv4), false),
        NetfilterProtoFamily::IPv6 => ("ip6", Some(Family::Ipv6), false),
        NetfilterProtoFamily::Inet => ("inet", None, number == NF_INET_INGRESS),
        _ if number.cast_signed() == libc::NF_NETDEV_INGRESS => ("netdev", None, true),
        _ => return None,
    };
    // NFTA_CHAIN_TABLE, _NAME, _POLICY and _TYPE
    let name = ChainName {
        family,
        table: chain.text(1)?,
        chain: chain.text(3)?,
    };
    Some(Base {
        family: only,
        priority: priority - (i64::from(is_ingress) << 32),
        drops_by_policy: chain.number(5)?.cast_signed() == libc::NF_DROP,
        is_nat: chain.text(7)? == "nat",
        devices: is_ingress.then(|| devices.collect()),
        ..Base::new(
            name,
            if is_ingress {
                Hook::Prerouting
            } else {
                HOOKS.get(number as usize)?.0
            },
        )
    })
}
