//! The answers that Docker's resolver has confirmed.

use std::time::{Duration, Instant};

use overlay_core::model::SWARM_LABEL;
use overlay_dns::{ConfirmedAnswers, Question, ServiceName, addresses_in};

use super::*;

/// A client of Swarm's service `web`, in virtual time.
struct SwarmClient {
    names: Names,
    confirmed: ConfirmedAnswers,
    question: Box<Question>,
    start: Instant,
}

impl SwarmClient {
    fn new(kind: RecordType) -> SwarmClient {
        let (mut names, mut swarm) = (names(), network(1, "uber-net", "10.0.0.0/24"));
        swarm.labels.insert(SWARM_LABEL.into(), "swarm/net".into());
        names.network_set(swarm);
        let Outcome::Forward(question) = answer(&names, &[], &question("web.", kind, None), 0)
        else {
            panic!("it is not forwarded")
        };
        SwarmClient {
            names,
            confirmed: ConfirmedAnswers::default(),
            question,
            start: Instant::now(),
        }
    }

    /// Docker responds with these hosts of 10.0.0.0/24.
    fn confirm(&mut self, second: u64, hosts: &[u8]) {
        let mut message = Message::from_vec(&self.question.to_vec()).unwrap();
        for host in hosts {
            let (name, ip) = (
                message.queries[0].name().clone(),
                std::net::IpAddr::from([10, 0, 0, *host]),
            );
            message.add_answer(hickory_proto::rr::Record::from_rdata(name, 600, ip.into()));
        }
        let networks = [vni(2), vni(1)];
        let ours = ServiceName::find(&self.names, &networks, &self.question, |_| false).unwrap();
        let now = self.start + Duration::from_secs(second);
        self.confirmed
            .record(&ours, self.names.serial(), &message.to_vec().unwrap(), now);
    }

    /// The number of addresses in our own response, and whether it needs a renewal.
    fn ask(&mut self, second: u64) -> Option<(usize, bool)> {
        let now = self.start + Duration::from_secs(second);
        let confirmed = self
            .confirmed
            .respond(&self.names, &self.question, now, second)?;
        let addresses = addresses_in(&self.question, &confirmed.response);
        assert!(addresses.iter().all(|(_, ttl)| *ttl == 600));
        Some((addresses.len(), confirmed.needs_renewal))
    }
}

#[test]
fn a_confirmation_is_renewed_once_and_lasts_longer_while_it_is_stable() {
    for (kind, hosts) in [(RecordType::A, &[11, 12, 13][..]), (RecordType::AAAA, &[])] {
        let (mut client, count) = (SwarmClient::new(kind), hosts.len());
        assert_eq!(client.ask(0), None);
        client.confirm(0, hosts);
        assert_eq!(
            [0, 1, 1, 2].map(|second| client.ask(second)),
            [
                Some((count, false)),
                Some((count, true)),
                Some((count, false)),
                None
            ]
        );
        client.confirm(100, hosts);
        assert_eq!(
            [159, 160].map(|second| client.ask(second)),
            [Some((count, true)), None]
        );
    }
}

#[test]
fn a_change_of_the_names_ends_a_confirmation() {
    let changes: [fn(&mut Names); 3] = [
        |names| names.endpoint_up(A, &task("web.4", "10.0.0.14")),
        |names| names.endpoint_down(A, &task("web.1", "10.0.0.11")),
        |names| names.set_host_down(B, true),
    ];
    for change in changes {
        let mut client = SwarmClient::new(RecordType::A);
        client.confirm(0, &[11, 12, 13]);
        change(&mut client.names);
        assert_eq!(client.ask(0), None);
    }
}

#[test]
fn only_addresses_whose_withdrawal_would_show_are_confirmed() {
    let mut client = SwarmClient::new(RecordType::A);
    client.confirm(0, &[2, 11, 12, 13]);
    assert_eq!(
        client.ask(0),
        Some((4, false)),
        "a container with that alias"
    );
    client.confirm(0, &[11, 12, 13, 99]);
    assert_eq!(client.ask(0), None, "an unknown address");
    client.names.set_host_down(B, true);
    client.confirm(0, &[11, 12, 13]);
    assert_eq!(client.ask(0), None, "tasks without an agent");
}

#[test]
fn docker_may_choose_the_vip_in_any_of_the_clients_networks() {
    let (mut client, mut blue) = (
        SwarmClient::new(RecordType::A),
        network(2, "blue", "10.1.0.0/24"),
    );
    blue.labels.insert(SWARM_LABEL.into(), "swarm/blue".into());
    client.names.network_set(blue);
    for (number, ip, vip) in [(1, "10.0.0.11", "10.0.0.8"), (2, "10.1.0.11", "10.1.0.8")] {
        client.names.endpoint_up(
            A,
            &Endpoint {
                vni: vni(number),
                swarm_vip: vip.parse().ok(),
                ..task("web.1", ip)
            },
        );
    }
    client.confirm(0, &[8]);
    assert_eq!(client.ask(0), Some((1, false)));
}

#[test]
fn a_large_service_fits_in_the_datagram_that_its_client_accepts() {
    let mut client = SwarmClient::new(RecordType::A);
    let hosts = Vec::from_iter(11..=110);
    for host in &hosts[3..] {
        client
            .names
            .endpoint_up(A, &task(&format!("web.{host}"), &format!("10.0.0.{host}")));
    }
    let Outcome::Forward(asked) = answer(
        &client.names,
        &[],
        &question("web.", RecordType::A, Some(8192)),
        0,
    ) else {
        panic!("it is not forwarded")
    };
    assert_eq!(
        Message::from_vec(&asked.to_vec())
            .unwrap()
            .edns
            .unwrap()
            .max_payload(),
        8192
    );
    let ours = ServiceName::find(&client.names, &[vni(1)], &asked, |_| false).unwrap();
    assert_eq!(
        addresses_in(&asked, &ours.correct(None, 0).unwrap()).len(),
        100
    );
    client.confirm(0, &hosts);
    assert_eq!(client.ask(0), None, "without EDNS");
    client.question = asked;
    assert_eq!(client.ask(0), Some((100, false)));
}

#[test]
fn an_expired_confirmation_keeps_only_the_addresses_that_still_have_the_name() {
    let mut client = SwarmClient::new(RecordType::A);
    let expired = |client: &SwarmClient| {
        let service = ServiceName::find(&client.names, &[vni(1)], &client.question, |_| false);
        let response = client.confirmed.respond_expired(&service.unwrap(), 0)?;
        Some(addresses_in(&client.question, &response).len())
    };
    assert_eq!(expired(&client), None);
    client.confirm(0, &[2, 11]);
    assert_eq!(
        expired(&client),
        Some(2),
        "with a container that has the alias"
    );
    client.confirm(0, &[11, 12]);
    assert_eq!(expired(&client), Some(2));
    client.names.endpoint_down(A, &task("web.1", "10.0.0.11"));
    client
        .names
        .endpoint_up(A, &endpoint(1, "stranger", &["10.0.0.11"]));
    assert_eq!(expired(&client), Some(1));
    client.names.endpoint_down(B, &task("web.2", "10.0.0.12"));
    assert_eq!(expired(&client), None);
}
