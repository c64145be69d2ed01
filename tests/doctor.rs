//! `doctor` finds what would keep an agent from working, and changes nothing.
//!
//! ```text
//!   host1 eth0 172.31.1.5/24 ── router ── 192.168.1.5/24 eth0 host2
//! ```

use std::fs;
use std::net::UdpSocket;
use std::os::unix::fs::PermissionsExt as _;
use std::os::unix::net::UnixListener;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use overlay_lab::{Background, Host, Lab, LabSpec, Overlay, hide_af_xdp, test};
use serde_json::Value;

use crate::BIN;

/// Runs `doctor`, and returns the texts of a subject's findings at a level.
pub fn findings(host: &Host, options: &str, subject: &str, level: &str) -> Result<String> {
    let done = host.overlay_any(&format!("doctor --json {options}"))?;
    let checks: Vec<Value> = serde_json::from_str(&done.stdout).context(done.stderr)?;
    let has_problem = checks.iter().any(|it| it["level"] == "problem");
    ensure!(done.status.success() != has_problem, "{checks:?}");
    let found = checks
        .iter()
        .filter(|it| it["subject"] == subject && it["level"] == level);
    let texts: Vec<&str> = found.filter_map(|it| it["text"].as_str()).collect();
    ensure!(!texts.is_empty(), "no {level} of {subject} in {checks:#?}");
    Ok(texts.join("\n"))
}

/// Runs the `nft` commands that remedies name.
fn follow(host: &Host, remedies: &str) -> Result<()> {
    for rest in remedies.split("nft '").skip(1) {
        let command = rest.split('\'').next().unwrap_or_default();
        host.ns.run(&format!("nft {command}"))?;
    }
    Ok(())
}

/// Rules that `nft` doesn't show are found too, and the remedies work as they are printed.
fn legacy_rules(lab: &Lab, host: &Host) -> Result<()> {
    let rules = [
        "-A INPUT -m conntrack --ctstate RELATED,ESTABLISHED -j ACCEPT",
        "-A INPUT -p udp -m multiport --dports 53,2377 -j ACCEPT",
        "-P INPUT DROP",
        "-t mangle -A FORWARD -o eth+ -j DROP",
    ];
    for rule in rules {
        host.ns.run(&format!("iptables-legacy {rule}"))?;
    }
    let ports = findings(host, "", "firewall", "problem")?;
    ensure!(
        ports.contains("iptables-legacy chain 'filter INPUT'") && !ports.contains("2377"),
        "{ports}"
    );
    let egress = findings(host, "", "firewall", "warning")?;
    for finding in ports.lines().chain(egress.lines()) {
        let (_, commands) = finding.split_once("run: ").context("no remedy")?;
        for command in commands.split("; ") {
            host.ns.run(command)?;
        }
    }
    findings(host, "", "firewall", "ok")?;

    let broken = lab.dir().join("iptables-legacy-save");
    fs::write(&broken, "#!/bin/sh\nexit 1\n")?;
    fs::set_permissions(&broken, fs::Permissions::from_mode(0o755))?;
    let path = format!("PATH={}", lab.dir().display());
    let doctor = Background::start(host.overlay_cmd_under(&path, "doctor"))?;
    let shown = doctor.finish(Duration::from_secs(30))?.stdout;
    ensure!(shown.contains("rules can't be read"), "{shown}");
    for line in ["-P INPUT ACCEPT", "-F", "-t mangle -F"] {
        host.ns.run(&format!("iptables-legacy {line}"))?;
    }
    Ok(())
}

fn state_of(host: &Host) -> Result<String> {
    let dirs = ["/var/lib", "/run", "/sys/fs/bpf"];
    let exist = dirs.map(|dir| {
        Path::new(dir)
            .join("overlay-dp")
            .join(&host.instance)
            .exists()
    });
    let shown = [
        "ip -br link",
        "nft list ruleset",
        "ip rule",
        "sysctl net.ipv4.conf",
    ];
    let shown: Result<String> = shown.iter().map(|line| host.ns.run(line)).collect();
    Ok(format!("{exist:?}{}", shown?))
}

#[test]
fn without_af_xdp_the_slow_path_uses_a_packet_socket() {
    hide_af_xdp().expect("a seccomp filter");
    test(BIN, LabSpec::default(), |lab| {
        ensure!(findings(lab.host(1), "", "kernel", "ok")?.contains("in place of AF_XDP"));
        let overlay = Overlay::start(lab, "")?;
        ensure!(overlay.agents[0].log().contains("no AF_XDP"));
        for transport in ["+notcp", "+tcp"] {
            let answer = overlay
                .c(1)
                .ns
                .run(&format!("dig +short {transport} @10.0.0.1 test.2"))?;
            ensure!(answer.trim() == overlay.c(2).ip.to_string(), "{answer}");
        }
        Ok(overlay)
    });
}

#[test]
fn the_kernel_passes_where_an_agent_works() {
    test(BIN, LabSpec::default(), |lab| {
        let found = findings(lab.host(1), "", "kernel", "ok")?;
        ensure!(found.contains("loads the eBPF programs"), "{found}");
        eprintln!("{found}");
        lab.start_agent(1, "")
    });
}

#[test]
fn before_and_after_the_first_attach() {
    test(BIN, LabSpec::default(), |lab| {
        let (first, second) = (lab.host(1), lab.host(2));
        let before = state_of(second)?;
        second.overlay("doctor")?;
        let script = lab.dir().join("read-only");
        fs::write(&script, "mount -t tmpfs -o ro none /var/lib && exec \"$@\"")?;
        let read_only =
            second.overlay_cmd_under(&format!("unshare -m sh {}", script.display()), "doctor");
        let shown = Background::start(read_only)?
            .finish(Duration::from_secs(30))?
            .stdout;
        ensure!(shown.contains("can't write to /var/lib"), "{shown}");
        let confined = Background::start(second.overlay_cmd_under("unshare -Urn", "doctor"))?
            .finish(Duration::from_secs(30))?;
        ensure!(
            confined.stdout.contains("unprivileged container"),
            "{}",
            confined.stdout
        );
        ensure!(findings(second, "--mtu 9000", "uplink", "problem")?.contains("1450"));
        let taken = second.ns.within(|| {
            Ok([
                UdpSocket::bind("0.0.0.0:4789")?,
                UdpSocket::bind("0.0.0.0:2377")?,
            ])
        })?;
        let ports = findings(second, "--data-port 4789", "ports", "problem")?;
        ensure!(
            ports.contains("--data-port 4790") && ports.contains("--control-port"),
            "{ports}"
        );
        drop(taken);

        // The remedies work as they are printed.
        for line in [
            "add table inet own",
            "add chain inet own in { type filter hook input priority 0; policy drop; }",
            "add chain inet own through { type filter hook forward priority 0; policy drop; }",
        ] {
            second.ns.run(&format!("nft {line}"))?;
        }
        follow(
            second,
            &findings(second, "--nat-traversal", "firewall", "problem")?,
        )?;
        follow(
            second,
            &findings(second, "--nat-traversal", "firewall", "warning")?,
        )?;
        findings(second, "--nat-traversal", "firewall", "ok")?;
        second.ns.run("nft delete table inet own")?;
        legacy_rules(lab, second)?;

        let agent = lab.start_agent(1, "")?;
        let token = first.overlay_json("token create --uses 1")?;
        let token = token["token"].as_str().context("no token")?;
        let join = format!("--join {}", first.ip);
        findings(second, &join, "manager", "ok")?;
        findings(second, &format!("{join} --token {token}"), "manager", "ok")?;
        let foreign = format!("OVTKN-1-{}-{}", "ab".repeat(32), "cd".repeat(16));
        let refusal = findings(
            second,
            &format!("{join} --token {foreign}"),
            "manager",
            "problem",
        )?;
        ensure!(refusal.contains("another cluster"), "{refusal}");
        ensure!(state_of(second)? == before);
        ensure!(first.overlay_json("token ls")?[0]["uses_left"] == 1);

        // A token has ended up in a label.
        first.overlay(&format!("network create uber-net --label note={token}"))?;
        let path = lab.dir().join("report");
        let report = format!("--report {}", path.display());
        findings(first, &report, "agent", "ok")?;
        let text = fs::read_to_string(&path)?;
        ensure!(
            text.contains("uber-net") && text.contains("172.31.1.5/24"),
            "{text}"
        );
        ensure!(!text.contains(&token[token.len() - 32..]) && text.contains("<join token>"));
        ensure!(fs::metadata(&path)?.permissions().mode() & 0o777 == 0o600);
        first.overlay_fails(&format!("doctor {report}"), &["exists"])?;
        Ok(agent)
    });
}

#[test]
fn an_unsynchronized_clock_and_engines_that_need_attention() {
    test(BIN, LabSpec::default(), |lab| {
        let (programs, socket) = (lab.dir().join("bin"), lab.dir().join("docker.sock"));
        fs::create_dir(&programs)?;
        for name in ["timedatectl", "nomad"] {
            fs::write(programs.join(name), "#!/bin/sh\necho no\n")?;
            fs::set_permissions(programs.join(name), fs::Permissions::from_mode(0o755))?;
        }
        // What a Docker leaves that was killed.
        drop(UnixListener::bind(&socket)?);
        let line = format!(
            "doctor --docker-socket {} --docker-plugin {}",
            socket.display(),
            lab.dir().join("plugin.sock").display()
        );
        let path = format!("PATH={}", programs.display());
        let doctor = Background::start(lab.host(1).overlay_cmd_under(&path, &line))?;
        let shown = doctor.finish(Duration::from_secs(30))?.ok()?;
        let nomad = match Path::new("/opt/cni/bin/overlay-dp").exists() {
            true => ["ok", "nomad", "/opt/cni/bin"],
            false => ["warning", "nomad", "ln -s"],
        };
        for words in [
            ["warning", "clock", "timedatectl set-ntp true"],
            ["warning", "docker", "start Docker"],
            nomad,
        ] {
            let has_all = |line: &str| words.iter().all(|word| line.contains(word));
            ensure!(shown.lines().any(has_all), "no {words:?} in:\n{shown}");
        }
        Ok(())
    });
}
