//! Commands as an operator types them when the agent runs in the container of `swarm install`.

use overlay_core::shell;

/// Tells a process that it runs in the agent's container.
pub const VARIABLE: &str = "OVERLAY_DP_SWARM_CONTAINER";

/// What an agent in that container logs while it waits for its predecessor to end.
pub const STANDBY_MESSAGE: &str = "waiting for the running agent to end";

/// Whether this process runs in the container of `swarm install`.
pub fn is_agents_container() -> bool {
    std::env::var_os(VARIABLE).is_some()
}

/// Whether this process is the command of a container, as with `docker run IMAGE`.
pub fn is_entry_point() -> bool {
    std::process::id() == 1
}

/// The command line that runs `overlay-dp swarm ARGUMENTS` on a node that has only Docker. The caller
/// quotes the names in `arguments`.
pub fn swarm_command(image: &str, arguments: &str) -> String {
    let image = shell::quote(image);
    format!("docker run --rm -v /run/docker.sock:/run/docker.sock {image} swarm {arguments}")
}

/// In the agent's container, rewrites the commands that a message quotes for a node without our program.
pub fn adapt_remedies(message: &mut String) {
    if is_agents_container() {
        *message = with_docker_exec(message);
    }
}

/// Prefixes each quoted command of ours with `docker exec`.
pub fn with_docker_exec(message: &str) -> String {
    message
        .replace("'overlay-dp ", "'docker exec overlay-dp overlay-dp ")
        .replace("`overlay-dp ", "`docker exec overlay-dp overlay-dp ")
        .replace("systemctl status overlay-dp", "docker logs overlay-dp")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_commands_are_rewritten_and_only_once() {
        let once = with_docker_exec("the service 'overlay-dp' fails: run 'overlay-dp status'");
        let expected =
            "the service 'overlay-dp' fails: run 'docker exec overlay-dp overlay-dp status'";
        assert_eq!(once, expected);
        assert_eq!(with_docker_exec(&once), expected);
    }
}
