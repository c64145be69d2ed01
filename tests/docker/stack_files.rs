//! `stack check` says the same about several generated files as about the one that Docker merges from them.

use std::fs;
use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use overlay_lab::Debian;
use rand::SeedableRng as _;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;
use serde_json::{Value, json};

use crate::BIN;

const SEEDS: u64 = 40;

#[test]
fn files_are_merged_as_by_docker_stack() -> Result<()> {
    compare(false)
}

#[test]
fn files_are_merged_as_by_compose() -> Result<()> {
    compare(true)
}

fn compare(is_compose: bool) -> Result<()> {
    let (debian, dir) = (Debian::with_engines()?, tempfile::tempdir_in("/tmp")?);
    let check = |files: &str| {
        let mut command = Command::new(BIN);
        command
            .args([
                "--json",
                "stack",
                "check",
                "shop",
                "--docker-socket",
                "none",
            ])
            .args(files.split(' '));
        let output = command
            .args(is_compose.then_some("--compose"))
            .current_dir(dir.path())
            .output()?;
        let mut report: Value =
            serde_json::from_slice(&output.stdout).with_context(|| format!("{output:?}"))?;
        // The merged file no longer shows what was replaced.
        report["mistakes"]
            .as_array_mut()
            .context("no list")?
            .retain(|text| !text.to_string().contains("replaces its definition"));
        anyhow::Ok(report)
    };
    let merge = if is_compose {
        "compose -p shop -f 0 -f 1 -f 2 config"
    } else {
        "stack config -c 0 -c 1 -c 2"
    };
    let (enter, mut with_connections) = (debian.enter(), 0);
    for seed in 0..SEEDS {
        let mut rng = StdRng::seed_from_u64(seed);
        let files = [true, false, false].map(|is_first| generate(&mut rng, is_first, is_compose));
        for (index, file) in files.iter().enumerate() {
            fs::write(dir.path().join(index.to_string()), file.to_string())?;
        }
        let script = format!("cd {} && docker {merge} > merged", dir.path().display());
        let merged = Command::new(&enter[0])
            .args(&enter[1..])
            .args(["sh", "-c", &script])
            .output()?;
        ensure!(merged.status.success(), "seed {seed}: {merged:?}");
        let (ours, dockers) = (check("-c 0 -c 1 -c 2")?, check("-c merged")?);
        ensure!(
            ours == dockers,
            "seed {seed}: {}\n{ours}\n{dockers}",
            json!(files)
        );
        with_connections += u64::from(ours["connections"] != json!([]));
    }
    ensure!(
        with_connections > SEEDS / 3,
        "only {with_connections} stacks have no mistake"
    );
    Ok(())
}

/// The first file defines everything. Each part of a later one is absent, empty, or different.
fn generate(rng: &mut StdRng, is_first: bool, is_compose: bool) -> Value {
    let mut pick = |object: &mut Value, key: &str, choices: &[Value]| {
        let absent = std::iter::repeat_n(None, if is_first { 0 } else { choices.len() });
        if let Some(Some(value)) =
            Vec::from_iter(choices.iter().map(Some).chain(absent)).choose(rng)
        {
            object[key] = (*value).clone();
        }
    };
    let mut file = json!({"version": "3.9", "services": {}, "networks": {}});
    for name in ["api", "db", "web"] {
        let mut service = json!({"image": "none"});
        pick(
            &mut service,
            "networks",
            &[
                json!(["front"]),
                json!(["front", "back"]),
                json!({"front": null, "back": {}}),
            ],
        );
        pick(
            &mut service,
            "ports",
            &[
                json!([]),
                json!(["8080:80"]),
                json!(["8080:81/udp", "82"]),
                json!(["8079-8081:90-92"]),
                json!([{"target": 83, "published": 8081, "mode": "host"}]),
                json!([84]),
            ],
        );
        pick(
            &mut service,
            "labels",
            &[
                json!({}),
                json!({"overlay-dp.policy.in": "--from service:web --port 80/tcp"}),
                json!(["overlay-dp.policy.in=--from outside --port 80-91/tcp"]),
                json!(["overlay-dp.policy.out=--egress --to 10.9.0.0/16"]),
            ],
        );
        if !is_compose {
            pick(
                &mut service,
                "deploy",
                &[
                    json!({"replicas": 2}),
                    json!({"labels": {"overlay-dp.policy.api": "--from service:api"}}),
                ],
            );
        }
        pick(&mut file["services"], name, &[service]);
    }
    for (name, subnet) in [("front", "10.8.0.0/24"), ("back", "10.9.0.0/24")] {
        let mut network = if is_compose {
            json!({"driver": "overlay-dp", "ipam": {"driver": "overlay-dp"}})
        } else {
            json!({"driver": "overlay-dp:swarm", "ipam": {}})
        };
        pick(
            &mut network["ipam"],
            "config",
            &[json!([{"subnet": subnet}])],
        );
        pick(
            &mut network,
            "internal",
            &[json!(false), json!(name == "back")],
        );
        pick(
            &mut network,
            "driver_opts",
            &[
                json!({"encrypted": "true"}),
                json!({"overlay-dp.policy-default": "deny"}),
            ],
        );
        let choices = [
            network.clone(),
            network,
            Value::Null,
            json!({"attachable": true}),
        ];
        pick(
            &mut file["networks"],
            name,
            &choices[..if is_first { 1 } else { 4 }],
        );
    }
    file
}
