//! Which tests belong to which command and tier.
//!
//! The lists name end-to-end tests. An entry that ends with `::` or `_` stands for all tests that begin with it.

/// The test program of `tests/main.rs`.
pub const END_TO_END: &str = "e2e";
/// The only other test program that needs more than the basic tests' packages.
pub const TSHARK: &str = "tshark";

/// These compare the manual's text with the code, and need no lab.
pub const MANUAL: &[&str] = &[
    "conformance::the_document_is_up_to_date",
    "docker::swarm::production::the_page_promises_what_is_tested",
    "docker::swarm::reference::answers::",
    "docker::swarm::reference::exceptions::",
];

/// The labs of `cargo xtask test`, with the longest ones first: about one for each main feature. They may only
/// use the packages `LAB` and `BASIC_TESTS`, and neither the previous release nor target/engines.
pub const BASIC: &[&str] = &[
    "docker::swarm::cloud::readmes_stack_runs",
    "nat_traversal::hosts_anywhere",
    "docker::tutorial::networks_that_every_docker_has",
    "multicast::members_alone_get_it",
    "network_policy::policies_decide_who_reaches_whom",
    "two_hosts::tcx",
    "agents_down::policies_services_and_names_outlive_both_agents",
    "cluster::quorum::backup_and_restore",
    "cni::containers_of_two_hosts_come_are_checked_and_go",
    "doctor::the_kernel_passes_where_an_agent_works",
    "egress::tcx",
    "encrypted::tcx",
    "errors::commands_without_an_agent",
    "ipv6_underlay::tcx_and_xdp",
    "lifecycle::detach_undoes_everything",
    "lifecycle::restarts_at_full_load_lose_nothing_with_tcx",
    "names::names_as_docker_shows_them",
    "package::neither_package_replaces_a_running_agent_that_is_too_old",
    "package::removing_either_package_keeps_a_managers_backup",
    "package::the_manifest_fits_the_unit_and_the_conflist",
    "plain::a_command_is_on_the_network_while_it_runs",
    "podman::with_this_machines_podman",
    "policy::audit::a_trace_to_a_vip_names_the_policy_of_a_backend_on_the_same_host",
    "policy::audit::audited_connections_become_policies",
    "policy::domains::names_allow_what_the_container_has_resolved",
    "seeing::metrics::metrics_tell_what_containers_do",
    "services::tcx_publishes_on_a_host",
    "verify::new_hosts_and_containers_drop_nothing",
    "vip::redispatch::tcx_redispatches",
    "vip::tcx_balances",
    // These never wait, so they fill the time in which the last labs do.
    "bpf_programs::",
];

/// The labs that don't fit in CI's 35 minutes on two cores. Tests of README's commands don't belong here.
pub const SLOW: &[&str] = &[
    "chaos::",
    "cluster::addresses::exhaustion_",
    "cluster::far::",
    "cluster::kills::",
    "cluster::large::",
    "cluster::recovery::",
    "docker::swarm::availability::",
    "docker::swarm::chaos::",
    "docker::swarm::diagnosis::",
    "docker::swarm::emergency::",
    "docker::swarm::generated::",
    "docker::swarm::ingress::",
    "docker::swarm::install::",
    "docker::swarm::lifetime::",
    "docker::swarm::migration::a_",
    "docker::swarm::plain_migration::",
    "docker::swarm::reachability::",
    "docker::swarm::reference::names_",
    "docker::swarm::single_replica::",
    "docker::swarm::stack::mesh::policies_hold_in_the_ingress_network_of_",
    "docker::swarm::the_swarm_tutorial_with_",
    "firewall::predictions_for_port_mappings_agree_with_the_kernel",
    "kernels::whole::",
    "long_run::",
    "options::",
];

/// A set of tests. Each test without `#[ignore]` is in exactly one of the first four.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Set {
    /// The libraries' tests, and [`MANUAL`].
    Unit,
    /// See [`BASIC`].
    Basic,
    /// The end-to-end tests that no list names.
    Extended,
    /// See [`SLOW`].
    Slow,
    /// These end-to-end tests, even if they have `#[ignore]`.
    Named(&'static [&'static str]),
}

impl Set {
    /// The set in nextest's syntax.
    pub fn filterset(self) -> String {
        let listed = |entries: &[&str]| {
            let patterns = entries.iter().map(|entry| {
                let end = if is_prefix(entry) { "" } else { "$" };
                format!("{entry}{end}")
            });
            let patterns = Vec::from_iter(patterns).join("|");
            format!("(binary({END_TO_END}) & test(/^({patterns})/))")
        };
        match self {
            Set::Unit => format!("(not binary({END_TO_END}) | {})", listed(MANUAL)),
            Set::Basic => listed(BASIC),
            Set::Extended => format!(
                "(binary({END_TO_END}) - {})",
                listed(&[MANUAL, BASIC, SLOW].concat())
            ),
            Set::Slow => listed(SLOW),
            Set::Named(entries) => listed(entries),
        }
    }
}

fn is_prefix(entry: &str) -> bool {
    entry.ends_with([':', '_'])
}

/// Whether a list's entry stands for the test with this name.
pub fn selects(entry: &str, name: &str) -> bool {
    name == entry || is_prefix(entry) && name.starts_with(entry)
}

/// Whether one of a list's entries stands for the test with this name.
pub fn is_listed(entries: &[&str], name: &str) -> bool {
    entries.iter().any(|entry| selects(entry, name))
}

/// Returns an entry that stands for none of the tests with these names.
pub fn stale_entry<'a>(entries: &[&'a str], names: &[String]) -> Option<&'a str> {
    let mut entries = entries.iter().copied();
    entries.find(|entry| !names.iter().any(|name| selects(entry, name)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_entry_is_a_name_or_a_prefix() {
        let names = ["vip::tcx_balances".to_owned()];
        let entries = ["vip::", "vip::tcx_", "vip::tcx_balances", "vip::tcx"];
        assert_eq!(stale_entry(&entries, &names), Some("vip::tcx"));
        assert_eq!(
            Set::Named(&["vip::", "vip::tcx"]).filterset(),
            "(binary(e2e) & test(/^(vip::|vip::tcx$)/))"
        );
    }

    #[test]
    fn no_test_is_listed_twice() {
        let entries = [MANUAL, BASIC, SLOW].concat();
        for entry in &entries {
            let selecting = entries.iter().filter(|other| selects(other, entry));
            assert_eq!(selecting.count(), 1, "{entry}");
        }
    }
}
