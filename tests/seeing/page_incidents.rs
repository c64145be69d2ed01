//! The status page in incidents, and in the hands of somebody who needs it then.

use anyhow::{Context as _, Result, ensure};
use overlay_lab::AgentProc;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::json;

use super::browser::{Page, has_row};

/// Gives the page the responses of incidents that would take a lab minutes, or fifty services.
pub fn scripted_incidents_are_shown_truly(page: &mut Page) -> Result<()> {
    let mistakes = page.value(include_str!("page_incidents.js"))?;
    ensure!(mistakes == json!([]), "{mistakes:#}");
    // The page must forget what the script has told it.
    page.call("Page.reload", json!({}))?;
    page.wait(
        "the page is back",
        "!window.isScripted && document.querySelector('#connections g') !== null",
    )
}

/// Space selects an end and Escape clears that, and both leave the focus where it is.
pub fn the_keyboard_selects_in_the_picture(page: &mut Page) -> Result<()> {
    page.value("document.querySelector('#connections g[data-end=\"service:db\"]').focus()")?;
    for (key, is_pressed) in [(" ", "true"), ("Escape", "false")] {
        for kind in ["keyDown", "keyUp"] {
            page.call("Input.dispatchKeyEvent", json!({"type": kind, "key": key}))?;
        }
        let active = page.value(
            "['data-end', 'aria-pressed'].map((name) => document.activeElement.getAttribute(name))",
        )?;
        ensure!(
            active == json!(["service:db", is_pressed]),
            "{key:?}: {active}"
        );
    }
    Ok(())
}

/// `agent` is that of host2, which has the task of `db`.
pub fn a_frozen_agents_rates_are_unknown(page: &mut Page, agent: &AgentProc) -> Result<()> {
    let is_known = format!(
        "{} && byId('uncounted').hidden",
        has_row("services", &["db", "0.0"])
    );
    page.wait("the rates are known", &is_known)?;
    let pid = Pid::from_raw(agent.pid().try_into()?).context("no pid")?;
    kill_process(pid, Signal::STOP)?;
    let shown = page.wait(
        "the rates are unknown, and nothing is green",
        &format!(
            "{} && !document.querySelector('#services .good') && byId('uncounted').innerText.includes('host2')",
            has_row("services", &["db", "?"])
        ),
    );
    kill_process(pid, Signal::CONT)?;
    shown?;
    page.wait("the rates are known again", &is_known)
}

/// The page is as narrow as a phone.
pub fn a_findings_text_is_on_the_screen(page: &mut Page) -> Result<()> {
    let edges = page.value(
        "health[0].findings = [{ level: 'fault', code: 'encryption-incomplete', subject: 'network shop_backend', \
             problem: 'see ' + 'a'.repeat(80) }];
         showHealth();
         [...byId('findings').querySelectorAll('td')].map((cell) => cell.getBoundingClientRect().right)",
    )?;
    let edges: Vec<f64> = serde_json::from_value(edges)?;
    ensure!(
        edges.len() >= 5 && edges.iter().all(|right| *right <= 360.0),
        "{edges:?}"
    );
    Ok(())
}
