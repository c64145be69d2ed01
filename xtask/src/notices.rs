//! `notices`: the licenses of the code that the program links. The file is committed, so that building a package or
//! the image needs no further tool.

use std::fs;
use std::process::Stdio;

use anyhow::{Context as _, Result};

use crate::cargo_tools::CARGO_ABOUT;
use crate::process::{cargo, in_workspace, output, root, run, step};

const FILE: &str = "overlay-dp/dist/THIRD-PARTY-NOTICES";
/// Each part's title and manifest.
const PARTS: [(&str, &str); 2] = [
    ("The program overlay-dp", "overlay-dp/Cargo.toml"),
    ("Its eBPF programs", "overlay-ebpf/Cargo.toml"),
];

/// Writes the file.
///
/// # Errors
/// Fails if a dependency has a license that `about.toml` doesn't accept.
pub fn write() -> Result<()> {
    let about = CARGO_ABOUT.ensure()?;
    let mut text =
        "overlay-dp contains the following code, and Rust's standard library under Apache-2.0.\n"
            .to_owned();
    for (title, manifest) in PARTS {
        let manifest = ["--locked", "--manifest-path", manifest];
        run(cargo().arg("fetch").args(manifest))?;
        let mut generate = in_workspace(&about);
        generate
            .args([
                "generate",
                "--offline",
                "--fail",
                "--config=overlay-dp/dist/notices/about.toml",
            ])
            .args(manifest);
        let part = output(
            generate
                .arg("overlay-dp/dist/notices/about.hbs")
                .stderr(Stdio::inherit()),
        );
        text += &format!("\n# {title}\n{}", part.context("cargo-about has failed")?);
    }
    fs::write(root().join(FILE), text.replace('\r', ""))?;
    step(format!("wrote {FILE}"));
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_notices_are_of_the_locked_versions_and_cover_the_programs_dependencies() {
        let read = |path| fs::read_to_string(root().join(path)).unwrap();
        let (notices, locks) = (
            read(FILE),
            read("Cargo.lock") + &read("overlay-ebpf/Cargo.lock"),
        );
        let listed = Vec::from_iter(
            notices
                .lines()
                .filter_map(|line| line.strip_prefix("  crate ")?.split_once(' ')),
        );
        for (name, version) in &listed {
            assert!(
                locks.contains(&format!("name = \"{name}\"\nversion = \"{version}\"")),
                "{name} has changed: run 'cargo xtask notices'"
            );
        }
        let workspace = read("Cargo.toml");
        let members = workspace
            .lines()
            .filter_map(|line| line.strip_circumfix("    \"", "\","));
        let crates = Vec::from_iter(
            members.filter(|dir| dir.starts_with("overlay-dp/crates/") && !dir.ends_with("/fuzz")),
        );
        assert!(!crates.is_empty());
        for dir in crates {
            let manifest = fs::read_to_string(root().join(dir).join("Cargo.toml")).unwrap();
            let lines = manifest
                .lines()
                .skip_while(|line| *line != "[dependencies]")
                .skip(1)
                .take_while(|line| !line.starts_with('['));
            let names = lines
                .filter(|line| !line.contains("optional"))
                .filter_map(|line| line.split(['.', ' ', '#']).next());
            for name in names.filter(|name| !name.is_empty() && !name.starts_with("overlay-")) {
                assert!(
                    listed.iter().any(|(other, _)| *other == name),
                    "{name} is missing: run 'cargo xtask notices'"
                );
            }
        }
    }
}
