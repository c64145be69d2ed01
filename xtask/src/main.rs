//! `cargo xtask`: builds the eBPF programs, runs the demo lab and the tests. No product logic.

mod arm64;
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
mod machines;
mod manifests;
mod packages;
mod previous;
mod process;
mod release;
mod sources;
mod test;

use std::process::ExitCode;

use clap::{Args, Parser};

/// Build, lab and test tasks of overlay-dp.
#[derive(Parser)]
#[command(bin_name = "cargo xtask")]
enum Task {
    /// Compile overlay-ebpf into overlay-ebpf/overlay-ebpf.o when its sources have changed, installing the toolchain if it is missing
    BuildEbpf,
    /// Compile a released agent, which upgrades are tested from
    BuildPrevious {
        /// Which release
        #[arg(value_enum, default_value_t)]
        release: previous::Release,
    },
    /// Unpack today's Docker and podman, which some tests run
    BuildEngines,
    /// Build all, run two hosts with an overlay network on this machine, check it, remove it
    Demo(DemoArgs),
    /// All that a change must pass: format, lints, docs, tests; end-to-end tests when root
    Test(TestArgs),
    /// Feed everything that reads foreign input with what a fuzzer makes up
    Fuzz(FuzzArgs),
    /// The data path's tests on Linux 6.1 and 6.12, booted by QEMU
    Kernels(KernelsArgs),
    /// The package on two whole machines with Linux 6.1 and 6.12, booted by QEMU
    Machines(MachinesArgs),
    /// Swarm's published ports beside Docker's routing mesh, on two whole machines with IPVS
    Swarm {
        /// Try 'swarm install' and a power cut instead
        #[arg(long)]
        install: bool,
        /// With a build that is not optimized
        #[arg(long)]
        debug: bool,
    },
    /// An earlier release's package on two whole machines with systemd and Docker, upgraded under traffic
    Upgrade {
        /// That package
        old: std::path::PathBuf,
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
    /// Make a Debian package in target/debian
    Deb(DebArgs),
    /// Make a release in target/dist: packages, tarballs, images, the Helm chart, checksums; needs helm
    Dist {
        /// For one kind of CPU only
        #[arg(long, value_name = "ARCH")]
        arch: Option<cross::Architecture>,
    },
    /// As `test`, with a failure when something would be skipped (as CI=true does)
    Ci,
}

#[derive(Args)]
struct DemoArgs {
    /// Leave the lab running, and say how to enter it
    #[arg(long)]
    keep: bool,
    /// Remove the labs that --keep has left
    #[arg(long, conflicts_with_all = ["keep", "datapath"])]
    remove: bool,
    /// Which hooks to use: auto, xdp or tcx
    #[arg(long)]
    datapath: Option<String>,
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
    /// One pair of machines only, such as 6.12 [default: all, one after the other]
    pair: Option<String>,
    /// With a package of a build that is not optimized
    #[arg(long)]
    debug: bool,
}

#[derive(Args)]
struct DebArgs {
    /// Of a build that is not optimized: for looking at the package
    #[arg(long)]
    debug: bool,
    /// For which kind of CPU [default: this machine's]
    #[arg(long, value_name = "ARCH")]
    arch: Option<cross::Architecture>,
}

#[derive(Args)]
struct TestArgs {
    /// Unit tests alone: no lints, docs or end-to-end tests
    #[arg(long)]
    quick: bool,
}

fn main() -> ExitCode {
    let outcome = match Task::parse() {
        Task::BuildEbpf => ebpf::build().map(|_| ExitCode::SUCCESS),
        Task::BuildPrevious { release } => previous::build(release).map(|binary| {
            if let Some(binary) = binary {
                println!("export {}={}", previous::VARIABLE, binary.display());
            }
            ExitCode::SUCCESS
        }),
        Task::BuildEngines => engines::build().map(|tree| {
            println!("export {}={}", engines::VARIABLE, tree.display());
            ExitCode::SUCCESS
        }),
        Task::Demo(args) if args.remove => {
            demo::remove();
            Ok(ExitCode::SUCCESS)
        }
        Task::Demo(args) => demo::run(args.datapath.as_deref(), args.keep),
        Task::Test(args) if args.quick => test::quick(),
        Task::Test(_) => test::all(std::env::var("CI").is_ok_and(|ci| ci == "true")),
        Task::Fuzz(args) => fuzz::fuzz(args.target.as_deref(), args.seconds),
        Task::Kernels(args) => kernels::run(args.kernel.as_deref(), args.only.as_deref())
            .map(|passed| ExitCode::from(u8::from(!passed))),
        Task::Machines(args) => machines::run(args.pair.as_deref(), args.debug)
            .map(|passed| ExitCode::from(u8::from(!passed))),
        Task::Swarm { debug, install } => {
            machines::swarm::run(debug, install).map(|passed| ExitCode::from(u8::from(!passed)))
        }
        Task::Upgrade { old, debug } => {
            machines::upgrade::run(&old, debug).map(|passed| ExitCode::from(u8::from(!passed)))
        }
        Task::Kubernetes(options) => {
            kubernetes::check(&options).map(|passed| ExitCode::from(u8::from(!passed)))
        }
        Task::Arm64 => arm64::check().map(|passed| ExitCode::from(u8::from(!passed))),
        Task::Man => dist::man().map(|()| ExitCode::SUCCESS),
        Task::Manifests => manifests::write().map(|()| ExitCode::SUCCESS),
        Task::Deb(args) => dist::deb(args.debug, args.arch).map(|_| ExitCode::SUCCESS),
        Task::Dist { arch } => release::make(arch).map(|()| ExitCode::SUCCESS),
        Task::Ci => test::all(true),
    };
    outcome.unwrap_or_else(|error| {
        eprintln!("error: {error:#}");
        ExitCode::FAILURE
    })
}
