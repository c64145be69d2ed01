//! Sends a new connection to another task if the first one refuses it or doesn't answer.
//!
//! This happens on the host that has chosen the task: the client's host for a VIP, and the contacted
//! host for a [published port](published). That host keeps a [`Handshake`] from the SYN until a task
//! accepts it.
//!
//! - If the task refuses, the handshake gets the [next task](tasks). The programs turn the refusal
//!   into the saved SYN, which is then balanced like a duplicate of the client's.
//! - If the client retransmits its SYN, the handshake gets the next task too.
//!
//! Without a [`Handshake`], a connection never changes its task. Nothing is remembered from one
//! connection to the next, so a task gets its share as soon as it listens.
//!
//! A UDP flow has no handshake. An ICMP error from its task marks its conntrack entry, and its next
//! datagram goes to the next task.

pub mod published;
pub mod tasks;

use crate::conntrack::{Conntrack, Peer, Scratch, State};
use crate::layout::pod;
use crate::outer::mix;
use crate::service::Slots;
use crate::verdict::Tables;
use crate::wire::{Ip16, Mac, copy_mac, half, words};
use tasks::Search;

/// The number of tasks that one SYN of a client is sent to, at most.
pub const ATTEMPTS: usize = 8;
/// A connection counts as unanswered if no task has answered it within this many milliseconds.
pub const ANSWER_TIMEOUT_MS: u32 = 5000;
/// The length of the longest TCP header.
pub const TCP_HEADER_LEN: usize = 60;
/// The sequence number of the SYNs that `trace` runs through the programs. No task ever gets them, so
/// they are not counted, take no turn, and need no listener.
pub const TRACED_SEQUENCE: u32 = 0x4f56_5452;
/// A SYN that follows another one sooner than this is a duplicate. No TCP retransmits that early.
const RETRANSMISSION_MS: u32 = 200;
/// The [`Handshake::holder`] of a handshake that is over.
const NOBODY: u64 = 0;

/// A TCP connection that no task has accepted yet. Its key is that of its conntrack entry.
#[repr(C)]
#[derive(Clone, Copy)]
pub struct Handshake {
    /// Identifies the task whose answer counts. An answer and a retransmission may be handled at the
    /// same time, so this only changes atomically.
    pub holder: u64,
    /// The task that has the SYN.
    pub task: Peer,
    /// The SYN's destination and source MAC, before it was balanced.
    pub macs: [Mac; 2],
    /// The [identity](crate::layout::FdbEntry::identity) of the service.
    pub service: u32,
    /// The SYN's [mark](published::Mark) at a published port, or 0 at a VIP.
    pub mark: u32,
    /// When the first SYN came: see [`Handshakes::now_ms`].
    pub began_ms: u32,
    /// When the task got the SYN.
    pub sent_ms: u32,
    /// The client's initial sequence number.
    sequence: u32,
    /// The bytes of data that the task got with the SYN. It may have acted on them.
    data_len: u32,
    /// Identifies the first task.
    first: u32,
    /// The position of the next task in this connection's order of tasks.
    cursor: u32,
    /// Identifies the tasks that have refused since the client's last SYN. Unused places are 0.
    refused: [u32; ATTEMPTS],
    /// The first SYN's TCP header, padded with zeros. Only the programs use it.
    pub syn: [u8; TCP_HEADER_LEN],
}
pod!(Handshake, 168);

impl Default for Handshake {
    fn default() -> Handshake {
        Handshake {
            holder: NOBODY,
            task: Peer::default(),
            macs: Default::default(),
            service: 0,
            mark: 0,
            began_ms: 0,
            sent_ms: 0,
            sequence: 0,
            data_len: 0,
            first: 0,
            cursor: 0,
            refused: Default::default(),
            syn: [0; TCP_HEADER_LEN],
        }
    }
}

/// What is counted for each service. A connection that is opened and has no other event within
/// [`ANSWER_TIMEOUT_MS`] is unanswered.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u32)]
pub enum Event {
    /// A client has sent its first SYN.
    Opened,
    /// The first task has accepted the connection.
    Accepted,
    /// Another task has accepted it.
    Redispatched,
    /// The client was refused.
    Refused,
}

impl Event {
    /// The number of events, and so of a service's counters.
    pub const COUNT: usize = 4;
}

/// A task's TCP port at which it has refused a connection.
#[repr(C)]
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct RefusalKey {
    /// The VNI, in host order.
    pub vni: u32,
    /// The task's address.
    pub ip: Ip16,
    /// The port, in host order.
    pub port: u32,
}
pod!(RefusalKey, 24);

/// Where a client's SYN goes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u32)]
pub enum Syn {
    /// No handshake has its addresses and ports.
    Unknown,
    /// An earlier connection's handshake has them.
    New,
    /// To `scratch.target`.
    Target,
    /// Nowhere: it has just been answered, or its task is gone and no other may have it.
    Nowhere,
}

/// What happens to a frame from a task.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u32)]
pub enum Answer {
    /// The client gets it.
    Deliver,
    /// It is dropped, because the connection has gone to another task.
    Late,
    /// It is a refusal, and the SYN must be sent again in its place.
    Redispatch,
}

/// The table of handshakes, and what is counted about them. The default methods are those of a table
/// that is always empty.
pub trait Handshakes: Tables + Slots + Sized {
    /// Whether connections may change their task. They are counted in any case.
    fn may_redispatch(&self) -> bool {
        true
    }

    /// Monotonic time in milliseconds.
    fn now_ms(&self) -> u32 {
        0
    }

    /// Copies the handshake for `scratch.key` to `scratch.handshake`, apart from its SYN.
    fn find_handshake(&self, _: &mut Scratch) -> bool {
        false
    }

    /// Adds `scratch.handshake` for `scratch.key`, or replaces an earlier connection's.
    fn add_handshake(&self, _: &Scratch) {}

    /// Writes `scratch.handshake`, apart from its SYN, if the stored one still has this holder.
    fn update_handshake(&self, _: &mut Scratch, _holder: u64) -> bool {
        false
    }

    /// Removes the handshake for `scratch.key`.
    fn remove_handshake(&self, _: &Scratch) {}

    /// Increments the counter with this key, which begins at `first`. Returns its value before.
    fn take_turn(&self, _key: u64, first: u32) -> u32 {
        first
    }

    /// Counts an event of the service with this identity.
    fn count_event(&self, _service: u32, _: Event) {}

    /// Records whether a task has refused its last connection to a port.
    fn set_refusing(&self, _: &RefusalKey, _is_refusing: bool) {}

    /// Makes the parsed frame's destination a [former neighbour](Tables::former_neighbour).
    fn keep_neighbour(&self, _: &Scratch) {}

    // The programs make each of the following a function of its own.

    /// Calls [`tasks::try_next`].
    fn try_next(&self, scratch: &mut Scratch, step: u32) -> Search {
        tasks::try_next(self, scratch, step)
    }

    /// Calls [`repeat`].
    fn repeat(&self, scratch: &mut Scratch) -> Syn {
        repeat(self, scratch)
    }

    /// Calls [`begin`].
    fn begin(&self, scratch: &mut Scratch, service: u32, mark: u32) {
        begin(self, scratch, service, mark);
    }

    /// Calls [`settle`].
    fn settle(&self, scratch: &mut Scratch) -> Answer {
        settle(self, scratch)
    }

    /// Calls [`service::pick`](crate::service::pick).
    fn pick(&self, scratch: &mut Scratch, has_entry: bool) -> bool {
        crate::service::pick(self, scratch, has_entry)
    }
}

/// Begins the handshake for `scratch.key`. The parsed SYN goes to `scratch.target`, and the caller has
/// copied its header.
#[inline(always)]
pub fn begin<T: Handshakes>(tables: &T, scratch: &mut Scratch, service: u32, mark: u32) {
    let Scratch {
        handshake,
        packet,
        target,
        macs,
        ..
    } = scratch;
    handshake.reset(target, mark);
    copy_mac(&mut handshake.macs[0], &macs[0]);
    copy_mac(&mut handshake.macs[1], &macs[1]);
    handshake.first = tag(&target.ip);
    handshake.holder = handshake.first.into();
    handshake.service = service;
    handshake.began_ms = tables.now_ms();
    handshake.sent_ms = handshake.began_ms;
    handshake.sequence = packet.tcp_sequence();
    handshake.data_len = packet.tcp_data_len();
    tables.add_handshake(scratch);
    // The agent subtracts the handshakes that it finds from this counter, so they are added first.
    tables.count_event(service, Event::Opened);
}

/// Chooses the task for the parsed SYN, if it repeats that of the handshake for `scratch.key`.
#[inline(always)]
pub fn repeat<T: Handshakes>(tables: &T, scratch: &mut Scratch) -> Syn {
    if !tables.find_handshake(scratch) {
        return Syn::Unknown;
    }
    if scratch.handshake.sequence != scratch.packet.tcp_sequence() {
        return Syn::New;
    }
    let handshake = &mut scratch.handshake;
    let (holder, vni) = (handshake.holder, scratch.key.flow.vni);
    let is_there = tasks::is_reachable(tables, vni, &handshake.task, handshake.service);
    let is_overdue = tables.now_ms().wrapping_sub(handshake.sent_ms) >= RETRANSMISSION_MS;
    let may_move = holder != NOBODY && handshake.data_len == 0;
    if may_move && (!is_there || (is_overdue && tables.may_redispatch())) {
        // Those that have refused may be listening by now.
        handshake.forget_refusals();
        if tasks::find_next(tables, scratch) {
            // If an answer has won, the client gets that.
            return match pass_on(tables, scratch, holder) {
                true => Syn::Target,
                false => Syn::Nowhere,
            };
        }
    }
    let Scratch {
        handshake,
        target,
        packet,
        ..
    } = scratch;
    target.set(&handshake.task);
    if handshake.data_len < packet.tcp_data_len() {
        handshake.data_len = packet.tcp_data_len();
        tables.update_handshake(scratch, holder);
    }
    match is_there {
        true => Syn::Target,
        false => Syn::Nowhere,
    }
}

/// Decides about the parsed frame from the task at `scratch.target.ip`, for the connection with
/// `scratch.key`. If that is UDP, its entry must be in `scratch.entry`.
#[inline(always)]
pub fn observe<T: Handshakes>(tables: &T, scratch: &mut Scratch) -> Answer {
    if scratch.flow.is_tcp() {
        return tables.settle(scratch);
    }
    if scratch.is_icmp_refusal() && tables.may_redispatch() {
        scratch.entry.state = scratch.entry.state.refused();
        tables.conntrack().store(scratch);
    }
    Answer::Deliver
}

/// The part of [`observe`] for TCP.
#[inline(always)]
pub fn settle<T: Handshakes>(tables: &T, scratch: &mut Scratch) -> Answer {
    let is_accepted = scratch.packet.is_syn_ack();
    let is_answer = is_accepted || scratch.packet.is_reset() || scratch.is_icmp_refusal();
    if !is_answer || !tables.find_handshake(scratch) {
        return Answer::Deliver;
    }
    let Scratch {
        handshake,
        packet,
        target,
        key,
        ..
    } = scratch;
    let acknowledged = packet
        .tcp_acknowledgement()
        .wrapping_sub(handshake.sequence);
    if !packet.is_error() && acknowledged.wrapping_sub(1) > handshake.data_len {
        return Answer::Deliver;
    }
    let sender = tag(&target.ip);
    if handshake.holder != u64::from(sender) {
        return late_unless_holder(scratch, sender);
    }
    let refusal = RefusalKey {
        vni: key.flow.vni,
        ip: target.ip,
        port: u16::from_be(half(&key.flow.ports, 2)).into(),
    };
    tables.set_refusing(&refusal, !is_accepted);
    let mut event = match handshake.first == sender {
        true => Event::Accepted,
        false => Event::Redispatched,
    };
    if !is_accepted {
        event = Event::Refused;
        let has_attempts = handshake.add_refusal(sender);
        if has_attempts && tables.may_redispatch() && tasks::find_next(tables, scratch) {
            return match pass_on(tables, scratch, sender.into()) {
                true => Answer::Redispatch,
                false => Answer::Late,
            };
        }
    }
    scratch.handshake.holder = NOBODY;
    if !tables.update_handshake(scratch, sender.into()) {
        // Another CPU has changed the handshake. The client's next SYN gets another answer.
        return Answer::Late;
    }
    if tables.now_ms().wrapping_sub(scratch.handshake.began_ms) < ANSWER_TIMEOUT_MS {
        tables.count_event(scratch.handshake.service, event);
    }
    tables.remove_handshake(scratch);
    Answer::Deliver
}

/// Chooses the next task for the parsed datagram, whose flow has [been refused](State::is_refused).
/// The flow's entry is in `scratch.entry`, and `mark` is as in a [`Handshake`].
///
/// Leaves the task in `scratch.target`: the same as before if there is no other. Returns the state from
/// which the flow begins there.
#[inline(always)]
pub fn move_flow<T: Handshakes>(tables: &T, scratch: &mut Scratch, mark: u32) -> State {
    scratch.handshake.reset(&scratch.entry.peer, mark);
    scratch.handshake.cursor = scratch.entry.state.moves();
    if !tasks::find_next(tables, scratch) {
        scratch.target.set(&scratch.entry.peer);
    }
    State::moved(scratch.handshake.cursor)
}

/// Gives the handshake to `scratch.target`. Fails if `holder` has lost it meanwhile.
#[inline(always)]
fn pass_on<T: Handshakes>(tables: &T, scratch: &mut Scratch, holder: u64) -> bool {
    let Scratch {
        handshake,
        target,
        packet,
        ..
    } = scratch;
    handshake.task.set(target);
    handshake.holder = tag(&target.ip).into();
    handshake.sent_ms = tables.now_ms();
    // The saved SYN has no data.
    handshake.data_len = match packet.is_syn() {
        true => packet.tcp_data_len(),
        false => 0,
    };
    tables.update_handshake(scratch, holder)
}

/// The decision about an answer that isn't the holder's. If the handshake is over, it may be a second
/// answer of the task that has ended it.
#[inline(always)]
fn late_unless_holder(Scratch { handshake, .. }: &Scratch, sender: u32) -> Answer {
    match tag(&handshake.task.ip) == sender {
        true => Answer::Deliver,
        false => Answer::Late,
    }
}

impl Handshake {
    /// Starts the search for other tasks than `task`.
    #[inline(always)]
    fn reset(&mut self, task: &Peer, mark: u32) {
        self.task.set(task);
        (self.mark, self.cursor) = (mark, 0);
        self.forget_refusals();
    }

    #[inline(always)]
    fn forget_refusals(&mut self) {
        // The compiler would call a function that clears single bytes.
        let none = core::hint::black_box(0);
        for index in 0..ATTEMPTS {
            self.refused[index] = none;
        }
    }

    /// Returns whether another task may be tried.
    #[inline(always)]
    fn add_refusal(&mut self, task: u32) -> bool {
        let mut moved = task;
        for place in &mut self.refused {
            moved = core::mem::replace(place, core::hint::black_box(moved));
        }
        self.refused[ATTEMPTS - 1] == 0
    }

    /// Whether a task has the SYN, or has refused it.
    #[inline(always)]
    fn has_tried(&self, ip: &Ip16) -> bool {
        let task = tag(ip);
        task == tag(&self.task.ip) || self.refused.contains(&task)
    }
}

/// Identifies a task by its address. It is never 0.
#[inline(always)]
fn tag(ip: &Ip16) -> u32 {
    let [a, b, c, d] = words(ip);
    mix(a ^ b ^ c, d) | 1
}
