//! Layer-3 links between hosts, as a VPN in user space has them.

use std::time::Duration;

use anyhow::Result;

use crate::lab::Lab;
use crate::process::wait_until;

impl Lab {
    /// Connects host1 and host2 by TUN devices with this name, which are up and have no address. A
    /// process copies their packets until the lab is removed.
    ///
    /// # Errors
    /// Returns an error if the name is taken.
    pub fn add_tun(&self, name: &str, mtu: u32) -> Result<()> {
        let router = self.router();
        let end = |number| format!("TUN,tun-name={name}-{number},iff-no-pi");
        // It goes on when a write fails because the other end is down.
        let relay = router.start(&format!("socat -s -b 65536 {} {}", end(1), end(2)))?;
        std::mem::forget(relay);
        for number in [1, 2] {
            let ns = &self.host(number).ns;
            let line = format!("ip link set {name}-{number} netns {}", ns.name());
            wait_until(
                "socat has made its devices",
                Duration::from_secs(60),
                || router.run(&format!("ip link show {name}-2")).is_ok(),
            )?;
            router.run(&line)?;
            ns.run(&format!(
                "ip link set {name}-{number} name {name} mtu {mtu} addrgenmode none"
            ))?;
        }
        for number in [1, 2] {
            self.host(number)
                .ns
                .run(&format!("ip link set {name} up"))?;
        }
        Ok(())
    }
}
