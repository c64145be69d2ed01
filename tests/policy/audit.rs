//! Audit mode, and the policies that `policy suggest` makes of it.

use super::*;

#[test]
fn a_trace_to_a_vip_names_the_policy_of_a_backend_on_the_same_host() {
    test(BIN, spec(), |lab| {
        let bed = Bed::start(lab, "tcx")?;
        let host = lab.host(1);
        host.overlay("service create web --network uber-net")?;
        host.overlay(
            "policy add no-ssh --network uber-net --to service:web --port 22/tcp --action deny",
        )?;
        wait_until("the VIP works", SOON, || {
            host.overlay("trace c4 web --port 80")
                .is_ok_and(|trace| trace.contains("backend"))
        })?;
        host.trace_fails("trace c4 web --port 22", "no-ssh")?;
        Ok(bed.agents)
    });
}

#[test]
fn audited_connections_become_policies() {
    test(BIN, spec(), |lab| {
        let mut bed = Bed::start(lab, "tcx")?;
        let (host1, host2) = (lab.host(1), lab.host(2));
        let mut older = Told::connect(&bed.api.ns, bed.at(81))?;
        let mut own = Told::connect(&bed.web.ns, (bed.other.ip, 53))?;
        host2.overlay(
            "policy add no --network uber-net --to service:web --from container:c4 --action deny",
        )?;
        host2.overlay(
            "policy add try --network uber-net --to service:web --from container:c4 --audit",
        )?;
        host2.overlay("policy default uber-net audit")?;
        wait_until("both hosts audit", SOON, || {
            host1
                .overlay("policy default")
                .is_ok_and(|it| it.contains("audit"))
        })?;
        is_silent(&bed.near.ns, bed.at(80))?;

        let flow = host1.first_monitored("--reason policy-audit --container c2", || {
            drop(older.echo(1))
        })?;
        ensure!(
            flow["to"]["name"] == "c1" && flow["policy"] == "no policy allows it",
            "{flow}"
        );
        let flow = host1.first_monitored("--reason policy-audit --container api", || {
            drop(older.echo(1))
        })?;
        ensure!(flow["from"]["service"] == "api", "{flow}");
        let status = host1.overlay_json("status")?;
        ensure!(
            status["stats"]["policy-audit"].as_u64() > Some(0)
                && status["drops"]["policy-audit"].is_null()
        );
        let trace = host2.overlay("trace c3 c1 --proto tcp --port 99")?;
        ensure!(
            trace.contains("audit mode: it would be dropped (no policy allows it)"),
            "{trace}"
        );
        own.echo(1000)?;
        // Nothing listens there, so no policy is suggested for it.
        ensure!(Told::connect(&bed.api.ns, bed.at(98)).is_err());

        // The programs go on recording without an agent, and what a host has saved survives it.
        wait_until("the record is saved", SOON, || {
            std::fs::read_to_string(host1.state_dir().join("audited.json"))
                .is_ok_and(|it| it.contains("81"))
        })?;
        bed.agents.remove(0).kill();
        passes(&bed.api.ns, bed.at(80))?;
        host2
            .overlay_any("policy suggest uber-net")?
            .fails_with(&["may be missing", "host1"])?;
        bed.agents.insert(0, lab.start_agent(1, &bed.args)?);
        ensure!(ping(&bed.other.ns, bed.web.ip, 1, 56, false)?.received == 1);
        let mut commands = String::new();
        wait_until("all hosts answer", SOON, || {
            host2
                .overlay("policy suggest uber-net")
                .map(|it| commands = it)
                .is_ok()
        })?;
        let rules = commands
            .lines()
            .filter_map(|it| it.split_once(" --network uber-net "));
        let expected = [
            "--from service:api --to service:web --proto tcp --port 80-81 --force",
            "--from container:c3 --to service:web --proto icmp --force",
            "--from service:web --to container:c3 --proto tcp --port 53 --force",
        ];
        ensure!(rules.map(|(_, rule)| rule).eq(expected), "{commands}");

        for command in commands.lines() {
            host1.overlay(command.trim_start_matches("overlay-dp "))?;
        }
        host1.overlay("policy default uber-net deny")?;
        older.echo(1000)?;
        own.echo(1000)?;
        passes(&bed.api.ns, bed.at(80))?;
        is_silent(&bed.other.ns, bed.at(80))?;
        host1
            .overlay_any("policy default uber-net audit")?
            .fails_with(&["would open it"])?;
        host1.overlay("policy suggest uber-net --reset")?;
        ensure!(
            host2
                .overlay("policy suggest uber-net")?
                .starts_with("# no connections")
        );
        Ok(bed.agents)
    });
}
