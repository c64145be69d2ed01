//! The tiers, and the searches of `explore`.

use std::time::Duration;

use super::step::Step::{self, Build, CargoTest, Task, Tests};
use crate::test::labs::{Labs, Need, Size};

/// The checks of one area.
pub struct Tier {
    /// Its name on the command line.
    pub name: &'static str,
    /// They run one after the other.
    pub steps: &'static [Step],
}

const QUICK_START: &str = "docker::swarm::quick_start::from_the_installation_to_the_uninstallation";
const TUTORIAL: &str = "docker::swarm::production::the_tutorial_works_as_printed";
const LOSSES: &str = "docker::swarm::chaos::installed::losses::beside_dockers_driver";
const STACKS: &str = "docker::swarm::generated::stacks_behave_as_if_only_the_driver_had_changed";
const REFERENCE: &str = "docker::swarm::reference::names_and_ports_lead_where_dockers_do";
const CHAOS: &str = "chaos::nothing_acknowledged_is_lost";
/// The rows of [`LOSSES`] that a tier runs.
const MAIN_EVENTS: &str = "rolling update|closes its listener|Docker stops, worker|down for 3 s, worker|\
                           agent is killed, and a task ends, worker|power cut, leader";

/// With CI, these run every test. All seeds are the tests' own fixed ones.
pub const TIERS: &[Tier] = &[
    tier("dataplane", DATAPLANE),
    tier("cluster", CLUSTER),
    tier("docker", DOCKER),
    tier("swarm", SWARM),
    tier("programs", PROGRAMS),
    tier("migration", MIGRATION),
    tier("kubernetes", KUBERNETES),
    tier("upgrade", UPGRADE),
    tier("machines", MACHINES),
    tier("bench", BENCH),
];

const DATAPLANE: &[Step] = &[
    Tests(Labs::small(&[
        "firewall::",
        "multicast::",
        "vip::",
        "conformance::",
        "crypt_queues::",
        "egress::",
        "encrypted::",
        "floating::",
        "forwarded_gso::",
        "ipsec::",
        "ipv6_underlay::",
        "names::",
        "offloads::",
        "policy::",
        "services::",
        "two_hosts::",
        "underlay::",
        "uplinks::",
        "verify::",
        "xdp_proof::",
    ])),
    Tests(large(&[
        "hostile::",
        "lifecycle::",
        "mixed_hooks::",
        "robustness::",
    ])),
    Build("build-ebpf --check"),
];

const CLUSTER: &[Step] = &[
    Tests(Labs::small(&[
        "cluster::",
        "nat_traversal::",
        "addresses::",
        "agents_down::",
        "doctor::",
        "errors::",
        "habits::",
        "plain::",
        "seeing::",
    ])),
    Tests(large(&["long_run::", "cluster::kills::"])),
    // Their agents restart all the time, or they have 250 containers.
    Tests(whole(&["chaos::", "cluster::addresses::exhaustion_"])),
];

const DOCKER: &[Step] = &[
    Tests(large(&["options::"])),
    Tests(Labs::small(&["docker::", "podman::", "cni::"])),
    // What users do with the image, on real swarms.
    Tests(Labs {
        needs: &[Need::Optimized, Need::Tutorial],
        settings: &[("OVERLAY_DP_EVENTS", MAIN_EVENTS), ("OVERLAY_DP_RUNS", "1")],
        ..large(&[LOSSES, TUTORIAL, QUICK_START])
    }),
];

const SWARM: &[Step] = &[Tests(large(&[
    "docker::swarm::diagnosis::",
    REFERENCE,
    "docker::swarm::the_swarm_tutorial",
    "docker::swarm::the_swarm_tutorial_with_",
    "docker::swarm::",
]))];

const PROGRAMS: &[Step] = &[Tests(Labs {
    needs: &[Need::Optimized, Need::Tutorial, Need::Programs],
    settings: &[("OVERLAY_DP_OUTAGE_SECONDS", "15")],
    ..whole(&["docker::swarm::programs::no_program_is_worse_off_than_with_dockers_driver"])
})];

const MIGRATION: &[Step] = &[Tests(large(&[
    STACKS,
    "docker::swarm::emergency::",
    "docker::swarm::generated::",
    "docker::swarm::migration::",
    "docker::swarm::plain_migration::",
]))];

const KUBERNETES: &[Step] = &[
    Tests(Labs::small(&["network_policy::"])),
    Task("kubernetes --upgrade"),
    Task("kubernetes encrypted removal"),
];

const UPGRADE: &[Step] = &[
    Tests(Labs {
        needs: &[Need::Previous, Need::CargoDeb],
        ..large(&[
            "docker::swarm::install::one_command_",
            "docker::swarm::install::",
            "docker::swarm::ingress::",
            "package::",
            "upgrade::",
            "agents_down::an_upgrade_",
            "docker::upgrade::",
            "encrypted::versions::",
            "network_policy::upgrade::",
            "policy::older::after_an_upgrade_",
            "seeing::all_hosts::a_host_of_the_previous_release_",
        ])
    }),
    Tests(Labs {
        needs: &[Need::Previous],
        ..whole(&[CHAOS, "cluster::large::"])
    }),
];

const MACHINES: &[Step] = &[
    Tests(large(&["kernels::whole::", "kernels::"])),
    Build("bench --no-run"),
    Task("machines plain"),
];

const BENCH: &[Step] = &[
    Build("bench --no-run"),
    // One short round of each benchmark, without optimization.
    CargoTest("--bench=*"),
    Task("bench --no-fail-fast"),
    Task("bench --bench end_to_end -- --swarm --wire gso"),
];

/// What takes too long for a tier, or depends on more than the repository.
pub const EXPLORE: &[Tier] = &[
    tier("advisories", &[Task("advisories")]),
    tier("chaos", &[Tests(CLUSTER_CHAOS)]),
    tier("swarm-chaos", &[Tests(SWARM_CHAOS)]),
    tier("migrations", &[Tests(MIGRATIONS)]),
    tier("policies", &[Tests(POLICIES)]),
    tier("reference", &[Tests(OPERATIONS)]),
    // Only the manual's table needs the range of three runs.
    tier(
        "losses",
        &[Tests(search(&[LOSSES], &[("OVERLAY_DP_RUNS", "1")]))],
    ),
    tier("fuzz", &[Task("fuzz")]),
    tier("image", &[Build("build-image"), Tests(IMAGE)]),
    tier("minimal-kernel", &[Task("kernels minimal")]),
    tier("machines-small-buffers", &[Task("machines small-buffers")]),
    tier("machines-upgrade", &[Task("upgrade")]),
    tier("machines-swarm", &[Task("swarm")]),
    tier("machines-install", &[Task("swarm --install")]),
    tier("arm64", &[Task("arm64")]),
    tier("dist", &[Task("dist")]),
];

const TEN_MINUTES: &[(&str, &str)] = &[
    ("OVERLAY_DP_CHAOS_SECONDS", "600"),
    ("OVERLAY_DP_CHAOS_SEED", "{seed}"),
];

const CLUSTER_CHAOS: Labs = Labs {
    needs: &[Need::Previous],
    ..search(&[CHAOS, "chaos::"], TEN_MINUTES)
};

const SWARM_CHAOS: Labs = search(
    &[
        "docker::swarm::chaos::services_answer_and_policies_hold_through_redeployments",
        "docker::swarm::chaos::installed::the_installation_survives_what_swarm_survives",
    ],
    TEN_MINUTES,
);

const MIGRATIONS: Labs = search(
    &[STACKS],
    &[
        ("OVERLAY_DP_FIRST_SEED", "{seed}"),
        ("OVERLAY_DP_SEEDS", "100"),
        ("OVERLAY_DP_NODES", "3"),
    ],
);

const POLICIES: Labs = search(
    &["docker::swarm::reachability::"],
    &[
        ("OVERLAY_DP_FIRST_SEED", "{seed}"),
        ("OVERLAY_DP_SEEDS", "100"),
    ],
);

const OPERATIONS: Labs = search(
    &[REFERENCE],
    &[
        ("OVERLAY_DP_FIRST_SEED", "{seed}"),
        ("OVERLAY_DP_SEEDS", "24"),
        ("OVERLAY_DP_OPERATIONS", "42"),
    ],
);

const IMAGE: Labs = search(
    &[QUICK_START],
    &[("OVERLAY_DP_IMAGE", "{root}/target/image.tar")],
);

const fn tier(name: &'static str, steps: &'static [Step]) -> Tier {
    Tier { name, steps }
}

const fn large(tests: &'static [&'static str]) -> Labs {
    Labs {
        size: Size::Large,
        ..Labs::small(tests)
    }
}

const fn whole(tests: &'static [&'static str]) -> Labs {
    Labs {
        size: Size::Whole,
        ..Labs::small(tests)
    }
}

/// A hundred migrations, or all events beside Docker's driver, can take more than an hour on a busy machine.
const fn search(
    tests: &'static [&'static str],
    settings: &'static [(&'static str, &'static str)],
) -> Labs {
    Labs {
        timeout: Some(Duration::from_hours(3)),
        settings,
        ..whole(tests)
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use clap::Parser as _;

    use super::*;
    use crate::process::root;

    #[test]
    fn the_tiers_exist_in_the_manual_and_as_tasks() {
        let manual = fs::read_to_string(root().join("overlay-dp/docs/testing.md")).unwrap();
        for Tier { name, steps } in TIERS.iter().chain(EXPLORE) {
            assert!(manual.contains(&format!("`{name}`")), "{name}");
            for step in *steps {
                if let Task(arguments) | Build(arguments) = step {
                    let words = ["xtask"].into_iter().chain(arguments.split(' '));
                    assert!(crate::Task::try_parse_from(words).is_ok(), "{name}");
                }
            }
        }
    }

    #[test]
    fn the_tiers_have_no_new_seeds() {
        for Tier { name, steps } in TIERS {
            assert!(!format!("{steps:?}").contains("{seed}"), "{name}");
        }
    }

    #[test]
    fn the_workflows_run_all_tiers_that_their_runners_can() {
        let workflow = fs::read_to_string(root().join(".github/workflows/schedule.yml")).unwrap();
        let lists = workflow
            .split("tier: [")
            .skip(1)
            .filter_map(|rest| rest.split(']').next());
        let mut found: Vec<&str> = lists
            .flat_map(|list| list.split([',', ' ', '\n']))
            .filter(|name| !name.is_empty())
            .chain(["kubernetes"])
            .collect();
        let mut all = Vec::from_iter(TIERS.iter().chain(EXPLORE).map(|tier| tier.name));
        found.sort_unstable();
        all.sort_unstable();
        assert_eq!(found, all);
    }
}
