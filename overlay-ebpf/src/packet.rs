//! The only code that accesses packet data. Every access is checked against the packet's bounds.
//! Packet pointers are derived again for each one, so that none is used after the packet has
//! changed.

use core::arch::asm;
use core::hint::black_box;
use core::mem::MaybeUninit;

use aya_ebpf::bindings::{
    __sk_buff, BPF_F_INGRESS, BPF_F_RECOMPUTE_CSUM, TC_ACT_REDIRECT, TC_ACT_SHOT, TC_ACT_UNSPEC,
    xdp_action, xdp_md,
};
use aya_ebpf::helpers::{
    bpf_ktime_get_coarse_ns, bpf_redirect, bpf_redirect_peer, bpf_skb_change_tail,
    bpf_skb_change_type, bpf_skb_load_bytes, bpf_skb_store_bytes, bpf_xdp_adjust_tail,
    bpf_xdp_get_buff_len, bpf_xdp_store_bytes,
};
use overlay_common::TICK_SHIFT;
use overlay_common::bulk::{self, Segment};
use overlay_common::conntrack::Scratch;
use overlay_common::counters::DropReason;
use overlay_common::ingress::Entrance;
use overlay_common::layout::{MARK_ADMITTED, MARK_FROM_HOST};
use overlay_common::policy::Direction;
use overlay_common::redispatch::Mark;
use overlay_common::verdict::{Frame, Tables};
use overlay_common::wire::{ETH_LEN, ETH_P_IP, ETH_P_IPV6, PROTO_TCP, VLAN_ID_MASK, be16};

use crate::internal_error::internal_error;
use crate::maps::{BULK_SLOTS, OVL_BULK};
use crate::nat::Rewrite;
use crate::stages::capture::Mirror;
use crate::stages::decapsulate::Decap;
use crate::stages::encapsulate::Encap;
use crate::stages::encrypt::Crypt;
use crate::stages::{balance, policy};
use crate::time_wait::Refusal;
use crate::underlay::Underlaid;
use crate::{conntrack, ingress};

/// A frame in a hook, which can also be changed and sent. Errors are [`DropReason::Helper`], or
/// [`DropReason::Internal`] for a direct write beyond the frame's end.
pub trait Packet: Frame {
    /// Whether the hook is XDP, and not tc.
    const IS_XDP: bool;
    /// What the hook returns to give the frame to the host's network stack.
    const PASS: i32;
    /// What the hook returns to drop the frame.
    const DROP: i32;

    /// The program's context, for helpers that take that of either hook.
    fn context(&self) -> *mut core::ffi::c_void;

    /// The interface that the frame came in on.
    fn ifindex(&self) -> u32;

    /// Copies `N` bytes at `offset`, which must be even, to `room`. Returns `None` if the frame
    /// ends before.
    fn fill<'r, const N: usize>(
        &self,
        offset: usize,
        room: &'r mut Buffer<N>,
    ) -> Option<&'r mut [u8; N]>;

    /// Overwrites `N` bytes at `offset`.
    fn store<const N: usize>(&mut self, offset: usize, bytes: &[u8; N]) -> Result<(), DropReason>;

    /// The same at an offset that needn't be a constant.
    #[inline(always)]
    fn store_at<const N: usize>(
        &mut self,
        offset: usize,
        bytes: &[u8; N],
    ) -> Result<(), DropReason> {
        self.store(offset, bytes)
    }

    /// Like [`Packet::store`], but also updates the sum of all bytes after the Ethernet header that some
    /// NICs report (`CHECKSUM_COMPLETE`).
    #[inline(always)]
    fn store_summed<const N: usize>(
        &mut self,
        offset: usize,
        bytes: &[u8; N],
    ) -> Result<(), DropReason> {
        self.store(offset, bytes)
    }

    /// Shortens the frame to `len` bytes, or pads it with zeros.
    fn resize(&mut self, len: u32) -> Result<(), DropReason>;

    /// The packet mark. Frames in XDP have none.
    #[inline(always)]
    fn mark(&self) -> u32 {
        0
    }

    /// Sets the packet mark, if the frame can have one.
    #[inline(always)]
    fn set_mark(&mut self, _mark: u32) {}

    /// Sends the frame out of an interface.
    fn redirect(&self, ifindex: u32) -> Result<i32, DropReason>;

    /// Gives the frame to the container behind a port, in the fastest way that the hook has.
    fn deliver(&self, port: u32) -> Result<i32, DropReason>;
}

/// Everything that the stages do with a frame. Both [`Xdp`] and [`Skb`] provide it.
pub trait Hook: Encap + Decap + Rewrite + Mirror + Crypt + Underlaid + Refusal {}
impl<P: Encap + Decap + Rewrite + Mirror + Crypt + Underlaid + Refusal> Hook for P {}

/// Room for bytes of a packet on the stack, aligned so that words can be read from it.
///
/// Without this, the compiler keeps each byte of a header in a register of its own. As there are
/// only ten registers, most of these bytes would take up eight bytes each of the stack, which has
/// only 512.
#[repr(C, align(8))]
pub struct Buffer<const N: usize>(MaybeUninit<[u8; N]>);

impl<const N: usize> Buffer<N> {
    #[inline(always)]
    pub fn new() -> Self {
        Buffer(MaybeUninit::uninit())
    }

    #[inline(always)]
    fn as_mut_ptr(&mut self) -> *mut u8 {
        self.0.as_mut_ptr().cast()
    }

    /// Copies `N` bytes in.
    ///
    /// # Safety
    /// `from` must point to `N` readable bytes of a packet.
    #[inline(always)]
    unsafe fn copy_from(&mut self, from: *const u8) {
        let to = self.as_mut_ptr();
        let mut i = 0;
        // SAFETY: in all of these, the read ends at N or before, and both sides have N bytes. The
        // buffer is aligned to eight bytes, and `i` is a multiple of the size that is written.
        // Frames start at even addresses, and all offsets in them are even, so pairs are aligned
        // there, too.
        unsafe {
            while i + 8 <= N {
                to.add(i).cast::<u64>().write(read_8(from.add(i)));
                i += 8;
            }
            if i + 4 <= N {
                to.add(i).cast::<u32>().write(read_4(from.add(i)));
                i += 4;
            }
            if i + 2 <= N {
                to.add(i)
                    .cast::<u16>()
                    .write(from.add(i).cast::<u16>().read());
                i += 2;
            }
            if i < N {
                to.add(i).write(from.add(i).read());
            }
        }
    }

    /// The bytes, as memory whose contents the compiler doesn't know.
    ///
    /// # Safety
    /// All of them must have been written.
    #[inline(always)]
    unsafe fn filled(&mut self) -> &mut [u8; N] {
        black_box(self.as_mut_ptr());
        // SAFETY: as the caller promises.
        unsafe { self.0.assume_init_mut() }
    }
}

// These read words of a packet at any alignment. The kernel allows that on CPUs that support it
// (x86, arm64), while the compiler would read single bytes.

/// Reads eight bytes.
///
/// # Safety
/// `from` must point to eight readable bytes of a packet.
#[inline(always)]
unsafe fn read_8(from: *const u8) -> u64 {
    let word;
    // SAFETY: one instruction, which reads what the caller promises.
    unsafe {
        asm!("{word} = *(u64 *)({from} + 0)", from = in(reg) from, word = lateout(reg) word, options(readonly, nostack));
    }
    word
}

/// Reads four bytes.
///
/// # Safety
/// `from` must point to four readable bytes of a packet.
#[inline(always)]
unsafe fn read_4(from: *const u8) -> u32 {
    let word: u64;
    // SAFETY: one instruction, which reads what the caller promises.
    unsafe {
        asm!("{word} = *(u32 *)({from} + 0)", from = in(reg) from, word = lateout(reg) word, options(readonly, nostack));
    }
    word as u32
}

/// Fills `to`, whose length must be a small even constant, with the bytes at `offset` of a packet's
/// linear part. Returns false if that ends before. Headers start within the first 256 bytes.
///
/// # Safety
/// `data` and `end` must be the fields of the program's context.
#[inline(always)]
unsafe fn copy_linear(data: u32, end: u32, offset: usize, to: &mut [u8]) -> bool {
    let mut from = data as usize as *const u8;
    // The verifier must see a bound of the offset, and a check of the very pointer that is read.
    // SAFETY: two instructions, which only change these registers.
    unsafe {
        asm!(
            "{offset} &= 255",
            "{from} += {offset}",
            from = inout(reg) from,
            offset = inout(reg) offset => _,
            options(pure, nomem, nostack),
        );
    }
    if from as usize + to.len() > end as usize {
        return false;
    }
    let (words, rest) = to.as_chunks_mut::<4>();
    // SAFETY: the bytes lie before `end`, as just seen. All offsets in frames are even.
    unsafe {
        for word in words {
            *word = read_4(from).to_ne_bytes();
            from = from.add(4);
        }
        if let Some(half) = rest.first_chunk_mut() {
            *half = from.cast::<u16>().read().to_ne_bytes();
        }
    }
    true
}

/// Reads the word at `$field` of a program's context. The compiler might compute the address once
/// for several reads, but the kernel only accepts the context's own pointer with a constant offset.
macro_rules! context_word {
    ($context:expr, $type:ty, $field:ident) => {{
        let word: u64;
        // SAFETY: one instruction, which reads a field of the program's own context.
        unsafe {
            asm!(
                "{word} = *(u32 *)({context} + {offset})",
                context = in(reg) $context,
                offset = const core::mem::offset_of!($type, $field),
                word = lateout(reg) word,
                options(pure, readonly, nostack),
            );
        }
        word as u32
    }};
}

/// Implements the methods of [`Frame`] that are global functions in the programs.
macro_rules! conntrack_hooks {
    () => {
        #[inline(always)]
        fn parse<T: Tables>(&self, _: &T, scratch: &mut Scratch, at: usize, vni: u32) {
            conntrack::parse_flow(self, scratch, at as u32, vni);
        }

        #[inline(always)]
        fn filter_egress<T: Tables>(&self, _: &T, vni: u32, port: u32) -> Result<(), DropReason> {
            policy::filter_from(self, vni, port).result()
        }

        #[inline(always)]
        fn audit(&self, scratch: &mut Scratch, at: usize, direction: Direction) {
            policy::audit_flow(self, scratch, at as u32, direction == Direction::Egress);
        }

        #[inline(always)]
        fn note_redirected(&self, vni: u32) -> Result<(), DropReason> {
            balance::note_redirected(self, vni).result()
        }

        #[inline(always)]
        fn entrance<T: Tables>(&self, _: &T, vni: u32, port: u32) -> Option<Entrance> {
            ingress::entrance(self, vni, port)
        }
    };
}

/// A frame in native XDP.
pub struct Xdp {
    pub(crate) ctx: *mut xdp_md,
    /// The frame's length, including the pages after the first one.
    pub(crate) len: u32,
}

impl Xdp {
    /// The frame of a program's own context.
    #[inline(always)]
    pub fn new(ctx: *mut xdp_md) -> Xdp {
        // SAFETY: `ctx` is the program's own context.
        let len = unsafe { bpf_xdp_get_buff_len(ctx) } as u32;
        Xdp { ctx, len }
    }

    /// A pointer to `N` bytes at `offset`. It is valid until the packet's size changes.
    #[inline(always)]
    fn at<const N: usize>(&self, offset: usize) -> Option<*mut [u8; N]> {
        // SAFETY: `ctx` is the program's own context. The kernel turns these two reads into
        // pointers.
        let (data, end) = unsafe { ((*self.ctx).data as usize, (*self.ctx).data_end as usize) };
        if data + offset + N > end {
            return None;
        }
        Some((data + offset) as *mut [u8; N])
    }
}

impl Frame for Xdp {
    #[inline(always)]
    fn read<const N: usize, R>(
        &self,
        offset: usize,
        take: impl FnOnce(&[u8; N]) -> R,
    ) -> Option<R> {
        self.fill(offset, &mut Buffer::new())
            .map(|bytes| take(bytes))
    }

    #[inline(always)]
    fn total_len(&self) -> u32 {
        self.len
    }

    #[inline(always)]
    fn gso_size(&self) -> u32 {
        0
    }

    #[inline(always)]
    fn read_into(&self, offset: usize, to: &mut [u8]) -> bool {
        // SAFETY: `ctx` is the program's own context. The kernel turns these two reads into
        // pointers.
        unsafe { copy_linear((*self.ctx).data, (*self.ctx).data_end, offset, to) }
    }

    conntrack_hooks!();
}

impl Packet for Xdp {
    const IS_XDP: bool = true;
    const PASS: i32 = xdp_action::XDP_PASS as i32;
    const DROP: i32 = xdp_action::XDP_DROP as i32;

    #[inline(always)]
    fn context(&self) -> *mut core::ffi::c_void {
        self.ctx.cast()
    }

    #[inline(always)]
    fn ifindex(&self) -> u32 {
        context_word!(self.ctx, xdp_md, ingress_ifindex)
    }

    #[inline(always)]
    fn fill<'r, const N: usize>(
        &self,
        offset: usize,
        room: &'r mut Buffer<N>,
    ) -> Option<&'r mut [u8; N]> {
        let from = self.at::<N>(offset)?;
        // SAFETY: `at` has seen that N bytes lie between data and data_end, and nothing has
        // changed the packet since.
        unsafe { room.copy_from(from.cast()) };
        // SAFETY: just written.
        Some(unsafe { room.filled() })
    }

    #[inline(always)]
    fn store<const N: usize>(&mut self, offset: usize, bytes: &[u8; N]) -> Result<(), DropReason> {
        let to = self.at::<N>(offset).ok_or_else(|| internal_error!())?;
        let to = to.cast::<u8>();
        // In pairs and in order. As a single value, all bytes would be in registers at once (see
        // `Buffer`).
        let mut i = 0;
        while i + 1 < N {
            let pair = u16::from_ne_bytes([bytes[i], bytes[i + 1]]);
            // SAFETY: `at` has seen N bytes, and i + 2 <= N; XDP owns the packet and may write it.
            unsafe { to.add(i).cast::<u16>().write(pair) };
            i += 2;
        }
        if i < N {
            // SAFETY: as above, with i < N.
            unsafe { to.add(i).write(bytes[i]) };
        }
        Ok(())
    }

    #[inline(always)]
    fn store_at<const N: usize>(
        &mut self,
        offset: usize,
        bytes: &[u8; N],
    ) -> Result<(), DropReason> {
        let from = bytes.as_ptr().cast_mut().cast();
        // SAFETY: the source is N bytes, which the helper only reads; it checks offset and length.
        match unsafe { bpf_xdp_store_bytes(self.ctx, offset as u32, from, N as u32) } {
            0 => Ok(()),
            _ => Err(DropReason::Helper),
        }
    }

    #[inline(always)]
    fn resize(&mut self, len: u32) -> Result<(), DropReason> {
        let delta = len as i32 - self.len as i32;
        // SAFETY: `ctx` is the program's own context; no packet pointer is held.
        if unsafe { bpf_xdp_adjust_tail(self.ctx, delta) } != 0 {
            return Err(DropReason::Helper);
        }
        self.len = len;
        Ok(())
    }

    #[inline(always)]
    fn redirect(&self, ifindex: u32) -> Result<i32, DropReason> {
        // SAFETY: the helper takes numbers only, and any number.
        match unsafe { bpf_redirect(ifindex, 0) } as u32 {
            xdp_action::XDP_REDIRECT => Ok(xdp_action::XDP_REDIRECT as i32),
            _ => Err(DropReason::Helper),
        }
    }

    #[inline(always)]
    fn deliver(&self, port: u32) -> Result<i32, DropReason> {
        self.redirect(port)
    }
}

/// A frame in a tcx hook.
pub struct Skb {
    pub(crate) ctx: *mut __sk_buff,
}

impl Skb {
    /// The frame of a program's own context.
    #[inline(always)]
    pub fn new(ctx: *mut __sk_buff) -> Skb {
        Skb { ctx }
    }

    /// Whether this TCP segment for a port belongs to a bulk transfer: see [`bulk`].
    #[inline(always)]
    fn is_bulk(&self, port: u32) -> bool {
        let Some(bulk) = OVL_BULK.get_ptr_mut(port % BULK_SLOTS) else {
            return false;
        };
        let segment = if self.gso_size() != 0 {
            Segment::Joined
        } else if self.total_len() >= bulk::FULL_SEGMENT {
            Segment::Full
        } else {
            Segment::Short
        };
        // SAFETY: the helper takes nothing. The slot is aligned, lives as long as the map, and is
        // this CPU's: softirqs, in which this runs, do not interrupt one another.
        unsafe { (*bulk).takes_long_way(bpf_ktime_get_coarse_ns() >> TICK_SHIFT, segment) }
    }

    /// Makes the frame arrive on an interface, as if it had been received there.
    #[inline(always)]
    pub fn enter(&self, ifindex: u32) -> Result<i32, DropReason> {
        // SAFETY: the helper takes numbers only, and any number.
        redirected(unsafe { bpf_redirect(ifindex, BPF_F_INGRESS.into()) })
    }

    /// Gives the frame to the container behind a port, ahead of those in the port's queue.
    #[inline(always)]
    pub fn deliver_at_once(&self, port: u32) -> Result<i32, DropReason> {
        // On a port, the packet type says that the frame is for another host.
        const PACKET_HOST: u32 = 0;
        // SAFETY: `ctx` is the program's own context, here and below.
        let is_host = unsafe { (*self.ctx).pkt_type } == PACKET_HOST;
        if !is_host && unsafe { bpf_skb_change_type(self.ctx, PACKET_HOST) } != 0 {
            return Err(DropReason::Helper);
        }
        // SAFETY: the helper takes numbers only, and any number.
        redirected(unsafe { bpf_redirect_peer(port, 0) })
    }

    /// Overwrites the frame's first bytes.
    #[inline(always)]
    pub fn store_words<const N: usize>(&mut self, words: &[u64; N]) -> Result<(), DropReason> {
        self.overwrite(0, words, 0)
    }

    /// Writes the numbers in `from` over the bytes at `offset`.
    #[inline(always)]
    fn overwrite<T, const N: usize>(
        &mut self,
        offset: usize,
        from: &[T; N],
        flags: u64,
    ) -> Result<(), DropReason> {
        let len = size_of_val(from) as u32;
        // For direct writes, the kernel would unclone every frame before the program runs.
        // SAFETY: the source is `len` readable bytes; the helper checks offset and length.
        match unsafe {
            bpf_skb_store_bytes(self.ctx, offset as u32, from.as_ptr().cast(), len, flags)
        } {
            0 => Ok(()),
            _ => Err(DropReason::Helper),
        }
    }

    /// The EtherType that the kernel believes the frame to have.
    #[inline(always)]
    pub fn protocol(&self) -> u16 {
        // SAFETY: `ctx` is the program's own context.
        u16::from_be(unsafe { (*self.ctx).protocol } as u16)
    }
}

impl Frame for Skb {
    #[inline(always)]
    fn read<const N: usize, R>(
        &self,
        offset: usize,
        take: impl FnOnce(&[u8; N]) -> R,
    ) -> Option<R> {
        self.fill(offset, &mut Buffer::new())
            .map(|bytes| take(bytes))
    }

    #[inline(always)]
    fn total_len(&self) -> u32 {
        // SAFETY: `ctx` is the program's own context.
        unsafe { (*self.ctx).len }
    }

    #[inline(always)]
    fn gso_size(&self) -> u32 {
        // SAFETY: `ctx` is the program's own context.
        unsafe { (*self.ctx).gso_size }
    }

    #[inline(always)]
    fn has_vlan_aside(&self) -> bool {
        context_word!(self.ctx, __sk_buff, vlan_present) != 0
    }

    #[inline(always)]
    fn is_of_vlan(&self) -> bool {
        self.has_vlan_aside()
            && context_word!(self.ctx, __sk_buff, vlan_tci) as u16 & VLAN_ID_MASK != 0
    }

    #[inline(always)]
    fn may_have_sum_aside(&self) -> bool {
        true
    }

    #[inline(always)]
    fn is_admitted(&self) -> bool {
        matches!(self.mark(), MARK_ADMITTED | MARK_FROM_HOST) || Mark::parse(self.mark()).is_some()
    }

    #[inline(always)]
    fn is_from_host(&self) -> bool {
        self.mark() == MARK_FROM_HOST || Mark::is_from_host(self.mark())
    }

    #[inline(always)]
    fn read_into(&self, offset: usize, to: &mut [u8]) -> bool {
        // SAFETY: `ctx` is the program's own context. The kernel turns these two reads into
        // pointers.
        if unsafe { copy_linear((*self.ctx).data, (*self.ctx).data_end, offset, to) } {
            return true;
        }
        let (len, to) = (to.len() as u32, to.as_mut_ptr().cast());
        // SAFETY: the destination is `len` writable bytes; the helper checks offset and length.
        unsafe { bpf_skb_load_bytes(self.ctx.cast(), offset as u32, to, len) == 0 }
    }

    conntrack_hooks!();
}

impl Packet for Skb {
    const IS_XDP: bool = false;
    const PASS: i32 = TC_ACT_UNSPEC;
    const DROP: i32 = TC_ACT_SHOT;

    #[inline(always)]
    fn context(&self) -> *mut core::ffi::c_void {
        self.ctx.cast()
    }

    #[inline(always)]
    fn ifindex(&self) -> u32 {
        context_word!(self.ctx, __sk_buff, ifindex)
    }

    #[inline(always)]
    fn fill<'r, const N: usize>(
        &self,
        offset: usize,
        room: &'r mut Buffer<N>,
    ) -> Option<&'r mut [u8; N]> {
        // SAFETY: `ctx` is the program's own context. The kernel turns these two reads into
        // pointers.
        let (data, end) = unsafe { ((*self.ctx).data as usize, (*self.ctx).data_end as usize) };
        if data + offset + N <= end {
            // SAFETY: N bytes lie between data and data_end, as just seen.
            unsafe { room.copy_from((data + offset) as *const u8) };
        } else {
            // These bytes are after the linear part, so copy them. If they were pulled in, the
            // kernel would copy the whole head of each frame of which TCP keeps a clone.
            // SAFETY: the destination is N writable bytes.
            let result = unsafe {
                bpf_skb_load_bytes(
                    self.ctx.cast(),
                    offset as u32,
                    room.as_mut_ptr().cast(),
                    N as u32,
                )
            };
            if result != 0 {
                return None;
            }
        }
        // SAFETY: written on either way.
        Some(unsafe { room.filled() })
    }

    #[inline(always)]
    fn store<const N: usize>(&mut self, offset: usize, bytes: &[u8; N]) -> Result<(), DropReason> {
        self.overwrite(offset, bytes, 0)
    }

    #[inline(always)]
    fn store_summed<const N: usize>(
        &mut self,
        offset: usize,
        bytes: &[u8; N],
    ) -> Result<(), DropReason> {
        self.overwrite(offset, bytes, BPF_F_RECOMPUTE_CSUM.into())
    }

    #[inline(always)]
    fn resize(&mut self, len: u32) -> Result<(), DropReason> {
        // SAFETY: `ctx` is the program's own context; no packet pointer is held.
        match unsafe { bpf_skb_change_tail(self.ctx, len, 0) } {
            0 => Ok(()),
            _ => Err(DropReason::Helper),
        }
    }

    #[inline(always)]
    fn mark(&self) -> u32 {
        context_word!(self.ctx, __sk_buff, mark)
    }

    #[inline(always)]
    fn set_mark(&mut self, mark: u32) {
        // SAFETY: the context is valid while the program runs, and tcx programs may write this field.
        unsafe { (*self.ctx).mark = mark };
    }

    #[inline(always)]
    fn redirect(&self, ifindex: u32) -> Result<i32, DropReason> {
        // SAFETY: the helper takes numbers only, and any number.
        redirected(unsafe { bpf_redirect(ifindex, 0) })
    }

    #[inline(always)]
    fn deliver(&self, port: u32) -> Result<i32, DropReason> {
        // `redirect_peer` skips the port's own receive path. So the protocol must be right
        // already, but after decapsulation it may still be the outer one.
        let Some(h) = self.load::<12>(ETH_LEN - 2) else {
            return self.redirect(port);
        };
        let ethertype = be16(h[0], h[1]);
        let protocol = match ethertype {
            ETH_P_IP => h[2 + 9],
            ETH_P_IPV6 => h[2 + 6],
            _ => return self.redirect(port),
        };
        if ethertype != self.protocol() || (protocol == PROTO_TCP && self.is_bulk(port)) {
            return self.redirect(port);
        }
        self.deliver_at_once(port)
    }
}

#[inline(always)]
fn redirected(result: i64) -> Result<i32, DropReason> {
    if result == i64::from(TC_ACT_REDIRECT) {
        Ok(TC_ACT_REDIRECT)
    } else {
        Err(DropReason::Helper)
    }
}
