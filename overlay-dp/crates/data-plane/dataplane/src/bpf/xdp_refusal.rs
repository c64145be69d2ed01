//! Explains why the kernel has refused an XDP program.
//!
//! `BPF_LINK_CREATE` only returns an error number. Drivers give their reason, such as the MTU, the
//! number of queues or LRO, in netlink's extended ACK. So the request is repeated over netlink.

use std::io::ErrorKind;
use std::os::fd::{AsFd as _, AsRawFd as _};

use anyhow::{Result, bail};
use aya::programs::{ProgramError, Xdp};
use overlay_core::shell;
use rtnetlink::packet_core::{
    Emitable as _, ErrorMessage, NLM_F_ACK, NLM_F_REQUEST, NetlinkMessage, NetlinkPayload,
};
use rtnetlink::packet_route::RouteNetlinkMessage;
use rtnetlink::packet_route::link::{LinkAttribute, LinkMessage, LinkXdp, XdpFlags};
use rtnetlink::sys::Socket;

/// Returns the reason why attaching `program` has failed with `error`, or where to look for it.
pub(super) fn explain(
    error: &ProgramError,
    program: &Xdp,
    interface: &str,
    ifindex: u32,
) -> String {
    if let ProgramError::SyscallError(error) = error
        && matches!(
            error.io_error.kind(),
            ErrorKind::AlreadyExists | ErrorKind::ResourceBusy
        )
    {
        let interface = shell::quote(interface);
        return format!("another XDP program may be there: see 'ip link show {interface}'");
    }
    let reason = request_reason(program, ifindex).unwrap_or_else(|error| {
        tracing::warn!(interface, "can't find out why XDP was refused: {error:#}");
        None
    });
    match reason {
        Some(reason) => format!("the kernel says: {reason}"),
        None => "its driver may have logged the reason: see 'dmesg'".to_owned(),
    }
}

fn request_reason(program: &Xdp, ifindex: u32) -> Result<Option<String>> {
    let fd = program.fd()?.as_fd().as_raw_fd();
    let socket = Socket::new(nix::libc::NETLINK_ROUTE)?;
    socket.set_ext_ack(true)?;
    socket.set_cap_ack(true)?;
    let attach = vec![
        LinkXdp::Fd(fd),
        LinkXdp::Flags(XdpFlags::DrvMode | XdpFlags::UpdateIfNoExist),
    ];
    let ack = set_xdp(&socket, ifindex, attach)?;
    if !ack.is_ack() {
        return Ok(ack.extended_ack_message().map(str::to_owned));
    }
    // The obstacle has just gone. Without a pinned link, no agent would ever detach the program.
    let detach = vec![
        LinkXdp::Fd(-1),
        LinkXdp::Flags(XdpFlags::DrvMode | XdpFlags::Replace),
        LinkXdp::ExpectedFd(fd),
    ];
    let ack = set_xdp(&socket, ifindex, detach)?;
    if !ack.is_ack() {
        bail!(
            "a second attempt has attached the program: remove it with 'ip link set NAME xdp off' ({ack})"
        );
    }
    Ok(None)
}

fn set_xdp(socket: &Socket, ifindex: u32, attributes: Vec<LinkXdp>) -> Result<ErrorMessage> {
    let mut link = LinkMessage::default();
    link.header.index = ifindex;
    link.attributes.push(LinkAttribute::Xdp(attributes));
    let mut request = NetlinkMessage::from(RouteNetlinkMessage::SetLink(link));
    request.header.flags = NLM_F_REQUEST | NLM_F_ACK;
    let mut bytes = Vec::new();
    request.emit(&mut bytes)?;
    socket.send(&bytes, 0)?;
    let (response, _) = socket.recv_from_full()?;
    match NetlinkMessage::<RouteNetlinkMessage>::deserialize(&response)?.payload {
        NetlinkPayload::Error(ack) => Ok(ack),
        _ => bail!("the kernel's response is not an ACK"),
    }
}
