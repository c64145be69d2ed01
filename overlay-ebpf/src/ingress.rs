//! Gives connections from outside their alias ports, and restores the clients' ports in replies: see
//! [`overlay_common::ingress`].

use overlay_common::counters::DropReason;
use overlay_common::ingress::{self, Entrance, Tracked};
use overlay_common::verdict::{self, Tables};
use overlay_common::wire::{copy_ip, half, put_half};

use crate::conntrack::with_parsed;
use crate::maps::Maps;
use crate::nat::{End, translate};
use crate::packet::Packet;
use crate::time_wait::save_syn;
use crate::verifier::{Admission, global_function, mac_of, number};

/// A bit that no MAC's [`number`] has. It stands for [`Entrance::aliased`].
const ALIASED: u64 = u64::from_ne_bytes([0, 0, 0, 0, 0, 0, 1, 0]);
/// Another such bit, for [`Entrance::refused`].
const REFUSED: u64 = ALIASED << 1;

global_function!(
    /// Tracks a frame that a router has sent to `port`, and replaces the client's port if the
    /// connection has an alias. `local` says that the router is this host's.
    pub fn track_ingress<P: Hook>(packet: &mut P, vni: u32, port: u32, local: bool) -> Admission {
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
                save_syn(packet, scratch, port);
            }
            Ok(())
        });
        Admission::of(entered.unwrap_or(Ok(())))
    }
);

/// See [`verdict::entrance`].
#[inline(always)]
pub fn entrance<P: Packet>(packet: &P, vni: u32, port: u32) -> Option<Entrance> {
    match find_entrance(packet, vni, port) {
        0 => None,
        number => Some(Entrance {
            mac: mac_of(number),
            aliased: number & ALIASED != 0,
            refused: number & REFUSED != 0,
        }),
    }
}

/// Restores the client's port if the frame, which comes from `port`, is a reply to an alias.
#[inline(always)]
pub fn restore_port<P: Packet>(packet: &P, port: u32, aliased: bool) -> Result<(), DropReason> {
    if aliased && !replace_alias(packet, port) {
        return Err(DropReason::Helper);
    }
    Ok(())
}

global_function!(
    /// Returns the router's MAC as a [`number`], or 0. [`ALIASED`] and [`REFUSED`] may be set in it.
    fn find_entrance<P: Hook>(packet: &mut P, vni: u32, port: u32) -> u64 {
        verdict::entrance(packet, &Maps, vni, port).map_or(0, |entrance| {
            number(entrance.mac)
                | (u64::from(entrance.aliased) * ALIASED)
                | (u64::from(entrance.refused) * REFUSED)
        })
    }

    /// Returns false if the client's port can't be restored.
    fn replace_alias<P: Hook>(packet: &mut P, port: u32) -> bool {
        let Some(entry) = Maps.port(port) else {
            return false;
        };
        let restored = with_parsed(packet, entry.vni, |packet, scratch| {
            ingress::find_entrance(&Maps, scratch, port).ok_or(DropReason::Helper)?;
            copy_ip(&mut scratch.entry.peer.ip, &scratch.flow.src);
            translate(packet, scratch, End::Source)
        });
        matches!(restored, Some(Ok(())))
    }
);
