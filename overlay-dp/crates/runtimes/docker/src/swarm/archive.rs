//! The archive from which Docker creates the managed plugin. It has a copy of the running program
//! and of its libraries, so no registry is needed.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::Read;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context as _, Result};
use serde_json::{Value, json};
use tar::{Builder, Header};

use crate::relay::PROGRAM;

/// The running program, even if an upgrade has replaced its file.
const OWN_PROGRAM: &str = "/proc/self/exe";

/// Builds the archive for a plugin with this configuration. Blocks the thread.
pub fn build(mut config: Value) -> Result<Vec<u8>> {
    let libraries = libraries()?;
    let dirs: BTreeSet<&Path> = libraries.iter().filter_map(|it| it.parent()).collect();
    let search_path = std::env::join_paths(dirs)?;
    config["Env"] = json!([{"Name": "LD_LIBRARY_PATH", "Value": search_path.to_string_lossy()}]);
    let (mut archive, config) = (Builder::new(Vec::new()), config.to_string());
    let len = config.len() as u64;
    append(&mut archive, "config.json".as_ref(), len, config.as_bytes())?;
    let program = (Path::new(OWN_PROGRAM), Path::new(PROGRAM));
    for (from, to) in libraries.iter().map(|it| (&**it, &**it)).chain([program]) {
        let file = File::open(from).with_context(|| format!("can't read {}", from.display()))?;
        let to = Path::new("rootfs").join(to.strip_prefix("/")?);
        append(&mut archive, &to, file.metadata()?.len(), file)?;
    }
    Ok(archive.into_inner()?)
}

fn append(archive: &mut Builder<Vec<u8>>, path: &Path, len: u64, data: impl Read) -> Result<()> {
    let mut header = Header::new_gnu();
    header.set_size(len);
    header.set_mode(0o755);
    Ok(archive.append_data(&mut header, path, data)?)
}

/// The dynamic loader and the libraries, by the paths under which it looks for them. This asks the
/// loader as `ldd` does. A static program has none, and prints its version instead.
fn libraries() -> Result<Vec<PathBuf>> {
    let listed = Command::new(OWN_PROGRAM)
        .arg("--version")
        .env("LD_TRACE_LOADED_OBJECTS", "1")
        .stdin(Stdio::null())
        .output();
    let listed = listed.context("can't list this program's libraries")?;
    let listed = String::from_utf8_lossy(&listed.stdout);
    let paths = listed.split_whitespace().filter(|it| it.starts_with('/'));
    let paths: BTreeSet<PathBuf> = paths.map(PathBuf::from).collect();
    Ok(paths.into_iter().collect())
}
