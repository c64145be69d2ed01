//! `tiers`: runs everything that a release must pass, and records what has passed for this commit.

use std::fs;
use std::io::{self, Write as _};
use std::path::Path;
use std::time::Instant;

use anyhow::{Context as _, Result, ensure};
use clap::Args;
use clap::builder::PossibleValuesParser;

use crate::previous::Release;
use crate::process::{find_program, git, in_workspace, output, root, step, timed};
use crate::{ebpf, packages, release, test};
use Action::{Call, Task, UpgradeFrom};

/// Which tiers to run.
#[derive(Args)]
pub struct Options {
    /// These tiers only [default: all]
    #[arg(value_parser = PossibleValuesParser::new(TIERS.map(|(name, _)| name)))]
    tiers: Vec<String>,
    /// Run nothing, and show which tiers have passed
    #[arg(long)]
    status: bool,
    /// Also run the tiers that have passed
    #[arg(long, conflicts_with = "status")]
    again: bool,
}

/// How a tier is run.
#[derive(Clone, Copy)]
enum Action {
    /// As `cargo xtask` with these arguments.
    Task(&'static str),
    /// As the upgrade tests, from an older release than the last one.
    UpgradeFrom(Release),
    /// By a function that returns whether it has passed.
    Call(fn() -> Result<bool>),
}

/// The test that counts what clients lose beside Docker's driver.
const LOSSES: &str = "docker::swarm::chaos::installed::losses::beside";

/// The upgrade tests, and those that need a release with an older relay and without `--all-hosts`.
const FROM_SIXTH: &str =
    "(upgrade::|seeing::all_hosts::a_host_of|docker::swarm::install::released::)";

type Tier = (&'static str, Action);

const TIERS: [Tier; 30] = [
    ("basic", Task("test")),
    ("lint", Task("lint")),
    ("extended", Task("test --extended")),
    ("slow", Task("test --slow")),
    (
        "advisories",
        Call(|| release::check_dependencies(&["advisories"]).map(|()| true)),
    ),
    (
        "ebpf",
        Call(|| ebpf::lint().and_then(|()| ebpf::reproduce()).map(|()| true)),
    ),
    ("bench", Task("bench")),
    ("image", Call(image)),
    (
        "install",
        Call(|| test::on_demand("docker::swarm::install::", Some(Release::default()), &[])),
    ),
    ("tutorial", Call(tutorial)),
    ("from-0.1.0", UpgradeFrom(Release::First)),
    ("from-0.2.0", UpgradeFrom(Release::Second)),
    ("from-0.3.0", UpgradeFrom(Release::Third)),
    ("from-0.4.0", UpgradeFrom(Release::Fourth)),
    ("from-0.5.0", UpgradeFrom(Release::Fifth)),
    ("from-0.6.0", UpgradeFrom(Release::Sixth)),
    ("chaos", Call(|| chaos("chaos::", Some(Release::default())))),
    (
        "swarm-chaos",
        Call(|| chaos("docker::swarm::chaos::(installed::)?[a-z_]+$", None)),
    ),
    ("migrations", Call(migrations)),
    ("reference", Call(reference)),
    ("losses", Call(losses)),
    ("fuzz", Task("fuzz")),
    ("kubernetes", Call(kubernetes)),
    ("minimal-kernel", Task("kernels minimal")),
    ("machines", Task("machines")),
    ("machines-upgrade", Task("upgrade")),
    ("machines-swarm", Task("swarm")),
    ("machines-install", Task("swarm --install")),
    ("arm64", Task("arm64")),
    ("dist", Task("dist")),
];

/// Runs the chosen tiers that have not passed yet. Returns whether all chosen ones have passed.
///
/// # Errors
/// Returns an error if the working tree differs from its commit.
pub fn resume(options: &Options) -> Result<bool> {
    let commit = clean_commit()?;
    let records = root().join("target/tiers").join(&commit);
    let mut tiers = TIERS.to_vec();
    tiers.retain(|(name, _)| {
        options.tiers.is_empty() || options.tiers.iter().any(|chosen| chosen == name)
    });
    if !options.status {
        run_tiers(&tiers, &records, options.again, || {
            ensure!(
                clean_commit()? == commit,
                "the commit has changed meanwhile: run the command again"
            );
            Ok(())
        })?;
    }
    step(format!("the tiers of commit {commit}:"));
    for (name, _) in &tiers {
        // Unlike `println!`, this doesn't panic if the reader has gone.
        writeln!(io::stdout(), "    {name:<18} {}", record(&records, name))?;
    }
    Ok(tiers.iter().all(|(name, _)| has_passed(&records, name)))
}

/// Goes on after a failed tier. A result is only recorded if `check_sources` succeeds after it.
fn run_tiers(
    tiers: &[Tier],
    records: &Path,
    again: bool,
    check_sources: impl Fn() -> Result<()>,
) -> Result<()> {
    fs::create_dir_all(records)?;
    for (name, action) in tiers {
        if !again && has_passed(records, name) {
            continue;
        }
        fs::write(records.join(name), "not finished")?;
        let started = Instant::now();
        let verdict = match timed(&format!("tier {name}"), || action.run()) {
            Ok(true) => "passed",
            Ok(false) => "FAILED",
            Err(error) => {
                eprintln!("error: {error:#}");
                "FAILED"
            }
        };
        check_sources()?;
        fs::write(
            records.join(name),
            format!("{verdict} in {} s", started.elapsed().as_secs()),
        )?;
    }
    Ok(())
}

fn record(records: &Path, tier: &str) -> String {
    fs::read_to_string(records.join(tier)).unwrap_or_else(|_| "not run".into())
}

fn has_passed(records: &Path, tier: &str) -> bool {
    record(records, tier).starts_with("passed")
}

fn clean_commit() -> Result<String> {
    let changes = output(&mut git(&["status", "--porcelain"]))
        .context("tiers are recorded by commit: run this in a git clone")?;
    ensure!(
        changes.is_empty(),
        "tiers are recorded by commit: commit or stash the changes that 'git status' shows"
    );
    let commit = output(&mut git(&["rev-parse", "HEAD"])).context("there is no commit")?;
    Ok(commit.trim().to_owned())
}

impl Action {
    fn run(self) -> Result<bool> {
        match self {
            Task(arguments) => {
                // This path works even if cargo has replaced the file.
                let mut xtask = in_workspace("/proc/self/exe");
                Ok(xtask
                    .args(arguments.split(' '))
                    .env("CI", "true")
                    .status()?
                    .success())
            }
            UpgradeFrom(Release::Sixth) => test::on_demand(FROM_SIXTH, Some(Release::Sixth), &[]),
            UpgradeFrom(release) => test::on_demand("upgrade::", Some(release), &[]),
            Call(function) => function(),
        }
    }
}

/// Builds the image from the sources, and runs README's stack with it.
fn image() -> Result<bool> {
    let archive = root().join("target/image.tar");
    release::image::from_sources(&archive)?;
    let env = [("OVERLAY_DP_IMAGE", archive.display().to_string())];
    test::on_demand("docker::swarm::quick_start::", None, &env)
}

fn tutorial() -> Result<bool> {
    find_program("traefik").context("the tutorial needs traefik: install it from conda-forge")?;
    packages::ensure(&[&packages::TUTORIAL])?;
    test::on_demand("docker::swarm::production::", None, &[])
}

/// Runs ten minutes of chaos.
fn chaos(tests: &str, release: Option<Release>) -> Result<bool> {
    let seed = commit_seed()?;
    step(format!("OVERLAY_DP_CHAOS_SEED={seed}"));
    let env = [
        ("OVERLAY_DP_CHAOS_SECONDS", "600".into()),
        ("OVERLAY_DP_CHAOS_SEED", seed.to_string()),
    ];
    test::on_demand(tests, release, &env)
}

/// Moves 100 generated stacks to our driver and back, on three nodes.
fn migrations() -> Result<bool> {
    let env = [
        ("OVERLAY_DP_FIRST_SEED", commit_seed()?.to_string()),
        ("OVERLAY_DP_SEEDS", "100".into()),
        ("OVERLAY_DP_NODES", "3".into()),
    ];
    test::on_demand("docker::swarm::generated::", None, &env)
}

/// Compares names and ports with those of Docker's driver, over at least 1,000 operations.
fn reference() -> Result<bool> {
    let env = [
        ("OVERLAY_DP_FIRST_SEED", commit_seed()?.to_string()),
        ("OVERLAY_DP_SEEDS", "24".into()),
        ("OVERLAY_DP_OPERATIONS", "42".into()),
    ];
    test::on_demand("docker::swarm::reference::", None, &env)
}

/// Measures each event once. Only the manual's table needs the range of three runs.
fn losses() -> Result<bool> {
    test::on_demand(LOSSES, None, &[("OVERLAY_DP_RUNS", "1".into())])
}

/// Each commit has its own seed, so a failure can be repeated.
fn commit_seed() -> Result<u32> {
    Ok(u32::from_str_radix(&clean_commit()?[..6], 16)?)
}

fn kubernetes() -> Result<bool> {
    Ok(Task("kubernetes --upgrade").run()? & Task("kubernetes encrypted removal").run()?)
}

#[cfg(test)]
mod tests {
    use anyhow::bail;
    use clap::{Parser as _, ValueEnum as _};

    use super::*;

    const PASSES: Action = Call(|| Ok(true));
    const FAILS: Action = Call(|| Ok(false));

    #[test]
    fn only_tiers_that_have_not_passed_run_again() {
        let records = tempfile::tempdir().unwrap();
        let run = |[a, b]: [Action; 2], again| {
            run_tiers(&[("a", a), ("b", b)], records.path(), again, || Ok(())).unwrap();
            ["a", "b"].map(|tier| has_passed(records.path(), tier))
        };
        assert_eq!(
            run([Call(|| bail!("no tool")), PASSES], false),
            [false, true]
        );
        assert_eq!(run([PASSES, FAILS], false), [true, true]);
        assert_eq!(run([PASSES, FAILS], true), [true, false]);
    }

    #[test]
    fn a_result_for_other_sources_does_not_count() {
        let records = tempfile::tempdir().unwrap();
        let result = run_tiers(&[("a", PASSES)], records.path(), false, || bail!("changed"));
        assert!(result.is_err() && !has_passed(records.path(), "a"));
    }

    #[test]
    fn each_release_is_upgraded_from() {
        let older = TIERS
            .iter()
            .filter(|(_, action)| matches!(action, UpgradeFrom(_)));
        assert_eq!(older.count(), Release::value_variants().len() - 1);
    }

    #[test]
    fn the_tiers_exist_in_the_manual_and_as_tasks() {
        let manual = fs::read_to_string(root().join("overlay-dp/docs/testing.md")).unwrap();
        for (name, action) in TIERS {
            assert!(manual.contains(&format!("`{name}`")), "{name}");
            if let Task(arguments) = action {
                let parsed =
                    crate::Task::try_parse_from(["xtask"].into_iter().chain(arguments.split(' ')));
                assert!(parsed.is_ok(), "{name}");
            }
        }
    }

    #[test]
    fn the_workflows_run_all_tiers_that_their_runners_can() {
        let workflows = ["check", "schedule"].map(|name| {
            fs::read_to_string(root().join(format!(".github/workflows/{name}.yml"))).unwrap()
        });
        let lists = workflows
            .iter()
            .filter_map(|text| text.split_once("tier: [")?.1.split(']').next());
        let mut found: Vec<&str> = lists
            .flat_map(|list| list.split(','))
            .map(str::trim)
            .chain(["kubernetes"])
            .collect();
        let mut all = TIERS.map(|(name, _)| name);
        found.sort_unstable();
        all.sort_unstable();
        assert_eq!(found, all);
    }
}
