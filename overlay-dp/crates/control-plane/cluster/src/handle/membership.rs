//! Changes to the cluster's hosts: their roles and addresses, and how they leave.

use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use overlay_core::model::HostId;
use overlay_raft::Quorum;
use tokio::time::sleep;

use super::Cluster;
use crate::error::Error;
use crate::managers::backups;
use crate::managers::guard::{self, RoleChange};
use crate::state::{self, leaving};
use crate::transport;
use crate::transport::wire::Request;

/// How long a host may take to change its role.
const ROLE_CHANGE_TIMEOUT: Duration = Duration::from_secs(20);
/// How long a host that leaves stays connected, so that its last messages get through.
const LINGER: Duration = Duration::from_millis(200);

impl Cluster {
    /// The voters, divided by whether they answer. `None` unless this host leads them.
    pub fn quorum(&self) -> Option<Quorum> {
        self.parts.raft.get()?.quorum()
    }

    /// The managers, divided by whether gossip sees them alive. This misses a closed control port,
    /// so it only stands in where the leader can't be asked.
    pub fn estimated_quorum(&self) -> Quorum {
        let (me, live) = (self.parts.me, self.parts.members.live());
        self.state(|state| {
            let managers = state.managers().map(|host| host.id);
            Quorum::of(managers, |host| *host == me || live.contains(host))
        })
    }

    /// Fails as the leader would if `change` leaves too few of the managers in `quorum`.
    ///
    /// # Errors
    /// Returns the refusal, with the safe order of steps.
    pub fn check_quorum(&self, quorum: &Quorum, change: RoleChange) -> Result<(), Error> {
        let refusal = self.state(|state| guard::refusal(state, quorum, change));
        refusal.map_or(Ok(()), |text| Err(Error::Denied(text)))
    }

    /// Removes a host from the cluster. It is cut off at once, and its addresses become free.
    ///
    /// # Errors
    /// Returns an error if this host isn't a manager, or if the managers refuse or don't answer.
    /// Without `force`, they refuse what would cost their quorum.
    pub async fn host_remove(&self, id: HostId, force: bool) -> Result<(), Error> {
        let request = Request::HostRemove { id };
        self.change_managers(request, force).await.map(drop)
    }

    /// Makes a host a manager, or a worker again. Returns once the change has taken effect.
    ///
    /// # Errors
    /// Same as [`Cluster::host_remove`], and [`Error::RolePending`] if the host itself doesn't
    /// answer.
    pub async fn set_role(&self, id: HostId, manager: bool, force: bool) -> Result<(), Error> {
        let request = Request::SetRole { id, manager };
        self.change_managers(request, force).await?;
        self.wait_for_role(id, manager).await
    }

    /// Waits until a host has got its vote in Raft, or has lost it.
    async fn wait_for_role(&self, id: HostId, manager: bool) -> Result<(), Error> {
        let deadline = Instant::now() + ROLE_CHANGE_TIMEOUT;
        loop {
            let problem = match self.client.voters().await {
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
        let parts = &self.parts;
        match parts.own.local() == local {
            true => parts.replica.set_own_addresses(vtep, local),
            false => self.move_sockets(vtep, local).await?,
        }
        match parts.replica.unannounced_info() {
            Some(info) => self.client.request(Request::Update(info)).await.map(|_| ()),
            None => Ok(()),
        }
    }

    async fn move_sockets(&self, vtep: IpAddr, local: IpAddr) -> Result<(), Error> {
        let (parts, info) = (&self.parts, self.parts.own.info());
        let gossip = transport::bind(SocketAddr::new(local, info.gossip_port), "--gossip-port")?;
        let control = match parts.raft.get() {
            Some(_) => {
                let addr = SocketAddr::new(local, info.control_port);
                Some(transport::bind(addr, "--control-port")?)
            }
            None => None,
        };
        parts.replica.set_own_addresses(vtep, local);
        let mut old = vec![parts.sockets.open_gossip(gossip)?];
        if let Some(control) = control {
            old.push(parts.sockets.open_control(control)?);
        }
        for socket in old.into_iter().flatten() {
            transport::close(socket).await;
        }
        Ok(())
    }

    /// Makes this host safe to [leave](Cluster::leave): a manager becomes a worker, unless it is the
    /// only one.
    ///
    /// # Errors
    /// Fails if leaving would destroy the cluster or its quorum, or if the leader can't be asked.
    pub async fn prepare_to_leave(&self) -> Result<(), Error> {
        let me = self.parts.me;
        let others = self.state(|state| state.managers().any(|host| host.id != me));
        let demoted = match (self.parts.replica.is_manager(me), self.parts.raft.get()) {
            (true, _) if !others => return self.state(|it| leaving::check_last_copy(it, me)),
            (true, _) => self.set_role(me, false, false).await,
            // An earlier demotion may still need this host's vote.
            (false, Some(_)) => self.wait_for_role(me, false).await,
            (false, None) => Ok(()),
        };
        match demoted {
            Err(Error::NoManager { problem }) => Err(Error::LeaveUnchecked { problem }),
            Err(Error::Expelled) => Ok(()),
            outcome => outcome,
        }
    }

    /// Leaves the cluster for good. This host's addresses become free, other hosts withdraw its
    /// endpoints at once, and its state here is deleted. A manager first becomes a worker if there
    /// are other managers. Nothing is refused here: see [`Cluster::prepare_to_leave`].
    ///
    /// # Errors
    /// This host has left even if this returns an error, which says what is left behind.
    pub async fn leave(self) -> Result<(), Error> {
        let parts = &self.parts;
        let others = self.state(|state| state.managers().any(|host| host.id != parts.me));
        let announced = match others {
            true => self.announce_leave().await,
            false => Ok(()),
        };
        parts.events.set_leaving();
        sleep(LINGER).await;
        let parts = parts.clone();
        self.shutdown().await;
        let _role = parts.raft.lifecycle.lock().await;
        // The state file goes last: a Raft store without one is taken for an incomplete copy.
        backups::remove_all(&parts.dir)?;
        state::remove_raft(&parts.dir)?;
        parts.saver.delete().await?;
        match announced {
            Err(Error::NoManager { problem }) => Err(Error::LeftUntold { problem }),
            Err(Error::Expelled) | Ok(()) => Ok(()),
            Err(error) => Err(error),
        }
    }

    async fn announce_leave(&self) -> Result<(), Error> {
        let parts = &self.parts;
        if parts.raft.get().is_some() && parts.replica.is_manager(parts.me) {
            self.set_role(parts.me, false, true).await?;
        }
        parts.events.set_leaving();
        self.submit(Request::Leave).await
    }
}
