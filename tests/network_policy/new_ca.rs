//! The join Secret after `cluster rotate-ca`.

use std::time::Duration;

use anyhow::ensure;
use overlay_lab::{LabSpec, test, wait_until};

use super::{ATTACH, BIN, begin};

#[test]
fn nodes_join_with_the_renewed_secret() {
    test(BIN, LabSpec::default(), |lab| {
        let server = begin(lab)?;
        let first = lab.start_agent(1, ATTACH)?;
        let before = server.secret();
        lab.host(1).overlay("cluster rotate-ca")?;
        // The old token must not make a member start anew.
        first.stop()?;
        let first = lab.start_agent(1, ATTACH)?;
        wait_until("the Secret is renewed", Duration::from_secs(60), || {
            server.secret() != before
        })?;
        let second = lab.start_agent(2, ATTACH)?;
        let hosts = lab.host(2).overlay("host ls")?;
        ensure!(
            hosts.contains("host1") && hosts.contains("host2"),
            "{hosts}"
        );
        Ok([first, second])
    });
}
