//! An agent refuses a data path that is too old for it, and changes nothing.
//!
//! No old agent is needed. The agent only asks which maps the punt link's programs use, so the programs from a
//! release's commit stand in for its data path.

use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use aya::programs::links::FdLink;
use aya::programs::{SchedClassifier, Xdp, XdpMode};
use aya::{Ebpf, EbpfLoader};
use overlay_common::layout::names;
use overlay_core::datapath::LAYOUT_VERSION;
use overlay_lab::{Host, Lab, LabSpec, test};

use super::{BIN, pins_of};
use crate::bpf_programs::Pins;

const RELEASE_0_7_0: &str = "05d8d15f";
const RELEASE_0_8_0: &str = "00cdfc61";
const LOOPBACK: u32 = 1;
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

        let words = ["0.8.0 or earlier", "upgrade to 0.9.0 first", "reboot"];
        let older = pin_programs_of(RELEASE_0_7_0, lab, &current)?;
        host.overlay_fails(&format!("attach --iface eth0 {KEEP}"), &words)?;
        fs::remove_file(&current)?;
        drop(older);

        let _loaded = pin_programs_of(RELEASE_0_8_0, lab, &current)?;
        let before = list_files(host)?;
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

/// Loads a release's programs for the punt link, and pins a link to the one for its far end at `pin`.
fn pin_programs_of(commit: &str, lab: &Lab, pin: &Path) -> Result<Ebpf> {
    let object = Command::new("git")
        .args(["-c", "safe.directory=*", "show"])
        .arg(format!("{commit}:overlay-ebpf/overlay-ebpf.o"))
        .output()?;
    ensure!(
        object.status.success(),
        "clone the whole history: {object:?}"
    );
    let maps = Pins::create();
    let mut bpf = EbpfLoader::new()
        .default_map_pin_directory(&maps.0)
        .load(&object.stdout)?;
    let near: &mut SchedClassifier = bpf
        .program_mut(names::AGENT_TC)
        .context("no program")?
        .try_into()?;
    near.load()?;
    let far: &mut Xdp = bpf
        .program_mut(names::PUNT_XDP)
        .context("no program")?
        .try_into()?;
    far.load()?;
    // An interface has room for one such link, so each release gets a namespace.
    let link = lab.add_container(commit)?.within(|| {
        let id = far.attach(LOOPBACK, XdpMode::Skb)?;
        Ok(FdLink::try_from(far.take_link(id)?)?)
    })?;
    link.pin(pin)?;
    Ok(bpf)
}

/// Lists the agent's files and pins, with their inodes, sizes and times.
fn list_files(host: &Host) -> Result<String> {
    let dirs = ["/var/lib", "/run", "/sys/fs/bpf"];
    let dirs = dirs.map(|dir| format!("{dir}/overlay-dp/{}", host.instance));
    host.ns
        .run(&format!("ls -lRi --full-time {}", dirs.join(" ")))
}
