//! The program that redirects a container's queries for Docker's resolver to the agent.

use std::os::fd::{AsFd, AsRawFd};

use anyhow::{Context, Result};
use aya::maps::SockMap;
use aya::programs::SkLookup;
use aya::{Ebpf, EbpfLoader};
use overlay_common::resolver::{PROGRAM, SOCKETS, TCP, UDP};

/// Built by `cargo xtask build-ebpf`.
static OBJECT: &[u8] = aya::include_bytes_aligned!("../../../overlay-ebpf/overlay-resolver.o");

/// The program for one container: loaded, but not attached yet.
pub struct ResolverProgram(Ebpf);

/// The program attached to a container's network namespace. Dropping this detaches it, so it
/// doesn't outlive the agent.
pub struct ResolverHook {
    _ebpf: Ebpf,
}

impl ResolverProgram {
    /// Loads the program. This is slow, because Aya parses all of the kernel's BTF first.
    ///
    /// # Errors
    /// Fails if the kernel refuses the program.
    pub fn load() -> Result<ResolverProgram> {
        // `Ebpf::load` would parse it twice.
        let mut ebpf = EbpfLoader::new().load(OBJECT)?;
        let program = ebpf.program_mut(PROGRAM).context("it has no program")?;
        let program: &mut SkLookup = program.try_into()?;
        program.load()?;
        Ok(ResolverProgram(ebpf))
    }

    /// Attaches the program to a network namespace. From then on, these sockets receive the
    /// queries. They must have been created in that namespace.
    ///
    /// # Errors
    /// Fails if the kernel refuses.
    pub fn attach(
        self,
        netns: impl AsFd,
        udp: &impl AsRawFd,
        tcp: &impl AsRawFd,
    ) -> Result<ResolverHook> {
        let ResolverProgram(mut ebpf) = self;
        let sockets = ebpf.map_mut(SOCKETS).context("the object has no map")?;
        let mut sockets: SockMap<_> = sockets.try_into()?;
        sockets.set(UDP, udp, 0)?;
        sockets.set(TCP, tcp, 0)?;
        let program = ebpf.program_mut(PROGRAM).context("it has no program")?;
        let program: &mut SkLookup = program.try_into()?;
        program.attach(netns)?;
        Ok(ResolverHook { _ebpf: ebpf })
    }
}
