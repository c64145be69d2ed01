mod shape;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;
use std::io::{BufRead as _, BufReader, Write as _};
use std::os::unix::net::UnixListener;

use overlay_core::cluster_state::{NetworkSpec, ServiceSpec, ServiceUpdate};
use overlay_core::health::Probe;
use overlay_core::policy::{PolicyRule, Selector};
use serde::de::DeserializeOwned;
use serde_json::json;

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
    | Selector::Stack(_)
    | Selector::Addresses(_)) = Selector::Any;
    let (Probe::Tcp(_) | Probe::Http(..)) = Probe::Tcp(1);
    for (fields, values) in [
        (
            selectors,
            &["any", "outside", "service", "container", "dns", "stack"][..],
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
        let listed: Names = route.names.split_whitespace().map(str::to_owned).collect();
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

#[test]
fn the_entries_of_the_previous_release_are_frozen() {
    let entries = ROUTES.iter().flat_map(|route| {
        [route.line]
            .into_iter()
            .chain(route.names.split_whitespace())
    });
    let bytes = entries.clone().flat_map(str::bytes);
    let checksum = bytes.fold(0_u32, |sum, byte| {
        sum.wrapping_mul(31).wrapping_add(byte.into())
    });
    assert_eq!(
        (Release::OLDEST, entries.count(), checksum),
        (Release(0, 9, 0), 281, 4_104_408_260),
        "that release's entries keep their names, and its agent refuses a new field even with its default \
         value, so leave the field out of such requests before you count it here"
    );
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

/// Serves one connection, and returns the request lines. Without a `version`, the agent lacks the route for it.
fn serve_as_release(listener: &UnixListener, version: Option<&str>) -> Vec<String> {
    let stream = listener.accept().unwrap().0;
    let mut lines = BufReader::new(&stream).lines().map_while(Result::ok);
    let mut requests = Vec::new();
    while let Some(request) = lines.next() {
        lines.find(String::is_empty);
        let is_unknown = version.is_none() && request.contains("/v1/version");
        let status = if is_unknown { 404 } else { 200 };
        let body = json!({"version": version}).to_string();
        let head = format!("HTTP/1.1 {status} \r\ncontent-length: {}", body.len());
        write!(&stream, "{head}\r\n\r\n{body}").unwrap();
        requests.push(request.replace(" HTTP/1.1", ""));
    }
    requests
}

/// Posts to an agent with this version. Returns the client's error, and the requests that the agent has got.
fn post_to_release(version: Option<&str>, path: &str) -> (Option<String>, String) {
    let dir = tempfile::tempdir().unwrap();
    let instance = Instance::new("old")
        .unwrap()
        .at(dir.path().join("api.sock"));
    let listener = UnixListener::bind(instance.socket()).unwrap();
    std::thread::scope(|scope| {
        let agent = scope.spawn(|| serve_as_release(&listener, version));
        let call = client::fetch::<()>(&instance, Method::POST, path, None);
        // The connection ends with the runtime.
        let result = tokio::runtime::Runtime::new().unwrap().block_on(call);
        let error = result.err().map(|error| error.to_string());
        (error, agent.join().unwrap().join(", "))
    })
}

#[test]
fn the_client_sends_nothing_to_an_agent_that_is_too_old() {
    for (version, shown) in [(Some("0.8.0"), "0.8.0"), (None, "0.3.0 or earlier")] {
        let refusal = format!(
            "the running agent has version {shown}, but this program needs 0.9.0 or later: \
             upgrade to 0.9.0 first, or stop all agents and reboot their hosts"
        );
        assert_eq!(
            post_to_release(version, "/v1/keys/rotate"),
            (Some(refusal), "GET /v1/version".to_owned())
        );
    }
    for version in ["0.9.0", "0.10.0-rc1", "0.10.0", "1.0.0"] {
        assert_eq!(
            post_to_release(Some(version), "/v1/keys/rotate"),
            (None, "GET /v1/version, POST /v1/keys/rotate".to_owned())
        );
    }
}

#[test]
fn an_agent_of_any_release_can_be_detached() {
    assert_eq!(
        post_to_release(Some("0.8.0"), "/v1/detach"),
        (None, "POST /v1/detach".to_owned())
    );
}
