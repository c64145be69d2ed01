//! Saves a SYN that meets a socket in TIME-WAIT, and repeats it after a RST if the socket refuses it:
//! see [`overlay_common::ingress`].
//!
//! Only such SYNs are saved, so the challenge ACK of a live socket (RFC 5961) always reaches its client.

use core::hint::{assert_unchecked, black_box};

use aya_ebpf::bindings::BPF_F_INGRESS;
use aya_ebpf::helpers::bpf_clone_redirect;
use aya_ebpf::macros::map;
use aya_ebpf::maps::{LruHashMap, PerCpuArray};
use overlay_common::conntrack::{Headers, Key, Kind, Scratch, tcp};
use overlay_common::counters::DropReason;
use overlay_common::punt;
use overlay_common::source_port::Socket;
use overlay_common::verdict::{Frame, Tables};
use overlay_common::wire::{Mac, copy_mac, put_word, word};

use crate::conntrack::with_parsed;
use crate::maps::Maps;
use crate::packet::{Packet, Skb, Xdp};
use crate::segment::{self, ACKNOWLEDGEMENT_AT, Header, SEQUENCE_AT};
use crate::sockets::find_socket;
use crate::stages::discard;
use crate::stages::punt::mark;
use crate::verifier::{global_function, lent};

/// A SYN to send in a client's place.
#[repr(C, align(4))]
struct SavedSyn {
    header: Header,
    router: Mac,
    /// Not 0 once the RST was sent.
    is_reset_sent: u16,
}

/// By the keys of their conntrack entries. A container's kernel answers at once, so this map is small.
#[map]
static OVL_CT_SYNS: LruHashMap<Key, SavedSyn> = LruHashMap::with_max_entries(1 << 13, 0);
/// The SYN that this CPU saves. The stack has no room for it.
#[map]
static OVL_CPU_SYN: PerCpuArray<SavedSyn> = PerCpuArray::with_max_entries(1, 0);

global_function!(
    /// Saves the parsed SYN if the container behind `port` has its connection in TIME-WAIT. Returns whether it has.
    pub fn save_syn<P: Hook>(packet: &mut P, scratch: *mut Scratch, port: u32) -> bool {
        lent(scratch).is_some_and(|scratch| save(packet, scratch, port).is_some())
    }

    /// See [`Refusal::repeat_syn`].
    pub fn reopen<P: Hook>(packet: &mut P, port: u32) -> i32 {
        let sent = packet.repeat_syn(port);
        discard::on_error(packet, sent)
    }
);

#[inline(always)]
fn save<P: Packet>(packet: &P, scratch: &mut Scratch, port: u32) -> Option<()> {
    scratch.select(port, Kind::INGRESS);
    if find_socket(packet, scratch) != Socket::TimeWait {
        return None;
    }
    scratch.select_reversed(port, Kind::INGRESS);
    let syn = OVL_CPU_SYN.get_ptr_mut(0)?;
    // SAFETY: this CPU's own element, which is aligned and outlives the program's run.
    let syn = unsafe {
        assert_unchecked(syn.is_aligned());
        &mut *syn
    };
    copy_mac(&mut syn.router, scratch.src_mac());
    segment::copy_header(packet, &scratch.packet, &mut syn.header)?;
    OVL_CT_SYNS.insert(&scratch.key, &*syn, 0).ok()
}

/// See [`Conntrack::refuses_saved_syn`](overlay_common::conntrack::Conntrack::refuses_saved_syn).
#[inline(always)]
pub fn refuses_saved_syn(Scratch { key, packet, .. }: &Scratch) -> bool {
    if OVL_CT_SYNS.get_ptr(key).is_none() {
        return false;
    }
    let is_refusal = packet.is_routine();
    if !is_refusal {
        let _ = OVL_CT_SYNS.remove(key);
    }
    is_refusal
}

/// A frame that may be the ACK with which a container refuses a saved SYN.
pub trait Refusal {
    /// Sends a RST and the SYN to `port`, in place of this frame. Returns the hook's return value.
    fn repeat_syn(&mut self, port: u32) -> Result<i32, DropReason>;
}

impl Refusal for Skb {
    /// The frame becomes the RST, and a clone of it, which passes this program again, the SYN. If the
    /// container got both in one batch, it would look up the SYN's socket before it acts on the RST.
    #[inline(always)]
    fn repeat_syn(&mut self, port: u32) -> Result<i32, DropReason> {
        let entry = Maps.port(port).ok_or(DropReason::UnknownPort)?;
        let sent = with_parsed(self, entry.vni, |packet, scratch| {
            scratch.select(port, Kind::INGRESS);
            let syn = OVL_CT_SYNS
                .get_ptr_mut(&scratch.key)
                .ok_or(DropReason::Helper)?;
            // SAFETY: an aligned element, whose memory outlives the program's run. Any bytes are a
            // valid value, and only this connection's refusal uses it.
            let syn = unsafe {
                assert_unchecked(syn.is_aligned());
                &mut *syn
            };
            let is_reset_sent = core::mem::replace(&mut syn.is_reset_sent, 1) != 0;
            let mut header = &syn.header;
            if !is_reset_sent {
                // SAFETY: `ctx` is the program's own context; no packet pointer is held.
                unsafe { bpf_clone_redirect(packet.ctx, packet.ifindex(), BPF_F_INGRESS.into()) };
                header = reset_for(packet, &scratch.packet, header).ok_or(DropReason::Truncated)?;
            }
            segment::answer_with(packet, &scratch.packet, header)?;
            packet.store(0, &entry.mac)?;
            packet.store(6, &syn.router)?;
            if is_reset_sent {
                // A second refusal goes to the client.
                let _ = OVL_CT_SYNS.remove(&scratch.key);
            }
            packet.deliver_at_once(port)
        });
        sent.ok_or(DropReason::Helper)?
    }
}

impl Refusal for Xdp {
    #[inline(always)]
    fn repeat_syn(&mut self, port: u32) -> Result<i32, DropReason> {
        // The marker has the ifindex already. But callers wouldn't set an unused argument, and the verifier checks it.
        black_box(port);
        let config = mark(self, punt::Kind::ToReopen, None)?;
        self.redirect(config.punt_ifindex)
    }
}

/// Builds the RST that answers the parsed ACK.
#[inline(always)]
fn reset_for(packet: &Skb, ack: &Headers, syn: &Header) -> Option<&'static Header> {
    let reset = segment::new_header(tcp::RST)?;
    put_word(reset, 0, word(syn, 0));
    let expected_at = ack.transport_at as usize + ACKNOWLEDGEMENT_AT;
    packet
        .read_into(expected_at, &mut reset[SEQUENCE_AT..ACKNOWLEDGEMENT_AT])
        .then_some(reset)
}
