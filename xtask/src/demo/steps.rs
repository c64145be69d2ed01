//! The demo's commands and checks.

use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result};
use overlay_lab::{
    AgentProc, Background, Container, Lab, Load, TooBig, check_signals, checksum_errors, iperf3,
    ping, traceroute, wait_checksums,
};

use super::design;
use super::log::{Log, show};
use crate::process::{find_program, step};

/// A line of the result: what was checked, the measured value, and whether it is good enough.
struct Check {
    what: String,
    value: String,
    passed: bool,
}

/// The running agents, and the results so far.
pub struct Demo {
    log: Log,
    agents: Vec<AgentProc>,
    checks: Vec<Check>,
}

impl Demo {
    /// Runs the commands from the README, and then the checks.
    pub fn start(lab: &Lab, datapath: Option<&str>, log: Log) -> Result<Demo> {
        let option =
            |kind: Option<&str>| kind.map_or(String::new(), |kind| format!(" --datapath {kind}"));
        let datapaths = [datapath.or(Some("xdp")), datapath];
        let [options, second_options] = datapaths.map(option);
        let (host1, host2) = (lab.host(1), lab.host(2));

        show("host1", &format!("overlay-dp attach --iface eth0{options}"));
        let first = lab.start_agent(1, &options)?;
        log.output(&first.log());
        let shown = host1.overlay_json("token show")?;
        let token = shown["token"].as_str().context("no token")?;
        let join = format!("{second_options} --join {} --token", host1.ip);
        show(
            "host2",
            &format!("overlay-dp attach --iface eth0{join} OVTKN-1-…"),
        );
        let second = lab.start_agent(2, &format!("{join} {token}"))?;
        if datapath.is_none() {
            // XDP on a veth needs complete checksums, which host2 finds out by itself.
            wait_checksums(host2, "broken")?;
        }
        log.output(&second.log());

        show("host1", "overlay-dp network create uber-net");
        log.output(&host1.overlay("network create uber-net")?);
        let c1 = add(lab, 1, log)?;
        let c2 = add(lab, 2, log)?;
        log.command("host1", "overlay-dp status");
        log.output(&host1.overlay("status")?);
        log.command("host2", "overlay-dp fdb show");
        log.output(&host2.overlay("fdb show")?);

        let mut demo = Demo {
            log,
            agents: vec![first, second],
            checks: Vec::new(),
        };
        demo.check("gossip to host1".to_owned(), || {
            design::learned_by_gossip(host1, &c2)
        })?;
        demo.check("gossip to host2".to_owned(), || {
            design::learned_by_gossip(host2, &c1)
        })?;
        for (host, datapath) in lab.hosts().iter().zip(datapaths) {
            let hook = if datapath == Some("xdp") {
                "XDP"
            } else {
                "tcx"
            };
            demo.check(format!("{hook} on {}", host.ns.label()), || {
                design::carried_by(hook, host, &c1, &c2)
            })?;
        }
        demo.check("slow path on host1".to_owned(), || {
            design::reaches_the_agent(host1, &c1)
        })?;
        for (from, to) in [(&c1, &c2), (&c2, &c1)] {
            demo.reach(from, to)?;
        }
        for (from, to) in [(&c1, &c2), (&c2, &c1)] {
            demo.by_name(from, to)?;
        }
        for (from, to) in [(&c1, &c2), (&c2, &c1)] {
            demo.load(from, to)?;
        }
        for container in [&c1, &c2] {
            demo.check(format!("bad checksums in {}", container.ns.label()), || {
                let errors = checksum_errors(&container.ns)?;
                let value = if errors.is_empty() {
                    "none".to_owned()
                } else {
                    errors.join(" ")
                };
                Ok((value, errors.is_empty()))
            })?;
        }
        for host in [host1, host2] {
            log.command(host.ns.label(), "overlay-dp verify");
            demo.check(format!("verify on {}", host.ns.label()), || {
                let said = host.overlay("verify")?;
                log.output(&said);
                Ok(("no findings".to_owned(), true))
            })?;
        }
        Ok(demo)
    }

    /// Pings by name with `ip netns exec`, as a user would. It gives the command the namespace's
    /// `resolv.conf`.
    fn by_name(&mut self, from: &Container, to: &Container) -> Result<()> {
        let log = self.log;
        let (ns, name) = (&from.ns, &to.name);
        let what = format!("name {} → {name}", ns.label());
        log.command(ns.label(), &format!("ping -c 3 {name}"));
        self.check(what, || {
            let inside = |line: String| {
                let mut command = Command::new(find_program("ip").context("ip is missing")?);
                command
                    .args(["netns", "exec", ns.name()])
                    .args(line.split(' '));
                Background::start(command)?
                    .finish(Duration::from_secs(20))?
                    .ok()
            };
            log.output(&last_lines(&inside(format!("ping -c 3 -i 0.1 {name}"))?, 2));
            // getent prints entries in the format of /etc/hosts.
            let (ip, full) = (to.ip.to_string(), format!("{name}.{}", to.network));
            let address = inside(format!("getent hosts {name}"))?;
            let reverse = inside(format!("getent hosts {ip}"))?;
            let address = address.split_whitespace().next().unwrap_or_default();
            let reverse = reverse.split_whitespace().nth(1).unwrap_or_default();
            Ok((
                format!("{reverse} ({address})"),
                address == ip && reverse == full,
            ))
        })
    }

    /// Runs a check. An error counts as a failed check, but an interrupt ends the demo.
    fn check(
        &mut self,
        what: String,
        measure: impl FnOnce() -> Result<(String, bool)>,
    ) -> Result<()> {
        let outcome = measure();
        check_signals()?;
        let (value, passed) = outcome.unwrap_or_else(|error| {
            eprintln!("{error:#}");
            let error = format!("{error:#}");
            (error.lines().next().unwrap_or_default().to_owned(), false)
        });
        self.checks.push(Check {
            what,
            value,
            passed,
        });
        Ok(())
    }

    fn reach(&mut self, from: &Container, to: &Container) -> Result<()> {
        let log = self.log;
        let (ns, label, ip) = (&from.ns, from.ns.label(), to.ip);
        let way = format!("{label} → {}", to.ns.label());
        log.command(label, &format!("ping -c 50 {ip}"));
        self.check(format!("ping {way}"), || {
            let stats = ping(ns, ip, 50, 56, false)?;
            log.output(&stats.output);
            let value = format!(
                "{} of {} lost, {:.3} ms",
                stats.lost(),
                stats.sent,
                stats.avg_ms
            );
            Ok((value, stats.lost() == 0 && stats.duplicates == 0))
        })?;
        log.command(
            label,
            &format!("ping -M do -s 1422 {ip}; ping -M do -s 1423 {ip}"),
        );
        self.check(format!("MTU 1450 {way}"), || {
            let fits = ping(ns, ip, 3, 1422, true)?;
            let large = ping(ns, ip, 1, 1423, true)?;
            log.output(&fits.output);
            log.output(&large.output);
            let said = large.too_big == Some(TooBig::Local(1450));
            let value = format!(
                "1422 bytes: {} lost; 1423 bytes: {}",
                fits.lost(),
                if said { "refused" } else { "not refused" }
            );
            Ok((value, fits.lost() == 0 && said))
        })?;
        log.command(label, &format!("traceroute -n {ip}"));
        self.check(format!("traceroute {way}"), || {
            let hops = traceroute(ns, ip)?;
            let list: Vec<String> = hops
                .iter()
                .zip(1..)
                .map(|(hop, n)| hop.map_or(format!("{n} *"), |who| format!("{n} {who}")))
                .collect();
            log.output(&list.join("\n"));
            let value = format!("{} hop(s): {}", hops.len(), list.join(", "));
            Ok((value, hops == [Some(ip)]))
        })
    }

    fn load(&mut self, from: &Container, to: &Container) -> Result<()> {
        let log = self.log;
        let (label, ip) = (from.ns.label(), to.ip);
        let way = format!("{label} → {}", to.ns.label());
        log.command(label, &format!("iperf3 -c {ip} -t 1"));
        self.check(format!("TCP {way}"), || {
            let got = iperf3(&from.ns, &to.ns, ip, Load::Tcp, 1)?;
            let value = format!("{:.2} Gbit/s, {} retransmits", got.gbit, got.retransmits);
            log.output(&value);
            // Any machine is much faster, unless most segments have to be sent again.
            Ok((value, got.gbit > 0.05))
        })?;
        log.command(label, &format!("iperf3 -c {ip} -t 1 -u -b 100M -l 1400"));
        self.check(format!("UDP {way}"), || {
            let load = Load::Udp {
                mbit: 100,
                payload: 1400,
            };
            let got = iperf3(&from.ns, &to.ns, ip, load, 1)?;
            let value = format!(
                "{:.2} Gbit/s, {} of {} datagrams lost",
                got.gbit, got.lost, got.datagrams
            );
            log.output(&value);
            Ok((value, got.datagrams > 0 && got.lost * 1000 <= got.datagrams))
        })
    }

    /// Prints the result and removes everything. With `keep`, says instead how to use and remove
    /// it.
    pub fn conclude(mut self, lab: Lab, keep: bool) -> Result<bool> {
        if !keep {
            self.detach(&lab)?;
        }
        let passed = self.print();
        if !passed {
            eprintln!("{}", lab.logs());
        }
        if keep {
            print_usage(&lab);
            lab.keep(std::mem::take(&mut self.agents))?;
        } else {
            drop(self);
            drop(lab);
            step("all namespaces, programs and files of the demo are removed");
        }
        Ok(passed)
    }

    fn detach(&mut self, lab: &Lab) -> Result<()> {
        let log = self.log;
        // The manager must be the last, because other hosts need one to leave properly.
        for (number, line) in [(2, "detach"), (1, "detach --force")] {
            let host = lab.host(number);
            log.command(host.ns.label(), &format!("overlay-dp {line}"));
            let agent = self.agents.pop();
            self.check(format!("left on {} after detach", host.ns.label()), || {
                log.output(&host.overlay(line)?);
                agent.context("no agent")?.ended()?;
                let left = host.leftovers()?;
                let value = if left.is_empty() {
                    "nothing".to_owned()
                } else {
                    left.join("; ")
                };
                Ok((value, left.is_empty()))
            })?;
        }
        Ok(())
    }

    fn print(&self) -> bool {
        println!();
        for Check {
            what,
            value,
            passed,
        } in &self.checks
        {
            println!(
                "{}  {what:<27} {value}",
                if *passed { "pass" } else { "FAIL" }
            );
        }
        let passed = self.checks.iter().filter(|check| check.passed).count();
        println!("{passed} of {} checks passed", self.checks.len());
        passed == self.checks.len()
    }
}

fn add(lab: &Lab, number: usize, log: Log) -> Result<Container> {
    let ns = lab.c(number);
    let name = format!("test.{number}");
    show(
        lab.host(number).ns.label(),
        &format!(
            "overlay-dp container add {name} --network uber-net --netns {} --resolv-conf",
            ns.label()
        ),
    );
    let options = "--network uber-net --resolv-conf";
    let container = Container::attach(lab.host(number), ns, &name, options)?;
    log.output(&format!("{name}: {} {}", container.ip, container.mac));
    Ok(container)
}

fn print_usage(lab: &Lab) {
    let binary = "target/debug/overlay-dp";
    println!("\nThe lab is left running. To enter it, as root:");
    for container in lab.containers() {
        println!("    nsenter --net={} bash", container.path().display());
    }
    println!("To ask its agents:");
    for host in lab.hosts() {
        println!("    {binary} --instance {} status", host.instance);
    }
    println!("To remove it:\n    cargo xtask demo --remove");
}

fn last_lines(text: &str, count: usize) -> String {
    let lines: Vec<&str> = text.lines().filter(|line| !line.is_empty()).collect();
    lines[lines.len().saturating_sub(count)..].join("\n")
}
