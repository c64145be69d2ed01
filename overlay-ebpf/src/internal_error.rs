//! Records at which source line an internal error arose.

use aya_ebpf::helpers::bpf_map_update_elem;
use aya_ebpf::macros::map;
use aya_ebpf::maps::Array;
use overlay_common::counters::DropReason;
use overlay_common::source_line::SourceLine;

/// Not pinned with the layout's maps, because the lines are those of this object.
#[map]
static OVL_LAST_ERROR: Array<SourceLine> = Array::with_max_entries(1, 0);

/// Records the current line, and evaluates to [`DropReason::Internal`].
macro_rules! internal_error {
    () => {
        $crate::internal_error::record(
            &const { overlay_common::source_line::SourceLine::new(file!(), line!()) },
        )
    };
}
pub(crate) use internal_error;

/// The key and the value are constants, so this takes no stack and adds no branch for the verifier.
#[inline(always)]
pub fn record(line: &'static SourceLine) -> DropReason {
    static KEY: u32 = 0;
    // SAFETY: an `Array` is its map's definition, and the pointers lead to a key and a value of its sizes.
    unsafe {
        bpf_map_update_elem(
            (&raw const OVL_LAST_ERROR).cast_mut().cast(),
            (&raw const KEY).cast(),
            (&raw const *line).cast(),
            0,
        );
    }
    DropReason::Internal
}
