//! The BPF object, loaded into the kernel: fills its maps, and runs its programs with
//! BPF_PROG_TEST_RUN.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

use aya::maps::{Array, HashMap, MapData, PerCpuArray, RingBuf};
use aya::programs::{Program, TestRun, TestRunOptions};
use aya::{Ebpf, EbpfLoader, Pod};
use overlay_common::counters::{DropReason, Stat};
use overlay_common::layout::{Config, FdbKey, names};
use overlay_common::verdict::testing::Memory;

/// A program, by where it is attached.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Hook {
    PortXdp,
    PortTc,
    UplinkXdp,
    UplinkTc,
    AgentTc,
    PuntXdp,
}

pub const PORT: [Hook; 2] = [Hook::PortXdp, Hook::PortTc];
pub const UPLINK: [Hook; 2] = [Hook::UplinkXdp, Hook::UplinkTc];

impl Hook {
    pub fn program(self) -> &'static str {
        match self {
            Hook::PortXdp => names::PORT_XDP,
            Hook::PortTc => names::PORT_TC,
            Hook::UplinkXdp => names::UPLINK_XDP,
            Hook::UplinkTc => names::UPLINK_TC,
            Hook::AgentTc => names::AGENT_TC,
            Hook::PuntXdp => names::PUNT_XDP,
        }
    }

    pub fn is_xdp(self) -> bool {
        matches!(self, Hook::PortXdp | Hook::UplinkXdp | Hook::PuntXdp)
    }

    fn action(self, code: u32) -> Action {
        match (self.is_xdp(), code) {
            (true, 1) | (false, 2) => Action::Drop,
            (true, 2) | (false, u32::MAX) => Action::Pass,
            (true, 4) | (false, 7) => Action::Redirect,
            (_, other) => panic!("{self:?} returned {other}"),
        }
    }
}

/// What a program told the kernel to do with the frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    Pass,
    Drop,
    Redirect,
}

/// Everything that a program did with a frame.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Outcome {
    pub action: Action,
    pub bytes: Vec<u8>,
    /// Each drop reason and event, as many times as it was counted.
    pub drops: Vec<DropReason>,
    pub stats: Vec<Stat>,
}

/// What the kernel knows about a frame besides its bytes.
#[derive(Clone, Copy, Default)]
pub struct Beside {
    pub gso_size: u32,
}

/// The cost of loading a program.
pub struct Loaded {
    pub name: String,
    pub instructions: u32,
    /// How many instructions the verifier has processed. It processes some repeatedly.
    pub looked_at: u32,
    pub took: Duration,
}

/// The loaded object. Its programs are loaded when they first run, because that takes longer than most tests.
pub struct Object {
    bpf: Ebpf,
    drops: Vec<u64>,
    stats: Vec<u64>,
    _pins: Pins,
}

impl Object {
    /// Loads the object with `tables` in its maps. Returns `None`, and prints why, if that
    /// isn't possible here. With CI set, this is a failure instead.
    pub fn load(tables: &Memory) -> Option<Object> {
        Object::load_logging(tables, 0)
    }

    /// Like [`Object::load`], with the programs' log lines up to `level` (5 is all).
    pub fn load_logging(tables: &Memory, level: u8) -> Option<Object> {
        Object::load_with(tables, level, &[])
    }

    /// Like [`Object::load_logging`], with other sizes for some maps.
    pub fn load_with(tables: &Memory, level: u8, sizes: &[(&str, u32)]) -> Option<Object> {
        let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../overlay-ebpf/overlay-ebpf.o");
        let missing = if !rustix::process::geteuid().is_root() {
            Some("not root".to_owned())
        } else if !path.is_file() {
            Some(format!(
                "no {}: run `cargo xtask build-ebpf`",
                path.display()
            ))
        } else {
            None
        };
        if let Some(missing) = missing {
            assert!(std::env::var_os("CI").is_none(), "required here: {missing}");
            eprintln!("SKIPPED, NOTHING WAS TESTED: {missing}");
            return None;
        }
        overlay_host::bpffs::ensure_mounted(Path::new("/sys/fs/bpf")).unwrap();
        static COUNT: AtomicU32 = AtomicU32::new(0);
        let pins = PathBuf::from(format!(
            "/sys/fs/bpf/ovl-test-{}-{}",
            std::process::id(),
            COUNT.fetch_add(1, Ordering::Relaxed)
        ));
        fs::create_dir(&pins).unwrap();
        let pins = Pins(pins);
        let mut loader = EbpfLoader::new();
        for (name, size) in [(names::FDB, 1024), (names::NEIGHBOURS, 1024)]
            .iter()
            .chain(sizes)
        {
            loader.map_max_entries(name, *size);
        }
        let bpf = loader
            .default_map_pin_directory(&pins.0)
            .override_global("AYA_LOG_LEVEL", &level, true)
            .load(&fs::read(&path).unwrap())
            .unwrap();
        let mut object = Object {
            bpf,
            drops: vec![0; DropReason::COUNT],
            stats: vec![0; Stat::COUNT],
            _pins: pins,
        };
        object.fill(tables);
        Some(object)
    }

    /// Loads all programs. Returns them ordered by name.
    pub fn load_all(&mut self) -> Vec<Loaded> {
        let mut programs = Vec::new();
        for (name, program) in self.bpf.programs_mut() {
            let begun = Instant::now();
            load(name, program);
            let took = begun.elapsed();
            let info = program.info().unwrap();
            programs.push(Loaded {
                name: name.to_owned(),
                instructions: info.size_translated().unwrap_or(0) / 8,
                looked_at: info.verified_instruction_count().unwrap_or(0),
                took,
            });
        }
        programs.sort_by(|a, b| a.name.cmp(&b.name));
        programs
    }

    /// Writes `tables` into the maps. Other entries stay.
    pub fn fill(&mut self, tables: &Memory) {
        if let Some(config) = tables.config {
            self.set_config(config);
        }
        self.insert(names::PORTS, &tables.ports);
        self.insert(names::NETWORKS, &tables.networks);
        self.insert::<FdbKey, _>(names::FDB, &tables.fdb);
        self.insert(names::NEIGHBOURS, &tables.neighbours);
        self.insert(names::FLOATING, &tables.floating);
        self.insert(names::VTEPS, &tables.vteps);
        self.insert(names::POLICIES, &tables.policies);
    }

    pub fn set_config(&mut self, config: Config) {
        let map = self.bpf.map_mut(names::CONFIG).unwrap();
        Array::try_from(map).unwrap().set(0, config, 0).unwrap();
    }

    pub fn insert<K: Pod, V: Pod>(
        &mut self,
        name: &str,
        entries: &std::collections::HashMap<K, V>,
    ) {
        let mut map = self.map::<K, V>(name);
        for (key, value) in entries {
            map.insert(key, value, 0).unwrap();
        }
        self.count_up();
    }

    /// Removes an entry without telling the programs that the maps have changed.
    pub fn remove_silently<K: Pod, V: Pod>(&mut self, name: &str, key: &K) {
        self.map::<K, V>(name).remove(key).unwrap();
    }

    /// Tells the programs that the maps have changed, so that their caches are out of date.
    pub fn count_up(&mut self) {
        let map = self.bpf.map_mut(names::GENERATION).unwrap();
        let mut map: Array<_, u64> = map.try_into().unwrap();
        let count = map.get(&0, 0).unwrap();
        map.set(0, count + 1, 0).unwrap();
    }

    /// Removes all entries of a map.
    pub fn forget<K: Pod, V: Pod>(&mut self, name: &str) {
        for key in self.keys::<K, V>(name) {
            self.remove_silently::<K, V>(name, &key);
        }
    }

    /// All keys of a map.
    pub fn keys<K: Pod, V: Pod>(&mut self, name: &str) -> Vec<K> {
        let map = self.map::<K, V>(name);
        map.keys().collect::<Result<_, _>>().unwrap()
    }

    fn map<K: Pod, V: Pod>(&mut self, name: &str) -> HashMap<&mut MapData, K, V> {
        self.bpf.map_mut(name).unwrap().try_into().unwrap()
    }

    /// Runs a program on a frame.
    pub fn run(&mut self, hook: Hook, frame: &[u8]) -> Outcome {
        self.run_with(hook, frame, Beside::default())
            .unwrap_or_else(|error| {
                panic!("{hook:?} can't test a frame of {}: {error}", frame.len())
            })
    }

    /// Runs a program on a frame. Returns an error if the kernel can't test such a frame.
    pub fn run_with(
        &mut self,
        hook: Hook,
        frame: &[u8],
        beside: Beside,
    ) -> Result<Outcome, aya::programs::ProgramError> {
        /// The kernel's `struct __sk_buff`: its size, and the offset of `gso_size`.
        const SK_BUFF: usize = 192;
        const GSO_SIZE: usize = 176;

        let mut out = vec![0; frame.len() + 256];
        let mut context = [0; SK_BUFF];
        context[GSO_SIZE..GSO_SIZE + 4].copy_from_slice(&beside.gso_size.to_ne_bytes());
        let options = TestRunOptions {
            data_in: Some(frame),
            data_out: Some(&mut out),
            ctx_in: (!hook.is_xdp()).then_some(&context),
            ..TestRunOptions::default()
        };
        let program = self.bpf.program_mut(hook.program()).unwrap();
        load(hook.program(), program);
        let result = match program {
            Program::Xdp(program) => program.test_run(options),
            Program::SchedClassifier(program) => program.test_run(options),
            _ => unreachable!(),
        }?;
        out.truncate(result.data_size_out as usize);
        Ok(Outcome {
            action: hook.action(result.return_value),
            bytes: out,
            drops: advance(&self.bpf, names::DROPS, DropReason::ALL, &mut self.drops),
            stats: advance(&self.bpf, names::STATS, Stat::ALL, &mut self.stats),
        })
    }

    /// What the programs have logged, as records in aya-log's format.
    pub fn logged(&mut self) -> Vec<Vec<u8>> {
        let mut ring: RingBuf<&mut MapData> =
            self.bpf.map_mut("AYA_LOGS").unwrap().try_into().unwrap();
        let mut records = Vec::new();
        while let Some(record) = ring.next() {
            records.push(record.to_vec());
        }
        records
    }
}

/// Reads counters, and returns those that have grown since `last`, once for each event.
fn advance<C: Copy>(bpf: &Ebpf, name: &str, all: &[C], last: &mut [u64]) -> Vec<C> {
    let map: PerCpuArray<&MapData, u64> = bpf.map(name).unwrap().try_into().unwrap();
    let mut grown = Vec::new();
    for (index, counter) in all.iter().enumerate() {
        let now: u64 = map.get(&(index as u32), 0).unwrap().iter().sum();
        for _ in last[index]..now {
            grown.push(*counter);
        }
        last[index] = now;
    }
    grown
}

/// The directory with the object's pinned maps. Dropping this removes it.
struct Pins(PathBuf);

impl Drop for Pins {
    fn drop(&mut self) {
        if let Err(error) = fs::remove_dir_all(&self.0) {
            eprintln!("can't remove {}: {error}", self.0.display());
        }
    }
}

/// Loads a program, unless it is loaded.
fn load(name: &str, program: &mut Program) {
    match program {
        _ if program.fd().is_ok() => Ok(()),
        Program::Xdp(program) => program.load(),
        Program::SchedClassifier(program) => program.load(),
        _ => unreachable!("{name} is of another type"),
    }
    .unwrap_or_else(|error| panic!("{name}: {error}"));
}
