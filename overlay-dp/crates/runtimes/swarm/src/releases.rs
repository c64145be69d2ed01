//! Refuses agents and images that are too old to run beside this release.
//!
//! The way back doesn't check this: `uninstall`, `reset` and `migrate --to overlay` need no working agent.

use anyhow::{Result, ensure};
use overlay_api::requests::{self, Release};
use overlay_docker::installation::NAME;

use crate::step::Details;

/// Checks the version of a running agent. `is_installed` says that it is from `swarm install`.
pub fn check_agent(version: &str, is_installed: bool) -> Result<()> {
    if !is_installed {
        return Ok(requests::check_agent(version)?);
    }
    // The service would start a stopped agent again, and so would Docker after the reboot that unloads its programs.
    let oldest = Release::OLDEST;
    ensure!(
        Release::is_supported(version),
        "the running agent has version {version}, but this program needs {oldest} or later: upgrade \
         to {oldest} first with that image's 'swarm install', or stop all agents: run 'docker \
         service rm {NAME}', and on each node run 'docker rm -f {NAME}' and reboot"
    );
    Ok(())
}

/// Checks the release of the image that has taken a step.
pub fn check_image(details: &Details) -> Result<()> {
    let (version, oldest) = (details.version.as_deref(), Release::OLDEST);
    // A report without an address may lack its details altogether.
    ensure!(
        version.map_or(details.address.is_none(), Release::is_supported),
        "the image is release {}, but this command only installs {oldest} or later: give it a newer \
         image, or run that image's own 'swarm install'",
        version.unwrap_or("0.6.0 or earlier")
    );
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_old_agent_is_refused_with_the_remedy_for_its_kind() {
        for is_installed in [false, true] {
            assert!(check_agent("0.9.0", is_installed).is_ok());
            assert!(check_agent(env!("CARGO_PKG_VERSION"), is_installed).is_ok());
            let refusal = check_agent("0.8.0", is_installed).unwrap_err().to_string();
            assert!(refusal.contains("upgrade to 0.9.0 first"), "{refusal}");
            assert_eq!(refusal.contains("docker service rm"), is_installed);
            assert_eq!(refusal.lines().count(), 1);
        }
    }

    #[test]
    fn an_old_image_is_refused_but_a_lost_log_is_not() {
        for (version, address, is_accepted) in [
            (Some("0.9.0"), "192.0.2.1", true),
            (Some("0.8.0"), "192.0.2.1", false),
            (None, "192.0.2.1", false),
            (None, "", true),
        ] {
            let details = Details {
                version: version.map(str::to_owned),
                address: address.parse().ok(),
                ..Details::default()
            };
            assert_eq!(check_image(&details).is_ok(), is_accepted, "{version:?}");
        }
    }
}
