//! podman on two hosts, with overlay-dp as its CNI plugin and as its netavark plugin.
//!
//! ```text
//!   web ─ podman ─ host1 eth0 172.31.1.5/24 ── router ── 192.168.1.5/24 eth0 host2 ─ podman ─ db
//! ```

mod pod;

use std::fs;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use overlay_lab::{AgentProc, Debian, Lab, LabSpec, Teller, Told, join_args, test, wait_until};
pub use pod::Podman;
use pod::has_cni;
use serde_json::Value;

use crate::BIN;

const SOON: Duration = Duration::from_secs(10);

/// Two hosts without containers.
pub fn two() -> LabSpec {
    LabSpec {
        containers: 0,
        ..LabSpec::default()
    }
}

/// Starts a cluster on both.
pub fn agents(lab: &Lab) -> Result<[AgentProc; 2]> {
    let first = lab.start_agent(1, "")?;
    let join = join_args(lab.host(1), false)?;
    Ok([first, lab.start_agent(2, &join)?])
}

#[test]
fn with_this_machines_podman() {
    if has_cni() {
        by_cni();
    } else {
        by_netavark(None);
    }
}

fn by_cni() {
    test(BIN, two(), |lab| {
        let agents = agents(lab)?;
        let [one, two] = [Podman::new(lab, 1, None)?, Podman::new(lab, 2, None)?];
        let shipped = Path::new(env!("CARGO_MANIFEST_DIR")).join("dist/cni/10-overlay-dp.conflist");
        let shipped = fs::read_to_string(shipped)?;
        for podman in [&one, &two] {
            podman.conflist(&shipped)?;
            ensure!(podman.run("network ls")?.contains("uber-net"));
        }
        carries_and_goes(lab, &one, &two)?;
        Ok(agents)
    });
}

/// The network is there on both, by whatever means.
fn carries_and_goes(lab: &Lab, one: &Podman, two: &Podman) -> Result<()> {
    one.container(
        "web",
        "--network uber-net --network-alias www -p 8080:80 -l overlay-dp.policy.a=--from=any",
    )?;
    is_published(lab, one)?;
    let found = one.verify()?;
    ensure!(
        found.contains("label overlay-dp.policy.a has no effect"),
        "{found}"
    );
    two.container(
        "db",
        "--network uber-net:ip=10.0.0.77,mac=02:42:00:00:00:77",
    )?;
    let of_db = two.networks("db")?;
    ensure!(of_db["uber-net"]["IPAddress"] == "10.0.0.77", "{of_db:#}");
    ensure!(
        of_db["uber-net"]["MacAddress"] == "02:42:00:00:00:77",
        "{of_db:#}"
    );
    let resolv_conf = one.run("exec web cat /etc/resolv.conf")?;
    ensure!(resolv_conf.contains("nameserver 10.0.0.1"), "{resolv_conf}");
    let address = one.networks("web")?;
    let address = address["uber-net"]["IPAddress"]
        .as_str()
        .context("no address")?;
    for (podman, from, to) in [
        (one, "web", "10.0.0.77"),
        (two, "db", address),
        (one, "web", "db"),
        (one, "web", "db.uber-net"),
        (two, "db", "web"),
        (two, "db", "www"),
    ] {
        wait_until(&format!("{from} pings {to}"), SOON, || {
            podman.pings(from, to)
        })?;
    }
    for (host, name) in [(1, "web"), (2, "db")] {
        let rows = lab.host(host).overlay_json("container ls --local")?;
        ensure!(rows[0]["name"] == name, "{rows:#}");
    }
    // One ends, so that podman's cleanup process detaches it, and one is removed. The lab still holds the namespace
    // of `web`, so only the plugin can remove its port.
    one.run("kill web")?;
    two.run("rm -f -t 0 db")?;
    for host in lab.hosts() {
        wait_until("both are gone", SOON, || {
            host.overlay("container ls --json")
                .is_ok_and(|list| list.trim() == "[]")
        })?;
    }
    one.run("start web")?;
    wait_until("it is back", SOON, || {
        let rows = lab.host(1).overlay_json("container ls --local");
        rows.is_ok_and(|rows| rows[0]["name"] == "web")
    })?;
    let twice = two.container("web", "--network uber-net");
    let error = twice.err().context("two of one name")?;
    ensure!(format!("{error:#}").contains("is taken on"), "{error:#}");
    // podman keeps the one that could not start.
    two.run("rm -f -t 0 web")?;
    one.run("rm -f -t 0 web")?;
    Ok(())
}

/// The host's port 8080 leads to port 80 of `web`, although podman binds it, too.
fn is_published(lab: &Lab, podman: &Podman) -> Result<()> {
    let pid = podman.run("inspect --format {{.State.Pid}} web")?.parse()?;
    Teller::serve(&lab.adopt("web", pid)?, 80, "web")?;
    let told = Told::connect(lab.router(), (lab.host(1).ip, 8080))?;
    ensure!(told.server == "web", "{told:?}");
    Ok(())
}

/// With today's podman.
#[test]
fn with_netavark() {
    let debian = Debian::with_engines().expect("another Debian's programs");
    by_netavark(Some(&debian));
}

fn by_netavark(debian: Option<&Debian>) {
    test(BIN, two(), |lab| {
        let agents = agents(lab)?;
        let [one, two] = [Podman::new(lab, 1, debian)?, Podman::new(lab, 2, debian)?];
        for podman in [&one, &two] {
            podman.run("network create -d overlay-dp --opt network=uber-net uber-net")?;
            let told = podman.run("network inspect uber-net")?;
            ensure!(told.contains("10.0.0.0/24"), "{told}");
        }
        carries_and_goes(lab, &one, &two)?;
        let other = one.run_any(
            "network create -d overlay-dp --subnet 10.5.0.0/24 --opt network=uber-net no",
        )?;
        ensure!(
            !other.status.success() && other.stderr.contains("has subnet"),
            "{other:?}"
        );
        for podman in [&one, &two] {
            podman.run("network rm uber-net")?;
        }
        Ok(agents)
    });
}

/// What the backend does with a plugin, by direct calls: the podman and netavark of Debian 12
/// (4.3.1, 1.4.0) have no plugins yet.
#[test]
fn netavark_calls() {
    test(BIN, LabSpec::default(), |lab| {
        let agents = agents(lab)?;
        let network = |number: usize| -> Result<Value> {
            let asked = serde_json::json!({
                "name": "uber-net", "id": "1".repeat(64), "driver": "overlay-dp",
                "created": "2026-11-23T00:00:00Z", "ipv6_enabled": false, "internal": false,
                "dns_enabled": true, "ipam_options": {},
            });
            netavark(lab, number, &["create"], &asked)
        };
        let [first, second] = [network(1)?, network(2)?];
        ensure!(first == second, "{first:#} {second:#}");
        ensure!(first["subnets"][0]["subnet"] == "10.0.0.0/24", "{first:#}");
        ensure!(
            first["driver"] == "overlay-dp" && first["name"] == "uber-net",
            "{first:#}"
        );
        for (driver, ignored) in [
            ("host-local", None),
            ("dhcp", Some("dhcp")),
            ("none", Some("none")),
        ] {
            let mut asked = first.clone();
            asked["ipam_options"] = serde_json::json!({ "driver": driver });
            let created = netavark(lab, 1, &["create"], &asked)?;
            ensure!(
                created["ipam_options"]["ignored_driver"].as_str() == ignored,
                "{created:#}"
            );
        }
        let exec = |name: &str, network: &Value| {
            serde_json::json!({
                "container_id": "c".repeat(64), "container_name": name,
                "port_mappings": null, "network": network,
                "network_options": {
                    "aliases": ["www"], "interface_name": "eth3",
                    "static_ips": null, "static_mac": null,
                },
            })
        };
        let mut told = Vec::new();
        for (number, name) in [(1, "web"), (2, "db")] {
            let path = lab.c(number).path();
            let path = path.to_str().context("a path")?;
            let status = netavark(lab, number, &["setup", path], &exec(name, &first))?;
            ensure!(
                status["dns_server_ips"] == serde_json::json!(["10.0.0.1"]),
                "{status:#}"
            );
            let subnet = &status["interfaces"]["eth3"]["subnets"][0];
            ensure!(subnet["gateway"] == "10.0.0.1", "{status:#}");
            let address = subnet["ipnet"].as_str().context("no address")?;
            told.push(address.split('/').next().unwrap_or_default().to_owned());
        }
        wait_until("web pings db", SOON, || {
            let ping = format!("ping -q -c 1 -W 1 {}", told[1]);
            lab.c(1).run(&ping).is_ok()
        })?;
        for (number, name) in [(1, "web"), (2, "db"), (2, "db")] {
            let path = lab.c(number).path();
            let path = path.to_str().context("a path")?;
            netavark(lab, number, &["teardown", path], &exec(name, &first))?;
            ensure!(lab.c(number).run("ip -o link show")?.lines().count() == 1);
        }
        publishes_once(lab, &first, exec("web", &first))?;
        // Options that can't take effect on the existing network are refused.
        let subnets = serde_json::json!([{ "subnet": "10.0.0.0/24", "gateway": "10.0.0.9" }]);
        for (field, value, words) in [
            ("options", serde_json::json!({ "nosuch": "1" }), "nosuch"),
            (
                "options",
                serde_json::json!({ "socket": lab.dir().join("nosuch") }),
                "correct the path",
            ),
            ("internal", true.into(), "is not internal"),
            ("ipv6_enabled", true.into(), "has no IPv6"),
            ("subnets", subnets, "omit --gateway"),
        ] {
            let mut wrong = first.clone();
            wrong[field] = value;
            let error = netavark(lab, 1, &["create"], &wrong);
            ensure!(
                error.is_err_and(|it| it.to_string().contains(words)),
                "{field}"
            );
        }
        Ok(agents)
    });
}

/// netavark asks for the same published ports on each of a container's networks.
fn publishes_once(lab: &Lab, network: &Value, mut exec: Value) -> Result<()> {
    lab.host(1).overlay("network create back")?;
    let path = lab.c(1).path();
    let path = path.to_str().context("a path")?;
    exec["port_mappings"] = serde_json::json!([{
        "host_ip": "", "host_port": 8080, "container_port": 80, "protocol": "tcp", "range": 1,
    }]);
    let mut other = exec.clone();
    other["network"]["name"] = "back".into();
    other["network_options"]["interface_name"] = "eth4".into();
    for exec in [&exec, &other] {
        netavark(lab, 1, &["setup", path], exec)?;
    }
    let listed = lab.host(1).overlay("container ls --local")?;
    let lines = listed.lines().filter(|line| line.contains("8080:80/tcp"));
    let published: Vec<&str> = lines.collect();
    let its = network["name"].as_str().context("no name")?;
    ensure!(
        published.len() == 1 && published[0].contains(its),
        "{listed}"
    );
    for exec in [&exec, &other] {
        netavark(lab, 1, &["teardown", path], exec)?;
    }
    lab.host(1).overlay("network rm back").map(drop)
}

/// One call; its `error` is an error.
fn netavark(lab: &Lab, number: usize, args: &[&str], input: &Value) -> Result<Value> {
    use std::io::Write as _;
    use std::process::Stdio;
    let mut command = lab.host(number).overlay_cmd(&args.join(" "));
    let mut child = command
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()?;
    let mut stdin = child.stdin.take().context("no standard input")?;
    stdin.write_all(input.to_string().as_bytes())?;
    drop(stdin);
    let output = child.wait_with_output()?;
    let answer = match output.stdout.is_empty() {
        true => Value::Null,
        false => serde_json::from_slice(&output.stdout)?,
    };
    match answer.get("error") {
        Some(error) => anyhow::bail!("{error}"),
        None => {
            ensure!(output.status.success(), "{}", output.status);
            Ok(answer)
        }
    }
}
