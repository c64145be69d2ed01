//! Checks a member's request, and turns it into a command for Raft.

use overlay_core::cluster_state::{self, Command, LeaseRequest};
use overlay_core::format::Only;
use overlay_core::model::{NetworkId, Vni};
use overlay_raft::{ProposeError, Raft};

use super::server::ControlServer;
use crate::admission::admit::{check_can_manage, check_info, renew};
use crate::history::Access;
use crate::identity::pki;
use crate::identity::token::new_secret;
use crate::managers::audit;
use crate::managers::request_error::{RequestError, denied, is_manager, read};
use crate::transport::wire::{Request, RequestEnvelope, Response};
use crate::transport::{REQUEST_TIMEOUT, Sender};

impl ControlServer {
    /// Handles a request from a host with a certificate, other than Raft's messages.
    pub(super) async fn handle_member(
        &self,
        raft: &Raft,
        sender: Sender,
        envelope: RequestEnvelope,
    ) -> Result<Response, RequestError> {
        let RequestEnvelope {
            have,
            request,
            id,
            again,
            route,
            caller,
            force,
        } = envelope;
        let from = sender.host;
        // The update includes the effect of the request.
        let done = |reply| {
            let news = read(raft, |state| state.signed_update_for(have))?;
            Ok(Response::Done { reply, news })
        };
        let is_member = || read(raft, |state| state.state().host(from).is_some());
        // This comes first: a manager that lacks part of the history must not expel a host.
        let access = match request {
            Request::Voters | Request::Leader | Request::Renew { .. } if is_member()? => None,
            Request::ClusterState => Some(Access::Read),
            _ => Some(Access::Write),
        };
        if let Some(access) = access {
            self.history
                .check_request(raft, sender, have, access)
                .await?;
        }
        if !is_member()? {
            if let Request::Leave = request {
                return done(cluster_state::Reply::Done);
            }
            // It may just have joined at another manager.
            raft.ensure_linear().await?;
            if !is_member()? {
                self.refusals.non_members.increment();
                return Err(RequestError::NotAMember(read(raft, |state| {
                    state.state().version()
                })?));
            }
        }
        if request.needs_manager() && !is_manager(raft, from)? {
            return Err(denied(
                "only managers may do this: run it on one, `overlay-dp host ls` lists them",
            ));
        }
        // All releases know the commands of an eviction, and it must not wait for a host that is down.
        if !matches!(request, Request::NetworkEvict(..)) {
            self.members
                .check_known_everywhere(&request)
                .map_err(|error| denied(error.to_string()))?;
        }
        let _membership = self.guard.check(raft, from, &request, force).await?;
        let command = match request {
            Request::Join { .. } | Request::Rejoin { .. } => {
                return Err(denied("this host is already a member"));
            }
            Request::Raft(_) | Request::MovedManagers(_) => return Err(denied("not here")),
            Request::ClusterState => {
                raft.ensure_linear().await?;
                return done(cluster_state::Reply::Done);
            }
            Request::Voters => {
                raft.ensure_linear().await?;
                let status = raft.status();
                // A manager that is being removed still votes, and without it the removal may never
                // complete. As long as it is a learner, a promotion under way may give it a vote.
                let is_leaving = status.learners.contains(&from) && !is_manager(raft, from)?;
                return Ok(match status.changing || is_leaving {
                    true => Response::NoQuorum,
                    false => Response::Voters(status.voters.into_iter().collect()),
                });
            }
            Request::Leader => {
                let leader = raft.leader().ok_or(ProposeError::NotLeader(None))?;
                return Ok(Response::Leader(leader));
            }
            Request::Renew { csr } => {
                raft.ensure_linear().await?;
                return renew(raft, from, &csr);
            }
            Request::Update(mut info) => {
                check_info(&info)?;
                let has_moved = self
                    .replica
                    .state(|it| it.host(from).is_some_and(|it| it.vtep != info.vtep));
                if has_moved
                    && self.admission.is_behind_nat(
                        Some(from),
                        (info.vtep, sender.addr.ip()),
                        route,
                    )
                {
                    info.vtep = from.path_addr();
                }
                Command::HostUpdate {
                    id: from,
                    name: info.name,
                    vtep: info.vtep,
                    data_port: info.data_port,
                    esp_port: info.esp_port,
                    control_port: info.control_port,
                    gossip_port: info.gossip_port,
                }
            }
            Request::NetworkCreate { spec, avoid } => Command::NetworkCreate { spec, avoid },
            Request::NetworkRemove { name } => self.network_removal(raft, name)?,
            Request::NetworkEvict(vni, id, _) => match return_all(raft, vni, id).await? {
                Some(name) => self.network_removal(raft, name)?,
                None => return done(cluster_state::Reply::Done),
            },
            Request::NetworkEverywhere { name } => Command::NetworkEverywhere { name },
            Request::NetworkSwitch { name, to, since } => {
                Command::NetworkSwitch { name, to, since }
            }
            Request::ServiceCreate { spec, leave } => Command::ServiceCreate {
                spec,
                from: leave.then_some(from),
            },
            Request::ServiceUpdate {
                name,
                update,
                since,
            } => Command::ServiceUpdate {
                name,
                update,
                since,
            },
            Request::SwarmServiceSet(service, since) => Command::SwarmServiceSet(service, since),
            Request::NetworkIngress(name, to, since) => Command::NetworkIngress(name, to, since),
            Request::ServiceRemove { name } => Command::ServiceRemove { name },
            Request::PolicyAdd { spec } => Command::PolicyAdd { spec },
            Request::PolicyAudit(network, since) => Command::PolicyAudit(network, since),
            Request::PolicyRemove { name } => Command::PolicyRemove { name },
            Request::PolicyDefault { network, deny } => Command::PolicyDefault { network, deny },
            Request::Grant { vni, want } => {
                if let (LeaseRequest::Addresses(_) | LeaseRequest::Spare(_), Some(wait)) =
                    (want, self.history.reclaim_time())
                {
                    return Err(denied(format!(
                        "the cluster was just restored from a backup, and hosts are reclaiming the \
                         addresses that they use: new ones are available in {} s",
                        wait.as_secs() + 1
                    )));
                }
                Command::Grant {
                    host: from,
                    vni,
                    want,
                }
            }
            Request::Return {
                vni,
                ranges,
                macs,
                seen,
            } => Command::Return {
                host: from,
                vni,
                ranges,
                macs,
                seen,
            },
            Request::Unwant { vni } => Command::Unwant { host: from, vni },
            Request::SetRole { id, manager } => {
                if let (true, Some(known)) = (manager, self.members.releases.format_of(id)) {
                    check_can_manage(raft, known)?;
                }
                Command::SetRole { id, manager }
            }
            Request::HostRemove { id } => {
                if is_manager(raft, id)? {
                    // A host that is removed is cut off at once, but its removal may need its vote.
                    let manager = false;
                    raft.propose(Command::SetRole { id, manager }).await?;
                    raft.reconcile(REQUEST_TIMEOUT).await;
                }
                Command::HostRemove { id }
            }
            Request::TokenRotate { manager } => Command::TokenRotate {
                manager,
                secret: new_secret().to_vec(),
            },
            Request::NatTraversal(settings, since) => Command::NatTraversal(settings, since),
            Request::TokenCreate(mut token, ttl, since) => {
                let now = pki::wall_clock();
                token.expiry = ttl.map(|ttl| now.saturating_add(ttl));
                Command::TokenCreate { token, now, since }
            }
            Request::TokenRemove(id, since) => Command::TokenRemove(id, since),
            Request::RotateCa(rotation, since) => Command::RotateCa(rotation, since),
            Request::EncryptAll(on, since) => Command::EncryptAll(on, since),
            Request::Leave => Command::HostRemove { id: from },
        };
        let command = self
            .admission
            .allow_swarm_overlap(raft, sender.format, command)?;
        let record = read(raft, |it| audit::record(it.state(), from, caller, &command))?;
        let id = id.map(|id| (id, again));
        let (_, reply) = raft.submit(id, command, record).await?;
        done(reply)
    }

    /// The command that removes a network. Keeping its policies needs a newer format, so an open network is removed
    /// without: the hosts can then still go back to the previous release.
    fn network_removal(&self, raft: &Raft, name: String) -> Result<Command, RequestError> {
        if read(raft, |machine| machine.state().policies_to_keep(&name))?.is_some() {
            let command = Command::NetworkRemoveKeepingPolicies(name.clone(), Only);
            match self.members.check_known_everywhere(&command) {
                Ok(()) => return Ok(command),
                // A refusal would keep Swarm from deploying the stack again until the upgrade is complete.
                Err(error) => tracing::warn!(
                    network = %name,
                    "the network's policies are removed with it, because they can't be kept: {error}"
                ),
            }
        }
        Ok(Command::NetworkRemove { name })
    }
}

/// Returns all hosts' addresses in a network of Swarm. The result is its name, unless it is gone.
async fn return_all(raft: &Raft, vni: Vni, id: NetworkId) -> Result<Option<String>, RequestError> {
    raft.ensure_linear().await?;
    let name_in = |state: &cluster_state::ClusterState| {
        let network = state
            .network(vni)
            .filter(|it| it.id() == id && it.is_swarm());
        network.map(|it| it.name.clone())
    };
    let returns = read(raft, |machine| {
        let state = machine.state();
        let hosts = name_in(state).map(|_| state.participants(vni));
        Vec::from_iter(hosts.into_iter().flatten().map(|host| Command::Return {
            host,
            vni,
            ranges: state.granted(host, vni),
            macs: state.claimed_macs(host, vni),
            seen: state.version(),
        }))
    })?;
    for command in returns {
        raft.propose(command).await?;
    }
    read(raft, |machine| name_in(machine.state()))
}
