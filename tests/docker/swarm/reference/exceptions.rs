//! Where we differ from the reference on purpose. The manual has the same list.

/// A ready task has a name by its own spec, but Docker's resolver lacks it. We add the task's
/// address, or the VIP if all tasks behind the VIP have the name.
pub const LOST_NAME: &str = "lost-name";
/// Docker's resolver has the VIP of a service none of whose ready tasks has the name. We remove it.
pub const STALE_VIP: &str = "stale-vip";
/// Docker's resolver has a VIP that its service has lost. We remove it, and list the tasks with the
/// name if they are in dnsrr mode, or if the new VIP also leads to others.
pub const FORMER_VIP: &str = "former-vip";
/// No ready task has a name, but Swarm wants one for a service that has had it. We answer with its VIP, even if a
/// later network has the name.
pub const WAITING_VIP: &str = "waiting-vip";
/// Old tasks have a port that is now in another service's spec. Only that service gets connections.
pub const MOVED_PORT: &str = "moved-port";
/// Docker's answer depends on the container's order of networks, and on the node's order of events.
/// If the two swarms' resolvers disagree, we follow the one in the client's own container.
pub const DOCKERS_CHOICE: &str = "dockers-choice";

#[test]
fn the_manual_has_the_same_list() {
    let manual = include_str!("../../../../overlay-dp/docs/swarm-services.md");
    let listed: Vec<&str> = manual
        .lines()
        .skip_while(|line| *line != "### Differences from Docker")
        .skip(1)
        .take_while(|line| !line.starts_with('#'))
        .filter_map(|line| line.strip_prefix("| `")?.split('`').next())
        .collect();
    assert_eq!(
        listed,
        [
            LOST_NAME,
            STALE_VIP,
            FORMER_VIP,
            WAITING_VIP,
            MOVED_PORT,
            DOCKERS_CHOICE
        ]
    );
}
