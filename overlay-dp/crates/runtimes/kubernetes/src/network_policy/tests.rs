//! Which rules policies are compiled to.

use std::collections::BTreeMap;
use std::net::IpAddr;

use overlay_common::policy::{Direction, Query, Subject};
use overlay_common::wire::{PROTO_SCTP, PROTO_TCP, PROTO_UDP, ip16};
use overlay_core::rules::RuleSets;
use serde_json::{Value, json};

use super::cache::ObjectCache;
use super::compile::{Addresses, Compiler, World};
use super::objects::{Key, Labels, Pod, Policy};
use super::pod_networks::{PodNetworks, Router};
use crate::WatchEvent;

/// Pods and namespaces as the API server lists them. `shop/web` is the pod `web` in the namespace
/// `shop`.
struct Cluster {
    pods: BTreeMap<Key, Pod>,
    namespaces: BTreeMap<Key, Labels>,
    addresses: Addresses,
    networks: PodNetworks,
}

fn key(path: &str) -> Key {
    let (namespace, name) = path.split_once('/').unwrap();
    Key {
        namespace: namespace.to_owned(),
        name: name.to_owned(),
    }
}

/// Parses a list of objects as the worker does.
fn all<T, S, U>(kind: &'static str, objects: Vec<Value>) -> BTreeMap<Key, T>
where
    T: PartialEq + From<crate::Object<S, U>>,
    crate::Object<S, U>: serde::de::DeserializeOwned,
{
    let objects = objects.into_iter().map(serde_json::from_value);
    let mut known = ObjectCache::new(kind);
    known.take(WatchEvent::All(objects.collect::<Result<_, _>>().unwrap()));
    known.all.unwrap()
}

fn cluster() -> Cluster {
    let pod = |path: &str, ip: &str, ports: Value| {
        let Key { namespace, name } = key(path);
        json!({
            "metadata": { "namespace": namespace, "name": name, "labels": { "app": name } },
            "spec": { "containers": [{ "ports": ports }, {}] },
            "status": { "podIPs": [{ "ip": ip }] },
        })
    };
    let http =
        |port: u16| json!([{ "name": "http", "containerPort": port }, { "containerPort": 1 }]);
    let pods: BTreeMap<Key, Pod> = all(
        "pods",
        vec![
            pod("shop/web", "10.244.0.2", http(80)),
            pod("shop/api", "10.244.0.3", http(8080)),
            pod("shop/db", "10.244.0.4", json!(null)),
            pod("ops/web", "10.244.1.2", http(81)),
            pod("ops/probe", "10.244.1.3", json!([])),
        ],
    );
    let namespace = |name: &str, team: &str| json!({ "metadata": { "name": name, "labels": { "team": team } } });
    Cluster {
        addresses: pods
            .iter()
            .map(|(key, pod)| (key.clone(), pod.ips.clone()))
            .collect(),
        namespaces: all(
            "namespaces",
            vec![namespace("shop", "red"), namespace("ops", "blue")],
        ),
        pods,
        networks: PodNetworks {
            subnets: vec!["10.244.0.0/16".parse().unwrap()],
            gateways: vec![[10, 244, 0, 1].into()],
            routers: vec![Router {
                ip: [10, 244, 9, 9].into(),
                node: Some([192, 168, 1, 5].into()),
            }],
        },
    }
}

/// The pods, the gateway, another node's router, and addresses outside, without `10.244.`.
const PEERS: [&str; 10] = [
    "0.2",
    "0.3",
    "0.4",
    "1.2",
    "1.3",
    "0.1",
    "9.9",
    "10.0.0.1",
    "10.1.0.1",
    "2001:db8::1",
];
const PODS: &str = "0.2 0.3 0.4 1.2 1.3";

impl Cluster {
    /// The rules of a pod, with these policies in the namespace `shop`.
    fn rules(&self, specs: &[Value], pod: &str) -> RuleSets {
        let policy = |(number, spec): (usize, &Value)| {
            let name = number.to_string();
            json!({ "metadata": { "namespace": "shop", "name": name }, "spec": spec })
        };
        let policies: BTreeMap<Key, Policy> = all(
            "networkpolicies",
            specs.iter().enumerate().map(policy).collect(),
        );
        let world = World {
            policies: &policies,
            namespaces: &self.namespaces,
            pods: &self.pods,
            addresses: &self.addresses,
            networks: &self.networks,
        };
        Compiler::new(world).rules(&key(pod), &self.pods[&key(pod)])
    }

    /// The [`PEERS`] that are allowed on a port. Returns `None` if the pod isn't isolated.
    fn allowed(
        &self,
        specs: &[Value],
        (pod, direction): (&str, Direction),
        (protocol, port): (u8, u16),
    ) -> Option<String> {
        let rules = self.rules(specs, pod);
        let set = rules.get(direction)?;
        let passes = |peer: &&str| {
            let ip: IpAddr = peer.parse().or(format!("10.244.{peer}").parse()).unwrap();
            let is_pod = PODS.split(' ').any(|pod| pod == *peer);
            set.admits(&Query {
                ip: ip16(ip),
                family: if ip.is_ipv4() {
                    Subject::IPV4
                } else {
                    Subject::IPV6
                },
                role: if is_pod {
                    Subject::CONTAINER
                } else {
                    Subject::NONE
                },
                protocol,
                port,
                ..Query::default()
            })
        };
        Some(
            PEERS
                .into_iter()
                .filter(passes)
                .collect::<Vec<_>>()
                .join(" "),
        )
    }
}

const HTTP: (u8, u16) = (PROTO_TCP, 80);
const IN: Direction = Direction::Ingress;
const OUT: Direction = Direction::Egress;

#[test]
fn what_a_policy_is_about_by_default() {
    let cluster = cluster();
    let open = cluster.allowed(&[], ("shop/web", IN), HTTP);
    assert_eq!(open, None);
    for (spec, ingress, egress) in [
        (json!({ "podSelector": {} }), true, false),
        (
            json!({ "podSelector": {}, "ingress": null, "egress": [] }),
            true,
            false,
        ),
        (json!({ "podSelector": {}, "egress": [{}] }), true, true),
        (
            json!({ "podSelector": {}, "policyTypes": ["Egress"] }),
            false,
            true,
        ),
        (
            json!({ "podSelector": {}, "policyTypes": ["Ingress", "Egress"] }),
            true,
            true,
        ),
        (
            json!({ "podSelector": { "matchLabels": { "app": "db" } } }),
            false,
            false,
        ),
    ] {
        let specs = [spec];
        let closed = |direction| {
            cluster
                .allowed(&specs, ("shop/web", direction), HTTP)
                .is_some()
        };
        assert_eq!((closed(IN), closed(OUT)), (ingress, egress), "{specs:?}");
        // A policy only selects pods in its own namespace.
        assert_eq!(cluster.allowed(&specs, ("ops/web", IN), HTTP), None);
    }
}

#[test]
fn peers_are_pods_namespaces_both_or_addresses() {
    let cluster = cluster();
    let web = json!({ "matchLabels": { "app": "web" } });
    let blue = json!({ "matchLabels": { "team": "blue" } });
    let block =
        |cidr: &str, except: &[&str]| json!([{ "ipBlock": { "cidr": cidr, "except": except } }]);
    for (peers, wanted) in [
        (json!(null), &*PEERS.join(" ")),
        (json!([]), &PEERS.join(" ")),
        (json!([{ "podSelector": web }]), "0.2"),
        (json!([{ "podSelector": {} }]), "0.2 0.3 0.4"),
        (json!([{ "namespaceSelector": blue }]), "1.2 1.3"),
        (
            json!([{ "namespaceSelector": blue, "podSelector": web }]),
            "1.2",
        ),
        (
            json!([{ "namespaceSelector": blue }, { "podSelector": web }]),
            "0.2 1.2 1.3",
        ),
        (
            json!([{ "namespaceSelector": {}, "podSelector": web }]),
            "0.2 1.2",
        ),
        (json!([{ "namespaceSelector": {} }]), PODS),
        (
            block("10.0.0.0/8", &["10.1.0.0/16", "10.244.0.0/16"]),
            "10.0.0.1",
        ),
        (block("2001:db8::/32", &[]), "2001:db8::1"),
        // These match nobody: they are invalid, of an unknown kind, or select no pods.
        (block("everywhere", &[]), ""),
        (block("10.0.0.0/8", &["?"]), ""),
        (json!([{ "planetSelector": {} }]), ""),
        (
            json!([{ "podSelector": { "matchLabels": { "app": "none" } } }]),
            "",
        ),
    ] {
        let spec = [
            json!({ "podSelector": {}, "ingress": [{ "from": peers }], "egress": [{ "to": peers }] }),
        ];
        for direction in Direction::ALL {
            let allowed = cluster.allowed(&spec, ("shop/db", direction), HTTP);
            assert_eq!(allowed.unwrap(), wanted, "{direction:?} {peers}");
        }
    }
}

#[test]
fn other_nodes_are_known_by_their_own_addresses() {
    let cluster = cluster();
    let admits_node = |cluster: &Cluster, cidr: &str, except: &[&str]| {
        let from = json!([{ "ipBlock": { "cidr": cidr, "except": except } }]);
        let spec = json!({ "podSelector": {}, "ingress": [{ "from": from }] });
        cluster
            .allowed(&[spec], ("shop/db", IN), HTTP)
            .unwrap()
            .contains("9.9")
    };
    assert!(admits_node(&cluster, "192.168.0.0/16", &[]));
    assert!(admits_node(&cluster, "10.244.0.0/16", &[]));
    assert!(!admits_node(&cluster, "0.0.0.0/0", &["192.168.1.0/24"]));
    assert!(!admits_node(&cluster, "192.0.2.0/24", &[]));
}

#[test]
fn ports_are_numbers_ranges_or_names() {
    let cluster = cluster();
    let is_open = |ports: &Value, pod: &str, port| {
        let spec = json!({ "podSelector": {}, "ingress": [{ "ports": ports }] });
        !cluster
            .allowed(&[spec], (pod, IN), port)
            .unwrap()
            .is_empty()
    };
    let numbers = json!([
        { "port": 80 }, { "protocol": "TCP", "port": 8000, "endPort": 8010 }, { "protocol": "UDP", "port": 53 },
        { "protocol": "SCTP" }, { "protocol": "QUIC", "port": 1 }, { "port": 9, "endPort": 8 },
    ]);
    let tried = [1, 8, 9, 53, 80, 7999, 8000, 8010, 8011];
    for (protocol, wanted) in [
        (PROTO_TCP, &[80, 8000, 8010][..]),
        (PROTO_UDP, &[53]),
        (PROTO_SCTP, &tried),
    ] {
        let open = tried
            .into_iter()
            .filter(|it| is_open(&numbers, "shop/web", (protocol, *it)));
        assert_eq!(open.collect::<Vec<_>>(), wanted);
    }
    // The name is looked up in the pod's own ports. If it isn't there, no port is allowed.
    let name = json!([{ "port": "http" }]);
    for (pod, wanted) in [
        ("shop/web", [true, false]),
        ("shop/api", [false, true]),
        ("shop/db", [false; 2]),
    ] {
        assert_eq!(
            [80, 8080].map(|it| is_open(&name, pod, (PROTO_TCP, it))),
            wanted,
            "{pod}"
        );
    }
    let udp = json!([{ "protocol": "UDP", "port": "http" }]);
    assert!(!is_open(&udp, "shop/web", (PROTO_UDP, 80)));

    // For outgoing traffic, the receiving pods' names count.
    let sent = |to: Value| {
        let rule = json!({ "to": to, "ports": [{ "port": "http" }, { "port": 443 }] });
        let spec = [json!({ "podSelector": {}, "policyTypes": ["Egress"], "egress": [rule] })];
        [80, 81, 8080, 443].map(|it| {
            cluster
                .allowed(&spec, ("shop/db", OUT), (PROTO_TCP, it))
                .unwrap()
        })
    };
    assert_eq!(
        sent(json!([{ "podSelector": {} }])),
        ["0.2", "", "0.3", "0.2 0.3 0.4"]
    );
    assert_eq!(sent(json!([]))[..3], ["0.2", "1.2", "0.3"]);
    let block = json!([{ "ipBlock": { "cidr": "10.244.0.0/16", "except": ["10.244.0.0/24"] } }]);
    assert_eq!(sent(block)[..3], ["", "1.2", ""]);
}

#[test]
fn policies_add_up() {
    let cluster = cluster();
    let allow = |app: &str, port: u16| {
        let from = json!([{ "podSelector": { "matchLabels": { "app": app } } }]);
        json!({ "podSelector": {}, "ingress": [{ "from": from, "ports": [{ "port": port }] }] })
    };
    let specs = [
        json!({ "podSelector": {} }),
        allow("web", 80),
        allow("api", 81),
        allow("db", 81),
    ];
    let allowed = |port| {
        cluster
            .allowed(&specs, ("shop/db", IN), (PROTO_TCP, port))
            .unwrap()
    };
    assert_eq!([80, 81, 82].map(allowed), ["0.2", "0.3 0.4", ""]);
}

#[test]
fn a_rule_set_depends_on_policies_but_not_on_which_pods_there_are() {
    let mut cluster = cluster();
    let specs = [json!({ "podSelector": {}, "ingress": [{ "from": [{ "podSelector": {} }] }] })];
    let before = cluster.rules(&specs, "shop/db").ingress.unwrap();
    assert_eq!(cluster.rules(&specs, "shop/web").ingress.unwrap(), before);
    assert_eq!(before.isolated_by(), ["shop/0"]);
    cluster.addresses.remove(&key("shop/api"));
    let after = cluster.rules(&specs, "shop/db").ingress.unwrap();
    assert_eq!(after.id(), before.id());
    assert_eq!(after.entries().len() + 1, before.entries().len());
    let other = cluster.rules(&[json!({ "podSelector": {} })], "shop/db");
    assert_ne!(other.ingress.unwrap().id(), before.id());
}
