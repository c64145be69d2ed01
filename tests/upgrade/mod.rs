//! An agent is replaced by one of another version under full load, and nobody notices.
//!
//! ```text
//!   c1 ─ host1 eth0 172.31.1.5/24 ── router ── 192.168.1.5/24 eth0 host2 ─ c2, c3, which serves web
//!                                      └─ outside
//! ```
//!
//! The other version is the released one, which `cargo xtask tiers upgrade` builds and names in
//! `OVERLAY_DP_PREVIOUS_BIN`. Or it is one whose maps have another
//! layout: which is made by giving what an agent has left another version's name.

mod cluster;
mod format;
mod idle;
mod nat;
mod offered;
mod outdated;
mod recovery;
mod requests;

use std::collections::BTreeSet;
use std::fs;
use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::thread::sleep;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use idle::Idle;
use overlay_lab::{
    Container, Host, Lab, LabSpec, Ns, Outside, Overlay, SteadyLoad, Teller, Told, released, test,
    wait_until,
};

use crate::BIN;

const SECOND: Duration = Duration::from_secs(1);
/// In which the other host, or the new agent itself, must have noticed.
const NOTICED: Duration = Duration::from_secs(20);
const OTHER_LAYOUT: &str = "v0";
const PUBLISHED: u16 = 8081;

#[test]
fn from_the_release_and_back_with_xdp() {
    from_the_release_and_back("xdp");
}

#[test]
fn from_the_release_and_back_with_tcx() {
    from_the_release_and_back("tcx");
}

/// Both hosts in turn. Then the first one is rolled back, and upgraded again.
fn from_the_release_and_back(datapath: &str) {
    let released = released();
    test(&released, LabSpec::default(), |lab| {
        let mut bed = Bed::start(lab, datapath)?;
        let (first, second) = (bed.open_idle()?, bed.open_idle()?);
        bed.replace(1, Path::new(BIN), true)?;
        idle::resume(first).context("after the client's host was upgraded")?;
        bed.replace(2, Path::new(BIN), false)?;
        idle::resume(second).context("after both hosts were upgraded")?;

        let back = bed.replace(1, Path::new(&released), false);
        let third = back.and_then(|()| bed.open_idle()).context("rollback")?;
        bed.replace(1, Path::new(BIN), false)?;
        idle::resume(third).context("after the second upgrade")?;
        bed.conclude()
    });
}

#[test]
fn from_another_layout_of_maps_with_xdp() {
    from_another_layout_of_maps("xdp");
}

#[test]
fn from_another_layout_of_maps_with_tcx() {
    from_another_layout_of_maps("tcx");
}

/// The new agent can't write the maps that the programs read, and learns everything anew: the old
/// ones must run on until it has.
fn from_another_layout_of_maps(datapath: &str) {
    test(BIN, LabSpec::default(), |lab| {
        let mut bed = Bed::start(lab, datapath)?;
        for number in [1, 2] {
            bed.end(number, number == 1)?;
            let host = lab.host(number);
            let ours = layouts(host)?.pop_first().context("no pins")?;
            let pins = pins_of(host);
            fs::rename(pins.join(ours), pins.join(OTHER_LAYOUT))?;
            bed.begin(number)?;
            ensure!(!layouts(host)?.contains(OTHER_LAYOUT));
        }
        bed.conclude()
    });
}

/// Two hosts, and all that must go on.
struct Bed<'a> {
    lab: &'a Lab,
    args: String,
    overlay: Overlay,
    load: SteadyLoad,
    /// With a service's task, through its VIP: only the programs know which.
    told: Told,
    /// The same at a published port. Half of them were first offered to a task that doesn't listen.
    published: Vec<Told>,
    task: Container,
    /// Clients, and where they reach the task: its VIPs, and the port that host 1 publishes.
    routes: Vec<(Ns, SocketAddr)>,
}

impl<'a> Bed<'a> {
    fn start(lab: &'a Lab, datapath: &str) -> Result<Bed<'a>> {
        let args = format!("--datapath {datapath} --on-exit keep");
        let outside = Outside::connect(lab)?;
        outside.with_ipv6(lab)?;
        let overlay = Overlay::start_network(lab, &[args.as_str(); 2], "--ipv6")?;
        let (c1, c2) = (overlay.c(1).clone(), overlay.c(2).clone());
        let made = lab.host(1).overlay_json(&format!(
            "service create web --network uber-net --publish 8082:80 --publish {PUBLISHED}:{}",
            idle::PORT
        ))?;
        let vip = |index: usize| -> Result<IpAddr> {
            Ok(made["vips"][index].as_str().context("no VIP")?.parse()?)
        };
        let (vip, vip6) = (vip(0)?, vip(1)?);
        let host6 = Ipv6Addr::new(0x2001, 0xdb8, 0, 1, 0, 0, 0, 5);
        let routes = vec![
            (c1.ns.clone(), (vip, idle::PORT).into()),
            (c1.ns.clone(), (vip6, idle::PORT).into()),
            (outside.ns.clone(), (lab.host(1).ip, PUBLISHED).into()),
            (outside.ns.clone(), (host6, PUBLISHED).into()),
        ];
        let ns = lab.add_container("c3")?;
        let options = "--network uber-net --service web";
        let task = Container::attach(lab.host(2), &ns, "c3", options)?;
        Teller::serve(&ns, 80, "c3")?;
        let mut told = None;
        wait_until("c1 reaches the service", NOTICED, || {
            told = Told::connect(&c1.ns, (vip, 80)).ok();
            told.is_some()
        })?;
        Container::attach(lab.host(1), &lab.add_container("deaf")?, "deaf", options)?;
        lab.verify_clean(NOTICED)?;
        let connect = |_| Told::connect(&outside.ns, (lab.host(1).ip, 8082));
        Ok(Bed {
            published: (0..16).map(connect).collect::<Result<_>>()?,
            told: told.context("no connection")?,
            load: SteadyLoad::start(&c1.ns, &c2.ns, c2.ip)?,
            lab,
            args,
            overlay,
            task,
            routes,
        })
    }

    /// Opens a connection on each route to the task.
    fn open_idle(&self) -> Result<Vec<Idle>> {
        idle::open(&self.task.ns, &self.routes)
    }

    /// Ends a host's agent, by SIGKILL or in order, and starts another binary's.
    fn replace(&mut self, number: usize, bin: &Path, killed: bool) -> Result<()> {
        self.end(number, killed)?;
        self.lab.host(number).install(bin);
        self.begin(number)
    }

    fn end(&mut self, number: usize, killed: bool) -> Result<()> {
        let agents = &mut self.overlay.agents;
        let running = agents
            .iter()
            .position(|agent| agent.host().ns.name() == self.lab.host(number).ns.name());
        let agent = agents.remove(running.context("no agent")?);
        if killed {
            agent.kill();
        } else {
            let status = agent.stop()?;
            ensure!(status.success(), "{status}");
        }
        // The load runs without an agent for a while.
        sleep(SECOND / 2);
        Ok(())
    }

    /// Starts a host's agent, and waits until it has taken over the data path.
    fn begin(&mut self, number: usize) -> Result<()> {
        let agent = self.lab.start_agent(number, &self.args)?;
        self.overlay.agents.push(agent);
        self.told.echo(5000)?;
        wait_until("only one layout of maps is left", NOTICED, || {
            layouts(self.lab.host(number)).is_ok_and(|all| all.len() == 1)
        })?;
        // The load runs on the new programs for a while.
        sleep(SECOND / 2);
        self.published
            .iter_mut()
            .try_for_each(|told| told.echo(5000))?;
        self.told.echo(5000)
    }

    /// Nothing is lost, and all can go on from here.
    fn conclude(mut self) -> Result<Overlay> {
        self.told.echo(50_000)?;
        self.published
            .iter_mut()
            .try_for_each(|told| told.echo(50_000))?;
        let report = self.load.finish()?;
        ensure!(
            report.received == report.sent && report.bytes_received == report.bytes_sent,
            "{report:?}"
        );
        ensure!(report.sent > 10_000, "{report:?}");
        let ns = self.lab.add_container("c4")?;
        let c4 = Container::add(self.lab, 1, &ns, "test.4")?;
        self.overlay.c(2).wait_reaches(&c4, NOTICED)?;
        self.task.detach(self.lab.host(2))?;
        Ok(self.overlay)
    }
}

fn pins_of(host: &Host) -> PathBuf {
    Path::new("/sys/fs/bpf/overlay-dp").join(&host.instance)
}

/// The layouts of which maps and links are pinned.
fn layouts(host: &Host) -> Result<BTreeSet<String>> {
    let names = fs::read_dir(pins_of(host))?.flatten();
    let names = names.filter_map(|entry| entry.file_name().into_string().ok());
    let is_layout = |name: &String| {
        name.strip_prefix('v')
            .is_some_and(|n| n.parse::<u32>().is_ok())
    };
    Ok(names.filter(is_layout).collect())
}
