//! `stack check` substitutes generated variables as `docker stack config` does, and refuses the same ones.

use std::fs;
use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use overlay_lab::Debian;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;
use rand::{RngExt as _, SeedableRng as _};
use serde_json::{Value, json};

use crate::BIN;

const SEEDS: u64 = 200;
const ENVIRONMENT: [(&str, &str); 4] = [
    ("FIRST", "5432"),
    ("LAST", "5439"),
    ("EMPTY", ""),
    ("_nested1", "${LAST}"),
];
const NAMES: [&str; 8] = [
    "FIRST", "FIRST", "LAST", "EMPTY", "UNSET", "_nested1", "1", "\u{212a}",
];
const OPERATORS: [&str; 8] = ["-", "-", ":-", ":-", "?", ":?", ":+", ":"];
const TEXTS: [&str; 12] = [
    "a", "7", " ", "-", ":-", "?", "{", "}", "$", "$$", "é", "\n",
];

#[test]
fn variables_are_substituted_as_by_docker_stack() -> Result<()> {
    let (debian, dir) = (Debian::with_engines()?, tempfile::tempdir_in("/tmp")?);
    let (enter, path) = (debian.enter(), dir.path().join("stack.yml"));
    // The report has the substituted value, as the name of a network that the file doesn't define.
    let mistakes = || {
        let output = Command::new(BIN)
            .args("--json stack check shop --docker-socket none -c".split(' '))
            .arg(&path)
            .envs(ENVIRONMENT)
            .output()?;
        let report = serde_json::from_slice::<Value>(&output.stdout).ok();
        anyhow::Ok(report.map(|report| report["mistakes"].to_string()))
    };
    let generated = (0..SEEDS).map(|seed| generate(&mut StdRng::seed_from_u64(seed), 2));
    let known = [
        "--port $FIRST-$LAST --from outside",
        "${UNSET:-${LAST}}",
        "${FIRST?a-b}",
    ];
    let mut accepted = 0;
    for value in known.map(String::from).into_iter().chain(generated) {
        let service = json!({"image": "none", "networks": [format!("net.{value}")]});
        fs::write(
            &path,
            json!({"version": "3.9", "services": {"db": service}}).to_string(),
        )?;
        let ours = mistakes()?;
        let config = Command::new(&enter[0])
            .args(&enter[1..])
            .arg("env")
            .args(ENVIRONMENT.map(|(name, value)| format!("{name}={value}")))
            .args(["docker", "stack", "config", "-c"])
            .arg(&path)
            .output()?;
        ensure!(
            ours.is_some() == config.status.success(),
            "{value:?}: {ours:?}\n{config:?}"
        );
        let Some(ours) = ours else { continue };
        // Docker prints the name as a key, in which nothing is substituted again.
        fs::write(&path, &config.stdout)?;
        let dockers = mistakes()?.with_context(|| format!("{value:?}: {config:?}"))?;
        ensure!(
            ours == dockers && ours.contains("net."),
            "{value:?}\n{ours}\n{dockers}"
        );
        accepted += 1;
    }
    ensure!(
        (SEEDS / 2..SEEDS * 9 / 10).contains(&accepted),
        "Docker accepts {accepted} values"
    );
    Ok(())
}

/// A value whose variables are nested up to `depth` levels.
fn generate(rng: &mut StdRng, depth: usize) -> String {
    let parts = (0..rng.random_range(1..=3)).map(|_| {
        if depth == 0 || rng.random_bool(0.3) {
            return (*TEXTS.choose(rng).unwrap()).to_owned();
        }
        let mut expression = (*NAMES.choose(rng).unwrap()).to_owned();
        if rng.random_bool(0.6) {
            expression += OPERATORS.choose(rng).unwrap();
            expression += &generate(rng, depth - 1);
        }
        if rng.random_bool(0.6) {
            format!("${{{expression}}}")
        } else {
            format!("${expression}")
        }
    });
    parts.collect()
}
