//! Errors, each with a one-line message that says what to do next.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;

use overlay_core::cluster_state::Refusal;
use overlay_core::model::{HostId, ModelError, Vni};

use crate::transport::outdated;

/// Why a call failed. Nothing has changed, unless the error says otherwise.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A local socket can't be bound.
    #[error("{}", bind_text(*addr, flag, source))]
    Bind {
        /// The address and port to bind.
        addr: SocketAddr,
        /// The option that chooses the port.
        flag: &'static str,
        /// The kernel's error.
        source: io::Error,
    },
    /// The state directory, a file in it or Raft's store can't be used.
    #[error("{}: {problem}", path.display())]
    State {
        /// The directory or file.
        path: PathBuf,
        /// The problem, and what to do about it.
        problem: String,
    },
    /// The state directory has no cluster to resume.
    #[error("{} holds no cluster to resume: start a new one or join one", .0.display())]
    NoCluster(PathBuf),
    /// This host is already in a cluster.
    #[error("according to {}, this host is already in a cluster: leave it first", .0.display())]
    AlreadyMember(PathBuf),
    /// A name or number is invalid.
    #[error(transparent)]
    Model(#[from] ModelError),
    /// The address of the host to join can't be resolved.
    #[error("can't find '{addr}': {problem}; give the first host's address to --join")]
    Resolve {
        /// The address as the user gave it.
        addr: String,
        /// The underlying problem.
        problem: String,
    },
    /// The host to join belongs to another cluster. The secret was not sent.
    #[error(
        "the host at {0} belongs to another cluster than the token (or the token is from before 'cluster rotate-ca', or the connection is intercepted): the secret was not sent; copy --join and --token from the same host"
    )]
    OtherCluster(SocketAddr),
    /// The host to join is a worker. Only managers admit hosts, and only they get the token's
    /// secret.
    #[error(
        "{0} is a worker: join at a manager's address, which 'overlay-dp host ls' on any host of the cluster shows"
    )]
    JoinAtWorker(SocketAddr),
    /// The manager to join runs a release that is too old. The secret was not sent.
    #[error("{}", outdated::describe(format_args!("the manager at {}", .0.ip())))]
    JoinAtOutdated(SocketAddr),
    /// The only address to join is this host's own.
    #[error(
        "--join names only this host, which is no member of that cluster: add another manager's address, or restore a backup, or omit --join and --token to create a new cluster"
    )]
    JoinAtSelf,
    /// There is no answer from that address, or not from a manager.
    #[error(
        "can't join at {addr}/udp: {problem}; check that the first host runs, that this is its --control-port (2377 by default), and that no firewall drops it; where UDP is blocked, run 'overlay-dp cluster nat-traversal on' on a manager"
    )]
    Join {
        /// The manager's address.
        addr: SocketAddr,
        /// The underlying problem.
        problem: String,
    },
    /// A manager answers, but can't admit this host.
    #[error("can't join at {addr}/udp: {problem}")]
    NotAdmitted {
        /// The manager's address.
        addr: SocketAddr,
        /// The cause, and the remedy.
        problem: &'static str,
    },
    /// The cluster state doesn't allow it.
    #[error(transparent)]
    Refused(Refusal),
    /// A manager refused the request, with this message.
    #[error("{0}")]
    Denied(String),
    /// The managers' state conflicts with that of a host. The text has the remedy.
    #[error("{0}")]
    Conflict(String),
    /// The cluster can't be recovered as asked. The text has the remedy.
    #[error("{0}")]
    Recovery(String),
    /// A host holds up a change that all must follow. The text has the remedy.
    #[error("{0}")]
    Rollout(String),
    /// The token is of another cluster, which was not recovered from this host's.
    #[error(
        "this host is a member of another cluster ({0}): leave it first with 'overlay-dp detach' (on a manager with --force), or omit --join to resume"
    )]
    OtherMembership(String),
    /// Some hosts run a version that doesn't support this yet.
    #[error("this needs overlay-dp {release} on all hosts: first upgrade {hosts}")]
    Older {
        /// The first release that supports it.
        release: &'static str,
        /// The hosts that run an older one.
        hosts: String,
    },
    /// No manager can be reached, or the managers have no quorum.
    #[error(
        "the cluster's managers can't be reached, or have no quorum ({problem}): networks and new addresses have to wait; existing traffic and attaching with leased addresses continue to work"
    )]
    NoManager {
        /// The underlying problem.
        problem: String,
    },
    /// This only works on a manager. Lists the managers.
    #[error("this host is not a manager: run this on one ({0})")]
    NotManager(String),
    /// This host was removed from the cluster.
    #[error("this host was removed from its cluster: run 'overlay-dp detach' here, and join again")]
    Expelled,
    /// This host's clock is behind the day on which it got its certificate.
    #[error(
        "this host's clock is wrong: it says {now}, {days} days before the day on which this host was certified; set the clock, and start the agent again"
    )]
    ClockBehind {
        /// The day by this host's clock.
        now: String,
        /// How many days it is behind, at least.
        days: u64,
    },
    /// This host's certificate has expired, because it was away for too long or because its clock
    /// is ahead.
    #[error(
        "by this host's clock, which says {now}, its certificate has expired on {end}: if the clock is wrong, set it, and start the agent again; if this host was away for so long, run 'overlay-dp detach', and join again with a token"
    )]
    Expired {
        /// The day by this host's clock.
        now: String,
        /// The last day on which the certificate is valid.
        end: String,
    },
    /// The certificate of the host to join isn't valid today by this host's clock.
    #[error(
        "the clocks of this host and of {addr} disagree: this one says {now}, and the other one's certificate is valid from {begin} to {end}; set the wrong one, and try again"
    )]
    ClocksDisagree {
        /// The address of the host to join.
        addr: SocketAddr,
        /// The day by this host's clock.
        now: String,
        /// The first day on which the certificate is valid.
        begin: String,
        /// The last day on which it is valid.
        end: String,
    },
    /// This host's state directory is a copy of that of another, running host.
    #[error(
        "{} is a copy: the host that it belongs to runs at {addr}; to make this machine a host of its own, run 'overlay-dp detach --force' here, which leaves the other one alone, and join with a token", dir.display()
    )]
    Copy {
        /// The state directory.
        dir: PathBuf,
        /// The address of the host that it was copied from.
        addr: IpAddr,
    },
    /// The change of role is agreed on, but the host hasn't carried it out yet.
    #[error("host {id} is not a {role} yet ({problem}): it becomes one as soon as that is fixed")]
    RolePending {
        /// The host that changes its role.
        id: HostId,
        /// Its new role.
        role: &'static str,
        /// What it is waiting for, as far as known.
        problem: String,
    },
    /// A manager can't find out whether the others can do without it.
    #[error(
        "this host is a manager, and the cluster has no quorum that could confirm its leaving ({problem}): first start the other managers, or run 'overlay-dp cluster recover' on one if they are lost (--force skips this check)"
    )]
    LeaveUnchecked {
        /// The underlying problem.
        problem: String,
    },
    /// This host has left for good, but couldn't tell any manager.
    #[error(
        "this host has left, but no manager could be notified ({problem}): its addresses stay reserved until it is removed with `overlay-dp host rm` on a manager"
    )]
    LeftUntold {
        /// The underlying problem.
        problem: String,
    },
    /// The backup can't be restored.
    #[error("{0}")]
    Backup(String),
    /// The cluster's CA was replaced after the backup.
    #[error(
        "this backup is older than the cluster's CA, so {host} and the other hosts would not accept it: restore one from after the last 'cluster rotate-ca', or without one, run 'overlay-dp cluster recover --force' on {host}, which needs no backup (--force restores it anyway, as a cluster without them)"
    )]
    StaleBackup {
        /// A host that has the later CA.
        host: String,
    },
    /// Another host's agent couldn't be reached, or didn't answer.
    #[error("host '{name}' does not answer: {problem}")]
    HostSilent {
        /// The host's name.
        name: String,
        /// The underlying problem.
        problem: String,
    },
    /// The endpoint's network doesn't exist.
    #[error("there is no network with VNI {0}: create it first")]
    NoNetwork(Vni),
    /// Other hosts would reject the endpoint.
    #[error("endpoint '{name}' can't be announced: {problem}")]
    Endpoint {
        /// The endpoint's name.
        name: String,
        /// Why they would reject it.
        problem: String,
    },
    /// A key or certificate is unusable.
    #[error("{0}; this is a bug or a damaged state file")]
    Crypto(String),
}

impl Error {
    pub(crate) fn state(path: impl Into<PathBuf>, problem: impl ToString) -> Error {
        let (path, problem) = (path.into(), problem.to_string());
        Error::State { path, problem }
    }
}

fn bind_text(addr: SocketAddr, flag: &str, source: &io::Error) -> String {
    let (port, ip): (u16, IpAddr) = (addr.port(), addr.ip());
    match source.kind() {
        io::ErrorKind::AddrInUse => format!(
            "port {port}/udp on {ip} is in use: stop the program that uses it (`ss -ulpn`) or \
             choose another with {flag}"
        ),
        io::ErrorKind::AddrNotAvailable => {
            format!("{ip} is not an address of this host: choose another interface or VTEP address")
        }
        io::ErrorKind::PermissionDenied => {
            format!(
                "port {port}/udp on {ip} needs privileges: run as root or choose another with {flag}"
            )
        }
        _ => {
            format!("can't listen on port {port}/udp of {ip}: {source}; choose another with {flag}")
        }
    }
}
