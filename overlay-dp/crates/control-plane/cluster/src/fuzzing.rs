//! Gives the fuzzer access to this crate's parsers of foreign input.

use std::path::Path;

use overlay_core::cluster_state::{ClusterState, LeaseRequest, NetworkSpec, Version, Witness};
use overlay_core::format::{Format, encode};
use overlay_core::model::{HostId, Vni};

use crate::api::HostInfo;
use crate::identity::pki::{self, Authority};
use crate::members::releases::HostRelease;
use crate::state;
use crate::transport::framing::decode;
use crate::transport::wire::{Request, RequestEnvelope, Response};

/// Parses a control port message as a request, as an answer, as the answer to a survey, and as the
/// hosts' releases. Certificate requests are also certified, as a manager would.
pub fn message(bytes: &[u8]) {
    for format in Format::all().filter(|format| format.is_spoken()) {
        let _ = decode::<Response>(format, bytes);
        let _ = decode::<(Witness, Option<ClusterState>)>(format, bytes);
        let _ = decode::<Vec<HostRelease>>(format, bytes);
        if let Ok(ask) = decode(format, bytes) {
            look_at(ask);
        }
    }
}

fn look_at(ask: RequestEnvelope) {
    if let Request::Rejoin {
        csr, former_cert, ..
    } = &ask.request
    {
        let _ = pki::former_host(former_cert, former_cert, csr);
    }
    if let Request::Join { csr, .. } | Request::Renew { csr } = ask.request {
        thread_local! {
            static CA: Option<Authority> = Authority::new().ok();
        }
        CA.with(|ca| {
            if let Some(ca) = ca {
                let _ = ca.certify(&csr, HostId(7), false);
            }
        });
    }
}

/// Valid messages, as seeds.
pub fn messages() -> Vec<Vec<u8>> {
    let info = HostInfo {
        name: "host2".to_owned(),
        vtep: [192, 0, 2, 2].into(),
        data_port: 4789,
        esp_port: 4500,
        control_port: 2377,
        gossip_port: 7946,
    };
    let csr = pki::new_request().map(|(_, csr)| csr).unwrap_or_default();
    let requests = [
        Request::Join {
            secret: [7; 16],
            csr: csr.clone(),
            info: info.clone(),
        },
        Request::Renew { csr },
        Request::Update(info),
        Request::NetworkCreate {
            spec: NetworkSpec {
                name: "net".to_owned(),
                ..NetworkSpec::default()
            },
            avoid: Vec::new(),
        },
        Request::Grant {
            vni: Vni::MAX,
            want: LeaseRequest::Addresses(8),
        },
        Request::HostRemove { id: HostId(3) },
        Request::Raft(vec![1, 2, 3]),
        Request::Leave,
    ];
    let have = Version::default();
    let asks = requests.map(|request| encode(Format::LATEST, &RequestEnvelope::new(have, request)));
    let answers = [
        Response::Voters(vec![HostId(1)]),
        Response::NotLeader(None),
        Response::Denied("no".to_owned()),
    ];
    let answers = answers.map(|answer| encode(Format::LATEST, &answer));
    asks.into_iter().chain(answers).flatten().collect()
}

/// Parses a host's state file.
pub fn state_file(bytes: &[u8]) {
    let _ = state::parse(Path::new("state.json"), bytes);
}

pub use state::fuzzing::{journal as state_journal, journal_seed as state_journal_seed};

/// An almost valid state file, as a seed.
pub fn state_file_seed() -> Vec<u8> {
    let key = "00".repeat(40);
    let text = format!(
        r#"{{"format":6,"id":2,"incarnation":7,"identity":{{"key":"{key}","cert":"{key}","ca":"{key}"}},"facts":"{key}"}}"#
    );
    text.into_bytes()
}

/// Parses the answer to a path's handshake, and a relay's TCP stream.
pub fn relay(bytes: &[u8]) {
    crate::nat_paths::handshake::parse_for_fuzzer(bytes);
}
