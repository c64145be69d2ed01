//! `build-ebpf`: compiles overlay-ebpf to object files in the same directory. They are part of the
//! repository, so that building the agent only takes Rust. Each contains a hash of its sources, and
//! the versions of its compiler and linker, which `readelf -p .toolchain` prints.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Instant;

use anyhow::{Context, Result, ensure};
use object::build::elf::{Builder, SectionData};
use object::{Object as _, ObjectSection as _, elf};

use crate::process::{cargo_home, root, run, step, timed};
use crate::sources::hash;

mod toolchain;

use toolchain::Toolchain;

const TARGET: &str = "bpfel-unknown-none";
const DIR: &str = "overlay-ebpf";
/// The names of the binaries. The object files' names end with `.o`.
const OBJECTS: [&str; 3] = ["overlay-ebpf", "overlay-resolver", "overlay-ip-only"];
/// The ELF section with the hash.
const SOURCES: &str = ".sources";
/// The ELF section with the versions of the compiler and the linker, as text.
const TOOLCHAIN: &str = ".toolchain";

/// Compiles the programs, unless the objects were built from the current sources.
///
/// # Errors
/// Returns an error if a tool is missing and can't be installed, or if the programs don't compile.
pub fn build() -> Result<()> {
    check().or_else(|_| write_objects())
}

/// Like [`build`], but also reports that the objects are up to date, and which tools have built them.
/// With `is_forced`, compiles everything again in any case.
///
/// # Errors
/// Same as [`build`].
pub fn build_verbosely(is_forced: bool) -> Result<()> {
    if is_forced {
        // Cargo doesn't notice that the linker has changed.
        let cache = build_dir().join(TARGET);
        if cache.exists() {
            fs::remove_dir_all(&cache)
                .with_context(|| format!("can't remove {}", cache.display()))?;
        }
    }
    if is_forced || check().is_err() {
        write_objects()?;
    } else {
        step(format!(
            "the objects in {DIR} are up to date; --force compiles them again"
        ));
    }
    let object = fs::read(path(OBJECTS[0]))?;
    step(format!("built with {}", recorded_versions(&object)));
    Ok(())
}

/// Runs clippy for the BPF target. Installs the source of `core` if it is missing.
///
/// # Errors
/// Returns an error if clippy warns, or if that can't be installed.
pub fn lint() -> Result<()> {
    let mut cargo = Toolchain::find()?.unstable_cargo()?;
    timed("clippy for BPF", || {
        run(for_bpf(cargo.arg("clippy")).args(["--", "-Dwarnings"]))
    })
}

/// Like [`lint`], but only prints a notice if this machine lacks the source of `core`.
///
/// # Errors
/// Same as [`lint`].
pub fn lint_if_installed() -> Result<()> {
    if Toolchain::find()?.can_build_core() {
        return lint();
    }
    step(format!(
        "SKIPPED clippy on {DIR}/src: no rust-src; 'cargo xtask build-ebpf --check' installs it"
    ));
    Ok(())
}

fn write_objects() -> Result<()> {
    for (name, object) in compile(&hash(&root().join(DIR))?)? {
        let path = path(name);
        let is_same = fs::read(&path).is_ok_and(|old| old == object);
        if is_same {
            step(format!("{DIR}/{name}.o is unchanged"));
            continue;
        }
        fs::write(&path, &object).with_context(|| format!("can't write {}", path.display()))?;
        step(format!(
            "wrote {DIR}/{name}.o: {} KiB",
            object.len().div_ceil(1024)
        ));
    }
    Ok(())
}

/// Compiles the programs, and compares the result with the repository's objects, byte for byte.
///
/// # Errors
/// Returns an error if one differs, and those of [`build`].
pub fn reproduce() -> Result<()> {
    check()?;
    for (name, object) in compile(&hash(&root().join(DIR))?)? {
        let committed = fs::read(path(name))?;
        ensure!(
            committed == object,
            "{DIR}/{name}.o differs from what its sources compile to. It was built with {}, and \
             this machine has {}. To replace it, run 'cargo xtask build-ebpf --force'",
            recorded_versions(&committed),
            recorded_versions(&object)
        );
    }
    Ok(())
}

/// Returns each object's name and contents.
fn compile(sources: &[u8; 32]) -> Result<Vec<(&'static str, Vec<u8>)>> {
    let toolchain = Toolchain::find()?;
    let linker = toolchain.linker()?;
    let versions = toolchain.versions();
    step(format!("building {DIR} with {versions}"));
    let started = Instant::now();
    run(toolchain
        .unstable_cargo()?
        .current_dir(root().join(DIR))
        .args(["fetch", "--target", TARGET]))?;
    run(for_bpf(toolchain.unstable_cargo()?.arg("build"))
        .env("CARGO_TARGET_BPFEL_UNKNOWN_NONE_LINKER", linker)
        .env("CARGO_ENCODED_RUSTFLAGS", flags(&toolchain)?.join("\x1f")))?;
    step(format!("done in {:.1} s", started.elapsed().as_secs_f32()));
    let read = |name| {
        let linked = fs::read(build_dir().join(TARGET).join("release").join(name))?;
        let object =
            finish(&linked, sources, &versions).context("the linked object makes no sense")?;
        Ok((name, object))
    };
    OBJECTS.into_iter().map(read).collect()
}

/// Checks that the objects were built from the current sources.
///
/// # Errors
/// Returns an error if one wasn't.
pub fn check() -> Result<()> {
    ensure!(
        are_of(&hash(&root().join(DIR))?)?,
        "the objects in {DIR} were made of other sources: run `cargo xtask build-ebpf`, and \
         commit them"
    );
    Ok(())
}

/// Adds the options with which a cargo subcommand compiles the programs.
fn for_bpf(cargo: &mut Command) -> &mut Command {
    cargo
        .current_dir(root().join(DIR))
        .args(["--release", "-Zbuild-std=core", "--target", TARGET])
        .arg("--target-dir")
        .arg(build_dir())
}

fn build_dir() -> PathBuf {
    root().join("target/ebpf")
}

fn recorded_versions(object: &[u8]) -> &str {
    let read = || {
        let file = object::File::parse(object).ok()?;
        str::from_utf8(file.section_by_name(TOOLCHAIN)?.data().ok()?).ok()
    };
    read().unwrap_or("unknown tools")
}

fn path(name: &str) -> PathBuf {
    root().join(DIR).join(name).with_extension("o")
}

/// The kernel needs the types of maps and functions (BTF), which are derived from debug
/// information. The paths of this machine are removed from it.
fn flags(toolchain: &Toolchain) -> Result<Vec<String>> {
    let flags = ["-Cdebuginfo=2", "-Ctarget-cpu=v3", "-Clink-arg=--btf"];
    let mut flags: Vec<String> = flags.map(str::to_owned).into();
    let mut hide = |path: &Path, name: &str| {
        flags.push(format!("--remap-path-prefix={}={name}", path.display()));
    };
    hide(root(), ".");
    hide(&toolchain.sysroot, "rust");
    // There is one directory for each registry.
    for registry in fs::read_dir(cargo_home()?.join("registry/src"))? {
        hide(&registry?.path(), "crates");
    }
    Ok(flags)
}

/// Removes the debug information, which was only needed for BTF, and adds the hash of the sources
/// and the tools' versions.
fn finish(linked: &[u8], sources: &[u8; 32], versions: &str) -> Result<Vec<u8>> {
    let mut builder = Builder::read(linked)?;
    for section in builder.sections.iter_mut() {
        let name = section.name.as_slice();
        section.delete = name.starts_with(b".debug_") || name.starts_with(b".rel.debug_");
    }
    builder.delete_orphans();
    // LLVM stores the names of sections together with those of symbols. Here they get their own
    // table.
    let names = (".shstrtab", elf::SHT_STRTAB, SectionData::SectionString);
    let sources = SectionData::Data(sources.as_slice().into());
    let versions = SectionData::Data(versions.as_bytes().into());
    for (name, kind, data) in [
        names,
        (SOURCES, elf::SHT_PROGBITS, sources),
        (TOOLCHAIN, elf::SHT_PROGBITS, versions),
    ] {
        let section = builder.sections.add();
        section.name = name.into();
        section.sh_type = kind;
        section.sh_addralign = 1;
        section.data = data;
    }
    builder.set_section_sizes();
    let mut object = Vec::new();
    builder.write(&mut object)?;
    Ok(object)
}

fn are_of(sources: &[u8; 32]) -> Result<bool> {
    for name in OBJECTS {
        let path = path(name);
        let bytes = fs::read(&path).with_context(|| format!("no {}", path.display()))?;
        let object = object::File::parse(bytes.as_slice())?;
        let section = object.section_by_name(SOURCES);
        let section = section.context("an object does not say what it was made of")?;
        if section.data()? != sources {
            return Ok(false);
        }
    }
    Ok(true)
}
