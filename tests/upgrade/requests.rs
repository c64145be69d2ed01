//! Commands and plugins of one version with the agent of the other, as between an upgrade of the
//! package and the agent's restart.

use std::io::{Read as _, Write as _};
use std::os::unix::net::UnixStream;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use overlay_lab::cni::{Runtime, conf};
use overlay_lab::{Host, Lab, LabSpec, released, test};
use serde_json::{Value, json};

use super::BIN;

/// Commands that both versions can carry out.
const COMMANDS: [&str; 14] = [
    "network create plain",
    "service create web --network net --publish 8080:80",
    "policy add in --network net --to service:web",
    "network create shop --label team=red",
    "policy add named --network net --to container:box",
    "policy add out --network net --egress --from service:web",
    "service create ftp --network net -p 2100-2109:2100-2109",
    "service update web --publish-add 8443:443",
    "container add a --network net --netns NETNS -p 38:38/sctp",
    "token create",
    "policy add try --network net --to service:web --audit",
    "policy add pay --network plain --egress --to dns:example.com",
    "policy default plain audit",
    "network create closed --policy-default deny",
];

#[test]
fn a_request_is_carried_out_in_full_or_refused() {
    let released = released();
    let spec = LabSpec {
        hosts: 1,
        containers: 3,
        ..LabSpec::default()
    };
    test(&released, spec, |lab| {
        let host = lab.host(1);
        let agent = lab.start_agent(1, "")?;
        host.install(Path::new(BIN));
        start_containers(lab)?;
        run_commands(lab)?;
        later_requests_are_refused(host)?;
        host.overlay("detach --force")?;
        drop(agent);

        let agent = lab.start_agent(1, "")?;
        host.install(Path::new(&released));
        start_containers(lab)?;
        run_commands(lab)?;
        host.install(Path::new(BIN));
        later_requests_are_refused(host)?;
        Ok(agent)
    });
}

fn run_commands(lab: &Lab) -> Result<()> {
    for line in COMMANDS {
        lab.host(1)
            .overlay(&line.replace("NETNS", lab.c(3).name()))?;
    }
    Ok(())
}

/// A pod, and a container of podman with two ports that it has merged into a range.
fn start_containers(lab: &Lab) -> Result<()> {
    let (host, runtime) = (lab.host(1), Runtime::new(lab.host(1)));
    let pod = conf("1.0.0", "net", &json!({ "subnet": "10.5.0.0/24" }));
    let args = "K8S_POD_NAMESPACE=shop;K8S_POD_NAME=web;K8S_POD_UID=1";
    runtime.add(lab.c(1), "pod", args, &pod)?;
    let range = json!({ "hostPort": 90, "containerPort": 90, "range": 2 });
    let more = json!({ "runtimeConfig": { "portMappings": [range] } });
    runtime.add(
        lab.c(2),
        "box",
        "K8S_POD_NAME=box",
        &conf("1.0.0", "net", &more),
    )?;
    let listed = host.overlay("container ls")?;
    ensure!(listed.contains("90-91:90-91"), "{listed}");
    Ok(())
}

/// The names of all networks, services, policies and containers.
fn objects(host: &Host) -> Result<Vec<Value>> {
    let mut names = Vec::new();
    for kind in ["network", "service", "policy", "container"] {
        let rows = host.overlay_json(&format!("{kind} ls"))?;
        let rows = rows.as_array().context("not a list")?;
        names.extend(rows.iter().map(|row| row["name"].clone()));
    }
    Ok(names)
}

/// What a client of a later version, or a script, might send. This version's client relies on the previous agent
/// refusing it too.
fn later_requests_are_refused(host: &Host) -> Result<()> {
    let before = objects(host)?;
    let policy = |field: &str, value| json!({ "name": "x", "network": "net", field: value });
    let port = json!({ "host_port": 1, "port": 1, "mode": "host" });
    for (line, body, status, named) in [
        (
            "POST /v1/policies",
            policy("log", json!(true)),
            422,
            "'log'",
        ),
        (
            "POST /v1/policies",
            policy("action", json!("reject")),
            422,
            "reject",
        ),
        (
            "POST /v1/services",
            policy("publish", json!([port])),
            422,
            "'publish.mode'",
        ),
        (
            "DELETE /v1/policies/in",
            json!({ "dry_run": true }),
            422,
            "'dry_run'",
        ),
        (
            "DELETE /v1/policies/in?dry_run=1",
            json!({}),
            400,
            "'dry_run'",
        ),
        ("PUT /v1/policies/in", json!({}), 405, "method"),
        ("POST /v1/policies/in/pause", json!({}), 404, "path"),
    ] {
        let socket = format!("/run/overlay-dp/{}/api.sock", host.instance);
        let (mut stream, body) = (UnixStream::connect(socket)?, body.to_string());
        let headers = format!(
            "content-type: application/json\r\ncontent-length: {}",
            body.len()
        );
        stream.write_all(format!("{line} HTTP/1.0\r\n{headers}\r\n\r\n{body}").as_bytes())?;
        let mut response = String::new();
        stream.read_to_string(&mut response)?;
        let words = [&format!("HTTP/1.0 {status}"), named, "restart the agent"];
        ensure!(
            words.iter().all(|it| response.contains(it)),
            "{line}: {response}"
        );
    }
    ensure!(objects(host)? == before);
    Ok(())
}
