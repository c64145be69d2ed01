//! Kubernetes NetworkPolicy objects, with the cases of Kubernetes' own tests.
//!
//! ```text
//!   shop/web, shop/spy ── host1 ── router with the API server ── host2 ── shop/api, ops/api
//!                                     └── outside
//! ```

mod api_server;
mod big;
mod changes;
mod cluster_ips;
mod differences;
mod explain;
mod lost_state;
mod new_ca;
mod operations;
mod pods;
mod services;
mod upgrade;

use std::fs;
use std::io::{Read as _, Write as _};
use std::net::{Ipv4Addr, TcpListener, TcpStream};
use std::os::unix::fs::PermissionsExt as _;
use std::time::Duration;

use anyhow::{Result, ensure};
use api_server::ApiServer;
use overlay_lab::{Host, Lab, LabSpec, Teller, Told, test, wait_until};
use pods::{Pod, know, only, reaches, who};
use serde_json::{Value, json};

use crate::BIN;

const SOON: Duration = Duration::from_secs(10);
const ATTACH: &str = "--join-secret join --connect uber-net --on-exit keep";
const SERVER: Ipv4Addr = Ipv4Addr::new(172, 31, 1, 1);

/// Changes policies in the namespace `shop`.
struct Policies<'a>(&'a ApiServer);

impl Policies<'_> {
    fn apply(&self, name: &str, spec: Value) {
        let metadata = json!({ "namespace": "shop", "name": name });
        let policy = json!({ "metadata": metadata, "spec": spec });
        self.0.apply("networkpolicies", policy);
    }

    fn delete(&self, name: &str) -> Result<()> {
        self.0.delete("networkpolicies", &format!("shop/{name}"))
    }
}

fn app(name: &str) -> Value {
    json!({ "matchLabels": { "app": name } })
}

#[test]
fn policies_decide_who_reaches_whom() {
    let spec = LabSpec {
        containers: 5,
        ..LabSpec::default()
    };
    test(BIN, spec, |lab| {
        let server = begin(lab)?;
        server.refuse(Some("networkpolicies"));
        let mut agents = vec![lab.start_agent(1, ATTACH)?, lab.start_agent(2, ATTACH)?];
        old_permissions_are_said(lab, &server)?;
        for (name, team) in [("shop", "red"), ("ops", "blue")] {
            let metadata = json!({ "name": name, "labels": { "team": team } });
            server.apply("namespaces", json!({ "metadata": metadata }));
        }
        let mut all = Vec::new();
        for (number, path) in (1..).zip(["shop/web", "shop/spy", "shop/api", "ops/api"]) {
            let name = path.rsplit('/').next().unwrap_or_default();
            know(&server, path, json!({ "app": name }));
            let host = lab.host(number / 3 + 1);
            all.push(Pod::attach(host, lab.c(number), path)?);
            for port in [80, 81] {
                Teller::serve(lab.c(number), port, name)?;
            }
        }
        let policies = Policies(&server);
        let web = all.remove(0);
        only(
            "all is open",
            &all,
            &web.at(80),
            "shop/spy shop/api ops/api",
        )?;

        connections_go_on(&policies, &web, &all[0])?;
        peers(&policies, &server, &web, &all)?;
        ports(&policies, &web, &all)?;
        egress(&policies, &web, &all)?;
        services::services_and_clients_outside(lab, &policies, &web, &all)?;
        explain::denials_name_their_policy(lab, &server, (&web, &all[..1]))?;
        differences::a_flushed_firewall_lets_nothing_out(
            lab,
            &policies,
            &mut agents,
            (&web, &all[..1]),
        )?;
        changes::new_pods_are_never_open(lab, &policies, &server, &all)?;
        changes::the_api_server_may_be_away(lab, &policies, &server, &mut agents, &web, &all)?;

        policies.delete("default")?;
        only(
            "all is open again",
            &all,
            &web.at(80),
            "shop/spy shop/api ops/api",
        )?;
        changes::detach_leaves_nothing(lab, &policies, &mut agents, &all)?;
        Ok(agents)
    });
}

/// Starts an API server, and makes the agents find it as they would in a pod.
fn begin(lab: &Lab) -> Result<ApiServer> {
    let account = lab.dir().join("account");
    fs::create_dir(&account)?;
    let server = ApiServer::serve(lab.router(), SERVER, &account)?;
    install(lab, "")?;
    Ok(server)
}

/// Makes all hosts run the program with the API server's environment variables, and `more`.
fn install(lab: &Lab, more: &str) -> Result<()> {
    let agent = std::env::var("OVERLAY_DP_BIN").unwrap_or_else(|_| BIN.to_owned());
    install_program(lab, lab.hosts(), &agent, more)
}

/// The same for some hosts, and any program.
fn install_program(lab: &Lab, hosts: &[Host], agent: &str, more: &str) -> Result<()> {
    let text = format!(
        "#!/bin/sh\nexec env {more} {} OVERLAY_DP_SERVICE_ACCOUNT={} {agent} \"$@\"\n",
        ApiServer::variables(SERVER),
        lab.dir().join("account").display()
    );
    for host in hosts {
        let program = lab.dir().join(format!("overlay-dp-{}", host.instance));
        fs::write(&program, &text)?;
        fs::set_permissions(&program, fs::Permissions::from_mode(0o755))?;
        host.install(&program);
    }
    Ok(())
}

/// The permissions in an earlier overlay-dp.yaml don't cover network policies, and `verify` says
/// so.
fn old_permissions_are_said(lab: &Lab, server: &ApiServer) -> Result<()> {
    let says = |words: &str| {
        let found = lab.host(1).differences().unwrap_or_default();
        found.iter().any(|line| line.contains(words))
    };
    let words = "may not list and watch networkpolicies; apply overlay-dp.yaml";
    wait_until("verify says it", SOON, || says(words))?;
    server.refuse(None);
    wait_until("verify finds nothing", SOON, || !says(words))
}

/// When the first policy arrives, the connections that it allows go on, even if the server is the
/// next to send. The others end.
fn connections_go_on(policies: &Policies<'_>, web: &Pod, spy: &Pod) -> Result<()> {
    let listener = web.ns.within(|| Ok(TcpListener::bind("0.0.0.0:90")?))?;
    let mut client = spy
        .ns
        .within(|| Ok(TcpStream::connect((web.ips[0], 90))?))?;
    let (mut served, _) = listener.accept()?;
    client.set_read_timeout(Some(SOON))?;
    let mut denied = Told::connect(&spy.ns, web.at(80)[0])?;
    let rules = json!([{ "ports": [{ "port": 90 }] }]);
    policies.apply(
        "default",
        json!({ "podSelector": {}, "ingress": rules, "egress": rules }),
    );
    wait_until("new ones are dropped", SOON, || {
        !reaches(&spy.ns, web.at(80)[0])
    })?;
    for _ in 0..2 {
        served.write_all(b"news")?;
        let mut room = [0; 4];
        client.read_exact(&mut room)?;
        client.write_all(b"more")?;
        served.read_exact(&mut room)?;
    }
    ensure!(denied.echo(1).is_err(), "a denied connection goes on");
    // A pod can't remove the rules, and gets no names from the gateway.
    ensure!(spy.ns.run("nft list tables")?.is_empty());
    let dig = spy
        .ns
        .run_any("dig @10.244.0.1 +time=1 +tries=1 web.shop")?;
    ensure!(!dig.status.success(), "{dig:?}");
    Ok(())
}

fn peers(policies: &Policies<'_>, server: &ApiServer, web: &Pod, all: &[Pod]) -> Result<()> {
    policies.apply("default", json!({ "podSelector": {} }));
    let spy = &all[..1];
    only("what is begun is answered", spy, &all[2].at(80), "shop/spy")?;
    ensure!(who(all, &web.at(80)).is_empty(), "default deny");
    let neighbour = ping_link_local(&all[0], web)?;
    ensure!(!neighbour, "it is open at its address of the link");
    let blue = json!({ "matchLabels": { "team": "blue" } });
    for (from, wanted) in [
        (json!([{ "podSelector": app("api") }]), "shop/api"),
        (json!([{ "namespaceSelector": blue }]), "ops/api"),
        (
            json!([{ "namespaceSelector": blue }, { "podSelector": app("spy") }]),
            "shop/spy ops/api",
        ),
        (
            json!([{ "namespaceSelector": {}, "podSelector": app("api") }]),
            "shop/api ops/api",
        ),
        (
            json!([{ "namespaceSelector": {} }]),
            "shop/spy shop/api ops/api",
        ),
        (
            json!([{ "namespaceSelector": blue, "podSelector": app("api") }]),
            "ops/api",
        ),
    ] {
        let spec = json!({ "podSelector": app("web"), "ingress": [{ "from": from }] });
        policies.apply("web", spec);
        only(&from.to_string(), all, &web.at(80), wanted)?;
    }
    know(server, "ops/api", json!({ "app": "other" }));
    only("it has other labels", all, &web.at(80), "")?;
    know(server, "ops/api", json!({ "app": "api" }));
    only("it has them again", all, &web.at(80), "ops/api")?;
    // A second policy allows one more pod.
    let from = json!([{ "from": [{ "podSelector": app("spy") }] }]);
    let spec = json!({ "podSelector": app("web"), "ingress": from });
    policies.apply("more", spec);
    only("policies add up", all, &web.at(80), "shop/spy ops/api")?;
    policies.delete("more")?;
    only("one is gone", all, &web.at(80), "ops/api")
}

/// Whether a pod answers at the link-local IPv6 address that the kernel has given it.
fn ping_link_local(from: &Pod, to: &Pod) -> Result<bool> {
    let shown = to.ns.run("ip -j -6 addr show dev eth0 scope link")?;
    let shown: Value = serde_json::from_str(&shown)?;
    let ip = shown[0]["addr_info"][0]["local"].as_str();
    let line = format!("ping -c 1 -W 1 {}%eth0", ip.unwrap_or_default());
    Ok(from.ns.run_any(&line)?.status.success())
}

fn ports(policies: &Policies<'_>, web: &Pod, all: &[Pod]) -> Result<()> {
    for (ports, at_80, at_81) in [
        (json!([{ "port": "http" }]), "shop/spy shop/api ops/api", ""),
        (json!([{ "port": 81 }]), "", "shop/spy shop/api ops/api"),
        (
            json!([{ "port": 79, "endPort": 80 }]),
            "shop/spy shop/api ops/api",
            "",
        ),
        (json!([{ "protocol": "UDP", "port": 80 }]), "", ""),
    ] {
        let spec = json!({ "podSelector": app("web"), "ingress": [{ "ports": ports }] });
        policies.apply("web", spec);
        only(&ports.to_string(), all, &web.at(80), at_80)?;
        only(&ports.to_string(), all, &web.at(81), at_81)?;
    }
    policies.delete("web")
}

fn egress(policies: &Policies<'_>, web: &Pod, all: &[Pod]) -> Result<()> {
    policies.delete("default")?;
    only("all is open", all, &web.at(80), "shop/spy shop/api ops/api")?;
    let closed = |rules: Value| json!({ "podSelector": app("spy"), "policyTypes": ["Egress"], "egress": rules });
    policies.apply("spy", closed(json!([])));
    only("one sends nothing", all, &web.at(80), "shop/api ops/api")?;
    let rule = json!([{ "to": [{ "podSelector": app("web") }], "ports": [{ "port": "http" }] }]);
    policies.apply("spy", closed(rule));
    only(
        "but to a port by its name",
        all,
        &web.at(80),
        "shop/spy shop/api ops/api",
    )?;
    only("and to no other", all, &web.at(81), "shop/api ops/api")?;
    let api = &all[1];
    only("nor to others", &all[..1], &api.at(80), "")
}
