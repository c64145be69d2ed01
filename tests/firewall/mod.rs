//! The predictions about other programs' firewalls agree with the kernel. Each seed loads generated
//! rules of nft, iptables-nft or iptables-legacy into a namespace, and sends real packets through it.
//!
//! ```text
//!   clients ── eth0, eth1 ─┬─ host ─┬─ docker_gwbridge ── Docker's ingress, containers
//!   containers ── docker0 ─┘        └─ ovr-1 ──────────── a task
//! ```
//!
//! The host is a client too, and has floating addresses that the comparison doesn't know.
//!
//! `OVERLAY_DP_SEEDS` is the number of seeds, and `OVERLAY_DP_FIRST_SEED` the first one.

mod bed;
mod generate;
mod probes;
mod wire;

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use overlay_core::shell;
use overlay_lab::{Ns, TempNs, wait_until};
use overlay_netfilter::firewall::{
    Change, Endpoint, Firewall, Nat, OriginKind, Publisher, Route, Stage, Switch,
};

use OriginKind::{Containers, Host, OtherAddress};
use generate::Ingress;
use probes::{Attempt, Probe, egress, probe};
use wire::Wire;

const SEEDS: u64 = 32;
const MAPPING_SEEDS: u64 = 16;

/// What has been compared.
#[derive(Debug, Default)]
struct Tally {
    packets: usize,
    certain_passes: usize,
    certain_drops: usize,
    /// Ports count once for each rule set and IP version.
    ports: usize,
    reported_ports: usize,
    changed_ports: usize,
    remedied_ports: usize,
    /// The ports whose verdict has changed for only one kind of clients.
    changed_only_for: BTreeMap<OriginKind, usize>,
}

#[test]
fn predictions_agree_with_the_kernel() -> Result<()> {
    check_seeds(SEEDS, &[OtherAddress, Containers, Host], |_| Ingress::Chain)
}

#[test]
fn predictions_for_port_mappings_agree_with_the_kernel() -> Result<()> {
    // The proxy's paths differ for so many clients that other addresses are hardly ever the only ones.
    check_seeds(MAPPING_SEEDS, &[Containers, Host], |seed| match seed % 5 {
        4 => Ingress::Mappings,
        _ => Ingress::Proxy,
    })
}

#[test]
fn a_long_list_of_native_bans_is_evaluated() -> Result<()> {
    let ban = |number: u32| {
        let clients = std::net::Ipv4Addr::from(0xc600_0000 + 512 * number);
        let prefix = [32, 24, 27][number as usize % 3];
        format!("ip saddr {clients}/{prefix} counter drop\n")
    };
    let bans = String::from_iter((0..20_000).map(ban));
    let (host, wire) = (TempNs::new("host")?, TempNs::new("wire")?);
    let file = tempfile::NamedTempFile::new()?;
    let table = format!(
        "table inet bans {{\nchain forward {{\ntype filter hook forward priority 0;\n{bans}}}\n}}\n"
    );
    std::fs::write(&file, table)?;
    host.within(|| {
        bed::set_up(&wire)?;
        bed::run("nft", &["-f", &file.path().to_string_lossy()])?;
        let changes = compare(&bed::switch(Publisher::Agent, false), Ingress::Chain)?;
        ensure!(changes.is_empty(), "{changes:#?}");
        Ok(())
    })
}

/// For each of `kinds`, some port must change for these clients alone.
fn check_seeds(
    default_count: u64,
    kinds: &[OriginKind],
    ingress_of: fn(u64) -> Ingress,
) -> Result<()> {
    let number = |name, default| std::env::var(name).map_or(Ok(default), |text| text.parse());
    let (first, count) = (
        number("OVERLAY_DP_FIRST_SEED", 0)?,
        number("OVERLAY_DP_SEEDS", default_count)?,
    );
    let mut tally = Tally::default();
    for seed in first..first + count {
        let ingress = ingress_of(seed);
        let (host, wire, rules) = (
            TempNs::new("host")?,
            TempNs::new("wire")?,
            generate::firewall(seed, ingress),
        );
        let to = if seed % 3 == 2 {
            Publisher::Docker
        } else {
            Publisher::Agent
        };
        let switch = bed::switch(to, ingress == Ingress::Proxy);
        let checked = host.within(|| check(&wire, &rules, (&switch, ingress), &mut tally));
        checked.with_context(|| format!("{rules}\nseed {seed}"))?;
    }
    println!("{count} rule sets: {tally:?}");
    ensure!(
        count < default_count || tally.is_meaningful(kinds),
        "too few certain or exact predictions: {tally:?}"
    );
    Ok(())
}

fn check(
    wire: &Ns,
    rules: &str,
    (switch, ingress): (&Switch, Ingress),
    tally: &mut Tally,
) -> Result<()> {
    bed::set_up(wire)?;
    let wire = &mut Wire::open(wire)?;
    wait_until("the links are up", Duration::from_secs(60), || {
        bed::run("ip", &["-br", "link", "show", "type", "veth"])
            .is_ok_and(|links| links.lines().all(|link| link.contains(" UP ")))
    })?;
    bed::shell(rules)?;
    // As before a migration, the agent has no rules in iptables yet.
    let changes = compare(switch, ingress)?;
    bed::accept_routers()?;

    let (probes, mut firewall) = (probe(wire, switch)?, Firewall::read(bed::run)?);
    for attempt in probes
        .iter()
        .flat_map(|probe| probe.paths.iter().flatten())
        .chain(&egress(wire, switch)?)
    {
        check_prediction(&mut firewall, attempt, tally)?;
    }
    for probe in &probes {
        let is_reported = |opens| {
            changes
                .iter()
                .any(|change| probe.is_about(change) && change.opens == opens)
        };
        ensure!(
            probe.opens().is_none_or(is_reported),
            "a silent change: {probe:?}\n{changes:#?}"
        );
    }

    let commands = changes
        .iter()
        .flat_map(|change| change.remedy.iter().flatten());
    let script = Vec::from_iter(
        commands.map(|command| shell::join(command).replace("-legacy", "-legacy -w")),
    )
    .join("\n");
    bed::shell(&script)?;
    let is_settled = |probe: &Probe| {
        changes
            .iter()
            .all(|change| !probe.is_about(change) || change.remedy.is_some())
    };
    for (before, after) in probes.iter().zip(probe(wire, switch)?) {
        ensure!(
            before.reach()[0] == after.reach()[0]
                && (after.opens().is_none() || !is_settled(before)),
            "the remedies fail:\n{script}\n{before:?}\n{after:?}"
        );
    }
    for port in probes.chunk_by(|one, other| (one.port, one.family) == (other.port, other.family)) {
        let is_reported = changes.iter().any(|change| port[0].is_about(change));
        let is_changed = port.iter().any(|probe| {
            probe.opens().is_some()
                || is_reported && probes.iter().any(|other| probe.bypasses(other))
        });
        let changed = port.iter().filter(|probe| probe.opens().is_some());
        let mut kinds = changed.map(|probe| probe.kind);
        if let Some(kind) = kinds.next()
            && kinds.all(|other| other == kind)
        {
            *tally.changed_only_for.entry(kind).or_default() += 1;
        }
        tally.ports += 1;
        tally.reported_ports += usize::from(is_reported);
        tally.changed_ports += usize::from(is_changed);
        tally.remedied_ports += usize::from(is_changed && is_settled(&port[0]));
    }
    Ok(())
}

fn compare(switch: &Switch, ingress: Ingress) -> Result<Vec<Change>> {
    let mut firewall = Firewall::read(bed::run)?;
    // The proxy's mappings must be found without Docker's version.
    let release = if ingress == Ingress::Mappings {
        switch.release
    } else {
        (0, 0)
    };
    let has_proxy = firewall.find_mappings(&switch.bridge.name, &bed::PORTS, release)?;
    ensure!(has_proxy == switch.has_proxy, "the proxy is misjudged");
    firewall.assume_published(&switch.bridge.name, "ovr-+")?;
    Ok(firewall
        .compare(
            switch,
            &bed::PORTS,
            Instant::now() + Duration::from_secs(240),
        )?
        .changes)
}

/// A certain prediction is never wrong, however much of the connection is known.
fn check_prediction(firewall: &mut Firewall, attempt: &Attempt, tally: &mut Tally) -> Result<()> {
    let mut connection = attempt.connection.clone();
    let is_from_host = matches!(connection.route, Route::Output(_) | Route::Loop);
    if tally.packets.is_multiple_of(8) && !is_from_host && connection.nat != Nat::Masquerade {
        (connection.client, connection.input) = (Endpoint::any(connection.family()), None);
    }
    let all = firewall.predict(&connection)?;
    for stage in Stage::ALL
        .into_iter()
        .filter(|stage| attempt.loss.is_none_or(|loss| *stage <= loss))
    {
        let mut predictions = all
            .iter()
            .filter(|prediction| prediction.stage == stage)
            .peekable();
        let (passes, drops) = (
            predictions.peek().is_none(),
            predictions.any(|prediction| prediction.is_certain),
        );
        let is_wrong = if attempt.loss == Some(stage) {
            passes
        } else {
            drops
        };
        ensure!(
            !is_wrong,
            "a wrong prediction for {stage:?}: {attempt:?}\n{all:?}"
        );
        tally.packets += 1;
        tally.certain_passes += usize::from(passes);
        tally.certain_drops += usize::from(drops);
    }
    Ok(())
}

impl Tally {
    /// Doubting every packet or refusing every switch would never be wrong. A port that is reported
    /// without a change may have one for other clients than the test's.
    fn is_meaningful(&self, kinds: &[OriginKind]) -> bool {
        100 * (self.certain_passes + self.certain_drops) >= 85 * self.packets
            && 100 * self.certain_drops >= 5 * self.packets
            && 100 * self.changed_ports >= 10 * self.ports
            && 100 * self.changed_ports >= 70 * self.reported_ports
            && 100 * self.remedied_ports >= 50 * self.changed_ports
            && kinds
                .iter()
                .all(|kind| self.changed_only_for.contains_key(kind))
    }
}
