//! What a container runtime does with a CNI plugin.

use std::io::Write as _;
use std::process::{Command, Stdio};

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};

use crate::{Done, Host, Ns};

/// A runtime on one host.
pub struct Runtime<'a> {
    host: &'a Host,
}

/// A network configuration, with the fields of `extra` added.
pub fn conf(version: &str, name: &str, extra: &Value) -> Value {
    let mut conf = json!({ "cniVersion": version, "name": name, "type": "overlay-dp" });
    for (key, value) in extra.as_object().into_iter().flatten() {
        conf[key] = value.clone();
    }
    conf
}

/// Checks that a call failed with this error code, in the format of the CNI specification.
pub fn code(done: &Done, expected: u64) -> Result<()> {
    ensure!(!done.status.success(), "did not fail: {}", done.stdout);
    let error: Value = serde_json::from_str(&done.stdout)
        .with_context(|| format!("no error: {}{}", done.stdout, done.stderr))?;
    ensure!(error["code"] == expected, "not {expected}: {error}");
    ensure!(
        error["msg"].as_str().is_some_and(|msg| !msg.is_empty()),
        "{error}"
    );
    ensure!(error["cniVersion"].is_string(), "{error}");
    Ok(())
}

impl<'a> Runtime<'a> {
    /// A runtime that calls the plugin on `host`.
    pub fn new(host: &'a Host) -> Runtime<'a> {
        Runtime { host }
    }

    fn command(&self, verb: &str) -> Command {
        let mut command = self.host.overlay_cmd("");
        command
            .env("CNI_COMMAND", verb)
            .env("CNI_PATH", "/opt/cni/bin");
        command
    }

    /// Calls the plugin without a namespace. `container` is an ID and an interface name.
    pub fn call(&self, verb: &str, container: Option<(&str, &str)>, conf: &Value) -> Result<Done> {
        let mut command = self.command(verb);
        if let Some((id, ifname)) = container {
            command.env("CNI_CONTAINERID", id).env("CNI_IFNAME", ifname);
        }
        finish(command, conf)
    }

    /// Calls the plugin for the `eth0` of the namespace at the path `netns`.
    pub fn call_at(&self, verb: &str, netns: &str, id: &str, conf: &Value) -> Result<Done> {
        let mut command = self.command(verb);
        command
            .env("CNI_CONTAINERID", id)
            .env("CNI_IFNAME", "eth0")
            .env("CNI_NETNS", netns);
        finish(command, conf)
    }

    /// Calls the plugin for the `eth0` of `ns`.
    pub fn call_in(&self, verb: &str, ns: &Ns, id: &str, conf: &Value) -> Result<Done> {
        self.call_at(verb, &ns.path().to_string_lossy(), id, conf)
    }

    /// Calls ADD, which must succeed, and returns its result.
    pub fn add(&self, ns: &Ns, id: &str, args: &str, conf: &Value) -> Result<Value> {
        let mut command = self.command("ADD");
        command
            .env("CNI_CONTAINERID", id)
            .env("CNI_IFNAME", "eth0")
            .env("CNI_NETNS", ns.path())
            .env("CNI_ARGS", args);
        let text = finish(command, conf)?.ok()?;
        serde_json::from_str(&text).with_context(|| format!("no result: {text}"))
    }

    /// Calls a reference plugin for the `eth0` of `ns`, which must succeed.
    pub fn chain(&self, verb: &str, plugin: &str, ns: &Ns, conf: &Value) -> Result<()> {
        let mut command = self.host.ns.cmd(format!("/usr/lib/cni/{plugin}"), [""; 0]);
        command
            .env("CNI_COMMAND", verb)
            .env("CNI_PATH", "/usr/lib/cni")
            .env("CNI_CONTAINERID", ns.name())
            .env("CNI_IFNAME", "eth0")
            .env("CNI_NETNS", ns.path());
        finish(command, conf)?.ok().map(drop)
    }

    /// Calls CHECK with the result of an ADD.
    pub fn check(&self, ns: &Ns, id: &str, conf: &Value, previous: &Value) -> Result<Done> {
        let mut conf = conf.clone();
        conf["prevResult"] = previous.clone();
        self.call_in("CHECK", ns, id, &conf)
    }
}

fn finish(mut command: Command, conf: &Value) -> Result<Done> {
    let mut child = command
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()?;
    let mut stdin = child.stdin.take().context("no standard input")?;
    stdin.write_all(conf.to_string().as_bytes())?;
    drop(stdin);
    let output = child.wait_with_output()?;
    Ok(Done {
        command: format!("CNI with {conf}"),
        status: output.status,
        stdout: String::from_utf8_lossy(&output.stdout).into_owned(),
        stderr: String::from_utf8_lossy(&output.stderr).into_owned(),
    })
}
