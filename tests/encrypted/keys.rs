//! The life of keys: rotation, agents that die, and hosts that are removed.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use overlay_lab::{SteadyLoad, test, wait_until};
use serde_json::Value;

use super::wire::Tap;
use super::{BIN, Secret, spec, wait_reaches};

#[test]
fn rotation_loses_nothing() {
    test(BIN, spec(), |lab| {
        let secret = Secret::start(lab, "tcx")?;
        let (c1, c2) = (secret.c(1), secret.c(2));
        let on_both = |reason| anyhow::Ok(secret.counted(1, reason)? + secret.counted(2, reason)?);
        // Some packets may have been sent before there were keys.
        let without_key = on_both("no-key")?;
        let load = SteadyLoad::start_windowed(&c1.ns, &c2.ns, c2.ip)?;
        let mut before = spis(&secret, 1)?;
        for round in 0..5 {
            let rotated = lab.host(round % 2 + 1).overlay("key rotate")?;
            ensure!(rotated.contains("1 host"), "{rotated}");
            wait_until(
                "both directions have other keys",
                Duration::from_secs(30),
                || spis(&secret, 1).is_ok_and(|now| now.iter().all(|spi| !before.contains(spi))),
            )?;
            before = spis(&secret, 1)?;
            load.wait_for(250)?;
        }
        let report = load.finish()?;
        ensure!(report.sent > 1000, "{report:?}");
        ensure!(report.bytes_received == report.bytes_sent, "{report:?}");
        ensure!(report.received == report.sent, "{report:?}");
        ensure!(on_both("no-key")? == without_key, "a key was missing");
        for reason in ["unknown-spi", "bad-icv", "replay", "crypt-overload"] {
            let count = on_both(reason)?;
            ensure!(count == 0, "{count} {reason}");
        }
        // Keys must never be shown. They have 64 digits, while an SPI has 8.
        let shown = lab.host(1).overlay("key ls --json")?;
        let digits = |word: &str| word.len() > 40 && word.chars().all(|c| c.is_ascii_hexdigit());
        ensure!(!shown.split('"').any(digits), "{shown}");
        Ok(secret.agents)
    });
}

/// The SPIs with which the two hosts send to each other, as host `number` knows them.
fn spis(secret: &Secret<'_>, number: usize) -> Result<Vec<String>> {
    let keys = secret.lab.host(number).overlay_json("key ls")?;
    let row = keys.get(0).context("no row")?;
    let inbound = row["inbound"].as_array().context("no inbound")?;
    let newest = inbound.last().context("none inbound")?;
    ensure!(newest["current"] == true, "{keys}");
    let spi = |sa: &Value| anyhow::Ok(sa["spi"].as_str().context("no SPI")?.to_owned());
    Ok(vec![spi(newest)?, spi(&row["outbound"])?])
}

/// Without the agent, an encrypted network carries no traffic. Above all, nothing is sent in
/// the clear.
#[test]
fn a_dead_agent_leaks_nothing_and_comes_back() {
    test(BIN, spec(), |lab| {
        let mut secret = Secret::start(lab, "tcx")?;
        let before = spis(&secret, 2)?;
        let tap = Tap::start(lab)?;
        secret.agents.remove(0).kill();
        let (c1, c2) = (secret.c(1).clone(), secret.c(2).clone());
        ensure!(!c1.reaches(&c2), "who seals it?");
        ensure!(!c2.reaches(&c1), "who opens it?");
        // The programs always leave broadcasts to the agent.
        c2.ns.run_any("ping -b -n -c 3 -i 0.1 -W 1 10.0.0.255")?;
        secret.agents.insert(0, lab.start_agent(1, "")?);
        wait_reaches(&c1, &c2)?;
        wait_reaches(&c2, &c1)?;
        tap.stop()?.check(secret.vni)?;
        wait_until("all keys are new", Duration::from_secs(30), || {
            spis(&secret, 2).is_ok_and(|now| now.iter().all(|spi| !before.contains(spi)))
        })?;
        Ok(secret.agents)
    });
}

/// The keys of a removed host are no longer valid.
#[test]
fn a_removed_host_has_no_keys() {
    test(BIN, spec(), |lab| {
        let mut secret = Secret::start(lab, "tcx")?;
        let keys = lab.host(1).overlay_json("key ls")?;
        ensure!(
            keys.as_array().is_some_and(|keys| keys.len() == 1),
            "{keys}"
        );
        let mut second = secret.agents.remove(1);
        lab.host(1).overlay("host rm --force host2")?;
        wait_until("its keys are gone", Duration::from_secs(30), || {
            lab.host(1)
                .overlay_json("key ls")
                .is_ok_and(|keys| keys.as_array().is_some_and(Vec::is_empty))
        })?;
        ensure!(!secret.c(1).reaches(secret.c(2)), "it is still reached");
        second.ended()?;
        Ok(secret.agents)
    });
}
