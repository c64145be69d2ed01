//! Changes to the cluster's hosts: their roles and addresses, and how they leave.

use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use overlay_core::model::HostId;
use tokio::time::sleep;

use super::Cluster;
use crate::control::{self, ask};
use crate::error::Error;
use crate::wire::Request;
use crate::{state, transport};

/// How long a host may take to change its role.
const ROLE_CHANGE: Duration = Duration::from_secs(20);
/// How long a host that leaves stays connected, so that its last messages get through.
const FAREWELL: Duration = Duration::from_millis(200);

impl Cluster {
    /// Removes a host from the cluster. It is cut off at once, and its addresses become free.
    ///
    /// # Errors
    /// Returns an error if this host isn't a manager, or if the managers refuse or don't answer.
    pub async fn host_remove(&self, id: HostId) -> Result<(), Error> {
        ask(&self.node, Request::HostRemove { id })
            .await
            .map(|_| ())
    }

    /// Makes a host a manager, or a worker again. Returns once the change has taken effect.
    ///
    /// # Errors
    /// Returns an error if this host isn't a manager, or if the managers refuse or don't answer,
    /// and [`Error::RolePending`] if the host itself doesn't answer.
    pub async fn set_role(&self, id: HostId, manager: bool) -> Result<(), Error> {
        ask(&self.node, Request::SetRole { id, manager }).await?;
        let deadline = Instant::now() + ROLE_CHANGE;
        loop {
            let problem = match control::voters(&self.node).await {
                Ok(voters) if voters.contains(&id) == manager => return Ok(()),
                Ok(_) => "it does not answer yet".to_owned(),
                Err(error) => error.to_string(),
            };
            if Instant::now() >= deadline {
                let role = if manager { "manager" } else { "worker" };
                return Err(Error::RolePending { id, role, problem });
            }
            sleep(Duration::from_millis(50)).await;
        }
    }

    /// Changes this host's VTEP address: moves its sockets to `local`, and tells the managers. See
    /// [`Config`](crate::Config) for the two addresses.
    ///
    /// # Errors
    /// Returns an error if the new sockets can't be opened, in which case nothing has changed. If
    /// no manager answers, this also returns an error, but the sockets have moved, and the managers
    /// are told as soon as they answer.
    pub async fn set_vtep(&self, vtep: IpAddr, local: IpAddr) -> Result<(), Error> {
        let node = &self.node;
        match node.local() == local {
            true => node.set_addresses(vtep, local),
            false => self.move_sockets(vtep, local).await?,
        }
        match node.unknown_info() {
            Some(info) => ask(node, Request::Update(info)).await.map(|_| ()),
            None => Ok(()),
        }
    }

    async fn move_sockets(&self, vtep: IpAddr, local: IpAddr) -> Result<(), Error> {
        let (node, info) = (&self.node, self.node.info());
        let gossip = transport::bind(SocketAddr::new(local, info.gossip_port), "--gossip-port")?;
        let control = match node.raft() {
            Some(_) => {
                let addr = SocketAddr::new(local, info.control_port);
                Some(transport::bind(addr, "--control-port")?)
            }
            None => None,
        };
        node.set_addresses(vtep, local);
        let mut old = vec![node.open_gossip(gossip)?];
        if let Some(control) = control {
            old.push(node.open_control(control)?);
        }
        for socket in old.into_iter().flatten() {
            transport::close(socket).await;
        }
        Ok(())
    }

    /// Leaves the cluster for good. This host's addresses become free, other hosts withdraw its
    /// endpoints at once, and its state here is deleted. A manager first becomes a worker if there
    /// are other managers. The last manager takes the cluster's secrets with it, so the caller
    /// should first make sure that no other hosts are left.
    ///
    /// # Errors
    /// This host has left even if this returns an error, which says what is left behind.
    pub async fn leave(self) -> Result<(), Error> {
        let node = &self.node;
        let others = self.state(|state| state.managers().any(|host| host.id != node.me));
        let told = match others {
            true => self.say_farewell().await,
            false => Ok(()),
        };
        node.leaves();
        sleep(FAREWELL).await;
        let node = node.clone();
        self.shutdown().await;
        // The state file goes last: a Raft store without one is taken for an incomplete copy.
        state::remove_raft(&node.dir)?;
        node.forget_all().await?;
        match told {
            Err(Error::NoManager { problem }) => Err(Error::LeftUntold { problem }),
            Err(Error::Expelled) | Ok(()) => Ok(()),
            Err(error) => Err(error),
        }
    }

    async fn say_farewell(&self) -> Result<(), Error> {
        let node = &self.node;
        if node.raft().is_some() && node.is_manager(node.me) {
            self.set_role(node.me, false).await?;
        }
        node.leaves();
        ask(node, Request::Leave).await.map(|_| ())
    }
}
