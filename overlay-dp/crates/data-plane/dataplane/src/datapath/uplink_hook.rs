//! Changes the uplink's hook while the agent runs: when `overlay-dp datapath try` compares XDP with
//! tcx, when frames are lost with XDP, and when the interface changes.

use std::time::{Duration, Instant};

use anyhow::{Result, anyhow, ensure};
use overlay_core::datapath::{Hook, HookKind, UplinkHook};
use overlay_host::{Netlink, Uplink, XdpFeatures, xdp_features};
use tokio::sync::watch;
use tokio::task::{JoinHandle, spawn_blocking};

use super::plan::{Choice, LinkState, Plan, XdpRetry};
use super::proof::{self, Card, Evidence, Proof, XdpLoss};
use super::setup::{attach_uplink, hook_uplink};
use super::{Datapath, Mode};

/// A trial that was abandoned ends after this time.
const TRIAL_TIMEOUT: Duration = Duration::from_secs(600);

/// Requests about the uplink's hook.
pub enum UplinkHookRequest {
    /// Return the current hook.
    Look,
    /// Try this hook for a while.
    Try(HookKind),
    /// End the trial, with its result.
    End(Evidence),
    /// Switch to tcx, to find out whether XDP is the cause of this loss.
    Suspend(XdpLoss),
    /// Undo [`UplinkHookRequest::Suspend`], unless the driver reports that it lacks a feature.
    Resume(XdpLoss),
    /// Stay with tcx, because XDP loses frames.
    FallBack(XdpLoss),
}

impl Datapath {
    /// Carries out a request. Also returns the task that saves its result for the next start, if
    /// there is a new one.
    pub fn uplink_hook(
        &mut self,
        request: UplinkHookRequest,
        uplink: &Uplink,
    ) -> (Result<UplinkHook>, Option<JoinHandle<Result<()>>>) {
        let before = self.proof.0.clone();
        let done = match request {
            UplinkHookRequest::Look => Ok(()),
            UplinkHookRequest::Try(hook) => self.start_trial(hook, uplink),
            UplinkHookRequest::End(evidence) => self.end_trial(evidence, uplink),
            UplinkHookRequest::Suspend(lost) => self.suspend_xdp(lost, uplink),
            UplinkHookRequest::Resume(lost) => self.resume_xdp(lost, uplink),
            UplinkHookRequest::FallBack(lost) => self.fall_back(lost, uplink),
        };
        let hook = done.map(|()| UplinkHook {
            hook: self.plan.uplink.kind,
            why: self.plan.uplink.why.clone(),
        });
        let (proof, dir) = self.proof.clone();
        let saving = (proof != before).then(|| spawn_blocking(move || proof::save(&dir, proof)));
        (hook, saving)
    }

    /// Attaches the hook that `--datapath` and the NIC call for.
    ///
    /// # Errors
    /// Returns an error if the kernel refuses.
    pub fn choose_uplink_hook(&mut self, uplink: &Uplink) -> Result<()> {
        let mut plan = Plan::new(self.mode, self.proof.0.as_ref(), uplink)?;
        let hook = hook_uplink(&mut self.bpf, &mut plan, uplink)?;
        self.plan = plan;
        self.set_uplink_hook(hook);
        Ok(())
    }

    /// Tries XDP again if it has failed on the uplink, and that has changed since.
    ///
    /// # Errors
    /// Returns an error if the kernel can't be queried, or refuses tcx too.
    pub async fn retry_xdp(&mut self, host: &Netlink, uplink: &Uplink) -> Result<()> {
        let Some(retry) = &mut self.plan.retry else {
            return Ok(());
        };
        let Some(link) = host.link_by_index(uplink.ifindex).await? else {
            return Ok(());
        };
        let state = LinkState {
            mtu: link.mtu,
            features: xdp_features(link.index)?,
            program: link.xdp,
        };
        if retry.observe(state) {
            tracing::info!(interface = %link.name, "the uplink has changed: trying XDP again");
            self.choose_uplink_hook(uplink)?;
        }
        Ok(())
    }

    /// The uplink's hook, and its changes.
    pub fn uplink_kind(&self) -> watch::Receiver<HookKind> {
        self.uplink_kind.subscribe()
    }

    pub(super) fn end_abandoned_trial(&mut self, uplink: &Uplink) {
        let until = self.plan.tried_until;
        if until.is_some_and(|until| Instant::now() >= until)
            && let Err(error) = self.end_trial(Evidence::default(), uplink)
        {
            tracing::error!("can't put the uplink's hook back after the test: {error:#}");
        }
    }

    fn start_trial(&mut self, hook: HookKind, uplink: &Uplink) -> Result<()> {
        ensure!(
            self.mode == Mode::Auto,
            "this agent was started with --datapath: start it without, to have the hook chosen"
        );
        ensure!(
            !self.bpf.has_other_layouts(),
            "an upgrade is still in progress: try again in a minute"
        );
        if hook == HookKind::Xdp {
            ensure!(
                uplink.mac.is_some(),
                "XDP needs Ethernet, which {} doesn't have",
                uplink.name
            );
            // Some drivers only report that they can transmit for XDP once a program is attached.
            let so_far = |features| XdpFeatures {
                ndo_xmit: true,
                ..features
            };
            self.check_features(xdp_features(uplink.ifindex)?.map(so_far), uplink)?;
        }
        let why = "auto: 'overlay-dp datapath try' is trying it".to_owned();
        self.switch_uplink(Choice { kind: hook, why }, uplink)?;
        self.plan.tried_until = Some(Instant::now() + TRIAL_TIMEOUT);
        match hook {
            HookKind::Xdp => self.check_features(xdp_features(uplink.ifindex)?, uplink),
            HookKind::Tcx => Ok(()),
        }
    }

    /// Ends the trial if the driver reports that it lacks something XDP needs.
    fn check_features(&mut self, features: Option<XdpFeatures>, uplink: &Uplink) -> Result<()> {
        let evidence = Evidence::of_features(features);
        let Some(objection) = evidence.objection() else {
            return Ok(());
        };
        self.end_trial(evidence, uplink)?;
        Err(anyhow!(objection))
    }

    /// Records the result of a trial, and sets the uplink's hook accordingly.
    fn end_trial(&mut self, evidence: Evidence, uplink: &Uplink) -> Result<()> {
        if self.plan.tried_until.is_none() {
            return Ok(());
        }
        let objection = evidence.objection();
        if objection.is_some() {
            self.proof.0 = None;
        } else if let Some(speed) = evidence.speed {
            self.proof.0 = Some(Proof::new(Card::of(uplink)?, speed));
        }
        self.choose_uplink_hook(uplink)?;
        if let Some(objection) = objection {
            self.plan.uplink.why = format!("auto: {objection}");
        }
        for hook in self
            .hooks
            .iter_mut()
            .filter(|hook| hook.ifindex == uplink.ifindex)
        {
            hook.why.clone_from(&self.plan.uplink.why);
            tracing::info!(interface = %hook.interface, attached = %hook.attached, why = %hook.why, "hook");
        }
        Ok(())
    }

    fn suspend_xdp(&mut self, lost: XdpLoss, uplink: &Uplink) -> Result<()> {
        let why = format!("{lost}: comparing tcx with XDP on {}", uplink.name);
        tracing::warn!("{why}");
        self.switch_uplink(Choice::tcx(why), uplink)
    }

    fn resume_xdp(&mut self, lost: XdpLoss, uplink: &Uplink) -> Result<()> {
        // The end of a trial chooses the hook.
        if self.plan.tried_until.is_some() {
            return Ok(());
        }
        self.choose_uplink_hook(uplink)?;
        if self.plan.retry == Some(XdpRetry::Detaching) {
            self.fall_back(lost, uplink)?;
        }
        Ok(())
    }

    fn fall_back(&mut self, lost: XdpLoss, uplink: &Uplink) -> Result<()> {
        let why = format!("XDP on {} lost frames: {lost}", uplink.name);
        tracing::error!("{why}: staying with tcx");
        self.proof.0 = None;
        self.switch_uplink(Choice::tcx(why), uplink)?;
        self.plan.retry = (self.mode == Mode::Xdp).then_some(XdpRetry::Detaching);
        Ok(())
    }

    fn switch_uplink(&mut self, choice: Choice, uplink: &Uplink) -> Result<()> {
        let plan = Plan::with(choice);
        let hook = attach_uplink(&mut self.bpf, &plan, uplink)?;
        self.plan = plan;
        self.set_uplink_hook(hook);
        Ok(())
    }

    /// An earlier uplink keeps its hook until [`Datapath::hook_interfaces`] finds it unused.
    fn set_uplink_hook(&mut self, hook: Hook) {
        self.hooks.retain(|other| other.ifindex != hook.ifindex);
        (self.uplink, self.hooked) = (hook.ifindex, None);
        self.hooks.insert(0, hook);
        let kind = self.plan.uplink.kind;
        self.uplink_kind
            .send_if_modified(|known| std::mem::replace(known, kind) != kind);
    }
}
