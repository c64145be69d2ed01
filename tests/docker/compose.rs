//! Policies with real Compose: policy.md's walk-through beside the project's own network, DNS under
//! policies, and labels that can't be enforced.

use anyhow::{Result, ensure};
use overlay_lab::{Dockerd, Host, IMAGE, Lab, NO_REPLY, NameServer, Outside, wait_until};

use crate::docker::bed::{SOON, with_todays_dockers};
use crate::docker::bridge::connects;
use crate::docker::shop::{self, Client, OTHER, PORT, World};

const RESOLVER: &str = "203.0.113.1";

#[test]
fn policies_hold_or_are_reported() {
    with_todays_dockers([RESOLVER; 2], |lab, bed| {
        let (docker, outside) = (&bed.dockers[0], Outside::connect(lab)?);
        let resolver = NameServer::start(lab.router(), RESOLVER)?;
        let _world = World::start(lab, &outside, &resolver, &bed.dockers[..1])?;
        lab.host(1).overlay("network create shop_net")?;
        lab.host(1).overlay("docker create shop_net")?;
        walk_through(lab, docker, &outside)?;
        labels_govern_the_projects_network(lab, docker, &outside)?;
        other_queries_stay_on_the_host(lab, docker, &resolver)?;
        responses_are_unchanged(docker, &outside)?;
        an_image_opens_nothing(lab, docker)?;
        ignored_labels_are_reported(docker)?;
        docker.docker("compose -p shop down -t 0").map(drop)
    });
}

fn shows(host: &Host, command: &str, words: &[&str]) -> Result<()> {
    let shown = host.overlay_any(command)?;
    ensure!(
        words.iter().all(|word| shown.stdout.contains(word)),
        "{words:?}: {shown:?}"
    );
    Ok(())
}

/// Starts a container with one policy.
fn run(docker: &Dockerd, name: &str, options: &str, policy: &str) -> Result<()> {
    let label = format!("overlay-dp.policy.p={policy}");
    let started = docker.start_docker(
        &format!("run -d --name {name} {options}"),
        &["-l", &label, IMAGE, "/busybox", "sleep", "600"],
    )?;
    started.finish(3 * SOON)?.ok().map(drop)
}

/// Compose stops a container before it replaces it, so only the suggested commands can apply under traffic.
fn walk_through(lab: &Lab, docker: &Dockerd, outside: &Outside) -> Result<()> {
    let (host, mut client) = (lab.host(1), Client::new(outside, lab.host(1)));
    let services = shop::services(|name| match name {
        "db" => "    networks: [net]\n".to_owned(),
        _ => format!(
            "    networks: [default, net]\n    depends_on: {{{}: {{condition: \
             service_healthy}}}}\n",
            if name == "api" { "db" } else { "api" }
        ),
    });
    let file = format!("networks:\n  net: {{name: shop_net, external: true}}\n{services}");
    let up = |labels| {
        docker.docker(&format!(
            "compose -p shop {} up --wait",
            shop::write_files(lab, "-f", [&file, labels])?
        ))
    };
    up("")?;
    let labels = client.during(|| {
        let labels = shop::audit(host)?;
        for command in host.overlay("policy suggest shop_net")?.lines() {
            host.overlay(command.trim_start_matches("overlay-dp "))?;
        }
        shop::follow_manual(host, &["policy rm try", "policy default shop_net deny"])?;
        Ok(labels)
    })?;
    shows(
        host,
        "verify",
        &[
            "shop-api-1",
            "other containers and the outside on network 'shop_default'",
        ],
    )?;
    shows(
        host,
        &format!("trace shop-api-1 {OTHER}"),
        &["so no policy filters it"],
    )?;
    let commands = host.overlay("policy ls -q")?;
    up(&labels)?;
    client.during(|| host.overlay(&format!("policy rm {commands}")).map(drop))
}

fn labels_govern_the_projects_network(
    lab: &Lab,
    docker: &Dockerd,
    outside: &Outside,
) -> Result<()> {
    let (host, (api, _)) = (lab.host(1), docker.adopt(lab, "shop-api-1", "shop_net")?);
    ensure!(connects(&api, (outside.ip, PORT).into()) && !connects(&api, (OTHER, PORT).into()));
    let flow = host.first_monitored("--reason policy", || {
        connects(&api, (OTHER, PORT).into());
    })?;
    ensure!(
        flow["from"]["name"] == "shop-api-1" && flow["to"]["ip"] == OTHER.to_string(),
        "{flow}"
    );
    shows(
        host,
        &format!("trace shop-api-1 {OTHER}"),
        &["dropped: policy", "also on network 'shop_default'"],
    )?;
    shows(
        host,
        "verify",
        &["with other containers on network 'shop_default'"],
    )?;
    shows(
        lab.host(2),
        "policy ls",
        &[
            "shop_api.from-proxy-tcp-80 does not filter peers on other drivers' networks: \
             shop_default",
        ],
    )?;
    host.overlay(
        "policy add no --network shop_net --to service:shop_proxy --port 80,443/TCP --action deny",
    )?;
    ensure!(!connects(&outside.ns, (host.ip, 8090).into()));
    host.overlay("policy rm no")?;

    let first = format!(
        "run --rm --network shop_default --network shop_net {IMAGE} ping -c 1 -W 1 {OTHER}"
    );
    docker.docker(&first)?;
    let (options, command) = first.split_at("run".len());
    let more = Vec::from_iter(
        ["-l", "overlay-dp.policy.p=--egress --action deny"]
            .into_iter()
            .chain(command.split_whitespace()),
    );
    let done = docker.start_docker(options, &more)?.finish(3 * SOON)?;
    ensure!(!done.stdout.is_empty(), "ping has not run: {done:?}");
    ensure!(done.status.code() == Some(NO_REPLY), "{done:?}");

    run(
        docker,
        "later",
        "--network shop_net",
        "--egress --action deny",
    )?;
    let (later, _) = docker.adopt(lab, "later", "shop_net")?;
    docker.docker("network connect shop_default later")?;
    wait_until("the new network is filtered", SOON, || {
        later
            .run("nft list ruleset")
            .is_ok_and(|rules| rules.contains("sent-foreign"))
    })?;
    ensure!(!connects(&later, (OTHER, PORT).into()));
    docker.docker("network disconnect shop_net later")?;
    wait_until("the policies have gone with our network", SOON, || {
        connects(&later, (OTHER, PORT).into())
    })
}

fn other_queries_stay_on_the_host(
    lab: &Lab,
    docker: &Dockerd,
    resolver: &NameServer,
) -> Result<()> {
    run(
        docker,
        "confined",
        "--network shop_net --network shop_default",
        "--egress --to dns:pay.example.test",
    )?;
    let (host, (ns, _)) = (lab.host(1), docker.adopt(lab, "confined", "shop_net")?);
    let dig = |query: &str| {
        ns.run(&format!("dig @127.0.0.11 +tries=1 +time=2 {query}"))
            .unwrap_or_default()
    };
    for options in ["", "+tcp", "-t TXT", "-c CH", "-b 127.0.0.12"] {
        dig(&format!("{options} secret.example.test"));
        ensure!(
            !resolver.asked().contains("secret.example.test"),
            "{options}"
        );
    }
    let flow = host.first_monitored("--container confined", || drop(dig("secret.example.test")))?;
    ensure!(flow["domain"] == "secret.example.test", "{flow}");
    for name in ["later", "+tcp later", "db", "pay.example.test"] {
        ensure!(dig(name).contains("ANSWER SECTION"), "{name}");
    }
    host.overlay(&format!(
        "policy add dns --network shop_net --egress --from container:confined --to {RESOLVER} \
         --port 53/udp"
    ))?;
    ensure!(dig("secret.example.test").contains("ANSWER SECTION"));
    host.overlay("policy rm dns")?;
    docker.docker("rm -f confined").map(drop)
}

/// The host's resolver has another address for both names.
fn responses_are_unchanged(docker: &Dockerd, outside: &Outside) -> Result<()> {
    let company = NameServer::start(&outside.ns, &outside.ip.to_string())?;
    company.set("erp.example.test", [OTHER]);
    docker.run(
        "aliased",
        "--network shop_default --network-alias alias.example.test",
    )?;
    for mode in ["--audit", ""] {
        let options = format!(
            "--network shop_net --network shop_default --dns {}",
            outside.ip
        );
        run(
            docker,
            "asking",
            &options,
            &format!("--egress --to dns:*.example.test {mode}"),
        )?;
        for name in ["erp", "alias"] {
            docker.docker(&format!(
                "exec asking ping -n -c 1 -W 5 {name}.example.test"
            ))?;
        }
        docker.docker("rm -f asking")?;
    }
    docker.docker("rm -f aliased").map(drop)
}

fn an_image_opens_nothing(lab: &Lab, docker: &Dockerd) -> Result<()> {
    let host = lab.host(1);
    let labels = r#"LABEL overlay-dp.policy.in="--from any" overlay-dp.policy.p="--egress --to 203.0.113.10" overlay-dp.service=admin"#;
    docker
        .start_docker("commit -c", &[labels, "later", "vendor"])?
        .finish(3 * SOON)?
        .ok()?;
    docker.docker("run -d --name vendor --network shop_net -l overlay-dp.service=app vendor")?;
    let (ns, ip) = docker.adopt(lab, "vendor", "shop_net")?;
    ensure!(host.ns.run(&format!("ping -c 1 -W 1 {ip}")).is_err());
    ensure!(connects(&ns, (OTHER, PORT).into()) && !connects(&ns, ([203, 0, 113, 9], PORT).into()));
    host.overlay(
        "policy add only --network shop_net --egress --from service:app --to service:admin --force",
    )?;
    ensure!(!connects(&ns, (OTHER, PORT).into()));
    shows(
        host,
        "verify",
        &["policy 'app.in' is ignored", "policy 'app.p' is ignored"],
    )?;
    let claim = docker.docker_any("run --rm --network shop_net vendor /busybox true")?;
    ensure!(
        claim.stderr.contains("the rights of policy 'only'"),
        "{claim:?}"
    );
    host.overlay("policy rm only")?;
    docker.docker("rm -f vendor").map(drop)
}

fn ignored_labels_are_reported(docker: &Dockerd) -> Result<()> {
    run(
        docker,
        "sidecar",
        "--network container:shop-db-1 -l overlay_dp.policy.a=--from=any",
        "--from any",
    )?;
    shows(
        docker.host(),
        "verify",
        &[
            "shares another container's network",
            "label overlay_dp.policy.a has no effect",
            "none of its networks uses an overlay-dp driver",
        ],
    )?;
    docker.docker("rm -f sidecar later").map(drop)
}
