//! `man` and `deb`: builds the manual pages and the Debian package.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context, Result};

use crate::cross::{self, Architecture};
use crate::process::{AGENT_AS_TESTED, cargo, output, root, run, step, target_dir};
use crate::{cargo_tools, ebpf, glibc, packages};

/// Where Debian's shells look for completions, below /usr/share, and the names of the files.
const COMPLETIONS: [(&str, &str, &str); 3] = [
    ("bash", "bash-completion/completions", "overlay-dp"),
    ("zsh", "zsh/vendor-completions", "_overlay-dp"),
    ("fish", "fish/vendor_completions.d", "overlay-dp.fish"),
];

/// How the agent is compiled.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Build {
    /// Without optimization, together with the tests.
    Debug,
    /// Optimized, together with the benchmarks. All tasks that test an optimized agent share this build. It
    /// differs from a release by the features that dev-dependencies enable.
    Bench,
    /// As users get it.
    Release,
}

impl Build {
    /// The build for a test on whole machines.
    pub fn for_test(is_debug: bool) -> Build {
        if is_debug { Build::Debug } else { Build::Bench }
    }

    /// Cargo's profile. For [`Build::Bench`], it is the one that has the same directory.
    fn profile(self) -> &'static str {
        match self {
            Build::Debug => "dev",
            Build::Bench | Build::Release => "release",
        }
    }

    /// Its directory below target.
    fn dir(self) -> &'static str {
        match self {
            Build::Debug => "debug",
            Build::Bench | Build::Release => "release",
        }
    }
}

/// Writes the manual pages to target/man.
///
/// # Errors
/// Returns an error if the binary can't be built or run.
pub fn man() -> Result<()> {
    ebpf::build()?;
    let dir = root().join("target/man");
    write_man(&binary(Build::Debug)?, &dir)?;
    step(format!("{} pages in {}", count(&dir)?, dir.display()));
    Ok(())
}

/// Builds target/debian/overlay-dp_*.deb. Any other build than a release goes to
/// target/debian-debug, where no image is built from. `architecture` is this machine's by default.
///
/// # Errors
/// Returns an error if a tool is missing and can't be installed, or if the build fails.
pub fn deb(build: Build, architecture: Option<Architecture>) -> Result<PathBuf> {
    packages::ensure(&[&packages::DEB])?;
    ebpf::build()?;
    let cargo_deb = cargo_tools::CARGO_DEB.ensure()?;
    let profile = build.profile();
    let foreign = architecture.filter(|wanted| wanted.is_foreign());
    let mut packaging = Command::new(cargo_deb);
    // The program writes its own manual pages and completions, so one that runs here is needed.
    let native = binary(build)?;
    let mut packed = native.clone();
    if let Some(foreign) = foreign {
        cross::build(foreign, profile)?;
        packaging.args(["--target", &foreign.target()]);
        let target = root().join("target");
        packed = target
            .join(foreign.target())
            .join(packed.strip_prefix(&target)?);
    }
    assets(&native, &packed.with_file_name("deb-assets"))?;
    step("packaging");
    let scratch = tempfile::tempdir_in(root().join("target"))?;
    // cargo-deb deletes the packages in its target directory, so it gets one with only the build.
    let built = foreign.map_or_else(|| build.dir().to_owned(), Architecture::target);
    std::os::unix::fs::symlink(
        root().join("target").join(&built),
        scratch.path().join(built),
    )?;
    run(packaging
        .current_dir(root())
        .env("CARGO_TARGET_DIR", scratch.path())
        .args([
            "--package",
            "overlay-dp",
            "--no-build",
            "--no-dbgsym",
            "--strip",
        ])
        // The package is compressed again below.
        .args(["--fast", "--compress-system", "--compress-type", "gzip"])
        .args(["--profile", profile, "--output"])
        .arg(scratch.path().join(""))
        .stdout(Stdio::null()))?;
    let draft = package_in(scratch.path())?;
    let tree = scratch.path().join("tree");
    run(Command::new("dpkg-deb")
        .arg("--raw-extract")
        .args([&draft, &tree]))?;
    depend_on_glibc(&tree)?;
    let (dir, compression) = match build {
        Build::Debug | Build::Bench => ("target/debian-debug", "-Znone"),
        Build::Release => ("target/debian", "-Zxz"),
    };
    run(Command::new("dpkg-deb")
        .args([compression, "--root-owner-group", "--build"])
        .args([&tree, &draft])
        .stdout(Stdio::null()))?;
    let made = replace_package(&draft, &root().join(dir))?;
    step(format!("{} written", made.display()));
    Ok(made)
}

/// Adds the dependency to an unpacked package. cargo-deb's own detection only works on Debian, and
/// leaves the dependency out when it fails.
fn depend_on_glibc(tree: &Path) -> Result<()> {
    let [major, minor] = glibc::needed(&tree.join("usr/bin/overlay-dp"))?;
    let path = tree.join("DEBIAN/control");
    let control = fs::read_to_string(&path)?;
    let (before, after) = control
        .split_once("\nDepends: ")
        .context("the package has no dependencies")?;
    Ok(fs::write(
        path,
        format!("{before}\nDepends: libc6 (>= {major}.{minor}), {after}"),
    )?)
}

/// Moves a package to `dir`. Removes other versions for its architecture, which the wildcards in the manual
/// and the Containerfile would match too.
fn replace_package(package: &Path, dir: &Path) -> Result<PathBuf> {
    let name = package.file_name().unwrap_or_default().to_string_lossy();
    let (_, suffix) = name.rsplit_once('_').context("no architecture")?;
    fs::create_dir_all(dir)?;
    for entry in fs::read_dir(dir)? {
        let path = entry?.path();
        if path.to_string_lossy().ends_with(suffix) {
            fs::remove_file(path)?;
        }
    }
    let moved = dir.join(&*name);
    fs::rename(package, &moved)?;
    Ok(moved)
}

/// Builds the agent, and returns its path.
///
/// # Errors
/// Returns an error if it doesn't compile.
pub fn binary(build: Build) -> Result<PathBuf> {
    step(format!("building target/{}/overlay-dp", build.dir()));
    let arguments: &[&str] = match build {
        Build::Debug => &AGENT_AS_TESTED,
        // As with tests, the features of dev-dependencies only apply if a benchmark is built.
        Build::Bench => &[
            "--profile=bench",
            "--workspace",
            "--bin=overlay-dp",
            "--bench=verdict",
        ],
        Build::Release => &["--locked", "--package=overlay-dp", "--release"],
    };
    // The tiers run their tasks with CI=true, with which cargo builds nothing incrementally. The other setting
    // would compile the optimized agent once more.
    run(cargo()
        .env("CARGO_INCREMENTAL", "0")
        .arg("build")
        .args(arguments))?;
    Ok(target_dir().join(build.dir()).join("overlay-dp"))
}

fn write_man(binary: &Path, dir: &Path) -> Result<()> {
    let _ = fs::remove_dir_all(dir);
    run(Command::new(binary).arg("man").arg(dir))
}

/// Creates the files that cargo-deb packs besides the binary: see `overlay-dp/Cargo.toml`.
fn assets(binary: &Path, dir: &Path) -> Result<()> {
    let _ = fs::remove_dir_all(dir);
    write_man(binary, &dir.join("man"))?;
    // cargo-deb compresses nothing that is below target.
    run(Command::new("gzip").arg("-9nr").arg(dir.join("man")))?;
    for (shell, place, name) in COMPLETIONS {
        let script = output(Command::new(binary).args(["completion", shell]))
            .with_context(|| format!("no completion for {shell}"))?;
        let place = dir.join("share").join(place);
        fs::create_dir_all(&place)?;
        fs::write(place.join(name), script)?;
    }
    Ok(())
}

fn count(dir: &Path) -> Result<usize> {
    Ok(fs::read_dir(dir)?.count())
}

/// Finds the Debian package in a directory.
///
/// # Errors
/// Returns an error if there is none.
pub fn package_in(dir: &Path) -> Result<PathBuf> {
    let mut files = fs::read_dir(dir)?.flatten().map(|file| file.path());
    let package = files.find(|file| file.extension().is_some_and(|ext| ext == "deb"));
    package.with_context(|| format!("no package in {}", dir.display()))
}
