//! Describes commands for the audit log.

use overlay_core::cluster_state::{CaStep, ClusterState, Command};
use overlay_core::model::{HostId, Ingress, Service};
use overlay_raft::{AuditRecord, Caller};

use crate::identity::token::{ca_name, redact};
use crate::state::replica::Replica;

/// Maximum length of a text from another host, in characters.
const MAX_TEXT: usize = 256;

/// The record of a command that the member `from` has asked for.
pub fn record(
    state: &ClusterState,
    from: HostId,
    caller: Option<Caller>,
    command: &Command,
) -> Option<AuditRecord> {
    let (action, object) = describe(state, command)?;
    let caller = caller.unwrap_or_else(|| front_end("agent"));
    Some(AuditRecord {
        action: action.to_owned(),
        object: bounded(&object),
        host: state.host_label(from),
        caller: Caller {
            front_end: bounded(&caller.front_end),
            user: caller.user.as_deref().map(bounded),
        },
    })
}

/// The record of a host that joins with a token. `token` is the id of a limited one.
pub fn admission(name: &str, manager: bool, token: Option<&str>) -> AuditRecord {
    let action = match manager {
        true => "host.join-as-manager",
        false => "host.join",
    };
    AuditRecord {
        action: action.to_owned(),
        object: name.to_owned(),
        host: name.to_owned(),
        caller: front_end(&token.map_or("token".to_owned(), |id| format!("token:{id}"))),
    }
}

/// Logs that this host has recovered or restored the cluster, which no Raft entry records.
pub fn log_takeover(replica: &Replica, action: &str, caller: Option<Caller>) {
    let host = replica.own_record().name;
    let record = AuditRecord {
        action: action.to_owned(),
        object: host.clone(),
        host,
        caller: caller.unwrap_or_else(|| front_end("agent")),
    };
    record.log(replica.version());
}

/// A caller without a user.
pub fn front_end(name: &str) -> Caller {
    Caller {
        front_end: name.to_owned(),
        user: None,
    }
}

/// The action and its object. `None` for leases, which hosts change all the time, and for commands
/// that no member can ask for.
fn describe(state: &ClusterState, command: &Command) -> Option<(&'static str, String)> {
    let host = |id: &HostId| state.host_label(*id);
    let choose = |condition: &bool, yes, no| if *condition { yes } else { no };
    Some(match command {
        Command::Grant { .. }
        | Command::Return { .. }
        | Command::Unwant { .. }
        | Command::Merge { .. }
        | Command::HostAdd { .. }
        | Command::HostAddLarge { .. }
        | Command::HostAddByToken { .. } => return None,
        Command::SwarmOverlap(change, _) => return describe(state, &change.command()),
        Command::HostUpdate { id, .. } => ("host.update", host(id)),
        Command::HostRemove { id } => ("host.remove", host(id)),
        Command::SetRole { id, manager } => {
            (choose(manager, "host.promote", "host.demote"), host(id))
        }
        Command::NetworkCreate { spec, .. } => ("network.create", spec.name.clone()),
        Command::NetworkRemove { name } | Command::NetworkRemoveKeepingPolicies(name, _) => {
            ("network.remove", name.clone())
        }
        Command::NetworkEverywhere { name } => ("network.everywhere", name.clone()),
        Command::NetworkSwitch { name, .. } => ("network.encrypt", name.clone()),
        Command::ServiceCreate { spec, .. } => ("service.create", spec.name.clone()),
        Command::ServiceUpdate { name, .. } => ("service.update", name.clone()),
        Command::SwarmServiceSet(Service { name, .. }, _) => match state.service(name) {
            Some(_) => ("service.update", name.clone()),
            None => ("service.create", name.clone()),
        },
        Command::NetworkIngress(name, Ingress::Docker, _) => {
            ("network.ingress-docker", name.clone())
        }
        Command::NetworkIngress(name, ..) => ("network.ingress-overlay-dp", name.clone()),
        Command::ServiceRemove { name } => ("service.remove", name.clone()),
        Command::PolicyAdd { spec } => ("policy.add", spec.name.clone()),
        Command::PolicyRemove { name } => ("policy.remove", name.clone()),
        Command::PolicyAudit(network, _) => ("policy.default-audit", network.clone()),
        Command::PolicyDefault { network, deny } => {
            let action = choose(deny, "policy.default-deny", "policy.default-allow");
            (action, network.clone())
        }
        Command::TokenRotate { manager, .. } => {
            let role = choose(manager, "manager", "worker");
            ("token.rotate", role.to_owned())
        }
        Command::TokenCreate { token, .. } => ("token.create", token.id()),
        Command::TokenRemove(id, _) => ("token.remove", id.clone()),
        Command::NatTraversal(settings, _) => {
            let value = choose(&settings.is_some(), "on", "off");
            ("cluster.nat-traversal", value.to_owned())
        }
        Command::EncryptAll(on, _) => ("cluster.encryption", choose(on, "on", "off").to_owned()),
        Command::RotateCa(rotation, _) => {
            let action = match rotation.step {
                CaStep::Trust => "ca.trust",
                CaStep::Issue => "ca.issue",
                CaStep::Retire => "ca.retire-previous",
            };
            (action, ca_name(&rotation.cert))
        }
    })
}

/// A token may have been pasted in the place of a name.
fn bounded(text: &str) -> String {
    redact(text).chars().take(MAX_TEXT).collect()
}
