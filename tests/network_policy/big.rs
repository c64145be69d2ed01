//! Measures how fast policies for many pods take effect.

use std::fs;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use overlay_lab::{LabSpec, Teller, test, wait_until};
use serde_json::json;

use super::pods::{Pod, know, reaches};
use super::{ATTACH, BIN, Policies, app, begin};

/// Pods per namespace.
const PODS: usize = 100;
const SOON: Duration = Duration::from_secs(60);

/// `OVERLAY_DP_PODS` sets the number of pods. `OVERLAY_DP_BIN` is the agent to measure, such as a
/// release build.
#[test]
#[ignore = "it measures, and proves nothing"]
fn a_big_cluster() {
    test(BIN, LabSpec::default(), |lab| {
        let server = begin(lab)?;
        let pods = std::env::var("OVERLAY_DP_PODS").ok();
        let count: usize = pods.map_or(Ok(50_000), |pods| pods.parse())?;
        let namespaces = count.div_ceil(PODS);
        let object = |name: String| json!({ "metadata": { "name": name } });
        for number in 0..namespaces {
            server.apply("namespaces", object(format!("n{number}")));
        }
        server.apply("namespaces", object("shop".to_owned()));
        for number in 0..count {
            let (namespace, name) = (number % namespaces, format!("pod-{number}"));
            let ip = format!("10.244.{}.{}", 1 + number / 250, 1 + number % 250);
            let labels = json!({ "app": format!("app{}", number % 7), "pod-template-hash": name });
            server.apply("pods", json!({
                "metadata": { "namespace": format!("n{namespace}"), "name": name, "labels": labels },
                "status": { "podIPs": [{ "ip": ip }] },
            }));
        }
        let agents = [lab.start_agent(1, ATTACH)?, lab.start_agent(2, ATTACH)?];
        let policies = Policies(&server);
        let mut pods = Vec::new();
        for (number, path) in [(1, "shop/web"), (2, "shop/spy")] {
            know(&server, path, json!({ "app": path }));
            pods.push(Pod::attach(lab.host(number), lab.c(number), path)?);
        }
        let (web, spy) = (&pods[0], &pods[1]);
        Teller::serve(&web.ns, 80, "web")?;

        let timed = |what: &str, is_open: bool| -> Result<()> {
            let begin = Instant::now();
            wait_until(what, SOON, || reaches(&spy.ns, web.at(80)[0]) == is_open)?;
            println!("{what}: {:?}", begin.elapsed());
            Ok(())
        };
        policies.apply("default", json!({ "podSelector": {} }));
        timed("the first policy, when pods are not known yet", false)?;
        for number in 0..namespaces {
            for name in 0..4 {
                let from = json!([{ "podSelector": app(&format!("app{name}")) }]);
                let rule = json!([{ "from": from, "ports": [{ "port": 80 + name }] }]);
                let spec =
                    json!({ "podSelector": app(&format!("app{}", name + 1)), "ingress": rule });
                let metadata =
                    json!({ "namespace": format!("n{number}"), "name": name.to_string() });
                let policy = json!({ "metadata": metadata, "spec": spec });
                server.apply("networkpolicies", policy);
            }
        }
        let from = json!([{ "from": [{ "podSelector": {} }] }]);
        policies.apply("web", json!({ "podSelector": {}, "ingress": from }));
        timed(&format!("behind {} other policies", 4 * namespaces), true)?;
        std::thread::sleep(Duration::from_secs(5));
        policies.delete("web")?;
        timed("one change", false)?;
        policies.apply("web", json!({ "podSelector": {}, "ingress": from }));
        timed("one change", true)?;
        let status = fs::read_to_string(format!("/proc/{}/status", agents[0].pid()))?;
        let memory = status.lines().find(|line| line.starts_with("VmRSS"));
        println!("the agent: {}", memory.context("no memory")?);
        Ok(agents)
    });
}
