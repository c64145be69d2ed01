//! Notices the end of the `docker exec` that has started this command.
//!
//! Docker never tells a process that its client has ended, and goes on reading its output. But the agent's
//! container shares the host's processes, so a client on this host can be found by its arguments.

use std::path::PathBuf;
use std::time::Duration;

const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The processes that may be this command's client, each as the path and the content of its command line.
pub struct DockerClients(Vec<(PathBuf, Vec<u8>)>);

impl DockerClients {
    /// Returns `None` if the client runs elsewhere, or has started a shell.
    pub fn find() -> Option<DockerClients> {
        let own = std::fs::read("/proc/self/cmdline").ok()?;
        let processes = std::fs::read_dir("/proc").ok()?.flatten();
        let lines = processes.filter_map(|process| {
            let path = process.path().join("cmdline");
            std::fs::read(&path).ok().map(|line| (path, line))
        });
        let clients = Vec::from_iter(lines.filter(|(_, line)| is_client(line, &own)));
        (!clients.is_empty()).then_some(DockerClients(clients))
    }

    /// Returns when all have ended. Two equal commands can't be told apart.
    pub async fn ended(self) {
        let runs =
            |(path, line): &(PathBuf, Vec<u8>)| std::fs::read(path).is_ok_and(|now| now == *line);
        while self.0.iter().any(runs) {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}

/// Whether a command line is an `exec` of the command line `own`. Each word ends with a NUL.
fn is_client(line: &[u8], own: &[u8]) -> bool {
    let before = line
        .strip_suffix(own)
        .filter(|before| before.ends_with(&[0]));
    before.is_some_and(|before| before.split(|byte| *byte == 0).any(|word| word == b"exec"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_exec_of_the_same_command_is_a_client() {
        let words = |line: &str| (line.replace(' ', "\0") + "\0").into_bytes();
        let own = words("overlay-dp monitor");
        for (line, expected) in [
            ("docker exec -it overlay-dp overlay-dp monitor", true),
            (
                "docker exec overlay-dp overlay-dp monitor --all-hosts",
                false,
            ),
            ("docker exec overlay-dp my-overlay-dp monitor", false),
            ("overlay-dp monitor", false),
        ] {
            assert_eq!(is_client(&words(line), &own), expected, "{line}");
        }
    }
}
