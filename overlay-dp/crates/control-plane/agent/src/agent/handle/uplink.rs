//! The uplink's hook: trials of XDP, and the I/O of its watchdog.

use anyhow::Result;
use overlay_api::datapath::{HookKind, Speed, UplinkHook};
use overlay_dataplane::{Evidence, TestResult, UplinkControl, UplinkHookRequest};

use super::{Agent, AgentHandle};
use crate::self_test;

impl AgentHandle {
    /// Attaches a hook to the uplink on trial. Returns once it forwards frames.
    pub async fn start_hook_trial(&self, kind: HookKind) -> Result<UplinkHook> {
        overlay_dataplane::start_trial(self, kind).await
    }

    /// Ends the trial. XDP stays if its measured `speed` is high enough.
    pub async fn end_hook_trial(&self, speed: Option<Speed>) -> Result<UplinkHook> {
        let evidence = Evidence {
            speed,
            ..Evidence::default()
        };
        self.uplink_hook(UplinkHookRequest::End(evidence)).await
    }

    /// Runs the XDP watchdog until the agent stops.
    pub(in crate::agent) async fn watch_xdp(self) {
        tokio::select! {
            () = overlay_dataplane::watch_xdp(&self) => {}
            () = self.calls.closed() => {}
        }
    }
}

impl UplinkControl for AgentHandle {
    async fn uplink_hook(&self, request: UplinkHookRequest) -> Result<UplinkHook> {
        let is_fall_back = matches!(request, UplinkHookRequest::FallBack(_));
        let changed = self.call_async(|agent| {
            Box::pin(async move {
                let Agent { parts, .. } = agent;
                let changed = parts.datapath.uplink_hook(request, parts.underlay.uplink());
                agent.reconcile_port_hooks().await;
                changed
            })
        });
        let (hook, saving) = changed.await?;
        match saving {
            Some(saving) => match saving.await? {
                Err(error) if is_fall_back => {
                    tracing::warn!("the next start will try XDP again: {error:#}");
                    hook
                }
                saved => saved.and(hook),
            },
            None => hook,
        }
    }

    async fn self_test(&self) -> TestResult {
        match self
            .call(|agent| agent.parts.underlay.covered_vteps())
            .await
        {
            Ok(covered) => self_test::test_uplink(&self.cluster, &self.echoes, &covered).await,
            Err(_) => TestResult::Inconclusive,
        }
    }

    fn has_peers(&self) -> bool {
        self.cluster.members().len() > 1
    }
}
