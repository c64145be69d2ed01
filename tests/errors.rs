//! Bad input: one line that says what to do, an exit code that is not 0, and nothing left behind.
//!
//! ```text
//!   c1 ─ host1 eth0 172.31.1.5/24 ── router ── 192.168.1.5/24 eth0 host2 ─ c2
//! ```

use std::collections::BTreeMap;
use std::io::{BufRead as _, BufReader, Write as _};
use std::net::UdpSocket;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::mpsc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use overlay_lab::cni::{Runtime, conf};
use overlay_lab::{Background, Done, Host, Lab, LabSpec, Overlay, cases, test};

use crate::BIN;

#[test]
fn attach_that_can_not_work() {
    test(
        BIN,
        LabSpec {
            containers: 0,
            ..LabSpec::default()
        },
        |lab| {
            let host = lab.host(1);
            attach_fails(host, "attach --iface nosuch", &["nosuch"])?;
            attach_fails(host, "attach --iface lo", &["lo"])?;
            attach_fails(host, "attach --iface eth0 --mtu 9000", &["9000", "1450"])?;
            attach_fails(host, "attach --iface eth0 --mtu 100", &["100"])?;

            host.ns.run("ip link set eth0 mtu 500")?;
            attach_fails(host, "attach --iface eth0", &["MTU", "500"])?;
            host.ns.run("ip link set eth0 mtu 1500")?;

            host.ns.run("ip link set eth0 down")?;
            attach_fails(host, "attach --iface eth0", &["eth0", "down"])?;
            host.ns.run("ip link set eth0 up")?;
            host.ns.run("ip addr flush dev eth0")?;
            attach_fails(host, "attach --iface eth0", &["eth0", "address"])?;
            host.ns
                .run(&format!("ip addr add {}/24 dev eth0", host.ip))?;
            host.ns.run("ip route add default via 172.31.1.1")?;

            // As a kernel vxlan device has it.
            let socket = host.ns.within(|| Ok(UdpSocket::bind("0.0.0.0:4789")?))?;
            let done = run(host.overlay_cmd("attach --iface eth0 --data-port 4789"))?;
            // Else it would count as left behind.
            drop(socket);
            fails(host, done, &["4789"])?;

            let attach = |wrapper: &str| host.overlay_cmd_under(wrapper, "attach --iface eth0");
            let weak = "setpriv --bounding-set=-all --inh-caps=-all --ambient-caps=-all";
            fails(host, run(attach(weak))?, &["root"])?;

            let script = lab.dir().join("read-only");
            let mount = "mount -t bpf -o ro bpf /sys/fs/bpf && exec \"$@\"";
            std::fs::write(&script, mount)?;
            let read_only = attach(&format!("unshare -m sh {}", script.display()));
            let words = ["BPF file system is read-only", "remount,rw"];
            fails(host, run(read_only)?, &words)?;

            // After all that, it works.
            let agent = lab.start_agent(1, "")?;
            ensure!(agent.stop()?.success());
            lab.ends_without_agents();
            Ok(())
        },
    );
}

#[test]
fn verify_reports_a_state_that_disappears_under_the_agent() {
    let spec = LabSpec {
        hosts: 1,
        containers: 0,
        ..LabSpec::default()
    };
    test(BIN, spec, |lab| {
        let (host, agent) = (lab.host(1), lab.start_agent(1, "")?);
        let [dir, moved] = ["cluster", "moved"].map(|name| host.state_dir().join(name));
        std::fs::rename(&dir, &moved)?;
        let found = host.differences()?.concat();
        ensure!(found.contains("membership has been deleted"), "{found}");
        // The advice must work in this state.
        host.overlay(&format!("cluster backup {}/backup", lab.dir().display()))?;
        std::fs::rename(&moved, &dir)?;
        Ok(agent)
    });
}

#[test]
fn commands_and_plugins_leave_an_old_agent_alone() {
    let spec = LabSpec {
        hosts: 1,
        containers: 1,
        ..LabSpec::default()
    };
    test(BIN, spec, |lab| {
        let host = lab.host(1);
        let dir = Path::new("/run/overlay-dp").join(&host.instance);
        std::fs::create_dir_all(&dir)?;
        let listener = UnixListener::bind(dir.join("api.sock"))?;
        let (sender, requests) = mpsc::channel();
        std::thread::spawn(move || {
            for stream in listener.incoming().take(100).flatten() {
                serve_as_old_agent(&stream, &sender);
            }
        });

        let remedy = "upgrade to 0.9.0 first, or stop all agents";
        let outputs = ["network create net", "status", "verify", "version"]
            .map(|line| host.overlay_any(line));
        let config = conf(
            "1.0.0",
            "net",
            &serde_json::json!({"subnet": "10.5.0.0/24"}),
        );
        let added = Runtime::new(host).call_in("ADD", lab.c(1), "box", &config);
        std::fs::remove_dir_all(&dir)?;

        let [refused @ .., version] = outputs;
        for done in refused {
            let done = done?;
            done.fails_with(&["version 0.8.0", remedy])?;
            ensure!(done.stderr.lines().count() == 1, "{done:?}");
        }
        ensure!(version?.ok()?.contains("agent   0.8.0"));
        let added = added?;
        ensure!(
            !added.status.success() && added.stdout.contains(remedy),
            "{added:?}"
        );
        for request in requests.try_iter() {
            ensure!(request.starts_with("GET /v1/version "), "{request}");
        }
        lab.ends_without_agents();
        Ok(())
    });
}

/// Answers each request on a connection with the version 0.8.0, and passes its first line on.
fn serve_as_old_agent(mut stream: &UnixStream, requests: &mpsc::Sender<String>) {
    const BODY: &str = r#"{"version":"0.8.0"}"#;
    let mut lines = BufReader::new(stream).lines().map_while(Result::ok);
    while let Some(request) = lines.next() {
        lines.find(String::is_empty);
        // Either fails only if the other side has ended.
        let _ = requests.send(request);
        let _ = write!(
            stream,
            "HTTP/1.1 200 \r\ncontent-length: {}\r\n\r\n{BODY}",
            BODY.len()
        );
    }
}

/// From a later version, half a copy, or mixed from two hosts: `tests/released` has a manager's and a worker's.
#[test]
fn a_state_directory_that_can_not_be_used_is_left_alone() {
    let spec = LabSpec {
        containers: 0,
        ..LabSpec::default()
    };
    test(BIN, spec, |lab| {
        let host = lab.host(1);
        let state = format!("/var/lib/overlay-dp/{}", host.instance);
        let samples = concat!(env!("CARGO_MANIFEST_DIR"), "/../tests/released/bed39b3");
        let later = |file: &str, from: &str, to: &str| {
            let file = format!("{state}/{file}");
            let text = std::fs::read_to_string(&file)?;
            ensure!(text.contains(from), "{text:.200}");
            anyhow::Ok(std::fs::write(&file, text.replacen(from, to, 1))?)
        };
        let remove = |file: &str| std::fs::remove_file(format!("{state}/{file}"));
        let raft = "cluster/raft/raft.redb";
        type Change<'a> = &'a dyn Fn() -> Result<()>;
        let changes: [(Change<'_>, &[&str]); 6] = [
            (
                &|| later("cluster/state.json", "\"format\": 6", "\"format\": 99"),
                &["state.json", "format 99"],
            ),
            (
                &|| later("agent.journal", ":1}", ":99}"),
                &["agent.journal", "99"],
            ),
            (&|| Ok(remove("cluster/state.json")?), &["state.json"]),
            (&|| Ok(remove(raft)?), &["raft", "copy"]),
            (
                &|| later("cluster/state.json", "\"facts\": \"", "\"facts\": \"00"),
                &["state.json", "damaged"],
            ),
            (
                &|| {
                    let from = format!("{samples}/h2/cluster/state.json");
                    std::fs::copy(from, format!("{state}/cluster/state.json"))?;
                    Ok(())
                },
                &["raft.redb", "belongs to host"],
            ),
        ];
        for (change, words) in changes {
            let _ = std::fs::remove_dir_all(&state);
            std::fs::create_dir_all(&state)?;
            let copied = run(command("cp", &["-r", &format!("{samples}/h1/."), &state]))?;
            ensure!(copied.status.success(), "{copied:?}");
            change()?;
            let before = contents(state.as_ref())?;
            host.overlay_any("attach --iface eth0")?.fails_with(words)?;
            let mut after = contents(state.as_ref())?;
            // The sample's store was not closed: whoever opens it first repairs it.
            after.retain(|file, bytes| before.get(file) != Some(bytes) && !file.ends_with(raft));
            ensure!(after.is_empty(), "{words:?}: {:?}", after.keys());
        }
        std::fs::remove_dir_all(&state)?;
        lab.ends_without_agents();
        Ok(())
    });
}

fn command(program: &str, args: &[&str]) -> Command {
    let mut command = Command::new(program);
    command.args(args);
    command
}

/// Every file below a directory.
fn contents(dir: &Path) -> Result<BTreeMap<PathBuf, Vec<u8>>> {
    let mut all = BTreeMap::new();
    for entry in std::fs::read_dir(dir)? {
        let path = entry?.path();
        if path.is_dir() {
            all.extend(contents(&path)?);
        } else {
            let bytes = std::fs::read(&path)?;
            all.insert(path, bytes);
        }
    }
    Ok(all)
}

#[test]
fn join_that_can_not_work() {
    test(
        BIN,
        LabSpec {
            hosts: 3,
            containers: 0,
            ..LabSpec::default()
        },
        |lab| {
            let agent = lab.start_agent(1, "")?;
            let shown = lab.host(1).overlay_json("token show")?;
            let token = shown["token"].as_str().context("no token")?;
            let (ca, secret) = token
                .strip_prefix("OVTKN-1-")
                .and_then(|rest| rest.split_once('-'))
                .context("token")?;
            let other = |text: &str| -> String {
                text.chars()
                    .rev()
                    .map(|c| if c == 'a' { 'b' } else { c })
                    .collect()
            };
            let host2 = lab.host(2);
            let join = |address: &str, token: &str| {
                format!("attach --iface eth0 --join {address} --token {token}")
            };
            let first = &lab.host(1).ip.to_string();
            attach_fails(host2, &format!("attach --join {first}"), &["needs --token"])?;
            attach_fails(host2, &join(first, "nonsense"), &["token"])?;
            attach_fails(
                host2,
                &join(first, &format!("OVTKN-1-{}-{secret}", other(ca))),
                &["token"],
            )?;
            attach_fails(
                host2,
                &join(first, &format!("OVTKN-1-{ca}-{}", other(secret))),
                &["token"],
            )?;
            attach_fails(host2, &join("nonsense..", token), &["nonsense.."])?;
            // A host that is there but has no agent, and an address that nobody has.
            attach_fails(host2, &join("192.168.1.1", token), &["192.168.1.1"])?;
            attach_fails(host2, &join("192.168.1.99", token), &["192.168.1.99"])?;

            // One instance runs one agent.
            let again = lab.host(1).overlay_any("attach --iface eth0")?;
            again.fails_with(&["running"])?;

            let second = lab.start_agent(2, &format!("--join {first} --token {token}"))?;
            let worker = host2.ip.to_string();
            attach_fails(
                lab.host(3),
                &join(&worker, token),
                &["worker", "manager", "host ls"],
            )?;
            Ok((agent, second))
        },
    );
}

#[test]
fn commands_without_an_agent() {
    test(
        BIN,
        LabSpec {
            hosts: 1,
            containers: 1,
            ..LabSpec::default()
        },
        |lab| {
            let host = lab.host(1);
            let add = format!(
                "container add test.1 --network uber-net --netns {}",
                lab.c(1).name()
            );
            for line in [
                "status",
                "network ls",
                "network create uber-net",
                "token show",
                &add,
            ] {
                let done = host.overlay_any(line)?;
                fails(host, done, &["attach"]).context(line.to_owned())?;
            }
            // There is nothing to detach: that is no error.
            host.overlay("detach")?;
            Ok(())
        },
    );
}

/// Whoever reads JSON reads it of a command line that can't be understood, too.
#[test]
fn wrong_arguments_are_json_errors_when_json_is_asked_for() -> Result<()> {
    let run = |line: &str| -> Result<Done> {
        let mut command = Command::new(BIN);
        command.args(line.split(' '));
        run(command)
    };
    for line in [
        "network rm --json",
        "--json nosuch",
        "--json network create n --vni x",
    ] {
        let done = run(line)?;
        ensure!(done.status.code() == Some(2), "{done:?}");
        ensure!(done.stdout.is_empty(), "{done:?}");
        let said: serde_json::Value = serde_json::from_str(&done.stderr)?;
        let error = said["error"].as_str().context("no error")?;
        ensure!(error.contains("--help"), "{error}");
    }
    let plain = run("network rm")?;
    ensure!(plain.status.code() == Some(2), "{plain:?}");
    ensure!(plain.stderr.starts_with("error: "), "{plain:?}");
    // What is asked for is no error.
    let help = run("network rm --help --json")?;
    ensure!(help.status.success() && help.stdout.contains("Examples"));
    Ok(())
}

#[test]
fn commands_that_can_not_work() {
    test(BIN, LabSpec::default(), |lab| {
        let (mut overlay, host) = (Overlay::start(lab, "")?, lab.host(1));
        cases!(
            lab,
            (lab, &overlay),
            [networks_and_containers_that_can_not_be]
        );
        lab.without_containers()?
            .host(1)
            .overlay("network rm uber-net")?;
        cases!(
            lab,
            (lab),
            [one_of_several_names_that_fails_keeps_none_from_being_done]
        );
        while let Some(agent) = overlay.agents.pop() {
            ensure!(agent.stop()?.success());
        }
        // Without an agent it is said once.
        says(&partly(host, "network rm a b c")?, &["attach"])
    });
}

fn networks_and_containers_that_can_not_be(lab: &Lab, overlay: &Overlay) -> Result<()> {
    let host = lab.host(1);
    let before = everything(host)?;
    let taken = overlay.c(1).ip.to_string();
    let long = "x".repeat(64);
    let spare = lab.add_container("spare")?;
    let spare = spare.name();
    let add = |rest: &str| format!("container add {rest}");
    let onto = |rest: &str| add(&format!("new --network uber-net --netns {rest}"));
    for (line, words) in [
        ("network create uber-net".to_owned(), ["uber-net", ""]),
        (
            "network create bad/name".to_owned(),
            ["bad/name", "letters"],
        ),
        (format!("network create {long}"), ["63", ""]),
        // The underlay's own subnet, another network's, and one without room.
        (
            "network create n --subnet 172.31.1.0/24".to_owned(),
            ["172.31.1.0/24", ""],
        ),
        (
            "network create n --subnet 172.31.0.0/16".to_owned(),
            ["172.31.1.0/24", ""],
        ),
        (
            "network create n --subnet 10.0.0.0/24".to_owned(),
            ["uber-net", ""],
        ),
        (
            "network create n --subnet 10.9.0.0/32".to_owned(),
            ["10.9.0.0/32", ""],
        ),
        (
            "network create n --subnet 10.9.0.0/24 --gateway 10.8.0.1".to_owned(),
            ["10.8.0.1", ""],
        ),
        (
            format!("network create n --vni {}", overlay.network["vni"]),
            ["uber-net", ""],
        ),
        ("network rm nosuch".to_owned(), ["nosuch", ""]),
        ("network inspect nosuch".to_owned(), ["nosuch", ""]),
        // A name that is mistyped is no network without containers.
        (
            "container ls --network nosuch".to_owned(),
            ["nosuch", "network ls"],
        ),
        (
            "fdb show --network nosuch".to_owned(),
            ["nosuch", "network ls"],
        ),
        ("network rm uber-net".to_owned(), ["uber-net", "container"]),
        (
            add(&format!("new --network nosuch --netns {spare}")),
            ["nosuch", ""],
        ),
        (onto("nosuch"), ["nosuch", ""]),
        (onto("/run/nosuch"), ["/run/nosuch", ""]),
        // A file, but no namespace.
        (onto("/etc/passwd"), ["/etc/passwd", ""]),
        // Above any kernel.pid_max.
        (add("new --network uber-net --pid 4194305"), ["4194305", ""]),
        (
            add(&format!("test.1 --network uber-net --netns {spare}")),
            ["test.1", ""],
        ),
        (
            add(&format!("test.2 --network uber-net --netns {spare}")),
            ["test.2", ""],
        ),
        (onto(&format!("{spare} --ip {taken}")), [&taken, ""]),
        (
            onto(&format!("{spare} --ip 10.0.0.1")),
            ["10.0.0.1", "gateway"],
        ),
        (
            onto(&format!("{spare} --ip 10.9.0.7")),
            ["10.9.0.7", "10.0.0.0/24"],
        ),
        (
            onto(&format!("{spare} --ifname a-name-too-long-for-linux")),
            ["15", ""],
        ),
        // test.1 has made an eth0 there.
        (onto(lab.c(1).name()), ["eth0", "--ifname"]),
        ("container rm nosuch".to_owned(), ["nosuch", ""]),
        ("container rm test.2".to_owned(), ["test.2", "host2"]),
        (
            "fdb add 01:00:5e:00:00:01 --network uber-net --vtep 172.31.2.5".to_owned(),
            ["01:00:5e:00:00:01", ""],
        ),
        (
            "fdb add 02:42:0a:00:00:63 --network nosuch --vtep 172.31.2.5".to_owned(),
            ["nosuch", ""],
        ),
        (
            "fdb del 02:42:0a:00:00:63 --network uber-net".to_owned(),
            ["02:42:0a:00:00:63", ""],
        ),
    ] {
        let done = host.overlay_any(&line)?;
        done.fails_with(&words)?;
        ensure!(
            done.stderr.trim_end().lines().count() == 1,
            "{line}:\n{}",
            done.stderr
        );
        let after = everything(host)?;
        ensure!(after == before, "{line}:\n{before}\nhas become\n{after}");
    }
    Ok(())
}

/// As Docker has it: what can be done is done and printed, what can't is said, each on its line.
fn one_of_several_names_that_fails_keeps_none_from_being_done(lab: &Lab) -> Result<()> {
    let host = lab.host(1);
    let add = |name: &str, ifname: &str| {
        let netns = lab.c(1).name();
        host.overlay(&format!(
            "container add {name} --network keep --netns {netns} --ifname {ifname}"
        ))
    };
    for network in ["a", "b", "c", "keep"] {
        host.overlay(&format!("network create {network}"))?;
    }
    add("one", "eth1")?;
    add("two", "eth2")?;

    let done = partly(host, "container rm one nosuch two never")?;
    ensure!(done.stdout == "one (keep)\ntwo (keep)\n", "{done:?}");
    says(&done, &["nosuch", "never"])?;
    let done = partly(host, "network rm a nosuch b never")?;
    ensure!(done.stdout == "a\nb\n", "{done:?}");
    says(&done, &["nosuch", "never"])?;
    let done = partly(host, "network rm nosuch c --json")?;
    let gone: serde_json::Value = serde_json::from_str(&done.stdout)?;
    ensure!(gone[0]["name"] == "c" && gone[1].is_null(), "{done:?}");
    let error: serde_json::Value = serde_json::from_str(done.stderr.trim_end())?;
    let error = error["error"].as_str().context("no error")?;
    ensure!(error.contains("nosuch"), "{error}");
    let done = partly(host, "host promote nosuch never")?;
    ensure!(done.stdout.is_empty(), "{done:?}");
    says(&done, &["nosuch", "never"])?;
    let done = partly(host, "network inspect keep nosuch")?;
    ensure!(done.stdout.starts_with("keep\n"), "{done:?}");
    says(&done, &["nosuch"])?;

    host.overlay("network rm keep")?;
    ensure!(host.overlay_json("network ls")? == serde_json::json!([]));
    Ok(())
}

fn partly(host: &Host, line: &str) -> Result<Done> {
    let done = host.overlay_any(line)?;
    ensure!(done.status.code() == Some(1), "{done:?}");
    Ok(done)
}

/// One line for each of the words, with that word.
fn says(done: &Done, words: &[&str]) -> Result<()> {
    let lines: Vec<&str> = done.stderr.lines().collect();
    let each = lines.len() == words.len()
        && lines
            .iter()
            .zip(words)
            .all(|(line, word)| line.contains(word));
    ensure!(each, "{done:?}");
    Ok(())
}

/// Networks, containers, table entries and interfaces of a host.
fn everything(host: &Host) -> Result<String> {
    let mut text = String::new();
    for table in ["network ls", "container ls", "fdb show"] {
        text += &host.overlay(table)?;
    }
    let links: serde_json::Value = serde_json::from_str(&host.ns.run("ip -j link show")?)?;
    for link in links.as_array().context("not a list")? {
        text += &format!("{} ", link["ifname"]);
    }
    Ok(text)
}

fn attach_fails(host: &Host, line: &str, words: &[&str]) -> Result<()> {
    fails(host, host.overlay_any(line)?, words)
}

/// It must have failed, said why in one line that has all `words`, and left nothing behind.
fn fails(host: &Host, done: Done, words: &[&str]) -> Result<()> {
    done.fails_with(words)?;
    let left = host.leftovers()?;
    ensure!(left.is_empty(), "{} left {left:#?}", done.command);
    Ok(())
}

fn run(command: Command) -> Result<Done> {
    Background::start(command)?.finish(Duration::from_secs(30))
}
