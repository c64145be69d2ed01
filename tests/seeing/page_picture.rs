//! Takes the manual's picture of the status page: a shop whose search service has stopped listening.
//!
//! ```text
//!   outside ── router ─┬─ host1: proxy, web, api, db
//!                      └─ host2: proxy, web, api, cache, search
//! ```

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use anyhow::{Context as _, Result};
use overlay_lab::{
    Cluster, Container, Lab, LabSpec, Ns, Outside, Teller, Told, require_program, test, wait_until,
};
use serde_json::json;

use super::browser::Page;
use super::{BIN, WEB};

const PICTURE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/docs/status-page.png");
/// Each service with its port, its number of tasks, and the services that may call it.
const SERVICES: [(&str, u16, usize, &[&str]); 6] = [
    ("proxy", 443, 2, &[]),
    ("web", 80, 2, &["proxy"]),
    ("api", 3000, 2, &["proxy", "web"]),
    ("cache", 6379, 1, &["api"]),
    ("db", 5432, 1, &["api"]),
    ("search", 9200, 1, &["api"]),
];
const SHOWS_ALL: &str = "document.querySelectorAll('#connections path.good').length === 6 \
    && document.querySelectorAll('#connections path.bad').length === 1 \
    && document.querySelector('#findings').innerText.includes('service-refuses') \
    && document.querySelector('#services td.number.bad') !== null";

/// A client's namespace, and its server.
type Call = (Ns, (IpAddr, u16));

#[test]
#[ignore = "it replaces docs/status-page.png"]
fn write_the_manuals_picture() {
    let chromium = require_program("chromium");
    let spec = LabSpec {
        containers: 0,
        ..LabSpec::default()
    };
    test(BIN, spec, |lab| {
        let _cluster = Cluster::start(lab, 1, &format!("--metrics {WEB}"))?;
        let calls = start_shop(lab)?;
        let url = format!("http://{WEB}/");
        let mut page = Page::open(lab, &lab.host(1).ns, &chromium, &url, [1280, 900])?;
        wait_until("the page shows the shop", Duration::from_secs(60), || {
            for (client, server) in &calls {
                // Those to the search service fail.
                let _ = Told::connect(client, *server);
            }
            page.value(SHOWS_ALL).is_ok_and(|shows| shows == true)
        })
        .with_context(|| page.value("document.body.innerText").unwrap_or_default())?;
        let height = page.value("byId('connections').getBoundingClientRect().bottom + 12")?;
        let clip = json!({"x": 0, "y": 0, "width": 1280, "height": height, "scale": 1});
        let options = json!({"clip": clip, "captureBeyondViewport": true});
        let shot = page.call("Page.captureScreenshot", options)?;
        let text = shot["data"].as_str().context("no picture")?;
        std::fs::write(PICTURE, data_encoding::BASE64.decode(text.as_bytes())?)?;
        lab.verify_clean(Duration::from_secs(30))
    });
}

/// Returns the connections that its clients make.
fn start_shop(lab: &Lab) -> Result<Vec<Call>> {
    let host = lab.host(1);
    host.overlay("network create shop")?;
    let (mut clients, mut servers) = (BTreeMap::new(), BTreeMap::new());
    let mut last_server = None;
    for (index, (name, port, tasks, _)) in SERVICES.into_iter().enumerate() {
        let publish = if name == "proxy" {
            "--publish 443:443"
        } else {
            ""
        };
        let service =
            host.overlay_json(&format!("service create {name} --network shop {publish}"))?;
        let vip: IpAddr = serde_json::from_value(service["vips"][0].clone())?;
        servers.insert(name, (vip, port));
        for number in 1..=tasks {
            let task = format!("{name}.{number}");
            let ns = lab.add_container(&format!("{name}{number}"))?;
            let options = format!("--network shop --service {name}");
            Container::attach(lab.host(1 + (index + number) % 2), &ns, &task, &options)?;
            last_server = Some(Teller::serve(&ns, port, &task)?);
            clients.insert(name, ns);
        }
    }
    let mut calls = vec![
        (Outside::connect(lab)?.ns, (host.ip.into(), 443)),
        // No policy allows this one.
        (clients["web"].clone(), servers["db"]),
    ];
    for (name, port, _, callers) in SERVICES {
        for caller in callers {
            host.overlay(&format!(
                "policy add {caller}-{name} --network shop --from service:{caller} --to service:{name} \
                 --port {port}/tcp --audit"
            ))?;
            calls.push((clients[caller].clone(), servers[name]));
        }
    }
    // Audit mode only records connections that were accepted.
    for (client, server) in &calls {
        wait_until("the shop works", Duration::from_secs(20), || {
            Told::connect(client, *server).is_ok()
        })?;
    }
    last_server.context("no search service")?.close()?;
    Ok(calls)
}
