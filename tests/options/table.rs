//! The options. `NET` stands for the network's name, and `V4` and `V6` for the start of its addresses.

/// The options of the container `peer`, which rows without a network of their own can reach.
pub const PEER: &str = "--network NET --ip V4.200 --network-alias nickname --hostname machine";

/// What happens on our network. On the engine's bridge, each row works.
#[derive(Clone, Copy, Debug, Default)]
pub enum Outcome {
    #[default]
    Works,
    /// The command fails with these words.
    Refused(&'static str),
    /// The container starts, and `verify` and the log have these words.
    Reported(&'static str),
}

/// Some options, and how to see their effect.
#[derive(Debug, Default)]
pub struct Row {
    /// The options of `network create`.
    pub network: &'static str,
    /// The options of `run`.
    pub run: &'static str,
    /// Commands for the container `tested`, once it runs.
    pub then: &'static [&'static str],
    /// The container's first command, which gets no second attempt.
    pub script: &'static str,
    /// A part of its output.
    pub expected: &'static str,
    /// Whether another machine gets `/hosts` from the host's port 8080.
    pub is_published: bool,
    pub outcome: Outcome,
}

impl Row {
    fn run(self, run: &'static str) -> Row {
        Row { run, ..self }
    }

    fn then(self, then: &'static [&'static str]) -> Row {
        Row { then, ..self }
    }

    fn shows(self, script: &'static str, expected: &'static str) -> Row {
        Row {
            script,
            expected,
            ..self
        }
    }

    fn pings(self, script: &'static str) -> Row {
        self.shows(script, " 1 packets received")
    }

    fn serves(self) -> Row {
        Row {
            is_published: true,
            script: "httpd -h /etc",
            ..self
        }
    }

    fn refused(self, words: &'static str) -> Row {
        Row {
            outcome: Outcome::Refused(words),
            ..self
        }
    }

    fn reported(self, words: &'static str) -> Row {
        Row {
            outcome: Outcome::Reported(words),
            ..self
        }
    }
}

fn network(network: &'static str) -> Row {
    Row {
        network,
        script: "true",
        ..Row::default()
    }
}

fn run(options: &'static str) -> Row {
    network("").run(options)
}

/// What both engines have.
pub fn common() -> Vec<Row> {
    const BOTH: &str = "ping -c1 sibling >/dev/null && ping -c1 peer";
    const RESOLV_CONF: &str = "cat /etc/resolv.conf";
    vec![
        run("").pings("ping -c1 peer"),
        run("").pings("ping -c1 nickname"),
        run("").pings("ping -c1 machine"),
        run("--ip V4.77").pings("ping -c1 -I V4.77 peer"),
        run("--mac-address 02:00:00:00:00:77").pings("ip link | grep -q :00:77 && ping -c1 peer"),
        run("--add-host extra:V4.200").pings("ping -c1 extra"),
        run("--dns 203.0.113.1").pings("ping -c1 erp.example >/dev/null && ping -c1 peer"),
        run("--dns 203.0.113.1 --dns-search example").pings("ping -c1 erp"),
        run("--dns-option timeout:7").shows(RESOLV_CONF, "timeout:7"),
        run("--sysctl net.ipv4.ip_default_ttl=9")
            .pings("sysctl -a | grep -q 'ttl = 9' && ping -c1 peer"),
        run("-p 8080:80").serves(),
        run("-p 172.31.1.5:8080:80").serves(),
        run("-p 8079-8081:79-81").serves(),
        run("--expose 81 -P -p 8080:80").serves(),
        run("--network NET --network project").pings(BOTH),
        run("--network project --network NET --dns 203.0.113.1").pings("ping -c1 erp.example"),
        run("").then(&["network connect project tested", FINDS_SIBLING, FINDS_PEER]),
        run("--network project").then(&[
            "network connect NET tested",
            FINDS_SIBLING,
            FINDS_PEER,
            "network disconnect NET tested",
            FINDS_SIBLING,
        ]),
        network("--gateway V4.254").shows("ip route", "default via V4.254"),
        network("--internal").shows("ping -c1 -W1 203.0.113.9 || echo closed", "closed"),
        network("--internal")
            .run("--network NET --network project --dns 203.0.113.1")
            .pings("ping -c1 erp.example"),
        network("--label team=red").pings("ping -c1 203.0.113.9"),
    ]
}

const FINDS_SIBLING: &str = "exec tested /busybox ping -c1 sibling";
const FINDS_PEER: &str = "exec tested /busybox ping -c1 peer";

/// What only Docker has, or has differently.
pub fn docker(release: (u32, u32)) -> Vec<Row> {
    let mut ifname = run("--network name=NET,driver-opt=com.docker.network.endpoint.ifname=lan")
        .shows("ip link", "lan@");
    if release < (29, 8) {
        ifname = ifname.reported("interface_name");
    }
    vec![
        run("--link peer:database").pings("ping -c1 database"),
        run("--network project").then(&[
            "network connect --link peer:db NET tested",
            "exec tested /busybox ping -c1 db",
        ]),
        run("--hostname web --domainname shop").shows("cat /etc/hosts", "web.shop"),
        run("--add-host outer:host-gateway").pings("ping -c1 outer"),
        run("--network project --network name=NET,gw-priority=1")
            .shows("ip route", "default via V4.1"),
        run("--network name=project,gw-priority=1 --network NET")
            .shows("ip route", "default via 10.69.0.1"),
        run(
            "--network name=NET,driver-opt=com.docker.network.endpoint.sysctls=net.ipv4.conf.\
             IFNAME.tag=7",
        )
        .shows("sysctl net.ipv4.conf.eth0.tag", "= 7"),
        ifname,
        run("--network name=NET,driver-opt=overlay-dp.alow-ip=V4.9").reported("alow-ip"),
        run("--link-local-ip 169.254.7.7")
            .shows("ip addr", "169.254.7.7")
            .reported("--link-local-ip"),
        network("--ip-range V4.64/30").shows("ip addr", "inet V4.6"),
        network("--aux-address printer=V4.2").shows("ip addr", "inet V4.3/"),
        network("--ipv6 --subnet V6::/64").shows("ip addr", "inet6 V6::"),
        network("--ipv6 --subnet V6::/64")
            .run("--ip V4.9 --ip6 V6::9")
            .shows("ip addr", "V6::9/"),
        network("--ipv6 --subnet V6::/64")
            .run("--ip6 V6::9")
            .shows("ip addr", "V6::9/")
            .refused("--ip6"),
        network("--attachable --ipam-opt any=thing").pings("ping -c1 203.0.113.9"),
        // As with Docker's overlay driver, VXLAN takes 50 bytes of it.
        network("-o com.docker.network.driver.mtu=1399").shows("ip link", "mtu 13"),
        network("-o com.docker.network.container_iface_prefix=lan")
            .shows("ip link", "lan0")
            .reported("container_iface_prefix"),
        network("-o com.docker.network.host_ipv4=172.31.1.5").reported("host_ipv4"),
        network("-o com.docker.network.bridge.name=custom").reported("bridge.name"),
        network("-o com.docker.network.bridge.enable_icc=false").reported("enable_icc"),
        network("-o com.docker.network.bridge.enable_ip_masquerade=false").reported("masquerade"),
        network("-o com.docker.network.bridge.host_binding_ipv4=127.0.0.1")
            .reported("host_binding"),
        network("-o com.docker.network.bridge.gateway_mode_ipv4=routed").reported("gateway_mode"),
        network("-o com.docker.network.bridge.inhibit_ipv4=true").reported("inhibit_ipv4"),
        network("-o com.docker.network.bridge.trusted_host_interfaces=eth0")
            .reported("trusted_host"),
    ]
}

/// What only podman has, or has differently.
pub fn podman() -> Vec<Row> {
    // podman lists the resolvers in random order.
    const EACH_RESOLVER: &str = "for ip in V4.1 10.69.0.1; do for name in peer sibling; do \
        nslookup -type=a $name. $ip >/dev/null || exit; done; done; echo found";
    vec![
        run("--network NET --network project").shows(EACH_RESOLVER, "found"),
        run("--network NET:interface_name=lan").shows("ip link", "lan@"),
        run("--network NET:host_interface_name=veth-web")
            .then(&[
                "network connect NET sibling",
                "network disconnect NET sibling",
            ])
            .reported("host_interface_name, which has no effect, from the container"),
        run("--network NET:allow-ip=V4.201 --cap-add net_admin")
            .pings("ip addr add V4.201/24 dev eth0; ping -c1 -I V4.201 peer"),
        run("").pings("ping -c1 host.containers.internal"),
        network("--dns 203.0.113.1")
            .pings("ping -c1 erp.example")
            .refused("DNS is not enabled"),
        network("--route 10.99.0.0/24,V4.9").shows("ip route get 10.99.0.1", "via V4.9"),
        network("--route 0.0.0.0/0,V4.9,50").shows("ip route get 10.99.0.1", "via V4.9"),
        network("--route 0.0.0.0/0,V4.9").shows("ip route get 10.99.0.1", "via V4.9"),
        network("--ipv6").shows("ip addr", "inet6 fd"),
        network("--subnet V6::/64")
            .shows("ip addr", "inet6 V6::")
            .refused("only one --subnet"),
        network("--ip-range V4.64/30")
            .shows("ip addr", "inet V4.6")
            .refused("--ip-range"),
        network("--interface-name custom").reported("--interface-name"),
        network("--ipam-driver host-local").shows("ip addr", "inet V4."),
        network("-o mtu=1300")
            .shows("ip link", "mtu 1300")
            .refused("unknown option"),
        network("-o metric=7")
            .shows("ip route", "metric 7")
            .refused("unknown option"),
        network("-o no_default_route=1").refused("unknown option"),
        network("-o isolate=true").refused("unknown option"),
    ]
}
