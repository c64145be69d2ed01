//! System calls for the tests: bpf(2) with a hand-written program. All unsafe code of the tests is
//! here.

use std::ffi::CStr;
use std::io;
use std::os::fd::{AsRawFd, BorrowedFd, FromRawFd, OwnedFd, RawFd};

const BPF_MAP_CREATE: libc::c_int = 0;
const BPF_MAP_UPDATE_ELEM: libc::c_int = 2;
const BPF_PROG_LOAD: libc::c_int = 5;
const BPF_LINK_CREATE: libc::c_int = 28;
const BPF_MAP_TYPE_XSKMAP: u32 = 17;
const BPF_PROG_TYPE_XDP: u32 = 6;
const BPF_XDP: u32 = 37;
const BPF_FUNC_REDIRECT_MAP: i32 = 51;
const BPF_PSEUDO_MAP_FD: u8 = 1;
const XDP_DROP: i32 = 1;
const LICENSE: &CStr = c"GPL";

/// How an XDP program is attached.
#[derive(Clone, Copy)]
pub enum XdpMode {
    Generic = 1 << 1,
    Native = 1 << 2,
}

#[repr(C)]
struct MapCreate {
    map_type: u32,
    key_size: u32,
    value_size: u32,
    max_entries: u32,
}

#[repr(C)]
struct MapUpdate {
    map_fd: u32,
    pad: u32,
    key: u64,
    value: u64,
    flags: u64,
}

#[repr(C)]
struct ProgLoad {
    prog_type: u32,
    insn_cnt: u32,
    insns: u64,
    license: u64,
}

#[repr(C)]
struct LinkCreate {
    prog_fd: u32,
    target_ifindex: u32,
    attach_type: u32,
    flags: u32,
}

/// # Safety
/// Addresses in `attr` must point to as much memory as the command expects.
unsafe fn bpf<T>(command: libc::c_int, attr: &T) -> RawFd {
    // SAFETY: `attr` is readable for its size, and the caller vouches for what it points to.
    let result = unsafe { libc::syscall(libc::SYS_bpf, command, &raw const *attr, size_of::<T>()) };
    assert!(
        result >= 0,
        "bpf({command}): {}",
        io::Error::last_os_error()
    );
    result as RawFd
}

/// # Safety
/// As for [`bpf`], and the command must be one which opens a descriptor.
unsafe fn bpf_open<T>(command: libc::c_int, attr: &T) -> OwnedFd {
    // SAFETY: the caller vouches for both.
    unsafe { OwnedFd::from_raw_fd(bpf(command, attr)) }
}

pub fn xskmap() -> OwnedFd {
    let attr = MapCreate {
        map_type: BPF_MAP_TYPE_XSKMAP,
        key_size: 4,
        value_size: 4,
        max_entries: 1,
    };
    // SAFETY: no addresses, and it opens a map.
    unsafe { bpf_open(BPF_MAP_CREATE, &attr) }
}

pub fn xskmap_set(map: BorrowedFd<'_>, socket: RawFd) {
    let (key, value) = (0u32, socket as u32);
    let attr = MapUpdate {
        map_fd: map.as_raw_fd() as u32,
        pad: 0,
        key: (&raw const key).expose_provenance() as u64,
        value: (&raw const value).expose_provenance() as u64,
        flags: 0,
    };
    // SAFETY: key and value are 4 bytes as the map's are, and outlive the call.
    unsafe { bpf(BPF_MAP_UPDATE_ELEM, &attr) };
}

/// `return bpf_redirect_map(map, 0, XDP_DROP)`, attached for as long as the link is open.
pub fn attach_redirect(map: BorrowedFd<'_>, ifindex: u32, mode: XdpMode) -> OwnedFd {
    let insn = |code: u8, dst: u8, src: u8, imm: i32| {
        let [a, b, c, d] = imm.to_ne_bytes();
        [code, dst | src << 4, 0, 0, a, b, c, d]
    };
    let program = [
        insn(0x18, 1, BPF_PSEUDO_MAP_FD, map.as_raw_fd()), // r1 = map, in two slots
        insn(0, 0, 0, 0),
        insn(0xb7, 2, 0, 0),                     // r2 = key 0
        insn(0xb7, 3, 0, XDP_DROP),              // r3 = action when there is no socket
        insn(0x85, 0, 0, BPF_FUNC_REDIRECT_MAP), // call
        insn(0x95, 0, 0, 0),                     // exit
    ];
    let load = ProgLoad {
        prog_type: BPF_PROG_TYPE_XDP,
        insn_cnt: program.len() as u32,
        insns: program.as_ptr().expose_provenance() as u64,
        license: LICENSE.as_ptr().expose_provenance() as u64,
    };
    // SAFETY: `insn_cnt` instructions of 8 bytes and a C string, which outlive the call; it opens a
    // program.
    let program = unsafe { bpf_open(BPF_PROG_LOAD, &load) };
    let link = LinkCreate {
        prog_fd: program.as_raw_fd() as u32,
        target_ifindex: ifindex,
        attach_type: BPF_XDP,
        flags: mode as u32,
    };
    // SAFETY: no addresses, and it opens a link.
    unsafe { bpf_open(BPF_LINK_CREATE, &link) }
}
