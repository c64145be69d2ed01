//! The services on the status page, and the picture of their connections.

use std::net::IpAddr;
use std::time::Duration;

use anyhow::{Result, ensure};
use overlay_lab::{Container, Lab, Teller, Told, wait_until};
use serde_json::json;

use super::browser::{Page, has_row};

/// The server is on the other host, which therefore has the record.
pub fn shows_services_and_connections(
    page: &mut Page,
    lab: &Lab,
    client: &Container,
) -> Result<()> {
    let (host, ns) = (lab.host(2), lab.add_container("db")?);
    host.overlay("service create db --network uber-net --publish 8080:80")?;
    page.wait(
        "a service lacks tasks",
        &has_row("services", &["db", "0/0", "8080:80/tcp"]),
    )?;
    let db = Container::attach(host, &ns, "db.1", "--network uber-net --service db")?;
    page.wait(
        "its task is ready",
        &has_row("services", &["db", "1/1", "host2"]),
    )?;
    let allow = |port| {
        host.overlay(&format!("policy add p{port} --network uber-net --to service:db --from container:test.1 --port {port}/tcp --audit"))
    };
    allow(80)?;
    for port in [80, 22] {
        Teller::serve(&ns, port, "db")?;
        wait_until("it answers", Duration::from_secs(20), || {
            Told::connect(&client.ns, (db.ip, port)).is_ok()
        })?;
    }
    let has_line = |class, text| {
        format!(
            "[...document.querySelectorAll('#connections path.{class}')].some(line => line.textContent === 'test.1 to db, {text}')"
        )
    };
    page.wait("one is allowed", &has_line("good", "tcp 80: allowed"))?;
    page.wait(
        "the other is not",
        &has_line("bad", "tcp 22: would be denied"),
    )?;
    allow(22)?;
    page.wait(
        "a new policy counts",
        &has_line("good", "tcp 22, tcp 80: allowed"),
    )?;
    shows_an_incident(page, lab, client)
}

/// The service `db` has no server at port 99, and accepts no other connection through its VIP.
fn shows_an_incident(page: &mut Page, lab: &Lab, client: &Container) -> Result<()> {
    let host = lab.host(2);
    let vip: IpAddr =
        serde_json::from_value(host.overlay_json("service inspect db")?[0]["vips"][0].clone())?;
    let is_red = "document.querySelector('#services tr:nth-child(3) td.bad')?.innerText === 'db' \
                  && Number(document.querySelector('#services td.number.bad').innerText) > 0";
    wait_until(
        "the failing service is red, and comes first",
        Duration::from_secs(40),
        || {
            Told::connect(&client.ns, (vip, 99)).is_err()
                && page.value(is_red).is_ok_and(|is| is == true)
        },
    )?;
    page.wait(
        "its box is red",
        "document.querySelector('#connections g.failing')?.dataset.end === 'service:db'",
    )?;
    page.wait(
        "its finding is shown",
        &has_row("findings", &["service-refuses", "host1", "port 99"]),
    )?;
    host.overlay(
        "policy add enforced --network uber-net --to service:db --from service:api --port 5432/tcp --force",
    )?;
    page.wait(
        "an enforced policy has a line",
        "[...document.querySelectorAll('#connections path.policy')].some(line => line.textContent.startsWith('api to db, tcp 5432'))",
    )?;
    page.wait(
        "it denies what only policies in audit mode allow",
        "document.querySelector('#connections path.denied')?.textContent.match(/^test.1 to db, .*tcp 80.*: denied$/) != null",
    )
}

/// Draws ten stacks behind one proxy. One name is HTML, and all are long.
pub fn fifty_services_stay_legible(page: &mut Page) -> Result<()> {
    let name = |number: usize| match number {
        0 => "service:<img src=x onerror=alert(1)>".to_owned(),
        _ => format!(
            "service:stack{}_notification-dispatcher-{number}",
            number / 5
        ),
    };
    let edge = |from: String, to, port: usize| json!({"network": "shared", "from": from, "to": name(to), "traffic": format!("tcp {port}"), "allowed": port != 33, "enforced": false});
    let mut edges = vec![edge("outside".to_owned(), 0, 443)];
    for to in 1..50 {
        // In each stack, a front end calls an API, which calls three servers. The first of these calls back.
        let first = to / 5 * 5;
        edges.push(edge(
            name([0, first, first + 1, first + 1, first + 1][to % 5]),
            to,
            to,
        ));
        edges.extend((to % 5 == 2).then(|| edge(name(to), first, 80)));
    }
    let measured = page.value(&format!(
        "connections = {}; failingServices.clear(); {}",
        json!({"edges": edges}),
        include_str!("page_services.js")
    ))?;
    let view = |boxes, lines, backwards| json!({"boxes": boxes, "lines": lines, "backwards": backwards, "overlaps": 0, "cutOff": 0, "images": 0});
    ensure!(
        measured == json!([view(51, 60, 10), view(2, 1, 0), view(2, 1, 0)]),
        "{measured:#}"
    );
    page.value("focused = null; byId('only-denied').click()")
        .map(drop)
}
