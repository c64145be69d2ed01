//! Policies in the labels of containers that `docker run` or Compose starts.

use anyhow::{Result, ensure};
use overlay_lab::{Dockerd, Done, IMAGE, NO_REPLY, wait_until};

use super::bed::{DRIVERS, SOON, ip, pings, with_todays_dockers};

/// Runs a container of the Compose project `shop` on the network `guarded`, with a policy in its labels.
fn run(
    docker: &Dockerd,
    (service, options): (&str, &str),
    policy: &str,
    command: &str,
) -> Result<Done> {
    let compose = [
        "project=shop",
        "config-hash=1",
        &format!("service={service}"),
    ];
    let compose = compose
        .map(|it| format!("-l com.docker.compose.{it}"))
        .join(" ");
    let label = format!("overlay-dp.policy.p={policy}");
    let more = ["-l", &label, IMAGE].into_iter().chain(command.split(' '));
    let line = format!("run --network guarded {compose} {options}");
    docker
        .start_docker(&line, &more.collect::<Vec<_>>())?
        .finish(3 * SOON)
}

pub fn labels_apply_from_the_first_packet([one, two]: &[Dockerd; 2]) -> Result<()> {
    let options = format!("{DRIVERS} --subnet 10.66.0.0/24 -o overlay-dp.network=guarded");
    one.docker(&format!(
        "network create {options} -o overlay-dp.policy-default=audit guarded"
    ))?;
    let stricter = two.docker_any(&format!(
        "network create {options} -o overlay-dp.policy-default=deny guarded"
    ))?;
    ensure!(
        stricter
            .stderr
            .contains("overlay-dp policy default guarded deny"),
        "{stricter:?}"
    );
    two.docker(&format!("network create {options} guarded"))?;
    const SLEEP: &str = "/busybox sleep 600";
    run(
        one,
        ("db", "-d --name shop-db"),
        "--from service:api --proto icmp",
        SLEEP,
    )?
    .ok()?;
    run(two, ("api", "-d --name shop-api"), "--from outside", SLEEP)?.ok()?;
    pings(two, "shop-api", "shop-db")?;

    let ping = format!("ping -c 1 -W 2 {}", ip(one, "shop-db", "guarded")?);
    for (service, policy, passes) in [
        ("api", "--egress --to service:db", true),
        ("api", "--egress --to service:cache", false),
        ("job", "--egress --to service:db", false),
        ("api", "--egress --to stack:shop", true),
        ("api", "--egress --to stack:shop_db", false),
    ] {
        let done = run(one, (service, "--rm"), policy, &ping)?;
        ensure!(!done.stdout.is_empty(), "ping has not run: {done:?}");
        let code = if passes { 0 } else { NO_REPLY };
        ensure!(
            done.status.code() == Some(code),
            "{service} with {policy}: {done:?}"
        );
    }

    let host = two.host();
    let listed = host.overlay("policy ls")?;
    let words = ["shop_db.p ", "service:shop_api", "stack:shop"];
    ensure!(
        listed
            .lines()
            .any(|line| words.iter().all(|it| line.contains(it))),
        "{listed}"
    );
    host.overlay_any("policy rm shop_db.p")?
        .fails_with(&["overlay-dp.policy.p", "file of 'shop'"])?;
    host.overlay("policy add no --network guarded --to service:shop_db --action deny")?;
    wait_until("the operator's policy wins", SOON, || {
        two.docker(&format!("exec shop-api {ping}")).is_err()
    })?;
    host.overlay("policy rm no")?;

    for (policy, words) in [
        ("--form any", "'--form' is invalid"),
        ("--to service:db", "a label only applies"),
    ] {
        let done = run(two, ("typo", "--rm"), policy, "/busybox true")?;
        ensure!(
            done.stderr
                .contains(&format!("label overlay-dp.policy.p: {words}")),
            "{done:?}"
        );
    }
    one.docker("rm -f shop-db")?;
    two.docker("rm -f shop-api")?;
    ensure!(!host.overlay("policy ls")?.contains("shop_"));
    two.docker("network rm guarded")?;
    one.docker("network rm guarded").map(drop)
}

#[test]
fn the_machines_of_a_macvlan_network_are_outside() {
    with_todays_dockers(["172.31.1.1"; 2], |lab, bed| {
        let (docker, lan) = (&bed.dockers[0], lab.router());
        let machines = [("172.31.1.50", true), ("172.31.1.51", false)];
        for (machine, _) in machines {
            lan.run(&format!("ip addr add {machine}/32 dev lo"))?;
        }
        docker.docker("network create -d macvlan -o parent=eth0 --subnet 172.31.1.0/24 lan")?;
        docker.docker(&format!(
            "network create {DRIVERS} --subnet 10.66.0.0/24 -o overlay-dp.network=guarded guarded"
        ))?;
        let options = "-d --name app --network name=lan,ip=172.31.1.80";
        for policy in ["--from 172.31.1.50", "--egress --to 172.31.1.50"] {
            run(docker, ("app", options), policy, "/busybox sleep 600")?.ok()?;
            for (machine, is_allowed) in machines {
                let done = if policy.starts_with("--egress") {
                    docker.docker_any(&format!("exec app ping -c 1 -W 2 {machine}"))?
                } else {
                    lan.run_any(&format!("ping -c 1 -W 2 -I {machine} 172.31.1.80"))?
                };
                ensure!(done.status.success() == is_allowed, "{policy}: {done:?}");
            }
            docker.docker("rm -f app")?;
        }
        docker.docker("network rm lan guarded").map(drop)
    });
}
