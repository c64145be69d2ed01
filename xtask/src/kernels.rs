//! `kernels`: the data path's tests on the oldest supported Linux and on a newer one, each booted
//! by QEMU. The ordinary test run covers this machine's own kernel.

mod dead_code;
mod debian;
mod guest;
mod image;
mod minimal;

use std::path::{Path, PathBuf};
use std::thread;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail, ensure};

use crate::process::{is_root, root, step};
use crate::test::libtest;
use crate::{ebpf, packages};
pub use debian::Kernel;
use guest::Report;
pub use guest::{Accel, count_instructions, qemu};
use image::Job;

/// Debian 12's own kernel, which has no tcx, and the newer one that Debian offers for it.
pub const SERIES: [&str; 2] = ["6.1", "6.12"];

/// Tests that a guest runs.
struct Tests {
    /// A module of the end-to-end tests, or [`AF_XDP`].
    target: &'static str,
    /// Arguments that select tests of it.
    chosen: &'static [&'static str],
    /// The same for an emulated CPU, where loading a program takes seconds. If empty, the target
    /// doesn't run there.
    emulated: &'static [&'static str],
    /// If set, the target only runs on this kernel with an emulated CPU, to save time, or if `--only`
    /// asks for it.
    only_on: Option<&'static str>,
}

/// The test program of overlay-xsk.
const AF_XDP: &str = "kernel";

/// [`Tests::only_on`] for no kernel.
const ASKED: Option<&str> = Some("");

const TESTS: [Tests; 14] = [
    Tests {
        target: "bpf_programs",
        chosen: &["--skip", dead_code::NAME],
        emulated: &[
            "the_verifier",
            "agree_over_ipv6",
            "entries_expire",
            "icmp_errors",
            "agree_about_policies",
            "only_marked",
            "only_segmented",
        ],
        only_on: None,
    },
    Tests {
        target: AF_XDP,
        chosen: &[],
        emulated: &["errors", "limits", "echoes", "native", "longest"],
        only_on: None,
    },
    Tests {
        target: "two_hosts",
        chosen: &["::xdp", "::tcx"],
        emulated: &["::tcx"],
        only_on: Some("6.12"),
    },
    Tests {
        target: "ipv6_underlay",
        chosen: &["ipv6_underlay::tcx", "--exact"],
        emulated: &["ipv6_underlay::tcx", "--exact"],
        only_on: Some("6.1"),
    },
    Tests {
        target: "encrypted",
        chosen: &["linux", "--ignored"],
        emulated: &["linux_frames", "--ignored"],
        only_on: None,
    },
    Tests {
        target: "ipsec",
        chosen: &["ipsec::esp_", "--ignored"],
        emulated: &["ipsec::esp_", "--ignored"],
        only_on: Some("6.1"),
    },
    Tests {
        target: "offloads",
        chosen: &[],
        emulated: &["a_checksum"],
        only_on: Some("6.1"),
    },
    always("forwarded_gso", &["stay_whole"]),
    Tests {
        target: "crypt_queues",
        chosen: &[],
        emulated: &["flows"],
        only_on: ASKED,
    },
    Tests {
        target: "uplinks",
        chosen: &["--ignored"],
        emulated: &["--ignored"],
        only_on: ASKED,
    },
    Tests {
        target: "network_policy",
        chosen: &["ipvs", "--ignored"],
        emulated: &["ipvs", "--ignored"],
        only_on: ASKED,
    },
    Tests {
        target: "egress",
        chosen: &["forwarding::", "reload::"],
        emulated: &["forwarding::", "reload::"],
        only_on: ASKED,
    },
    Tests {
        target: "mixed_hooks",
        chosen: &[],
        emulated: &[],
        only_on: None,
    },
    Tests {
        target: "lifecycle",
        chosen: &["kill_9"],
        emulated: &[],
        only_on: None,
    },
];

/// What the [minimal] kernel runs instead.
const ON_MINIMAL: [Tests; 3] = [
    always("doctor", &["the_kernel"]),
    always("two_hosts", &["::tcx"]),
    always("uplinks", &["all_offloads"]),
];

/// What both guests run for the [comparison of their verifiers](dead_code).
const FOR_DEAD_CODE: Tests = always("bpf_programs", &[dead_code::NAME]);

/// The job that only loads the programs, and what it runs.
const VERIFIER: (&str, Tests) = ("verifier", always("bpf_programs", &["the_verifier"]));

const fn always(target: &'static str, chosen: &'static [&'static str]) -> Tests {
    Tests {
        target,
        chosen,
        emulated: chosen,
        only_on: None,
    }
}

/// More than all jobs take on an emulated CPU that only gets a tenth of a real CPU's time, because
/// other tests run as well. The test runner would stop them soon after this.
const LIMIT: Duration = Duration::from_secs(3300);

/// Runs the tests on the kernels of `series`, or on all of them. `job` selects one of the test
/// targets, [`VERIFIER`] or [`dead_code`]. Returns whether everything has passed.
///
/// # Errors
/// Returns an error if something that the tests need is missing.
pub fn run(series: Option<&str>, job: Option<&str>) -> Result<bool> {
    match (series, job) {
        (None, Some(dead_code::NAME)) => compare_dead_code(),
        (Some(_), Some(dead_code::NAME)) => {
            bail!("{} compares two kernels: don't name one", dead_code::NAME)
        }
        (None, None) => Ok(run_tests(None, None)? & compare_dead_code()?),
        _ => run_tests(series, job),
    }
}

fn compare_dead_code() -> Result<bool> {
    let (object, instructions) = dead_code::number_instructions(&prepare()?)?;
    let accel = Accel::here();
    let ours = executables(&[&FOR_DEAD_CODE])?;
    let jobs = [FOR_DEAD_CODE.job(&ours[0], accel)?];
    let load = |kernel: Kernel| {
        let report = on_kernel(&kernel, &ours, &jobs, &object, accel)?;
        ensure!(
            summary(&kernel.release, &jobs, &report),
            "Linux {} has not loaded the programs",
            kernel.release
        );
        Ok(report.results)
    };
    let [old, new] = SERIES.map(Kernel::fetch);
    thread::scope(|scope| {
        let old = scope.spawn(|| load(old?));
        let new = load(new?)?;
        let old = old
            .join()
            .map_err(|_| anyhow!("a guest's thread panicked"))??;
        dead_code::compare(&instructions, &old, &new)
    })
}

/// Installs what guests need, and returns the current eBPF object.
fn prepare() -> Result<Vec<u8>> {
    ensure!(
        is_root(),
        "packages of kernels can only be unpacked by root"
    );
    packages::ensure(&[&packages::LAB, &packages::BASIC_TESTS, &packages::KERNELS])?;
    ebpf::build()?;
    Ok(std::fs::read(root().join(image::OBJECT))?)
}

fn run_tests(series: Option<&str>, job: Option<&str>) -> Result<bool> {
    let series: Vec<&str> = match series {
        None => SERIES.to_vec(),
        Some(asked) if SERIES.contains(&asked) || asked == minimal::NAME => vec![asked],
        Some(asked) => bail!(
            "there is no test on Linux {asked}: name one of {}, {}",
            SERIES.join(", "),
            minimal::NAME
        ),
    };
    let accel = Accel::here();
    let (known, job): (&[Tests], _) = if job == Some(VERIFIER.0) {
        (&[VERIFIER.1], None)
    } else if series == [minimal::NAME] {
        (&ON_MINIMAL, job)
    } else {
        (&TESTS, job)
    };
    let tests: Vec<&Tests> = known
        .iter()
        .filter(|tests| job.is_none_or(|asked| asked == tests.target))
        .filter(|tests| accel == Accel::Kvm || !tests.emulated.is_empty())
        .collect();
    let names: Vec<&str> = known.iter().map(|tests| tests.target).collect();
    ensure!(
        !tests.is_empty(),
        "no such tests: they are {}, {} and {}",
        names.join(", "),
        VERIFIER.0,
        dead_code::NAME
    );
    let object = &prepare()?;

    step("building the tests for the guests");
    let mut ours = executables(&tests)?;
    let jobs = |series: &str| -> Result<Vec<Job>> {
        let here = |tests: &Tests| {
            accel == Accel::Kvm || job.is_some() || tests.only_on.is_none_or(|only| only == series)
        };
        let chosen = tests.iter().zip(&ours).filter(|(tests, _)| here(tests));
        let jobs = chosen.map(|(tests, program)| tests.job(program, accel));
        jobs.collect()
    };
    let jobs: Vec<Vec<Job>> = series
        .iter()
        .map(|series| jobs(series))
        .collect::<Result<_>>()?;
    ours.sort();
    ours.dedup();
    ours.push(root().join("target/debug/overlay-dp"));
    if accel == Accel::Tcg {
        step(
            "NO KVM HERE: the guests' CPUs are emulated. LOADS ARE SMALL, AND ONLY THESE TESTS \
             RUN:",
        );
        for tests in known {
            let chosen = match tests.emulated {
                [] => "LEFT OUT".to_owned(),
                chosen => chosen.join(" "),
            };
            let only = match tests.only_on {
                None => String::new(),
                ASKED => ", LEFT OUT unless --only asks for it".to_owned(),
                Some(series) => format!(", on Linux {series}"),
            };
            eprintln!("    {:<14} {chosen}{only}", tests.target);
        }
    }
    let kernels = series.into_iter().map(|series| {
        if series == minimal::NAME {
            minimal::build()
        } else {
            Kernel::fetch(series)
        }
    });
    let kernels = kernels.collect::<Result<Vec<_>>>()?;
    // At the same time, because a guest has little use for a second CPU.
    thread::scope(|scope| {
        let ours = &ours[..];
        let mut guests = Vec::new();
        for (kernel, jobs) in kernels.iter().zip(&jobs) {
            guests.push(scope.spawn(move || on_kernel(kernel, ours, jobs, object, accel)));
        }
        let mut passed = true;
        for ((guest, kernel), jobs) in guests.into_iter().zip(&kernels).zip(&jobs) {
            let report = guest
                .join()
                .map_err(|_| anyhow!("a guest's thread panicked"))??;
            passed &= summary(&kernel.release, jobs, &report);
        }
        Ok(passed)
    })
}

fn on_kernel(
    kernel: &Kernel,
    ours: &[PathBuf],
    jobs: &[Job],
    object: &[u8],
    accel: Accel,
) -> Result<Report> {
    let name = format!("{}-{}.cpio", kernel.release, std::process::id());
    let initramfs = root().join("target/kernels").join(name);
    image::write(&initramfs, kernel, ours, jobs, object)?;
    step(format!("booting Linux {}", kernel.release));
    let report = guest::boot(kernel, &initramfs, accel, LIMIT)?;
    std::fs::remove_file(initramfs)?;
    Ok(report)
}

/// Prints the result of each job. Returns whether all have passed.
fn summary(release: &str, jobs: &[Job], report: &Report) -> bool {
    let mut passed = report.done;
    step(format!("on Linux {release}:"));
    for Job { name, .. } in jobs {
        let ended = report.jobs.iter().find(|(job, ..)| job == name);
        let time = ended.map_or(String::new(), |(.., time)| format!("{} s", time.as_secs()));
        let verdict = match (ended, report.passed(name)) {
            (_, true) => "passed",
            (Some(_), false) => "FAILED",
            (None, _) => "DID NOT END",
        };
        eprintln!("    {name:<14} {verdict} {time}");
        passed &= report.passed(name);
    }
    for line in &report.kernel {
        eprintln!("    THE KERNEL SAID {line}");
        passed = false;
    }
    if !report.done {
        eprintln!("    THE GUEST DID NOT COME TO ITS END");
    }
    passed
}

impl Tests {
    fn program(&self) -> &'static str {
        if self.target == AF_XDP { AF_XDP } else { "e2e" }
    }

    /// The names of this target's tests that `chosen` selects.
    fn names(&self, program: &Path, chosen: &[&str]) -> Result<Vec<String>> {
        let mut names = libtest::list(program, chosen)?;
        names.retain(|name| self.target == AF_XDP || name.split("::").next() == Some(self.target));
        ensure!(
            !names.is_empty(),
            "{chosen:?} selects no test of {}",
            self.target
        );
        Ok(names)
    }

    fn job(&self, program: &Path, accel: Accel) -> Result<Job> {
        let emulated = accel == Accel::Tcg;
        let seed = std::env::var("PROPTEST_RNG_SEED");
        let mut env = Vec::from_iter(seed.map(|seed| format!("PROPTEST_RNG_SEED={seed}")));
        if emulated {
            env.extend(["OVERLAY_LAB_EMULATED=1", "OVERLAY_DP_FRAMES=50"].map(str::to_owned));
        }
        let chosen = if emulated { self.emulated } else { self.chosen };
        // Print failures immediately, because the guest may not live to the end.
        let options = [
            "--test-threads=1",
            "--nocapture",
            "--include-ignored",
            "--exact",
        ];
        Ok(Job {
            name: self.target.to_owned(),
            env,
            program: program.to_owned(),
            arguments: [
                options.map(String::from).into(),
                self.names(program, chosen)?,
            ]
            .concat(),
        })
    }
}

/// Builds the test targets, and returns the paths of their executables in the same order.
fn executables(tests: &[&Tests]) -> Result<Vec<PathBuf>> {
    let targets = tests
        .iter()
        .map(|tests| format!("--test={}", tests.program()));
    let programs = libtest::build(targets)?;
    let executable = |name: &str| {
        let program = programs.iter().find(|program| program.name == name);
        let program = program.with_context(|| format!("cargo has not built {name}"))?;
        Ok(program.path.clone())
    };
    tests
        .iter()
        .map(|tests| executable(tests.program()))
        .collect()
}
