//! The nftables table in a podman container that sends its queries for aardvark-dns to our gateway.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use anyhow::Result;
use overlay_api::NetnsSpec;
use overlay_api::attachments::redirect_table;
use overlay_common::wire::{PROTO_TCP, PROTO_UDP};
use overlay_core::policy::DNS_PORT;
use overlay_netfilter::nftables::Field::{Destination, DestinationPort, Protocol};
use overlay_netfilter::nftables::{
    BaseChain, DnatPort, Family, Hook, Nftables, Rule, Status, Table, Value,
};

use crate::local::{ContainerPort, open_netns};
use crate::nft::{add, of};

/// What one port's table does.
#[derive(PartialEq, Eq)]
pub struct Redirect {
    /// The container's namespace.
    pub netns: NetnsSpec,
    /// The port's interface there.
    pub ifname: String,
    /// The addresses of aardvark-dns. Without any, there is no table.
    pub from: BTreeSet<IpAddr>,
    /// Our gateways.
    pub to: Vec<IpAddr>,
}

/// What the containers have, by the ifindex of their ports.
#[derive(Default)]
pub struct Redirects(BTreeMap<u32, Redirect>);

impl Redirects {
    /// Changes the tables that differ. The next call repeats what fails. Blocks the thread.
    pub fn reconcile(&mut self, wanted: BTreeMap<u32, Redirect>) {
        for (_, gone) in self
            .0
            .extract_if(.., |ifindex, _| !wanted.contains_key(ifindex))
        {
            if !gone.from.is_empty() {
                // Usually the namespace is gone too.
                let _ = remove_table(&gone.netns, &gone.ifname);
            }
        }
        for (ifindex, redirect) in wanted {
            if self.0.get(&ifindex) == Some(&redirect) {
                continue;
            }
            match redirect.load() {
                Err(error) if !redirect.from.is_empty() => {
                    tracing::warn!(
                        netns = ?redirect.netns,
                        "a podman container may miss our names: {error:#}"
                    );
                }
                _ => drop(self.0.insert(ifindex, redirect)),
            }
        }
    }
}

/// Removes the table that a dead agent has left in a port's container.
pub fn remove_redirect(port: &ContainerPort) {
    if port.is_netavarks() {
        // The container may be gone.
        let _ = remove_table(&port.netns, &port.local.ifname);
    }
}

fn remove_table(netns: &NetnsSpec, ifname: &str) -> Result<()> {
    let name = redirect_table(ifname);
    open_netns(netns)?.run(|| {
        let mut nftables = Nftables::open()?;
        if nftables.has_table(&name)? {
            nftables.remove(&name)?;
        }
        Ok(())
    })?
}

impl Redirect {
    fn load(&self) -> Result<()> {
        if self.from.is_empty() {
            return remove_table(&self.netns, &self.ifname);
        }
        let name = redirect_table(&self.ifname);
        open_netns(&self.netns)?.run(|| Nftables::open()?.replace(&name, &self.table()))??;
        Ok(())
    }

    fn table(&self) -> Table {
        let mut redirected = Vec::new();
        for from in &self.from {
            let to = self.to.iter().find(|to| to.is_ipv4() == from.is_ipv4());
            redirected.extend(queries_to(*from).map(|query| match to {
                Some(to) => query.dnat(*to, DnatPort::Same),
                // The client goes on to its next resolver at once.
                None => query.reject(),
            }));
        }
        // The client has chosen its address on the bridge, which our port would drop.
        let masqueraded = self.to.iter().flat_map(|to| queries_to(*to));
        let masqueraded = masqueraded.map(|query| query.conntrack(Status::Dnat).masquerade());
        let mut table = Table::default();
        add(
            &mut table,
            "queries",
            BaseChain::nat(Hook::Output, -100),
            redirected,
        );
        add(
            &mut table,
            "sources",
            BaseChain::nat(Hook::Postrouting, 100),
            masqueraded,
        );
        table
    }
}

fn queries_to(server: IpAddr) -> [Rule; 2] {
    let family = Family::of(server);
    [PROTO_UDP, PROTO_TCP].map(|protocol| {
        of(family, Rule::new())
            .is(Destination(family), server)
            .is(Protocol, Value::protocol(protocol))
            .is(DestinationPort, Value::port(DNS_PORT))
    })
}
