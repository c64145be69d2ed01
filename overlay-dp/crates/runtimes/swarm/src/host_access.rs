//! The settings that give our containers access to their node.

use overlay_api::Instance;
use overlay_docker_api::{Mount, NewContainer, NewHostConfig};

/// Mounts the node's /run. Other containers' mounts below it stay out, or they could never be released.
pub fn run_directory(target: &str) -> Mount {
    // Swarm refuses these options for a source that is spelled like a parent of Docker's data directory.
    let mut mount = Mount::bind("/var/run", target);
    mount.bind_options.get_or_insert_default().non_recursive = true;
    mount
}

/// A container that runs our program as if it were on the node, and shares `dir` with it. Docker's default
/// profiles would keep it from /proc/sys and from other containers' namespaces.
pub fn privileged(image: &str, arguments: &[String], dir: &str) -> NewContainer {
    let host_config = NewHostConfig {
        privileged: true,
        network_mode: "host".to_owned(),
        pid_mode: "host".to_owned(),
        userns_mode: "host".to_owned(),
        mounts: vec![
            run_directory("/run"),
            Mount::bind(Instance::BPFFS, Instance::BPFFS),
            Mount::bind(dir, dir),
            // Programs replace resolv.conf, or make it a link to ../run.
            Mount {
                read_only: true,
                ..Mount::bind("/etc", "/node/etc")
            },
            run_directory("/node/run"),
        ],
        ..NewHostConfig::default()
    };
    NewContainer {
        image: image.to_owned(),
        cmd: arguments.to_vec(),
        host_config,
        ..NewContainer::default()
    }
}
