//! Routes each kind of event to the components that it concerns.

use anyhow::Result;
use overlay_cluster::Event;
use overlay_host::HostEvent;

use super::{Agent, Exit};
use crate::local::{Change, Saved};
use crate::ports::{Attached, NewPort, PortRequest};
use crate::report::log_repair;
use crate::underlay::Due;

impl Agent {
    pub(super) async fn on_cluster(&mut self, event: Event) {
        let parts = &mut self.parts;
        parts.remote.on_cluster(&event);
        parts.ports.on_cluster(&event, &mut parts.datapath).await;
        match &event {
            Event::NetworkAdded(network) => {
                tracing::info!(network = %network.name, vni = %network.vni, subnet = %network.subnet, "network added");
                parts.datapath.add_network(network.clone());
                parts.ports.fit_mtu(network, &parts.datapath).await;
            }
            Event::NetworkRemoved(network) => {
                parts.statics().remove_network(network.vni);
                tracing::info!(network = %network.name, "network removed");
                parts.datapath.remove_network(network.vni);
            }
            _ => {}
        }
        parts.underlay.on_cluster(&event, &mut parts.datapath).await;
        parts.dns.on_cluster(&event);
        if let Event::NetworkRemoved(network) = &event {
            parts.audit.reset(network.vni);
        }
        parts.encryption.on_cluster(&event, &self.cluster);
        self.reconciler.on_cluster(&event);
        if event == Event::Expelled {
            self.exit = Some(Exit::Expelled);
        }
    }

    pub(super) async fn on_host(&mut self, event: &HostEvent) {
        let parts = &mut self.parts;
        parts.underlay.on_host(event).await;
        parts.ports.on_host(event, &mut parts.datapath).await;
        self.reconciler.on_host(event, parts);
        if let Err(error) = parts.datapath.on_host(event) {
            self.fail(error);
        }
    }

    pub(super) async fn on_underlay(&mut self, due: Due) {
        let parts = &mut self.parts;
        let set_silent = |host, is_silent| parts.dns.set_silent(host, is_silent);
        parts
            .underlay
            .work(due, &mut parts.datapath, set_silent)
            .await;
        match due {
            Due::Renewal => {
                let retried = parts
                    .datapath
                    .retry_xdp(&self.host, parts.underlay.uplink());
                log_repair("the uplink's hook", retried.await);
                parts.ports.restore_xdp_offloads(&parts.datapath).await;
                self.reconcile_port_hooks().await;
            }
            Due::Lookup => {
                // The next start prefers the interface with this name.
                let name = &parts.underlay.uplink().name;
                if parts.ports.state().uplink() != Some(name) {
                    drop(parts.ports.save(vec![Change::Uplink(name.clone())]));
                }
                self.reconciler.refresh_lans(parts).await;
                self.reconcile_port_hooks().await;
            }
            Due::Probes => self.reconcile_offloads().await,
            Due::Ipsec => {}
        }
    }

    pub(super) async fn on_tick(&mut self) {
        let parts = &mut self.parts;
        parts.underlay.on_tick(&mut parts.datapath).await;
        parts.egress.retry().await;
        parts.remote.retry();
        parts.disk.fill_reserve();
        parts.domains.save_seen();
        parts.ports.reclaim_connections(&parts.datapath);
        let running = parts.datapath.on_tick(parts.underlay.uplink());
        let running = running.and(parts.encryption.on_tick());
        if let Err(error) = running.and(parts.dns.on_tick()) {
            self.fail(error);
        }
        // A VTEP with wrong checksums may have been removed.
        self.reconcile_offloads().await;
    }

    pub(super) fn on_takeover_poll(&mut self) {
        let (ports, datapath) = (&self.parts.ports, &mut self.parts.datapath);
        let is_heard = |vni| self.cluster.incomplete(vni).is_empty();
        let is_known = self.cluster_events.is_empty() && ports.are_announced();
        let is_known = is_known && ports.state().networks().all(is_heard);
        // This must be true twice in a row, because an event may still be on its way to the queue.
        let is_known = std::mem::replace(&mut self.was_known, is_known) && is_known;
        if is_known {
            self.parts.dns.resolver().end_learning();
        }
        if datapath.bpf().has_other_layouts() {
            datapath.swap_when_known(is_known);
        }
    }

    pub(super) async fn on_port_request(&mut self, request: PortRequest) {
        match request {
            PortRequest::Plug(new, reply) => {
                let plugged = self.plug(*new).await;
                let _ = reply.send(plugged);
            }
            PortRequest::Unplug(ifindex, reply) => {
                let parts = &mut self.parts;
                parts.ports.remove_at(ifindex, &mut parts.datapath).await;
                self.reconcile().await;
                let _ = reply.send(Ok(()));
            }
        }
    }

    /// The loop's step of an attach. The port carries traffic when this returns.
    async fn plug(&mut self, mut new: NewPort) -> Result<(Attached, Saved)> {
        let parts = &mut self.parts;
        parts.ports.admit(&mut new.port)?;
        parts.egress.reserve(&new.port, parts.ports.state())?;
        let plugged = parts.ports.plug(&new, &mut parts.datapath).await;
        let saved = plugged.inspect_err(|_| parts.egress.release(&new.port))?;
        let NewPort { port, sandbox, .. } = new;
        if let Some(sandbox) = sandbox.clone() {
            parts.egress.sandboxes.add_sandbox(port.ifindex(), sandbox);
        }
        // The network may have been switched to encryption since the interface was made.
        let network = port.network(&self.cluster);
        if let Some(network) = network.filter(|it| it.switched.is_prepared())
            && parts.datapath.tables().read().mtu_of(&network) < port.local.mtu
        {
            parts.ports.fit_mtu(&network, &parts.datapath).await;
        }
        self.reconcile().await;
        let dns = match sandbox {
            Some(sandbox) => Some(self.parts.dns.serve_docker(&port, sandbox.path).await),
            None => None,
        };
        let enforced = self.parts.policies.enforced();
        let egress = self.parts.egress.readiness(port.endpoint.vni);
        let ready = Box::pin(async move {
            enforced.await;
            egress.await
        });
        Ok((Attached { port, ready, dns }, saved))
    }

    /// Gives the ports the hook that the interfaces to other hosts allow.
    pub(super) async fn reconcile_port_hooks(&mut self) {
        let parts = &mut self.parts;
        if parts.underlay.choose_port_hook(&mut parts.datapath) {
            parts.ports.switch_hook(&mut parts.datapath).await;
        }
        parts.ports.reconcile_queues(&parts.datapath).await;
    }

    async fn reconcile_offloads(&mut self) {
        let (underlay, datapath) = (&self.parts.underlay, &self.parts.datapath);
        let broken = underlay.vteps_with_wrong_checksums();
        let host_at = |vtep| underlay.host_name_at(vtep);
        let ports = &mut self.parts.ports;
        ports.reconcile_offloads(broken, host_at, datapath).await;
    }
}
