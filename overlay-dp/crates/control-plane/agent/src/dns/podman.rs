//! What the gateway needs to know to be the only resolver of a podman container.
//!
//! podman lists the resolvers of a container's networks in random order, and a client believes the
//! first that doesn't know a name. aardvark-dns can't learn our names. So the gateway answers for the
//! container's bridges too, and the queries for aardvark-dns are [redirected](redirect) to it.

mod redirect;

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use overlay_api::{Instance, NetnsSpec};
use overlay_dns::aardvark::{Bridge, addresses};
use parking_lot::{Mutex, RwLock};
use rustix::fs::inotify::{self, CreateFlags, WatchFlags};
use tokio::io::AsyncReadExt;
use tokio::net::unix::pipe::Receiver;
use tokio::sync::Notify;
use tokio::task::spawn_blocking;
use tokio::time::sleep;

use crate::desired::Port;
pub use redirect::remove_redirect;
use redirect::{Redirect, Redirects};

/// netavark's state. It exists before netavark calls a plugin.
const NETAVARK_DIR: &str = "/run/containers/networks";
/// Has a file for each bridge with running containers.
const AARDVARK_DIR: &str = "/run/containers/networks/aardvark-dns";
/// How long after a container's attach its queries wait for podman to name its resolvers.
const RESOLVERS_TIMEOUT: Duration = Duration::from_secs(4);
const RESOLVERS_POLL: Duration = Duration::from_millis(5);
/// How often the files are read without a notification. That also repeats what has failed.
const RETRY_INTERVAL: Duration = Duration::from_secs(15);

/// podman's containers on our networks, and its bridges.
#[derive(Default)]
pub struct Podman {
    /// By the ifindex of their ports.
    attached: RwLock<BTreeMap<u32, Attached>>,
    bridges: RwLock<Vec<Arc<Bridge>>>,
    redirects: Mutex<Redirects>,
    changed: Notify,
}

#[derive(Clone, PartialEq)]
struct Attached {
    id: String,
    netns: NetnsSpec,
    ifname: String,
    /// Those of our network.
    gateways: Vec<IpAddr>,
    resolvers_file: PathBuf,
    /// Whether its policies drop queries to the gateways. It then keeps aardvark-dns.
    is_denied: bool,
}

impl Podman {
    /// Adds or updates a port, if netavark has attached it. `gateways` are those of its network.
    pub fn set(
        &self,
        instance: &Instance,
        Port { port, policies, .. }: &Port,
        gateways: Vec<IpAddr>,
    ) {
        if let Some(attachment) = &port.local.attachment
            && let Some(resolvers_file) = attachment.resolvers_file(instance, &port.local.ifname)
        {
            let attached = Attached {
                id: attachment.id.clone(),
                netns: port.netns.clone(),
                ifname: port.local.ifname.clone(),
                gateways,
                resolvers_file,
                is_denied: policies
                    .dns
                    .as_ref()
                    .is_some_and(|rules| rules.denies_gateway),
            };
            let before = self
                .attached
                .write()
                .insert(port.ifindex(), attached.clone());
            if before != Some(attached) {
                self.changed.notify_one();
            }
        }
    }

    /// Removes a port.
    pub fn remove(&self, ifindex: u32) {
        if self.attached.write().remove(&ifindex).is_some() {
            self.changed.notify_one();
        }
    }

    /// Removes all ports, and returns their containers' queries to aardvark-dns. Blocks the thread.
    pub fn clear(&self) {
        self.attached.write().clear();
        self.reconcile_redirects();
    }

    /// The bridges of the container with these ports.
    pub fn bridges_of(&self, ports: &[u32]) -> Vec<Arc<Bridge>> {
        let attached = self.attached.read();
        let Some(own) = ports.iter().find_map(|ifindex| attached.get(ifindex)) else {
            return Vec::new();
        };
        self.bridges
            .read()
            .iter()
            .filter(|bridge| bridge.has(&own.id))
            .cloned()
            .collect()
    }

    /// That container's resolvers for other names: its own, or else those of its networks.
    pub async fn resolvers_of(&self, ports: &[u32]) -> Vec<IpAddr> {
        let (mut own, mut of_networks, mut gateways) = (Vec::new(), Vec::new(), Vec::new());
        let mut id = String::new();
        for ifindex in ports {
            let Some(attached) = self.attached.read().get(ifindex).cloned() else {
                continue;
            };
            // Plugins up to release 0.5.0 write no such file.
            let text = read_when_complete(&attached.resolvers_file)
                .await
                .unwrap_or_default();
            let mut lines = text.lines().map(addresses);
            of_networks.extend(lines.next().unwrap_or_default());
            own = lines.next().unwrap_or(own);
            gateways.extend(attached.gateways);
            id = attached.id;
        }
        let bridges = self.bridges_of(ports);
        if own.is_empty()
            && let Some(bridge) = bridges.first()
        {
            own = bridge.servers_of(&id).to_vec();
        }
        of_networks.extend(bridges.iter().flat_map(|bridge| &bridge.servers));
        for servers in [&mut own, &mut of_networks] {
            servers.retain(|server| !gateways.contains(server));
        }
        if own.is_empty() { of_networks } else { own }
    }

    /// Follows netavark's files, and keeps the redirects up to date.
    pub async fn run(self: Arc<Self>) {
        self.changed.notified().await;
        let mut events = subscribe().inspect_err(|error| {
            tracing::warn!(%error, "can't watch podman's bridges, so their names appear late");
        });
        loop {
            if let Ok(events) = &events {
                // Either directory may not exist yet.
                let changes = WatchFlags::CLOSE_WRITE | WatchFlags::MOVED_TO | WatchFlags::DELETE;
                let _ = inotify::add_watch(events, NETAVARK_DIR, WatchFlags::CREATE);
                let _ = inotify::add_watch(events, AARDVARK_DIR, changes);
            }
            let this = Arc::clone(&self);
            let reconciled = spawn_blocking(move || {
                *this.bridges.write() = read_bridges();
                this.reconcile_redirects();
            });
            let _ = reconciled.await;
            tokio::select! {
                Some(()) = next_events(events.as_mut().ok()) => {}
                () = self.changed.notified() => {}
                () = sleep(RETRY_INTERVAL) => {}
            }
        }
    }

    fn reconcile_redirects(&self) {
        let mut redirects = self.redirects.lock();
        let attached = self.attached.read().clone();
        let redirect = |(ifindex, attached): (u32, Attached)| {
            let bridges = self.bridges_of(&[ifindex]);
            let redirect = Redirect {
                netns: attached.netns,
                ifname: attached.ifname,
                from: bridges
                    .iter()
                    .filter(|_| !attached.is_denied)
                    .flat_map(|bridge| &bridge.gateways)
                    .copied()
                    .collect(),
                to: attached.gateways,
            };
            (ifindex, redirect)
        };
        redirects.reconcile(attached.into_iter().map(redirect).collect());
    }
}

fn read_bridges() -> Vec<Arc<Bridge>> {
    let files = fs::read_dir(AARDVARK_DIR).into_iter().flatten().flatten();
    let parse = |file: fs::DirEntry| {
        Bridge::parse(
            file.file_name().to_str()?,
            &fs::read_to_string(file.path()).ok()?,
        )
    };
    files.filter_map(parse).map(Arc::new).collect()
}

async fn read_when_complete(path: &Path) -> io::Result<String> {
    let file = File::open(path)?;
    let written = file.metadata()?.modified()?;
    while file.try_lock_shared().is_err()
        && written.elapsed().is_ok_and(|age| age < RESOLVERS_TIMEOUT)
    {
        sleep(RESOLVERS_POLL).await;
    }
    io::read_to_string(file)
}

fn subscribe() -> io::Result<Receiver> {
    let events = inotify::init(CreateFlags::CLOEXEC | CreateFlags::NONBLOCK)?;
    // It is polled and read like a pipe.
    Receiver::from_owned_fd_unchecked(events)
}

async fn next_events(events: Option<&mut Receiver>) -> Option<()> {
    events?.read(&mut [0; 4096]).await.ok().map(drop)
}
