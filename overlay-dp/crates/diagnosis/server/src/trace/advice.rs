//! What to do about a drop.

use overlay_agent::{ContainerPort, TestRunResult};
use overlay_api::trace::{Step, StepKind, Trace};
use overlay_common::counters::DropReason;
use overlay_core::model::Network;

/// The reasons for a frame from a MAC or an address that its sender doesn't own.
const SPOOFED: [&str; 3] = ["spoofed-mac", "spoofed-ip", "spoofed-neighbour"];

/// Completes the step at which a frame is dropped, with its cause for the conclusion.
pub fn dropped(step: Step, reason: &str, result: &TestRunResult) -> Step {
    match &result.policy {
        Some(policy) if reason == DropReason::Policy.name() => step.denied(policy),
        _ => {
            let cause = format!("{} drops it as {reason}", step.host);
            step.fails(format!("dropped: {reason}")).cause(cause)
        }
    }
}

/// On a node of Kubernetes, most policies are that cluster's objects.
pub fn point_to_kubectl(trace: &mut Trace) {
    let problems = trace.paths.iter_mut().flat_map(|path| &mut path.problem);
    for step in trace.steps.iter_mut().chain(problems) {
        if let (Some(StepKind::Denied), Some(advice)) = (step.kind, &mut step.advice) {
            advice.push_str(" and 'kubectl get networkpolicy'");
        }
    }
}

/// Same as [`about`], for a frame that the container behind this port has sent.
pub fn for_sender(reason: &str, port: &ContainerPort, network: &Network) -> String {
    let has_runtime = port.local.attachment.is_some();
    let other = other_addresses(network.is_swarm(), port.docker.is_some(), has_runtime);
    match other.filter(|_| SPOOFED.contains(&reason)) {
        Some(other) => format!("{}, or {other}", about(reason)),
        None => about(reason).to_owned(),
    }
}

/// How a container gets other addresses, which depends on what has attached it. CNI and netavark
/// have no option for further ones.
fn other_addresses(is_swarm: bool, is_docker: bool, has_runtime: bool) -> Option<&'static str> {
    match (is_swarm, is_docker, has_runtime) {
        (true, ..) => Some("use its service's VIP: Swarm's networks have no floating addresses"),
        (_, true, _) => Some(
            "connect it again with 'docker network connect', and --ip or --driver-opt overlay-dp.allow-ip=IP",
        ),
        (.., true) => None,
        _ => Some("add it again with --ip, --mac-address or --allow-ip"),
    }
}

/// One line of advice for a drop reason or punt reason, by its name.
pub fn about(reason: &str) -> &'static str {
    match reason {
        _ if SPOOFED.contains(&reason) => {
            "a container may send only from the MAC and addresses that 'overlay-dp container inspect' shows: undo what was changed inside it"
        }
        "inner-vlan" => {
            "VLAN tags are not carried inside the overlay: remove the VLAN interface in the container"
        }
        "inner-header" | "truncated" | "inner-source" => {
            "the packet is malformed: look at it with 'overlay-dp capture'"
        }
        "hairpin" => {
            "it is addressed to the container's own MAC: check its static neighbours ('ip neigh')"
        }
        "unknown-port" => "the agent does not know this port: 'overlay-dp verify --repair'",
        "unknown-vtep" => {
            "the receiving host does not know the sending one as a member: 'overlay-dp host ls' there; for a VTEP that is no host, 'overlay-dp fdb add'"
        }
        "unknown-probe" => {
            "this is normal while a host joins; if it goes on, the sender was removed, or its packets arrive from another address than 'overlay-dp host ls' shows"
        }
        "policy-audit" => {
            "nothing was dropped: 'overlay-dp policy suggest' prints the policies that would allow it"
        }
        "unknown-vni" => {
            "the receiving host has no container on this network: 'overlay-dp container ls --local' there"
        }
        "wrong-vtep" => {
            "the receiving host knows the sender's MAC behind another VTEP: is the same MAC in use twice? 'overlay-dp fdb show' there"
        }
        "unknown-source" => {
            "the receiving host has not heard of the sender yet: gossip between the two is late or blocked (7946/udp); 'overlay-dp host ls' there"
        }
        "unknown-destination" => {
            "no endpoint of the network has this MAC: clear the container's neighbour table ('ip neigh flush dev eth0') if it was another's before"
        }
        "not-local" => {
            "the receiving host has the receiver elsewhere: the sender's table is out of date, \
             compare 'overlay-dp fdb show' on both"
        }
        "ecn-illegal" => {
            "a router on the way marks congestion on packets that do not allow it (RFC 6040)"
        }
        "unresolved-next-hop" => {
            "the next hop to the VTEP does not answer: 'ip route get' and 'ip neigh' for its address on the sending host"
        }
        "outer-length" | "outer-checksum" | "vxlan-flags" | "malformed-echo" => {
            "something on the path modifies tunnel packets, such as a middlebox that inspects \
             VXLAN"
        }
        "punt-too-big" => {
            "broadcasts and tunnels of more than 3498 bytes are not carried: use a smaller MTU inside"
        }
        "helper-failed" => {
            "the kernel refused to change or redirect the packet: 'overlay-dp verify' on this host"
        }
        "internal-error" => {
            "the eBPF programs reached a state that should be impossible: report this bug, with \
             'uname -r', the source line in 'overlay-dp status', and the output of 'overlay-dp \
             monitor --reason internal-error'"
        }
        "clear-for-encrypted" => {
            "an unencrypted packet came for an encrypted network: from a host of another version, \
             or from an attacker with a VTEP's address"
        }
        "sealed-for-clear" => {
            "the other host encrypted a frame of a network that is not encrypted here: do both run \
             the same version?"
        }
        "no-key" => {
            "the two hosts' agents have not agreed on a key (yet): 'overlay-dp key ls' on both, and 'overlay-dp host ls' says whether they talk"
        }
        "unknown-spi" | "bad-icv" | "replay" | "malformed-esp" => {
            "an ESP packet matches no current key: it was replayed, or another program uses the \
             ESP port (see --esp-port)"
        }
        "no-member" => {
            "nobody else has joined the group: 'overlay-dp mdb show' on both hosts; a program joins with IP_ADD_MEMBERSHIP or IPV6_JOIN_GROUP"
        }
        "multicast-off" => {
            "broadcast and multicast are off on the network: see 'overlay-dp network inspect', or \
             create a network with --multicast snoop"
        }
        "flood-limit" => {
            "a container exceeds its limit of broadcast and multicast: see 'attach --flood-limit'"
        }
        "bad-membership" | "too-many-groups" => {
            "a container sends malformed IGMP or MLD, sends queries, or joins more than 128 \
             groups: look at it with 'overlay-dp capture'"
        }
        "policy" => {
            "allow it by a policy or label, and remove any that deny it: see 'overlay-dp policy ls'"
        }
        "rate-limit" => {
            "the container exceeds its --rate or --ingress-rate: see 'overlay-dp container ls --json'"
        }
        "conntrack-full" => {
            "the host's conntrack table is full of established connections: see 'conntrack' in \
             'overlay-dp status --json', and spread the containers over more hosts"
        }
        "conntrack-quota" => {
            "the container has as many tracked connections as one may have: close idle ones, or \
             spread them over more containers"
        }
        "wrong-interface" => {
            "it arrived on an interface by which this host doesn't reach its sender: make the \
             routes of both hosts agree"
        }
        "not-admitted" => {
            "the host forwarded it into a network past our nftables table, or it is for the host's \
             loopback address: see 'overlay-dp verify' on this host"
        }
        "late-answer" => {
            "the connection is held, or has gone to another task: if this is frequent, see \
             'overlay-dp service ps', and check the load of the task that answered late"
        }
        "crypt-overload" => {
            "the flow sends more than a crypt worker handles, or no agent runs: give the agent more \
             CPU time, or use several connections"
        }
        "no-agent" | "punt-queue-full" | "not-punted" => {
            "check that the agent is running and keeps up: 'overlay-dp status'"
        }
        _ => "look for differences with 'overlay-dp verify' on this host",
    }
}

#[cfg(test)]
mod tests {
    use overlay_common::counters::DropReason;

    use super::{about, other_addresses};

    #[test]
    fn allow_ip_is_only_advised_where_it_works() {
        let names =
            |option: &str, advice: Option<&str>| advice.is_some_and(|it| it.contains(option));
        assert!(names("--allow-ip", other_addresses(false, false, false)));
        let docker = other_addresses(false, true, false);
        assert!(names("overlay-dp.allow-ip", docker) && !names("--allow-ip", docker));
        assert!(!names("allow-ip", other_addresses(true, true, false)));
        assert!(!names("allow-ip", other_addresses(false, false, true)));
        assert!(!about("spoofed-ip").contains("allow-ip"));
    }

    #[test]
    fn every_reason_for_a_drop_has_advice_of_its_own() {
        for reason in DropReason::ALL {
            assert_ne!(about(reason.name()), about("?"), "{}", reason.name());
        }
    }
}
