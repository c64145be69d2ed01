//! What Docker's endpoints and Swarm's idle services cost.

use std::fs;
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use overlay_bench::process::{anonymous_mib, cpu_clock};
use overlay_lab::{Dockerd, IMAGE, check_signals, wait_until};
use serde_json::json;

use crate::agent::Bench;
use crate::table::{Table, quantile};

const SWARM_DRIVER: &str = "overlay-dp:swarm";
const SWARM_TIMEOUT: Duration = Duration::from_secs(600);
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Times CreateEndpoint and Join beside `count` endpoints, and beside a tenth of them. No dockerd runs.
pub fn measure_join(table: &mut Table, count: usize, rounds: usize) -> Result<()> {
    let mut bench = Bench::build()?;
    fs::create_dir_all(Dockerd::dir(&bench.lab, 1))?;
    bench.start(&Dockerd::agent_args(&bench.lab, 1))?;
    let pool = bench.call_plugin("IpamDriver.RequestPool", &json!({"Pool": "10.64.0.0/16"}))?;
    let network = json!({
        "NetworkID": "scale",
        "Options": {"com.docker.network.generic": {"overlay-dp.network": "scale"}},
        "IPv4Data": [{"AddressSpace": "overlay-dp", "Pool": pool["Pool"], "Gateway": "10.64.0.1/16"}],
    });
    bench.call_plugin("NetworkDriver.CreateNetwork", &network)?;
    let mut times = Vec::new();
    for number in 0..count + rounds {
        check_signals()?;
        let address = bench.call_plugin(
            "IpamDriver.RequestAddress",
            &json!({"PoolID": pool["PoolID"]}),
        )?;
        let endpoint = json!({
            "NetworkID": "scale",
            "EndpointID": format!("{number:04}").repeat(16),
            "Interface": {"Address": address["Address"]},
            "SandboxKey": bench.lab.add_container(&format!("c{number}"))?.path(),
        });
        let begin = Instant::now();
        bench.call_plugin("NetworkDriver.CreateEndpoint", &endpoint)?;
        bench.call_plugin("NetworkDriver.Join", &endpoint)?;
        times.push(begin.elapsed());
    }
    for size in [count / 10, count] {
        let what = format!("CreateEndpoint and Join, beside {size}, p50");
        table.time("join", what, quantile(&times[size..size + rounds], 50));
    }
    Ok(())
}

/// Measures a swarm of one node with `count` idle services, with Docker's driver and with ours.
pub fn measure_idle(table: &mut Table, count: usize, window: Duration) -> Result<()> {
    if let Err(error) = Dockerd::check_installed() {
        eprintln!("skipped 'idle': {error:#}");
        return Ok(());
    }
    let dockers = idle_percent(table, "overlay", count, window)?;
    let ours = idle_percent(table, SWARM_DRIVER, count, window)?;
    table.add(
        "idle",
        "more than with Docker's driver",
        ours - dockers,
        "% of a core",
    );
    Ok(())
}

/// Adds a row for each daemon that the driver needs, and returns their sum.
fn idle_percent(table: &mut Table, driver: &str, count: usize, window: Duration) -> Result<f64> {
    let mut bench = Bench::build()?;
    let mut docker = Dockerd::start(&bench.lab, 1)?;
    docker.wait()?;
    docker.load_image(&[])?;
    docker.docker(&format!("swarm init --advertise-addr {}", bench.host().ip))?;
    let pid = fs::read_to_string(Dockerd::dir(&bench.lab, 1).join("dockerd.pid"))?;
    let mut daemons = vec![("dockerd", pid.trim().parse()?)];
    let wait_for = |what, command, is_done: &dyn Fn(&str) -> bool| {
        wait_until(what, SWARM_TIMEOUT, || {
            sleep(POLL_INTERVAL);
            docker.docker(command).is_ok_and(|output| is_done(&output))
        })
    };
    if driver == SWARM_DRIVER {
        bench.start(&Dockerd::agent_args(&bench.lab, 1))?;
        daemons.push(("agent", bench.agent()?.pid()));
        wait_for(
            "the node reports the driver",
            "node inspect self",
            &|node| node.contains(driver),
        )?;
    }
    docker.docker(&format!(
        "network create -d {driver} --subnet 10.64.0.0/16 idle"
    ))?;
    for number in 0..count {
        docker.docker(&format!(
            "service create -d --no-resolve-image --init --name s{number} --network idle {IMAGE} \
             /busybox sleep 3600"
        ))?;
    }
    wait_for("all tasks run", "service ls", &|list| {
        list.matches(" 1/1 ").count() == count
    })?;
    let tasks = docker.docker("ps -q")?;
    // The retries that follow a change back off meanwhile.
    sleep(window);
    let clocks = || {
        daemons
            .iter()
            .map(|(_, pid)| cpu_clock(*pid))
            .collect::<Result<Vec<_>>>()
    };
    let before = clocks()?;
    sleep(window);
    let mut sum = 0.0;
    for (((name, _), before), after) in daemons.iter().zip(before).zip(clocks()?) {
        let percent = 100.0 * (after - before).div_duration_f64(window);
        table.add(
            "idle",
            format!("{count} services, {driver}: {name}"),
            percent,
            "% of a core",
        );
        sum += percent;
    }
    if let Some(agent) = &bench.agent {
        table.add(
            "idle",
            "the agent's anonymous memory",
            anonymous_mib(agent.pid())?,
            "MiB",
        );
    }
    ensure!(
        docker.docker("ps -q")? == tasks,
        "tasks were replaced during the measurement"
    );
    docker.docker("swarm leave --force")?;
    Ok(sum)
}
