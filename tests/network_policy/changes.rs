//! Pods, agents and API servers that come and go.

use anyhow::{Context as _, Result, ensure};
use overlay_lab::{AgentProc, Lab, Teller};
use serde_json::json;

use super::api_server::ApiServer;
use super::differences::wait_for_difference;
use super::pods::{Pod, know, only, who};
use super::{ATTACH, Policies, app};

/// A new pod's rules apply from its first packet on. If they aren't known, it isn't attached.
pub fn new_pods_are_never_open(
    lab: &Lab,
    policies: &Policies<'_>,
    server: &ApiServer,
    all: &[Pod],
) -> Result<()> {
    policies.apply("default", json!({ "podSelector": {} }));
    let (host, ns) = (lab.host(1), lab.c(5));
    let path = "shop/a-pod-whose-name-is-too-long-to-be-an-endpoint-s-as-it-often-happens";
    Teller::serve(ns, 80, "late")?;
    let unknown = Pod::attach(host, ns, path).err();
    let unknown = format!("{:#}", unknown.context("it is attached without rules")?);
    ensure!(
        unknown.contains("\"code\":11"),
        "not to be tried again: {unknown}"
    );
    know(server, path, json!({ "app": "late" }));
    let late = Pod::attach(host, ns, path)?;
    let found = who(all, &late.at(80));
    ensure!(found.is_empty(), "{found} reach a new pod");
    let spec = json!({ "podSelector": app("late"), "ingress": [{ "from": [{ "podSelector": app("api") }] }] });
    policies.apply("late", spec);
    only("it is open to some", all, &late.at(80), "shop/api")?;
    policies.delete("late")
}

pub fn the_api_server_may_be_away(
    lab: &Lab,
    policies: &Policies<'_>,
    server: &ApiServer,
    agents: &mut Vec<AgentProc>,
    web: &Pod,
    all: &[Pod],
) -> Result<()> {
    let spec = json!({ "podSelector": app("web"), "ingress": [{ "from": [{ "podSelector": app("api") }] }] });
    policies.apply("web", spec);
    only("one pod is let in", all, &web.at(80), "shop/api")?;
    server.go_away(true);
    wait_for_difference(lab.host(1), "can't ask Kubernetes' API server")?;
    agents.remove(0).kill();
    agents.insert(0, lab.start_agent(1, ATTACH)?);
    for _ in 0..3 {
        let found = who(all, &web.at(80));
        ensure!(found == "shop/api", "'{found}' reach the pod");
    }
    server.go_away(false);
    let spec = json!({ "podSelector": app("web"), "ingress": [{ "from": [{ "podSelector": app("spy") }] }] });
    policies.apply("web", spec);
    only("it is back", all, &web.at(80), "shop/spy")?;
    policies.delete("web")
}

pub fn detach_leaves_nothing(
    lab: &Lab,
    policies: &Policies<'_>,
    agents: &mut Vec<AgentProc>,
    all: &[Pod],
) -> Result<()> {
    policies.apply("default", json!({ "podSelector": {} }));
    only("it is closed", &all[..1], &all[1].at(80), "")?;
    lab.host(2).overlay("detach --force")?;
    agents.remove(1).ended()?;
    let left = lab.host(2).leftovers()?;
    ensure!(left.is_empty(), "{left:?}");
    Ok(())
}
