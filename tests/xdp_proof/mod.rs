//! XDP gets on an uplink by proof, and off it by a fault.
//!
//! ```text
//!   c1 ─ host1 eth0 172.31.1.5/24 ── to-host1 router ── 192.168.1.5/24 eth0 (xdp) host2 ─ c2
//! ```
//!
//! A veth sends what XDP redirects to it only while its other end polls, which GRO makes it do. So
//! `ethtool -K to-host1 gro off` makes of host1's uplink a card that can't, as `mlx4_en` can't.

mod changes;

use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use overlay_lab::{Background, Done, Host, Lab, LabSpec, Overlay, test, wait_until};
use serde_json::Value;

use crate::BIN;

/// In which the self-test must have found out.
const NOTICED: Duration = Duration::from_secs(40);

#[test]
fn a_card_proves_itself_and_loses_its_proof() {
    test(BIN, LabSpec::default(), |lab| {
        // Host2's containers compute their checksums: on a veth, XDP loses the note that they are to be.
        let mut overlay = Overlay::start_each(lab, &["", "--datapath xdp"])?;
        let host = lab.host(1);
        ensure!(attached(host)? == "tcx ingress");
        ensure!(why(host)?.contains("datapath try"), "{}", why(host)?);

        // What the commands take is mostly their own choice, so a busy machine changes nothing.
        // Slower: all is as it was.
        let pings = format!("ping -q -c 3 -i 0.02 {}", overlay.c(2).ip);
        let c1 = overlay.c(1).ns.name().to_owned();
        let work = |xdp, tcx| {
            format!(
                "ip netns exec {c1} {pings} && if ip link show eth0 | grep -q xdp; then sleep \
                 {xdp}; else sleep {tcx}; fi"
            )
        };
        let slower = try_xdp(host, &work(1.0, 0.1), "sleep 0.5")?.ok()?;
        ensure!(slower.contains("The uplink now uses tcx"), "{slower}");
        ensure!(attached(host)? == "tcx ingress");
        // Faster, but at the host's cost.
        let cost = tried(host, &work(0.1, 1.0), &work(1.0, 0.1))?;
        ensure!(cost["hook"] == "tcx", "{cost:#}");
        ensure!(
            why(host)?.contains("the host's own traffic"),
            "{}",
            why(host)?
        );
        // Faster. Equal times for the host would be within 5 % of the limit, which starting a process can
        // exceed, so the unit tests have that case.
        let faster = tried(host, &work(0.1, 1.0), &work(0.1, 1.0))?;
        ensure!(faster["hook"] == "xdp", "{faster:#}");
        ensure!(attached(host)? == "xdp native");
        ensure!(overlay.c(1).reaches(overlay.c(2)));

        // What fails in between changes nothing.
        let failed = try_xdp(host, "sleep 0.1", "echo no server >&2; false")?;
        failed.fails_with(&["no server"])?;
        ensure!(attached(host)? == "xdp native");

        // The next agent believes it, as long as it is about this card and this kernel.
        let mut restart = || -> Result<()> {
            overlay.agents.remove(0).kill();
            overlay.agents.insert(0, lab.start_agent(1, "")?);
            Ok(())
        };
        restart()?;
        ensure!(attached(host)? == "xdp native");
        let file = proof(host);
        let text = fs::read_to_string(&file)?;
        let kernel = format!(
            "\"kernel\": \"{}",
            fs::read_to_string("/proc/sys/kernel/osrelease")?.trim()
        );
        ensure!(text.contains(&kernel), "{text}");
        fs::write(&file, text.replace(&kernel, "\"kernel\": \"6.6.6"))?;
        restart()?;
        ensure!(attached(host)? == "tcx ingress");
        ensure!(why(host)?.contains("6.6.6"), "{}", why(host)?);
        fs::write(&file, "{")?;
        restart()?;
        ensure!(attached(host)? == "tcx ingress");

        // Something on the card changes while XDP is there.
        fs::write(&file, text)?;
        restart()?;
        ensure!(attached(host)? == "xdp native");
        stop_sending(lab)?;
        wait_for_fallback(host)?;
        ensure!(attached(host)? == "tcx ingress");
        restart()?;
        ensure!(attached(host)? == "tcx ingress", "the proof is gone");
        // Nobody has to wait for measurements to hear that.
        let measured = lab.dir().join("measured");
        let measure = format!("touch {}", measured.display());
        try_xdp(host, &measure, &measure)?.fails_with(&["can't transmit"])?;
        ensure!(attached(host)? == "tcx ingress" && !measured.exists());
        Ok(overlay)
    });
}

/// Who asks for XDP by name gets it, but not a host whose containers reach nobody.
#[test]
fn xdp_that_loses_frames_is_replaced_on_ports_as_well() {
    test(BIN, LabSpec::default(), |lab| {
        let overlay = Overlay::start_each(lab, &["--datapath xdp", ""])?;
        let (c1, c2) = (overlay.c(1), overlay.c(2));
        let host = lab.host(1);
        try_xdp(host, "true", "true")?.fails_with(&["--datapath"])?;
        stop_sending(lab)?;
        ensure!(!c1.reaches(c2), "there is no fault to find");
        wait_for_fallback(host)?;
        ensure!(c1.reaches(c2));
        let hooks = host.overlay_json("status")?["hooks"].clone();
        let hooks = hooks.as_array().context("no hooks")?;
        for site in ["uplink", "port"] {
            let mut of_site = hooks.iter().filter(|hook| hook["site"] == site).peekable();
            ensure!(of_site.peek().is_some(), "{hooks:#?}");
            for hook in of_site {
                ensure!(hook["attached"] == "tcx ingress", "{hook:#}");
                let why = hook["why"].as_str().unwrap_or_default();
                ensure!(why.contains("lost frames"), "{hook:#}");
            }
        }
        wait_until(
            "the container has its segmentation offload",
            NOTICED,
            || {
                c1.ns
                    .run("ethtool -k eth0")
                    .is_ok_and(|shown| shown.contains("tx-tcp-segmentation: on"))
            },
        )?;
        lab.router().run("ethtool -K to-host1 gro on")?;
        changes::settles_on(lab, &overlay, ["xdp", "xdp"], "--datapath xdp")?;
        Ok(overlay)
    });
}

/// Waits for the end of the watchdog's comparison, and until its result is saved.
fn wait_for_fallback(host: &Host) -> Result<()> {
    wait_until("tcx takes the place of XDP", NOTICED, || {
        why(host).is_ok_and(|why| why.contains("lost frames"))
            && !fs::read_to_string(proof(host)).is_ok_and(|text| text.contains("kernel"))
    })
}

fn stop_sending(lab: &Lab) -> Result<()> {
    lab.router().run("ethtool -K to-host1 gro off")?;
    Ok(())
}

/// Where the host's agent keeps what was found out.
fn proof(host: &Host) -> PathBuf {
    PathBuf::from("/var/lib/overlay-dp")
        .join(&host.instance)
        .join("xdp-proof.json")
}

fn try_xdp(host: &Host, containers: &str, own: &str) -> Result<Done> {
    start_try(host, "", containers, own)
}

fn start_try(host: &Host, options: &str, containers: &str, own: &str) -> Result<Done> {
    let mut command = host.overlay_cmd(&format!("datapath try --rounds 1 {options}"));
    command.args(["--containers", containers, "--host", own]);
    Background::start(command)?.finish(NOTICED)
}

fn tried(host: &Host, containers: &str, own: &str) -> Result<Value> {
    let done = start_try(host, "--json", containers, own)?;
    Ok(serde_json::from_str(&done.ok()?)?)
}

fn uplink(host: &Host) -> Result<(String, String)> {
    let status = host.overlay_json("status")?;
    let hooks = status["hooks"].as_array().context("no hooks")?;
    let uplink = hooks.iter().find(|hook| hook["site"] == "uplink");
    let uplink = uplink.with_context(|| format!("{status:#}"))?;
    let text = |field: &str| uplink[field].as_str().unwrap_or_default().to_owned();
    Ok((text("attached"), text("why")))
}

fn attached(host: &Host) -> Result<String> {
    Ok(uplink(host)?.0)
}

fn why(host: &Host) -> Result<String> {
    Ok(uplink(host)?.1)
}
