//! Nodes are upgraded from a release, and rolled back, while policies are in force.

use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::ensure;
use overlay_lab::{LabSpec, Teller, released, test, wait_until};
use serde_json::json;

use super::cluster_ips::{proxy, service};
use super::pods::{Pod, know, only, reaches};
use super::{ATTACH, BIN, Policies, SOON, app, begin, install_program};

#[test]
fn policies_hold_and_connections_go_on() {
    let spec = LabSpec {
        containers: 3,
        ..LabSpec::default()
    };
    test(BIN, spec, |lab| {
        let server = begin(lab)?;
        let released = released();
        install_program(lab, lab.hosts(), &released, "")?;
        let mut agents = vec![lab.start_agent(1, ATTACH)?, lab.start_agent(2, ATTACH)?];
        server.apply("namespaces", json!({ "metadata": { "name": "shop" } }));
        let mut pods = Vec::new();
        for (number, path) in (1..).zip(["shop/client", "shop/spy", "shop/web"]) {
            know(
                &server,
                path,
                json!({ "app": path.trim_start_matches("shop/") }),
            );
            pods.push(Pod::attach(lab.host(number / 3 + 1), lab.c(number), path)?);
        }
        proxy(lab.host(1), &pods)?;
        let (client, spy, web) = (&pods[0], &pods[1], &pods[2]);
        Teller::serve(&web.ns, 80, "web")?;
        let policies = Policies(&server);
        policies.apply(
            "default",
            json!({ "podSelector": {}, "policyTypes": ["Ingress", "Egress"] }),
        );
        let (from, to) = (
            json!([{ "podSelector": app("client") }]),
            json!([{ "podSelector": app("web") }]),
        );
        policies.apply(
            "in",
            json!({ "podSelector": app("web"), "ingress": [{ "from": from }] }),
        );
        policies.apply(
            "out",
            json!({ "podSelector": app("client"), "egress": [{ "to": to }] }),
        );
        let targets = [web.at(80)[0], service(2, false)];
        only("policies apply", &pods[..2], &targets, "shop/client")?;

        let listener = web.ns.within(|| Ok(TcpListener::bind("0.0.0.0:90")?))?;
        let mut idle = client
            .ns
            .within(|| Ok(TcpStream::connect((web.ips[0], 90))?))?;
        idle.set_read_timeout(Some(SOON))?;
        let (mut served, _) = listener.accept()?;
        let udp = client.ns.within(|| Ok(UdpSocket::bind("0.0.0.0:0")?))?;
        udp.set_read_timeout(Some(Duration::from_millis(200)))?;
        let answers =
            |to: SocketAddr| udp.send_to(b"?", to).is_ok() && udp.recv(&mut [0; 99]).is_ok();
        ensure!(answers(targets[1]));

        for (number, bin) in [(2, BIN), (1, BIN), (2, released.as_str()), (2, BIN)] {
            let is_done = AtomicBool::new(false);
            std::thread::scope(|scope| {
                let leak = scope.spawn(|| {
                    let mut tries = targets
                        .iter()
                        .cycle()
                        .take_while(|_| !is_done.load(Ordering::Relaxed));
                    tries.find(|to| reaches(&spy.ns, **to)).copied()
                });
                let mut replace = || {
                    agents.remove(number - 1).stop()?;
                    install_program(lab, &lab.hosts()[number - 1..number], bin, "")?;
                    agents.insert(number - 1, lab.start_agent(number, ATTACH)?);
                    only("policies still apply", &pods[..2], &targets, "shop/client")
                };
                let replaced = replace();
                is_done.store(true, Ordering::Relaxed);
                let leak = leak.join().expect("no panic");
                ensure!(leak.is_none(), "{leak:?} was open");
                replaced
            })?;
            wait_until("the UDP flow goes on", SOON, || answers(targets[1]))?;
        }
        served.write_all(b"news")?;
        idle.read_exact(&mut [0; 4])?;
        Ok(agents)
    });
}
