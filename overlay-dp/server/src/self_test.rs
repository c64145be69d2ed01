//! The parts of the agent's self-test that [`super::seen_by_others`] uses.

use overlay_agent::self_test::{request_probe, sample_neighbours};
use overlay_core::model::{Host, HostId};

use super::ctx::Ctx;

/// See [`request_probe`].
pub(super) async fn reaches_me(ctx: &Ctx, host: HostId) -> Option<bool> {
    request_probe(&ctx.cluster, host).await
}

/// See [`sample_neighbours`].
pub(super) fn some_others(ctx: &Ctx, filter: impl Fn(&Host) -> bool) -> Vec<Host> {
    sample_neighbours(&ctx.cluster, filter)
}
