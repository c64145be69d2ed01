//! All that a request may contain, and since which release.
//!
//! | name | meaning |
//! |---|---|
//! | `publish.port` | a field, here one of an object or of the objects in an array |
//! | `labels.*` | any field of a map |
//! | `action=deny` | an enum value |
//! | `?cluster` | a query parameter |
//!
//! Released entries don't change. Anything new is a route or an [`Addition`] of the next release.

use super::{Addition, Release, Route};

const V0_1: Release = Release(0, 1, 0);
const V0_2: Release = Release(0, 2, 0);
const V0_3: Release = Release(0, 3, 0);
const V0_4: Release = Release(0, 4, 0);
const V0_6: Release = Release(0, 6, 0);
const V0_7: Release = Release(0, 7, 0);
const V0_8: Release = Release(0, 8, 0);

/// See [`CreateQuery`](crate::CreateQuery).
const IF_NOT_EXISTS: Addition = choice(V0_4, "?if_not_exists");

pub(super) const ROUTES: &[Route] = &[
    route(V0_4, "GET /v1/version", ""),
    route(V0_1, "GET /v1/status", ""),
    route(V0_1, "GET /v1/overview", "?cluster"),
    route(V0_1, "GET /v1/metrics", ""),
    route(V0_1, "GET /v1/vteps", ""),
    route(V0_1, "GET /v1/mdb", ""),
    route(V0_7, "POST /v1/paths/check", "encrypted"),
    route(V0_1, "POST /v1/detach", "force"),
    route(V0_1, "POST /v1/verify", "repair"),
    route(V0_8, "POST /v1/findings", ""),
    route(V0_3, "POST /v1/monitor", "after"),
    route(V0_7, "POST /v1/cluster/verify", "repair"),
    route(V0_7, "POST /v1/hosts/{host}/monitor", "after"),
    route(V0_7, "GET /v1/hosts/{host}/report", ""),
    route(
        V0_1,
        "POST /v1/trace",
        "from to network protocol protocol=icmp protocol=tcp protocol=udp port size",
    )
    .with(&[hint(
        V0_8,
        "connect connect=cluster connect=anywhere",
        "null",
    )]),
    route(V0_2, "POST /v1/datapath/try", "hook hook=xdp hook=tcx"),
    route(
        V0_2,
        "POST /v1/datapath/end",
        "speed speed.containers speed.host",
    ),
    // Networks
    route(V0_1, "GET /v1/networks", ""),
    route(
        V0_1,
        "POST /v1/networks",
        "name subnets gateways ip_range ipv6 vni internal encrypted
         multicast multicast=snoop multicast=flood multicast=off",
    )
    .with(&[
        field(V0_2, "labels labels.*", "{}"),
        field(
            V0_4,
            "policy_default policy_default=allow policy_default=audit policy_default=deny",
            "\"allow\"",
        ),
        IF_NOT_EXISTS,
    ]),
    route(V0_1, "GET /v1/networks/{name}", ""),
    route(V0_1, "DELETE /v1/networks/{name}", ""),
    route(V0_3, "POST /v1/networks/{name}/update", "encrypted").with(&[
        field(V0_4, "ingress ingress=docker ingress=overlay-dp", "null"),
        hint(V0_6, "force", "false"),
    ]),
    route(
        V0_6,
        "POST /v1/ingress/check",
        "to to=docker to=overlay-dp subnet ports ports.host_port ports.port ports.count
         ports.protocol ports.protocol=tcp ports.protocol=udp",
    )
    .with(&[field(V0_7, "ipv6", "false")]),
    route(V0_1, "POST /v1/docker/networks", "name everywhere"),
    route(V0_1, "GET /v1/fdb", ""),
    route(V0_1, "POST /v1/fdb", "network mac vtep ips").with(&[IF_NOT_EXISTS]),
    route(V0_1, "DELETE /v1/fdb", "network mac"),
    route(V0_1, "GET /v1/keys", ""),
    route(V0_1, "POST /v1/keys/rotate", ""),
    // Containers
    route(V0_1, "GET /v1/containers", ""),
    route(
        V0_1,
        "POST /v1/containers",
        "name network netns netns.name netns.pid netns.path aliases service resolv_conf ip mac
         ifname attachment attachment.owner attachment.id limit limit.rate limit.burst
         publish publish.host_ip publish.host_port publish.port
         publish.protocol publish.protocol=tcp publish.protocol=udp",
    )
    .with(&[
        field(V0_2, "allow_ips", "[]"),
        // Release 0.1.0 has no use for it, because it doesn't enforce NetworkPolicy objects.
        hint(V0_2, "pod pod.namespace pod.name pod.uid", "null"),
        field(V0_3, "publish.count", "1"),
        choice(V0_3, "publish.protocol=sctp"),
        field(
            V0_3,
            "ingress_limit ingress_limit.rate ingress_limit.burst",
            "null",
        ),
        field(V0_3, "allow_prefixes", "[]"),
        hint(V0_3, "config_differences", "[]"),
        hint(V0_3, "runtime_binds_ports", "false"),
        IF_NOT_EXISTS,
    ]),
    route(V0_1, "DELETE /v1/containers", "name network"),
    route(V0_1, "GET /v1/attachments", ""),
    route(V0_1, "DELETE /v1/attachments", "owner id ifname"),
    route(V0_1, "POST /v1/attachments/check", "owner id ifname"),
    // Services
    route(V0_1, "GET /v1/services", ""),
    route(
        V0_1,
        "POST /v1/services",
        "name network mode mode=vip mode=dnsrr ip
         publish publish.host_port publish.port
         publish.protocol publish.protocol=tcp publish.protocol=udp
         check check.probe check.probe=tcp check.probe=http
         check.interval_ms check.timeout_ms check.retries",
    )
    .with(&[
        field(V0_3, "publish.count", "1"),
        field(
            V0_4,
            "balancing balancing.sticky balancing.prefer_local",
            r#"{"prefer_local":false,"sticky":false}"#,
        ),
        IF_NOT_EXISTS,
    ]),
    route(V0_1, "GET /v1/services/{name}", ""),
    route(V0_1, "DELETE /v1/services/{name}", ""),
    route(
        V0_3,
        "POST /v1/services/{name}/update",
        "publish_rm publish_rm.host_ports publish_rm.ports
         publish_rm.protocol publish_rm.protocol=tcp publish_rm.protocol=udp
         publish_add publish_add.host_port publish_add.port publish_add.count
         publish_add.protocol publish_add.protocol=tcp publish_add.protocol=udp
         no_check check check.probe check.probe=tcp check.probe=http
         check.interval_ms check.timeout_ms check.retries",
    )
    .with(&[field(V0_4, "sticky prefer_local", "null")]),
    // Policies
    route(V0_1, "GET /v1/policies", ""),
    route(
        V0_1,
        "POST /v1/policies",
        "name network ports protocol protocol=tcp protocol=udp protocol=icmp
         to to=any to=outside to=service from from=any from=outside from=service
         action action=allow action=deny",
    )
    .with(&[
        choice(V0_2, "to=container"),
        choice(V0_2, "from=container"),
        // It skips a check that release 0.1.0 doesn't make.
        hint(V0_2, "force", "false"),
        field(
            V0_3,
            "direction direction=ingress direction=egress",
            "\"ingress\"",
        ),
        choice(V0_4, "to=dns"),
        choice(V0_4, "from=dns"),
        field(V0_4, "audit", "false"),
        IF_NOT_EXISTS,
    ]),
    route(V0_1, "GET /v1/policies/{name}", ""),
    route(V0_1, "DELETE /v1/policies/{name}", ""),
    route(V0_1, "GET /v1/policy-defaults", ""),
    route(
        V0_1,
        "POST /v1/policy-defaults",
        "network action action=allow action=deny",
    )
    .with(&[choice(V0_4, "action=audit")]),
    route(V0_4, "GET /v1/networks/{name}/audit", ""),
    route(V0_4, "DELETE /v1/networks/{name}/audit", ""),
    // The cluster
    route(V0_1, "GET /v1/hosts", ""),
    route(V0_1, "GET /v1/hosts/{host}", ""),
    route(V0_1, "DELETE /v1/hosts/{host}", "force"),
    route(V0_1, "POST /v1/hosts/{host}/role", "manager").with(&[
        // It skips a check that earlier releases don't make.
        hint(V0_4, "force", "false"),
    ]),
    route(V0_1, "POST /v1/token", "manager rotate"),
    route(V0_3, "GET /v1/tokens", ""),
    route(V0_3, "POST /v1/tokens", "manager ttl_s uses").with(&[IF_NOT_EXISTS]),
    route(V0_3, "DELETE /v1/tokens/{id}", ""),
    route(V0_1, "GET /v1/cluster", ""),
    route(V0_1, "GET /v1/cluster/backup", ""),
    route(V0_3, "POST /v1/cluster/recover", "force trust"),
    route(V0_3, "POST /v1/cluster/rotate-ca", ""),
    route(
        V0_3,
        "POST /v1/cluster/nat-traversal",
        "on port tls_port relays",
    ),
    route(V0_4, "POST /v1/cluster/nat-traversal/listen", "port"),
    route(V0_4, "POST /v1/cluster/encryption", "on"),
];

pub(super) const fn route(since: Release, line: &'static str, names: &'static str) -> Route {
    Route {
        since,
        line,
        names,
        additions: &[],
    }
}

impl Route {
    pub(super) const fn with(self, additions: &'static [Addition]) -> Route {
        Route { additions, ..self }
    }
}

/// A field that older agents must not ignore, unless it has its default value.
pub(super) const fn field(since: Release, names: &'static str, default: &'static str) -> Addition {
    Addition {
        default: Some(default),
        ..choice(since, names)
    }
}

/// A field that older agents can do without.
pub(super) const fn hint(since: Release, names: &'static str, default: &'static str) -> Addition {
    Addition {
        is_hint: true,
        ..field(since, names, default)
    }
}

/// An enum value or a query parameter, which a request only has if it is meant.
pub(super) const fn choice(since: Release, names: &'static str) -> Addition {
    Addition {
        since,
        names,
        default: None,
        is_hint: false,
    }
}
