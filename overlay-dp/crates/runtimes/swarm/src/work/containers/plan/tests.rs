//! The moves of plain containers, without Docker.

use serde_json::{Value, from_value, json};

use super::*;

fn container(state: Value, address: &str) -> Container {
    let endpoint = json!({"NetworkID": "old", "Aliases": ["wiki"], "GwPriority": 5, "IPAMConfig": {"IPv4Address": address}});
    from_value(json!({
        "State": state,
        "HostConfig": {"NetworkMode": "paas", "RestartPolicy": {"Name": "always"}},
        "NetworkSettings": {"Networks": {"paas": endpoint}},
    }))
    .unwrap()
}

/// Applies a phase as Docker would, and lists the requests.
fn pass(container: &mut Container, phase: Phase, id: &str) -> String {
    let networks = [Destination {
        name: "paas".to_owned(),
        temporary: "paas-migration".to_owned(),
        is_temporary: id == "temporary",
        id: id.to_owned(),
        subnet: "10.0.1.0/24".parse().ok(),
        taken: vec![[10, 0, 1, 66].into()],
        goes_back: false,
    }];
    let actions = plan(container, phase, &networks)
        .into_iter()
        .map(|(action, network)| {
            let name = network.next_name();
            let endpoints = &mut container.network_settings.networks;
            match action {
                Action::Connect(mut settings, assigned) => {
                    settings
                        .ip_address
                        .extend(assigned.map(|ip| ip.to_string()));
                    settings.network_id = id.to_owned();
                    endpoints.insert(name.to_owned(), *settings);
                    format!("+{name}")
                }
                Action::Disconnect(previous) => {
                    endpoints.remove(&previous).unwrap();
                    format!("-{previous}")
                }
                other => format!("{other:?}"),
            }
        });
    Vec::from_iter(actions).join(" ")
}

#[test]
fn a_running_container_always_has_a_network_and_keeps_its_settings() {
    for (address, reserved, connected) in [("10.0.1.9", "+paas", ""), ("", "", "+paas")] {
        let mut moving = container(json!({"Running": true}), address);
        let mut expected = moving.network_settings.networks.clone();
        expected.get_mut("paas").unwrap().network_id = "new".to_owned();
        for (phase, id, requests) in [
            (Phase::Connect, "temporary", "+paas-migration"),
            (Phase::Disconnect, "temporary", "-paas"),
            (Phase::Reserve, "new", reserved),
            (Phase::Connect, "new", connected),
            (Phase::Disconnect, "new", "-paas-migration"),
        ] {
            assert_eq!(pass(&mut moving, phase, id), requests);
            assert_eq!(pass(&mut moving, phase, id), "");
        }
        assert_eq!(moving.network_settings.networks, expected);
    }
}

#[test]
fn other_containers_move_once_and_only_start_if_they_should_run() {
    for (state, requests) in [
        (json!({}), "+paas"),
        (
            json!({"Error": "no overlay-dp agent runs on this node"}),
            "+paas Start",
        ),
        (
            json!({"Running": true, "Restarting": true}),
            "Stop +paas Start",
        ),
    ] {
        let mut moving = container(state, "");
        assert_eq!(pass(&mut moving, Phase::Disconnect, "temporary"), "");
        assert_eq!(pass(&mut moving, Phase::Connect, "new"), requests);
    }
}

#[test]
fn a_container_that_names_its_network_by_id_is_left_alone() {
    let mut tied = container(json!({"Running": true}), "");
    tied.host_config.network_mode = "old".to_owned();
    assert_eq!(pass(&mut tied, Phase::Disconnect, "temporary"), "");
}

#[test]
fn a_container_that_the_migration_has_stopped_starts_with_its_address_on_either_network() {
    for id in ["new", "old"] {
        let mut stopped = container(json!({}), "10.0.1.9");
        let endpoint = stopped.network_settings.networks.get_mut("paas").unwrap();
        *endpoint = mark_for_start(endpoint);
        assert_eq!(pass(&mut stopped, Phase::Reserve, id), "+paas Start");
        let endpoint = &stopped.network_settings.networks["paas"];
        assert!(endpoint.driver_opts.is_empty());
        assert_eq!(endpoint.requested.ipv4_address, "10.0.1.9");
    }
}

fn assign(container: &mut Container, network: &str, address: &str) {
    let endpoints = &mut container.network_settings.networks;
    endpoints.get_mut(network).unwrap().ip_address = address.to_owned();
}

#[test]
fn the_latest_assigned_address_returns_without_becoming_a_fixed_one() {
    for (address, requests, expected) in [
        ("10.0.1.7", "-paas", "10.0.1.7"),
        (
            "10.0.1.8",
            "-paas-migration +paas-migration -paas",
            "10.0.1.8",
        ),
        ("10.0.1.66", "-paas-migration +paas-migration -paas", ""),
        ("10.0.2.7", "-paas-migration +paas-migration -paas", ""),
    ] {
        let mut moving = container(json!({"Running": true}), "");
        assign(&mut moving, "paas", "10.0.1.7");
        pass(&mut moving, Phase::Connect, "temporary");
        assign(&mut moving, "paas", address);
        assert_eq!(pass(&mut moving, Phase::Disconnect, "temporary"), requests);
        assign(&mut moving, "paas-migration", "10.255.255.2");
        assert_eq!(pass(&mut moving, Phase::Reserve, "new"), "+paas");
        let endpoint = &moving.network_settings.networks["paas"];
        assert_eq!(endpoint.ip_address, expected);
        assert!(endpoint.driver_opts.is_empty() && fixed_address(endpoint).is_none());
    }
}

#[test]
fn only_a_container_that_has_run_and_that_we_have_stopped_starts() {
    for (error, from_dockers, from_ours) in [
        ("no overlay-dp agent runs on this node", true, true),
        (
            "Could not attach to network old: network old not found",
            true,
            true,
        ),
        (
            "attaching to network failed: context deadline exceeded",
            false,
            true,
        ),
        (
            "driver failed programming external connectivity on endpoint overlay-dp-ui",
            false,
            false,
        ),
        (
            "error while mounting volume: network is unreachable",
            false,
            false,
        ),
    ] {
        let error = format!("failed to set up container networking: {error}");
        let [exited, created] = ["exited", "created"]
            .map(|status| container(json!({"Status": status, "Error": error}), ""));
        assert_eq!(is_stopped_by_us(&exited, false), from_dockers, "{error}");
        assert_eq!(should_start(&exited), from_ours, "{error}");
        assert!(!should_start(&created));
    }
}
