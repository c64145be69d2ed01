//! Makes the host match the rules, and compares it with them. Everything here blocks the thread.

use std::collections::BTreeSet;

use anyhow::{Context as _, Result, anyhow};
use overlay_api::Instance;
use overlay_host::Netlink;
use overlay_netfilter::nftables::{Nftables, Table};
use tokio::runtime::Handle;

use super::bridge_ports::BridgePorts;
use super::events::Due;
use super::marks::Marks;
use super::needs::Needs;
use super::parts::{Parts, Update};
use super::rules::{EgressInterface, Rules};
use super::{conntrack, iptables, sysctl, table};
use crate::filters::audit::{self, BridgeFlows};
use crate::host_firewall::firewalld;
use crate::ifnames::ROUTER_PREFIX;

/// Owns our changes to the host's network stack.
pub struct Reconciler {
    instance: Instance,
    data_port: u16,
    host: Netlink,
    /// The connection, or why there is none. Networks work without nftables, but have no egress.
    nftables: Result<Nftables, String>,
    marks: Marks,
    /// What the table that we have loaded or found was built for. `None` if its state is not known.
    loaded: Option<Needs>,
    parts: Parts,
    bridge_ports: BridgePorts,
    /// What the sets of audit mode had when the filters changed, which may remove the sets.
    audited: BridgeFlows,
    /// The iptables programs whose rules couldn't be read the last time.
    unreadable: BTreeSet<&'static str>,
}

/// What the host should have, for a check that doesn't hold up changes.
pub struct Snapshot {
    /// All rules.
    pub rules: Rules,
    instance: Instance,
    data_port: u16,
    needs: Option<Needs>,
    bridge_table: Option<Table>,
    sysctls: sysctl::Changes,
}

impl Reconciler {
    /// Reads what an earlier agent has recorded.
    ///
    /// # Errors
    /// Returns an error if that can't be read.
    pub fn new(instance: &Instance, data_port: u16) -> Result<Reconciler> {
        Ok(Reconciler {
            instance: instance.clone(),
            data_port,
            host: Netlink::new()?,
            nftables: Nftables::open().map_err(|error| error.to_string()),
            marks: Marks::load(instance)?,
            loaded: None,
            parts: Parts::default(),
            bridge_ports: BridgePorts::default(),
            audited: BridgeFlows::default(),
            unreadable: BTreeSet::new(),
        })
    }

    /// Whether an earlier agent has left a table.
    pub fn took_over(&self) -> bool {
        self.marks.made.table
    }

    /// The netlink port from which the table is changed.
    pub fn port(&self) -> Option<u32> {
        self.nftables.as_ref().ok().map(Nftables::sender)
    }

    /// Applies an update, and checks what is `due`.
    ///
    /// # Errors
    /// Returns the first error. Call this again with [`Due::ALL`] to retry.
    pub fn apply(&mut self, update: Update, mut due: Due) -> Result<()> {
        let families = |parts: &Parts| {
            let has_ipv6 = parts.routers().any(EgressInterface::has_ipv6);
            (parts.routers().next().is_some(), has_ipv6)
        };
        let (had_routers, had_ipv6) = families(&self.parts);
        self.parts.update(update);
        let (has_routers, has_ipv6) = families(&self.parts);
        let (before, after) = self.parts.changed();
        let filters = before.bridge_filters.values();
        let mut sets = filters.flat_map(|bridged| bridged.filter.sets.iter());
        let has_bridge_changed = before.bridge_filters != after.bridge_filters;
        if has_bridge_changed && sets.any(|set| set.records_connections()) {
            self.audited = self.take_audited();
        }
        if self.parts.is_empty() {
            (self.loaded, self.bridge_ports) = (None, BridgePorts::default());
            log(self.marks.undo(&self.instance, &self.host))?;
            return self.forget_connections(&before, &after, false);
        }
        due.forwarding |= (has_routers, has_ipv6) != (had_routers, had_ipv6);
        due.firewalls |= has_routers && !had_routers;
        due.routing |= before.routers != after.routers;
        let root = sysctl::ROOT.as_ref();
        let sysctls = &mut self.marks.made.sysctls;
        let routers = self.parts.routers();
        let plan = if due.forwarding {
            if !has_ipv6 {
                log(sysctls.restore(root, true))?;
            }
            sysctls.plan(root, &Vec::from_iter(routers.cloned()))?
        } else {
            let routers = routers.filter(|interface| due.routers.contains(&interface.ifname));
            let routers = Vec::from_iter(routers.chain(&after.routers).cloned());
            sysctl::plan_routers(root, &routers)?
        };
        let needs = Needs::of(self.parts.wanted(), sysctls.transit(root)?);
        self.marks.made.table = true;
        self.marks.save()?;
        let routed = if due.routing { self.route() } else { Ok(()) };
        // A container's port is bound before its policies stop applying to all unknown addresses.
        let bound = self.bind_ports(has_bridge_changed.then_some(&after), due.table);
        // The table filters what the other steps let in, so they must not happen without it.
        let was_replaced = self.load((&before, &after), needs, due.table)?;
        let steps = [
            sysctl::write(&plan),
            match was_replaced {
                // Without the table, connections may have gone to the wrong place.
                true => self.forget_connections(&before, &self.parts.all(), true),
                false => self.forget_connections(&before, &after, false),
            },
            routed,
            bound,
            if due.firewalls {
                self.open_firewalls()
            } else {
                Ok(())
            },
        ];
        steps.into_iter().collect()
    }

    /// What the host should have now.
    pub fn snapshot(&self) -> Snapshot {
        Snapshot {
            instance: self.instance.clone(),
            data_port: self.data_port,
            rules: self.parts.all(),
            needs: self.loaded.clone(),
            bridge_table: self.bridge_ports.table(),
            sysctls: self.marks.made.sysctls.clone(),
        }
    }

    /// Empties the sets of audit mode. The changes of this connection don't count as another program's.
    pub fn take_audited(&mut self) -> BridgeFlows {
        let (name, mut all) = (
            table::name(&self.instance),
            std::mem::take(&mut self.audited),
        );
        if let Err(error) = self
            .nftables()
            .and_then(|it| Ok(audit::drain(it, &name, &mut all)?))
        {
            tracing::warn!("can't read the audited connections on Docker's bridge: {error:#}");
            all.has_gap = true;
        }
        all
    }

    fn nftables(&mut self) -> Result<&mut Nftables> {
        let connection = self.nftables.as_mut();
        connection.map_err(|why| anyhow!("this kernel lacks nftables: {why}"))
    }

    fn bind_ports(&mut self, changed: Option<&Rules>, must_check: bool) -> Result<()> {
        // Without nftables, loading the other table fails too.
        let Ok(nftables) = &mut self.nftables else {
            return Ok(());
        };
        let (name, filters) = (
            table::name(&self.instance),
            changed.map(|rules| &rules.bridge_filters),
        );
        self.bridge_ports
            .apply((nftables, &name), &self.host, filters, must_check)
    }

    /// Changes the kernel's table as the rules have changed. Returns whether it had to be replaced
    /// as a whole.
    fn load(
        &mut self,
        (before, after): (&Rules, &Rules),
        needs: Needs,
        must_check: bool,
    ) -> Result<bool> {
        let name = table::name(&self.instance);
        let known = self.loaded.take();
        if let Some(known) = &known {
            let (before, after) = (
                table::build(before, known, self.data_port),
                table::build(after, &needs, self.data_port),
            );
            if self.nftables()?.update(&name, &before, &after).is_ok() && !must_check {
                self.loaded = Some(needs);
                return Ok(false);
            }
        }
        let wanted = table::build(&self.parts.all(), &needs, self.data_port);
        let difference = table_difference(self.nftables()?, &name, &wanted);
        if let Some(difference) = &difference {
            self.nftables()?.replace(&name, &wanted).with_context(|| {
                format!("can't load nftables table {name}, which needs nftables' NAT in the kernel")
            })?;
            if known.is_some() {
                tracing::warn!("{difference}: restored it");
            }
        }
        self.loaded = Some(needs);
        Ok(difference.is_some())
    }

    fn forget_connections(&mut self, before: &Rules, after: &Rules, all_ports: bool) -> Result<()> {
        let count = conntrack::forget((before, after), &self.parts, all_ports)
            .context("can't delete the conntrack entries of earlier containers")?;
        if count > 0 {
            tracing::info!(count, "deleted the conntrack entries of earlier containers");
        }
        self.parts.mark_applied();
        Ok(())
    }

    fn route(&self) -> Result<()> {
        let subnets = self
            .parts
            .routers()
            .flat_map(EgressInterface::routes)
            .collect();
        for rule in Handle::current().block_on(self.host.set_routing_rules(&subnets))? {
            tracing::info!(?rule, "added a routing rule");
        }
        Ok(())
    }

    /// Has iptables and firewalld accept our traffic. Each change is recorded first.
    fn open_firewalls(&mut self) -> Result<()> {
        if firewalld::lacks_routers(self.nftables()?)? {
            self.marks.made.firewalld = true;
            self.marks.save()?;
            // `verify` names the chain, if it does drop our traffic.
            if let Err(error) = firewalld::trust() {
                tracing::warn!("can't add {ROUTER_PREFIX}* to a zone of firewalld: {error:#}");
            }
        }
        for program in iptables::programs() {
            let iptables::Found { has_ours, missing } =
                match iptables::find(&self.instance, program) {
                    Ok(found) => found,
                    // Our rules stay as they are until the next poll, and `verify` reports the error.
                    // Returning it would also hold up containers, whose filters don't depend on this.
                    Err(error) => {
                        if self.unreadable.insert(program) {
                            tracing::warn!("{error:#}");
                        }
                        continue;
                    }
                };
            self.unreadable.remove(program);
            // An agent whose state was lost may have left its rules.
            if missing.is_some() || has_ours && !self.marks.made.iptables.contains(program) {
                self.marks.made.iptables.insert(program.to_owned());
                self.marks.save()?;
            }
            if let Some(position) = missing {
                iptables::insert(&self.instance, program, position)?;
            }
        }
        Ok(())
    }
}

impl Snapshot {
    /// Describes how the host differs from this.
    pub fn differences(&mut self) -> Vec<String> {
        let Some(needs) = &self.needs else {
            return Vec::new();
        };
        let (name, wanted) = (
            table::name(&self.instance),
            table::build(&self.rules, needs, self.data_port),
        );
        let mut all = Vec::from_iter(match Nftables::open() {
            Ok(mut nftables) => table_difference(&mut nftables, &name, &wanted).or_else(|| {
                let wanted = self.bridge_table.as_ref()?;
                let difference =
                    nftables.for_bridges(|nftables| table_difference(nftables, &name, wanted))?;
                Some(format!("in the family bridge, {difference}"))
            }),
            Err(error) => Some(format!("nftables table {name} can't be read ({error})")),
        });
        let routers = &self.rules.routers;
        match self.sysctls.plan(sysctl::ROOT.as_ref(), routers) {
            Ok(plan) => all.extend(
                plan.iter()
                    .map(|(path, value)| format!("{} is not {value}", path.display())),
            ),
            Err(error) => all.push(format!("{error:#}")),
        }
        if !routers.is_empty() {
            for program in iptables::programs() {
                match iptables::find(&self.instance, program) {
                    Ok(iptables::Found { missing: None, .. }) => {}
                    Ok(_) => all.push(format!("{program} drops packets of {ROUTER_PREFIX}*")),
                    Err(error) => all.push(format!("{error:#}")),
                }
            }
        }
        all
    }
}

/// Describes how the kernel's table differs from `wanted`.
pub fn table_difference(nftables: &mut Nftables, name: &str, wanted: &Table) -> Option<String> {
    let difference = match nftables.read(name) {
        Ok(None) => "is gone".to_owned(),
        Ok(Some(found)) => {
            let first = wanted.differences(&found).into_iter().next()?;
            format!("was changed by another program ({first})")
        }
        Err(error) => format!("can't be read ({error})"),
    };
    Some(format!("nftables table {name} {difference}"))
}

/// Logs the lines of what was undone. Returns the first error.
fn log(lines: Vec<Result<String>>) -> Result<()> {
    lines
        .iter()
        .flatten()
        .for_each(|line| tracing::info!("{line}"));
    lines.into_iter().try_for_each(|line| line.map(drop))
}
