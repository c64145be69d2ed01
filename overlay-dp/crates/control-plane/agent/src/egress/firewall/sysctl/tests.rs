//! Settings that labs lack, such as IPv6 forwarding without `force_forwarding`, on a copy of /proc/sys/net.

use tempfile::TempDir;

use super::*;

struct Host {
    root: TempDir,
    changes: Changes,
}

impl Host {
    fn new() -> Host {
        let host = Host {
            root: TempDir::new().unwrap(),
            changes: Changes::default(),
        };
        for name in ["all", "default", "nic0", "nic1"] {
            host.add(name);
        }
        host
    }

    fn path(&self, setting: &str) -> PathBuf {
        self.root.path().join("ipv6/conf").join(setting)
    }

    fn add(&self, name: &str) {
        fs::create_dir_all(self.path(name)).unwrap();
        fs::write(self.path(name).join("forwarding"), "0").unwrap();
        fs::write(self.path(name).join("accept_ra"), "1").unwrap();
    }

    /// Writes the switch, which the kernel copies to `default`.
    fn turn_on(&self) {
        for setting in ["all/forwarding", "default/forwarding"] {
            fs::write(self.path(setting), "1").unwrap();
        }
    }

    /// Applies a dual-stack network. Returns the interfaces between which nothing may pass.
    fn apply(&mut self) -> Vec<String> {
        let interface = EgressInterface {
            has_egress: true,
            aliases: Vec::new(),
            ifname: "ovr-1".to_owned(),
            subnets: vec!["fd00::/64".parse().unwrap()],
        };
        write(&self.changes.plan(self.root.path(), &[interface]).unwrap()).unwrap();
        let transit = self.changes.transit(self.root.path()).unwrap();
        assert_eq!(transit.is_ipv6_global, !transit.interfaces.is_empty());
        transit
            .interfaces
            .into_iter()
            .map(|(_, name)| name)
            .collect()
    }

    /// The switch, its default, and whether nic0 accepts router advertisements.
    fn values(&self) -> [String; 3] {
        ["all/forwarding", "default/forwarding", "nic0/accept_ra"]
            .map(|setting| read(&self.path(setting)).unwrap().unwrap())
    }

    fn restore(&mut self) {
        let lines = self.changes.restore(self.root.path(), false);
        assert!(lines.iter().all(Result::is_ok));
        assert_eq!(self.changes, Changes::default());
    }
}

#[test]
fn only_the_interfaces_that_existed_are_kept_apart() {
    let mut host = Host::new();
    assert_eq!(host.apply(), ["nic0", "nic1"]);
    assert_eq!(host.values(), ["1", "0", "2"]);
    host.add("virbr0");
    assert_eq!(host.apply(), ["nic0", "nic1"]);
    host.restore();
    assert_eq!(host.values(), ["0", "0", "1"]);
}

#[test]
fn a_program_that_turns_forwarding_on_later_keeps_it() {
    for has_agent in [true, false] {
        let mut host = Host::new();
        host.apply();
        host.turn_on();
        if has_agent {
            assert!(host.apply().is_empty());
        }
        host.restore();
        assert_eq!(host.values(), ["1", "1", "2"]);
    }
}

#[test]
fn a_host_that_forwards_already_is_left_alone() {
    let mut host = Host::new();
    host.turn_on();
    assert!(host.apply().is_empty());
    assert_eq!(host.values(), ["1", "1", "1"]);
}

#[test]
fn default_limits_of_the_neighbour_table_are_raised_and_restored() {
    let mut host = Host::new();
    let root = host.root.path().to_owned();
    let dir = root.join("ipv4/neigh/default");
    fs::create_dir_all(&dir).unwrap();
    let limits = ["gc_thresh2", "gc_thresh3"].map(|key| dir.join(key));
    fs::write(root.join(IPV4_SWITCH), "1").unwrap();
    fs::write(&limits[0], "600\n").unwrap();
    fs::write(&limits[1], "1024\n").unwrap();
    let values = || limits.each_ref().map(|path| read(path).unwrap().unwrap());
    host.apply();
    assert_eq!(values(), ["600", "65536"]);
    host.changes.restore(&root, false);
    assert_eq!(values(), ["600", "1024"]);
}

#[test]
fn a_setting_that_cant_be_read_neither_lifts_the_block_nor_is_forgotten() {
    let mut host = Host::new();
    host.apply();
    let (root, switch) = (host.root.path().to_owned(), host.path("all/forwarding"));
    // Reading a directory fails even for root.
    fs::remove_file(&switch).unwrap();
    fs::create_dir(&switch).unwrap();
    assert!(host.changes.transit(&root).is_err());
    assert!(
        host.changes
            .restore(&root, false)
            .iter()
            .any(Result::is_err)
    );
    assert!(host.changes.has(&switch));
}
