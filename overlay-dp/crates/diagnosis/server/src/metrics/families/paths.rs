//! The metrics of NAT traversal. They are absent while it is off.

use std::fmt::Error;

use super::Writer;
use crate::metrics::Sources;

impl Sources {
    pub(super) fn paths(&self, to: &mut Writer<'_>) -> Result<(), Error> {
        let Some(info) = &self.cluster.nat_traversal else {
            return Ok(());
        };
        let paths = self.vteps.iter().filter_map(|vtep| {
            let path = vtep.path.as_ref()?;
            Some((vtep, vtep.address.to_string(), path))
        });
        let paths: Vec<_> = paths.collect();
        let rows = paths.iter().map(|(vtep, address, path)| {
            let labels = [
                ("peer", vtep.host_name.as_str()),
                ("vtep", address),
                ("path", path.kind.name()),
                ("relay", path.relay.as_deref().unwrap_or_default()),
                ("reason", path.reason.as_deref().unwrap_or_default()),
            ];
            (labels, 1.0)
        });
        let help = "The path to a host through NATs, and why it is not direct; always 1";
        to.gauges("path_info", help, rows)?;
        let addresses = info.contacts.iter().map(|it| (it.address.to_string(), it));
        let addresses: Vec<_> = addresses.collect();
        let rows = addresses.iter().map(|(address, contact)| {
            let is_up = contact.transport.is_some();
            ([("address", address.as_str())], f64::from(u8::from(is_up)))
        });
        to.gauges("relay_up", "Whether a relay answers at an address", rows)?;
        let help = "Datagrams forwarded between two other hosts";
        to.counters("relayed_packets", help, [([], info.relayed_packets)])?;
        to.counters(
            "relayed_bytes",
            "Bytes forwarded between two other hosts",
            [([], info.relayed_bytes)],
        )?;
        let drops = info.drops.iter();
        let drops = drops.map(|(reason, count)| ([("reason", reason.as_str())], *count));
        to.counters("path_drops", "Datagrams of paths that were dropped", drops)
    }
}
