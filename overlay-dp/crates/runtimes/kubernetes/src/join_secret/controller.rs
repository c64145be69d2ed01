//! What a member does while its agent runs: it keeps the Secret up to date, chooses managers, and
//! removes hosts that are no longer Kubernetes nodes.

use std::collections::{BTreeSet, HashMap};
use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use overlay_cluster::{Cluster, Member, MemberState};
use overlay_core::model::HostId;
use tokio::time::sleep;

use super::roles::{self, Candidate, Change};
use super::{Content, Join, JoinSecret, address, warn_once};

/// How often hosts and files are checked.
const PERIOD: Duration = Duration::from_secs(5);
/// How often the API server is asked.
const ASK_PERIOD: Duration = Duration::from_secs(20);
/// A manager that hasn't answered for this long is replaced. If the managers have had no majority
/// for this long and the Secret is empty, this host gives up its cluster.
const LOST: Duration = Duration::from_secs(300);
/// After this long without a majority, this host checks whether the Secret names another cluster.
const NO_QUORUM: Duration = Duration::from_secs(30);
/// A host is removed with its node if it hasn't answered for this long. After a start of this host,
/// no other one has.
pub(super) const SILENT: Duration = Duration::from_secs(30);

/// Keeps the Secret up to date, and enough managers for the cluster to survive the loss of any one
/// host.
pub struct Controller {
    secret: JoinSecret,
    cluster: Cluster,
    /// Files that the next start needs. If one is gone, so is this host's membership.
    files: Vec<PathBuf>,
    pub(super) asked: Option<Instant>,
    /// The hosts that are down, and since when.
    pub(super) silent: HashMap<HostId, Instant>,
    /// Since when the managers have no majority.
    pub(super) no_quorum: Option<Instant>,
}

/// Why this host can't stay in its cluster. The next start joins one again, or makes one.
#[derive(Debug, PartialEq, Eq)]
pub enum MembershipLoss {
    /// Its state files were deleted.
    StateLost,
    /// Its cluster is gone, and the Secret names another one or none.
    ClusterGone,
}

impl Controller {
    /// For a host that is a member. `files` are those that its next start needs.
    pub fn new(secret: JoinSecret, cluster: Cluster, files: Vec<PathBuf>) -> Controller {
        Controller {
            secret,
            cluster,
            files,
            asked: None,
            silent: HashMap::new(),
            no_quorum: None,
        }
    }

    /// Runs until this host can't stay in its cluster.
    pub async fn run(mut self) -> MembershipLoss {
        let mut told = String::new();
        loop {
            sleep(PERIOD).await;
            match self.look().await {
                Ok(None) => told.clear(),
                Ok(Some(end)) => return end,
                Err(error) => warn_once(&mut told, format!("{error:#}")),
            }
        }
    }

    pub(super) async fn look(&mut self) -> Result<Option<MembershipLoss>> {
        for file in &self.files {
            let exists = file.try_exists();
            if !exists.with_context(|| format!("can't read {}", file.display()))? {
                return Ok(Some(MembershipLoss::StateLost));
            }
        }
        let control = self.cluster.control();
        let me = self.cluster.me();
        if control.quorum {
            self.no_quorum = None;
        } else {
            let since = *self.no_quorum.get_or_insert_with(Instant::now);
            if since.elapsed() < NO_QUORUM || !self.is_time_to_ask() {
                return Ok(None);
            }
            let is_gone = match self.secret.read().await?.join {
                Some(join) => !self.cluster.is_of(&join.token),
                // Either somebody has emptied the Secret to start anew, or the managers are still
                // starting.
                None => since.elapsed() >= LOST,
            };
            return Ok(is_gone.then_some(MembershipLoss::ClusterGone));
        }
        // The managers' leader does the rest.
        if control.leader != Some(me.id) {
            return Ok(None);
        }
        let members = self.cluster.members();
        self.change_roles(&members, me.id).await?;
        if !self.is_time_to_ask() {
            return Ok(None);
        }
        let content = self.secret.read().await?;
        let nodes = self.follow_nodes(members, &content.nodes).await?;
        self.write(content, nodes).await
    }

    /// Removes the hosts whose nodes were removed from Kubernetes. `known` are the nodes that the
    /// Secret names. Returns those that it has to name from now on.
    async fn follow_nodes(
        &self,
        members: Vec<Member>,
        known: &BTreeSet<String>,
    ) -> Result<BTreeSet<String>> {
        let mut nodes = self.secret.nodes().await?;
        for Member { host, .. } in members {
            if nodes.contains(&host.name) || !known.contains(&host.name) {
                continue;
            }
            let silent = self.silent.get(&host.id);
            if silent.is_some_and(|since| since.elapsed() >= SILENT) {
                tracing::info!(host = %host.name, "removing a host that is no Kubernetes node any more");
                self.cluster.host_remove(host.id, false).await?;
            } else {
                nodes.insert(host.name);
            }
        }
        Ok(nodes)
    }

    fn is_time_to_ask(&mut self) -> bool {
        let due = self.asked.is_none_or(|asked| asked.elapsed() >= ASK_PERIOD);
        if due {
            self.asked = Some(Instant::now());
        }
        due
    }

    async fn change_roles(&mut self, members: &[Member], me: HostId) -> Result<()> {
        let now = Instant::now();
        let is_down = |member: &&Member| member.state == MemberState::Down;
        let down = members.iter().filter(is_down).map(|member| member.host.id);
        let since = |id| (id, self.silent.get(&id).copied().unwrap_or(now));
        self.silent = down.map(since).collect();
        let candidate = |member: &Member| Candidate {
            id: member.host.id,
            manager: member.host.manager,
            alive: member.state == MemberState::Alive,
            lost: self
                .silent
                .get(&member.host.id)
                .is_some_and(|since| since.elapsed() >= LOST),
        };
        let hosts: Vec<Candidate> = members.iter().map(candidate).collect();
        let (id, manager) = match roles::next(&hosts, me) {
            None => return Ok(()),
            Some(Change::Promote(id)) => (id, true),
            Some(Change::Demote(id)) => (id, false),
        };
        tracing::info!(host = %id, manager, "changing a host's role");
        Ok(self.cluster.set_role(id, manager, false).await?)
    }

    /// Makes the Secret name this cluster, all of its managers, and these nodes.
    async fn write(
        &self,
        mut content: Content,
        nodes: BTreeSet<String>,
    ) -> Result<Option<MembershipLoss>> {
        let managers = |state: &overlay_core::cluster_state::ClusterState| {
            let managers = state.managers();
            managers
                .filter(|host| !host.is_behind_nat())
                .map(|host| address(host.vtep, host.control_port))
                .collect()
        };
        let join = Join {
            token: self.cluster.token(false).await?,
            addresses: self.cluster.state(managers),
        };
        match &content.join {
            Some(found) if *found == join && content.nodes == nodes => return Ok(None),
            Some(found) if !self.cluster.is_of(&found.token) => {
                // Two hosts made a cluster at the same time, and this one was stopped before it
                // could undo its own.
                if self.cluster.state(|state| state.hosts().count()) == 1 {
                    return Ok(Some(MembershipLoss::ClusterGone));
                }
                tracing::warn!(
                    "Secret {0} names another cluster than this host's: new nodes join that one; to have them join \
                     this one, delete the Secret and apply the manifest again",
                    self.secret.shown
                );
                return Ok(None);
            }
            _ => {}
        }
        content.nodes = nodes;
        self.secret.write(content, &join).await?;
        Ok(None)
    }
}
