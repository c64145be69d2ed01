//! Each network option of Docker and podman does on our network what it does on the engine's own
//! bridge, or is refused, or is reported. Compose's keys are these options under other names.
//!
//! ```text
//!   the container under test ── host1 ── router, with a DNS server ── host2 ── `peer` on our network
//!       `peer` on the bridge ──┘
//! ```

mod bridge_names;
mod table;

use anyhow::{Result, ensure};
use overlay_lab::{Debian, Dockerd, Done, IMAGE, Lab, NameServer, Outside, test, wait_until};

use crate::BIN;
use crate::docker::bed::{SOON, with_todays_dockers};
use crate::podman::{self, Podman};
use table::{Outcome, Row};

#[test]
fn of_docker() {
    with_todays_dockers(["172.31.1.1"; 2], |lab, bed| {
        let rows = table::common()
            .into_iter()
            .chain(table::docker(bed.dockers[0].release()?));
        compare(lab, &bed.dockers, rows)
    });
}

#[test]
fn of_podman() {
    let debian = Debian::with_engines().expect("another Debian's programs");
    test(BIN, podman::two(), |lab| {
        remove_stale_bridges()?;
        let agents = podman::agents(lab)?;
        let engines = [
            Podman::new(lab, 1, Some(&debian))?,
            Podman::new(lab, 2, Some(&debian))?,
        ];
        compare(
            lab,
            &engines,
            table::common().into_iter().chain(table::podman()),
        )?;
        bridge_names::survive(lab, &engines[0], agents)
    });
}

/// aardvark-dns has one directory for the whole machine, and doesn't start while that lists the
/// bridges of an interrupted run.
fn remove_stale_bridges() -> Result<()> {
    for file in std::fs::read_dir("/run/containers/networks/aardvark-dns")
        .into_iter()
        .flatten()
    {
        let path = file?.path();
        let gateways = std::fs::read_to_string(&path)?;
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        if name.starts_with("net-70-") || name == "project" && gateways.starts_with("10.69.0.1") {
            std::fs::remove_file(&path)?;
        }
    }
    Ok(())
}

trait Engine {
    /// The options of `network create` for our network `NET`.
    const DRIVER: &str;

    /// Runs the engine's client with the words of `line`, and then `more` as they are.
    fn call(&self, line: &str, more: &[&str]) -> Result<Done>;

    /// Starts a container that runs a script, prints `done`, and stays.
    fn launch(&self, lab: &Lab, name: &str, options: &str, script: &str) -> Result<Done> {
        // The lab removes control groups that begin as its namespaces do.
        let group = lab.host(1).ns.name();
        self.call(
            &format!(
                "run -d --name {name} --cap-add NET_RAW --cgroup-parent /{group} {options} {IMAGE}"
            ),
            &[
                "/busybox",
                "sh",
                "-c",
                &format!("({script}) 2>&1; echo done; exec sleep 900"),
            ],
        )
    }

    fn remove(&self, name: &str) -> Result<()> {
        self.call(&format!("kill {name}"), &[])?;
        self.call(&format!("rm -f {name}"), &[]).map(drop)
    }
}

impl Engine for Dockerd {
    const DRIVER: &str = "-d overlay-dp --ipam-driver overlay-dp -o overlay-dp.network=NET";

    fn call(&self, line: &str, more: &[&str]) -> Result<Done> {
        self.start_docker(line, more)?.finish(3 * SOON)
    }
}

impl Engine for Podman {
    const DRIVER: &str = "-d overlay-dp";

    fn call(&self, line: &str, more: &[&str]) -> Result<Done> {
        self.run_with(line, more)
    }
}

/// A network, whose name and addresses replace the placeholders in the [table].
struct Network {
    is_ours: bool,
    number: usize,
}

impl Network {
    fn fill(&self, text: &str) -> String {
        let (kind, number) = (70 + u8::from(self.is_ours), self.number);
        // podman keeps the leases of an interrupted run, by the network's name.
        let run = std::process::id();
        text.replace("NET", &format!("net-{kind}-{number}-{run}"))
            .replace("V4", &format!("10.{kind}.{number}"))
            .replace("V6", &format!("fd00:{kind}:{number}"))
    }

    fn create<E: Engine>(&self, engine: &E, options: &str) -> Result<Done> {
        let driver = if self.is_ours { E::DRIVER } else { "" };
        engine.call(
            &self.fill(&format!(
                "network create {driver} --subnet V4.0/24 {options} NET"
            )),
            &[],
        )
    }
}

fn compare<E: Engine>(
    lab: &Lab,
    [engine, remote]: &[E; 2],
    rows: impl Iterator<Item = Row>,
) -> Result<()> {
    Outside::connect(lab)?;
    let resolver = NameServer::start(lab.router(), "203.0.113.1")?;
    resolver.set("erp.example", ["203.0.113.9".parse()?]);
    engine
        .call("network create --subnet 10.69.0.0/24 project", &[])?
        .ok()?;
    engine
        .launch(lab, "sibling", "--network project", "true")?
        .ok()?;
    for (is_ours, of_peer) in [(false, engine), (true, remote)] {
        let shared = Network { is_ours, number: 0 };
        shared.create(engine, "")?.ok()?;
        if is_ours {
            shared.create(remote, "")?.ok()?;
        }
        of_peer
            .launch(lab, "peer", &shared.fill(table::PEER), "true")?
            .ok()?;
    }
    // An ordinary network and container give no cause for a report.
    lab.verify_clean(SOON)?;
    let mut faults = Vec::new();
    for (number, row) in (1..).zip(rows) {
        for is_ours in [false, true] {
            let number = if row.network.is_empty() { 0 } else { number };
            let network = Network { is_ours, number };
            if let Err(error) = try_row(lab, engine, &network, &row) {
                faults.push(format!("{row:?}, ours: {is_ours}: {error:#}"));
            }
            engine.remove("tested")?;
            if number != 0 {
                engine.call(&network.fill("network rm NET"), &[])?;
            }
        }
    }
    ensure!(faults.is_empty(), "{}", faults.join("\n"));
    Ok(())
}

fn try_row(lab: &Lab, engine: &impl Engine, network: &Network, row: &Row) -> Result<()> {
    let start = || {
        if network.number != 0 {
            network.create(engine, row.network)?.ok()?;
        }
        let default = if row.run.contains("--network ") {
            ""
        } else {
            "--network NET"
        };
        let options = network.fill(&format!("{default} {}", row.run));
        engine
            .launch(lab, "tested", &options, &network.fill(row.script))?
            .ok()?;
        row.then
            .iter()
            .try_for_each(|command| engine.call(&network.fill(command), &[])?.ok().map(drop))
    };
    match (
        if network.is_ours {
            row.outcome
        } else {
            Outcome::Works
        },
        start(),
    ) {
        (Outcome::Refused(words), started) => {
            ensure!(format!("{started:?}").contains(words), "{started:?}");
        }
        (_, Err(error)) => return Err(error),
        (Outcome::Reported(words), Ok(())) => {
            wait_until("verify and the log report it", SOON, || {
                let found = lab.host(1).differences().unwrap_or_default().concat();
                found.contains(words) && lab.host(1).log().contains(words)
            })?
        }
        (Outcome::Works, Ok(())) => {
            let mut output = String::new();
            wait_until("the script has ended", 3 * SOON, || {
                output = engine
                    .call("logs tested", &[])
                    .map(|done| done.stdout)
                    .unwrap_or_default();
                output.ends_with("done\n")
            })?;
            ensure!(output.contains(&network.fill(row.expected)), "{output}");
            if row.is_published {
                let get = "timeout 10 wget -Y off -O- 172.31.1.5:8080/hosts";
                ensure!(
                    lab.router()
                        .run(&get.replace("wget", "busybox wget"))?
                        .contains("localhost")
                );
                // On podman's bridge, a container doesn't reach its own published port.
                if network.is_ours {
                    let own = engine.call("exec tested /busybox sh -c", &[get])?.ok()?;
                    ensure!(own.contains("localhost"), "{own}");
                }
            }
        }
    }
    Ok(())
}
