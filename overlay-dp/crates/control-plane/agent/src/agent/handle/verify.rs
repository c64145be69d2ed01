//! `verify`, `verify --repair`, and a runtime's check of its container.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result};
use futures_util::future::join_all;
use overlay_api::attachments::AttachmentRef;
use overlay_api::datapath::Hook;
use overlay_api::findings::{Code, Finding};
use overlay_core::backoff::Backoff;
use overlay_core::model::is_path_addr;
use overlay_dataplane::MISSING;
use overlay_host::Netlink;
use tokio::runtime::Handle;
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep};

use super::ports::ports_of;
use super::{Agent, AgentHandle};
use crate::local::{ContainerPort, Lookup};
use crate::peer::Exchange;
use crate::ports::check_port;
use crate::report::Confirmation;
use crate::test_frames::FrameTest;
use crate::verify::{self, Checked, Damage, Snapshot};

/// How long a runtime may take to start or stop a container, before the steps in between count as
/// differences.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(10);
/// The probes that must all be answered to show that a loss is over.
const LOSS_PROBES: usize = 60;
/// The delays between checks.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(20), Duration::from_millis(500));

impl AgentHandle {
    /// Checks this host, and returns its faults. With `repair`, repairs what it can repair alone.
    pub async fn verify(&self, repair: bool) -> Result<Vec<Finding>> {
        let Checked { report, damage } = self.check().await?;
        let mut findings = report.findings;
        if repair && !findings.is_empty() {
            let this = self.clone();
            // In a task of its own, so that it completes even if the client disconnects.
            tokio::spawn(async move { this.repair(damage).await }).await??;
            let left = self.check().await?.report.findings;
            let left: HashSet<_> = left.iter().map(key).collect();
            for finding in &mut findings {
                finding.repaired = match finding.code {
                    // Each test samples other containers, and the number of lost probes changes.
                    code @ (Code::FramesLost | Code::PacketLoss) => {
                        left.iter().all(|(other, ..)| *other != code)
                    }
                    _ => !left.contains(&key(finding)),
                };
            }
        }
        Ok(findings)
    }

    /// Returns the ports of a runtime's container, and what is wrong with them in the kernel.
    pub async fn check_attachment(
        &self,
        which: AttachmentRef,
    ) -> Result<(Vec<ContainerPort>, Vec<String>)> {
        self.attacher.settle().await;
        let found = self.call(move |Agent { parts, .. }| {
            let ports = ports_of(&which, parts.ports.state());
            let is_its = |hook: &Hook| ports.iter().any(|port| port.ifindex() == hook.ifindex);
            (parts.datapath.hook_check(is_its), ports)
        });
        let (hooks, ports) = found.await?;
        let (host, mut links, mut problems) = (Netlink::new()?, HashMap::new(), Vec::new());
        for port in &ports {
            let link = host.link_by_index(port.ifindex()).await?;
            let checked = check_port(&host, port, link.as_ref()).await;
            problems.extend(checked.err().map(|problem| problem.to_string()));
            links.extend(link.map(|link| (link.index, link)));
        }
        let hooks = hooks.current(&links).into_iter();
        let missing = hooks.filter(|hook| hook.attached == MISSING);
        problems
            .extend(missing.map(|it| format!("the program on its port {} is gone", it.interface)));
        Ok((ports, problems))
    }

    /// Serves another host's test of its data path.
    pub(super) async fn exchange_frames(&self, exchange: Exchange) -> Result<bool> {
        let port = self.call(move |Agent { parts, .. }| {
            let mut ports = parts.ports.state().find(&Lookup::Containers(exchange.vni));
            ports
                .find(|port| port.endpoint.mac == exchange.own)
                .cloned()
        });
        let port = port.await?.context("that container is not on this host")?;
        exchange.run(&Netlink::new()?, &port).await
    }

    /// Compares the host's state, and then sends test frames, unless the data path is known to be damaged.
    async fn check(&self) -> Result<Checked> {
        let mut checked = self.check_state().await?;
        self.forget_past_loss(&mut checked.report.findings).await;
        let is_damage = |finding: &Finding| ["kernel", "maps", "tables"].contains(&&*finding.place);
        if !checked.report.findings.iter().any(is_damage) {
            let test = self.call(|agent| FrameTest::new(&agent.cluster, &agent.parts));
            checked.report = test.await?.run(checked.report).await?;
        }
        Ok(checked)
    }

    /// The regular probes take half a minute to show that a loss is over. Who has just repaired a link
    /// shouldn't have to wait for that.
    async fn forget_past_loss(&self, findings: &mut Vec<Finding>) {
        let lossy = findings
            .iter()
            .filter(|finding| finding.code == Code::PacketLoss);
        let probes = lossy
            .filter_map(|finding| finding.host)
            .map(|host| async move {
                let vtep = self
                    .cluster
                    .vtep_of(host)
                    .filter(|vtep| !is_path_addr(*vtep))?;
                let lost = self.count_lost_probes(vtep, LOSS_PROBES).await.ok()?;
                (lost == 0).then_some(host)
            });
        let whole = join_all(probes).await;
        findings
            .retain(|finding| finding.code != Code::PacketLoss || !whole.contains(&finding.host));
    }

    /// Checks the host while the event loop goes on. Checks again while a difference may be a change
    /// in progress, until [`SETTLE_TIMEOUT`].
    async fn check_state(&self) -> Result<Checked> {
        let revision = || self.call(|it| it.reconciler.revision(&it.parts));
        let (mut confirmation, mut deadline) = (Confirmation::default(), None);
        let mut backoff = BACKOFF;
        loop {
            let is_last = deadline.is_some_and(|deadline| Instant::now() >= deadline);
            let before = revision().await?;
            let mut checked = self.check_once().await?;
            let has_changed = revision().await? != before;
            if confirmation.confirm(&mut checked.report, has_changed) || is_last {
                return Ok(checked);
            }
            deadline.get_or_insert_with(|| Instant::now() + SETTLE_TIMEOUT);
            sleep(backoff.next_delay()).await;
        }
    }

    async fn check_once(&self) -> Result<Checked> {
        self.attacher.settle().await;
        self.sync().await?;
        let snapshot = self.call(|it| {
            Snapshot::take(&it.options.instance, &it.cluster, &it.reconciler, &it.parts)
        });
        snapshot.await??.check().await
    }

    async fn repair(&self, damage: Damage) -> Result<()> {
        let attacher = Arc::clone(&self.attacher);
        let damage = spawn_blocking(move || {
            Handle::current().block_on(attacher.repair(&damage.ports));
            damage
        });
        let damage = damage.await?;
        self.call_async(|it| {
            Box::pin(verify::repair(
                damage,
                &it.cluster,
                &mut it.reconciler,
                &mut it.parts,
            ))
        })
        .await?;
        self.addresses.tidy();
        Ok(())
    }
}

/// What identifies a finding.
fn key(finding: &Finding) -> (Code, &str, &str) {
    (finding.code, &finding.subject, &finding.problem)
}
