//! Reads the copies of frames that the eBPF programs make.

use std::os::fd::OwnedFd;
use std::path::PathBuf;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread::{self, JoinHandle};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::{Context, Result, anyhow, bail};
use aya::maps::perf::{PerfEvent, PerfEventArrayBuffer};
use aya::maps::{Array, Map, MapData, MapError, PerfEventArray};
use overlay_api::Instance;
use overlay_common::capture::{Control, Header, Place};
use overlay_common::layout::names;
use overlay_core::datapath::maps_dir;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::fs::{FlockOperation, Mode, OFlags, flock, open};
use rustix::time::{ClockId, clock_gettime};

/// Size of each CPU's buffer, in pages: 2 MiB.
const PAGES: usize = 512;
/// How long the programs go on copying after this process has died.
const HOLD: Duration = Duration::from_secs(3);
/// How often that deadline is extended.
const RENEWAL: Duration = Duration::from_millis(200);

/// A copy of a frame.
#[derive(Clone, Debug)]
pub struct CapturedFrame {
    /// The program's data about it.
    pub header: Header,
    /// Its first bytes.
    pub bytes: Vec<u8>,
}

impl CapturedFrame {
    fn new(head: &[u8], tail: &[u8]) -> Option<CapturedFrame> {
        let all = [head, tail].concat();
        let (header, rest) = all.split_first_chunk::<{ Header::LEN }>()?;
        let header = Header::from_bytes(header);
        // The kernel pads the record to whole words.
        let bytes = rest.get(..usize::try_from(header.copied).ok()?)?.to_vec();
        Some(CapturedFrame { header, bytes })
    }

    /// Whether it was copied at this place.
    pub fn is(&self, place: Place) -> bool {
        self.header.place == place as u32
    }
}

/// The monotonic clock, in nanoseconds.
fn now_ns() -> u64 {
    let now = Duration::try_from(clock_gettime(ClockId::Monotonic));
    now.unwrap_or_default().as_nanos() as u64
}

/// The open tap.
pub struct Tap {
    maps: PathBuf,
    buffers: Vec<PerfEventArrayBuffer>,
    /// The kernel removes the buffers from the map when this descriptor of it is closed.
    _captured: PerfEventArray<MapData>,
    to_wall: Duration,
    _lock: OwnedFd,
}

impl Tap {
    /// Opens the buffers for copies, which one capture at a time can use.
    ///
    /// # Errors
    /// Returns an error if there is no data path here, or if another capture is running.
    pub fn open(instance: &Instance) -> Result<Tap> {
        overlay_host::caps::check_privileges()?;
        let maps = maps_dir(&instance.pin_dir());
        let captured = MapData::from_pin(maps.join(names::CAPTURED)).with_context(|| {
            format!(
                "there is no data path to capture from (instance '{}'): start one with \
                 'overlay-dp attach'",
                instance.name()
            )
        })?;
        let lock = lock(instance)?;
        let mut captured = PerfEventArray::try_from(Map::PerfEventArray(captured))?;
        let cpus = aya::util::online_cpus().map_err(|(what, error)| {
            anyhow::anyhow!("can't tell which CPUs there are ({what}): {error}")
        })?;
        let mut buffers = Vec::with_capacity(cpus.len());
        for cpu in cpus {
            let buffer = PerfEventArrayBuffer::open(cpu, PAGES)
                .context("the kernel gives no buffer to capture to")?;
            captured.set(cpu, &buffer)?;
            buffers.push(buffer);
        }
        let wall = SystemTime::now().duration_since(UNIX_EPOCH);
        Ok(Tap {
            maps,
            buffers,
            _captured: captured,
            to_wall: wall
                .unwrap_or_default()
                .saturating_sub(Duration::from_nanos(now_ns())),
            _lock: lock,
        })
    }

    /// Has the programs copy what `control` says, until the result is dropped.
    ///
    /// # Errors
    /// Returns an error if the kernel refuses.
    pub fn copy(&self, mut control: Control) -> Result<Copying> {
        let map = MapData::from_pin(self.maps.join(names::CAPTURE))?;
        let mut map = Array::try_from(Map::Array(map))?;
        let mut renew = move |map: &mut Array<MapData, Control>| {
            control.until_ns = now_ns().saturating_add(HOLD.as_nanos() as u64);
            map.set(0, &control, 0)
        };
        renew(&mut map)?;
        let (end, ended) = mpsc::channel();
        // In a thread of its own, because whoever reads the capture can hold up the one that writes it.
        let renewing = thread::Builder::new().spawn(move || {
            while ended.recv_timeout(RENEWAL) == Err(RecvTimeoutError::Timeout) {
                renew(&mut map)?;
            }
            // If this fails, copying ends at the deadline.
            let _ = map.set(0, &Control::default(), 0);
            Ok(())
        })?;
        Ok(Copying {
            end,
            renewing: Some(renewing),
        })
    }

    /// Offset from the monotonic clock to the wall clock.
    pub fn to_wall(&self) -> Duration {
        self.to_wall
    }

    /// Waits for copies, at most as long as `wait`. Returns them in order of time, and the number of lost ones.
    ///
    /// # Errors
    /// Returns an error if the buffers can't be polled.
    pub fn read(&mut self, wait: Duration) -> Result<(Vec<CapturedFrame>, u64)> {
        let timeout = Timespec::try_from(wait)?;
        let mut fds: Vec<PollFd<'_>> = self
            .buffers
            .iter()
            .map(|buffer| PollFd::new(buffer, PollFlags::IN))
            .collect();
        match poll(&mut fds, Some(&timeout)) {
            Ok(_) | Err(rustix::io::Errno::INTR) => {}
            Err(error) => bail!("can't wait for packets: {error}"),
        }
        let (mut copies, mut lost) = (Vec::new(), 0);
        for buffer in &mut self.buffers {
            buffer.for_each(|event| match event {
                PerfEvent::Sample { head, tail } => copies.extend(CapturedFrame::new(head, tail)),
                PerfEvent::Lost { count } => lost += count,
            });
        }
        copies.sort_by_key(|copy| copy.header.time_ns);
        Ok((copies, lost))
    }
}

/// The programs copy frames as long as this exists.
pub struct Copying {
    end: mpsc::Sender<()>,
    renewing: Option<JoinHandle<Result<(), MapError>>>,
}

impl Copying {
    /// Checks that the programs still copy.
    ///
    /// # Errors
    /// Returns an error if their deadline could not be renewed.
    pub fn check(&mut self) -> Result<()> {
        let Some(ended) = self.renewing.take_if(|thread| thread.is_finished()) else {
            return Ok(());
        };
        let ended = ended.join().map_err(|_| anyhow!("a thread panicked"))?;
        ended.context(
            "the capture has ended, because the kernel refused to extend it: start it again",
        )
    }
}

impl Drop for Copying {
    fn drop(&mut self) {
        let _ = self.end.send(());
        if let Some(renewing) = self.renewing.take() {
            let _ = renewing.join();
        }
    }
}

/// Keeps other captures out: the kernel has only one buffer per CPU for copies.
fn lock(instance: &Instance) -> Result<OwnedFd> {
    let dir = instance.run_dir();
    std::fs::create_dir_all(&dir).with_context(|| format!("can't make {}", dir.display()))?;
    let path = dir.join("capture.lock");
    let flags = OFlags::CREATE | OFlags::RDWR | OFlags::CLOEXEC;
    let file = open(&path, flags, Mode::from_raw_mode(0o600))
        .with_context(|| format!("can't open {}", path.display()))?;
    match flock(&file, FlockOperation::NonBlockingLockExclusive) {
        Ok(()) => Ok(file),
        Err(rustix::io::Errno::WOULDBLOCK) => {
            bail!("another 'overlay-dp capture' is running: stop it first")
        }
        Err(error) => Err(error).with_context(|| format!("can't lock {}", path.display())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failed_renewal_is_an_error() {
        let renewing = thread::spawn(|| Err(MapError::KeyNotFound));
        while !renewing.is_finished() {
            thread::yield_now();
        }
        let mut copying = Copying {
            end: mpsc::channel().0,
            renewing: Some(renewing),
        };
        let error = copying.check().unwrap_err();
        assert!(error.to_string().starts_with("the capture has ended"));
    }
}
