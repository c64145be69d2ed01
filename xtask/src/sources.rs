//! Hashes of source directories, by which generated files in the repository are known to be current.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use sha2::{Digest as _, Sha256};

/// Hashes the names, lengths and contents of all files in a directory, except for object files.
///
/// # Errors
/// Returns an error if one can't be read.
pub fn hash(dir: &Path) -> Result<[u8; 32]> {
    let mut files = Vec::new();
    list(dir, &mut files)?;
    files.sort();
    let mut hash = Sha256::new();
    for file in files {
        let name = file.strip_prefix(dir)?;
        if name.extension().is_some_and(|extension| extension == "o") {
            continue;
        }
        let content = fs::read(&file)?;
        hash.update(format!("{}\0{}\0", name.display(), content.len()));
        hash.update(content);
    }
    Ok(hash.finalize().into())
}

fn list(dir: &Path, files: &mut Vec<PathBuf>) -> Result<()> {
    for entry in fs::read_dir(dir).with_context(|| format!("can't list {}", dir.display()))? {
        let path = entry?.path();
        if path.ends_with("target") {
            // Build results of somebody who has run cargo there.
        } else if path.is_dir() {
            list(&path, files)?;
        } else {
            files.push(path);
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_change_of_a_source_shows() {
        let dir = std::env::temp_dir().join(format!("overlay-dp-sources-{}", std::process::id()));
        fs::create_dir_all(dir.join("src")).unwrap();
        let mut seen = Vec::new();
        for (name, content) in [
            ("a", "1"),
            ("src/b", "2"),
            ("a", "12"),
            ("src/b", ""),
            ("c", ""),
        ] {
            fs::write(dir.join(name), content).unwrap();
            let now = hash(&dir).unwrap();
            assert!(!seen.contains(&now), "{name}");
            seen.push(now);
        }
        fs::write(dir.join("any.o"), "whatever").unwrap();
        assert_eq!(hash(&dir).unwrap(), seen[4]);
        fs::remove_dir_all(dir).unwrap();
    }
}
