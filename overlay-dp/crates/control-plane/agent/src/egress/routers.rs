//! Routers: the host's own ports. There is one in each network that isn't internal and has
//! containers here or published services. Egress and published ports pass through it.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::Result;
use futures_util::future::BoxFuture;
use ipnetwork::IpNetwork;
use overlay_core::model::{Network, Vni};
use tokio::task::JoinSet;

use crate::desired::Router;

/// Creates the router of a network, given its [`Router::aliased`].
pub type CreateRouter = Box<dyn Fn(Network, Vec<IpNetwork>) -> BoxFuture<'static, Result<()>>>;

/// The routers that are needed, and how far they are.
pub struct Routers {
    create: CreateRouter,
    needed: BTreeMap<Vni, Router>,
    tasks: JoinSet<(Vni, Result<()>)>,
    /// The networks that have a task.
    creating: BTreeSet<Vni>,
    /// Why the last attempt for a network has failed.
    failures: BTreeMap<Vni, String>,
}

/// The state of a network's router.
#[derive(Debug, PartialEq, Eq)]
pub enum RouterState<'a> {
    /// The network needs none.
    Unneeded,
    /// It is being created.
    Creating,
    /// It exists.
    Ready,
    /// It doesn't exist, for this reason.
    Failed(&'a str),
}

impl Routers {
    /// Starts without any routers.
    pub fn new(create: CreateRouter) -> Routers {
        Routers {
            create,
            needed: BTreeMap::new(),
            tasks: JoinSet::new(),
            creating: BTreeSet::new(),
            failures: BTreeMap::new(),
        }
    }

    /// Sets the desired state of a network's router, and starts to create it if it is missing.
    pub fn set(&mut self, vni: Vni, router: Option<&Router>) {
        let before = match router.filter(|router| router.needed_by.is_some()) {
            Some(router) => self.needed.insert(vni, router.clone()),
            None => self.needed.remove(&vni),
        };
        let conflict = router.and_then(|router| router.conflict.as_ref());
        if let Some(conflict) = conflict
            && before.and_then(|it| it.conflict).as_ref() != Some(conflict)
        {
            tracing::warn!("{conflict}");
        }
        if self.missing(vni).is_none() {
            self.failures.remove(&vni);
        }
        self.ensure(vni);
    }

    /// Starts to create a router, if it is missing.
    pub fn ensure(&mut self, vni: Vni) {
        if let Some(Router {
            needed_by: Some(network),
            aliased,
            ..
        }) = self.missing(vni).cloned()
            && self.creating.insert(vni)
        {
            let created = (self.create)(network, aliased);
            self.tasks.spawn(async move { (vni, created.await) });
        }
    }

    /// Tries again what has failed.
    pub fn retry(&mut self) {
        for vni in self.failures.keys().copied().collect::<Vec<_>>() {
            self.ensure(vni);
        }
    }

    /// Waits until an attempt has ended, and records its result. Cancel safe.
    pub async fn wait(&mut self) {
        let Some(Ok((vni, result))) = self.tasks.join_next().await else {
            return std::future::pending().await;
        };
        self.creating.remove(&vni);
        match result {
            // It may have been removed again in the meantime.
            Ok(()) => self.ensure(vni),
            Err(error) if self.missing(vni).is_some() => self.set_failed(vni, &error),
            Err(_) => {}
        }
    }

    /// Records why a router could not be set up, until it changes.
    pub fn set_failed(&mut self, vni: Vni, error: &anyhow::Error) {
        tracing::warn!(%vni, "a network has no route out of this host: {error:#}");
        self.failures.insert(vni, format!("{error:#}"));
    }

    /// The routers that are needed.
    pub fn needed(&self) -> &BTreeMap<Vni, Router> {
        &self.needed
    }

    /// The state of a network's router.
    pub fn state(&self, vni: Vni) -> RouterState<'_> {
        let Some(router) = self.needed.get(&vni) else {
            return RouterState::Unneeded;
        };
        match (self.failures.get(&vni), router.ready_port()) {
            (Some(problem), _) => RouterState::Failed(problem),
            (None, Some(_)) => RouterState::Ready,
            (None, None) => RouterState::Creating,
        }
    }

    /// The networks that lack their router, each with the reason.
    pub fn problems(&self) -> impl Iterator<Item = (&Network, &str)> {
        self.needed.iter().filter_map(|(vni, router)| {
            let why = match self.state(*vni) {
                RouterState::Unneeded | RouterState::Ready => return None,
                RouterState::Creating => "it is being set up",
                RouterState::Failed(why) => why,
            };
            Some((router.needed_by.as_ref()?, why))
        })
    }

    fn missing(&self, vni: Vni) -> Option<&Router> {
        self.needed.get(&vni).filter(|router| router.port.is_none())
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicUsize, Ordering};

    use super::*;
    use crate::desired::tests::World;

    #[tokio::test]
    async fn a_failed_router_is_only_created_again_on_a_retry() {
        let attempts = Arc::new(AtomicUsize::new(0));
        let counter = Arc::clone(&attempts);
        let mut routers = Routers::new(Box::new(move |_, _| {
            counter.fetch_add(1, Ordering::Relaxed);
            Box::pin(async { anyhow::bail!("no address") })
        }));
        let network = World::new().network("net", false);
        let (vni, attempts) = (network.vni, || attempts.load(Ordering::Relaxed));
        let mut router = Router {
            needed_by: Some(network),
            aliased: Vec::new(),
            conflict: None,
            port: None,
        };
        routers.set(vni, Some(&router));
        routers.ensure(vni);
        assert_eq!((routers.state(vni), attempts()), (RouterState::Creating, 1));
        routers.wait().await;
        assert_eq!(routers.state(vni), RouterState::Failed("no address"));
        assert_eq!(attempts(), 1);
        routers.retry();
        assert_eq!(attempts(), 2);
        router.port = Some(crate::local::tests::port(7, 7));
        routers.set(vni, Some(&router));
        routers.wait().await;
        assert_eq!((routers.state(vni), attempts()), (RouterState::Ready, 2));
        routers.set(vni, None);
        assert_eq!(routers.state(vni), RouterState::Unneeded);
    }
}
