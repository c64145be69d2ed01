//! The other hosts' endpoints that were restored at the start. They may have changed while no agent
//! ran, so their names only count once their hosts have had time to say so.

use std::collections::BTreeMap;

use overlay_cluster::Event;
use overlay_core::model::{Endpoint, HostId, Vni};
use overlay_dns::Names;

/// The endpoints whose names are held back, by host, network and name.
#[derive(Default)]
pub struct Restored(BTreeMap<(HostId, Vni, String), Endpoint>);

impl Restored {
    /// Takes an event of the start.
    pub fn hold(&mut self, event: &Event) {
        self.supersede(event);
        if let Event::EndpointUp { host, endpoint } = event {
            self.0.insert(key(*host, endpoint), endpoint.clone());
        }
    }

    /// Drops the endpoint that a later event is about.
    pub fn supersede(&mut self, event: &Event) {
        if let Event::EndpointUp { host, endpoint }
        | Event::EndpointChanged { host, endpoint }
        | Event::EndpointDown { host, endpoint } = event
        {
            self.0.remove(&key(*host, endpoint));
        }
    }

    /// Whether no endpoint is held back.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Moves the endpoints to `names`.
    pub fn release(&mut self, names: &mut Names) {
        for ((host, ..), endpoint) in std::mem::take(&mut self.0) {
            names.endpoint_up(host, &endpoint);
        }
    }
}

fn key(host: HostId, endpoint: &Endpoint) -> (HostId, Vni, String) {
    (host, endpoint.vni, endpoint.name.clone())
}
