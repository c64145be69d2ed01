//! The tiers of the gate and of `explore`, and which of them run side by side.

use super::inputs::Area::{self, Benchmarks, EndToEnd, Kubernetes, Machines, NoLab};
use super::step::Step::{self, Build, Task, Tests};
use super::step::TestRun;
use crate::test::selection::Set;

/// A check with a result of its own.
#[derive(Clone, Copy)]
pub struct Tier {
    /// Its name on the command line.
    pub name: &'static str,
    /// The tier ends with the first step that fails.
    pub steps: &'static [Step],
    /// The files that it depends on, besides those that all tiers do.
    pub areas: &'static [Area],
}

/// Tiers that run one after the other.
pub type Lane = &'static [Tier];
/// Lanes that run side by side. Only the first one has the terminal, and may have a step with [`Tests`].
pub type Stage = &'static [Lane];

const EVERYTHING: &[Area] = &[NoLab, EndToEnd, Benchmarks, Kubernetes, Machines];

const TUTORIAL: &str = "docker::swarm::production::the_tutorial_works_as_printed";
const QUICK_START: &str = "docker::swarm::quick_start::";
const LOSSES: &str = "docker::swarm::chaos::installed::losses::beside_dockers_driver";
/// The rows of [`LOSSES`] in the gate.
const MAIN_EVENTS: &str = "rolling update|closes its listener|Docker stops, worker|down for 3 s, worker|\
                           agent is killed, and a task ends, worker|power cut, leader";

/// What a release must pass. All seeds are the tests' own fixed ones.
pub const GATE: &[Stage] = &[
    // These keep all CPUs busy.
    &[&[
        tier("lint", &[Task("lint")], EVERYTHING),
        tier("unit", &[Tests(shared(Set::Unit))], EVERYTHING),
        tier("basic", &[Tests(shared(Set::Basic))], &[EndToEnd]),
        tier("extended", &[Tests(shared(Set::Extended))], &[EndToEnd]),
        tier("examples", &[Task("test --examples")], &[EndToEnd]),
    ]],
    // These mostly wait, and leave CPU time to the builds.
    &[
        &[
            tier("slow", &[Tests(shared(Set::Slow))], &[EndToEnd]),
            tier("swarm", &[Tests(SWARM)], &[EndToEnd]),
        ],
        &[tier("kubernetes", &[Task(UPGRADE)], &[Kubernetes])],
        &[
            tier("optimized", &[Build("bench --no-run")], &[Benchmarks]),
            tier("ebpf", &[Build("build-ebpf --check")], &[]),
        ],
    ],
    // Emulated machines need a CPU each, and limits on times an idle machine.
    &[&[
        tier("kubernetes-rollout", &[Task(ROLLOUT)], &[Kubernetes]),
        tier("machines", &[Task("machines plain")], &[Machines]),
        tier("bench", &[Task("bench --no-fail-fast")], &[Benchmarks]),
        tier("bench-swarm", &[Task(BENCH_SWARM)], &[Benchmarks]),
    ]],
];

const BENCH_SWARM: &str = "bench --bench end_to_end -- --swarm --wire gso";
const UPGRADE: &str = "kubernetes --upgrade";
const ROLLOUT: &str = "kubernetes encrypted removal";

/// What users do with the image, on real swarms.
const SWARM: TestRun = TestRun {
    is_optimized: true,
    needs_traefik: true,
    env: &[("OVERLAY_DP_EVENTS", MAIN_EVENTS), ("OVERLAY_DP_RUNS", "1")],
    ..shared(Set::Named(&[QUICK_START, TUTORIAL, LOSSES]))
};

/// What takes too long for the gate, or depends on more than the repository.
pub const EXPLORE: &[Stage] = &[&[&[
    explored("advisories", &[Task("advisories")]),
    explored("chaos", &[Tests(alone(&["chaos::"], CHAOS))]),
    explored("swarm-chaos", &[Tests(alone(SWARM_CHAOS, CHAOS))]),
    explored("migrations", &[Tests(MIGRATIONS)]),
    explored("policies", &[Tests(POLICIES)]),
    explored("reference", &[Tests(REFERENCE)]),
    // Only the manual's table needs the range of three runs.
    explored(
        "losses",
        &[Tests(alone(&[LOSSES], &[("OVERLAY_DP_RUNS", "1")]))],
    ),
    explored("fuzz", &[Task("fuzz")]),
    explored("image", &[Task("build-image"), Tests(IMAGE)]),
    explored("minimal-kernel", &[Task("kernels minimal")]),
    explored("machines-small-buffers", &[Task("machines small-buffers")]),
    explored("machines-upgrade", &[Task("upgrade")]),
    explored("machines-swarm", &[Task("swarm")]),
    explored("machines-install", &[Task("swarm --install")]),
    explored("arm64", &[Task("arm64")]),
    explored("dist", &[Task("dist")]),
]]];

const CHAOS: &[(&str, &str)] = &[
    ("OVERLAY_DP_CHAOS_SECONDS", "600"),
    ("OVERLAY_DP_CHAOS_SEED", "{seed}"),
];

const SWARM_CHAOS: &[&str] = &[
    "docker::swarm::chaos::services_",
    "docker::swarm::chaos::installed::the_installation_",
];

const MIGRATIONS: TestRun = alone(
    &["docker::swarm::generated::"],
    &[
        ("OVERLAY_DP_FIRST_SEED", "{seed}"),
        ("OVERLAY_DP_SEEDS", "100"),
        ("OVERLAY_DP_NODES", "3"),
    ],
);

const POLICIES: TestRun = alone(
    &["docker::swarm::reachability::"],
    &[
        ("OVERLAY_DP_FIRST_SEED", "{seed}"),
        ("OVERLAY_DP_SEEDS", "100"),
    ],
);

const REFERENCE: TestRun = alone(
    &["docker::swarm::reference::names_"],
    &[
        ("OVERLAY_DP_FIRST_SEED", "{seed}"),
        ("OVERLAY_DP_SEEDS", "24"),
        ("OVERLAY_DP_OPERATIONS", "42"),
    ],
);

const IMAGE: TestRun = alone(
    &[QUICK_START],
    &[("OVERLAY_DP_IMAGE", "{root}/target/image.tar")],
);

const fn tier(name: &'static str, steps: &'static [Step], areas: &'static [Area]) -> Tier {
    Tier { name, steps, areas }
}

const fn explored(name: &'static str, steps: &'static [Step]) -> Tier {
    tier(name, steps, EVERYTHING)
}

/// Tests that share the machine.
const fn shared(set: Set) -> TestRun {
    TestRun {
        set,
        env: &[],
        is_serial: false,
        is_optimized: false,
        needs_traefik: false,
    }
}

/// Tests that get the whole machine.
const fn alone(
    tests: &'static [&'static str],
    env: &'static [(&'static str, &'static str)],
) -> TestRun {
    TestRun {
        env,
        is_serial: true,
        ..shared(Set::Named(tests))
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
        for Tier { name, steps, .. } in [GATE, EXPLORE].concat().concat().concat() {
            assert!(manual.contains(&format!("`{name}`")), "{name}");
            for step in steps {
                if let Task(arguments) | Build(arguments) = step {
                    let words = ["xtask"].into_iter().chain(arguments.split(' '));
                    assert!(crate::Task::try_parse_from(words).is_ok(), "{name}");
                }
            }
        }
    }

    #[test]
    fn only_the_first_lane_runs_tests() {
        for stage in [GATE, EXPLORE].concat() {
            for Tier { name, steps, .. } in stage[1..].concat() {
                assert!(!steps.iter().any(|step| matches!(step, Tests(_))), "{name}");
            }
        }
    }

    #[test]
    fn the_gate_has_no_new_seeds() {
        for Tier { name, steps, .. } in GATE.concat().concat() {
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
            .chain(["kubernetes", "kubernetes-rollout"])
            .collect();
        let tiers = [GATE, EXPLORE].concat().concat().concat();
        let mut all = Vec::from_iter(tiers.iter().map(|tier| tier.name));
        found.sort_unstable();
        all.sort_unstable();
        assert_eq!(found, all);
    }
}
