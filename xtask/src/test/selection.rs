//! The end-to-end tests that CI runs. [The tiers](crate::tiers) have all others.
//!
//! Lists consist of entries. One that ends with `::` or `_` stands for the tests that begin with it, apart from
//! those that a longer entry of CI or of a tier names.

use std::time::Duration;

use super::labs::{Labs, Size};
use crate::tiers;

/// The test program of `tests/main.rs`.
pub const END_TO_END: &str = "e2e";
/// The only other test program that needs more than the basic tests' packages.
pub const TSHARK: &str = "tshark";
/// These tests share the programs that they load, and so one process. Every other test has its own.
pub const ONE_PROCESS: &str = "bpf_programs::";

/// The labs of `cargo xtask test`, with the longest ones first: about one for each main feature. They may only
/// use the packages `LAB` and `BASIC_TESTS`, and not target/engines.
pub const BASIC: Labs = Labs::small(&[
    "docker::swarm::cloud::readmes_stack_runs",
    ONE_PROCESS,
    "nat_traversal::hosts_anywhere",
    "docker::tutorial::networks_that_every_docker_has",
    "multicast::members_alone_get_it",
    "network_policy::policies_decide_who_reaches_whom",
    "two_hosts::tcx",
    "agents_down::policies_services_and_names_outlive_both_agents",
    "plain::commands_run_on_the_network",
    "cluster::quorum::backup_and_restore",
    "cni::containers_of_two_hosts_come_are_checked_and_go",
    "docker::protocol::one_agent_answers_all_calls",
    "doctor::the_kernel_passes_where_an_agent_works",
    "egress::tcx",
    "encrypted::tcx",
    "errors::commands_without_an_agent",
    "ipv6_underlay::tcx_and_xdp",
    "lifecycle::detach_undoes_everything",
    "lifecycle::restarts_at_full_load_lose_nothing_with_tcx",
    "names::names_are_resolved",
    "podman::with_this_machines_podman",
    "policy::audit::a_trace_to_a_vip_names_the_policy_of_a_backend_on_the_same_host",
    "policy::audit::audited_connections_become_policies",
    "policy::domains::names_allow_what_the_container_has_resolved",
    "seeing::metrics::metrics_tell_what_containers_do",
    "services::tcx_publishes_on_a_host",
    "verify::new_hosts_and_containers_drop_nothing",
    "vip::redispatch::tcx_redispatches",
    "vip::tcx_balances",
    // These need no lab.
    "conformance::the_document_is_up_to_date",
    "docker::swarm::chaos::installed::losses::a_driver_that_has_not_recovered_excuses_no_loss",
    "docker::swarm::chaos::installed::losses::each_text_must_select_a_row",
    "docker::swarm::generated::the_fixed_seeds_have_a_deployment_at_a_gate",
    "docker::swarm::production::the_page_promises_what_is_tested",
    "docker::swarm::programs::outcomes::",
    "docker::swarm::reference::answers::",
    "docker::swarm::reference::exceptions::",
    "errors::wrong_arguments_are_json_errors_when_json_is_asked_for",
    "package::a_copied_unit_gets_the_address_families",
    "package::neither_package_replaces_a_running_agent_that_is_too_old",
    "package::removing_either_package_keeps_a_managers_backup",
    "package::the_manifest_fits_the_unit_and_the_conflist",
    "plain::completion_and_manual_are_complete",
]);

/// The labs of `cargo xtask test --extended`: the other features that README shows.
pub const EXTENDED: Labs = Labs {
    size: Size::Large,
    ..Labs::small(&[
        "docker::swarm::quick_start::from_the_installation_to_the_uninstallation",
        "kernels::linux_6_1_loads_the_programs",
        "two_hosts::xdp",
        "vip::hold::tcx_holds_connections",
        "seeing::page::the_status_page_shows_the_cluster_and_follows_it",
    ])
};

/// The minutes after which the tests of an entry hang. The first row applies. For all others, it is five.
const TIME_LIMITS: &[(&str, u64)] = &[
    ("kernels::", 60),
    ("docker::swarm::chaos::installed::losses::beside_", 45),
    ("docker::swarm::generated::", 45),
    ("docker::swarm::install::one_command_", 45),
    ("docker::swarm::production::", 45),
    ("docker::swarm::programs::no_program_", 45),
    ("docker::swarm::reference::", 45),
    ("docker::swarm::stack::mesh::", 5),
    ("docker::swarm::", 20),
    (ONE_PROCESS, 10),
    ("chaos::disasters_", 10),
    ("cluster::kills::", 10),
    ("firewall::predictions_agree_", 10),
    ("options::", 10),
    ("package::", 10),
];

/// When the test with this name is ended.
pub fn time_limit(name: &str) -> Duration {
    let row = TIME_LIMITS.iter().find(|(entry, _)| matches(entry, name));
    Duration::from_mins(row.map_or(5, |(_, minutes)| *minutes))
}

/// Whether an entry stands for the test with this name, and no longer one does.
pub fn owns(entry: &str, name: &str) -> bool {
    let is_closer = |other: &str| other.len() > entry.len() && matches(other, name);
    matches(entry, name) && !entries().any(is_closer)
}

/// Describes an entry that stands for none of the tests with these names, or a test that nothing runs.
pub fn find_mistake(names: &[String]) -> Option<String> {
    let limited = TIME_LIMITS.iter().map(|(entry, _)| *entry);
    let mut all = entries()
        .chain(tiers::entries(tiers::EXPLORE))
        .chain(limited);
    let stale = all.find(|entry| !names.iter().any(|name| matches(entry, name)));
    let is_orphan = |name: &&String| !entries().any(|entry| matches(entry, name));
    let orphan = names.iter().find(is_orphan);
    stale
        .map(|entry| format!("there is no test '{entry}'"))
        .or(orphan.map(|name| format!("the test '{name}' is in no tier")))
}

/// The entries of CI and of the tiers.
fn entries() -> impl Iterator<Item = &'static str> {
    let ci = BASIC.tests.iter().chain(EXTENDED.tests).copied();
    ci.chain(tiers::entries(tiers::TIERS))
}

fn is_prefix(entry: &str) -> bool {
    entry.ends_with([':', '_'])
}

fn matches(entry: &str, name: &str) -> bool {
    name == entry || is_prefix(entry) && name.starts_with(entry)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_longest_entry_owns_a_test() {
        assert!(owns("vip::tcx_balances", "vip::tcx_balances"));
        assert!(!owns("vip::", "vip::tcx_balances"));
        assert!(owns("vip::", "vip::a_new_lab"));
        assert!(!owns("egress::tcx", "egress::tcx_again"));
    }

    #[test]
    fn a_stale_entry_and_a_test_without_a_tier_are_found() {
        let all = entries().chain(tiers::entries(tiers::EXPLORE));
        let limited = TIME_LIMITS.iter().map(|(entry, _)| *entry);
        let mut names = Vec::from_iter(all.chain(limited).map(str::to_owned));
        assert_eq!(find_mistake(&names), None);
        names.push("new_module::lab".to_owned());
        assert!(
            find_mistake(&names)
                .unwrap()
                .contains("'new_module::lab' is in no tier")
        );
        names.retain(|name| name != "egress::tcx");
        assert_eq!(
            find_mistake(&names).unwrap(),
            "there is no test 'egress::tcx'"
        );
    }

    #[test]
    fn a_time_limit_belongs_to_the_test_and_not_to_its_tier() {
        let minutes = |name| time_limit(name).as_secs() / 60;
        assert_eq!(minutes("upgrade::a_small_lab"), 5);
        assert_eq!(minutes("docker::swarm::install::a_swarm"), 20);
        assert_eq!(minutes("docker::swarm::install::one_command_installs"), 45);
    }

    #[test]
    fn no_prefix_is_listed_twice() {
        for prefix in entries().filter(|entry| is_prefix(entry)) {
            assert_eq!(
                entries().filter(|entry| *entry == prefix).count(),
                1,
                "{prefix}"
            );
        }
    }

    #[test]
    fn no_entry_takes_a_test_from_the_shared_process() {
        assert_eq!(
            entries()
                .filter(|entry| entry.starts_with(ONE_PROCESS))
                .count(),
            1
        );
    }
}
