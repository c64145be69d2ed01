//! The hooks of the ports, which follow those of the interfaces that lead to other hosts.

use std::collections::BTreeSet;

use anyhow::Result;
use overlay_core::datapath::{Hook, HookKind};
use overlay_host::name_of;

use super::plan::Choice;
use super::{Datapath, Port};
use crate::bpf::Site;

impl Datapath {
    /// Whether the ports of containers use XDP.
    pub fn ports_use_xdp(&self) -> bool {
        self.port_choice.kind == HookKind::Xdp
    }

    /// Whether XDP programs redirect frames to the ports. That includes all cases in which the ports use XDP.
    pub fn uplink_uses_xdp(&self) -> bool {
        self.plan.uplink.kind == HookKind::Xdp
    }

    /// Chooses the hook of new ports, given the interfaces that routes to VTEPs use. Returns true if
    /// the existing ports need [`Datapath::reattach_ports`].
    pub fn choose_port_hook(&mut self, interfaces: &BTreeSet<u32>) -> bool {
        let others = interfaces.iter().filter(|ifindex| **ifindex != self.uplink);
        let secondary = others.copied().find_map(name_of);
        let choice = Choice::for_ports(self.mode, &self.plan.uplink, secondary.as_deref());
        if choice.kind != self.port_choice.kind {
            tracing::info!(why = %choice.why, "the ports now use {}", choice.kind);
        }
        std::mem::replace(&mut self.port_choice, choice) != self.port_choice
    }

    /// Gives all ports the chosen hook, without a gap. `port_at` finds one by its ifindex. Errors are logged.
    pub fn reattach_ports<'a>(&mut self, port_at: impl Fn(u32) -> Option<Port<'a>>) {
        for index in 0..self.hooks.len() {
            let Some(port) = port_at(self.hooks[index].ifindex) else {
                continue;
            };
            match self.hook_port(&port) {
                Ok(hook) => self.hooks[index] = hook,
                Err(error) => {
                    tracing::error!(container = %port.endpoint.name, "can't change its hook: {error:#}");
                }
            }
        }
    }

    /// Attaches the chosen hook to a port, or tcx if that port can't have XDP.
    pub(super) fn hook_port(&mut self, port: &Port<'_>) -> Result<Hook> {
        let (name, Choice { kind, why }) = (port.name, &self.port_choice);
        let mut attach =
            |kind, why: &str| self.bpf.attach(Site::Port, kind, name, port.ifindex, why);
        match kind {
            HookKind::Tcx => attach(HookKind::Tcx, why),
            HookKind::Xdp if port.endpoint.router => {
                attach(HookKind::Tcx, "XDP sees no packet marks")
            }
            HookKind::Xdp => attach(HookKind::Xdp, why)
                .or_else(|refusal| attach(HookKind::Tcx, &refusal.to_string())),
        }
    }
}
