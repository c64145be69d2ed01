//! Offers a new connection to further tasks until one of them accepts it.
//!
//! The host that [balances](crate::service) a connection keeps a [`Handshake`] from its SYN on.
//!
//! - If a task refuses, the programs turn its refusal into the saved SYN, for the [next task](tasks).
//! - If the client retransmits its SYN, the next task gets that.
//! - The first SYN-ACK wins, from whichever task. Later ones are turned into resets.
//! - If no task accepts, the connection may be [held](hold) until one does.
//!
//! Only the first SYN and the deciding answer write the connection's conntrack entry. Other attempts just
//! add an entry that leads their answers to it, so they can't undo what another CPU has decided.
//!
//! A UDP flow has no handshake. An ICMP error from its task marks its conntrack entry, and its next
//! datagram goes to the next task.

pub mod hold;
mod mark;
mod outcomes;
pub mod tasks;

pub use mark::Mark;
pub use outcomes::{Event, RefusalKey};

use crate::conntrack::{Conntrack, Direction, Peer, Scratch, State};
use crate::layout::{FdbKey, pod};
use crate::service::{self, Slots};
use crate::verdict::Tables;
use crate::wire::{Ip16, Mac, copy_ip, copy_mac, half, ip_eq, mac_eq, put_half};
use tasks::{Avoid, Head, Search, tag};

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
/// For how long a sticky client waits for its own task. That is three or four SYNs.
const STICKY_PATIENCE_MS: u32 = 3500;
/// How many tasks a handshake remembers as silent. Earlier ones may still win it.
const SILENT_TASKS: usize = 4;
/// The [`Handshake::winner`] while any task may win.
pub const UNDECIDED: u64 = 0;

/// The opening of a TCP connection. Its key is that of its conntrack entry. It is removed when it is
/// decided, unless its SYN has been repeated or held, so that more answers may follow.
#[repr(C)]
#[derive(Clone, Copy, Default, Hash)]
pub struct Handshake {
    /// Identifies the attempt whose answer the client gets. Several CPUs may handle answers, so this only
    /// changes atomically.
    pub winner: u64,
    /// The task that has got the last SYN.
    pub task: Peer,
    /// The SYN's destination and source MAC, before it was balanced.
    pub macs: [Mac; 2],
    /// The name of the connection's list of tasks.
    list: Ip16,
    /// The [identity](crate::layout::FdbEntry::identity) of the service.
    pub service: u32,
    /// The SYN's [`Mark`] at a published port, or 0 at a VIP.
    pub mark: u32,
    /// When the first SYN came: see [`Handshakes::now_ms`].
    pub began_ms: u32,
    /// When the task got the SYN.
    pub sent_ms: u32,
    /// The client's initial sequence number.
    sequence: u32,
    /// The bytes of data that the task got with the SYN. It may have acted on them.
    data_len: u32,
    /// The [tag] of the first task.
    first: u32,
    /// The position of the next task in this connection's order of tasks.
    cursor: u32,
    /// How many further SYNs have come from the client. Those that replace a refusal are subtracted in advance.
    repetitions: u16,
    /// Not 0 if it has been counted as [denied](Event::Denied).
    is_denied: u16,
    /// The tag of the host whose task has not answered the last SYN.
    silent_host: u32,
    /// The tags of the tasks that have got the SYN, and haven't answered. Unused places are 0.
    silent: [u32; SILENT_TASKS],
    /// The same for those that have refused since the client's last SYN.
    refused: [u32; ATTEMPTS],
    /// Not 0 if it has been [held](hold).
    pub is_held: u32,
    /// When it counts as unanswered, unless it has had another outcome.
    pub deadline_ms: u32,
    /// The first SYN's header. Only the programs use it.
    pub syn: SavedHeader,
}
pod!(Handshake, 216);

impl Handshake {
    /// Whether its [deadline](Handshake::deadline_ms) is yet to come.
    #[inline(always)]
    pub fn is_pending(&self, now_ms: u32) -> bool {
        self.deadline_ms.wrapping_sub(now_ms).cast_signed() > 0
    }

    /// Begins the time of a new connection.
    #[inline(always)]
    fn start(&mut self, now_ms: u32) {
        (self.began_ms, self.is_held) = (now_ms, 0);
        self.deadline_ms = now_ms.wrapping_add(ANSWER_TIMEOUT_MS);
    }

    /// Whether any task has the SYN, and has not answered.
    #[inline(always)]
    fn has_silent_task(&self) -> bool {
        self.silent.iter().any(|task| *task != 0)
    }
}

/// A TCP header, padded with zeros.
#[repr(transparent)]
#[derive(Clone, Copy, Hash)]
pub struct SavedHeader(pub [u8; TCP_HEADER_LEN]);

impl Default for SavedHeader {
    fn default() -> SavedHeader {
        SavedHeader([0; TCP_HEADER_LEN])
    }
}

/// Where a client's SYN goes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u32)]
pub enum Syn {
    /// To the first task of a new connection.
    First,
    /// To `scratch.target`, as a further attempt.
    Again,
    /// To the task of the connection's entry.
    Tracked,
    /// Nowhere, because no task may have it.
    NoTask,
    /// Nowhere, because it has just been answered, or is held.
    Late,
    /// Back to the client, as a reset.
    Refused,
}

/// What happens to a frame that may belong to a balanced connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u32)]
pub enum Answer {
    /// It belongs to none.
    Unrelated,
    /// It is translated and delivered.
    Deliver,
    /// It is a refusal. It is translated, and then the SYN is sent again in its place.
    Redispatch,
    /// It is the SYN-ACK of a task that has lost, or a SYN that is refused. It becomes a reset for its sender.
    Reset,
    /// It is dropped, because another task has the connection, or may still accept it.
    Late,
    /// It is a [denial](crate::conntrack::tcp::DENIAL), which no client gets.
    Denial,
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

    /// Writes `scratch.handshake`, apart from its SYN, if the stored one is still [`UNDECIDED`].
    fn update_handshake(&self, _: &mut Scratch) -> bool {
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

    /// Whether the service or the port with this key is marked as one that accepts connections.
    fn is_served(&self, _key: u64) -> bool {
        false
    }

    /// Sets or removes that mark.
    fn set_served(&self, _key: u64, _is_served: bool) {}

    /// When the [held](hold) port with this key began to fail, in seconds of the monotonic clock.
    fn outage(&self, _key: u64) -> Option<u32> {
        None
    }

    /// Sets or removes that time.
    fn set_outage(&self, _key: u64, _since: Option<u32>) {}

    // The programs make each of the following a function of its own.

    /// Calls [`tasks::try_next`].
    fn try_next(&self, scratch: &mut Scratch, step: u32, avoid: Avoid) -> Search {
        tasks::try_next(self, scratch, step, avoid)
    }

    /// Calls [`dispatch`].
    fn dispatch(&self, scratch: &mut Scratch, mark: u32, has_entry: bool) -> Syn {
        dispatch(self, scratch, mark, has_entry)
    }

    /// Calls [`settle`].
    fn settle(&self, scratch: &mut Scratch, is_current: bool) -> Answer {
        settle(self, scratch, is_current)
    }

    /// Calls [`hold::hold`].
    fn hold(&self, scratch: &mut Scratch) -> bool {
        hold::hold(self, scratch)
    }

    /// Calls [`hold_or_refuse`].
    fn hold_or_refuse(&self, scratch: &mut Scratch, mark: u32) -> Syn {
        hold_or_refuse(self, scratch, mark)
    }

    /// Calls [`service::has_task`].
    fn has_task(&self, scratch: &mut Scratch, mark: u32, may_wait: bool) -> bool {
        service::has_task(self, scratch, mark, may_wait)
    }

    /// Calls [`service::pick`].
    fn pick(&self, scratch: &mut Scratch, mark: u32, is_new: bool) -> bool {
        service::pick(self, scratch, mark, is_new)
    }
}

/// Decides where the parsed SYN goes. `has_entry` says that `scratch.entry` is the one for `scratch.key`.
#[inline(always)]
pub fn dispatch<T: Handshakes>(
    tables: &T,
    scratch: &mut Scratch,
    mark: u32,
    has_entry: bool,
) -> Syn {
    let has_handshake = tables.find_handshake(scratch);
    let is_waiting = has_entry && has_handshake && scratch.entry.state.is_syn_sent();
    // The SYN may be late or forged. Only the connection's task can tell, as it would without a balancer.
    if has_entry
        && !is_waiting
        && scratch.entry.state.is_alive()
        && tables.has_task(scratch, mark, false)
    {
        if scratch.entry.state.has_fin() {
            // More likely, this is the next connection: two FINs on two CPUs may overwrite each other's record.
            tasks::begin_search(tables, scratch, mark);
            scratch.target.set(&scratch.entry.peer);
            scratch.handshake.start(tables.now_ms());
            begin(tables, scratch);
            scratch.entry.state = State::NEW;
        }
        return Syn::Tracked;
    }
    if has_handshake && scratch.handshake.sequence == scratch.packet.tcp_sequence() {
        if scratch.handshake.winner == UNDECIDED {
            // A held connection that no task has begins again.
            return match scratch.handshake.has_silent_task() {
                true => repeat(tables, scratch),
                false => Syn::First,
            };
        } else if is_waiting {
            return Syn::Late;
        }
    }
    scratch.handshake.start(tables.now_ms());
    Syn::First
}

/// Holds or refuses the parsed SYN, for which [`service::pick`] has found no task.
#[inline(always)]
pub fn hold_or_refuse<T: Handshakes>(tables: &T, scratch: &mut Scratch, mark: u32) -> Syn {
    let is_new = scratch.handshake.is_held == 0;
    let service = service::identity(tables, scratch, mark);
    let is_held = hold::try_hold(tables, scratch);
    if is_held {
        scratch.handshake.sequence = scratch.packet.tcp_sequence();
        tables.add_handshake(scratch);
    }
    if is_new {
        tables.count_event(service, Event::Opened);
    }
    if is_held {
        return Syn::Late;
    }
    tables.remove_handshake(scratch);
    if scratch.handshake.is_pending(tables.now_ms()) {
        tables.count_event(service, Event::Refused);
    }
    // With tasks in the list, the map may be incomplete, which only the agent can tell.
    let head = Head::find(tables, scratch.flow.vni, &scratch.handshake.list);
    match head.is_some_and(|head| head.len == 0) {
        true => Syn::Refused,
        false => Syn::NoTask,
    }
}

/// Begins the handshake of the parsed SYN, whose header the caller has copied. Its task is `scratch.target`.
#[inline(always)]
pub fn begin<T: Handshakes>(tables: &T, scratch: &mut Scratch) {
    let handshake = &mut scratch.handshake;
    handshake.first = tag(&scratch.target.ip);
    handshake.sequence = scratch.packet.tcp_sequence();
    offer(tables, scratch);
    // Without room for its list in the map, a VIP has no other tasks to try.
    if scratch.handshake.service != 0 {
        tables.add_handshake(scratch);
        // The agent subtracts the handshakes that it finds from this counter, so they are added first.
        if scratch.handshake.is_held == 0 {
            tables.count_event(scratch.handshake.service, Event::Opened);
        }
    }
}

/// Chooses the task for the parsed SYN, which repeats that of `scratch.handshake`.
#[inline(always)]
fn repeat<T: Handshakes>(tables: &T, scratch: &mut Scratch) -> Syn {
    let (handshake, vni, now) = (&mut scratch.handshake, scratch.flow.vni, tables.now_ms());
    let is_there = tasks::is_task(tables, vni, &handshake.task, handshake.service, false);
    let is_overdue = now.wrapping_sub(handshake.sent_ms) >= RETRANSMISSION_MS;
    let is_patient = now.wrapping_sub(handshake.began_ms) < STICKY_PATIENCE_MS
        && Head::find(tables, vni, &handshake.list).is_some_and(|head| head.is_sticky);
    handshake.repetitions = handshake.repetitions.wrapping_add(1);
    let gives_up = !is_there || (is_overdue && !is_patient && tables.may_redispatch());
    let mut is_moved = false;
    if gives_up && handshake.data_len == 0 {
        // Those that have refused may be listening by now.
        clear(&mut handshake.refused);
        handshake.silent_host = tasks::host_of(tables, vni, &handshake.task);
        is_moved = tasks::find_next(tables, scratch, Avoid::SilentHost, Avoid::LastTask);
    }
    if is_moved {
        offer(tables, scratch);
    } else if is_there {
        let handshake = &mut scratch.handshake;
        scratch.target.set(&handshake.task);
        handshake.data_len = handshake.data_len.max(scratch.packet.tcp_data_len());
    } else if scratch.handshake.data_len == 0 && hold::try_hold(tables, scratch) {
        tables.update_handshake(scratch);
        return Syn::Late;
    } else {
        return Syn::NoTask;
    }
    match tables.update_handshake(scratch) {
        true => Syn::Again,
        false => Syn::Late,
    }
}

/// Decides about the parsed frame from a task, for the connection with `scratch.key`. `is_current` says that
/// the sender is the task of that connection's entry. If there is an entry, it is in `scratch.entry`.
#[inline(always)]
pub fn observe<T: Handshakes>(tables: &T, scratch: &mut Scratch, is_current: bool) -> Answer {
    let (table, packet) = (tables.conntrack(), &scratch.packet);
    let is_refusal = packet.is_reset() || scratch.is_icmp_refusal();
    if scratch.flow.is_tcp() && (is_refusal || packet.is_syn_ack()) {
        let answer = tables.settle(scratch, is_current);
        if answer == Answer::Deliver {
            table.store(scratch);
            // Until the entry is written, the handshake keeps SYNs from changing it.
            let is_only_syn = scratch.handshake.repetitions == 0 && scratch.handshake.is_held == 0;
            if is_only_syn || !scratch.entry.state.is_alive() {
                tables.remove_handshake(scratch);
            }
        }
        if answer != Answer::Unrelated {
            return answer;
        }
    }
    if !is_current {
        return Answer::Unrelated;
    }
    if scratch.packet.is_syn_ack() {
        scratch.entry.state = scratch.entry.state.accepted();
    } else if is_refusal && !scratch.flow.is_tcp() && tables.may_redispatch() {
        scratch.entry.state = scratch.entry.state.refused();
        table.store(scratch);
    }
    scratch.update(table, Direction::Reply);
    Answer::Deliver
}

/// The part of [`observe`] for what may answer a SYN. With [`Answer::Deliver`], the caller must store `scratch.entry`.
#[inline(always)]
pub fn settle<T: Handshakes>(tables: &T, scratch: &mut Scratch, is_current: bool) -> Answer {
    let has_handshake = tables.find_handshake(scratch) && answers_syn(scratch);
    if scratch.packet.is_denial() {
        if has_handshake {
            count_denial(tables, scratch);
        }
        return Answer::Denial;
    }
    let (is_accepted, attempt) = (scratch.packet.is_syn_ack(), target_sender(scratch));
    let is_balanced =
        has_handshake || (is_current && !ip_eq(&scratch.flow.src, &scratch.key.flow.dst));
    if is_accepted && is_balanced && !is_of_service(tables, scratch, has_handshake) {
        return Answer::Reset;
    } else if !has_handshake {
        return Answer::Unrelated;
    }
    let (handshake, state) = (&scratch.handshake, scratch.entry.state);
    if handshake.winner != UNDECIDED || (state.is_alive() && !state.is_syn_sent()) {
        let has_won = handshake.winner == attempt;
        return match (is_current, is_accepted) {
            // A refusal of an earlier SYN has no sequence number. It must not end the connection.
            (true, false) if scratch.packet.tcp_sequence() == 0 => Answer::Deliver,
            (true, _) if has_won || handshake.winner == UNDECIDED => Answer::Unrelated,
            (_, true) if !has_won => Answer::Reset,
            _ => Answer::Late,
        };
    }
    let event = outcomes::record(tables, scratch, is_accepted);
    copy_mac(&mut scratch.entry.vip_mac, &scratch.handshake.macs[0]);
    scratch.entry.peer.set(&scratch.target);
    if !is_accepted && let Some(answer) = go_on(tables, scratch) {
        return answer;
    }
    scratch.handshake.winner = attempt;
    if !tables.update_handshake(scratch) {
        // Another CPU has decided. If this task repeats its SYN-ACK, it gets its reset.
        return Answer::Late;
    }
    outcomes::count(tables, scratch, event);
    scratch.entry.state = match is_accepted {
        true => State::ACCEPTED,
        false => State::NEW,
    };
    scratch.entry.last_seen = tables.conntrack().now();
    Answer::Deliver
}

/// Whether `scratch.target` is a task of the connection's service. Another service may have got its address
/// while the SYN was under way.
#[inline(always)]
fn is_of_service<T: Handshakes>(tables: &T, scratch: &Scratch, has_handshake: bool) -> bool {
    let vni = scratch.flow.vni;
    let service = match has_handshake {
        true => scratch.handshake.service,
        false => tables
            .sender(&FdbKey::new(vni, scratch.entry.vip_mac))
            .map_or(0, |vip| vip.identity()),
    };
    tasks::is_task(tables, vni, &scratch.target, service, true)
}

/// Records that `scratch.target` has refused. Returns `None` if the client must get that refusal.
#[inline(always)]
fn go_on<T: Handshakes>(tables: &T, scratch: &mut Scratch) -> Option<Answer> {
    let (handshake, sender) = (&mut scratch.handshake, tag(&scratch.target.ip));
    if !remove(&mut handshake.silent, sender) {
        return Some(Answer::Late);
    }
    push(&mut handshake.refused, sender);
    let may_move = sender == tag(&handshake.task.ip)
        && handshake.refused[ATTEMPTS - 1] == 0
        && tables.may_redispatch();
    let mut answer = Answer::Late;
    if may_move && tasks::find_next(tables, scratch, Avoid::Client, Avoid::SilentTasks) {
        offer(tables, scratch);
        scratch.handshake.repetitions = scratch.handshake.repetitions.wrapping_sub(1);
        answer = Answer::Redispatch;
    } else if !scratch.handshake.has_silent_task() && !hold::try_hold(tables, scratch) {
        return None;
    }
    let is_undecided = tables.update_handshake(scratch);
    Some(if is_undecided { answer } else { Answer::Late })
}

/// Counts `scratch.handshake` as denied. It goes on, because other tasks may have other policies.
#[inline(always)]
pub fn count_denial<T: Handshakes>(tables: &T, scratch: &mut Scratch) {
    if scratch.handshake.winner == UNDECIDED {
        outcomes::count(tables, scratch, Event::Denied);
        scratch.handshake.is_denied = 1;
        tables.update_handshake(scratch);
    }
}

/// Chooses the next task for the parsed datagram, whose flow has [been refused](State::is_refused).
/// The flow's entry is in `scratch.entry`, and `mark` is as in a [`Handshake`].
///
/// Leaves the task in `scratch.target`: the same as before if there is no other. Returns the state from
/// which the flow begins there.
#[inline(always)]
pub fn move_flow<T: Handshakes>(tables: &T, scratch: &mut Scratch, mark: u32) -> State {
    tasks::begin_search(tables, scratch, mark);
    scratch.target.set(&scratch.entry.peer);
    scratch.handshake.cursor = scratch.entry.state.moves();
    tasks::replace_target(tables, scratch);
    State::moved(scratch.handshake.cursor)
}

/// Records in `scratch.handshake` that `scratch.target` gets the SYN.
#[inline(always)]
fn offer<T: Handshakes>(tables: &T, scratch: &mut Scratch) {
    let (handshake, task) = (&mut scratch.handshake, tag(&scratch.target.ip));
    handshake.task.set(&scratch.target);
    remove(&mut handshake.silent, task);
    push(&mut handshake.silent, task);
    handshake.sent_ms = tables.now_ms();
    // The saved SYN has no data.
    handshake.data_len = match scratch.packet.is_syn() {
        true => scratch.packet.tcp_data_len(),
        false => 0,
    };
}

/// Whether the parsed frame is about the SYN of `scratch.handshake`.
#[inline(always)]
fn answers_syn(scratch: &Scratch) -> bool {
    let (handshake, packet) = (&scratch.handshake, &scratch.packet);
    let next = packet.tcp_acknowledgement();
    let acknowledged = next.wrapping_sub(handshake.sequence);
    packet.is_error()
        || acknowledged.wrapping_sub(u32::from(!packet.is_denial())) <= handshake.data_len
}

/// Makes the sender of the parsed reply the target. Returns what identifies its attempt.
#[inline(always)]
fn target_sender(scratch: &mut Scratch) -> u64 {
    let (target, sender) = (&mut scratch.target, &scratch.macs[1]);
    // A task's own connection keeps its port.
    let port = match mac_eq(sender, &scratch.handshake.macs[1]) {
        true => 0,
        false => half(&scratch.flow.ports, 2),
    };
    copy_ip(&mut target.ip, &scratch.flow.src);
    copy_mac(&mut target.mac, sender);
    put_half(&mut target.port, 0, port);
    u64::from(tag(&target.ip)) << 32 | u64::from(port)
}

// Without `black_box`, the compiler would call functions that move single bytes.

#[inline(always)]
fn clear<const N: usize>(tags: &mut [u32; N]) {
    tags.iter_mut()
        .for_each(|place| *place = core::hint::black_box(0));
}

/// Adds a tag at the front. Without an unused place, the last one is dropped.
#[inline(always)]
fn push<const N: usize>(tags: &mut [u32; N], mut tag: u32) {
    for place in tags {
        tag = core::mem::replace(place, core::hint::black_box(tag));
        if tag == 0 {
            break;
        }
    }
}

/// Returns whether the tag was there.
#[inline(always)]
fn remove<const N: usize>(tags: &mut [u32; N], tag: u32) -> bool {
    let place = tags.iter_mut().find(|place| **place == tag);
    place.map(|place| *place = 0).is_some()
}
