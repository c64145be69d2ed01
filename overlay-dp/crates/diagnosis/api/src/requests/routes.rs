//! All that a request may contain.
//!
//! | name | meaning |
//! |---|---|
//! | `publish.port` | a field, here one of an object or of the objects in an array |
//! | `labels.*` | any field of a map |
//! | `action=deny` | an enum value |
//! | `?cluster` | a query parameter |
//!
//! Released entries are never removed.

use super::Route;

pub(super) const ROUTES: &[Route] = &[
    route("GET /v1/version", ""),
    route("GET /v1/status", ""),
    route("GET /v1/overview", "?cluster"),
    route("GET /v1/metrics", ""),
    route("GET /v1/vteps", ""),
    route("GET /v1/mdb", ""),
    route("POST /v1/paths/check", "encrypted"),
    route("POST /v1/detach", "force"),
    route("POST /v1/verify", "repair"),
    route("POST /v1/findings", ""),
    route("POST /v1/monitor", "after"),
    route("POST /v1/cluster/verify", "repair"),
    route("POST /v1/hosts/{host}/monitor", "after"),
    route("GET /v1/hosts/{host}/report", ""),
    route(
        "POST /v1/trace",
        "from to network protocol protocol=icmp protocol=tcp protocol=udp port size
         connect connect=cluster connect=anywhere",
    ),
    route("POST /v1/datapath/try", "hook hook=xdp hook=tcx"),
    route("POST /v1/datapath/end", "speed speed.containers speed.host"),
    // Networks
    route("GET /v1/networks", ""),
    route(
        "POST /v1/networks",
        "name subnets gateways ip_range ipv6 vni internal encrypted
         multicast multicast=snoop multicast=flood multicast=off labels labels.*
         policy_default policy_default=allow policy_default=audit policy_default=deny
         ?if_not_exists",
    ),
    route("GET /v1/networks/{name}", ""),
    route("DELETE /v1/networks/{name}", ""),
    route(
        "POST /v1/networks/{name}/update",
        "encrypted ingress ingress=docker ingress=overlay-dp force",
    ),
    route(
        "POST /v1/ingress/check",
        "to to=docker to=overlay-dp subnet
         ports ports.host_port ports.port ports.count ports.protocol ports.protocol=tcp
         ports.protocol=udp ipv6",
    ),
    route("POST /v1/docker/networks", "name everywhere"),
    route("GET /v1/fdb", ""),
    route("POST /v1/fdb", "network mac vtep ips ?if_not_exists"),
    route("DELETE /v1/fdb", "network mac"),
    route("GET /v1/keys", ""),
    route("POST /v1/keys/rotate", ""),
    // Containers
    route("GET /v1/containers", ""),
    route(
        "POST /v1/containers",
        "name network netns netns.name netns.pid netns.path aliases service resolv_conf ip mac
         ifname attachment attachment.owner attachment.id limit limit.rate limit.burst
         publish publish.host_ip publish.host_port publish.port publish.protocol
         publish.protocol=tcp publish.protocol=udp publish.count publish.protocol=sctp allow_ips
         pod pod.namespace pod.name pod.uid ingress_limit ingress_limit.rate ingress_limit.burst
         allow_prefixes config_differences runtime_binds_ports ?if_not_exists",
    ),
    route("DELETE /v1/containers", "name network"),
    route("GET /v1/attachments", ""),
    route("DELETE /v1/attachments", "owner id ifname"),
    route("POST /v1/attachments/check", "owner id ifname"),
    // Services
    route("GET /v1/services", ""),
    route(
        "POST /v1/services",
        "name network mode mode=vip mode=dnsrr ip
         publish publish.host_port publish.port publish.protocol publish.protocol=tcp
         publish.protocol=udp publish.count
         check check.probe check.probe=tcp check.probe=http check.interval_ms check.timeout_ms
         check.retries balancing balancing.sticky balancing.prefer_local balancing.hold ?if_not_exists",
    ),
    route("GET /v1/services/{name}", ""),
    route("DELETE /v1/services/{name}", ""),
    route(
        "POST /v1/services/{name}/update",
        "publish_rm publish_rm.host_ports publish_rm.ports publish_rm.protocol
         publish_rm.protocol=tcp publish_rm.protocol=udp
         publish_add publish_add.host_port publish_add.port publish_add.count
         publish_add.protocol publish_add.protocol=tcp publish_add.protocol=udp no_check
         check check.probe check.probe=tcp check.probe=http check.interval_ms check.timeout_ms
         check.retries sticky prefer_local hold",
    ),
    // Policies
    route("GET /v1/policies", ""),
    route(
        "POST /v1/policies",
        "name network ports protocol protocol=tcp protocol=udp protocol=icmp
         to to=any to=outside to=service to=container to=dns to=stack
         from from=any from=outside from=service from=container from=dns from=stack
         action action=allow action=deny force direction direction=ingress direction=egress audit
         ?if_not_exists",
    ),
    route("GET /v1/policies/{name}", ""),
    route("DELETE /v1/policies/{name}", ""),
    route("GET /v1/policy-defaults", ""),
    route(
        "POST /v1/policy-defaults",
        "network action action=allow action=deny action=audit",
    ),
    route("GET /v1/networks/{name}/audit", ""),
    route("DELETE /v1/networks/{name}/audit", ""),
    // The cluster
    route("GET /v1/hosts", ""),
    route("GET /v1/hosts/{host}", ""),
    route("DELETE /v1/hosts/{host}", "force"),
    route("POST /v1/hosts/{host}/role", "manager force"),
    route("POST /v1/token", "manager rotate"),
    route("GET /v1/tokens", ""),
    route("POST /v1/tokens", "manager ttl_s uses ?if_not_exists"),
    route("DELETE /v1/tokens/{id}", ""),
    route("GET /v1/cluster", ""),
    route("GET /v1/cluster/backup", ""),
    route("POST /v1/cluster/recover", "force trust"),
    route("POST /v1/cluster/rotate-ca", ""),
    route("POST /v1/cluster/nat-traversal", "on port tls_port relays"),
    route("POST /v1/cluster/nat-traversal/listen", "port"),
    route("POST /v1/cluster/encryption", "on"),
];

const fn route(line: &'static str, names: &'static str) -> Route {
    Route { line, names }
}
