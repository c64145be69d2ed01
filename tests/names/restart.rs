//! A planned restart loses no query, and loads no program.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use anyhow::{Result, ensure};
use overlay_lab::{Host, resolves_throughout};

use super::{GATEWAY, run, wait_known};

/// The pinned programs, each with the inode of its pin.
fn programs(host: &Host) -> Result<BTreeMap<PathBuf, u64>> {
    let mut pins = BTreeMap::new();
    for dir in fs::read_dir(layout_dir(host).join("programs"))? {
        for pin in fs::read_dir(dir?.path())? {
            let pin = pin?;
            pins.insert(pin.path(), pin.metadata()?.ino());
        }
    }
    Ok(pins)
}

fn layout_dir(host: &Host) -> PathBuf {
    let pins = Path::new("/sys/fs/bpf/overlay-dp").join(&host.instance);
    pins.join(overlay_core::datapath::LAYOUT_VERSION)
}

#[test]
fn queries_wait_for_the_next_agent() {
    run(|lab, names| {
        let (host, args) = (lab.host(1), format!("{} --on-exit keep", names.args));
        let (c1, c2) = (names.container(lab, 1, "")?, names.container(lab, 2, "")?);
        let first = programs(host)?;
        names.kill(0);
        let mut agent = lab.start_agent(1, &args)?;
        wait_known(&c1.ns, &c2)?;
        let asked = ["db", &c2.name, "example.test"];
        (agent, _) = resolves_throughout((&c1.ns, GATEWAY), &asked, || {
            for _ in 0..3 {
                agent.stop()?;
                agent = lab.start_agent(1, &args)?;
            }
            Ok(agent)
        })?;
        let last = programs(host)?;
        ensure!(first.len() > 1 && last == first, "{first:#?} {last:#?}");

        // The programs of an upgrade take longer, as do those whose map is gone.
        (agent, _) = resolves_throughout((&c1.ns, GATEWAY), &asked, || {
            agent.stop()?;
            fs::remove_file(layout_dir(host).join("maps/OVL_STATS"))?;
            lab.start_agent(1, &args)
        })?;
        let last = programs(host)?;
        ensure!(last.keys().all(|it| !first.contains_key(it)), "{last:#?}");

        agent.kill();
        names.agents.insert(0, lab.start_agent(1, &names.args)?);
        Ok(())
    });
}
