//! Docker's daemon as a process: whether it runs, and where its files are.

use std::fs;
use std::path::{Path, PathBuf};

use serde_json::Value;
use tokio::net::UnixStream;

/// Maximum number of symbolic links in a path, as in Linux.
const MAX_LINKS: usize = 40;

/// The process at the other end of a connection. It may be in another mount namespace.
#[derive(Clone, Copy, Debug, Default)]
pub struct Daemon(Option<i32>);

impl Daemon {
    /// The peer of a connection.
    pub fn of(stream: &UnixStream) -> Daemon {
        let pid = stream.peer_cred().ok().and_then(|peer| peer.pid());
        Daemon(pid.filter(|pid| *pid > 0))
    }

    /// The default for `--dns`, from the daemon's options or its configuration file. The API doesn't show it.
    pub fn dns_servers(self) -> Vec<String> {
        let line = self
            .0
            .and_then(|pid| fs::read_to_string(format!("/proc/{pid}/cmdline")).ok())
            .unwrap_or_default();
        let words = Vec::from_iter(line.split(['\0', '=']));
        let values_of = |option| {
            words
                .windows(2)
                .filter(move |pair| pair[0] == option)
                .map(|pair| pair[1])
        };
        let file = values_of("--config-file")
            .next()
            .unwrap_or("/etc/docker/daemon.json");
        let config = fs::read(self.path(file.as_ref())).unwrap_or_default();
        let config = parse_config(&config).unwrap_or_default();
        let configured = config["dns"].as_array().into_iter().flatten();
        values_of("--dns")
            .chain(configured.filter_map(Value::as_str))
            .flat_map(|list| list.split(','))
            .map(str::to_owned)
            .collect()
    }

    /// Where this process finds a file that the daemon names.
    pub fn path(self, path: &Path) -> PathBuf {
        self.0.map_or(path.to_owned(), |pid| {
            resolve_in_root(format!("/proc/{pid}/root").as_ref(), path)
        })
    }
}

/// Parses one of Docker's JSON files. As for dockerd, a byte order mark selects UTF-8 or UTF-16.
///
/// # Errors
/// Fails if the text is not JSON.
pub fn parse_config(bytes: &[u8]) -> serde_json::Result<Value> {
    let (text, ..) = encoding_rs::UTF_8.decode(bytes);
    serde_json::from_str(text.trim())
}

/// Resolves a path as a process with this root directory would. The kernel would follow an absolute
/// link, such as /var/run, into our own mounts. `openat2` can't do this for a file that is yet to be created.
fn resolve_in_root(root: &Path, path: &Path) -> PathBuf {
    let reversed = |path: &Path| Vec::from_iter(path.iter().rev().map(ToOwned::to_owned));
    let (mut resolved, mut pending, mut links) = (PathBuf::new(), reversed(path), 0);
    while let Some(name) = pending.pop() {
        if name == "/" {
            resolved.clear();
        } else if name == ".." {
            resolved.pop();
        } else if links < MAX_LINKS
            && let Ok(target) = fs::read_link(root.join(&resolved).join(&name))
        {
            links += 1;
            pending.extend(reversed(&target));
        } else {
            resolved.push(name);
        }
    }
    root.join(resolved)
}

/// Detects socket activation. After `systemctl stop docker`, systemd still listens, and any connection
/// would start Docker again.
#[derive(Default)]
pub struct Activation {
    /// dockerd's descriptor of the listening socket below /proc, and that link's target.
    held: Option<(PathBuf, PathBuf)>,
}

impl Activation {
    /// The dockerd that the last check has found to hold the socket.
    pub fn holder(&self) -> Option<Daemon> {
        let (link, _) = self
            .held
            .as_ref()
            .filter(|(link, target)| leads_to(link, target))?;
        let pid = link.strip_prefix("/proc").ok()?.iter().next()?;
        Some(Daemon(Some(pid.to_str()?.parse().ok()?)))
    }

    /// Whether systemd listens at `socket`, and dockerd doesn't.
    pub fn would_start_docker(&mut self, socket: &Path) -> bool {
        if self.holder().is_some() {
            return false;
        }
        let Some(listener) = listener_at(socket) else {
            return false;
        };
        self.held = descriptor("dockerd", &listener).map(|link| (link, listener.clone()));
        self.held.is_none() && descriptor("systemd", &listener).is_some()
    }
}

/// The socket that listens at a path, as the target of a link in /proc/PID/fd.
fn listener_at(socket: &Path) -> Option<PathBuf> {
    const LISTENING: &str = "00010000";
    let socket = fs::canonicalize(socket).ok()?;
    let table = fs::read("/proc/thread-self/net/unix").ok()?;
    String::from_utf8_lossy(&table).lines().find_map(|line| {
        let fields: Vec<&str> = line.split_whitespace().collect();
        let [_, _, _, LISTENING, _, _, inode, path] = fields[..] else {
            return None;
        };
        (fs::canonicalize(path).ok()? == socket).then(|| format!("socket:[{inode}]").into())
    })
}

/// A descriptor of `target` in a process whose name begins with `program`.
fn descriptor(program: &str, target: &Path) -> Option<PathBuf> {
    let entries = |dir: PathBuf| {
        fs::read_dir(dir)
            .into_iter()
            .flatten()
            .flatten()
            .map(|entry| entry.path())
    };
    entries("/proc".into())
        .filter(|process| {
            fs::read_to_string(process.join("comm")).is_ok_and(|name| name.starts_with(program))
        })
        .flat_map(|process| entries(process.join("fd")))
        .find(|link| leads_to(link, target))
}

fn leads_to(link: &Path, target: &Path) -> bool {
    fs::read_link(link).is_ok_and(|found| found == target)
}

#[cfg(test)]
mod tests {
    use std::os::fd::OwnedFd;
    use std::os::unix::net::UnixListener;
    use std::process::Command;

    use super::*;

    #[test]
    fn a_byte_order_mark_selects_the_encoding() {
        let text = "\u{feff}{\"dns\": [\"192.0.2.1\"]}\r\n";
        let utf16 =
            |bytes_of: fn(u16) -> [u8; 2]| Vec::from_iter(text.encode_utf16().flat_map(bytes_of));
        for bytes in [
            text[3..].into(),
            text.into(),
            utf16(u16::to_le_bytes),
            utf16(u16::to_be_bytes),
        ] {
            assert_eq!(parse_config(&bytes).unwrap()["dns"][0], "192.0.2.1");
        }
    }

    #[test]
    fn links_stay_in_the_daemons_root() {
        let dir = tempfile::tempdir().unwrap();
        let root = dir.path();
        fs::create_dir(root.join("var")).unwrap();
        for (link, target, expected) in [
            ("var/run", "/run", "run/docker"),
            ("var/relative", "../../run", "run/docker"),
            ("chained", "var/run", "run/docker"),
            ("loop", "/loop", "loop/docker"),
        ] {
            std::os::unix::fs::symlink(target, root.join(link)).unwrap();
            let path = format!("/{link}/docker");
            assert_eq!(resolve_in_root(root, path.as_ref()), root.join(expected));
        }
    }

    #[test]
    fn a_socket_that_only_systemd_holds_would_start_docker() {
        let dir = tempfile::tempdir().unwrap();
        let socket = dir.path().join("docker.sock");
        let listener = OwnedFd::from(UnixListener::bind(&socket).unwrap());
        let holders = ["dockerd", "systemd"].map(|name| {
            let program = dir.path().join(name);
            std::os::unix::fs::symlink("/bin/sleep", &program).unwrap();
            let holder = Command::new(program)
                .arg("30")
                .stdin(listener.try_clone().unwrap())
                .spawn()
                .unwrap();
            // The kernel renames a process after its parent has resumed.
            while fs::read_to_string(format!("/proc/{}/comm", holder.id()))
                .unwrap()
                .trim()
                != name
            {
                std::thread::yield_now();
            }
            holder
        });
        let mut activation = Activation::default();
        assert!(!activation.would_start_docker(&socket));
        assert_eq!(
            activation.holder().unwrap().0,
            Some(holders[0].id().cast_signed())
        );
        for (mut holder, expected) in holders.into_iter().zip([true, false]) {
            holder.kill().unwrap();
            holder.wait().unwrap();
            assert_eq!(activation.would_start_docker(&socket), expected);
        }
    }
}
