//! Which glibc a binary needs. Releases must run on the oldest one that the RPM and install.md name.

use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, ensure};

use crate::process::output;

/// That of RHEL 9. Ubuntu 22.04 and Debian 12 have later ones.
const OLDEST: [u32; 2] = [2, 34];
/// Later versions add symbols that the program would use, such as `__isoc23_strtol` and `pidfd_spawnp`.
const NEWEST_BUILDER: [u32; 2] = [2, 37];

/// The major and minor version that a binary of any architecture needs.
///
/// # Errors
/// Returns an error if it isn't linked with glibc.
pub fn needed(binary: &Path) -> Result<[u32; 2]> {
    let mut readelf = Command::new("readelf");
    let versions = output(readelf.env("LC_ALL", "C").arg("--version-info").arg(binary));
    let needed = versions.as_deref().and_then(newest);
    needed.with_context(|| format!("{} needs no glibc", binary.display()))
}

/// Checks that this machine can build a release.
///
/// # Errors
/// Returns an error if its glibc is too new.
pub fn check_builder() -> Result<()> {
    let shown = output(Command::new("getconf").arg("GNU_LIBC_VERSION")).unwrap_or_default();
    let version = shown.split_whitespace().find_map(parse);
    let [major, minor] =
        version.context("this machine has no glibc: build releases on Debian 12")?;
    ensure!(
        [major, minor] <= NEWEST_BUILDER,
        "a release must run with glibc {}.{}, but this machine links with {major}.{minor}: \
         build it on Debian 12, or use 'cargo xtask deb'",
        OLDEST[0],
        OLDEST[1]
    );
    Ok(())
}

/// Checks the binary of a release.
///
/// # Errors
/// Returns an error if it needs too new a version.
pub fn check(binary: &Path) -> Result<()> {
    let [major, minor] = needed(binary)?;
    ensure!(
        [major, minor] <= OLDEST,
        "the binary needs glibc {major}.{minor}, but must run with {}.{}: see 'objdump -T'",
        OLDEST[0],
        OLDEST[1]
    );
    Ok(())
}

fn parse(version: &str) -> Option<[u32; 2]> {
    let mut numbers = version.split('.');
    Some([numbers.next()?.parse().ok()?, numbers.next()?.parse().ok()?])
}

fn newest(versions: &str) -> Option<[u32; 2]> {
    versions
        .split_whitespace()
        .filter_map(|word| parse(word.strip_prefix("GLIBC_")?))
        .max()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::process::root;

    #[test]
    fn versions_are_compared_as_numbers() {
        let listed = "Name: GCC_4.2.0 Name: GLIBC_2.9 Name: GLIBC_2.38 Name: GLIBC_2.3.4";
        assert_eq!(newest(listed), Some([2, 38]));
    }

    #[test]
    fn packages_and_manual_name_the_version() {
        let version = format!("{}.{}", OLDEST[0], OLDEST[1]);
        for (file, before) in [
            ("Cargo.toml", "glibc = \">= "),
            ("docs/install.md", "glibc "),
        ] {
            let text = std::fs::read_to_string(root().join("overlay-dp").join(file)).unwrap();
            assert!(text.contains(&format!("{before}{version}")), "{file}");
        }
    }
}
