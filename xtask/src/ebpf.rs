//! `build-ebpf`: compiles overlay-ebpf to object files in the same directory. They are part of the
//! repository, so that building the agent only takes Rust. Each contains a hash of its sources.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Instant;

use anyhow::{Context, Result, ensure};
use object::build::elf::{Builder, SectionData};
use object::{Object as _, ObjectSection as _, elf};

use crate::process::{cargo_home, root, run, step};
use crate::sources::hash;

mod toolchain;

const TARGET: &str = "bpfel-unknown-none";
const DIR: &str = "overlay-ebpf";
/// The names of the binaries. The object files' names end with `.o`.
const OBJECTS: [&str; 2] = ["overlay-ebpf", "overlay-resolver"];
/// The ELF section with the hash.
const SOURCES: &str = ".sources";

/// Compiles the programs, unless the objects were built from the current sources.
///
/// # Errors
/// Returns an error if a tool is missing and can't be installed, or if the programs don't compile.
pub fn build() -> Result<()> {
    let sources = hash(&root().join(DIR))?;
    if are_of(&sources).is_ok_and(|are| are) {
        return Ok(());
    }
    for (name, object) in compile(&sources)? {
        let path = path(name);
        fs::write(&path, &object).with_context(|| format!("can't write {}", path.display()))?;
        step(format!(
            "{DIR}/{name}.o: {} KiB",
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
        ensure!(
            fs::read(path(name))? == object,
            "{DIR}/{name}.o differs from what its sources compile to: if the compiler has \
             changed, delete it and run 'cargo xtask build-ebpf'"
        );
    }
    Ok(())
}

/// Returns each object's name and contents.
fn compile(sources: &[u8; 32]) -> Result<Vec<(&'static str, Vec<u8>)>> {
    let toolchain = toolchain::toolchain()?;
    let linker = toolchain::linker(&toolchain)?;
    step(format!("building {DIR} with {}", toolchain.name));
    let started = Instant::now();
    let cargo = |task: &str| {
        let mut cargo = toolchain.unstable_cargo();
        cargo.current_dir(root().join(DIR)).arg(task);
        cargo
    };
    run(cargo("fetch").args(["--target", TARGET]))?;
    let target_dir = root().join("target/ebpf");
    run(cargo("build")
        .args(["--release", "-Zbuild-std=core", "--target", TARGET])
        .arg("--target-dir")
        .arg(&target_dir)
        .env("CARGO_TARGET_BPFEL_UNKNOWN_NONE_LINKER", linker)
        .env("CARGO_ENCODED_RUSTFLAGS", flags()?.join("\x1f")))?;
    step(format!("done in {:.1} s", started.elapsed().as_secs_f32()));
    let read = |name| {
        let linked = fs::read(target_dir.join(TARGET).join("release").join(name))?;
        let object = finish(&linked, sources).context("the linked object makes no sense")?;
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

fn path(name: &str) -> PathBuf {
    root().join(DIR).join(name).with_extension("o")
}

/// The kernel needs the types of maps and functions (BTF), which are derived from debug
/// information. The paths of this machine are removed from it.
fn flags() -> Result<Vec<String>> {
    let flags = ["-Cdebuginfo=2", "-Ctarget-cpu=v3", "-Clink-arg=--btf"];
    let mut flags: Vec<String> = flags.map(str::to_owned).into();
    let mut hide = |path: &Path, name: &str| {
        flags.push(format!("--remap-path-prefix={}={name}", path.display()));
    };
    hide(root(), ".");
    // There is one directory for each registry.
    for registry in fs::read_dir(cargo_home()?.join("registry/src"))? {
        hide(&registry?.path(), "crates");
    }
    Ok(flags)
}

/// Removes the debug information, which was only needed for BTF, and adds the hash of the sources.
fn finish(linked: &[u8], sources: &[u8; 32]) -> Result<Vec<u8>> {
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
    for (name, kind, data) in [names, (SOURCES, elf::SHT_PROGBITS, sources)] {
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
