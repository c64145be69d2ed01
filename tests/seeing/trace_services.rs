//! `trace` reads the receivers' sockets, and covers each task of both services.
//!
//! ```text
//!   web.1, api.1 ─ host1 ── router ── host2 ─ web.2, api.2
//! ```

use std::net::{Ipv6Addr, SocketAddr, TcpListener, TcpStream};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use overlay_lab::{Cluster, Container, LabSpec, Ns, Teller, test, wait_until};
use rustix::net::{AddressFamily, SocketFlags, SocketType, bind, listen, socket_with, sockopt};

use super::trace::trace;
use crate::BIN;

const SOON: Duration = Duration::from_secs(20);

#[test]
fn the_conclusion_names_the_task_that_differs() {
    test(
        BIN,
        LabSpec {
            containers: 4,
            ..LabSpec::default()
        },
        |lab| {
            let (mut cluster, host) = (Cluster::start(lab, 1, "")?, lab.host(1));
            host.overlay("network create shop")?;
            host.overlay("service create api --network shop --publish 8080:80")?;
            let mut tasks = Vec::new();
            for (ns, (service, number)) in
                lab.containers()
                    .iter()
                    .zip([("web", 1), ("web", 2), ("api", 1), ("api", 2)])
            {
                tasks.push(Container::attach(
                    lab.host(number),
                    ns,
                    &format!("{service}.{number}"),
                    &format!("--network shop --service {service}"),
                )?);
            }
            let concludes = |line: &str, arrives: bool, words: &str| {
                let mut last = Ok(serde_json::Value::Null);
                let waited = wait_until(words, SOON, || {
                    last = trace(host, line);
                    last.as_ref().is_ok_and(|trace| {
                        trace["arrives"] == arrives
                            && trace["conclusion"].to_string().contains(words)
                    })
                });
                waited.with_context(|| format!("{last:#?}"))
            };
            let (line, second) = ("web api --port 80", &tasks[3]);
            let connect = || {
                tasks[0]
                    .ns
                    .within(|| Ok(TcpStream::connect_timeout(&(second.ip, 80).into(), SOON)?))
            };
            concludes(line, true, "It arrives, but nothing listens in api")?;

            let _first = Teller::serve(&tasks[2].ns, 80, "api.1")?;
            let only_ipv6 = listen_on_ipv6(&second.ns, true)?;
            let cause =
                "connections to api.2 on host2 are not accepted, because api listens only on IPv6";
            concludes(line, true, cause)?;
            concludes("203.0.113.9 api --port 8080", true, cause)?;
            ensure!(connect().is_err());
            drop(only_ipv6);

            let listener = listen_on_ipv6(&second.ns, false)?;
            concludes("web api --port 80 --no-connect", true, "It arrives.")?;
            // The trace's own connection shows that nobody accepts.
            concludes(
                "web.1 api.2 --port 80",
                true,
                "does not accept the connections",
            )?;
            concludes(
                line,
                true,
                "connections to api.2 on host2 fail, because api does not accept",
            )?;
            drop(listener);
            let _second = Teller::serve(&second.ns, 80, "api.2")?;
            concludes(line, true, "It arrives.")?;
            super::trace_connects::checks_its_prediction(lab, &tasks[0], second)?;
            super::findings::a_stale_address_is_named(host, &tasks[0])?;
            concludes("web api --port 8080", true, "use the target port 80")?;

            second
                .ns
                .run("iptables -A INPUT -p tcp --dport 80 -j DROP")?;
            concludes(line, true, "the firewall inside api.2 drops")?;
            second.ns.run("iptables -F")?;
            concludes("web.1 api --port 80 --size 2000", false, "too large")?;
            for lossy in lab.hosts() {
                lab.router().run(&format!("iptables -A FORWARD -s {} -p udp --dport 4789 -m statistic --mode nth --every 5 --packet 0 -j DROP", lossy.ip))?;
                concludes(
                    "web.1 api.2",
                    true,
                    &format!("probes from {} to", lossy.ns.label()),
                )?;
                lab.router().run("iptables -F FORWARD")?;
            }

            for (end, words) in [
                ("--from container:web.1", "from web.1 on host1,"),
                ("--from container:web.2", "from web.2 on host2,"),
                ("--to container:api.2", "to api.2 on host2,"),
            ] {
                host.overlay(&format!(
                    "policy add one --network shop {end} --action deny"
                ))?;
                concludes(
                    line,
                    false,
                    &format!("when it is sent {words} because policies deny it"),
                )?;
                host.overlay("policy rm one")?;
            }
            host.overlay("policy default shop deny")?;
            concludes(line, false, "It does not arrive, because policies")?;
            // The agent answers a ping to the VIP.
            concludes("web.1 api", true, "It arrives.")?;
            lab.host(2).overlay_fails(
                "trace web.1 example.com",
                &["a worker can't make other hosts' containers send"],
            )?;
            Ok([1, 2].map(|number| cluster.take(number)))
        },
    );
}

/// Its queue holds one connection.
fn listen_on_ipv6(ns: &Ns, is_ipv6_only: bool) -> Result<TcpListener> {
    ns.within(|| {
        let socket = socket_with(
            AddressFamily::INET6,
            SocketType::STREAM,
            SocketFlags::CLOEXEC,
            None,
        )?;
        sockopt::set_ipv6_v6only(&socket, is_ipv6_only)?;
        bind(&socket, &SocketAddr::from((Ipv6Addr::UNSPECIFIED, 80)))?;
        listen(&socket, 0)?;
        Ok(socket.into())
    })
}
