//! The BPF object, loaded into the kernel: fills its maps, and runs its programs with
//! BPF_PROG_TEST_RUN.

use std::fs;
use std::ops::{Deref, DerefMut};
use std::os::fd::{AsFd as _, BorrowedFd};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

use aya::maps::Map;
use aya::maps::{Array, HashMap, MapData, PerCpuArray, RingBuf};
use aya::programs::{Program, TestRun, TestRunOptions};
use aya::{Ebpf, EbpfLoader, Pod};
use overlay_common::conntrack::{Entry, Key, State};
use overlay_common::counters::{DropReason, Stat};
use overlay_common::fair_queue::{self, Ticket};
use overlay_common::layout::{Config, FdbKey, MARK_ADMITTED, names};
use overlay_common::policy::RuleKey;
use overlay_common::source_line::SourceLine;
use overlay_common::verdict::testing::Memory;
use overlay_common::{punt, sizes};
use parking_lot::Mutex;

use super::syscall::clear_map;

/// The size of the LRU maps with [`Object::load_tracking`].
pub const LRU_ROOM: u32 = 1024;

/// The options with which tests load the object as an agent does.
pub fn small_maps() -> overlay_dataplane::bpf::LoadOptions {
    overlay_dataplane::bpf::LoadOptions {
        has_small_maps: true,
        ..Default::default()
    }
}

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
    /// The packet's mark, unless it is [`MARK_ADMITTED`].
    pub mark: Option<u32>,
}

/// The cost of loading a program.
pub struct Loaded {
    pub name: String,
    pub instructions: u32,
    /// How many instructions the verifier has processed. It processes some repeatedly.
    pub looked_at: u32,
    pub took: Duration,
}

/// What is fixed when the object is loaded.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Configuration {
    /// The level up to which the programs log.
    Logging(u8),
    /// The room for established connections.
    Tracking(u32),
}

/// The objects that no test uses at the moment. Verifying their programs takes longer than most tests, so the next
/// test with the same configuration gets them with cleared maps.
static IDLE: Mutex<Vec<(Configuration, Ebpf)>> = Mutex::new(Vec::new());

/// The loaded object. Its programs are loaded when they first run.
pub struct Object {
    bpf: Lease,
    drops: Vec<u64>,
    stats: Vec<u64>,
    /// Whether counters are only read after a drop. Reading them takes most of a run's time.
    pub only_counts_drops: bool,
}

/// A test's use of an object. Dropping it returns one with a configuration to the [`IDLE`] ones.
struct Lease {
    configuration: Option<Configuration>,
    bpf: Option<Ebpf>,
}

impl Object {
    /// Loads the object with `tables` in its maps.
    pub fn load(tables: &Memory) -> Object {
        Object::load_logging(tables, 0)
    }

    /// Like [`Object::load`], with the programs' log lines up to `level` (5 is all).
    pub fn load_logging(tables: &Memory, level: u8) -> Object {
        let parse = || parse(level, |_| {});
        Object::new(Lease::of(Configuration::Logging(level), parse), tables)
    }

    /// Like [`Object::load`], with room for `capacity` established connections, and LRU maps
    /// of [`LRU_ROOM`].
    pub fn load_tracking(tables: &Memory, capacity: &'static u32) -> Object {
        let parse = || {
            parse(0, |loader| {
                loader
                    .override_global(names::CT_CAPACITY, capacity, true)
                    .map_max_entries(names::CT_TCP, sizes::established(*capacity))
                    .map_max_entries(names::CT_SWEEP, sizes::sweep_queue(*capacity));
                for name in [names::CT_TRANSIENT, names::CT_ANSWERED] {
                    loader.map_max_entries(name, LRU_ROOM);
                }
            })
        };
        Object::new(Lease::of(Configuration::Tracking(*capacity), parse), tables)
    }

    /// Like [`Object::load`], with other sizes or constants. No other test gets this object.
    pub fn load_with(tables: &Memory, configure: impl FnOnce(&mut EbpfLoader<'_>)) -> Object {
        let (configuration, bpf) = (None, Some(parse(0, configure)));
        Object::new(Lease { configuration, bpf }, tables)
    }

    fn new(bpf: Lease, tables: &Memory) -> Object {
        let mut object = Object {
            bpf,
            drops: vec![0; DropReason::COUNT],
            stats: vec![0; Stat::COUNT],
            only_counts_drops: false,
        };
        object.fill(tables);
        object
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

    /// The descriptor of a program that is loaded.
    pub fn program_fd(&self, name: &str) -> BorrowedFd<'_> {
        self.bpf.program(name).unwrap().fd().unwrap().as_fd()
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
        let Some(Map::LpmTrie(trie)) = self.bpf.map(names::RULES) else {
            panic!("no trie");
        };
        // With whole keys, a trie is written by the same system call as a hash map.
        let trie = MapData::from_id(trie.info().unwrap().id()).unwrap();
        let mut rules: HashMap<_, RuleKey, u64> = Map::HashMap(trie).try_into().unwrap();
        for (key, value) in &tables.rules {
            rules.insert(key, value, 0).unwrap();
        }
        self.insert(names::FILTERS, &tables.filters);
    }

    pub fn set_config(&mut self, config: Config) {
        let map = self.bpf.map_mut(names::CONFIG).unwrap();
        Array::try_from(map).unwrap().set(0, &config, 0).unwrap();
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
        map.set(0, &(count + 1), 0).unwrap();
    }

    /// The number of established connections.
    pub fn connections(&self) -> i64 {
        let map = self.bpf.map(names::CT_COUNT).unwrap();
        Array::try_from(map).unwrap().get(&0, 0).unwrap()
    }

    /// Makes all conntrack entries older.
    pub fn age_connections(&mut self, seconds: u32) {
        for name in [names::CT_TCP, names::CT_ANSWERED, names::CT_TRANSIENT] {
            self.change_connections(name, |entry| {
                entry.last_seen = entry.last_seen.wrapping_sub(seconds);
            });
        }
    }

    /// Keeps the conntrack entries from expiring.
    pub fn refresh_connections(&mut self) {
        for name in [names::CT_TCP, names::CT_ANSWERED, names::CT_TRANSIENT] {
            self.change_connections(name, |entry| entry.last_seen = now());
        }
    }

    /// Makes the next packet of each unanswered connection establish it.
    pub fn establish_transient(&mut self) {
        self.change_connections(names::CT_TRANSIENT, |entry| {
            entry.state = State::ESTABLISHED;
            entry.last_seen = entry.last_seen.wrapping_sub(1);
        });
    }

    fn change_connections(&mut self, name: &str, change: impl Fn(&mut Entry)) {
        let mut map = self.map::<Key, Entry>(name);
        let entries: Vec<_> = map.iter().map(Result::unwrap).collect();
        for (key, mut entry) in entries {
            change(&mut entry);
            map.insert(&key, &entry, 0).unwrap();
        }
        // As if the cache of flows had aged, too.
        self.count_up();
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
        /// The kernel's `struct __sk_buff`: its size, and the offsets of two fields.
        const SK_BUFF: usize = 192;
        const MARK: usize = 8;
        const GSO_SIZE: usize = 176;

        let mut out = vec![0; frame.len() + 256];
        let mut context = [0; SK_BUFF];
        context[GSO_SIZE..GSO_SIZE + 4].copy_from_slice(&beside.gso_size.to_ne_bytes());
        let mark = beside.mark.unwrap_or(MARK_ADMITTED);
        context[MARK..MARK + 4].copy_from_slice(&mark.to_ne_bytes());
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
        self.forget_flow(&out);
        let mut outcome = Outcome {
            action: hook.action(result.return_value),
            bytes: out,
            drops: Vec::new(),
            stats: Vec::new(),
        };
        if outcome.action == Action::Drop || !self.only_counts_drops {
            outcome.drops = advance(&self.bpf, names::DROPS, DropReason::ALL, &mut self.drops);
            outcome.stats = advance(&self.bpf, names::STATS, Stat::ALL, &mut self.stats);
        }
        Ok(outcome)
    }

    /// Clears the backlog that a frame for the crypt workers has left, because none serves it.
    fn forget_flow(&mut self, frame: &[u8]) {
        let marker = frame.first_chunk().filter(|it| punt::decode(it).is_some());
        if let Some(ticket) = marker.and_then(Ticket::read) {
            let map = self.bpf.map_mut(names::CRYPT_FLOWS).unwrap();
            let mut flows: Array<_, fair_queue::Entry> = map.try_into().unwrap();
            let idle = fair_queue::Entry::default();
            flows.set(ticket.flow.into(), &idle, 0).unwrap();
        }
    }

    /// Where the last internal error arose.
    pub fn last_error(&self) -> Option<SourceLine> {
        let map = self.bpf.map(names::LAST_ERROR).unwrap();
        let word: Array<_, u32> = map.try_into().unwrap();
        SourceLine::from_word(word.get(&0, 0).unwrap())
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

impl Lease {
    /// Takes an idle object with this configuration, or else a new one from `parse`.
    fn of(configuration: Configuration, parse: impl FnOnce() -> Ebpf) -> Lease {
        let is_fit = |(other, _): &mut (Configuration, Ebpf)| *other == configuration;
        let idle = IDLE.lock().extract_if(.., is_fit).next();
        Lease {
            configuration: Some(configuration),
            bpf: Some(idle.map_or_else(parse, |(_, bpf)| cleared(bpf))),
        }
    }
}

impl Deref for Lease {
    type Target = Ebpf;

    fn deref(&self) -> &Ebpf {
        self.bpf.as_ref().unwrap()
    }
}

impl DerefMut for Lease {
    fn deref_mut(&mut self) -> &mut Ebpf {
        self.bpf.as_mut().unwrap()
    }
}

impl Drop for Lease {
    fn drop(&mut self) {
        IDLE.lock().extend(self.configuration.zip(self.bpf.take()));
    }
}

/// Creates the object's maps. They outlive their pins.
fn parse(log_level: u8, configure: impl FnOnce(&mut EbpfLoader<'_>)) -> Ebpf {
    let (object, pins) = (object_file(), Pins::create());
    let mut loader = EbpfLoader::new();
    for name in [
        names::FDB,
        names::NEIGHBOURS,
        names::CT_TCP,
        names::CT_SWEEP,
    ] {
        loader.map_max_entries(name, 1024);
    }
    configure(&mut loader);
    loader
        .default_map_pin_directory(&pins.0)
        .override_global("AYA_LOG_LEVEL", &log_level, true)
        .load(&object)
        .unwrap()
}

/// Removes all that a test has left in the maps.
fn cleared(mut bpf: Ebpf) -> Ebpf {
    for (name, map) in bpf
        .maps_mut()
        .filter(|(name, _)| !name.starts_with(".rodata"))
    {
        let info = match map {
            Map::RingBuf(_) => {
                let mut ring = RingBuf::try_from(map).unwrap();
                while ring.next().is_some() {}
                continue;
            }
            Map::Array(data)
            | Map::PerCpuArray(data)
            | Map::HashMap(data)
            | Map::LruHashMap(data)
            | Map::LpmTrie(data)
            | Map::Queue(data) => data.info().unwrap(),
            // Neither the programs nor the tests write these.
            Map::DevMap(_) | Map::DevMapHash(_) | Map::XskMap(_) | Map::PerfEventArray(_) => {
                continue;
            }
            _ => panic!("{name} is of another type"),
        };
        clear_map(&info).unwrap_or_else(|error| panic!("{name}: {error}"));
    }
    bpf
}

/// The time in conntrack entries.
pub fn now() -> u32 {
    rustix::time::clock_gettime(rustix::time::ClockId::Monotonic).tv_sec as u32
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

/// The object's bytes.
pub fn object_file() -> Vec<u8> {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../overlay-ebpf/overlay-ebpf.o");
    fs::read(path).unwrap()
}

/// The directory with the object's pinned maps. Dropping this removes it.
pub struct Pins(pub PathBuf);

impl Pins {
    pub fn create() -> Pins {
        static COUNT: AtomicU32 = AtomicU32::new(0);
        assert!(
            rustix::process::geteuid().is_root(),
            "loading eBPF programs needs root"
        );
        overlay_host::bpffs::ensure_mounted(Path::new("/sys/fs/bpf")).unwrap();
        let (process, count) = (std::process::id(), COUNT.fetch_add(1, Ordering::Relaxed));
        let pins = PathBuf::from(format!("/sys/fs/bpf/ovl-test-{process}-{count}"));
        fs::create_dir(&pins).unwrap();
        Pins(pins)
    }
}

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

impl Outcome {
    /// Whether a policy has dropped the frame, which is on its way to become a denial.
    pub fn is_denial(&self) -> bool {
        let marker = self
            .bytes
            .first_chunk()
            .and_then(overlay_common::punt::decode);
        let is_turned =
            marker.is_some_and(|it| it.kind == overlay_common::punt::Kind::ToRedispatch);
        is_turned && self.action == Action::Redirect && self.drops == [DropReason::Policy]
    }
}
