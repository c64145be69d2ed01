//! The status page of a swarm, in a real browser.
//!
//! ```text
//!   router ─┬─ host1: a manager, with the page and chromium
//!           └─ host2, host3: managers, which are cut off in the end
//! ```

use anyhow::{Context as _, Result};
use overlay_lab::require_program;

use crate::BIN;
use crate::docker::swarm::bed::{DRIVER, SERVER, wait_slowly, with_hosts};
use crate::seeing::WEB;
use crate::seeing::browser::{Page, has_row};

#[test]
fn the_page_shows_wanted_tasks_stacks_and_a_lost_quorum() {
    let chromium = require_program("chromium");
    with_hosts(BIN, 3, None, |bed| {
        bed.init_swarm("")?;
        bed.join_swarm("manager")?;
        bed.start_agents()?;
        bed.agents[0].take().context("no agent")?.stop()?;
        bed.start_agent(1, &format!("--metrics {WEB}"))?;
        bed.wait_for_driver()?;
        bed.docker(1)
            .docker(&format!("network create -d {DRIVER} shop_net"))?;
        for (name, options) in [
            ("shop_web", "--mode global"),
            ("shop_api", "--replicas 4 --replicas-max-per-node 1"),
            ("shop_db", "--constraint node.labels.disk==ssd"),
        ] {
            bed.service(name, &format!("--network shop_net {options}"), &[], SERVER)?;
        }
        let url = format!("http://{WEB}/");
        let mut page = Page::open(bed.lab, &bed.lab.host(1).ns, &chromium, &url, [1280, 900])?;
        shows(&mut page, "services", &["shop_web", "3/3", "0.0"])?;
        shows(&mut page, "services", &["stack shop"])?;
        shows(&mut page, "services", &["shop_api", "3/4"])?;
        shows(&mut page, "services", &["shop_db", "0/1"])?;
        shows(
            &mut page,
            "findings",
            &["outage", "shop_db", "no ready task"],
        )?;

        bed.lab.unplug(2)?;
        bed.lab.unplug(3)?;
        shows(&mut page, "findings", &["swarm-leaderless", "host1"])?;
        shows(&mut page, "services", &["shop_web", "1/?"])?;
        page.wait(
            "nothing is green",
            "!document.querySelector('#services .good')",
        )?;

        bed.lab.plug(2)?;
        bed.lab.plug(3)?;
        shows(&mut page, "services", &["shop_web", "3/3", "0.0"])?;
        let is_leaderless = has_row("findings", &["swarm-leaderless"]);
        wait_slowly("all managers have a leader", || {
            Ok(page.value(&is_leaderless)? == false)
        })?;
        bed.docker(1)
            .docker("service rm shop_web shop_api shop_db")
            .map(drop)
    });
}

/// Waits for a row with these words for as long as Swarm may take.
fn shows(page: &mut Page, table: &str, words: &[&str]) -> Result<()> {
    let shown = wait_slowly(&format!("{table}: {words:?}"), || {
        Ok(page.value(&has_row(table, words))? == true)
    });
    shown.with_context(|| page.value("document.body.innerText").unwrap_or_default())
}
