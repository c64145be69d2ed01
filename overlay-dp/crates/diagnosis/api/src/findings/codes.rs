//! The kinds of findings. A released code keeps its name and its meaning.

use serde::{Deserialize, Serialize};

use super::Level;

/// The remedy for what the agent can restore by itself.
const REPAIR: &str = "run 'overlay-dp verify --repair'";

/// When a kind of finding is noticed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Source {
    /// The agent knows of it at any time.
    Agent,
    /// It takes requests to the managers or an evaluation of the firewall, which `status` makes too.
    Status,
    /// It takes the comparisons of `verify`.
    Verify,
}

/// What all findings with one code have in common.
#[derive(Clone, Copy, Debug)]
pub struct Kind {
    /// The code, as in JSON and in the metrics.
    pub name: &'static str,
    /// How serious they are.
    pub level: Level,
    /// See [`Finding::place`](super::Finding::place).
    pub place: &'static str,
    /// When they are noticed.
    pub source: Source,
    /// The findings that they can follow from.
    pub causes: &'static [Code],
    /// What they mean, as a sentence.
    pub meaning: &'static str,
    /// What to do.
    pub remedy: &'static str,
    /// Whether their messages have the remedy for the case at hand, so that the general one is not shown.
    pub has_own_remedy: bool,
}

/// Each entry has the fields of [`Kind`]. `own` after the remedy sets [`Kind::has_own_remedy`].
macro_rules! codes {
    ($($code:ident $name:literal $level:ident $place:literal $source:ident [$($cause:ident),*]
        $meaning:literal $remedy:expr $(, $own:ident)?;)*) => {
        /// A kind of finding.
        #[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
        pub enum Code {
            $(#[doc = $meaning] #[serde(rename = $name)] $code,)*
            /// The check has failed, or an agent of another release has found something.
            #[default]
            #[serde(rename = "unknown", other)]
            Unknown,
        }

        impl Code {
            /// All of them.
            pub const ALL: &[Code] = &[$(Code::$code,)* Code::Unknown];

            /// What its findings have in common.
            pub fn kind(self) -> &'static Kind {
                match self {
                    $(Code::$code => &Kind {
                        name: $name,
                        level: Level::$level,
                        place: $place,
                        source: Source::$source,
                        causes: &[$(Code::$cause),*],
                        meaning: $meaning,
                        remedy: $remedy,
                        has_own_remedy: const { !stringify!($($own)?).is_empty() },
                    },)*
                    Code::Unknown => &UNKNOWN,
                }
            }
        }
    };
}

const UNKNOWN: Kind = Kind {
    name: "unknown",
    level: Level::Fault,
    place: "cluster",
    source: Source::Verify,
    causes: &[],
    meaning: "The check has failed, or an agent of another release has found something.",
    remedy: "follow the advice in the message",
    has_own_remedy: true,
};

codes! {
    // This host
    SlowPathDown "slow-path-down" Fault "kernel" Verify []
        "The thread of the agent's slow path has ended."
        "restart the agent";
    ProgramMissing "program-missing" Fault "kernel" Verify []
        "An eBPF program was removed from an interface."
        REPAIR;
    InternalError "internal-error" Warning "kernel" Agent []
        "The eBPF programs have reached an impossible state. The message has its source line."
        "report the bug, with the result of 'overlay-dp doctor --report'", own;
    MapEntry "map-entry" Fault "maps" Verify []
        "A BPF map differs from the agent's tables."
        REPAIR;
    TableEntry "table-entry" Fault "tables" Verify []
        "The agent's tables differ from the cluster state or from gossip."
        REPAIR;
    OwnInterface "own-interface" Fault "kernel" Verify []
        "An interface of the agent was changed, or is left over."
        REPAIR;
    ContainerInterface "container-interface" Fault "kernel" Verify []
        "A container's interface, address or route was changed."
        REPAIR;
    ForeignConfig "foreign-config" Fault "kernel" Verify []
        "Another program has configured one of our interfaces."
        "make that program leave our interfaces alone", own;
    FramesLost "frames-lost" Fault "frames" Verify []
        "Test frames from inside a container are lost."
        "look for another eBPF program or a faulty driver", own;
    UplinkProblem "uplink" Warning "underlay" Agent []
        "The uplink has lost its address, or can't be used as it is."
        "restore the interface, or choose another with --iface";
    HookFailed "hook-failed" Fault "underlay" Agent []
        "The program can't be attached to an interface that tunnels use."
        "see the agent's log";
    DiskNearlyFull "disk-nearly-full" Warning "disk" Agent []
        "The disk of the state directory is nearly full, or the agent writes from its reserve."
        "make room on that disk", own;
    DiskFull "disk-full" Fault "disk" Agent []
        "That disk is full, and the agent's reserve is used up."
        "make room on that disk", own;
    StateNotSaved "state-not-saved" Fault "tables" Verify []
        "The agent can't save the other hosts' endpoints."
        "make room in its state directory", own;
    MembershipDeleted "membership-deleted" Fault "cluster" Verify []
        "The agent's state directory was deleted."
        "join the host again", own;
    OptionIneffective "option-ineffective" Fault "config" Verify []
        "An option or label of the agent, a runtime or a container has no effect."
        "correct it", own;

    // Egress and published ports
    RulesIncomplete "rules-incomplete" Fault "kernel" Agent []
        "Our firewall rules could not be loaded."
        "see the agent's log";
    Firewall "firewall" Fault "kernel" Verify [RulesIncomplete]
        "Our rules or settings were changed, or another firewall drops containers' traffic."
        "follow the advice in the message", own;
    RuleForTask "rule-for-task" Fault "kernel" Verify []
        "A firewall rule names a task's address, which connections to its service's published ports don't have."
        "match the address in the message, or use a policy", own;
    NoEgress "no-egress" Fault "kernel" Verify []
        "Containers of a network have no route out of this host."
        "follow the advice in the message", own;
    BridgeBlocked "bridge-blocked" Warning "egress" Verify [NoEgress]
        "The host's firewall keeps the containers on Docker's gateway bridge from reaching the outside."
        "follow the advice in the message", own;
    PortBlocked "port-blocked" Fault "kernel" Verify []
        "A published port collides with a program of this host."
        "give one of them another port";

    // Policies
    InvalidLabel "invalid-label" Fault "config" Agent []
        "The policies in a container's labels can't be applied."
        "correct the label";
    PolicyIneffective "policy-ineffective" Fault "config" Verify []
        "A policy doesn't do what it says."
        "correct the policy", own;
    PolicyIncomplete "policy-incomplete" Fault "tables" Verify []
        "Policies deny more than they should, because they are too large or names are unknown."
        "follow the advice in the message", own;
    ContainerRules "container-rules" Fault "kernel" Verify []
        "Our rules inside a container were changed, or could not be loaded."
        REPAIR;
    NetworkPolicies "network-policies" Fault "kernel" Agent []
        "Kubernetes' network policies are stale, or can't be enforced."
        "check the agent's access to the API server";

    // Between hosts
    HostDown "host-down" Warning "cluster" Agent [AgentSilent, OtherCa, OldRelease, NodeWithoutAgent]
        "A host is down. Only managers report it, and not for a drained worker of Swarm."
        "start it, or run 'overlay-dp host rm'", own;
    AgentSilent "agent-silent" Warning "gossip" Agent [OldRelease]
        "A host answers on the data path, but its agent doesn't."
        "start its agent, or open the gossip port", own;
    NoNextHop "no-next-hop" Fault "underlay" Agent [HostDown]
        "There is no route to a host, or its next hop doesn't answer."
        "check the routes to that host";
    DataPathSilent "data-path-silent" Fault "underlay" Agent [HostDown, NoNextHop]
        "A host's agent answers, but its data path doesn't."
        "open the VXLAN port between the hosts", own;
    PacketLoss "packet-loss" Fault "underlay" Agent [HostDown, NoNextHop]
        "Probes to a host are lost again and again."
        "check the links and firewalls between the hosts", own;
    EncryptionFails "encryption-fails" Fault "underlay" Agent [HostDown, NoNextHop]
        "Encrypted packets are lost, or the crypt workers don't run."
        "open the ESP port between the hosts", own;
    EncryptionIncomplete "encryption-incomplete" Fault "underlay" Agent []
        "A switch to encryption was interrupted."
        "repeat its command", own;
    SmallMtu "small-mtu" Warning "underlay" Agent []
        "The path to a host has a smaller MTU than the uplink."
        "lower the interface's MTU", own;
    NatTraversal "nat-traversal" Fault "underlay" Agent []
        "This host reaches no relay, or can't use its port for paths."
        "open the relays' ports";
    RelayPort "relay-port" Fault "underlay" Verify []
        "This relay can't listen on its TCP port."
        "free the port, or choose another";
    GossipIncomplete "gossip-incomplete" Fault "gossip" Verify []
        "Another host's endpoints or groups have not arrived."
        "open the gossip port between the hosts";
    NotAnnounced "not-announced" Fault "gossip" Verify []
        "This host announces other endpoints than it has."
        REPAIR;
    DuplicateAddress "duplicate-address" Fault "gossip" Verify []
        "Two containers have the same address."
        "restart one of them";

    // The cluster
    ManagersUnreachable "managers-unreachable" Fault "facts" Status []
        "Too few managers answer this host."
        "start those that 'overlay-dp cluster status' shows as down";
    ManagerBroken "manager-broken" Fault "cluster" Status []
        "A manager can't store changes."
        "make room on its disk";
    ManagerCutOff "manager-cut-off" Fault "cluster" Verify [HostDown, ManagerBroken]
        "A manager is up, but doesn't answer the leader."
        "open the control port between the managers", own;
    HistoryConflict "history-conflict" Fault "cluster" Status []
        "A host has cluster state that the managers' history lacks."
        "see 'overlay-dp cluster recover'", own;
    ChangesBlocked "changes-blocked" Fault "cluster" Status []
        "The managers refuse all changes because of such a conflict."
        "see 'overlay-dp cluster recover'", own;
    OtherCa "other-ca" Fault "cluster" Agent []
        "An agent of another cluster answers in a host's place."
        "join that host again, or remove it", own;
    OldRelease "old-release" Fault "cluster" Agent []
        "A host runs a release that is too old to be in one cluster with this one."
        "upgrade it to the previous release first, or stop all agents and upgrade them together", own;
    CaRotation "ca-rotation" Fault "cluster" Agent []
        "A rotation of the CA is not complete."
        "run 'overlay-dp cluster rotate-ca' again", own;
    SubnetCollision "subnet-collision" Fault "cluster" Agent []
        "A network's subnet overlaps a host's LAN."
        "give the network another subnet";
    Lease "lease" Fault "facts" Verify []
        "This host's addresses differ from those that are leased to it."
        "if 'overlay-dp verify --repair' doesn't help, restart the container";

    // Services and their clients
    ServiceRefuses "service-refuses" Warning "services" Agent []
        "Tasks have lately refused this host's clients."
        "see 'overlay-dp service ps'", own;
    TasksMissing "tasks-missing" Warning "services" Verify []
        "Swarm runs fewer tasks of a service than it wants."
        "see 'docker service ps --no-trunc'", own;
    StaleAddress "stale-address" Warning "services" Agent []
        "A client keeps asking for an address that no container has."
        "restart the client, or make it resolve names again", own;

    // Docker and Swarm
    PluginFailed "plugin-failed" Fault "docker" Agent []
        "Docker's plugin can't be installed or started."
        "see Docker's log";
    PluginOutdated "plugin-outdated" Warning "docker" Agent []
        "Docker's plugin is older than the agent."
        "drain the node once", own;
    DockerSilent "docker-silent" Fault "docker" Verify [DockerUnreachable]
        "Docker doesn't answer the agent."
        "see Docker's log", own;
    DockerUnreachable "docker-unreachable" Fault "docker" Agent []
        "The agent can't connect to Docker."
        "start Docker, correct --docker-socket, or use --docker-plugin off", own;
    DockerRequest "docker-request" Warning "docker" Agent [DockerSilent, DockerUnreachable, SwarmLeaderless]
        "Requests to Docker or Swarm keep failing."
        "see Docker's log";
    SwarmLeaderless "swarm-leaderless" Warning "docker" Agent []
        "This manager of Swarm has no leader, so Swarm's services and nodes can't be checked."
        "start enough managers for a majority", own;
    TasksUnreadable "tasks-unreadable" Fault "docker" Agent []
        "The agent can't read this node's tasks."
        "give the agent dockerd's own socket, or upgrade it", own;
    TaskBlocked "task-blocked" Fault "docker" Agent []
        "A task waits for its service's labels."
        "start the agent on a manager", own;
    NodeWithoutAgent "node-without-agent" Fault "docker" Agent [HostDown]
        "A node that needs an agent has no working one."
        "see 'overlay-dp swarm status'", own;
    WeakQuorum "weak-quorum" Fault "docker" Agent []
        "The cluster tolerates the loss of fewer managers than Swarm."
        "give each of Swarm's managers an agent", own;
    SwarmUnprepared "swarm-unprepared" Warning "docker" Agent [HostDown]
        "A node lacks its agent or image, but no network depends on that yet."
        "run 'overlay-dp swarm install'", own;
    Installation "installation" Fault "docker" Agent []
        "Our service or config in Swarm is gone, or fails."
        "run 'overlay-dp swarm install'", own;
    SwarmNetwork "swarm-network" Fault "docker" Agent []
        "A network of Swarm can't be served, or has no free address."
        "follow the advice in the message", own;
    NetworkSetting "network-setting" Warning "docker" Agent []
        "A network of Swarm overlaps another, or has an option without effect."
        "create the network again", own;
    SubnetNearlyFull "subnet-nearly-full" Warning "docker" Agent []
        "A network of Swarm has few free addresses."
        "move services to a larger network", own;
    SwarmService "swarm-service" Fault "docker" Agent []
        "A service of Swarm has a port, label or VIP that can't be served."
        "follow the advice in the message", own;
    ServiceSetting "service-setting" Warning "docker" Agent []
        "A setting of a service has no effect, or none yet."
        "follow the advice in the message", own;
    VipChanged "vip-changed" Warning "docker" Agent []
        "A service has got another VIP."
        "restart the clients that have kept the former one", own;
    PortOpened "port-opened" Warning "docker" Status [BridgeBlocked]
        "A firewall rule for Docker's ingress doesn't cover our published port."
        "add the rule in the message", own;
    Migration "migration" Fault "docker" Agent []
        "A migration or a restart of a service is not complete."
        "repeat its command", own;
    TasksReplaced "tasks-replaced" Warning "docker" Agent []
        "Release 0.8.0 has begun to restart a service."
        "if that lasts, restart it again", own;
    SwarmDiffers "swarm-differs" Fault "docker" Verify [DockerSilent]
        "The cluster's services or networks differ from Swarm's."
        "see the agent's log on a manager";
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_manual_has_the_table_of_all_codes() {
        const PATH: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../../docs/findings.md");
        const HEAD: &str =
            "| code | level | found by | meaning | remedy |\n|---|---|---|---|---|\n";
        let row = |code: &Code| {
            let Kind {
                name,
                level,
                source,
                meaning,
                remedy,
                ..
            } = code.kind();
            let source = match source {
                Source::Agent => "agent",
                Source::Status => "`status`",
                Source::Verify => "`verify`",
            };
            format!(
                "| `{name}` | {} | {source} | {meaning} | {remedy} |\n",
                level.name()
            )
        };
        let page = std::fs::read_to_string(PATH).unwrap();
        let (text, _) = page.split_once(HEAD).unwrap();
        let wanted = format!(
            "{text}{HEAD}{}",
            String::from_iter(Code::ALL.iter().map(row))
        );
        if std::env::var_os("OVERLAY_DP_WRITE_DOCS").is_some() {
            std::fs::write(PATH, wanted).unwrap();
        } else {
            assert!(page == wanted, "run this test with OVERLAY_DP_WRITE_DOCS=1");
        }
    }
}
