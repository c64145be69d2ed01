//! A podman container keeps its bridge's names when it loses our gateway. This shares the table's
//! lab, because aardvark-dns has one directory for the whole machine.

use anyhow::Result;
use overlay_lab::{AgentProc, Lab, NameServer, wait_until};

use super::{Engine as _, Network};
use crate::docker::bed::SOON;
use crate::podman::Podman;

/// Takes the gateway away by a policy, by stopping the agent, and by `detach` after its crash.
pub fn survive(lab: &Lab, podman: &Podman, [first, second]: [AgentProc; 2]) -> Result<()> {
    let (host, ours) = (
        lab.host(1),
        Network {
            is_ours: true,
            number: 0,
        },
    );
    let succeeds = |command: &str| {
        wait_until(command, SOON, || {
            let done = podman.call(
                &format!("exec both /busybox timeout 2 /busybox {command}"),
                &[],
            );
            done.is_ok_and(|done| done.ok().is_ok())
        })
    };
    let finds = |name: &str| succeeds(&format!("nslookup -type=a {name}. 10.69.0.1"));
    let launch = || {
        podman.remove("both")?;
        let options = ours.fill("--network NET --network project --dns 172.31.1.1");
        podman.launch(lab, "both", &options, "true")?.ok()?;
        finds("peer")
    };
    let server = NameServer::start(lab.router(), "172.31.1.1")?;
    server.set("erp.example", ["203.0.113.9".parse()?]);

    launch()?;
    host.overlay(
        &ours.fill(
            "policy add erp --network NET --egress --from container:both --to dns:erp.example",
        ),
    )?;
    wait_until("the agent asks the container's own server", SOON, || {
        server
            .asked()
            .iter()
            .any(|name| name.starts_with("erp.example"))
    })?;
    finds("sibling")?;
    host.overlay("policy rm erp")?;
    finds("peer")?;
    lab.verify_clean(SOON)?;

    first.stop()?;
    finds("sibling")?;

    let first = lab.start_agent(1, "")?;
    launch()?;
    lab.ends_without_agents();
    second.stop()?;
    first.kill();
    host.overlay("detach --force")?;
    finds("sibling")
}
