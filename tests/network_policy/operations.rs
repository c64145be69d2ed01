//! What happens to clusters over the years: restores, overload, hanging kubelets, nodes that are off.

use std::io::Write as _;
use std::process::Stdio;
use std::slice;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use overlay_lab::{Lab, LabSpec, Teller, test, wait_until};
use serde_json::json;

use super::api_server::ApiServer;
use super::differences::wait_for_difference;
use super::pods::{Pod, know, know_as, only, reaches};
use super::{ATTACH, BIN, Policies, SOON, app, begin, install};

/// Sets the clock beyond the 90 days of a certificate. The dynamic linker expands `$LIB`.
const MONTHS_LATER: &str = "'LD_PRELOAD=/usr/$LIB/faketime/libfaketime.so.1' FAKETIME=+100d \
                            FAKETIME_DONT_FAKE_MONOTONIC=1";

#[test]
fn policies_follow_pods_and_an_api_server_in_trouble() {
    let spec = LabSpec {
        containers: 4,
        ..LabSpec::default()
    };
    test(BIN, spec, |lab| {
        let server = begin(lab)?;
        let agents = [lab.start_agent(1, ATTACH)?, lab.start_agent(2, ATTACH)?];
        server.apply("namespaces", json!({ "metadata": { "name": "shop" } }));
        know(&server, "shop/web", json!({ "app": "web" }));
        let web = Pod::attach(lab.host(1), lab.c(1), "shop/web")?;
        Teller::serve(&web.ns, 80, "web")?;
        let db = a_successor_takes_over_the_identity(lab, &server, &web)?;
        policies_apply_after_a_restore(lab, &server, &web, &db)?;
        an_overloaded_server_is_left_alone(lab, &server, &web, &db)?;
        Ok(agents)
    });
}

/// A StatefulSet's pod is deleted by force, and still runs. Returns its successor.
fn a_successor_takes_over_the_identity(lab: &Lab, server: &ApiServer, web: &Pod) -> Result<Pod> {
    let (path, labels) = ("shop/db-0", json!({ "app": "db" }));
    know(server, path, labels.clone());
    let old = Pod::attach(lab.host(2), lab.c(2), path)?;
    allow_db(server);
    only(
        "the first one is let in",
        slice::from_ref(&old),
        &web.at(80),
        path,
    )?;
    know_as(server, path, "second", labels.clone());
    let second = Pod::attach_as(lab.host(1), lab.c(3), path, "second")?;
    only(
        "the second one is let in",
        slice::from_ref(&second),
        &web.at(80),
        path,
    )?;
    only(
        "the first one is not",
        slice::from_ref(&old),
        &web.at(80),
        "",
    )?;
    // The host of the server knows this one only by its name.
    know_as(server, path, "third", labels);
    let third = Pod::attach_as(lab.host(2), lab.c(4), path, "third")?;
    only(
        "the third one is let in",
        slice::from_ref(&third),
        &web.at(80),
        path,
    )?;
    only(
        "the second one is not",
        slice::from_ref(&second),
        &web.at(80),
        "",
    )?;
    Ok(third)
}

fn allow_db(server: &ApiServer) {
    let ingress = json!([{ "from": [{ "podSelector": app("db") }] }]);
    Policies(server).apply(
        "web",
        json!({ "podSelector": app("web"), "ingress": ingress }),
    );
}

fn policies_apply_after_a_restore(
    lab: &Lab,
    server: &ApiServer,
    web: &Pod,
    db: &Pod,
) -> Result<()> {
    server.lose_etcd();
    wait_for_difference(lab.host(1), "networkpolicies: it answers 503")?;
    server.restore_etcd();
    Policies(server).apply("web", json!({ "podSelector": app("web") }));
    only("the new policy holds", slice::from_ref(db), &web.at(80), "")
}

fn an_overloaded_server_is_left_alone(
    lab: &Lab,
    server: &ApiServer,
    web: &Pod,
    db: &Pod,
) -> Result<()> {
    lab.verify_clean(2 * SOON)?;
    server.overload(Duration::from_secs(3));
    allow_db(server);
    wait_until("the agents return", 2 * SOON, || {
        reaches(&db.ns, web.at(80)[0])
    })?;
    let requests = server.turned_away();
    ensure!(requests <= lab.hosts().len(), "{requests} requests");
    Ok(())
}

#[test]
fn pods_that_end_while_the_agent_is_down_leave_no_rules() {
    let spec = LabSpec {
        hosts: 1,
        ..LabSpec::default()
    };
    test(BIN, spec, |lab| {
        let (server, host) = (begin(lab)?, lab.host(1));
        Policies(&server).apply(
            "default",
            json!({ "podSelector": {}, "policyTypes": ["Egress"] }),
        );
        let agent = lab.start_agent(1, ATTACH)?;
        let attach = |number, path| {
            know(&server, path, json!({}));
            Pod::attach(host, lab.c(number), path)
        };
        let (ended, running) = (attach(1, "shop/ended")?, attach(2, "shop/running")?);
        let is_filtered = |pod: &Pod| {
            let list = format!(
                "nft -j list set inet overlay-dp_{} pods-filtered-ipv4",
                host.instance
            );
            anyhow::Ok(host.ns.run(&list)?.contains(&format!("\"{}\"", pod.ips[0])))
        };
        ensure!(is_filtered(&ended)?);
        agent.kill();
        ended.ns.run("ip link del eth0")?;
        let agent = lab.start_agent(1, ATTACH)?;
        wait_until("its rules are gone", SOON, || {
            matches!(is_filtered(&ended), Ok(false))
        })?;
        ensure!(is_filtered(&running)?);
        Ok(agent)
    });
}

#[test]
fn a_pod_whose_rules_can_not_be_loaded_does_not_start() {
    let spec = LabSpec {
        hosts: 1,
        ..LabSpec::default()
    };
    test(BIN, spec, |lab| {
        let server = begin(lab)?;
        let host = lab.host(1);
        // A table with the flag `owner` can only be changed by the process that has created it.
        let mut nft = host.ns.cmd("nft", ["--interactive"]);
        let mut owner = nft.stdin(Stdio::piped()).stdout(Stdio::null()).spawn()?;
        let mut input = owner.stdin.take().context("no standard input")?;
        writeln!(
            input,
            "add table inet overlay-dp_{} {{ flags owner; }}",
            host.instance
        )?;
        wait_until("the table has an owner", SOON, || {
            host.ns
                .run("nft list ruleset")
                .is_ok_and(|rules| rules.contains("flags owner"))
        })?;
        Policies(&server).apply("default", json!({ "podSelector": {} }));
        let pods = ["shop/closed", "ops/open"];
        pods.iter().for_each(|pod| know(&server, pod, json!({})));
        let agent = lab.start_agent(1, ATTACH)?;
        let refused = Pod::attach(host, lab.c(1), pods[0]).err();
        let refused = format!("{:#}", refused.context("it is attached without rules")?);
        ensure!(refused.contains("policies can't be loaded"), "{refused}");
        ensure!(lab.c(1).run("ip link show eth0").is_err());
        Pod::attach(host, lab.c(2), pods[1])?;
        drop(input);
        owner.wait()?;
        // The agent tries again by itself.
        lab.verify_clean(SOON)?;
        Pod::attach(host, lab.c(1), pods[0])?;
        Ok(agent)
    });
}

#[test]
fn nodes_with_long_names_return_after_months_and_check_their_range() {
    test(BIN, LabSpec::default(), |lab| {
        let server = begin(lab)?;
        let spec = json!({ "podCIDRs": ["10.42.1.0/24"] });
        server.apply(
            "nodes",
            json!({ "metadata": { "name": "any" }, "spec": spec }),
        );
        let node = |number| format!("node{number}.{}example", "a-long-domain.".repeat(5));
        let start =
            |number| lab.start_agent(number, &format!("{ATTACH} --host-name {}", node(number)));
        let agents = [start(1)?, start(2)?];
        for agent in agents.into_iter().rev() {
            agent.stop()?;
        }
        install(lab, MONTHS_LATER)?;
        let agents = [start(1)?, start(2)?];
        let hosts = lab.host(1).overlay_json("host ls")?;
        ensure!(hosts.as_array().context("no list")?.len() == 2, "{hosts:#}");
        ensure!(lab.host(2).log().contains("has expired: joining again"));
        ensure!(!lab.host(1).log().contains("overlay-dp detach"));
        lab.verify_clean(2 * SOON)?;

        let host = lab.host(2);
        host.overlay("network create uber-net --subnet 10.244.0.0/16")?;
        wait_for_difference(host, "podCIDR 10.42.1.0/24")?;
        drop(agents);
        Ok(())
    });
}
