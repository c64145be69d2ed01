//! The hooks of a host's agent.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};

use crate::{Background, Host};

impl Host {
    /// Checks that the uplink and all containers' ports have these hooks: `xdp` or `tcx`. An agent
    /// falls back to tcx where XDP doesn't work.
    ///
    /// # Errors
    /// Returns the hook that differs.
    pub fn ensure_hooks(&self, uplink: &str, ports: &str) -> Result<()> {
        let status = self.overlay_json("status")?;
        for hook in status["hooks"].as_array().context("no hooks")? {
            let wanted = if hook["interface"] == status["uplink"]["interface"] {
                uplink
            } else if hook["site"] == "port" && hook["why"] != "XDP sees no packet marks" {
                ports
            } else {
                continue;
            };
            let is_xdp = hook["attached"] == "xdp native";
            ensure!(
                hook["attached"] != "MISSING" && is_xdp == (wanted == "xdp"),
                "not {wanted}: {hook}"
            );
        }
        Ok(())
    }

    /// Lets XDP win `datapath try`, as it would on a NIC where it is faster.
    ///
    /// # Errors
    /// Fails unless the uplink has XDP afterwards.
    pub fn prefer_xdp_on_uplink(&self) -> Result<()> {
        let timed = "ip link show eth0 | grep -q xdp && sleep 0.1 || sleep 1";
        let mut command = self.overlay_cmd("datapath try --rounds 1");
        command.args(["--containers", timed, "--host", timed]);
        Background::start(command)?
            .finish(Duration::from_secs(60))?
            .ok()?;
        self.ensure_hooks("xdp", "tcx")
    }
}
