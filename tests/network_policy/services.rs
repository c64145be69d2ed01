//! Traffic that passes a host: to services, to the outside and from there.

use std::net::SocketAddr;

use anyhow::{Result, ensure};
use overlay_lab::{Lab, Outside, Teller, ping, wait_until};
use serde_json::{Value, json};

use super::pods::{Pod, only, reaches};
use super::{Policies, SOON, app};

/// Services are addresses that the hosts translate with DNAT, as kube-proxy sets it up.
pub fn services_and_clients_outside(
    lab: &Lab,
    policies: &Policies<'_>,
    web: &Pod,
    all: &[Pod],
) -> Result<()> {
    let outside = Outside::connect(lab)?;
    Teller::serve(&outside.ns, 80, "outside")?;
    let ip = web.ips[0];
    for host in lab.hosts() {
        let ns = &host.ns;
        ns.run("nft add table ip proxy")?;
        ns.run("nft add chain ip proxy in { type nat hook prerouting priority -100 ; }")?;
        for place in [
            "10.96.0.10 tcp dport 80",
            &format!("{} tcp dport 30080", host.ip),
        ] {
            ns.run(&format!(
                "nft add rule ip proxy in ip daddr {place} dnat to {ip}:80"
            ))?;
        }
    }
    let service = [SocketAddr::from(([10, 96, 0, 10], 80))];
    only(
        "the client may reach the pod",
        all,
        &service,
        "shop/spy shop/api ops/api",
    )?;
    let spec = json!({ "podSelector": app("spy"), "policyTypes": ["Egress"] });
    policies.apply("spy", spec);
    only("it may not", all, &service, "shop/api ops/api")?;
    only(
        "nor get out",
        all,
        &[(outside.ip, 80).into()],
        "shop/api ops/api",
    )?;

    let block =
        |except: &[&str]| json!([{ "ipBlock": { "cidr": "203.0.113.0/24", "except": except } }]);
    let sent = |to: Value| json!({ "podSelector": app("spy"), "policyTypes": ["Egress"], "egress": [{ "to": to }] });
    policies.apply("spy", sent(block(&[])));
    let spy = &all[..1];
    only(
        "but to these addresses",
        spy,
        &[(outside.ip, 80).into()],
        "shop/spy",
    )?;
    policies.apply("spy", sent(block(&["203.0.113.8/30"])));
    only("without that one", spy, &[(outside.ip, 80).into()], "")?;
    policies.delete("spy")?;

    let from = |from: Value| json!({ "podSelector": {}, "ingress": [{ "from": from }] });
    policies.apply("default", from(json!([{ "podSelector": app("api") }])));
    only("the pod takes it from some", all, &service, "shop/api")?;
    for host in lab.hosts() {
        let at = SocketAddr::from((host.ip, 30080));
        policies.apply("web", from(block(&[])));
        let comes_in = || reaches(&outside.ns, at);
        wait_until("clients outside come in", SOON, comes_in)?;
        policies.apply("web", from(block(&["203.0.113.9/32"])));
        wait_until("that one does not", SOON, || !comes_in())?;
    }
    // The pod's own node always reaches it, as kubelet's probes need. Others need a policy.
    let node = |number| reaches(&lab.host(number).ns, web.at(80)[0]);
    ensure!(node(1) && !node(2));
    ensure!(ping(&lab.host(1).ns, ip, 3, 56, false)?.lost() == 0);
    let address = format!("{}/32", lab.host(2).ip);
    policies.apply("web", from(json!([{ "ipBlock": { "cidr": address } }])));
    wait_until("the other node comes in", SOON, || node(2))?;
    // What its own node masquerades doesn't come from that node.
    let ns = &lab.host(1).ns;
    ns.run("nft add chain ip proxy out { type nat hook postrouting priority 100 ; }")?;
    ns.run(&format!(
        "nft add rule ip proxy out ip daddr {ip} masquerade"
    ))?;
    ensure!(!reaches(&outside.ns, (lab.host(1).ip, 30080).into()));
    ensure!(reaches(&web.ns, service[0]), "a pod can't reach itself");
    ns.run("nft flush chain ip proxy out")?;
    policies.delete("default")?;
    policies.delete("web")
}
