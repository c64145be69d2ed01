//! `upgrade`: an earlier release's package on two whole machines with systemd and Docker, upgraded under traffic.
//!
//! ```text
//!   c1, d1 ─ host1 ── router ── host2 ─ c2, d2        c: namespaces, d: Docker's containers
//! ```

use std::path::Path;

use anyhow::{Result, ensure};

use super::guest::Guest;
use super::steps::{add_containers, both, enable, join, no_warnings, ping_by_name, step, wait};
use super::with_docker;
use crate::dist;

/// Each of these asks for a name of the other host, and never repeats a query.
const LOOKUPS: [&str; 2] = [
    "ip netns exec c1 busybox nslookup -type=a -timeout=60 -retry=1 test.2",
    "nsenter -n -t $(cat /tmp/d1.pid) busybox nslookup -type=a -timeout=60 -retry=1 d2 127.0.0.11",
];

/// Upgrades from the package `old` to this version's. Returns whether all steps have passed.
///
/// # Errors
/// Returns an error if something that they need is missing.
pub fn run(old: &Path, debug: bool) -> Result<bool> {
    ensure!(old.is_file(), "there is no package {}", old.display());
    let new = dist::deb(dist::Build::for_test(debug), None)?;
    with_docker(&new, super::LANS, "6.1", |guests| {
        set_up(guests, old)?;
        upgrade(guests, &new)
    })
}

fn set_up(guests: &[Guest; 2], old: &Path) -> Result<()> {
    step("the earlier package, and a cluster", || {
        both(guests, |guest| install(guest, old))?;
        enable(&guests[0])?;
        join(guests, "")?;
        guests[0].run("overlay-dp --version")
    })?;
    step("containers ping each other by name", || {
        guests[0].run("overlay-dp network create uber-net")?;
        add_containers(guests, &[1, 2])?;
        for (number, guest) in (1..).zip(guests) {
            wait(guest, "Docker answers", "overlay-dp docker create uber-net")?;
            guest.run("tar -c /usr/bin/busybox | docker import - box")?;
            guest.run(&format!(
                "docker run -d --init --restart always --name d{number} --network uber-net box busybox sleep 1d"
            ))?;
        }
        all_reach_each_other(guests)
    })
}

fn upgrade(guests: &mut [Guest; 2], new: &Path) -> Result<()> {
    // Once ping has had a reply, it ignores -W, and counts a late last reply as lost. So each sends one request.
    let pings = ["ip netns exec c1", "nsenter -n -t $(cat /tmp/d1.pid)"].map(|enter| {
        format!(
            "{enter} sh -ec 'read ip < /tmp/c2.ip; for n in 1 2 3; do ping -nc 1 -W 60 $ip; done'"
        )
    });
    let host1 = &guests[0];
    host1.run("docker inspect -f '{{.State.Pid}}' d1 > /tmp/d1.pid")?;
    host1.run("ip netns exec c1 getent hosts test.2 | cut -d ' ' -f 1 > /tmp/c2.ip")?;
    for guest in &*guests {
        step(
            &format!("{}: the upgrade loses no ping", guest.name),
            || {
                throughout(host1, &pings.join(" && "), || {
                    install(guest, new)?;
                    all_reach_each_other(guests)?;
                    guest.run("overlay-dp status | head -n 1")
                })
            },
        )?;
    }
    step("both agents have the new version", || {
        let version = env!("CARGO_PKG_VERSION");
        let count = format!("overlay-dp host ls | grep -cF {version} | grep -x 2");
        wait(host1, "host ls says so", &count)
    })?;
    for lookup in LOOKUPS {
        step("host1: a restart loses no DNS query", || {
            throughout(host1, lookup, || {
                host1.run("systemctl restart overlay-dp")?;
                all_reach_each_other(guests)
            })
        })?;
    }
    step("host1: after a stop, Docker's resolver answers", || {
        host1.run("systemctl stop overlay-dp")?;
        host1.run("docker exec d1 busybox nslookup -type=a d1")?;
        enable(host1)
    })?;
    for number in [1, 2] {
        step(&format!("host{number}: systemctl reboot"), || {
            guests[number - 1].reboot()?;
            add_containers(guests, &[number])?;
            all_reach_each_other(guests)
        })?;
    }
    step("overlay-dp verify", || {
        both(guests, |guest| {
            wait(guest, "verify finds nothing", "overlay-dp verify")
        })
    })?;
    step("no warnings of the kernels", || both(guests, no_warnings))
}

fn install(guest: &Guest, package: &Path) -> Result<String> {
    guest.copy(package, "/tmp/overlay-dp.deb")?;
    guest.run("apt-get install -y -qq /tmp/overlay-dp.deb")
}

fn all_reach_each_other(guests: &[Guest; 2]) -> Result<String> {
    for (guest, from, to) in [(&guests[0], "d1", "d2"), (&guests[1], "d2", "d1")] {
        let ping = format!("docker exec {from} busybox ping -c 1 {to}");
        wait(guest, &format!("{from} reaches {to}"), &ping)?;
    }
    ping_by_name(guests)
}

/// Repeats a command line while `job` runs. Fails if it fails once.
fn throughout(guest: &Guest, line: &str, job: impl FnOnce() -> Result<String>) -> Result<String> {
    guest.run(&format!("rm -f /tmp/done && {line}"))?;
    let repeat = format!(
        "for n in $(seq 100000); do ({line}) > /tmp/last || {{ cat /tmp/last >&2; exit 1; }}; \
         [ -e /tmp/done ] && break; sleep 0.1; done; echo $n rounds"
    );
    std::thread::scope(|scope| {
        let repeated = scope.spawn(|| guest.run(&repeat));
        let done = job();
        guest.run("touch /tmp/done")?;
        let repeated = repeated.join();
        done.and(repeated.unwrap_or_else(|panic| std::panic::resume_unwind(panic)))
    })
}
