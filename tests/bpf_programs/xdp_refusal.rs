//! Drivers that refuse XDP, in an empty network namespace.

use std::process::Command;

use nix::net::if_::if_nametoindex;
use overlay_api::datapath::HookKind;
use overlay_dataplane::bpf::{Bpf, Site};
use overlay_host::netns::Netns;

use super::object::Pins;

#[test]
fn a_refused_attachment_has_the_kernels_reason() {
    let pins = Pins::create();
    let refuse = || {
        let veth = "link add jumbo mtu 65000 type veth peer name other mtu 65000";
        assert!(
            Command::new("ip")
                .args(veth.split(' '))
                .status()
                .unwrap()
                .success()
        );
        let mut bpf = Bpf::load(&pins.0, super::object::small_maps()).unwrap();
        for (interface, reason) in [
            ("lo", "does not support XDP"),
            ("jumbo", "MTU is too large"),
        ] {
            let ifindex = if_nametoindex(interface).unwrap();
            let attached = bpf.attach(Site::PuntFar, HookKind::Xdp, interface, ifindex, "");
            let error = attached.unwrap_err().to_string();
            assert!(error.contains(reason), "{error}");
        }
    };
    Netns::run_in_empty(refuse).unwrap();
}
