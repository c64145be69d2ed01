//! Switches hosts off and on, and replaces them.

use anyhow::Result;
use overlay_lab::Dockerd;

use super::Chaos;
use crate::docker::swarm::bed::wait_slowly;
use crate::docker::swarm::install::join;

impl Chaos<'_, '_> {
    /// The link goes down first, so that nobody is told. The BPF file system and /run end with the daemon.
    pub fn power_off(&mut self, host: usize) -> Result<()> {
        let ns = &self.bed.lab.host(host).ns;
        ns.run("ip link set eth0 down")?;
        self.bed.dockers[host - 1].stop();
        // A manager without a quorum may not stop in time. Its containers would keep the BPF file system mounted.
        ns.end_processes();
        for line in ns.run("ip -brief link")?.lines() {
            if let Some(name) = line
                .split([' ', '@'])
                .next()
                .filter(|name| !["lo", "eth0"].contains(name))
            {
                // A veth may be gone with its peer.
                let _ = ns.run(&format!("ip link del {name}"));
            }
        }
        ns.run("nft flush ruleset").map(drop)
    }

    pub fn boot(&mut self, number: usize) -> Result<()> {
        let host = self.bed.lab.host(number);
        host.ns.run("ip -4 addr flush dev eth0")?;
        host.ns.run(&format!(
            "ip addr add {}/24 dev eth0",
            self.addresses[number - 1]
        ))?;
        host.ns.run("ip link set eth0 up")?;
        host.ns
            .run(&format!("ip route replace default via {}", host.gateway()))?;
        self.bed.dockers[number - 1] = self.bed.start_docker(number)?;
        self.bed.dockers[number - 1].wait()
    }

    /// Switches a host off, and deletes all but its images and Swarm's state.
    pub fn wipe(&mut self, host: usize) -> Result<()> {
        self.power_off(host)?;
        self.delete(
            host,
            &[
                "var-lib",
                "exec",
                "root/containers",
                "root/containerd",
                "root/plugins",
                "root/network",
            ],
        )
    }

    /// Removes the node of a host that is off, and that host's state of Swarm.
    pub fn remove_node(&self, host: usize) -> Result<()> {
        self.manage(&format!("node rm -f {}", self.name(host)))?;
        self.delete(host, &["root/swarm"])
    }

    /// Boots a host that is in no swarm, and has it join. `role` may be followed by options.
    pub fn add_node(&mut self, host: usize, role: &str) -> Result<()> {
        self.boot(host)?;
        join(self.bed, host, role)?;
        self.wait_for_node(host, "ready")
    }

    pub fn wait_for_node(&self, host: usize, state: &str) -> Result<()> {
        let inspect = format!("node inspect -f {{{{.Status.State}}}} {}", self.name(host));
        wait_slowly(state, || {
            Ok(self.bed.docker(self.manager).docker(&inspect)? == state)
        })
    }

    /// A path in the directory of a host's daemon.
    pub fn path(&self, host: usize, name: &str) -> String {
        Dockerd::dir(self.bed.lab, host)
            .join(name)
            .display()
            .to_string()
    }

    fn delete(&self, host: usize, names: &[&str]) -> Result<()> {
        names.iter().try_for_each(|name| {
            self.bed
                .lab
                .host(host)
                .ns
                .run(&format!("rm -rf {}", self.path(host, name)))
                .map(drop)
        })
    }
}
