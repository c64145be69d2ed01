use super::*;

const FILE: &str = r#"
x-quiet: &quiet
  overlay-dp.policy.smtp: --egress --to outside --port 25/tcp --action deny
services:
  proxy:
    ports: ["8080:80", {target: 9000}]
    labels:
      <<: *quiet
      overlay-dp.policy.in: --from outside --port ${PORTS:-80},${TLS}/tcp
  api:
    networks: {default: {aliases: [app]}, back: }
    labels:
      - overlay-dp.policy.in=--from service:proxy --proto TCP --port 80
      - overlay-dp.policy.db="--egress --to service:db"
      - overlay-dp.policy.pay=--egress --to dns:pay.example.com --port 443/tcp
  db:
    networks: [back]
    deploy: {labels: {overlay-dp.policy.in: --from service:api --port 5432/tcp --network back}}
networks:
  default: {driver: "overlay-dp:swarm", driver_opts: {overlay-dp.policy-default: deny}}
  back: {driver: "overlay-dp:swarm", internal: true, name: staging}
"#;

fn load(bytes: &[u8]) -> Result<Stack> {
    let environment = |name: &str| (name == "TLS").then(|| "443".to_owned());
    merge(
        vec![yaml::parse(bytes)?],
        Some("shop".to_owned()),
        Deployer::Swarm,
        &environment,
        &mut Report::default(),
    )
}

fn checked(bytes: &[u8]) -> String {
    let mut report = Report::default();
    load(bytes)
        .map(|stack| check_file(&stack, &mut report))
        .map_or_else(|error| format!("{error:#}"), |()| report.to_string())
}

#[test]
fn a_file_shows_who_may_reach_whom_however_it_was_saved() {
    let expected = "\
api -> db on back: tcp 5432
api -> dns:pay.example.com: tcp 443
proxy -> api on default: tcp 80
outside -> proxy: tcp 80
proxy -> outside: anything but tcp 25
warning: service proxy: it publishes tcp 9000, which the policies close to all clients: add a label with '--from outside', or remove the port
no mistakes
";
    let windows = format!("\u{feff}{}", FILE.trim_start().replace('\n', "\r\n"));
    let utf16 = Vec::from_iter(windows.encode_utf16().flat_map(u16::to_le_bytes));
    for bytes in [
        FILE.as_bytes(),
        windows.as_bytes(),
        &utf16,
        format!("---{FILE}---\n").as_bytes(),
    ] {
        assert_eq!(checked(bytes), expected);
    }
}

#[test]
fn a_hold_that_cannot_work_gets_a_warning() {
    for (check, label, expected) in [
        ("{test: 'curl $$HOST ${A:?}'}", "", "after 30 s"),
        ("{interval: '${EVERY:-1m}'}", "", "after 60 s"),
        ("{interval: 2s}", "traefik.enable: true", "lbswarm"),
        ("{start_period: 1m}", "", ""),
        ("{test: [NONE]}", "", ""),
        ("{disable: true}", "", ""),
    ] {
        let file = format!(
            "services: {{db: {{healthcheck: {check}, deploy: {{labels: {{overlay-dp.hold: 30s, {label}}}}}}}}}\n\
             networks: {{default: {{driver: 'overlay-dp:swarm'}}}}"
        );
        let report = checked(file.as_bytes());
        assert!(
            report.contains(expected) && report.contains("no mistakes"),
            "{report}"
        );
        assert_eq!(report.contains("warning"), !expected.is_empty(), "{report}");
    }
}

#[test]
fn a_hold_depends_on_the_deployment() {
    for (deploy, driver, expected) in [
        (
            "endpoint_mode: dnsrr",
            "overlay-dp:swarm",
            "only affects a VIP",
        ),
        ("endpoint_mode: vip", "overlay", "add a network"),
        (
            "restart_policy: {delay: 30s}",
            "overlay-dp:swarm",
            "restart delay",
        ),
    ] {
        let file = format!(
            "services: {{db: {{deploy: {{labels: {{overlay-dp.hold: 30s}}, {deploy}}}}}}}\n\
             networks: {{default: {{driver: '{driver}'}}}}"
        );
        let report = checked(file.as_bytes());
        assert!(report.contains(expected), "{report}");
    }
}

#[test]
fn the_driver_says_whose_variables_apply() {
    for (driver, expected) in [
        ("overlay-dp:swarm", "${TLS} 443"),
        ("${DRIVER:-overlay-dp}", "443 443-450"),
    ] {
        let services = "services: {db: {labels: {a: '${PORT:-${TLS}} $TLS-450'}}}";
        let file = format!("{services}\nnetworks: {{default: {{driver: '{driver}'}}}}");
        let stack = load(file.as_bytes()).unwrap();
        assert_eq!(stack.services["db"].labels["a"], expected);
    }
}

#[test]
fn each_mistake_has_its_remedy() {
    for (right, wrong, words) in [
        ("service:api", "service:apii", "use service:api,"),
        ("service:api", "service:shop_api", "use service:api,"),
        (
            "service:api",
            "service:proxy",
            "is on none of the overlay-dp networks that the label applies to",
        ),
        ("--network back", "--network bakc", "use one of [back]"),
        ("--from outside", "--form outside", "'--form' is invalid"),
        ("dp.policy.smtp", "dp.ploicy.smtp", "the key is unknown"),
        (
            "{overlay-dp.policy.in",
            "{overlay_dp.policy.in",
            "the key is unknown",
        ),
        ("policy.in=", "policy.in: ", "write '- KEY=VALUE'"),
        ("networks: [back]", "networks: [bak]", "no network 'bak'"),
        (
            "ports: [",
            "network_mode: service:api\n    ports: [",
            "move the labels to that container",
        ),
        (
            "networks: [back]",
            "labels: !reset []",
            "docker compose config",
        ),
        (
            "networks: [back]",
            "label_file: db.env",
            "docker compose config",
        ),
        (
            "\"8080:80",
            "\"127.0.0.1:8080:80",
            "add 'overlay-dp.bind.8080: 127.0.0.1'",
        ),
        (
            "9000}]",
            "9000}]\n    deploy: {labels: {overlay-dp.bind.80: 127.0.0.1}}",
            "limits nothing",
        ),
        (
            "9000}]",
            "9000, mode: host}]\n    deploy: {labels: {overlay-dp.bind: 127.0.0.1}}",
            "such a port is public",
        ),
        (
            "internal: true",
            "ipam: {config: [{subnet: 10.1.0.0/24}, {subnet: 10.2.0.0/24}]}",
            "exactly one IPv4 subnet",
        ),
        (
            "internal: true",
            "ipam: {config: [{subnet: 'fd00::/64'}]}",
            "IPv6 subnet",
        ),
        (
            "{driver:",
            "{ipam: {config: [{subnet: 10.1.0.0/24}]}, driver:",
            "overlaps",
        ),
        (
            "\nnetworks:",
            "\n---\nnetworks:",
            "move that to another file",
        ),
        ("policy.db=", "policy.in=", "appears twice"),
        ("driver_opts", "labels", "move it to driver_opts"),
        (
            "{overlay-dp.policy-default",
            "{policy-default",
            "has no effect",
        ),
        (
            "  api:\n",
            "  api:\n    extra_hosts: ['pay.example.com:192.0.2.1']\n",
            "use its address",
        ),
        ("default: deny", "default: drop", "allow, audit or deny"),
        (
            ":swarm\", driver_opts",
            ":swram\", driver_opts",
            "there is no driver",
        ),
        (
            "overlay-dp:swarm",
            "overlay",
            "none of its networks uses an overlay-dp driver",
        ),
    ] {
        let report = checked(FILE.replace(right, wrong).as_bytes());
        assert!(
            report.contains(words) && !report.contains("no mistakes"),
            "{wrong}: {report}"
        );
    }
}

#[test]
fn the_outside_is_shown_as_open_or_closed_as_it_is() {
    for (label, line) in [
        (
            "--egress --to dns:a.example --network ours",
            "db -> outside: anything",
        ),
        ("--from 192.0.2.0/24 --network ours", "omit --network"),
        (
            "--from 192.0.2.0/24 --action deny",
            "192.0.2.0/24 -> db: nothing",
        ),
        (
            "--from outside --port 8080/tcp",
            "the container's port (tcp 80)",
        ),
    ] {
        let service = format!(
            "networks: [default, ours], ports: ['8080:80'], labels: ['overlay-dp.policy.a={label}']"
        );
        let report = checked(
            format!("services: {{db: {{{service}}}}}\nnetworks: {{ours: {{external: true}}}}")
                .as_bytes(),
        );
        assert!(report.contains(line), "{label}: {report}");
    }
}

#[test]
fn a_range_applies_to_the_containers_in_it() {
    for (range, subnet, is_listed, warning) in [
        ("10.0.0.0/8", "{subnet: 10.44.1.0/24}", false, None),
        ("10.0.0.0/8", "{subnet: 172.28.0.0/24}", true, None),
        (
            "10.44.1.128/25",
            "{subnet: 10.44.1.0/24}",
            true,
            Some("depending on the addresses"),
        ),
        ("10.0.0.0/8", "", false, Some("isn't chosen yet")),
        ("10.7.0.0/16", "", true, Some("isn't chosen yet")),
        ("192.0.2.0/24", "", true, None),
        ("0.0.0.0/0", "", false, None),
    ] {
        let report = checked(
            format!(
                "services: {{db: {{}}, web: {{labels: [overlay-dp.policy.a=--egress --to {range} \
                 --action deny]}}}}\nnetworks: {{default: {{driver: 'overlay-dp:swarm', ipam: \
                 {{config: [{subnet}]}}}}}}"
            )
            .as_bytes(),
        );
        assert_eq!(report.contains("web -> db"), is_listed, "{report}");
        assert!(
            warning.map_or(!report.contains("warning"), |words| report.contains(words)),
            "{report}"
        );
    }
}

#[test]
fn a_name_that_another_network_closes_gets_a_warning() {
    for (option, is_closed) in [("--network a", true), ("", false)] {
        let report = checked(
            format!(
                "services: {{job: {{networks: [a, b], labels: ['overlay-dp.policy.a=--egress --to \
                 dns:pay.example.com {option}', 'overlay-dp.policy.b=--egress --to service:job \
                 --network b']}}}}\nnetworks: {{a: {{driver: 'overlay-dp:swarm'}}, b: {{driver: \
                 'overlay-dp:swarm'}}}}"
            )
            .as_bytes(),
        );
        let has_warning = report.contains("a label allows dns:pay.example.com, but");
        assert_eq!(has_warning, is_closed, "{report}");
    }
}

#[test]
fn an_internal_network_only_leads_to_its_own_addresses() {
    for (range, subnet, traffic) in [
        ("192.0.2.0/24", "", "nothing"),
        ("0.0.0.0/0", "", "nothing"),
        ("10.44.1.0/24", "", "anything"),
        ("10.44.1.0/24", "{subnet: 10.44.2.0/24}", "nothing"),
    ] {
        let report = checked(
            format!(
                "services: {{db: {{dns: 192.0.2.53, labels: [overlay-dp.policy.a=--egress --to \
                 {range}]}}}}\nnetworks: {{default: {{driver: 'overlay-dp:swarm', internal: true, \
                 ipam: {{config: [{subnet}]}}}}}}"
            )
            .as_bytes(),
        );
        assert!(
            report.contains(&format!("db -> {range}: {traffic}")) && !report.contains("DNS server"),
            "{report}"
        );
    }
}

#[test]
fn a_later_file_that_replaces_a_network_is_a_mistake() {
    let files = [FILE, "networks: {default: {driver: 'overlay-dp:swarm'}}"]
        .map(|text| yaml::parse(text.as_bytes()).unwrap());
    let stack = merge(
        files.into(),
        None,
        Deployer::Compose,
        &|_| None,
        &mut Report::default(),
    )
    .unwrap();
    assert!(
        String::from_iter(networks::replaced(&stack))
            .ends_with("repeat there overlay-dp.policy-default")
    );
}

#[test]
fn dockers_ingress_is_shown_as_unfiltered() {
    let report = checked(
        FILE.replace("default: deny", "default: deny, overlay-dp.ingress: docker")
            .as_bytes(),
    );
    assert!(
        report.contains("outside -> proxy: tcp 80,9000")
            && report.contains("remove the option overlay-dp.ingress"),
        "{report}"
    );
}

#[test]
fn a_blocked_dns_server_is_reported() {
    for (service, servers, is_blocked) in [
        ("api", "192.0.2.53", true),
        ("api", "[192.0.2.53]", true),
        ("proxy", "192.0.2.53", false),
    ] {
        let key = format!("  {service}:\n");
        let report = checked(
            FILE.replace(&key, &format!("{key}    dns: {servers}\n"))
                .as_bytes(),
        );
        assert_eq!(
            report.contains("block its DNS server 192.0.2.53"),
            is_blocked,
            "{report}"
        );
    }
}

#[test]
fn a_manager_reports_a_peer_that_swarm_lacks() {
    for (deployed, is_reported) in [("edge_proxy", false), ("edge_other", true)] {
        let mut stack = load(
            FILE.replace("service:proxy", "service:/edge_proxy")
                .as_bytes(),
        )
        .unwrap();
        stack.swarm_services = Some([(deployed.to_owned(), [].into())].into());
        let mut report = Report::default();
        check_file(&stack, &mut report);
        assert_eq!(
            report.to_string().contains("Swarm has no service"),
            is_reported,
            "{report}"
        );
    }
}

#[test]
fn a_deployed_peer_is_only_listed_on_the_networks_that_it_shares() {
    const FILE: &str = r#"
name: shop
services:
  web:
    networks: [default, public]
    labels: {overlay-dp.policy.proxy: "--from service:/edge_proxy --port 80/tcp"}
networks:
  default: {driver: "overlay-dp:swarm"}
  public: {driver: "overlay-dp:swarm", name: public}
"#;
    for (network, expected) in [("public", [false, true]), ("other", [true, true])] {
        let (mut stack, mut report) = (load(FILE.as_bytes()).unwrap(), Report::default());
        let networks = [network.to_owned()].into();
        stack.swarm_services = Some([("edge_proxy".to_owned(), networks)].into());
        check_file(&stack, &mut report);
        let text = report.to_string();
        let is_listed =
            |key| text.contains(&format!("service:/edge_proxy -> web on {key}: tcp 80"));
        assert_eq!(["default", "public"].map(is_listed), expected, "{text}");
    }
}

#[test]
fn huge_files_are_refused() {
    let levels = (1..20).map(|level| {
        format!(
            "a{level}: &a{level} [{}]\n",
            format!("*a{}, ", level - 1).repeat(9)
        )
    });
    let bomb = format!("a0: &a0 x\n{}", String::from_iter(levels));
    let long = format!(
        "a: &a {}\nb: [{}]",
        "x".repeat(100_000),
        "*a, ".repeat(1000)
    );
    for text in [bomb, long, "[".repeat(100_000), "- ".repeat(100_000)] {
        assert!(checked(text.as_bytes()).contains("too large"), "{text:.20}");
    }
    assert!(yaml::parse(std::io::repeat(b' ')).is_err());
}

#[test]
fn a_changed_network_gets_the_command_that_applies_the_change() {
    let commands = |before: &str| {
        let old = load(format!("networks: {{default: {before}}}").as_bytes()).unwrap();
        let new = load(FILE.as_bytes()).unwrap();
        let changes = deployed::changes(
            &new.networks["default"],
            &old.networks["default"],
            "net",
            "net",
        );
        Vec::from_iter(
            changes
                .into_iter()
                .map(|(change, command)| command.unwrap_or(change)),
        )
    };
    assert_eq!(
        commands("{driver: overlay}"),
        ["swarm migrate net", "policy default net deny"]
    );
    assert_eq!(
        commands(
            "{driver: 'overlay-dp:swarm', driver_opts: {overlay-dp.policy-default: deny, \
             encrypted: ''}}"
        ),
        ["option encrypted"]
    );
}

#[test]
fn a_stack_stands_for_all_its_services() {
    let file = r#"
services:
  api:
  job:
  db:
    labels:
      overlay-dp.policy.own: --from stack:Shop --port 5432/tcp
      overlay-dp.policy.no-job: --from service:job --action deny
      overlay-dp.policy.edge: --from stack:edge --port 80/tcp
      overlay-dp.policy.proxy: --from service:/edge_proxy --port 443/tcp
      overlay-dp.policy.quiet: --egress --to stack:shop --action deny
networks:
  default: {driver: "overlay-dp:swarm"}
"#;
    let text = checked(file.as_bytes());
    let lines = text.lines();
    let about_db = Vec::from_iter(lines.filter(|line| line.contains("db")));
    let expected = [
        "api -> db on default: tcp 5432",
        "service:/edge_proxy -> db on default: tcp 80,443",
        "stack:edge -> db on default: tcp 80",
        "db -> outside: anything",
    ];
    assert_eq!(about_db, expected, "{text}");

    let mut stack = load(file.as_bytes()).unwrap();
    let warns = |stack: &Stack, words| {
        let mut report = Report::default();
        check_file(stack, &mut report);
        report.to_string().contains(words)
    };
    for (deployed, is_missing) in [("edge_proxy", false), ("edges_proxy", true)] {
        stack.swarm_services = Some([(deployed.to_owned(), [].into())].into());
        assert_eq!(warns(&stack, "no stack 'edge'"), is_missing);
        assert!(!warns(&stack, "no stack 'Shop'"));
    }
    stack.name = None;
    assert!(warns(&stack, "isn't stack 'Shop'"));
}
