//! A stack goes from no policies, through audit mode and `policy suggest`, to enforced labels.
//!
//! ```text
//!   outside ── :8090 ── proxy ── api ─┬─ db
//!                                     └─ pay.example.test, outside
//! ```

mod mesh;

use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use overlay_lab::{Dockerd, Host, IMAGE, NameServer, Ns, Teller, http};

use super::bed::{Bed, DRIVER, RESOLVER, wait_slowly};
use super::reports;
use crate::bridge::connects;

/// The port of the outside server.
const PORT: u16 = 7443;

const SUGGESTED: &str = r#"# shop
services:
  api:
    labels:
      overlay-dp.policy.from-proxy-tcp-80: "--from service:proxy --proto tcp --port 80"
      overlay-dp.policy.to-db-tcp-80: "--egress --to service:db --proto tcp --port 80"
      overlay-dp.policy.to-pay.example.test-tcp-7443: "--egress --to dns:pay.example.test --proto tcp --port 7443"
  db:
    labels:
      overlay-dp.policy.from-api-tcp-80: "--from service:api --proto tcp --port 80"
  proxy:
    labels:
      overlay-dp.policy.from-outside-tcp-80: "--from outside --proto tcp --port 80"
"#;

/// A service on a host, which responds with the output of a command.
fn service(name: &str, host: &Host, command: &str) -> String {
    let node = host.ns.name();
    format!(
        r#"  {name}:
    image: {IMAGE}
    init: true
    networks: [net]
    command:
      - /bin/sh
      - -c
      - /busybox mkdir -p /w/cgi-bin; printf '#!/bin/sh\nprintf "\\r\\n"; {command}' > /w/cgi-bin/x;
        /busybox chmod +x /w/cgi-bin/x; exec /busybox httpd -f -p 80 -h /w
    healthcheck: {{test: /busybox pidof busybox, interval: 500ms, start_period: 60s}}
    deploy:
      placement: {{constraints: [node.hostname=={node}]}}
      update_config: {{order: start-first, monitor: 1s}}
"#
    )
}

fn deploy(bed: &Bed, labels: Option<&str>) -> Result<()> {
    let get = |name| format!("/busybox wget -qO- http://{name}/cgi-bin/x");
    let pay = format!("/busybox nc pay.example.test {PORT} < /dev/null");
    let stack = [
        format!("networks:\n  net:\n    driver: {DRIVER}\nservices:\n"),
        service("db", bed.lab.host(1), "echo db"),
        service("api", bed.lab.host(2), &format!("{}; {pay}", get("db"))),
        service("proxy", bed.lab.host(1), &get("api")),
        "    ports: ['8090:80']\n".to_owned(),
    ];
    let mut command = "stack deploy --resolve-image never".to_owned();
    for (number, text) in [stack.concat().as_str()]
        .into_iter()
        .chain(labels)
        .enumerate()
    {
        let file = Dockerd::dir(bed.lab, 1).join(format!("stack{number}.yml"));
        std::fs::write(&file, format!("version: '3.8'\n{text}"))?;
        command += &format!(" -c {}", file.display());
    }
    bed.docker(1).docker(&format!("{command} shop")).map(drop)
}

fn request(from: &Ns, to: SocketAddr) -> Result<()> {
    let body = http::get(from, &to.to_string(), "/cgi-bin/x")?.ok()?;
    ensure!(body.starts_with("db\npay "), "the response is '{body}'");
    Ok(())
}

pub fn policies_are_adopted(bed: &mut Bed) -> Result<()> {
    let resolver = NameServer::start(bed.lab.router(), RESOLVER)?;
    let other = "203.0.113.10".parse()?;
    bed.outside
        .ns
        .run(&format!("ip addr add {other}/24 dev eth0"))?;
    resolver.set("pay.example.test", [bed.outside.ip]);
    resolver.set("other.example.test", [other]);
    Teller::serve(&bed.outside.ns, PORT, "pay")?;
    deploy(bed, None)?;
    let (outside, published) = (&bed.outside.ns, (bed.lab.host(2).ip, 8090).into());
    wait_slowly("the stack answers", || {
        request(outside, published).map(|()| true)
    })?;

    let is_done = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let load = scope.spawn(|| {
            while !is_done.load(Ordering::Relaxed) {
                request(outside, published).context("a request has failed")?;
                std::thread::sleep(Duration::from_millis(100));
            }
            anyhow::Ok(())
        });
        let adopted = audit_and_enforce(bed);
        is_done.store(true, Ordering::Relaxed);
        load.join().expect("the client has panicked").and(adopted)
    })?;
    request(outside, published)?;

    let (host, api) = (bed.lab.host(2), bed.enter(2, "shop_api")?);
    ensure!(
        api.run("dig @127.0.0.11 +short +tcp pay.example.test")?
            .contains("203.0.113.9")
    );
    ensure!(!connects(&api, (other, PORT).into()));
    let flow = host.first_monitored("--reason policy", || {
        connects(&api, (bed.outside.ip, PORT + 1).into());
    })?;
    ensure!(
        flow["domain"] == "pay.example.test" && flow["policy"] == "no egress policy allows it",
        "{flow}"
    );
    bed.kill_agent(2);
    bed.start_agent(2, "")?;
    wait_slowly("the next agent has loaded its rules", || {
        host.overlay("verify").map(|_| true)
    })?;
    ensure!(connects(&api, (bed.outside.ip, PORT).into()));

    labels_of_a_service(bed)?;
    bed.docker(1).docker("stack rm shop")?;
    wait_slowly("the policies have gone with the stack", || {
        Ok(!host.overlay("policy ls")?.contains("shop")
            && !host.overlay("network ls")?.contains("shop"))
    })
}

fn audit_and_enforce(bed: &Bed) -> Result<()> {
    let host = bed.lab.host(1);
    host.overlay("policy default shop_net audit")?;
    host.overlay("policy add try --network shop_net --egress --from service:shop_api --to service:shop_db --audit")?;
    let suggest = |more| {
        let all = host.overlay(&format!("policy suggest shop_net --labels {more}"))?;
        // Docker's resolver may ask from the task's namespace. Allowed names don't need that.
        let needed = all
            .lines()
            .filter(|line| !line.contains(&format!("{RESOLVER}-udp-53")));
        anyhow::Ok(
            needed
                .map(|line| line.to_owned() + "\n")
                .collect::<String>(),
        )
    };
    // The first connection may be to an address whose query nobody has watched.
    wait_slowly("the name is seen", || {
        Ok(suggest("--reset")?.contains("dns:"))
    })?;
    wait_slowly("all connections are seen", || {
        let labels = suggest("")?;
        ensure!(labels == SUGGESTED, "{labels}");
        Ok(true)
    })?;
    let services = [(1, "shop_db"), (2, "shop_api"), (1, "shop_proxy")];
    let before = services.map(|(number, name)| bed.task(number, name).unwrap_or_default());
    deploy(bed, Some(&suggest("")?))?;
    for ((number, name), old) in services.into_iter().zip(before) {
        wait_slowly(&format!("{name} is updated"), || {
            Ok(!bed.tasks(number, name)?.contains(&old))
        })?;
    }
    host.overlay("policy rm try")?;
    host.overlay("policy default shop_net deny")?;
    let listed = host.overlay("policy ls --network shop_net")?;
    ensure!(listed.matches("stack:shop").count() == 5, "{listed}");
    Ok(())
}

/// They change without a restart of the tasks.
fn labels_of_a_service(bed: &Bed) -> Result<()> {
    let (proxy, db) = (
        bed.enter(1, "shop_proxy")?,
        (bed.vip(1, "shop_db")?, 80).into(),
    );
    ensure!(!connects(&proxy, db));
    for (value, passes) in [("--from=service:proxy", true), ("--from=proxy", false)] {
        let update = format!(
            "service update -d --no-resolve-image --label-add overlay-dp.policy.more={value} shop_db"
        );
        bed.docker(1).docker(&update)?;
        wait_slowly(&format!("{value} applies"), || {
            Ok(connects(&proxy, db) == passes)
        })?;
    }
    reports(
        bed.lab.host(1),
        &["closed because of label overlay-dp.policy.more"],
    )
}
