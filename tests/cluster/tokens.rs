//! Tokens that end, and the CA that all tokens name.

use anyhow::{Context, Result, ensure};
use overlay_lab::strangers::{CONTROL_PORT, GOSSIP_PORT, Identity, is_welcome};
use overlay_lab::{
    Cluster, Container, Lab, SteadyLoad, all_reach_each_other, join_args, test, token, wait_until,
};

use crate::cluster::{BIN, HEALED, SOON, spec};

/// Checks that a token doesn't admit host `number`, and isn't repeated.
fn refuses(lab: &Lab, number: usize, token: &str, why: &str) -> Result<()> {
    let line = format!(
        "attach --iface eth0 --join {} --token {token}",
        lab.host(1).ip
    );
    let done = lab.host(number).overlay_any(&line)?;
    let secret = token.rsplit('-').next().unwrap_or_default();
    ensure!(!done.stderr.contains(secret), "{}", done.stderr);
    done.fails_with(&[why])
}

/// The commands. The crate `overlay-cluster` tests the joins that use a token up, without a data plane.
#[test]
fn limited_tokens_end() {
    test(BIN, spec(2), |lab| {
        let agent = lab.start_agent(1, "")?;
        let manager = lab.host(1);
        let create = |options: &str| -> Result<[String; 2]> {
            let new = manager.overlay_json(&format!("token create {options}"))?;
            Ok(["id", "token"].map(|field| new[field].as_str().unwrap_or_default().to_owned()))
        };
        let [removed_id, removed] = create("--ttl 1h --uses 5")?;
        let [id, managers] = create("--ttl 0 --uses 2 --manager")?;
        // Last, because making a token forgets those that have ended.
        let [_, brief] = create("--ttl 1s")?;
        manager.overlay_fails("token create --ttl 0", &["uses"])?;
        manager.overlay(&format!("token rm {removed_id}"))?;
        wait_until("only one token is left", SOON, || {
            manager
                .overlay("token ls -q")
                .is_ok_and(|ids| ids.trim() == id)
        })?;
        refuses(lab, 2, &brief, "expired")?;
        refuses(lab, 2, &removed, "not valid")?;
        let refusal = format!("a join was refused from={}", lab.host(2).ip);
        wait_until("the log names the host", SOON, || {
            manager.log().contains(&refusal)
        })?;
        let left = manager.overlay_json("token ls")?;
        ensure!(
            left[0]["manager"] == true && left[0]["uses_left"] == 2,
            "{left}"
        );
        let secret = managers.rsplit('-').next().context("no secret")?;
        for line in [
            "attach",
            "attach --iface eth0 --join",
            "token rm",
            "host rm",
            "network inspect",
            "",
        ] {
            let done = manager.overlay_any(&format!("{line} {managers}"))?;
            let said = done.stdout + &done.stderr;
            ensure!(
                !done.status.success() && !said.contains(secret),
                "{line}: {said}"
            );
        }
        ensure!(!lab.logs().contains(secret));
        Ok(agent)
    });
}

#[test]
fn the_ca_is_replaced_under_traffic() {
    test(BIN, spec(5), |lab| {
        let mut cluster = Cluster::start_on(lab, 4, 3, "--on-exit keep")?;
        let (old_token, old_join) = (token(lab.host(1), true)?, join_args(lab.host(1), false)?);
        // A manager can copy any host's certificate, because it has the CA's key.
        let forged = Identity::of(lab.host(4))?;
        let ports = [CONTROL_PORT, GOSSIP_PORT].map(|port| (lab.host(1).ip, port));
        lab.host(1).overlay("network create vault --encrypted")?;
        let attach = |n: usize| {
            Container::attach(lab.host(n), lab.c(n), &format!("c{n}"), "--network vault")
        };
        let mut containers = vec![attach(1)?, attach(4)?];
        all_reach_each_other(&containers, SOON)?;

        cluster.kill(3);
        wait_until("host3 is down", HEALED, || {
            cluster.states(2).is_ok_and(|states| states[&3] == "down")
        })?;
        lab.host(2)
            .overlay_fails("cluster rotate-ca", &["host3", "down"])?;
        lab.host(2).overlay("host rm host3 --force")?;
        lab.host(4)
            .overlay_fails("cluster rotate-ca", &["manager"])?;
        let limited = lab.host(1).overlay_json("token create")?;

        let dropped = |why| anyhow::Ok(lab.host(1).drops(why)? + lab.host(4).drops(why)?);
        let for_keys = || anyhow::Ok(dropped("no-key")? + dropped("unknown-spi")?);
        let before = for_keys()?;
        let load =
            SteadyLoad::start_windowed(&containers[0].ns, &containers[1].ns, containers[1].ip)?;
        lab.host(2).overlay("cluster rotate-ca")?;
        load.wait_for(500)?;
        let rotated = lab.host(1).overlay_json("cluster rotate-ca")?;
        load.wait_for(500)?;
        let report = load.finish()?;
        ensure!(for_keys()? == before, "a key was missing: {report:?}");
        ensure!(report.bytes_received == report.bytes_sent, "{report:?}");
        ensure!(report.received == report.sent, "{report:?}");
        for number in [1, 2, 4] {
            ensure!(rotated["fingerprint"] == Identity::of(lab.host(number))?.fingerprint());
        }
        for to in ports {
            ensure!(!is_welcome(lab.router(), to, Some(&forged))?, "at {to:?}");
        }
        for token in [
            old_token.as_str(),
            limited["token"].as_str().context("no token")?,
        ] {
            refuses(lab, 5, token, "rotate-ca")?;
        }

        // Members restart with the tokens in their configuration, and new hosts join.
        cluster.restart_with(4, &old_join)?;
        cluster.restart_with(1, "")?;
        cluster.join(5, &join_args(lab.host(2), false)?)?;
        containers.push(attach(5)?);
        all_reach_each_other(&containers, HEALED)?;
        lab.verify_clean(HEALED)
    });
}
