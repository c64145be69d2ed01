//! Keeps the binary running on the oldest glibc that the packages and install.md name.

use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, ensure};

use crate::process::output;

/// That of RHEL 9. Ubuntu 22.04 and Debian 12 have later ones.
const OLDEST: [u32; 2] = [2, 34];

/// Checks the symbol versions that a binary of any architecture needs.
///
/// # Errors
/// Returns an error if one is too new.
pub fn check(binary: &Path) -> Result<()> {
    let mut readelf = Command::new("readelf");
    let versions = output(readelf.env("LC_ALL", "C").arg("--version-info").arg(binary));
    let needed = versions.as_deref().and_then(newest);
    let [major, minor] = needed.with_context(|| format!("{} needs no glibc", binary.display()))?;
    ensure!(
        [major, minor] <= OLDEST,
        "the binary needs glibc {major}.{minor}, but must run with {}.{}: build it on Debian 12, and see 'objdump -T'",
        OLDEST[0],
        OLDEST[1]
    );
    Ok(())
}

fn newest(versions: &str) -> Option<[u32; 2]> {
    let parse = |word: &str| {
        let mut numbers = word.strip_prefix("GLIBC_")?.split('.');
        Some([numbers.next()?.parse().ok()?, numbers.next()?.parse().ok()?])
    };
    versions.split_whitespace().filter_map(parse).max()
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
            ("Cargo.toml", "libc6 (>= "),
            ("Cargo.toml", "glibc = \">= "),
            ("docs/install.md", "glibc "),
        ] {
            let text = std::fs::read_to_string(root().join("overlay-dp").join(file)).unwrap();
            assert!(text.contains(&format!("{before}{version}")), "{file}");
        }
    }
}
