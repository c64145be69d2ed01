//! What the programs do only to satisfy the kernel's verifier, behind safe functions.
//!
//! - A call chain has 512 bytes of stack. So stages are separate BPF functions that run one after the other, and pass
//!   their verdict in a [`Slot`]. Larger state is in the per-CPU `Scratch`: see [`lent`].
//! - The verifier checks a function again for each caller and state. A [`global_function`] is checked once.
//! - Before Linux 6.8, the verifier can remove live branches: see [`Call`].

use core::arch::asm;
use core::hint::black_box;
use core::marker::PhantomData;
use core::mem::MaybeUninit;

use overlay_common::conntrack::Scratch;
use overlay_common::counters::DropReason;
use overlay_common::verdict::Verdict;
use overlay_common::wire::Mac;

use crate::maps::own_scratch;

/// What a global function returns for a frame that it leaves to its caller. No hook knows this action.
pub const UNTOUCHED: i32 = -2;

/// Declares functions of a frame that are *global* in the kernel's terms. The verifier checks each of them
/// only once, without knowing anything about the arguments. For callers, it assumes that the
/// function may return any number.
///
/// Results are numbers. There may be up to four arguments, numbers or pointers to structs. A name must be
/// unique in the whole object. Callers only need a shared reference, because the function gets the context.
macro_rules! global_function {
    ($(
        $(#[$doc:meta])*
        $vis:vis fn $name:ident<P: Hook>($packet:ident: &mut P $(, $arg:ident: $type:ty)* $(,)?) -> $result:ty $body:block
    )*) => {$(
        $(#[$doc])*
        #[inline(always)]
        $vis fn $name<P: $crate::packet::Packet>($packet: &P $(, $arg: $type)*) -> $result {
            use aya_ebpf::bindings::{__sk_buff, xdp_md};

            #[inline(always)]
            fn body<P: $crate::packet::Hook>($packet: &mut P $(, $arg: $type)*) -> $result $body

            // SAFETY: nothing else has these names. Only functions with an exported name are global.
            #[unsafe(export_name = concat!("ovl_xdp_", stringify!($name)))]
            #[inline(never)]
            extern "C" fn in_xdp(ctx: *mut xdp_md $(, $arg: $type)*) -> $result {
                body(&mut $crate::packet::Xdp::new(ctx) $(, $arg)*)
            }
            #[unsafe(export_name = concat!("ovl_skb_", stringify!($name)))]
            #[inline(never)]
            extern "C" fn in_tc(ctx: *mut __sk_buff $(, $arg: $type)*) -> $result {
                body(&mut $crate::packet::Skb::new(ctx) $(, $arg)*)
            }
            if P::IS_XDP {
                in_xdp($packet.context().cast() $(, $arg)*)
            } else {
                in_tc($packet.context().cast() $(, $arg)*)
            }
        }
    )*};
}
pub(crate) use global_function;

/// Implements methods that work on the [`Scratch`] as [global functions](global_function). The value after `else`
/// is for the verifier, which doesn't know that there always is one.
macro_rules! global_methods {
    ($(fn $name:ident($scratch:ident $(, $arg:ident: $type:ty)*) -> $result:ty $body:block else $otherwise:expr;)*) => {$(
        #[inline(always)]
        fn $name(&self, scratch: &mut Scratch $(, $arg: $type)*) -> $result {
            // SAFETY: nothing else has this name.
            #[unsafe(export_name = concat!("ovl_", stringify!($name)))]
            #[inline(never)]
            extern "C" fn $name(scratch: *mut Scratch $(, $arg: $type)*) -> $result {
                let Some($scratch) = $crate::verifier::lent(scratch) else { return $otherwise };
                $body
            }
            $name(scratch $(, $arg)*)
        }
    )*};
}
pub(crate) use global_methods;

/// Room for a verdict in the entry point's stack frame. A function can't return one, because the verifier
/// refuses to copy the bytes that its variant leaves unwritten.
pub struct Slot(MaybeUninit<Verdict<'static>>);

/// A slot that a decision has yet to write.
pub struct Vacant<'s>(&'s mut Slot);

/// The proof that the [`Vacant`] slot with the same lifetime has a verdict.
pub struct Written<'s>(PhantomData<fn(&'s ()) -> &'s ()>);

/// What a decision returns: it has written its verdict, or the frame must be dropped.
pub type Decided<'s> = Result<Written<'s>, DropReason>;

/// The current verdict about a frame, or why it must be dropped.
pub struct Decision<'s> {
    slot: &'s mut Slot,
    /// `Ok` only while the slot has a verdict.
    result: Result<(), DropReason>,
}

impl Slot {
    /// An empty slot.
    #[inline(always)]
    pub fn new() -> Slot {
        Slot(MaybeUninit::uninit())
    }

    /// Makes the first decision.
    #[inline(always)]
    pub fn decide(&mut self, decide: impl FnOnce(Vacant<'_>) -> Decided<'_>) -> Decision<'_> {
        let result = decide(Vacant(self)).map(drop);
        Decision { slot: self, result }
    }
}

impl<'s> Vacant<'s> {
    /// Stores the verdict.
    #[inline(always)]
    pub fn write(self, verdict: Verdict<'static>) -> Written<'s> {
        self.0.0.write(verdict);
        Written(PhantomData)
    }
}

impl Decision<'_> {
    /// The verdict, or why the frame must be dropped.
    #[inline(always)]
    pub fn verdict(&self) -> Result<&Verdict<'static>, DropReason> {
        // SAFETY: whatever has set `result` to `Ok` has written the slot.
        self.result
            .map(|()| unsafe { self.slot.0.assume_init_ref() })
    }

    /// Makes another decision. The slot is cleared first, or Linux 6.1's verifier would check that decision
    /// again for each earlier verdict.
    #[inline(always)]
    pub fn revise(&mut self, decide: impl FnOnce(Vacant<'_>) -> Decided<'_>) {
        let words = self.slot.0.as_mut_ptr().cast::<usize>();
        for index in 0..size_of::<Slot>() / size_of::<usize>() {
            // SAFETY: an aligned word of the slot. Volatile, so that the compiler doesn't clear single bytes.
            unsafe { words.add(index).write_volatile(0) };
        }
        self.result = decide(Vacant(self.slot)).map(drop);
    }

    /// Replaces the verdict.
    #[inline(always)]
    pub fn replace(&mut self, verdict: Verdict<'static>) {
        self.slot.0.write(verdict);
        self.result = Ok(());
    }

    /// Decides to drop the frame if `result` is an error.
    #[inline(always)]
    pub fn require(&mut self, result: Result<(), DropReason>) {
        self.result = self.result.and(result);
    }
}

/// An argument for functions whose branches depend on a verdict in their caller's stack frame. They must
/// be called by [`Call::with`], and start with [`Call::tell_apart`].
///
/// Before Linux 6.8, the verifier doesn't see that the branches depend on this data. It takes calls
/// for identical if nothing else differs, and removes all branches but those of the first call. But
/// if a jump depends on a constant argument, it distinguishes calls by everything that it knows.
/// That only holds for states that it has saved before the last call or return, hence the second jump.
/// A path that is pruned within the call never gets there, so the constant is the verdict's tag: then
/// even the states at the function's entry differ between variants.
#[derive(Clone, Copy)]
pub struct Call(u64);

impl Call {
    /// Runs `call`, which passes its argument to a function that acts on `verdict`.
    #[inline(always)]
    pub fn with<R>(verdict: &Verdict<'_>, call: impl FnOnce(Call) -> R) -> R {
        // SAFETY: `Verdict` is `repr(C, u64)`, so it begins with its tag. Volatile, so that the compiler
        // doesn't know the value.
        let tag = Call(unsafe { core::ptr::from_ref(verdict).cast::<u64>().read_volatile() });
        let result = call(tag);
        tag.tell_apart();
        result
    }

    /// A jump to the next instruction, so it makes no difference whether it is taken.
    #[inline(always)]
    pub fn tell_apart(self) {
        // SAFETY: one instruction, which changes nothing.
        unsafe { asm!("if {number} == 0 goto +0", number = in(reg) self.0, options(nostack)) };
    }
}

/// Whether a frame may pass. Global functions can't return a `Result`.
#[derive(Clone, Copy)]
#[repr(u32)]
pub enum Admission {
    Admitted,
    Full,
    OverQuota,
    Denied,
    OverRate,
    /// The kernel refused to change the frame.
    Failed,
}

impl Admission {
    /// Converts the result of tracking a frame.
    #[inline(always)]
    pub fn of(result: Result<(), DropReason>) -> Admission {
        match result {
            Ok(()) => Admission::Admitted,
            Err(DropReason::ConntrackQuota) => Admission::OverQuota,
            Err(DropReason::ConntrackFull) => Admission::Full,
            Err(DropReason::Policy) => Admission::Denied,
            Err(DropReason::RateLimit) => Admission::OverRate,
            Err(_) => Admission::Failed,
        }
    }

    /// The reverse.
    #[inline(always)]
    pub fn result(self) -> Result<(), DropReason> {
        match self {
            Admission::Admitted => Ok(()),
            Admission::Full => Err(DropReason::ConntrackFull),
            Admission::OverQuota => Err(DropReason::ConntrackQuota),
            Admission::Denied => Err(DropReason::Policy),
            Admission::OverRate => Err(DropReason::RateLimit),
            Admission::Failed => Err(DropReason::Helper),
        }
    }
}

/// The [`Scratch`] that the caller of a global function has passed to it.
///
/// Linux 6.1 doesn't accept such an argument as a map's key. So this looks the same memory up
/// again. The argument only tells the compiler that the call reads and writes it.
#[inline(always)]
pub fn lent<'s>(scratch: *mut Scratch) -> Option<&'s mut Scratch> {
    // Without an instruction, LLVM would give two source lines the same offset, which the kernel refuses.
    // SAFETY: a jump to the next instruction, which the verifier removes. It exposes the pointer.
    unsafe { asm!("goto +0 /* {} */", in(reg) scratch, options(nostack)) };
    own_scratch()
}

/// A MAC as a number, to be an argument of a global function.
#[inline(always)]
pub fn number([a, b, c, d, e, f]: Mac) -> u64 {
    u64::from_ne_bytes([a, b, c, d, e, f, 0, 0])
}

/// The MAC from such a number.
#[inline(always)]
pub fn mac_of(number: u64) -> Mac {
    let [a, b, c, d, e, f, _, _] = number.to_ne_bytes();
    [a, b, c, d, e, f]
}

/// Returns `len` if it is in `1..=max`, in a way that shows both bounds to the verifier. Linux 6.1 doesn't learn
/// the lower one from a comparison with 0.
#[inline(always)]
pub fn bounded_len(len: u32, max: usize) -> Option<u32> {
    let last = black_box(u64::from(len).wrapping_sub(1));
    if last >= max as u64 {
        return None;
    }
    Some((last + 1) as u32)
}
