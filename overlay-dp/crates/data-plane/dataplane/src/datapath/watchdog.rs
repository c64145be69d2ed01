//! Decides from self-tests whether XDP may stay on the uplink. A driver may accept a program and
//! still drop the frames that it redirects, now or after an update.
//!
//! All I/O is behind [`UplinkControl`], so that the tests run in virtual time.

use std::time::Duration;

use anyhow::{Result, bail};
use overlay_core::datapath::{HookKind, UplinkHook};
use tokio::time::{Instant, sleep};

use super::{Evidence, UplinkHookRequest, XdpLoss};

/// The interval between the watchdog's tests.
const TEST_INTERVAL: Duration = Duration::from_secs(10);
/// The interval after a failed test.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);
/// The number of consecutive failures that prove a loss. One may be due to a host that just left.
const MAX_FAILURES: u8 = 3;
/// How long a new hook may carry nothing. Some NICs reset their link for XDP, and a switch may block a
/// new link for half a minute.
const LINK_TIMEOUT: Duration = Duration::from_secs(60);
/// The interval between the tests of a new hook.
const TRIAL_INTERVAL: Duration = Duration::from_millis(200);

/// The result of a self-test.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TestResult {
    /// Frames come in and go out.
    Passed,
    /// Frames are lost, although ordinary packets get through.
    Failed(XdpLoss),
    /// No other host responds at all.
    Inconclusive,
}

/// Changes and tests the uplink's hook, from outside the event loop.
#[allow(
    async_fn_in_trait,
    reason = "callers name the implementation, so its futures stay Send"
)]
pub trait UplinkControl {
    /// Returns the hook, after any change that `request` asks for.
    async fn uplink_hook(&self, request: UplinkHookRequest) -> Result<UplinkHook>;

    /// Tests with real frames whether the hook forwards them.
    async fn self_test(&self) -> TestResult;

    /// Returns true if the cluster has other hosts.
    fn has_peers(&self) -> bool;
}

/// Tests the uplink while it has XDP, and replaces that with tcx if tcx does better. Never returns.
pub async fn watch_xdp(uplink: &impl UplinkControl) {
    let mut failures = Failures::default();
    loop {
        sleep(failures.interval()).await;
        let current = uplink.uplink_hook(UplinkHookRequest::Look).await;
        if !current.is_ok_and(|it| it.hook == HookKind::Xdp) {
            failures = Failures::default();
        } else if let Some(lost) = failures.record(uplink.self_test().await)
            && let Err(error) = compare_hooks(uplink, lost).await
        {
            tracing::error!(
                "the uplink loses frames ({lost}), and its hook can't be changed: {error:#}"
            );
        }
    }
}

/// Finds out whether XDP is the cause of a loss. The first success of tcx proves nothing, because a
/// fault elsewhere may have ended. So XDP must then fail again, and tcx pass again at once.
async fn compare_hooks(uplink: &impl UplinkControl, lost: XdpLoss) -> Result<()> {
    uplink.uplink_hook(UplinkHookRequest::Suspend(lost)).await?;
    loop {
        while uplink.self_test().await != TestResult::Passed {
            sleep(RETRY_INTERVAL).await;
        }
        let resumed = uplink.uplink_hook(UplinkHookRequest::Resume(lost)).await?;
        if resumed.hook == HookKind::Tcx {
            return Ok(());
        }
        let TestResult::Failed(lost) = settled_result(uplink).await else {
            tracing::info!("XDP was not the cause of the loss");
            return Ok(());
        };
        uplink.uplink_hook(UplinkHookRequest::Suspend(lost)).await?;
        if settled_result(uplink).await == TestResult::Passed {
            return uplink
                .uplink_hook(UplinkHookRequest::FallBack(lost))
                .await
                .map(drop);
        }
    }
}

/// Attaches a hook on trial, and waits until the uplink forwards frames with it.
///
/// # Errors
/// Fails if the hook is refused, loses frames, or can't be tested. The last two end the trial.
pub async fn start_trial(uplink: &impl UplinkControl, kind: HookKind) -> Result<UplinkHook> {
    let hook = uplink.uplink_hook(UplinkHookRequest::Try(kind)).await?;
    let lost = match settled_result(uplink).await {
        TestResult::Passed => return Ok(hook),
        TestResult::Failed(lost) => Some(lost),
        TestResult::Inconclusive => None,
    };
    let mut evidence = Evidence::default();
    if lost.is_some() && kind == HookKind::Xdp {
        uplink
            .uplink_hook(UplinkHookRequest::Try(HookKind::Tcx))
            .await?;
        if settled_result(uplink).await == TestResult::Passed {
            evidence.lost = lost;
        }
    }
    uplink.uplink_hook(UplinkHookRequest::End(evidence)).await?;
    match (lost, evidence.lost) {
        (_, Some(lost)) => bail!("with XDP on the uplink, {lost}"),
        (Some(_), None) => {
            bail!("frames are lost even with tcx on the uplink: see 'overlay-dp verify'")
        }
        (None, None) => bail!(
            "no other host answers, and without one XDP can't be tested: see 'overlay-dp vtep ls'"
        ),
    }
}

/// Tests a new hook until it passes, until a loss is certain, or until [`LINK_TIMEOUT`].
async fn settled_result(uplink: &impl UplinkControl) -> TestResult {
    let (mut failures, deadline) = (Failures::default(), Instant::now() + LINK_TIMEOUT);
    loop {
        let result = uplink.self_test().await;
        if result == TestResult::Passed || failures.record(result).is_some() {
            return result;
        }
        if !uplink.has_peers() || Instant::now() > deadline {
            return TestResult::Inconclusive;
        }
        sleep(TRIAL_INTERVAL).await;
    }
}

/// The number of consecutive failed tests.
#[derive(Default)]
struct Failures(u8);

impl Failures {
    /// Records a result. Returns what is lost once that is certain.
    fn record(&mut self, result: TestResult) -> Option<XdpLoss> {
        match result {
            TestResult::Passed => self.0 = 0,
            TestResult::Inconclusive => {}
            TestResult::Failed(lost) => {
                self.0 += 1;
                if self.0 == MAX_FAILURES {
                    self.0 = 0;
                    return Some(lost);
                }
            }
        }
        None
    }

    /// The time until the watchdog's next test.
    fn interval(&self) -> Duration {
        match self.0 {
            0 => TEST_INTERVAL,
            _ => RETRY_INTERVAL,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::{Cell, RefCell};

    use tokio::time::timeout;

    use super::TestResult::{Failed, Inconclusive, Passed};
    use super::*;

    const LOSS: TestResult = Failed(XdpLoss::Received);

    /// An uplink whose test result is a function of the seconds since its creation.
    struct FakeUplink {
        result_at: fn(u64) -> TestResult,
        /// Whether tcx always passes.
        is_only_xdp_affected: bool,
        has_peers: bool,
        hook: Cell<HookKind>,
        started: Instant,
        /// When it went back to tcx, in seconds, and for which loss.
        reverts: RefCell<Vec<(u64, Option<XdpLoss>)>>,
    }

    fn uplink(result_at: fn(u64) -> TestResult) -> FakeUplink {
        FakeUplink {
            result_at,
            is_only_xdp_affected: false,
            has_peers: true,
            hook: Cell::new(HookKind::Xdp),
            started: Instant::now(),
            reverts: RefCell::default(),
        }
    }

    impl UplinkControl for FakeUplink {
        async fn uplink_hook(&self, request: UplinkHookRequest) -> Result<UplinkHook> {
            let revert = |lost| {
                self.hook.set(HookKind::Tcx);
                let now = self.started.elapsed().as_secs();
                self.reverts.borrow_mut().push((now, lost));
            };
            match request {
                UplinkHookRequest::Look => {}
                UplinkHookRequest::Try(kind) => self.hook.set(kind),
                UplinkHookRequest::Suspend(_) => self.hook.set(HookKind::Tcx),
                UplinkHookRequest::Resume(_) => self.hook.set(HookKind::Xdp),
                UplinkHookRequest::End(evidence) => revert(evidence.lost),
                UplinkHookRequest::FallBack(lost) => revert(Some(lost)),
            }
            let (hook, why) = (self.hook.get(), String::new());
            Ok(UplinkHook { hook, why })
        }

        async fn self_test(&self) -> TestResult {
            if self.is_only_xdp_affected && self.hook.get() == HookKind::Tcx {
                return Passed;
            }
            (self.result_at)(self.started.elapsed().as_secs())
        }

        fn has_peers(&self) -> bool {
            self.has_peers
        }
    }

    #[test]
    fn three_failures_in_a_row_are_needed() {
        let mut failures = Failures::default();
        assert_eq!(failures.interval(), TEST_INTERVAL);
        assert_eq!(failures.record(LOSS), None);
        assert_eq!(failures.interval(), RETRY_INTERVAL);
        assert_eq!(failures.record(LOSS), None);
        assert_eq!(failures.record(Passed), None);
        assert_eq!(failures.interval(), TEST_INTERVAL);
        assert_eq!(failures.record(LOSS), None);
        // No response from anybody proves nothing.
        assert_eq!(failures.record(Inconclusive), None);
        assert_eq!(failures.record(LOSS), None);
        assert_eq!(failures.record(Failed(XdpLoss::Sent)), Some(XdpLoss::Sent));
        assert_eq!(failures.record(LOSS), None);
    }

    #[tokio::test(start_paused = true)]
    async fn the_watchdog_falls_back_once_and_only_for_a_lasting_loss() {
        let mut uplink = uplink(|now| match now {
            20..24 | 200.. => LOSS,
            50..150 => Inconclusive,
            _ => Passed,
        });
        uplink.is_only_xdp_affected = true;
        let _ = timeout(Duration::from_secs(600), watch_xdp(&uplink)).await;
        assert_eq!(uplink.reverts.take(), [(208, Some(XdpLoss::Received))]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_loss_with_both_hooks_is_not_blamed_on_xdp() {
        let outages: [fn(u64) -> TestResult; 3] = [
            |now| if now < 15 { LOSS } else { Passed },
            |now| if now < 300 { LOSS } else { Passed },
            |now| {
                if now < 300 && now % 40 < 30 {
                    LOSS
                } else {
                    Passed
                }
            },
        ];
        for outage in outages {
            let uplink = uplink(outage);
            let _ = timeout(Duration::from_secs(600), watch_xdp(&uplink)).await;
            assert_eq!(uplink.reverts.take(), []);
            assert_eq!(uplink.hook.get(), HookKind::Xdp);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_trial_waits_for_the_link() {
        let uplink = uplink(|now| if now < 45 { Inconclusive } else { Passed });
        start_trial(&uplink, HookKind::Xdp).await.unwrap();
        assert_eq!(uplink.started.elapsed().as_secs(), 45);
        assert_eq!(uplink.reverts.take(), []);
    }

    #[tokio::test(start_paused = true)]
    async fn a_loss_ends_a_trial_but_counts_only_against_xdp() {
        let blame = [
            (
                HookKind::Xdp,
                Some(XdpLoss::Received),
                "don't reach containers",
            ),
            (HookKind::Xdp, None, "even with tcx"),
            (HookKind::Tcx, None, "even with tcx"),
        ];
        for (kind, lost, words) in blame {
            let mut uplink = uplink(|_| LOSS);
            uplink.is_only_xdp_affected = lost.is_some();
            let error = start_trial(&uplink, kind).await.unwrap_err().to_string();
            assert!(error.contains(words), "{error}");
            assert_eq!(uplink.reverts.take(), [(0, lost)]);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_trial_without_responses_ends_without_evidence() {
        for (has_peers, end) in [(false, 0), (true, 60)] {
            let mut uplink = uplink(|_| Inconclusive);
            uplink.has_peers = has_peers;
            let error = start_trial(&uplink, HookKind::Xdp).await.unwrap_err();
            assert!(error.to_string().contains("no other host"), "{error}");
            assert_eq!(uplink.reverts.take(), [(end, None)]);
        }
    }
}
