//! DNS for Docker's containers.
//!
//! They ask Docker's resolver, which listens in each container's network namespace and only knows
//! the containers of its own host. A BPF program redirects their queries to the agent. It answers
//! those about the overlay, and passes the others on to Docker's resolver and its answers back
//! unchanged. Once the agent's sockets are closed, Docker's resolver gets all queries again. In a
//! planned restart, the service manager keeps them open.

mod containers;
mod heartbeat;
mod inherited;
mod local;
mod sockets;
mod upstream;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Instant;

use anyhow::Result;
use overlay_core::model::Vni;
use overlay_dataplane::bpf::ResolverProgram;
use overlay_host::{Netns, NetnsRef};
use parking_lot::{Mutex, MutexGuard};
use tokio::runtime::Handle;
use tokio::sync::oneshot;
use tokio::task::spawn_blocking;
use tokio::time::sleep;

use super::resolver::Resolver;
use crate::local::Sandbox;
use containers::Containers;
pub use inherited::InheritedSockets;
pub use local::{LocalReply, SERVICE_TIMEOUT};
pub use upstream::DockerResolver;

/// Redirects the queries of Docker's containers to the agent.
pub struct DockerDns {
    containers: Arc<Mutex<Containers>>,
}

impl DockerDns {
    /// Serves no container yet. The sockets will be read on `runtime`.
    pub fn new(pin_dir: PathBuf, inherited: InheritedSockets, runtime: Handle) -> DockerDns {
        DockerDns {
            containers: Arc::new(Mutex::new(Containers::new(pin_dir, inherited, runtime))),
        }
    }

    /// Locks the containers that are served.
    pub fn containers(&self) -> MutexGuard<'_, Containers> {
        self.containers.lock()
    }

    /// Calls [`Containers::add`], with a program if the namespace needs one.
    ///
    /// # Errors
    /// Returns an error if the container's namespace is gone, or if the kernel refuses the program.
    pub async fn add(
        &self,
        netns: &Netns,
        port: u32,
        vni: Vni,
        resolver: &Arc<Resolver>,
    ) -> Result<()> {
        self.containers().expected.remove(&port);
        let add = |mut program| {
            self.containers()
                .add(netns, port, vni, resolver, &mut program)
        };
        if !add(None)? {
            add(Some(self.load_program().await?))?;
        }
        Ok(())
    }

    /// Adds a container as soon as its namespace appears at `path`. Docker starts the container then
    /// without asking the plugin, so this can wait neither for the event loop nor for a program. The
    /// future completes when the program is loaded, or fails if the kernel refuses it.
    ///
    /// Later failures are left to [`DockerDns::add`], which follows when the container runs.
    pub fn add_when_created(
        &self,
        path: PathBuf,
        port: u32,
        vni: Vni,
        resolver: &Arc<Resolver>,
    ) -> impl Future<Output = Result<()>> + Send + use<> {
        self.containers().expected.insert(port);
        let containers = Arc::downgrade(&self.containers);
        let (path, resolver) = (NetnsRef::Path(path), Arc::clone(resolver));
        let (loaded, is_loaded) = oneshot::channel();
        let loading = self.load_program();
        tokio::spawn(async move {
            let mut program = None;
            let _ = loaded.send(loading.await.map(|taken| program = Some(taken)));
            let deadline = Instant::now() + Sandbox::TIMEOUT;
            while program.is_some() && Instant::now() < deadline {
                sleep(Sandbox::POLL_INTERVAL).await;
                let Some(containers) = containers.upgrade() else {
                    return;
                };
                let mut containers = containers.lock();
                if !containers.expected.contains(&port) {
                    return;
                }
                // Adding may fail until Docker has brought the loopback interface up.
                if let Ok(netns) = Netns::open(&path)
                    && containers
                        .add(&netns, port, vni, &resolver, &mut program)
                        .is_ok()
                {
                    return;
                }
            }
        });
        async { is_loaded.await? }
    }

    fn load_program(&self) -> impl Future<Output = Result<ResolverProgram>> + use<> {
        let pin_dir = self.containers().pin_dir.clone();
        async { spawn_blocking(move || ResolverProgram::load(&pin_dir)).await? }
    }
}
