//! Takes over the last agent's ports, and announces their endpoints again.

use anyhow::Result;
use overlay_dataplane::Datapath;

use super::{Ports, is_alive};
use crate::local::{ContainerPort, Lookup};

impl Ports {
    /// Adds the last agent's ports to the tables.
    pub fn load(&self, datapath: &Datapath) {
        for port in self.store.ports().filter(|port| is_alive(port)) {
            // The takeover of the port itself reports an error.
            let _ = datapath.set_port(&port.in_datapath());
        }
    }

    /// Makes the last agent's ports carry traffic. Those that it hadn't finished are removed.
    ///
    /// # Errors
    /// Returns an error if the journal can't be written, or the kernel can't be queried.
    pub async fn take_over(&mut self, datapath: &mut Datapath) -> Result<()> {
        let addresses = &self.attacher.addresses;
        for entry in self.store.statics() {
            addresses.keep_reserved(entry.vni, &entry.ips);
        }
        // Docker holds the addresses of its containers itself.
        for port in self.store.ports().filter(|port| port.docker.is_none()) {
            addresses.keep_floating(port.endpoint.vni, &port.local.allow_ips);
        }
        self.identify_networks(datapath).await?;
        let ports = self.store.ports().cloned();
        let (alive, gone): (Vec<_>, Vec<_>) = ports.partition(is_alive);
        if !gone.is_empty() {
            self.remove_quietly(&gone, datapath).await;
        }
        let gone = gone.iter().filter(|port| !port.endpoint.router);
        let gone: Vec<&str> = gone.map(|port| port.endpoint.name.as_str()).collect();
        if !gone.is_empty() {
            tracing::info!(
                containers = %gone.join(", "),
                "earlier containers are gone, as after a reboot"
            );
        }
        datapath.take_over_maps();
        self.reset_checksums(datapath);
        self.has_queues = datapath.uplink_uses_xdp();
        for port in alive {
            self.take_over_port(port, datapath).await;
        }
        self.adopt_shapers(datapath).await;
        self.follow_networks();
        self.settle_if_announced();
        self.attacher.remove_orphans().await
    }

    /// Whether all endpoints have been announced since the start.
    pub fn are_announced(&self) -> bool {
        self.unannounced.is_empty()
    }

    /// Announces the endpoints that an older cluster state didn't allow.
    pub(super) fn announce_pending(&mut self) {
        if self.are_announced() {
            return;
        }
        self.unannounced.retain(|endpoint| {
            let key = match endpoint.router {
                true => Lookup::Router(endpoint.vni),
                false => Lookup::Name(endpoint.name.clone()),
            };
            self.store.find(&key).any(|port| port.endpoint == *endpoint)
                && self.attacher.cluster.publish(endpoint.clone()).is_err()
        });
        self.settle_if_announced();
    }

    /// Errors are only logged, so that the other ports are still restored.
    async fn take_over_port(&mut self, port: ContainerPort, datapath: &mut Datapath) {
        let name = &port.endpoint.name;
        if port.docker.is_none() {
            self.attacher.addresses.keep(&port.endpoint);
        }
        // The offloads come first, because XDP must not see frames without checksums.
        if let Err(error) = self.take_over_offloads(&port, datapath).await
            && !matches!(
                error.downcast_ref(),
                Some(overlay_host::Error::NoProcess(_))
            )
        {
            tracing::warn!(container = %name, "can't set its offloads: {error:#}");
        }
        self.record_namespace(&port, datapath).await;
        if let Err(error) = datapath.attach_port(&port.in_datapath()) {
            tracing::error!(container = %name, "can't restore a container: {error:#}");
        }
        if let Err(error) = self.attacher.cluster.publish(port.endpoint.clone()) {
            tracing::error!(container = %name, %error, "can't announce it to the other hosts yet");
            self.unannounced.push(port.endpoint);
        }
    }

    /// Once everything has been announced again, tells the other hosts to forget what this host had
    /// before the restart and hasn't now.
    fn settle_if_announced(&self) {
        if self.are_announced() {
            self.attacher.cluster.settled();
        }
    }
}
