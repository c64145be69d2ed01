//! Each hook and each redirect of host1 is broken in turn, and its own `verify` must notice.
//!
//! ```text
//!   c1 (plain), c3 (encrypted) ─ host1 ── router ── host2 ─ c2 (plain), c4 (encrypted)
//! ```

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use nix::net::if_::if_nametoindex;
use overlay_lab::bpf::{TC_ACT_OK, TC_ACT_SHOT, end_chain};
use overlay_lab::{Container, Lab, LabSpec, Ns, join_args, test};

use crate::BIN;

const RECOVERY_TIMEOUT: Duration = Duration::from_secs(30);

#[test]
fn each_broken_hook_and_redirect_is_found_with_tcx() {
    with_both_networks("tcx", |lab| {
        let host = lab.host(1);
        let status = host.overlay_json("status")?;
        let mut broken = Vec::new();
        for hook in status["hooks"].as_array().context("no hooks")? {
            let (name, site) = (
                hook["interface"].as_str().context("no name")?,
                &hook["site"],
            );
            // An interface has only one XDP program.
            if hook["attached"] == "xdp native" || broken.contains(&site) {
                continue;
            }
            broken.push(site);
            let is_egress = hook["attached"] == "tcx egress";
            // The crypt link itself would carry the frames that this program accepts.
            let verdict = if is_egress { TC_ACT_SHOT } else { TC_ACT_OK };
            let attach = |is_egress, verdict| {
                host.ns
                    .within(|| end_chain(if_nametoindex(name)?, is_egress, verdict))
            };
            let program = attach(is_egress, verdict)?;
            expect_finding(lab, &["'lab_program'", &format!(") on {name}"), "TCX_NEXT"])?;
            drop(program);
            lab.verify_clean(RECOVERY_TIMEOUT)?;
            // Frames for the crypt workers pass no egress hook. The uplink also carries the control
            // plane, so it is left to the filter below.
            if site == "port" || site == "punt-near" {
                let program = attach(true, TC_ACT_SHOT)?;
                expect_finding(lab, &["are lost"])
                    .with_context(|| format!("the redirect to {name}"))?;
                drop(program);
                lab.verify_clean(RECOVERY_TIMEOUT)?;
            }
        }
        ensure!(broken.len() == 5, "{broken:?}");
        // The agents' probes have the VNI 0, and still pass.
        lab.router().run(&format!(
            "nft add table ip wall ; add chain ip wall pass {{ type filter hook forward priority 0 ; }} ; \
             add rule ip wall pass ip saddr {} udp dport 4789 @th,96,24 != 0 drop",
            host.ip
        ))?;
        expect_finding(lab, &["frames to test.2 on host2 are lost"])?;
        lab.router().run("nft delete table ip wall").map(drop)
    });
}

#[test]
fn each_broken_redirect_is_found_with_xdp() {
    with_both_networks("xdp", |lab| {
        let host = lab.host(1);
        let set_gro =
            |ns: &Ns, name, state| ns.run(&format!("ethtool -K {name} gro {state}")).map(drop);
        for name in ["ovl-punt", "ovl-crypters"] {
            set_gro(&host.ns, name, "off")?;
            expect_finding(lab, &[name, "GRO is off"])?;
            host.overlay_any("verify --repair")?;
            lab.verify_clean(RECOVERY_TIMEOUT)?;
        }
        let program = lab
            .c(1)
            .within(|| end_chain(if_nametoindex("eth0")?, true, TC_ACT_SHOT))?;
        expect_finding(lab, &["test.1", "and the agent are lost"])?;
        drop(program);
        set_gro(lab.router(), "to-host1", "off")?;
        // On a busy machine, the watchdog may be faster.
        expect_finding(lab, &["frames to test.2 on host2 are lost"]).or_else(|error| {
            if lab.logs().contains("comparing tcx with XDP") {
                Ok(())
            } else {
                Err(error)
            }
        })?;
        set_gro(lab.router(), "to-host1", "on")
    });
}

fn with_both_networks(hook: &str, body: impl FnOnce(&Lab) -> Result<()>) {
    let spec = LabSpec {
        containers: 4,
        ..LabSpec::default()
    };
    test(BIN, spec, |lab| {
        let first = lab.start_agent(1, &format!("--datapath {hook}"))?;
        let second = lab.start_agent(2, &join_args(lab.host(1), false)?)?;
        lab.host(1).overlay("network create plain")?;
        lab.host(1).overlay("network create sealed --encrypted")?;
        for (number, host, network) in [
            (1, 1, "plain"),
            (2, 2, "plain"),
            (3, 1, "sealed"),
            (4, 2, "sealed"),
        ] {
            Container::attach(
                lab.host(host),
                lab.c(number),
                &format!("test.{number}"),
                &format!("--network {network}"),
            )?;
        }
        lab.verify_clean(RECOVERY_TIMEOUT)?;
        body(lab)?;
        Ok((first, second))
    });
}

fn expect_finding(lab: &Lab, words: &[&str]) -> Result<()> {
    let findings = lab.host(1).differences()?;
    let has_words = |finding: &String| words.iter().all(|word| finding.contains(word));
    ensure!(
        findings.iter().any(has_words),
        "no {words:?} in {findings:#?}"
    );
    Ok(())
}
