//! Gives a veth in the calling thread's namespace a queue for each CPU.
//!
//! With XDP or GRO, a veth's frames wait in a ring that one CPU at a time empties. If another CPU
//! fills that ring, nothing slows its senders down, and the ring stays full.

use std::fs;

use crate::{Error, Result, ethtool, with_temporary_mount};

/// Each queue takes memory, so further CPUs share these.
const MAX_QUEUES: u32 = 32;

/// Sets the receive queues. The peer must not have more transmit queues, so this comes first.
///
/// # Errors
/// Fails if the kernel refuses.
pub fn receive_per_cpu(ifname: &str) -> Result<()> {
    let changed = ethtool::change_channels(ifname, |channels| {
        channels.rx = channels.max_rx.min(MAX_QUEUES)
    });
    changed
        .map(drop)
        .map_err(|e| Error::kernel(format!("set the receive queues of {ifname}"), e))
}

/// Sets the transmit queues, and has each CPU use the one that XDP would choose for it.
///
/// # Errors
/// Fails if the kernel refuses.
pub fn send_per_cpu(ifname: &str) -> Result<()> {
    let refused = |e| Error::kernel(format!("set the transmit queues of {ifname}"), e);
    // A veth has room for as many queues as the machine has CPUs.
    let channels = ethtool::change_channels(ifname, |channels| {
        channels.tx = channels.max_tx.min(MAX_QUEUES)
    })
    .map_err(refused)?;
    if channels.tx == 1 {
        return Ok(());
    }
    with_temporary_mount("sysfs", |root| {
        (0..channels.tx).try_for_each(|queue| {
            fs::write(
                root.join(format!("class/net/{ifname}/queues/tx-{queue}/xps_cpus")),
                cpu_mask(queue, channels.max_tx),
            )
        })
    })?
    .map_err(refused)
}

/// The CPUs of a queue, in the kernel's notation: groups of 32 bits, the highest first.
fn cpu_mask(queue: u32, cpus: u32) -> String {
    const _: () = assert!(MAX_QUEUES == u32::BITS);
    vec![format!("{:08x}", 1_u32 << queue); (cpus - queue).div_ceil(MAX_QUEUES) as usize].join(",")
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_mask_has_no_cpus_beyond_the_last() {
        assert_eq!(super::cpu_mask(7, 40), "00000080,00000080");
        assert_eq!(super::cpu_mask(8, 40), "00000100");
    }
}
