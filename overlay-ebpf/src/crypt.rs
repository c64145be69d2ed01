//! The way of ESP packets to the crypt workers. They mostly come one by one, so it has to be short.

use overlay_common::counters::DropReason;
use overlay_common::layout::{Config, CryptFar};
use overlay_common::punt::ETH_P_TO_OPEN;
use overlay_common::verdict::Frame as _;
use overlay_common::wire::{ETH_LEN, ETH_P_IP, IPV4_LEN, IPV6_LEN};

use crate::packet::{Packet, Skb, Xdp};

/// See [`names::CRYPT_FAR`](overlay_common::layout::names::CRYPT_FAR).
// SAFETY: nothing else has this name.
#[unsafe(no_mangle)]
static OVL_CRYPT_FAR: CryptFar = CryptFar::NONE;

/// Frames that can be given to a crypt worker, to be decrypted.
pub trait Open: Packet {
    /// Gives the frame, which has its marker, to the worker of its flow.
    fn have_opened(&mut self, config: &Config) -> Result<i32, DropReason>;
}

impl Open for Xdp {
    #[inline(always)]
    fn have_opened(&mut self, config: &Config) -> Result<i32, DropReason> {
        self.redirect(config.crypt_ifindex)
    }
}

impl Open for Skb {
    /// The frame arrives on the far end without being sent on the near one.
    #[inline(always)]
    fn have_opened(&mut self, _: &Config) -> Result<i32, DropReason> {
        // SAFETY: this constant is set before the program is loaded. The read is volatile, because
        // the compiler must not assume the value from above.
        let far = unsafe { (&raw const OVL_CRYPT_FAR).read_volatile() };
        // The sender has made the source port of the inner flow's hash.
        let port = match self.load(ETH_LEN - 2).map(u16::from_be_bytes) {
            Some(ETH_P_IP) => self.load(ETH_LEN + IPV4_LEN),
            _ => self.load(ETH_LEN + IPV6_LEN),
        };
        let port = u32::from(port.map_or(0, u16::from_be_bytes));
        self.store(ETH_LEN - 2, &ETH_P_TO_OPEN.to_be_bytes())?;
        self.set_queue(port.checked_rem(far.queues).unwrap_or(0));
        self.enter(far.ifindex)
    }
}
