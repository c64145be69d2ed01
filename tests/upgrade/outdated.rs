//! An agent refuses a data path that is too old for it, and changes nothing.
//!
//! No old release is needed. The agent only asks which maps the punt link's program uses, so a link to
//! any other program stands in for an old one.

use std::fs::{self, File};
use std::path::{Path, PathBuf};

use anyhow::{Result, ensure};
use overlay_core::datapath::LAYOUT_VERSION;
use overlay_dataplane::bpf::{ResolverHook, ResolverProgram};
use overlay_lab::{Host, Lab, LabSpec, test};

use super::{BIN, pins_of};

const KEEP: &str = "--on-exit keep";

#[test]
fn an_outdated_data_path_is_refused_and_can_be_detached() {
    test(BIN, LabSpec::default(), |lab| {
        let host = lab.host(1);
        let pins = pins_of(host);
        let punt_pin = |ifindex: u32| {
            let name = format!("links/punt-far-{ifindex}-xdp");
            pins.join(LAYOUT_VERSION).join(name)
        };
        // The real punt link's ifindex is between these.
        let (former, current) = (punt_pin(1), punt_pin(1_000_000));
        lab.start_agent(1, KEEP)?.stop()?;

        fs::rename(pin_other_link(lab, &pins)?, &current)?;
        let before = list_files(host)?;
        let words = ["0.7.0 or earlier", "upgrade to 0.8.0 first", "reboot"];
        host.overlay_fails(&format!("attach --iface eth0 {KEEP}"), &words)?;
        let doctor = host.overlay_any("doctor --iface eth0")?;
        ensure!(
            !doctor.status.success() && doctor.stdout.contains(words[0]),
            "{doctor:?}"
        );
        let after = list_files(host)?;
        ensure!(after == before, "{before}\n{after}");

        // What an old release has left on a former punt link doesn't count.
        fs::rename(&current, &former)?;
        lab.start_agent(1, KEEP)?.stop()?;

        fs::rename(&former, &current)?;
        host.overlay("detach")?;
        ensure!(!pins.exists());
        lab.ends_without_agents();
        Ok(())
    });
}

/// Pins a link to a program without the data path's maps, and returns the pin.
fn pin_other_link(lab: &Lab, pins: &Path) -> Result<PathBuf> {
    let netns = lab
        .c(1)
        .within(|| Ok(File::open("/proc/thread-self/ns/net")?))?;
    ResolverProgram::load(pins)?.attach(netns, &ResolverHook::of(pins, 0))?;
    Ok(pins.join(LAYOUT_VERSION).join("resolvers/0/link"))
}

/// Lists the agent's files and pins, with their inodes, sizes and times.
fn list_files(host: &Host) -> Result<String> {
    let dirs = ["/var/lib", "/run", "/sys/fs/bpf"];
    let dirs = dirs.map(|dir| format!("{dir}/overlay-dp/{}", host.instance));
    host.ns
        .run(&format!("ls -lRi --full-time {}", dirs.join(" ")))
}
