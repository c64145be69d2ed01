//! Admits hosts to the cluster and issues their certificates.

use std::sync::Arc;

use overlay_core::cluster_state::{Command, LimitedToken, Refusal, Secrets, StateId};
use overlay_core::format::{self, Format, Only};
use overlay_core::model::{Host, HostId, check_name};
use overlay_raft::{ProposeError, Raft};
use sha2::{Digest, Sha256};
use subtle::ConstantTimeEq;

use crate::api::HostInfo;
use crate::history::History;
use crate::identity::pki::{self, Authority};
use crate::identity::token::Secret;
use crate::managers::audit;
use crate::managers::request_error::{RequestError, denied, is_manager, read, too_old};
use crate::members::Members;
use crate::state::own_host::OwnHost;
use crate::state::replica::Replica;
use crate::transport::wire::{Request, Response};

fn certify(raft: &Raft, csr: &[u8], id: HostId, manager: bool) -> Result<Vec<u8>, RequestError> {
    read(raft, |state| Authority::of(state.secrets()))?
        .certify(csr, id, manager)
        .map_err(|_| denied("the certificate request is malformed"))
}

/// A new certificate for a member, with its current role.
pub fn renew(raft: &Raft, host: HostId, csr: &[u8]) -> Result<Response, RequestError> {
    let cert = certify(raft, csr, host, is_manager(raft, host)?)?;
    Ok(Response::Renewed { cert })
}

/// A manager's side of joins.
pub struct Admission {
    pub me: HostId,
    pub own: Arc<OwnHost>,
    pub replica: Arc<Replica>,
    pub members: Arc<Members>,
    pub history: Arc<History>,
}

impl Admission {
    /// Carries out a request that needs no certificate.
    pub async fn admit(
        &self,
        raft: &Raft,
        format: Format,
        request: Request,
    ) -> Result<Response, RequestError> {
        match request {
            Request::Join { secret, csr, info } => {
                self.join(raft, format, (&secret, &csr), info).await
            }
            Request::Rejoin {
                secret,
                csr,
                former_cert,
                info,
                ..
            } => self.rejoin(raft, (&secret, &csr), &former_cert, info).await,
            _ => Err(denied("this needs a member's certificate: join first")),
        }
    }

    /// Admits a host in the role that its token gives. `known` is the latest format that both sides
    /// know.
    async fn join(
        &self,
        raft: &Raft,
        known: Format,
        (secret, csr): (&Secret, &[u8]),
        info: HostInfo,
    ) -> Result<Response, RequestError> {
        let TokenGrant { manager, token } = check_token(raft, secret).await?;
        self.history.check_change(raft).await?;
        if manager {
            check_can_manage(raft, known)?;
        }
        check_info(&info)?;
        let needed = read(raft, |state| format::needed(state.state()))?;
        if needed > known {
            return Err(denied(too_old(needed)));
        }
        let id = read(raft, |state| id_of(state.secrets(), secret, csr))?;
        let info = info.placed(id);
        // Certify first, so that a bad request doesn't leave a host without a certificate in the
        // cluster state.
        let cert = certify(raft, csr, id, manager)?;
        let host = info.host(id, manager);
        let replace = self.find_predecessor(raft, &host).await?;
        self.members.releases.record_join(id, known);
        match token {
            None => self.add(raft, known, host, replace).await?,
            Some(token) => {
                let record = audit::admission(&host.name, manager, Some(&token));
                let add = Command::HostAddByToken {
                    host,
                    replace,
                    token,
                    now: pki::wall_clock(),
                    since: Only,
                };
                let add = self.allow_swarm_overlap(raft, known, add)?;
                raft.submit(None, add, Some(record)).await?;
            }
        }
        let news = read(raft, |state| state.signed_update_for(StateId::default()))?;
        Ok(Response::Joined { id, cert, news })
    }

    /// Certifies a host of the former CA, which keeps its identity and its leases.
    async fn rejoin(
        &self,
        raft: &Raft,
        (secret, csr): (&Secret, &[u8]),
        former_cert: &[u8],
        info: HostInfo,
    ) -> Result<Response, RequestError> {
        let TokenGrant { manager, token } = check_token(raft, secret).await?;
        if token.is_some() {
            return Err(denied(
                "after a recovery, use the token of 'overlay-dp token show'",
            ));
        }
        // Only the leader takes in the host's copy of the cluster state.
        if raft.leader() != Some(self.me) {
            return Err(ProposeError::NotLeader(raft.leader()).into());
        }
        let id = read(raft, |state| {
            pki::former_host(state.secrets().former_ca.as_ref()?, former_cert, csr)
        })?;
        let id = id.ok_or_else(|| denied("the token's cluster was not recovered from it"))?;
        if read(raft, |state| state.has_removed(id))? {
            return Err(denied("the token's cluster has removed this host"));
        }
        // A host repeats its request if the response is lost.
        if is_manager(raft, id)? && !self.history.claims.is_vouched_for(id) {
            return Err(denied(
                "a manager of the token's cluster has this host's id",
            ));
        }
        check_info(&info)?;
        let cert = certify(raft, csr, id, manager)?;
        self.history.claims.vouch_for(id);
        if read(raft, |state| state.state().host(id).is_none())? {
            self.add(raft, Format::LATEST, info.placed(id).host(id, false), None)
                .await?;
        }
        if manager {
            let promote = Command::SetRole { id, manager };
            let caller = Some(audit::front_end("token"));
            let record = read(raft, |it| audit::record(it.state(), id, caller, &promote))?;
            raft.submit(None, promote, record).await?;
        }
        Ok(Response::Renewed { cert })
    }

    /// Adds a host. Stored logs must replay as they were written, so more than [`MAX_FIRST_HOSTS`] take
    /// another command.
    ///
    /// [`MAX_FIRST_HOSTS`]: overlay_core::cluster_state::MAX_FIRST_HOSTS
    async fn add(
        &self,
        raft: &Raft,
        known: Format,
        host: Host,
        replace: Option<HostId>,
    ) -> Result<(), RequestError> {
        let record = Some(audit::admission(&host.name, host.manager, None));
        let add = Command::HostAdd {
            host: host.clone(),
            replace,
        };
        let add = self.allow_swarm_overlap(raft, known, add)?;
        match raft.submit(None, add, record.clone()).await {
            Err(ProposeError::Refused(Refusal::TooManyHosts)) => {}
            added => return added.map(drop).map_err(RequestError::from),
        }
        let add = Command::HostAddLarge {
            host,
            replace,
            since: Only,
        };
        self.check_known(known, &add)?;
        raft.submit(None, add, record).await?;
        Ok(())
    }

    /// Returns the command to propose for a host that knows the format `known`. It differs from
    /// `command` if that puts a VTEP in a subnet of Swarm.
    pub fn allow_swarm_overlap(
        &self,
        raft: &Raft,
        known: Format,
        command: Command,
    ) -> Result<Command, RequestError> {
        match read(raft, |state| state.state().allow_swarm_overlap(&command))? {
            Some(allowed) => self.check_known(known, &allowed).map(|()| allowed),
            None => Ok(command),
        }
    }

    /// Checks that a command is known to all members, and to a host that knows the format `known`.
    fn check_known(&self, known: Format, command: &Command) -> Result<(), RequestError> {
        let needed = format::needed(command);
        if needed > known {
            return Err(denied(too_old(needed)));
        }
        self.members
            .check_known_everywhere(command)
            .map_err(|error| denied(error.to_string()))
    }
}

/// A joiner's id. A request that is repeated because its response was lost adds no second host, and
/// uses no token twice. The CA's key keeps the joiner from choosing its id.
fn id_of(secrets: &Secrets, secret: &Secret, csr: &[u8]) -> HostId {
    let hash = Sha256::new()
        .chain_update(&secrets.ca_key)
        .chain_update(secret);
    let hash: [u8; 32] = hash.chain_update(csr).finalize().into();
    HostId(u64::from_be_bytes(std::array::from_fn(|at| hash[at])).max(1))
}

/// What a token allows.
struct TokenGrant {
    manager: bool,
    /// Its id, if it is limited. The state machine checks the limits.
    token: Option<String>,
}

/// Checks a token's secret.
async fn check_token(raft: &Raft, secret: &Secret) -> Result<TokenGrant, RequestError> {
    // The tokens may just have been replaced at another manager.
    raft.ensure_linear().await?;
    let admission = read(raft, |state| {
        let same = |token: &[u8]| bool::from(token.ct_eq(secret));
        let secrets = state.secrets();
        let limited = secrets.tokens.iter().find(|token| same(&token.secret));
        let manager = same(&secrets.manager_token) || limited.is_some_and(|it| it.manager);
        let token = limited.map(LimitedToken::id);
        (manager || token.is_some() || same(&secrets.worker_token))
            .then_some(TokenGrant { manager, token })
    })?;
    admission.ok_or_else(|| {
        denied(
            "the token is not valid for this cluster: it was mistyped, or has ended or been \
             replaced. Get another on a manager, with 'overlay-dp token show' or 'token create'",
        )
    })
}

/// Checks that a host that knows the format `known` can read the managers' state.
pub fn check_can_manage(raft: &Raft, known: Format) -> Result<(), RequestError> {
    let needed = read(raft, format::needed)?;
    match needed > known {
        true => Err(denied(format!(
            "the managers of this cluster need overlay-dp {}: upgrade that host first",
            needed.release()
        ))),
        false => Ok(()),
    }
}

/// Checks what a host says about itself, as far as the state machine doesn't.
pub fn check_info(info: &HostInfo) -> Result<(), RequestError> {
    check_name(&info.name).map_err(|error| denied(error.to_string()))?;
    let HostInfo {
        data_port,
        esp_port,
        control_port,
        gossip_port,
        ..
    } = *info;
    if [data_port, esp_port, control_port, gossip_port].contains(&0) {
        return Err(denied("a port can't be 0"));
    }
    Ok(())
}

#[cfg(test)]
mod tests;
