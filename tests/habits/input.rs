//! Unusual input either takes effect or is refused, and nothing is changed silently.
//!
//! ```text
//!   client, tasks ── host1 ("my laptop", with a VPN)
//! ```

use std::fs;
use std::io::{BufRead as _, BufReader, Write as _};
use std::net::{IpAddr, TcpListener};
use std::os::unix::fs::PermissionsExt as _;
use std::sync::mpsc::channel;

use anyhow::{Context, Result, ensure};
use overlay_lab::{
    AgentProc, Container, Host, Lab, LabSpec, Teller, Told, ask_udp, test, wait_until,
};

use crate::habits::{BIN, SOON};

#[test]
fn what_is_accepted_takes_effect() {
    let spec = LabSpec {
        hosts: 1,
        containers: 4,
        ..LabSpec::default()
    };
    test(BIN, spec, |lab| {
        let agent = start_with_an_unusual_hostname(lab)?;
        lab.host(1).overlay("network create net")?;
        a_small_burst_is_raised_with_a_warning(lab)?;
        any_health_check_path_is_sent(lab)?;
        service_names_ignore_case(lab)?;
        subnets_avoid_a_vpn(lab.host(1))?;
        Ok(agent)
    });
}

fn start_with_an_unusual_hostname(lab: &Lab) -> Result<AgentProc> {
    let bin = std::env::var("OVERLAY_DP_BIN").unwrap_or_else(|_| BIN.to_owned());
    let program = lab.dir().join("overlay-dp");
    let rename = r#"echo my laptop >/proc/sys/kernel/hostname && exec "$0" "$@""#;
    let script = format!("#!/bin/sh\nexec unshare --uts sh -c '{rename}' {bin} \"$@\"\n");
    fs::write(&program, script)?;
    fs::set_permissions(&program, fs::Permissions::from_mode(0o755))?;
    let host = lab.host(1);
    host.install(&program);
    let agent = lab.start_agent(1, "")?;
    let hosts = host.overlay_json("host ls")?;
    let name = hosts[0]["name"].as_str().context("no name")?;
    ensure!(name.starts_with("my-laptop-"), "{name}");
    ensure!(agent.log().contains(&format!("is called '{name}'")));
    host.overlay(&format!("host inspect {}", name.to_uppercase()))?;
    Ok(agent)
}

fn a_small_burst_is_raised_with_a_warning(lab: &Lab) -> Result<()> {
    let options = "--network net --rate 100mbit --burst 2kb";
    let line = format!("container add client --netns {} {options}", lab.c(1).name());
    let added = lab.host(1).overlay_any(&line)?;
    ensure!(added.stderr.contains("131072 bytes, not 2048"), "{added:?}");
    added.ok().map(drop)
}

/// The service has the longest name, so its task's generated name has to be shortened.
fn any_health_check_path_is_sent(lab: &Lab) -> Result<()> {
    let (host, ns) = (lab.host(1), lab.c(2));
    let listener = ns.within(|| Ok(TcpListener::bind("0.0.0.0:80")?))?;
    let (sender, requests) = channel();
    std::thread::spawn(move || -> Result<()> {
        let (mut stream, _) = listener.accept()?;
        let lines = BufReader::new(&stream).lines().map_while(Result::ok);
        let head: Vec<String> = lines.take_while(|line| !line.is_empty()).collect();
        sender.send(head)?;
        Ok(stream.write_all(b"HTTP/1.0 200 OK\r\n\r\n")?)
    });
    // Every printable character, in the path and in the query.
    let all: String = ('!'..='~').filter(|c| *c != '?').collect();
    let (path, service) = (format!("/{all}?{all}"), "s".repeat(63));
    let check = format!("--check http:80{path} --health-interval 3600 --health-timeout 60");
    host.overlay(&format!("service create {service} --network net {check}"))?;
    let options = format!("--network net --service {}", service.to_uppercase());
    host.overlay(&format!("container add --netns {} {options}", ns.name()))?;
    let head = requests.recv_timeout(SOON).context("no request")?;
    let escapes = [
        ("%22", "\""),
        ("%23", "#"),
        ("%3C", "<"),
        ("%3E", ">"),
        ("%60", "`"),
    ];
    let decode = |line: String, (escape, plain)| line.replace(escape, plain);
    let line = escapes.into_iter().fold(head[0].clone(), decode);
    ensure!(line == format!("GET {path} HTTP/1.1"), "{head:?}");
    wait_until("the task is ready", SOON, || {
        let shown = host.overlay_json(&format!("service inspect {service}"));
        shown.is_ok_and(|shown| shown[0]["tasks"][0]["ready"] == true)
    })
}

fn service_names_ignore_case(lab: &Lab) -> Result<()> {
    let (host, client) = (lab.host(1), lab.c(1));
    // The task is there before its service, and the policies spell it in a third way.
    let task = Container::attach(host, lab.c(3), "task", "--network NET --service Web")?;
    let api = Container::attach(host, lab.c(4), "api", "--network net --service Api")?;
    Teller::serve(&task.ns, 80, "task")?;
    let made = host.overlay_json("service create web --network net --publish 8080:80")?;
    let vip: IpAddr = made["vips"][0].as_str().context("no VIP")?.parse()?;
    wait_until("the VIP leads to the task", SOON, || {
        ask_udp(client, (vip, 80)).is_ok()
    })?;
    wait_until("the published port leads to the task", SOON, || {
        Told::connect(lab.router(), (host.ip, 8080)).is_ok()
    })?;
    let options = "--network Net --to service:WEB --from service:API";
    host.overlay(&format!("policy add only-api {options}"))?;
    ensure!(ask_udp(client, (task.ip, 80)).is_err(), "the task is open");
    wait_until("the policy admits its source", SOON, || {
        ask_udp(&api.ns, (task.ip, 80)).is_ok()
    })?;
    let listed = host.overlay_json("policy ls --network NET")?;
    ensure!(listed[0]["name"] == "only-api", "{listed}");
    Ok(())
}

fn subnets_avoid_a_vpn(host: &Host) -> Result<()> {
    host.ns.run("ip tuntap add vpn0 mode tun")?;
    host.ns.run("ip link set vpn0 up")?;
    for (number, (route, options, subnet)) in [
        ("10.0.0.0/9 table 52", "", "10.128.0.0/24"),
        ("10.0.0.0/8 table 52", "--ipv6", "172.16.0.0/24"),
        ("172.16.0.0/12 table 52", "", "192.168.0.0/24"),
        // Only the main table counts for a given subnet, and if nothing else is left.
        (
            "192.168.0.0/16 table 52",
            "--subnet 10.9.0.0/24",
            "10.9.0.0/24",
        ),
        ("10.0.0.0/8", "", "172.16.1.0/24"),
    ]
    .into_iter()
    .enumerate()
    {
        host.ns.run(&format!("ip route add {route} dev vpn0"))?;
        let made = host.overlay_json(&format!("network create n{number} {options}"))?;
        ensure!(made["subnet"] == subnet, "{route}: {made}");
        ensure!(made["ipv6"].is_object() == (options == "--ipv6"), "{made}");
    }
    host.ns.run("ip link del vpn0").map(drop)
}
