//! `cargo xtask`: builds the eBPF programs, runs the demo lab and the tests. No product logic.

mod arm64;
mod bench;
mod cargo_tools;
mod cross;
mod demo;
mod dist;
mod ebpf;
mod engines;
mod fuzz;
mod glibc;
mod kernels;
mod kubernetes;
#[cfg(test)]
mod layer_tests;
mod lint;
mod machines;
mod manifests;
mod notices;
mod packages;
mod previous;
mod process;
mod release;
mod sources;
mod sudo;
mod test;
mod tiers;

use std::process::ExitCode;

use clap::{Args, Parser};

/// Build, lab and test tasks of overlay-dp.
#[derive(Parser)]
#[command(bin_name = "cargo xtask")]
enum Task {
    /// Compile overlay-ebpf into overlay-ebpf/overlay-ebpf.o when its sources have changed, installing the toolchain if it is missing
    BuildEbpf {
        /// Compile even if the sources haven't changed
        #[arg(long)]
        force: bool,
        /// Only run clippy, and check that the committed objects rebuild byte for byte
        #[arg(long, conflicts_with = "force")]
        check: bool,
    },
    /// Build target/image.tar from the sources as README does, on local base images
    BuildImage,
    /// Compile the previous release's agent, which upgrades are tested from
    BuildPrevious,
    /// Unpack today's Docker and podman, which some tests run
    BuildEngines,
    /// Build all, run two hosts with an overlay network on this machine, check it, remove it
    Demo(demo::Options),
    /// The basic tests: all of the libraries, and with sudo the eBPF programs and the main features end to end
    Test(TestArgs),
    /// Run 'cargo bench', with sudo for its labs
    Bench {
        /// Arguments of 'cargo bench'
        #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
        arguments: Vec<String>,
    },
    /// Run another task's step under sudo
    #[command(hide = true)]
    AsRoot { command: Vec<std::ffi::OsString> },
    /// Check formatting, clippy's lints and rustdoc
    Lint,
    /// The checks that CI leaves out, by area: a change must pass those that cover it, and a release all
    Tiers(tiers::Options),
    /// The long searches for new faults, with new seeds each time
    Explore(tiers::ExploreOptions),
    /// Check the dependencies against RustSec's database, which is downloaded
    Advisories,
    /// Feed everything that reads foreign input with what a fuzzer makes up
    Fuzz(FuzzArgs),
    /// The data path's tests on Linux 6.1 and 6.12, booted by QEMU
    Kernels(KernelsArgs),
    /// The package on two whole machines with Linux 6.1 and 6.12, booted by QEMU
    Machines(MachinesArgs),
    /// Swarm's published ports beside Docker's routing mesh, on two whole machines with IPVS
    Swarm(machines::swarm::Options),
    /// The previous release's package on two whole machines with systemd and Docker, upgraded under traffic
    Upgrade {
        /// That package [default: built from its commit]
        old: Option<std::path::PathBuf>,
        /// With a build that is not optimized
        #[arg(long)]
        debug: bool,
    },
    /// The arm64 package on an emulated ARM machine: two hosts, plain and encrypted
    Arm64,
    /// A real Kubernetes cluster in network namespaces, and checks of what its users expect
    Kubernetes(kubernetes::Options),
    /// Write the manual pages to target/man
    Man,
    /// Render the Helm chart to the plain Kubernetes manifests; needs helm
    Manifests,
    /// Write the notices of the code that the program links, after a change of the dependencies
    Notices,
    /// Make a Debian package in target/debian
    Deb(DebArgs),
    /// Make a release in target/dist: packages, tarballs, images, the Helm chart, checksums; needs helm
    Dist(release::Options),
    /// Upload target/dist to a registry, and to a release on GitHub
    Publish(release::publish::Options),
}

#[derive(Args)]
struct FuzzArgs {
    /// One target only [default: all of them, one after the other]
    target: Option<String>,
    /// How long each target is fuzzed
    #[arg(long, default_value_t = 60, value_name = "N")]
    seconds: u32,
}

#[derive(Args)]
struct KernelsArgs {
    /// One kernel only: 6.1, 6.12, or minimal, which is built from source [default: 6.1 and 6.12]
    kernel: Option<String>,
    /// One of the guests' test targets only, such as two_hosts
    #[arg(long)]
    only: Option<String>,
}

#[derive(Args)]
struct MachinesArgs {
    /// One pair of machines only: plain or small-buffers [default: both, one after the other]
    pair: Option<String>,
    /// With a package of a build that is not optimized
    #[arg(long)]
    debug: bool,
}

#[derive(Args)]
struct DebArgs {
    /// Of a build that is not optimized, in target/debian-debug
    #[arg(long)]
    debug: bool,
    /// For which kind of CPU [default: this machine's]
    #[arg(long, value_name = "ARCH")]
    arch: Option<cross::Architecture>,
}

#[derive(Args)]
struct TestArgs {
    /// Unit tests alone
    #[arg(long)]
    quick: bool,
    /// The tests that CI adds: doc tests, README's examples, Linux 6.1's verifier, and a few larger labs; needs Debian 12
    #[arg(long, conflicts_with = "quick")]
    extended: bool,
}

fn main() -> ExitCode {
    match run(Task::parse()) {
        Ok(has_passed) => ExitCode::from(u8::from(!has_passed)),
        Err(error) => {
            eprintln!("error: {error:#}");
            ExitCode::FAILURE
        }
    }
}

/// Returns false if the task has printed a failed check.
fn run(task: Task) -> anyhow::Result<bool> {
    match task {
        Task::BuildEbpf { check: true, .. } => ebpf::lint().and_then(|()| ebpf::reproduce())?,
        Task::BuildEbpf { force, .. } => ebpf::build_verbosely(force)?,
        Task::BuildImage => {
            release::image::from_sources(&process::root().join("target/image.tar"))?
        }
        Task::BuildPrevious => println!(
            "export {}={}",
            previous::VARIABLE,
            previous::build()?.display()
        ),
        Task::BuildEngines => println!(
            "export {}={}",
            engines::VARIABLE,
            engines::build()?.display()
        ),
        Task::Demo(options) => return demo::run(&options),
        Task::Test(args) if args.quick => return test::unit(),
        Task::Test(args) if args.extended => return test::extended(),
        Task::Test(_) => return test::basic(),
        // The parser drops a leading `--`, which cargo needs.
        Task::Bench { .. } => return bench::run(&Vec::from_iter(std::env::args().skip(2))),
        Task::AsRoot { command } => return sudo::serve(&command),
        Task::Notices => notices::write()?,
        Task::Lint => lint::check()?,
        Task::Tiers(options) => return tiers::check(&options),
        Task::Explore(options) => return tiers::explore(&options),
        Task::Advisories => release::check_dependencies(&["advisories"])?,
        Task::Fuzz(args) => {
            return Ok(fuzz::fuzz(args.target.as_deref(), args.seconds)? == ExitCode::SUCCESS);
        }
        Task::Kernels(args) => return kernels::run(args.kernel.as_deref(), args.only.as_deref()),
        Task::Machines(args) => return machines::run(args.pair.as_deref(), args.debug),
        Task::Swarm(options) => return machines::swarm::run(&options),
        Task::Upgrade { old, debug } => {
            let old = old.map_or_else(previous::deb, Ok)?;
            return machines::upgrade::run(&old, debug);
        }
        Task::Kubernetes(options) => return kubernetes::check(&options),
        Task::Arm64 => return arm64::check(),
        Task::Man => dist::man()?,
        Task::Manifests => manifests::write()?,
        Task::Deb(args) => {
            let build = if args.debug {
                dist::Build::Debug
            } else {
                dist::Build::Release
            };
            dist::deb(build, args.arch)?;
        }
        Task::Dist(options) => release::make(&options)?,
        Task::Publish(options) => release::publish::publish(&options)?,
    }
    Ok(true)
}
