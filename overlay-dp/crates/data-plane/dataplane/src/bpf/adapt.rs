//! Adapts the BPF object to kernels that are built without AF_XDP or BTF, such as Raspberry Pi OS's.

use std::borrow::Cow;
use std::mem::offset_of;
use std::path::Path;

use anyhow::{Context as _, Result};
use aya::maps::MapType;
use aya::sys::is_map_supported;
use aya_obj::btf::BtfKind;
use object::elf::SectionHeader64;
use object::read::elf::ElfFile64;
use object::{LittleEndian, Object as _, ObjectSection as _, ObjectSymbol as _};
use overlay_common::layout::names;

/// The first kernel that knows [`CONTEXT_TAG`].
const ARGUMENT_TAGS: (u32, u32) = (6, 8);
/// Tells the verifier that an argument of a global function is the program's context. Without the tag,
/// it finds that out by comparing the argument's type with the kernel's own BTF.
const CONTEXT_TAG: &[u8] = b"arg:ctx\0";
const CONTEXT_TYPES: [&[u8]; 2] = [b"__sk_buff\0", b"xdp_md\0"];

type Elf<'a> = ElfFile64<'a, LittleEndian>;
type SectionHeader = SectionHeader64<LittleEndian>;

/// The object as the running kernel needs it.
pub fn for_this_kernel(object: &[u8]) -> Result<Cow<'_, [u8]>> {
    let mut object = Cow::Borrowed(object);
    if !is_map_supported(MapType::XskMap)? {
        replace_socket_map(object.to_mut()).context("the BPF object has no map of sockets")?;
    }
    if !has_btf() && has_argument_tags() {
        replace_btf(object.to_mut()).context("the BPF object has invalid BTF")?;
    }
    Ok(object)
}

/// Whether the kernel has no way to recognize the context in global functions.
pub fn lacks_needed_btf() -> bool {
    !has_btf() && !has_argument_tags()
}

fn has_btf() -> bool {
    Path::new("/sys/kernel/btf/vmlinux").exists()
}

fn has_argument_tags() -> bool {
    overlay_host::kernel::kernel_release().is_ok_and(|release| release >= ARGUMENT_TAGS)
}

/// Makes the map of AF_XDP sockets one of devices. It stays empty, so every redirect to it fails.
fn replace_socket_map(object: &mut [u8]) -> Option<()> {
    let elf = Elf::parse(&*object).ok()?;
    let (section, _) = elf.section_by_name("maps")?.file_range()?;
    let definition = (section + elf.symbol_by_name(names::XSKS)?.address()) as usize;
    *object.get_mut(definition..)?.first_chunk_mut()? = (MapType::DevMap as u32).to_le_bytes();
    Some(())
}

/// Appends BTF with tags to the file, and points the section's header there.
fn replace_btf(object: &mut Vec<u8>) -> Option<()> {
    let elf = Elf::parse(&object[..]).ok()?;
    let section = elf.section_by_name(".BTF")?;
    let btf = tag_contexts(section.data().ok()?)?;
    let header = elf.elf_header().e_shoff.get(LittleEndian) as usize
        + section.index().0 * size_of::<SectionHeader>();
    for (field, value) in [
        (offset_of!(SectionHeader, sh_offset), object.len()),
        (offset_of!(SectionHeader, sh_size), btf.len()),
    ] {
        *object.get_mut(header + field..)?.first_chunk_mut()? = (value as u64).to_le_bytes();
    }
    object.extend(btf);
    Some(())
}

/// Tags the context in all global functions, and makes it a `void *`: the kernel would check any other
/// type against its own BTF. The format is in the kernel's Documentation/bpf/btf.rst.
fn tag_contexts(btf: &[u8]) -> Option<Vec<u8>> {
    const GLOBAL_FUNCTION: u32 = (BtfKind::Func as u32) << 24 | 1;
    let words = Vec::from_iter(btf.as_chunks().0.iter().copied().map(u32::from_le_bytes));
    let (&[magic, header_len, _, types_len, strings_at, strings_len], rest) =
        words.split_first_chunk()?;
    let strings = btf
        .get((header_len + strings_at) as usize..)?
        .get(..strings_len as usize)?;
    let types = split_types(rest.get(..types_len as usize / 4)?)?;
    let by_id = |id: u32| types.get((id as usize).checked_sub(1)?).copied();
    let is_context = |pointer: &[u32]| {
        let name = by_id(pointer[2])
            .and_then(|target| strings.get(target[0] as usize..))
            .unwrap_or_default();
        pointer[1] >> 24 == BtfKind::Ptr as u32
            && CONTEXT_TYPES.iter().any(|known| name.starts_with(known))
    };
    let (mut all, mut tags) = (Vec::new(), Vec::new());
    for (id, record) in (1..).zip(&types) {
        match **record {
            [name, info, _] if is_context(record) => all.extend([name, info, 0]),
            _ => all.extend(*record),
        }
        if let [_, GLOBAL_FUNCTION, prototype] = **record {
            for (index, argument) in (0..).zip(by_id(prototype)?[3..].chunks(2)) {
                if by_id(argument[1]).is_some_and(is_context) {
                    tags.extend([strings_len, (BtfKind::DeclTag as u32) << 24, id, index]);
                }
            }
        }
    }
    all.extend(tags);
    let types_len = 4 * all.len() as u32;
    let header = [
        magic,
        header_len,
        0,
        types_len,
        types_len,
        strings_len + CONTEXT_TAG.len() as u32,
    ];
    let bytes = Vec::from_iter(header.into_iter().chain(all).flat_map(u32::to_le_bytes));
    Some([&bytes, strings, CONTEXT_TAG].concat())
}

/// Each type has a name, its kind with a count, a size or another type, and what its kind adds.
fn split_types(mut words: &[u32]) -> Option<Vec<&[u32]>> {
    let mut all = Vec::new();
    while let [_, info, ..] = *words {
        let count = info as usize & 0xffff;
        let added = match BtfKind::try_from(info >> 24 & 0x1f).ok()? {
            BtfKind::Int | BtfKind::Var | BtfKind::DeclTag => 1,
            BtfKind::Array => 3,
            BtfKind::Enum | BtfKind::FuncProto => 2 * count,
            BtfKind::Struct | BtfKind::Union | BtfKind::DataSec | BtfKind::Enum64 => 3 * count,
            _ => 0,
        };
        all.push(words.split_off(..3 + added)?);
    }
    Some(all)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_adapted_object_has_tags_and_no_map_of_sockets() {
        let mut bytes = crate::bpf::object::OBJECT.to_vec();
        replace_socket_map(&mut bytes).unwrap();
        replace_btf(&mut bytes).unwrap();
        let parsed = aya_obj::Object::parse(&bytes).unwrap();
        assert_eq!(parsed.maps[names::XSKS].map_type(), MapType::DevMap as u32);
        assert!(
            parsed
                .btf
                .unwrap()
                .id_by_type_name_kind("arg:ctx", BtfKind::DeclTag)
                .is_ok()
        );
    }
}
