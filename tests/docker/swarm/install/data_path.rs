//! `--data-path-subnet` moves an installation to other addresses, but only if the ports are open there.

use anyhow::{Result, ensure};

use super::{agents, join, mirror_image, swarm, with_nodes};
use crate::docker::swarm::bed::{Bed, DRIVER, SERVER};
use crate::docker::swarm::services::balances_at;

#[test]
fn a_move_to_another_subnet_checks_the_ports_first() {
    with_nodes(2, |bed| {
        bed.init_swarm("")?;
        join(bed, 2, "manager")?;
        let registry = bed.start_registry()?;
        mirror_image(bed)?;
        let image = &registry.image;
        let install =
            |options: &str| swarm(bed, image, &format!("install --image {image} {options}"));
        install("")?.ok()?;
        bed.docker(1)
            .docker(&format!("network create -d {DRIVER} net"))?;
        bed.service("web", "--network net --mode global -p 8080:80", &[], SERVER)?;
        let entry = (bed.lab.host(1).ip, 8080).into();
        balances_at(&bed.outside.ns, entry, 2)?;
        add_second_link(bed)?;

        let (before, second) = (agents(bed), &bed.lab.host(2).ns);
        let rule = "INPUT -i eth1 -p udp --dport 4790 -j DROP";
        second.run(&format!("iptables -I {rule}"))?;
        let refused = install("--data-path-subnet 10.99.0.0/24")?;
        ensure!(
            !refused.status.success()
                && refused.stderr.contains("UDP port 4790 at 10.99.0.2")
                && refused.stderr.matches("not reachable").count() == 1
                && agents(bed) == before,
            "{refused:?}"
        );
        second.run(&format!("iptables -D {rule}"))?;

        install("--data-path-subnet fd99::/64 --dry-run")?.ok()?;
        install("--data-path-subnet 10.99.0.0/24")?.ok()?;
        swarm(bed, image, "status --wait")?.ok()?;
        bed.lab
            .router()
            .run("iptables -I FORWARD -p udp --dport 4790 -j DROP")?;
        balances_at(&bed.outside.ns, entry, 2)
    });
}

fn add_second_link(bed: &Bed) -> Result<()> {
    bed.lab.host(1).ns.run(&format!(
        "ip link add eth1 type veth peer name eth1 netns {}",
        bed.lab.host(2).ns.name()
    ))?;
    for number in [1, 2] {
        let host = &bed.lab.host(number).ns;
        host.run(&format!("ip addr add 10.99.0.{number}/24 dev eth1"))?;
        host.run(&format!("ip addr add fd99::{number}/64 dev eth1 nodad"))?;
        host.run("ip link set eth1 up")?;
    }
    Ok(())
}
