//! Where an agent keeps its files. A host runs one agent, the instance `default`. On a machine that
//! simulates several hosts, each in a network namespace, every agent has its own name.

use std::path::PathBuf;

use overlay_core::model::check_name;

/// The name of an agent on this machine, and the paths derived from it.
#[derive(Clone, Debug)]
pub struct Instance {
    name: String,
    socket: Option<PathBuf>,
    front_end: &'static str,
}

impl Instance {
    /// # Errors
    /// Returns an error if `name` can't be part of a path.
    pub fn new(name: &str) -> anyhow::Result<Instance> {
        check_name(name)?;
        Ok(Instance {
            name: name.to_owned(),
            socket: None,
            front_end: "cli",
        })
    }

    /// The same instance with its API on another socket, for commands that only talk to the agent.
    pub fn at(self, socket: PathBuf) -> Instance {
        Instance {
            socket: Some(socket),
            ..self
        }
    }

    /// The same instance, for a client that is not the command line.
    pub fn used_by(self, front_end: &'static str) -> Instance {
        Instance { front_end, ..self }
    }

    /// How this client names itself to the agent, for the audit log.
    pub fn front_end(&self) -> &'static str {
        self.front_end
    }

    /// The name.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Whether this is the only agent of a host, not one of several on a machine that simulates
    /// hosts.
    pub fn is_default(&self) -> bool {
        self.name == "default"
    }

    /// The alias that marks interfaces as this agent's.
    pub fn owner(&self) -> String {
        format!("overlay-dp:{}", self.name)
    }

    /// Directory for what may be gone after a reboot, such as the API socket and the lock.
    pub fn run_dir(&self) -> PathBuf {
        PathBuf::from("/run/overlay-dp").join(&self.name)
    }

    /// The unix socket of the local API.
    pub fn socket(&self) -> PathBuf {
        self.socket.clone().unwrap_or_else(|| self.default_socket())
    }

    /// Whether [`Instance::socket`] is the one that this instance's agent listens on.
    pub fn has_default_socket(&self) -> bool {
        self.socket() == self.default_socket()
    }

    fn default_socket(&self) -> PathBuf {
        self.run_dir().join("api.sock")
    }

    /// Locked by the running agent.
    pub fn lock_file(&self) -> PathBuf {
        self.run_dir().join("lock")
    }

    /// The name of the abstract Unix socket that locks an agent's network namespace.
    pub const NAMESPACE_LOCK: &str = "overlay-dp";

    /// Whether an agent is starting, which doesn't answer yet. Checks this without taking a lock, which
    /// could keep that agent from starting.
    pub fn is_starting(&self) -> bool {
        let sockets = std::fs::read_to_string("/proc/thread-self/net/unix").unwrap_or_default();
        let name = format!(" @{}", Self::NAMESPACE_LOCK);
        self.lock_file().exists() && sockets.lines().any(|line| line.ends_with(&name))
    }

    /// Why the last start failed, if it did.
    pub fn failure_file(&self) -> PathBuf {
        PathBuf::from("/run/overlay-dp").join(format!("{}.failure", self.name))
    }

    /// Directory for what must survive a reboot: identity, membership and attached containers.
    pub fn state_dir(&self) -> PathBuf {
        PathBuf::from("/var/lib/overlay-dp").join(&self.name)
    }

    /// Directory for this host's membership of a cluster.
    pub fn cluster_dir(&self) -> PathBuf {
        self.state_dir().join("cluster")
    }

    /// The backup from which the next start creates the cluster again.
    pub fn restore_file(&self) -> PathBuf {
        self.state_dir().join("restore.backup")
    }

    /// Where bpffs must be mounted.
    pub const BPFFS: &str = "/sys/fs/bpf";

    /// Directory of pinned maps and links, which keep the data path running without the agent.
    pub fn pin_dir(&self) -> PathBuf {
        PathBuf::from(Self::BPFFS)
            .join("overlay-dp")
            // bpffs forbids dots, and no name has a colon.
            .join(self.name.replace('.', ":"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_stay_inside_their_directories() {
        for bad in ["", "..", "a/b", "../x"] {
            assert!(Instance::new(bad).is_err(), "{bad}");
        }
        assert_eq!(
            Instance::new("h1").unwrap().socket(),
            PathBuf::from("/run/overlay-dp/h1/api.sock")
        );
    }
}
