//! Hosts of the released version and of this one: each decrypts what the other has
//! encrypted.

use std::path::Path;

use anyhow::ensure;
use overlay_lab::{released, test};

use super::{BIN, Secret, datagrams, datagrams_at_once, spec, stream, wait_reaches};

#[test]
fn the_release_and_this_one_understand_each_other() {
    let released = released();
    test(&released, spec(), |lab| {
        let mut secret = Secret::start(lab, "tcx")?;
        let (c1, c2) = (secret.c(1).clone(), secret.c(2).clone());
        // An upgrade, and the way back for those who don't like the new version.
        for bin in [BIN, &released] {
            secret.agents.remove(1).kill();
            lab.host(2).install(Path::new(bin));
            secret.agents.push(lab.start_agent(2, "--datapath tcx")?);
            for (from, to) in [(&c1, &c2), (&c2, &c1)] {
                wait_reaches(from, to)?;
                datagrams(from, to)?;
                datagrams_at_once(from, to)?;
                stream(from, to)?;
            }
            for number in [1, 2] {
                for reason in ["bad-icv", "replay", "malformed-esp"] {
                    let count = secret.counted(number, reason)?;
                    ensure!(count == 0, "{count} {reason} on host{number}");
                }
            }
        }
        Ok(secret.agents)
    });
}
