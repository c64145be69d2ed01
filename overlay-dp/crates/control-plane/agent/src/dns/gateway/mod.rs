//! The DNS server at each network's gateway. Its queries come from the slow path, which knows their
//! port, so no address decides what a client may see.

mod nat;
mod tcp;

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use overlay_dataplane::{DnsQueue, DnsReply};
use overlay_dns::Transport;
use parking_lot::{Mutex, RwLock};
use tokio::runtime::Handle;
use tokio::task::JoinHandle;

use super::client::{Client, Scope};
use super::resolver::{Query, Resolver, Upstream};
use nat::Nat;

/// How often a query looks whether a restarted agent has restored its port.
const RESTORE_POLL: Duration = Duration::from_millis(10);

/// The running server. Dropping this stops it.
pub struct Gateway {
    shared: Arc<Shared>,
    tasks: [JoinHandle<()>; 2],
}

struct Shared {
    resolver: Arc<Resolver>,
    queue: Arc<DnsQueue>,
    /// By the ifindex of their port.
    clients: RwLock<HashMap<u32, Arc<Client>>>,
    nat: Mutex<Nat<overlay_dataplane::slowpath::DnsClient>>,
}

impl Gateway {
    /// Starts to serve what arrives in `queue`.
    pub fn start(resolver: Arc<Resolver>, queue: Arc<DnsQueue>, runtime: &Handle) -> Gateway {
        let shared = Arc::new(Shared {
            resolver,
            queue,
            clients: RwLock::default(),
            nat: Mutex::new(Nat::new()),
        });
        let tasks = [
            runtime.spawn(serve_udp(Arc::clone(&shared))),
            runtime.spawn(tcp::serve(Arc::clone(&shared))),
        ];
        Gateway { shared, tasks }
    }

    /// Sets what the client behind a port may look up. With `None`, the port is gone.
    pub fn set_port(&self, ifindex: u32, scope: Option<Scope>) {
        let mut clients = self.shared.clients.write();
        let Some(scope) = scope else {
            clients.remove(&ifindex);
            return self.shared.nat.lock().remove_port(ifindex);
        };
        let new = || self.shared.resolver.new_client();
        *clients.entry(ifindex).or_insert_with(new).scope.write() = scope;
    }

    /// Whether its tasks still run.
    pub fn is_running(&self) -> bool {
        !self.tasks.iter().any(JoinHandle::is_finished)
    }
}

impl Drop for Gateway {
    fn drop(&mut self) {
        self.tasks.iter().for_each(JoinHandle::abort);
    }
}

impl Shared {
    fn client(&self, ifindex: u32) -> Option<Arc<Client>> {
        self.clients.read().get(&ifindex).cloned()
    }

    /// The slow path of a restarted agent gets a port's frames a moment before the port is set here.
    async fn await_restored(&self, ifindex: u32) {
        while self.resolver.is_learning() && self.client(ifindex).is_none() {
            tokio::time::sleep(RESTORE_POLL).await;
        }
    }
}

async fn serve_udp(shared: Arc<Shared>) {
    while let Some((from, message)) = shared.queue.next_query().await {
        shared.await_restored(from.ifindex()).await;
        let Some(client) = shared.client(from.ifindex()) else {
            continue;
        };
        let max_payload = from.max_payload();
        let query = Query {
            client,
            message,
            transport: Transport::Udp { max_payload },
            upstream: Upstream::Host { search: true },
        };
        let queue = Arc::clone(&shared.queue);
        let send = move |response| queue.push_reply(from, DnsReply::Datagram(response));
        shared.resolver.serve_datagram(query, send);
    }
}
