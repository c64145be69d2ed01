//! Tells the programs about the vxlan device that clears GSO types: see `overlay-ebpf/src/stages/unwrap.rs`.

use anyhow::Result;
use aya::maps::{DevMap, DevMapHash, MapData};
use nix::net::if_::if_nametoindex;
use overlay_common::layout::names;
use overlay_common::unwrap::{DEVICE, LINK_V4, LINK_V6};
use overlay_core::datapath::{Hook, HookKind};
use overlay_host::Unwrapper;

use super::{Bpf, Site};

impl Bpf {
    /// Whether the programs need such a device, because they can't clear the type themselves.
    pub fn needs_unwrapper(&self) -> bool {
        self.object.keeps_tunnel_gso()
    }

    /// Tells the programs which interface is the other end of a router's port, until that is deleted.
    ///
    /// # Errors
    /// Fails if there is no such interface.
    pub fn set_router(&mut self, port: u32, interface: &str) -> Result<()> {
        let mut map: DevMapHash<MapData> = self.object.map(names::ROUTERS)?.try_into()?;
        Ok(map.insert(port, if_nametoindex(interface)?, None, 0)?)
    }

    /// Attaches the program to the device, and makes the others use it until one of its interfaces is deleted.
    ///
    /// # Errors
    /// Fails if the kernel refuses.
    pub fn set_unwrapper(&mut self, unwrapper: &Unwrapper) -> Result<Hook> {
        self.unpin_links(Site::Unwrapper, |_| false)?;
        let why = "GSO packets that the host forwards";
        let hook = self.attach(
            Site::Unwrapper,
            HookKind::Tcx,
            Unwrapper::DEVICE,
            unwrapper.device,
            why,
        )?;
        let mut map: DevMap<MapData> = self.object.map(names::UNWRAPPER)?.try_into()?;
        map.set(LINK_V4, unwrapper.link, None, 0)?;
        if unwrapper.has_ipv6 {
            map.set(LINK_V6, unwrapper.link, None, 0)?;
        }
        map.set(DEVICE, unwrapper.device, None, 0)?;
        Ok(hook)
    }

    /// Makes the programs do without the device.
    ///
    /// # Errors
    /// Fails if the kernel refuses.
    pub fn unset_unwrapper(&mut self) -> Result<()> {
        let mut map: DevMap<MapData> = self.object.map(names::UNWRAPPER)?.try_into()?;
        Ok(map.set(DEVICE, 0, None, 0)?)
    }
}
