mod shape;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;
use std::io::{BufRead as _, BufReader, Write as _};
use std::os::unix::net::UnixListener;

use overlay_core::cluster_state::{NetworkSpec, ServiceSpec, ServiceUpdate};
use overlay_core::health::Probe;
use overlay_core::policy::{PolicyRule, Selector};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::json;

use super::routes::{choice, field, hint, route};
use super::*;
use crate::admin::{
    EncryptionRequest, HostRemove, RecoverRequest, Role, TokenRequest, VerifyRequest,
};
use crate::datapath::{TrialEnd, TrialStart};
use crate::docker::DockerCreate;
use crate::monitor::MonitorRequest;
use crate::nat_traversal::{ListenRequest, NatTraversalRequest};
use crate::overview::OverviewQuery;
use crate::policies::{PolicyAdd, PolicyDefault};
use crate::tokens::TokenCreate;
use crate::trace::TraceRequest;
use crate::{
    Attachment, AttachmentRef, ContainerAdd, ContainerRemove, CreateQuery, Detach, FdbAdd,
    FdbRemove, Instance, NetworkUpdate, client,
};

type Names = BTreeSet<String>;

fn names<T: DeserializeOwned>() -> Names {
    shape::names::<T>(&[])
}

/// The names in `T`, which flattens an `Inner` in its field `inner`. Serde doesn't list the fields
/// of such a struct, so they are read from the `Debug` output of an `example`.
fn flattened<T, Inner>(inner: &str, example: Value) -> Names
where
    T: DeserializeOwned + Debug,
    Inner: DeserializeOwned,
{
    let text = format!("{:#?}", serde_json::from_value::<T>(example).unwrap());
    let lines = text.lines().filter_map(|line| line.strip_prefix("    "));
    let fields = lines.filter_map(|line| Some(line.split_once(':')?.0));
    let mut all = names::<Inner>();
    for field in fields.filter(|it| !it.starts_with(' ') && *it != inner) {
        all.insert(field.to_owned());
        all.extend(shape::names::<T>(&[field]));
    }
    all
}

/// Adds the values of enums that parse a string themselves. Serde can't list those, so a new variant
/// fails to compile here until it is named.
fn with_parsed_values(mut all: Names, selectors: &[&str], probes: &[&str]) -> Names {
    let (Selector::Any
    | Selector::Outside
    | Selector::Service(_)
    | Selector::Container(_)
    | Selector::Dns(_)
    | Selector::Addresses(_)) = Selector::Any;
    let (Probe::Tcp(_) | Probe::Http(..)) = Probe::Tcp(1);
    for (fields, values) in [
        (
            selectors,
            &["any", "outside", "service", "container", "dns"][..],
        ),
        (probes, &["tcp", "http"]),
    ] {
        for field in fields {
            all.extend(values.iter().map(|value| format!("{field}={value}")));
        }
    }
    all
}

#[test]
fn every_field_and_value_of_a_request_is_listed() {
    let attachment =
        flattened::<AttachmentRef, Attachment>("attachment", json!({"owner": "", "id": ""}));
    let policy = flattened::<PolicyAdd, PolicyRule>("rule", json!({"name": "", "network": ""}));
    let query = names::<OverviewQuery>().into_iter();
    let checked = |all| with_parsed_values(all, &[], &["check.probe"]);
    let mut types = BTreeMap::from([
        (
            "GET /v1/overview",
            query.map(|it| format!("?{it}")).collect(),
        ),
        ("POST /v1/detach", names::<Detach>()),
        ("POST /v1/verify", names::<VerifyRequest>()),
        ("POST /v1/monitor", names::<MonitorRequest>()),
        ("POST /v1/cluster/verify", names::<VerifyRequest>()),
        ("POST /v1/hosts/{host}/monitor", names::<MonitorRequest>()),
        ("POST /v1/trace", names::<TraceRequest>()),
        ("POST /v1/datapath/try", names::<TrialStart>()),
        ("POST /v1/datapath/end", names::<TrialEnd>()),
        ("POST /v1/networks", names::<NetworkSpec>()),
        ("POST /v1/networks/{name}/update", names::<NetworkUpdate>()),
        (
            "POST /v1/ingress/check",
            names::<crate::ingress::IngressCheck>(),
        ),
        ("POST /v1/docker/networks", names::<DockerCreate>()),
        ("POST /v1/paths/check", names::<crate::paths::PathCheck>()),
        ("POST /v1/fdb", names::<FdbAdd>()),
        ("DELETE /v1/fdb", names::<FdbRemove>()),
        ("POST /v1/containers", names::<ContainerAdd>()),
        ("DELETE /v1/containers", names::<ContainerRemove>()),
        ("DELETE /v1/attachments", attachment.clone()),
        ("POST /v1/attachments/check", attachment),
        ("POST /v1/services", checked(names::<ServiceSpec>())),
        (
            "POST /v1/services/{name}/update",
            checked(names::<ServiceUpdate>()),
        ),
        (
            "POST /v1/policies",
            with_parsed_values(policy, &["to", "from"], &[]),
        ),
        ("POST /v1/policy-defaults", names::<PolicyDefault>()),
        ("DELETE /v1/hosts/{host}", names::<HostRemove>()),
        ("POST /v1/hosts/{host}/role", names::<Role>()),
        ("POST /v1/cluster/encryption", names::<EncryptionRequest>()),
        (
            "POST /v1/cluster/nat-traversal/listen",
            names::<ListenRequest>(),
        ),
        ("POST /v1/token", names::<TokenRequest>()),
        ("POST /v1/tokens", names::<TokenCreate>()),
        ("POST /v1/cluster/recover", names::<RecoverRequest>()),
        (
            "POST /v1/cluster/nat-traversal",
            names::<NatTraversalRequest>(),
        ),
    ]);
    for kind in "networks services policies containers fdb tokens".split(' ') {
        let query = names::<CreateQuery>().into_iter();
        let line = format!("POST /v1/{kind}");
        let (_, all) = types.iter_mut().find(|(it, _)| **it == line).unwrap();
        all.extend(query.map(|it| format!("?{it}")));
    }
    for route in ROUTES {
        let listed: Names = route.names().map(|(_, name)| name.to_owned()).collect();
        let actual = types.remove(route.line).unwrap_or_default();
        let differing: Vec<_> = listed.symmetric_difference(&actual).collect();
        assert!(
            differing.is_empty(),
            "{}: the request's type and requests/routes.rs differ in {differing:?}",
            route.line
        );
    }
    assert!(types.is_empty(), "not listed: {:?}", types.keys());
}

/// Released agents can't learn anything, so a new name must have a later release.
#[test]
fn the_entries_of_releases_are_frozen() {
    let mut counts: BTreeMap<Release, usize> = BTreeMap::new();
    for route in ROUTES {
        for since in route.names().map(|(since, _)| since).chain([route.since]) {
            *counts.entry(since).or_default() += 1;
        }
    }
    let own = Release::parse(env!("CARGO_PKG_VERSION")).unwrap();
    assert!(counts.keys().all(|since| *since <= own));
    let released = [
        Release(0, 1, 0),
        Release(0, 2, 0),
        Release(0, 3, 0),
        Release(0, 4, 0),
        Release(0, 5, 0),
        Release(0, 6, 0),
        Release(0, 7, 0),
        Release(0, 8, 0),
    ];
    let count = |release| counts.get(&release).copied().unwrap_or(0);
    assert_eq!(released.map(count), [151, 18, 53, 30, 0, 13, 8, 4]);
}

/// The client omits a field that has its listed default, so the agent must assume the same value.
#[test]
fn the_listed_defaults_are_the_real_ones() {
    fn complete<T: Serialize + DeserializeOwned>(body: Value) -> Value {
        serde_json::to_value(serde_json::from_value::<T>(body).unwrap()).unwrap()
    }
    for route in ROUTES.iter().filter(|it| !it.additions.is_empty()) {
        // One body with the fields that any of these requests must have.
        let least = json!({
            "name": "a", "network": "n", "netns": {"pid": 1}, "ifname": "eth0",
            "publish": [{"host_port": 1, "port": 1}],
            "manager": false, "mac": "02:00:00:00:00:01", "vtep": "192.0.2.1", "ips": [], "action": "allow",
        });
        let body = match route.line {
            "POST /v1/networks" => complete::<NetworkSpec>(least),
            "POST /v1/containers" => complete::<ContainerAdd>(least),
            "POST /v1/services" => complete::<ServiceSpec>(least),
            "POST /v1/networks/{name}/update" => complete::<NetworkUpdate>(least),
            "POST /v1/services/{name}/update" => complete::<ServiceUpdate>(least),
            "POST /v1/policies" => complete::<PolicyAdd>(least),
            "POST /v1/policy-defaults" => complete::<PolicyDefault>(least),
            "POST /v1/fdb" => complete::<FdbAdd>(least),
            "POST /v1/tokens" => complete::<TokenCreate>(least),
            "POST /v1/hosts/{host}/role" => complete::<Role>(least),
            "POST /v1/ingress/check" => complete::<crate::ingress::IngressCheck>(
                json!({"to": "docker", "subnet": "10.0.1.0/24", "ports": []}),
            ),
            "POST /v1/trace" => complete::<TraceRequest>(
                json!({"from": "a", "to": "b", "protocol": "tcp", "port": 80}),
            ),
            line => panic!("{line} is missing here"),
        };
        let request = Outgoing::to(Some(route), &Uri::default(), Some(body));
        let used: Vec<_> = request.used.iter().map(|it| it.name()).collect();
        assert!(used.is_empty(), "{}: {used:?}", route.line);
    }
}

fn parse(line: &str) -> (Method, Uri) {
    let (method, uri) = line.split_once(' ').unwrap();
    (method.parse().unwrap(), uri.parse().unwrap())
}

#[test]
fn the_agent_refuses_what_is_not_listed() {
    let field = |name: &str| Err(Unknown::Field(name.to_owned()));
    let parameter = Err(Unknown::Parameter("all".to_owned()));
    for (line, body, expected) in [
        ("HEAD /v1/status", "", Ok(())),
        ("GET /v1/overview?cluster=true", "", Ok(())),
        ("POST /v1/networks", r#"{"labels":{"a.b":"c"}}"#, Ok(())),
        ("GET /v1/networks/", "", Err(Unknown::Path)),
        ("GET /v1/networks/a/b", "", Err(Unknown::Path)),
        ("PUT /v1/networks/a", "", Err(Unknown::Method)),
        ("GET /v1/overview?cluster=true&all", "", parameter),
        ("DELETE /v1/networks/a", r#"{"force":true}"#, field("force")),
        (
            "POST /v1/policies",
            r#"{"name":"a","log":true}"#,
            field("log"),
        ),
        (
            "POST /v1/containers",
            r#"{"limit.rate":1}"#,
            field("limit.rate"),
        ),
        (
            "POST /v1/containers",
            r#"{"publish":[{"port":1},{"mode":"host"}]}"#,
            field("publish.mode"),
        ),
    ] {
        let (method, uri) = parse(line);
        assert_eq!(check(&method, &uri, body.as_bytes()), expected, "{line}");
    }
}

#[test]
fn the_client_knows_which_release_a_request_needs() {
    let containers = "POST /v1/containers";
    for (line, body, minor) in [
        ("GET /v1/networks", json!(null), 1),
        ("POST /v1/networks/a/update", json!({"encrypted": true}), 3),
        ("POST /v1/networks", json!({"labels": {"a": ""}}), 2),
        (
            "POST /v1/policies",
            json!({"to": "service:container", "force": true}),
            1,
        ),
        (
            "POST /v1/policies",
            json!({"to": "container:a", "direction": "ingress"}),
            2,
        ),
        (
            "POST /v1/policies",
            json!({"to": "container:a", "direction": "egress"}),
            3,
        ),
        (
            containers,
            json!({"pod": {"name": "a"}, "runtime_binds_ports": true}),
            1,
        ),
        (
            containers,
            json!({"publish": [{"count": 1, "protocol": "udp"}]}),
            1,
        ),
        (
            containers,
            json!({"publish": [{"count": 2}, {"count": 1}]}),
            3,
        ),
        (containers, json!({"publish": [{"protocol": "sctp"}]}), 3),
    ] {
        let (method, uri) = parse(line);
        let mut request = Outgoing::new(&method, &uri, Some(body.clone()));
        assert_eq!(request.depends_on_agent(), minor > 1, "{line} {body}");
        for agent in 1..=4 {
            let adapted = request.adapt_to(Release(0, agent, 0));
            assert_eq!(adapted.is_ok(), agent >= minor, "{line} {body}: 0.{agent}");
        }
    }
}

/// This version refuses unknown fields, so the next one's client must not send them needlessly.
#[test]
fn a_later_client_omits_defaults_and_hints() {
    const NEXT: Release = Release(9, 0, 0);
    const ROUTE: Route = route(Release::FIRST, "POST /a", "old").with(&[
        field(NEXT, "new", "false"),
        hint(NEXT, "note", "null"),
        choice(NEXT, "?all"),
    ]);
    let send = |uri: &str, body: Value| {
        let mut request = Outgoing::to(Some(&ROUTE), &uri.parse().unwrap(), Some(body));
        if request.depends_on_agent() {
            request.adapt_to(Release::STRICT).ok()?;
        }
        request.body
    };
    let old = Some(json!({"old": 1}));
    assert_eq!(
        send("/a", json!({"old": 1, "new": false, "note": null})),
        old
    );
    assert_eq!(send("/a", json!({"old": 1, "note": "x"})), old);
    assert_eq!(send("/a", json!({"old": 1, "new": true})), None);
    assert_eq!(send("/a?all=1", json!({"old": 1})), None);
}

/// Serves one connection as a released agent does, and returns the request lines.
fn serve_as_release(listener: &UnixListener, version: &str) -> Vec<String> {
    let stream = listener.accept().unwrap().0;
    let mut lines = BufReader::new(&stream).lines().map_while(Result::ok);
    let mut requests = Vec::new();
    while let Some(request) = lines.next() {
        lines.find(String::is_empty);
        let (status, body) = match request.contains("/v1/version") {
            true => (
                404,
                json!({"error": "the API has no such path"}).to_string(),
            ),
            false => (200, json!({"version": version}).to_string()),
        };
        let head = format!("HTTP/1.1 {status} \r\ncontent-length: {}", body.len());
        write!(&stream, "{head}\r\n\r\n{body}").unwrap();
        let is_last = request.starts_with("POST");
        requests.push(request.replace(" HTTP/1.1", ""));
        if is_last {
            break;
        }
    }
    requests
}

#[test]
fn a_refusal_names_the_newest_release_that_the_request_needs() {
    let body = json!({"direction": "egress", "to": "dns:example.com"});
    let mut request = Outgoing::new(&Method::POST, &Uri::from_static("/v1/policies"), Some(body));
    let refusal = request.adapt_to(Release::FIRST).unwrap_err().to_string();
    assert!(refusal.contains("needs 0.4.0"), "{refusal}");
}

#[test]
fn the_client_sends_nothing_to_an_agent_that_is_too_old() {
    let dir = tempfile::tempdir().unwrap();
    let instance = Instance::new("old")
        .unwrap()
        .at(dir.path().join("api.sock"));
    let listener = UnixListener::bind(instance.socket()).unwrap();
    let add_policy = |version, direction| {
        std::thread::scope(|scope| {
            let agent = scope.spawn(|| serve_as_release(&listener, version));
            let body = json!({"direction": direction});
            let call = client::fetch(&instance, Method::POST, "/v1/policies", Some(&body));
            let result = tokio::runtime::Runtime::new().unwrap().block_on(call);
            (
                result.err().map(|it| it.to_string()),
                agent.join().unwrap().join(", "),
            )
        })
    };
    let (asks, posts) = ("GET /v1/version, GET /v1/status", "POST /v1/policies");
    let refusal =
        format!("the running agent has version 0.2.0, but 'direction' needs 0.3.0: {RESTART}");
    assert_eq!(
        add_policy("0.2.0", "egress"),
        (Some(refusal), asks.to_owned())
    );
    assert_eq!(
        add_policy("0.3.0", "egress"),
        (None, format!("{asks}, {posts}"))
    );
    assert_eq!(add_policy("0.2.0", "ingress"), (None, posts.to_owned()));
}
