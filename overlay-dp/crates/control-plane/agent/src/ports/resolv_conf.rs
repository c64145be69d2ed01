//! The resolv.conf of a named network namespace, which `ip netns exec` mounts over /etc/resolv.conf
//! for the programs that it runs there.
//!
//! The state file names it before it is created, and until it is removed. So the next agent finds
//! any file that a crash leaves behind.

use std::fs;
use std::io::{ErrorKind, Write as _};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail};
use overlay_api::NetnsSpec;
use overlay_core::model::{Network, is_same_name};

use crate::local::ContainerPort;

/// The beginning of every file that we write.
const OURS: &str = "# Written by overlay-dp for container ";

/// The search domains of a network's containers: the network's name, unless a real domain may have
/// it too, and then those in the host's `resolv_conf`.
pub fn search_domains(network: &str, resolv_conf: &Path) -> Vec<String> {
    let mut domains = overlay_dns::search_domains(resolv_conf);
    if overlay_dns::is_private_domain(network) {
        domains.retain(|domain| !is_same_name(domain, network));
        domains.insert(0, network.to_owned());
    }
    domains
}

/// The path of a namespace's file, if it may be written.
pub(super) fn path_for(netns: &NetnsSpec) -> Result<PathBuf> {
    let NetnsSpec::Name(name) = netns else {
        bail!("--resolv-conf needs a named network namespace: use --netns NAME");
    };
    if name.is_empty() || name.starts_with('.') || name.contains('/') {
        bail!("'{name}' is not the name of a network namespace");
    }
    let path = Path::new("/etc/netns").join(name).join("resolv.conf");
    may_replace(&path)?;
    Ok(path)
}

/// Writes a port's file, if it should have one. `of_host` is the host's own file.
pub(super) fn write_for(port: &ContainerPort, network: &Network, of_host: &Path) -> Result<()> {
    let Some(path) = &port.resolv_conf else {
        return Ok(());
    };
    let text = format!(
        "{OURS}{} on {}: removed with it\n{}",
        port.endpoint.name,
        network.name,
        overlay_api::resolv_conf(network.gateway, &search_domains(&network.name, of_host))
    );
    write(path, &text).with_context(|| format!("can't write {}", path.display()))
}

/// Fails if somebody else's file is there.
fn may_replace(path: &Path) -> Result<()> {
    match fs::read(path) {
        Ok(text) if text.starts_with(OURS.as_bytes()) => Ok(()),
        Ok(_) => bail!(
            "{} was not written by overlay-dp: remove it, or omit --resolv-conf",
            path.display()
        ),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        Err(error) => Err(error).with_context(|| format!("can't read {}", path.display())),
    }
}

/// Replaces the file atomically, so that nobody reads half of it.
fn write(path: &Path, text: &str) -> Result<()> {
    let dir = path.parent().context("it has a directory")?;
    fs::create_dir_all(dir)?;
    may_replace(path)?;
    let mut file = tempfile::Builder::new()
        .permissions(std::os::unix::fs::PermissionsExt::from_mode(0o644))
        .tempfile_in(dir)?;
    file.write_all(text.as_bytes())?;
    file.persist(path)?;
    Ok(())
}

/// Removes a port's file, if it has one that is still ours, and its directory if that is then
/// empty.
pub fn remove_of(port: &ContainerPort) {
    let Some(path) = &port.resolv_conf else {
        return;
    };
    if let Err(error) = remove(path) {
        tracing::error!(path = %path.display(), "can't remove a resolv.conf: {error:#}");
    }
}

fn remove(path: &Path) -> Result<()> {
    if !path.exists() {
        return Ok(());
    }
    may_replace(path)?;
    fs::remove_file(path)?;
    // It is fine if these directories still contain other files.
    let dirs = path.ancestors().skip(1).take(2);
    for dir in dirs.take_while(|dir| fs::remove_dir(dir).is_ok()) {
        tracing::debug!(dir = %dir.display(), "removed an empty directory");
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_file_of_ours_is_replaced_and_removed() {
        let root = tempfile::tempdir().unwrap();
        let dir = root.path().join("netns/c1");
        let path = dir.join("resolv.conf");
        for text in ["a", "b"] {
            write(&path, &format!("{OURS}{text}\n")).unwrap();
        }
        assert_eq!(fs::read_to_string(&path).unwrap(), format!("{OURS}b\n"));
        remove(&path).unwrap();
        remove(&path).unwrap();
        assert!(!root.path().join("netns").exists() && root.path().exists());

        fs::create_dir_all(&dir).unwrap();
        fs::write(&path, "nameserver 192.0.2.1\n").unwrap();
        let refused = write(&path, OURS).unwrap_err();
        assert!(
            refused.to_string().contains("not written by overlay-dp"),
            "{refused}"
        );
        assert!(remove(&path).is_err());
        assert_eq!(fs::read(&path).unwrap(), b"nameserver 192.0.2.1\n");
    }
}
