//! Requests to `bpf(2)` that aya doesn't offer.

use std::io;
use std::os::fd::{AsFd as _, AsRawFd as _, BorrowedFd};
use std::ptr::{null, null_mut};

use aya::maps::{MapInfo, MapType};

const BPF_MAP_UPDATE_ELEM: u32 = 2;
const BPF_MAP_DELETE_ELEM: u32 = 3;
const BPF_MAP_GET_NEXT_KEY: u32 = 4;
const BPF_PROG_TEST_RUN: u32 = 10;
const BPF_OBJ_GET_INFO_BY_FD: u32 = 15;
const BPF_MAP_LOOKUP_AND_DELETE_ELEM: u32 = 21;
const BPF_F_TEST_SKB_CHECKSUM_COMPLETE: u32 = 1 << 2;

/// The member `test` of `union bpf_attr`.
#[derive(Default)]
#[repr(C)]
struct TestRun {
    prog_fd: i32,
    retval: u32,
    data_size_in: u32,
    data_size_out: u32,
    data_in: u64,
    unused: [u64; 5],
    flags: u32,
    cpu: u32,
}

/// The member of `union bpf_attr` for a map's elements.
#[repr(C)]
struct ElementRequest {
    map_fd: i32,
    padding: u32,
    key: u64,
    value: u64,
    flags: u64,
}

/// The member `info` of `union bpf_attr`.
#[repr(C)]
struct InfoRequest {
    bpf_fd: i32,
    info_len: u32,
    info: u64,
}

/// The beginning of `struct bpf_prog_info`.
#[repr(C)]
struct ProgramInfo {
    unused: [u32; 37],
    nr_line_info: u32,
    line_info: u64,
    jited_line_info: u64,
    nr_jited_line_info: u32,
    line_info_rec_size: u32,
}

/// `struct bpf_line_info`.
#[derive(Clone, Default)]
#[repr(C)]
struct LineInfo {
    unused: [u32; 3],
    line_col: u32,
}

/// Runs a tcx program on a frame with `CHECKSUM_COMPLETE`. Fails with `EBADMSG` if `skb->csum` is
/// wrong afterwards, and with `EINVAL` if the kernel is too old to check that.
pub fn run_with_complete_sum(program: BorrowedFd<'_>, frame: &[u8]) -> io::Result<()> {
    let mut request = TestRun {
        prog_fd: program.as_raw_fd(),
        data_size_in: frame.len() as u32,
        data_in: frame.as_ptr() as u64,
        flags: BPF_F_TEST_SKB_CHECKSUM_COMPLETE,
        ..TestRun::default()
    };
    // SAFETY: the only pointer is that of `frame`, with its length. The kernel only reads it.
    unsafe { bpf(BPF_PROG_TEST_RUN, &mut request) }
}

/// Zeroes an array, or empties a queue, a hash map or a trie.
pub fn clear_map(map: &MapInfo) -> anyhow::Result<()> {
    let fd = map.fd()?;
    let cpus = aya::util::nr_cpus().map_err(|(_, error)| error)?.get() as usize;
    let mut key = vec![0_u8; map.key_size() as usize];
    let mut value = vec![0_u8; map.value_size().next_multiple_of(8) as usize * cpus];
    let call = |command, key: *const u8, value: *mut u8| {
        let mut request = ElementRequest {
            map_fd: fd.as_fd().as_raw_fd(),
            padding: 0,
            key: key as u64,
            value: value as u64,
            flags: 0,
        };
        // SAFETY: each pointer is null, or has room for this map's key or for the values of all CPUs.
        match unsafe { bpf(command, &mut request) } {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
            result => result.map(|()| true),
        }
    };
    match map.map_type()? {
        MapType::Array | MapType::PerCpuArray => {
            for index in 0..map.max_entries() {
                let index = index.to_ne_bytes();
                call(BPF_MAP_UPDATE_ELEM, index.as_ptr(), value.as_mut_ptr())?;
            }
        }
        MapType::Queue => {
            while call(BPF_MAP_LOOKUP_AND_DELETE_ELEM, null(), value.as_mut_ptr())? {}
        }
        _ => {
            while call(BPF_MAP_GET_NEXT_KEY, null(), key.as_mut_ptr())? {
                call(BPF_MAP_DELETE_ELEM, key.as_ptr(), null_mut())?;
            }
        }
    }
    Ok(())
}

/// Returns `line_col` of each line record that the kernel has kept of a loaded program.
pub fn line_numbers(program: BorrowedFd<'_>) -> io::Result<Vec<u32>> {
    let read = |records: &mut [LineInfo]| {
        let mut info = ProgramInfo {
            unused: [0; _],
            nr_line_info: records.len() as u32,
            line_info: records.as_mut_ptr() as u64,
            jited_line_info: 0,
            nr_jited_line_info: 0,
            line_info_rec_size: size_of::<LineInfo>() as u32,
        };
        let mut request = InfoRequest {
            bpf_fd: program.as_raw_fd(),
            info_len: size_of_val(&info) as u32,
            info: &raw mut info as u64,
        };
        // SAFETY: the pointers are those of `info` and `records`, with their sizes. Both consist of integers.
        unsafe { bpf(BPF_OBJ_GET_INFO_BY_FD, &mut request) }?;
        io::Result::Ok(info.nr_line_info as usize)
    };
    let mut records = vec![LineInfo::default(); read(&mut [])?];
    read(&mut records)?;
    Ok(records.iter().map(|record| record.line_col).collect())
}

/// # Safety
/// `request` must have the layout that `command` expects, and its pointers must be valid.
unsafe fn bpf<T>(command: u32, request: &mut T) -> io::Result<()> {
    // SAFETY: the size is that of `request`, and the caller answers for its contents.
    match unsafe { libc::syscall(libc::SYS_bpf, command, &raw mut *request, size_of::<T>()) } {
        0 => Ok(()),
        _ => Err(io::Error::last_os_error()),
    }
}
