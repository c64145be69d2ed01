//! `bench`: `cargo bench`, with root for the benchmarks but not for their build.

use anyhow::{Result, ensure};
use serde_json::json;

use crate::process::{cargo, target_dir};
use crate::{ebpf, engines, packages, sudo};

/// Keeps criterion from asking cargo for its directory, which root may not find.
const RESULTS_VARIABLE: &str = "CRITERION_HOME";

/// Runs `cargo bench` with these arguments. Returns whether it has succeeded.
///
/// # Errors
/// Fails without root or sudo.
pub fn run(arguments: &[String]) -> Result<bool> {
    ensure!(
        sudo::is_available(),
        "most benchmarks need root or sudo: 'cargo bench' runs the others"
    );
    ebpf::build()?;
    packages::ensure(&[&packages::LAB, &packages::BENCHMARKS])?;
    let (mut bench, runner) = (cargo(), sudo::prefix([RESULTS_VARIABLE, engines::VARIABLE]));
    if arguments.iter().any(|argument| argument == "--swarm") {
        packages::ensure(&[&packages::BASIC_TESTS, &[packages::REGISTRY]])?;
        bench.env(engines::VARIABLE, engines::build()?);
    }
    bench
        .arg("bench")
        .env(RESULTS_VARIABLE, target_dir().join("criterion"));
    if !runner.is_empty() {
        bench.arg(format!(
            "--config=target.'cfg(unix)'.runner={}",
            json!(runner)
        ));
    }
    Ok(bench.args(arguments).status()?.success())
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use crate::process::{cargo, output};

    #[test]
    fn the_benchmarks_package_shares_the_workspaces_build() {
        let features = |selection: &str| {
            let tree = output(cargo().args([
                "tree",
                "--offline",
                selection,
                "--prefix=none",
                "--format={p} {f}",
            ]));
            BTreeSet::from_iter(tree.unwrap().lines().map(|line| line.replace(" (*)", "")))
        };
        let differing = &features("--package=overlay-dp") - &features("--workspace");
        assert!(
            differing.is_empty(),
            "add the workspace's features to overlay-dp's dev-dependencies: {differing:#?}"
        );
    }
}
