//! Frames that the programs send in a port's place: a redispatched SYN, or the reset of a task that
//! has ended.

use super::{Eth, Frame, Tables, Verdict};
use crate::counters::DropReason;
use crate::layout::{FdbKey, PORT_ROUTER};
use crate::outer::Meta;

/// Decides about a frame as if it came from `port`, and calls `act` with [`Verdict::Encap`],
/// [`Verdict::Switch`] or [`Verdict::Enter`]. The frame is small and has the right addresses, and the
/// one that it replaces has counted against the port's rate. `hash` is that of its flow.
///
/// # Errors
/// Returns the reason if the frame must be dropped. The client's retransmission then finds another task.
#[inline(always)]
pub fn resend_then<'t, F: Frame, T: Tables, R>(
    frame: &F,
    tables: &'t T,
    (port, hash): (u32, u32),
    act: impl FnOnce(Verdict<'t>) -> R,
) -> Result<R, DropReason> {
    let sender = tables.port(port).ok_or(DropReason::UnknownPort)?;
    let eth = frame.read(0, Eth::new).ok_or(DropReason::Truncated)?;
    let vni = sender.vni;
    let place = tables.fdb(&FdbKey::of(vni, eth.dst));
    let place = place.ok_or(DropReason::UnknownDestination)?;
    if let Some(ifindex) = place.port() {
        let policed = if place.is_policed() { vni } else { 0 };
        let task = if place.is_backend() { vni } else { 0 };
        if sender.flags & PORT_ROUTER != 0 {
            return Ok(act(Verdict::Enter {
                ifindex,
                task,
                vni,
                policed,
            }));
        }
        return Ok(act(Verdict::Switch {
            ifindex,
            task,
            answer: vni,
            policed,
        }));
    }
    let dst = place.vtep();
    let vtep = tables.vtep(dst).ok_or(DropReason::Unresolved)?;
    if vtep.ifindex == 0 {
        return Err(DropReason::Unresolved);
    }
    Ok(act(Verdict::Encap {
        vtep,
        dst,
        meta: Meta { tos: 0, hash },
        vni,
        seal: sender.seals_to(vtep),
        task: 0,
    }))
}
