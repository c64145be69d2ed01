//! Generates a host's firewall from `grammar.txt`, around the rules of Docker's ingress.

use overlay_netfilter::nftables::Family;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;
use rand::{RngExt as _, SeedableRng as _};

use super::bed::{SANDBOX, single_ports};

const GRAMMAR: &str = include_str!("grammar.txt");
const MATCHES: [&str; 10] = [
    "transport",
    "transport",
    "source",
    "destination",
    "input",
    "output",
    "conntrack",
    "mark",
    "set",
    "other",
];
/// The number of chains in each table that have rules, and that rules jump to. An empty one follows.
const CHAINS: usize = 3;

/// Docker's translation for the host's programs, unless its proxy serves them.
const MASQUERADE_HOST: &str =
    "-A POSTROUTING -o docker_gwbridge -m addrtype --src-type LOCAL -j MASQUERADE";
const MASQUERADE_CONTAINERS: &str = "-A POSTROUTING -s 172.17.0.0/16 ! -o docker0 -j MASQUERADE
-A POSTROUTING -s 172.18.0.0/16 ! -o docker_gwbridge -j MASQUERADE";
/// How Docker 29.8 filters its bridges.
const BRIDGE_FILTERS: &str = "-N DOCKER
-N DOCKER-FORWARD
-A FORWARD -j DOCKER-FORWARD
-A DOCKER ! -i docker_gwbridge -o docker_gwbridge -j DROP
-A DOCKER-FORWARD -o docker_gwbridge -m conntrack --ctstate RELATED,ESTABLISHED -j ACCEPT
-A DOCKER-FORWARD -o docker0 -m conntrack --ctstate RELATED,ESTABLISHED -j ACCEPT
-A DOCKER-FORWARD -o docker_gwbridge -j DOCKER
-A DOCKER-FORWARD -i docker0 -j ACCEPT
-A DOCKER-FORWARD -i docker_gwbridge -o docker_gwbridge -j DROP
-A DOCKER-FORWARD -i docker_gwbridge ! -o docker_gwbridge -j ACCEPT";

/// The kinds of Docker's ingress.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Ingress {
    /// The chain DOCKER-INGRESS.
    Chain,
    /// The port mappings of Docker 29.8, with `userland-proxy: false`.
    Mappings,
    /// The same with `docker-proxy`.
    Proxy,
}

/// A shell script that loads a firewall. The seeds take turns with nft, iptables-nft,
/// iptables-legacy, and all three.
pub fn firewall(seed: u64, ingress: Ingress) -> String {
    let mut generator = Generator {
        rng: StdRng::seed_from_u64(seed),
        family: Family::Ipv4,
        first_chain: 0,
        ingress,
    };
    let uses = |kind| seed % 4 == kind || seed % 4 == 3;
    let dockers = if seed % 4 == 2 { "legacy" } else { "nft" };
    let ports = generator.expand("create ports bitmap:port range 0-9000; add ports $port");
    let mut script = feed(
        "ipset -! restore",
        &format!("{}{ports}", generator.for_families("$ipsets;")).replace(';', "\n"),
    );
    for (backend, has_rules) in [("nft", uses(1)), ("legacy", uses(2))] {
        for (family, program) in Family::ALL.into_iter().zip(["iptables", "ip6tables"]) {
            generator.family = family;
            let has_docker = backend == dockers && family == Family::Ipv4;
            if has_rules || has_docker {
                script += &feed(
                    &format!("{program}-{backend}-restore -w"),
                    &generator.iptables(has_rules, has_docker),
                );
            }
            if has_rules && generator.rng.random_bool(0.5) {
                // iptables-restore can't read a comment with a line break.
                let rule = generator.expand("$xt-commented").replace("\\n", "\n");
                script += &format!("{program}-{backend} -w {rule}\n");
            }
        }
    }
    if uses(0) {
        script += &feed("nft -f -", &generator.nftables());
    }
    script
}

fn feed(command: &str, input: &str) -> String {
    format!("{command} <<'END'\n{input}\nEND\n")
}

struct Generator {
    rng: StdRng,
    family: Family,
    /// The first chain that the current one may jump to without a loop.
    first_chain: usize,
    ingress: Ingress,
}

impl Generator {
    fn iptables(&mut self, has_rules: bool, has_docker: bool) -> String {
        let mut lines = Vec::new();
        for (table, chains) in [
            ("raw", &[("PREROUTING", 1)][..]),
            (
                "mangle",
                &[
                    ("PREROUTING", 2),
                    ("FORWARD", 1),
                    ("OUTPUT", 1),
                    ("POSTROUTING", 1),
                ],
            ),
            (
                "nat",
                &[("PREROUTING", 1), ("OUTPUT", 1), ("POSTROUTING", 1)],
            ),
            (
                "filter",
                &[
                    ("INPUT", 2),
                    ("OUTPUT", 1),
                    ("FORWARD", 2),
                    ("DOCKER-USER", 5),
                ],
            ),
        ] {
            lines.push(format!("*{table}"));
            if table == "filter" {
                lines.push(
                    self.expand(
                        "-P FORWARD [ACCEPT|DROP]\n-N DOCKER-USER\n-A FORWARD -j DOCKER-USER",
                    ),
                );
            }
            if has_docker {
                lines.extend(match self.ingress {
                    Ingress::Chain => ingress_chain(table),
                    ingress => mappings(table, ingress == Ingress::Proxy),
                });
            }
            if has_rules && (table == "filter" || self.rng.random_bool(0.5)) {
                lines.extend((0..=CHAINS).map(|number| format!("-N c{number}")));
                for (chain, most) in chains {
                    let action = match (table, *chain) {
                        ("nat", "PREROUTING" | "OUTPUT") => "dnat",
                        ("nat", _) => "snat",
                        _ => table,
                    };
                    lines.extend(self.rules("xt", &format!("-[A|I] {chain}"), action, *most));
                }
                if table != "nat" {
                    lines.extend(self.inner_rules("xt", "-A", table));
                }
            }
            if has_docker && table == "filter" && self.rng.random_bool(0.5) {
                lines.push(self.expand("$xt-selective"));
            }
            lines.push("COMMIT".to_owned());
        }
        lines.join("\n")
    }

    fn nftables(&mut self) -> String {
        let mut lines = Vec::new();
        for (family, name) in Family::ALL.into_iter().zip(["four", "six"]) {
            self.family = family;
            let table = self.expand(&format!("[inet|$ip] {name}"));
            lines.push(self.expand(&format!("table {table} {{ $nft-sets }}")));
            lines.extend((0..=CHAINS).map(|number| format!("add chain {table} c{number}")));
            for (number, (hook, action, most)) in [
                ("filter hook forward priority $priority; policy [accept|accept|accept|accept|drop]", "action", 5),
                ("filter hook [prerouting|forward] priority $priority", "[action|marking]", 2),
                ("filter hook [input|output|postrouting] priority $priority", "action", 2),
                ("nat hook prerouting priority [-150|-101|-100|0]", "dnat", 1),
                ("nat hook postrouting priority [50|100]", "snat", 1),
            ].into_iter().enumerate() {
                lines.push(self.expand(&format!("add chain {table} b{number} {{ type {hook}; }}")));
                lines.extend(self.rules("nft", &format!("add rule {table} b{number}"), action, most));
            }
            lines.extend(self.inner_rules("nft", &format!("add rule {table}"), "action"));
        }
        self.family = Family::Ipv4;
        for rare in [
            "table netdev early { chain c { type filter hook ingress device eth0 priority 0; $nft-source [drop|meta mark set 1]; }; }",
            // iptables can't list these, or lists them wrongly.
            "insert rule ip filter [FORWARD|DOCKER-USER] $nft-source $nft-transport [drop|$nft-marking]",
        ] {
            if self.rng.random_bool(0.2) {
                lines.push(self.expand(rare));
            }
        }
        lines.join("\n")
    }

    /// The rules of the chains that others jump to.
    fn inner_rules(&mut self, syntax: &str, command: &str, action: &str) -> Vec<String> {
        let mut lines = Vec::new();
        for number in 0..CHAINS {
            self.first_chain = number + 1;
            lines.extend(self.rules(syntax, &format!("{command} c{number}"), action, 4));
        }
        self.first_chain = 0;
        lines
    }

    /// Up to `most` commands that each add a rule.
    fn rules(&mut self, syntax: &str, command: &str, action: &str, most: usize) -> Vec<String> {
        let is_refused = |kind: &str| match command.rsplit(' ').next() {
            Some("PREROUTING" | "INPUT") => kind == "output",
            Some("POSTROUTING" | "OUTPUT") => kind == "input",
            _ => false,
        };
        let rules = (0..self.rng.random_range(0..=most)).map(|_| {
            let count = self.rng.random_range(1..=3);
            let mut kinds = Vec::from_iter(
                MATCHES
                    .sample(&mut self.rng, count)
                    .filter(|kind| !is_refused(kind)),
            );
            kinds.sort();
            kinds.dedup();
            let matches = String::from_iter(kinds.iter().map(|kind| format!(" ${syntax}-{kind}")));
            self.expand(&format!("{command}{matches} ${syntax}-{action}"))
        });
        rules.collect()
    }

    fn for_families(&mut self, template: &str) -> String {
        String::from_iter(Family::ALL.map(|family| {
            self.family = family;
            self.expand(template)
        }))
    }

    fn expand(&mut self, template: &str) -> String {
        if let Some((before, rest)) = template.split_once('[') {
            let (choices, after) = rest.split_once(']').unwrap();
            let choice = *Vec::from_iter(choices.split('|'))
                .choose(&mut self.rng)
                .unwrap();
            return self.expand(&[before, choice, after].concat());
        }
        let Some((before, rest)) = template.split_once('$') else {
            return template.to_owned();
        };
        if let Some(after) = rest.strip_prefix("chain") {
            return format!(
                "{before}c{}{}",
                self.rng.random_range(self.first_chain..=CHAINS),
                self.expand(after)
            );
        }
        let version = if self.family == Family::Ipv4 {
            '4'
        } else {
            '6'
        };
        let lines = GRAMMAR.lines().filter_map(|line| line.split_once(' '));
        let lines = lines.map(|(name, text)| (name.trim_end_matches(version), text));
        let mut lines = Vec::from_iter(lines.filter(|(name, _)| rest.starts_with(name)));
        let longest = lines.iter().map(|(name, _)| name.len()).max().expect(rest);
        lines.retain(|(name, _)| name.len() == longest);
        let (_, text) = lines.choose(&mut self.rng).unwrap();
        format!(
            "{before}{}{}",
            self.expand(text),
            self.expand(&rest[longest..])
        )
    }
}

fn mappings(table: &str, has_proxy: bool) -> Vec<String> {
    let jump = "-m addrtype --dst-type LOCAL -j DOCKER";
    let (clients, own) = if has_proxy {
        (
            "! -i docker_gwbridge",
            format!("-A OUTPUT ! -d 127.0.0.0/8 {jump}"),
        )
    } else {
        ("", format!("-A OUTPUT {jump}\n{MASQUERADE_HOST}"))
    };
    let mut lines = vec![match table {
        "nat" => format!("-N DOCKER\n-A PREROUTING {jump}\n{own}\n{MASQUERADE_CONTAINERS}"),
        "filter" => BRIDGE_FILTERS.to_owned(),
        _ => return Vec::new(),
    }];
    lines.extend(single_ports().map(|ports| {
        let port = format!("-p {} --dport {}", ports.protocol(), ports.first);
        if table == "nat" {
            format!(
                "-A DOCKER {clients} {port} -j DNAT --to {SANDBOX}:{}",
                ports.first
            )
        } else {
            format!(
                "-I DOCKER -d {SANDBOX} ! -i docker_gwbridge -o docker_gwbridge {port} -j ACCEPT"
            )
        }
    }));
    lines
}

fn ingress_chain(table: &str) -> Vec<String> {
    let jump = match table {
        "nat" => "PREROUTING -m addrtype --dst-type LOCAL",
        "filter" => "FORWARD",
        _ => return Vec::new(),
    };
    let mut lines = vec![format!("-N DOCKER-INGRESS\n-A {jump} -j DOCKER-INGRESS")];
    if table == "nat" {
        let own = "-A OUTPUT -m addrtype --dst-type LOCAL -j DOCKER-INGRESS";
        lines.extend([own, MASQUERADE_HOST, MASQUERADE_CONTAINERS].map(String::from));
    }
    for ports in single_ports() {
        let (rule, port) = (
            format!("-A DOCKER-INGRESS -p {}", ports.protocol()),
            ports.first,
        );
        if table == "nat" {
            lines.push(format!(
                "{rule} --dport {port} -j DNAT --to {SANDBOX}:{port}"
            ));
        } else {
            lines.push(format!("{rule} --dport {port} -j ACCEPT"));
            lines.push(format!(
                "{rule} --sport {port} -m state --state ESTABLISHED -j ACCEPT"
            ));
        }
    }
    lines.push("-A DOCKER-INGRESS -j RETURN".to_owned());
    lines
}
