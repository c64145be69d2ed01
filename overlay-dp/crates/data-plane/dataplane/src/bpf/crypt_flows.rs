//! The map in which crypt workers report their progress to the programs: see
//! [`overlay_common::fair_queue`]. It is mapped into memory, because a system call for each frame
//! would cost too much.
#![allow(unsafe_code)]

use std::mem::offset_of;
use std::os::fd::AsFd as _;
use std::path::Path;
use std::ptr::null_mut;
use std::sync::atomic::{AtomicU16, Ordering};

use anyhow::{Context, Result, ensure};
use aya::maps::MapData;
use overlay_common::fair_queue::{Entry, FLOWS, Ticket};
use overlay_common::layout::names;
use overlay_core::datapath::maps_dir;
use rustix::mm::{MapFlags, ProtFlags, mmap, munmap};

/// An entry as 16-bit words. The kernel aligns the elements of an array to eight bytes.
type Words = [AtomicU16; size_of::<Entry>().next_multiple_of(8) / 2];
type Table = [Words; FLOWS as usize];

const SERVED: usize = offset_of!(Entry, served) / 2;
const POSITION: usize = offset_of!(Entry, flow.position) / 2;

/// The mapped table of flows.
pub struct CryptFlows(*mut Table);

// SAFETY: the mapping belongs to no thread, and is only accessed as atomics.
unsafe impl Send for CryptFlows {}
// SAFETY: as above.
unsafe impl Sync for CryptFlows {}

impl CryptFlows {
    /// Opens the map that [`Bpf::load`](super::Bpf::load) has pinned below `pin_dir`. Clears all
    /// backlogs, because the frames that waited for an earlier agent are lost.
    ///
    /// # Errors
    /// Fails if there is no such map, or the kernel refuses.
    pub fn open(pin_dir: &Path) -> Result<CryptFlows> {
        let pin = maps_dir(pin_dir).join(names::CRYPT_FLOWS);
        let flows = CryptFlows::map(&pin);
        let flows = flows.with_context(|| format!("can't use the BPF map {}", pin.display()))?;
        for entry in flows.table() {
            entry[SERVED].store(entry[POSITION].load(Ordering::Relaxed), Ordering::Relaxed);
        }
        Ok(flows)
    }

    fn map(pin: &Path) -> Result<CryptFlows> {
        let map = MapData::from_pin(pin)?;
        let info = map.info()?;
        let layout = (info.max_entries(), info.value_size() as usize);
        ensure!(
            layout == (FLOWS, size_of::<Entry>()),
            "it has another layout"
        );
        let (len, access) = (size_of::<Table>(), ProtFlags::READ | ProtFlags::WRITE);
        // SAFETY: the kernel chooses the address, so no existing memory is affected.
        let table = unsafe {
            mmap(
                null_mut(),
                len,
                access,
                MapFlags::SHARED,
                map.fd().as_fd(),
                0,
            )
        };
        Ok(CryptFlows(table?.cast()))
    }

    /// Reports that a frame, and all earlier ones of its flow, have left the worker.
    pub fn served(&self, ticket: Ticket) {
        if let Some(entry) = self.table().get(usize::from(ticket.flow)) {
            entry[SERVED].store(ticket.position, Ordering::Release);
        }
    }

    /// The position of the last frame of a flow that was reported as served.
    pub fn position_served(&self, flow: u16) -> Option<u16> {
        let entry = self.table().get(usize::from(flow))?;
        Some(entry[SERVED].load(Ordering::Acquire))
    }

    fn table(&self) -> &Table {
        // SAFETY: the mapping is page-aligned, has the size of a table, and lasts until `self` is
        // dropped. Any bytes are valid atomics, which programs may change at any time.
        unsafe { &*self.0 }
    }
}

impl Drop for CryptFlows {
    fn drop(&mut self) {
        // SAFETY: this is the mapping that `map` has made, and no reference to it outlives `self`.
        let _ = unsafe { munmap(self.0.cast(), size_of::<Table>()) };
    }
}
