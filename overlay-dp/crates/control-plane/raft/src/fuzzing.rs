//! Entry points for the fuzzer: whatever reads bytes that others have written.

use overlay_core::cluster_state::{Secrets, StateMachine};
use overlay_core::format::Format;
use overlay_core::model::{Host, HostId};

use crate::types::StoreId;
use crate::wire::{self, Envelope, Receiver, Request};
use crate::{backup, machine};

const PEER: HostId = HostId(2);

/// Decodes what another manager may send: a request, a response, or a whole snapshot.
pub fn message(bytes: &[u8]) {
    let me = Receiver {
        store: StoreId(7),
        epoch: 1,
        term: 3,
    };
    let _ = wire::decode_request(PEER, bytes, &me);
    let _ = wire::decode_response(bytes);
    let _ = machine::decode(bytes);
}

/// Short valid messages.
pub fn messages() -> Vec<Vec<u8>> {
    let envelope = Envelope {
        from: PEER,
        store: StoreId(7),
        epoch: 1,
        leads: false,
    };
    let requests = [Request::Hello, Request::ReadIndex].into_iter();
    let requests = requests.flat_map(|request| {
        let formats = Format::all().filter(|format| format.is_spoken());
        formats.map(move |format| wire::encode_request(format, &envelope, &request, &[]))
    });
    let mut messages: Vec<_> = requests.flatten().collect();
    messages.push(backup());
    messages
}

/// A backup of a cluster with one host.
pub fn backup() -> Vec<u8> {
    let host = Host {
        id: HostId(1),
        name: "host1".to_owned(),
        vtep: [192, 0, 2, 1].into(),
        data_port: 4789,
        esp_port: 4500,
        control_port: 2377,
        gossip_port: 7946,
        manager: true,
    };
    let machine = StateMachine::new(host, Secrets::default(), [0xfd, 0, 0, 0, 0, 1], 1);
    backup::write(&machine, 1).unwrap_or_default()
}
