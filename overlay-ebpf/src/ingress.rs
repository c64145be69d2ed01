//! Gives connections from outside their alias ports, and restores the clients' ports in replies: see
//! [`overlay_common::ingress`].

use overlay_common::counters::DropReason;
use overlay_common::ingress::{self, Tracked};
use overlay_common::verdict::Tables;
use overlay_common::wire::{copy_ip, half, put_half};

use crate::aside::Aside;
use crate::maps::Maps;
use crate::nat::End;
use crate::service::{translate, with_parsed};

/// Tracks a frame that a router has sent to `port`, and replaces the client's port if the
/// connection has an alias. `local` says that the router is this host's.
#[inline(always)]
pub fn enter<P: Aside>(packet: &mut P, vni: u32, port: u32, local: bool) -> Result<(), DropReason> {
    let entered = with_parsed(packet, vni, |packet, scratch| {
        match ingress::track(&Maps, scratch, port, local)? {
            Tracked::Unchanged => return Ok(()),
            Tracked::Opened => {}
            Tracked::Aliased => {
                translate(packet, scratch, End::Destination)?;
                put_half(
                    &mut scratch.flow.ports,
                    0,
                    half(&scratch.entry.peer.port, 0),
                );
            }
        }
        if scratch.packet.is_syn() {
            packet.save_syn(scratch, port);
        }
        Ok(())
    });
    entered.unwrap_or(Ok(()))
}

/// Restores the client's port in a reply to an alias, from the container behind `port`.
#[inline(always)]
pub fn restore_port<P: Aside>(packet: &mut P, port: u32) -> Result<(), DropReason> {
    let vni = Maps.port(port).ok_or(DropReason::UnknownPort)?.vni;
    let restored = with_parsed(packet, vni, |packet, scratch| {
        ingress::find_entrance(&Maps, scratch, port).ok_or(DropReason::Helper)?;
        copy_ip(&mut scratch.entry.peer.ip, &scratch.flow.src);
        translate(packet, scratch, End::Source)
    });
    restored.ok_or(DropReason::Helper)?
}
