//! The program that redirects a container's queries for Docker's resolver to the agent.

use std::fs;
use std::os::fd::{AsFd, AsRawFd};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result};
use aya::maps::{Array, Map, MapData, SockMap};
use aya::programs::SkLookup;
use aya::programs::links::FdLink;
use aya::{Ebpf, EbpfLoader};
use overlay_common::resolver::{DEADLINE, IMPATIENT_UDP, PROGRAM, SOCKETS, TCP, UDP, WATCHED};
use overlay_core::datapath::LAYOUT_VERSION;
use rustix::time::{ClockId, clock_gettime};

use super::Bpf;

/// The subdirectory with the pins, by the cookie of the network namespace. Later releases go on with
/// the programs there, so one that an earlier agent can't use needs another name.
const RESOLVERS: &str = "resolvers";
/// The link's pin. It is the last to be created.
const LINK: &str = "link";

/// Built by `cargo xtask build-ebpf`.
static OBJECT: &[u8] =
    aya::include_bytes_aligned!("../../../../../../overlay-ebpf/overlay-resolver.o");

/// The program for one container: loaded, but not attached yet.
pub struct ResolverProgram(Ebpf);

/// The program's pins for one network namespace. They outlive the agent, so that the next one needn't
/// load a program for each container. Without open sockets, the program does nothing.
pub struct ResolverHook(PathBuf);

/// The time until which the programs pass queries to the agent.
pub struct ResolverDeadline(Array<MapData, u64>);

impl ResolverDeadline {
    /// Returns `None` if no program of this release has been loaded yet.
    ///
    /// # Errors
    /// Fails if the pin can't be read.
    pub fn open(pin_dir: &Path) -> Result<Option<ResolverDeadline>> {
        let pin = all_hooks(pin_dir).join(DEADLINE);
        if !pin.try_exists()? {
            return Ok(None);
        }
        Ok(Some(ResolverDeadline(
            Map::Array(MapData::from_pin(pin)?).try_into()?,
        )))
    }

    /// Sets the time that is left from now on. `None` removes the deadline.
    ///
    /// # Errors
    /// Fails if the kernel refuses.
    pub fn set(&mut self, left: Option<Duration>) -> Result<()> {
        let now = Duration::try_from(clock_gettime(ClockId::Monotonic))?;
        let deadline = left.map_or(0, |left| (now + left).as_nanos());
        Ok(self.0.set(0, &u64::try_from(deadline)?, 0)?)
    }
}

impl ResolverProgram {
    /// Loads the program. Blocks the thread.
    ///
    /// # Errors
    /// Fails if the kernel refuses the program.
    pub fn load(pin_dir: &Path) -> Result<ResolverProgram> {
        fs::create_dir_all(all_hooks(pin_dir))?;
        let mut ebpf = EbpfLoader::new()
            .default_map_pin_directory(all_hooks(pin_dir))
            .load(OBJECT)?;
        let program = ebpf.program_mut(PROGRAM).context("it has no program")?;
        let program: &mut SkLookup = program.try_into()?;
        program.load()?;
        Ok(ResolverProgram(ebpf))
    }

    /// Attaches the program to a network namespace, and pins it at `hook`.
    ///
    /// # Errors
    /// Fails if the kernel refuses.
    pub fn attach(self, netns: impl AsFd, hook: &ResolverHook) -> Result<()> {
        let (ResolverProgram(mut ebpf), ResolverHook(dir)) = (self, hook);
        hook.detach()?;
        fs::create_dir_all(dir)?;
        let sockets = ebpf.map(SOCKETS).context("the object has no map")?;
        sockets.pin(dir.join(SOCKETS))?;
        let program = ebpf.program_mut(PROGRAM).context("it has no program")?;
        let program: &mut SkLookup = program.try_into()?;
        let link = program.attach(netns)?;
        FdLink::from(program.take_link(link)?).pin(dir.join(LINK))?;
        Ok(())
    }
}

impl ResolverHook {
    /// The hook of the network namespace with this cookie.
    pub fn of(pin_dir: &Path, cookie: u64) -> ResolverHook {
        ResolverHook(all_hooks(pin_dir).join(cookie.to_string()))
    }

    /// The cookies of the namespaces that have pins.
    pub fn cookies(pin_dir: &Path) -> Vec<u64> {
        let entries = all_hooks(pin_dir).read_dir().into_iter().flatten();
        let cookie = |entry: fs::DirEntry| entry.file_name().to_str()?.parse().ok();
        entries.flatten().filter_map(cookie).collect()
    }

    /// Whether a program is attached.
    pub fn is_attached(&self) -> bool {
        self.0.join(LINK).exists()
    }

    /// Passes the queries to these sockets, until they are closed or the [`ResolverDeadline`] passes. They must
    /// have been created in the namespace. With `is_impatient`, a short stall of the agent is enough for Docker's resolver
    /// to get the UDP queries.
    ///
    /// # Errors
    /// Fails if no program is attached, or if the kernel refuses.
    pub fn set_sockets(
        &self,
        udp: &impl AsRawFd,
        tcp: &impl AsRawFd,
        is_impatient: bool,
    ) -> Result<()> {
        let (mut sockets, first, len) = self.sockets()?;
        let (mut used, mut other) = (first + UDP, IMPATIENT_UDP);
        if is_impatient && len > IMPATIENT_UDP {
            (used, other) = (other, used);
        }
        sockets.set(used, udp, 0)?;
        // This fails if the entry is empty.
        let _ = sockets.clear_index(&other);
        Ok(sockets.set(first + TCP, tcp, 0)?)
    }

    /// Leaves new queries to Docker's resolver. The sockets keep those that they have received.
    ///
    /// # Errors
    /// Fails if no program is attached.
    pub fn unset_sockets(&self) -> Result<()> {
        let (mut sockets, _, len) = self.sockets()?;
        for index in 0..len {
            let _ = sockets.clear_index(&index);
        }
        Ok(())
    }

    /// Removes the program, if there is one.
    ///
    /// # Errors
    /// Fails if a pin can't be removed.
    pub fn detach(&self) -> Result<()> {
        Bpf::unpin_all(&self.0)
    }

    /// The map, the index of our first socket there (see [`WATCHED`]), and the map's size.
    fn sockets(&self) -> Result<(SockMap<MapData>, u32, u32)> {
        let map = MapData::from_pin(self.0.join(SOCKETS))?;
        let len = map.info()?.max_entries();
        let first = if len > WATCHED { WATCHED } else { 0 };
        Ok((Map::SockMap(map).try_into()?, first, len))
    }
}

fn all_hooks(pin_dir: &Path) -> PathBuf {
    pin_dir.join(LAYOUT_VERSION).join(RESOLVERS)
}
