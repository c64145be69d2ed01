//! The bytes that contain openraft's types, as release 0.9.0 sends and stores them. postcard has no
//! field names, so a new field or variant in openraft would change them without a compiler error.

use std::collections::{BTreeMap, BTreeSet};

use openraft::EntryPayload;
use openraft::raft::{AppendEntriesRequest, VoteResponse};
use overlay_core::cluster_state::Command;
use overlay_core::format::Format;
use overlay_core::model::HostId;

use super::{known, number};
use crate::file::encode;
use crate::log::{decode, row};
use crate::machine::{join, meta, split};
use crate::types::{
    Entry, LogId, Logged, Membership, Proposal, SnapshotMeta, StoreId, StoredMembership, Vote,
    log_id,
};
use crate::wire::{
    AppendEntriesResponse, Envelope, Fault, Receiver, Request, Response, VoteRequest,
    decode_request, decode_response, encode_request, encode_response,
};

/// The format of release 0.9.0.
const FORMAT: u8 = 12;
const SENDER: u64 = 2;
/// The format and the envelope, with which each request begins.
const HEAD: &str = "0c1030303030303030303030303030303032710801";

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

fn at(index: u64) -> LogId {
    log_id(5, SENDER, index)
}

fn leader_vote() -> Vote {
    Vote::new_committed(6, SENDER)
}

/// A change of the voters, with a learner.
fn membership() -> Membership {
    let voters = vec![BTreeSet::from([1, 2]), BTreeSet::from([2, 3])];
    let stores = BTreeMap::from([1, 2, 3, 4].map(|id| (id, StoreId(0x70 + id))));
    Membership::new(voters, stores).unwrap()
}

fn snapshot_meta() -> SnapshotMeta {
    let membership = StoredMembership::new(Some(at(9)), membership());
    meta(Some(at(300)), membership)
}

/// One entry of each kind, from index 301 on.
fn entries() -> Vec<Entry> {
    let proposal = Proposal {
        command: Command::HostRemove { id: HostId(4) },
        id: Some(0x33),
        audit: None,
        logged: Logged::default(),
    };
    let payloads = [
        EntryPayload::Blank,
        EntryPayload::Normal(proposal),
        EntryPayload::Membership(membership()),
    ];
    let entry = |(payload, index)| Entry {
        log_id: at(index),
        payload,
    };
    payloads.into_iter().zip(301..).map(entry).collect()
}

#[test]
fn requests_keep_their_bytes() {
    let append = |prev_log_id, entries, leader_commit| {
        Request::Append(AppendEntriesRequest {
            vote: leader_vote(),
            prev_log_id,
            entries,
            leader_commit,
        })
    };
    let vote = |term, last_log_id| {
        let vote = Vote::new(term, SENDER);
        Request::Vote(VoteRequest { vote, last_log_id })
    };
    let snapshot = Request::Snapshot {
        vote: leader_vote(),
        meta: snapshot_meta(),
        offset: 1,
        total: 3,
    };
    let requests: [(Request, &[u8], &str); _] = [
        (Request::Hello, b"", "00"),
        (append(None, Vec::new(), None), b"", "01060201000000"),
        (
            append(Some(at(300)), entries(), Some(at(299))),
            b"",
            "01060201010502ac02030502ad02000502ae02010210303030303030303030303030303030340133\
             000502af020202020102020203040171027203730474010502ab02",
        ),
        (vote(6, Some(at(300))), b"", "02060200010502ac02"),
        (vote(0, None), b"", "0200020000"),
        (
            snapshot,
            b"ab",
            "03060201010502ac0201050209020201020202030401710272037304740954352d4e322d33303001\
             036162",
        ),
        (Request::ReadIndex, b"", "04"),
    ];
    let (from, store, epoch) = (HostId(SENDER), StoreId(0x71), 8);
    let envelope = Envelope {
        from,
        store,
        epoch,
        leads: true,
    };
    let receiver = Receiver {
        store,
        epoch,
        term: 5,
    };
    let format = Format::known(FORMAT.into()).unwrap();
    for (request, tail, expected) in requests {
        let bytes = encode_request(format, &envelope, &request, tail).unwrap();
        assert_eq!(hex(&bytes), [HEAD, expected].concat(), "{request:?}");
        let (envelope, decoded, tail) = decode_request(from, &bytes, &receiver).unwrap();
        let again = encode_request(format, &envelope, &decoded, tail).unwrap();
        assert_eq!(again, bytes, "{request:?}");
    }
}

#[test]
fn responses_keep_their_bytes() {
    use AppendEntriesResponse::{Conflict, HigherVote, PartialSuccess, Success};
    let vote = |last, granted| Response::Vote(VoteResponse::new(Vote::new(6, 3), last, granted));
    let snapshot = Response::Snapshot {
        vote: leader_vote(),
        received: 3,
    };
    let responses = [
        (Response::Hello(StoreId(0x71)), "0c0071"),
        (Response::Append(Success), "0c0100"),
        (
            Response::Append(PartialSuccess(Some(at(300)))),
            "0c0101010502ac02",
        ),
        (Response::Append(Conflict), "0c0102"),
        (Response::Append(HigherVote(leader_vote())), "0c0103060201"),
        (vote(Some(at(300)), true), "0c0206030001010502ac02"),
        (vote(None, false), "0c020603000000"),
        (snapshot, "0c0306020103"),
        (Response::ReadIndex(Some(300)), "0c0401ac02"),
        (Response::Refused(Fault::History), "0c0506"),
    ];
    for (response, expected) in responses {
        let bytes = encode_response(&[FORMAT], &response);
        assert_eq!(hex(&bytes), expected, "{response:?}");
        let decoded = decode_response(&bytes).unwrap();
        assert_eq!(encode_response(&[FORMAT], &decoded), bytes, "{response:?}");
    }
}

#[test]
fn stored_values_keep_their_bytes() {
    assert_eq!(hex(&encode(&leader_vote())), "060201");
    assert_eq!(hex(&encode(&at(300))), "0502ac02");

    let snapshot = join(&snapshot_meta(), b"ab");
    assert_eq!(
        hex(&snapshot),
        "010502ac0201050209020201020202030401710272037304740954352d4e322d3330306162"
    );
    assert_eq!(split(&snapshot), Some((snapshot_meta(), &b"ab"[..])));

    let expected = [
        "0502ad0200",
        "0502ae02010210303030303030303030303030303030343300000000000000",
        "0502af020202020102020203040171027203730474",
    ];
    for (entry, expected) in entries().iter().zip(expected) {
        let body = row(entry).unwrap().body;
        assert_eq!(hex(&body), expected, "{entry:?}");
        assert_eq!(row(&decode(&body).unwrap()).unwrap().body, body);
    }
}

#[test]
fn every_format_has_a_number_of_its_own() {
    for format in Format::all() {
        assert_eq!(known(number(format)), Some(format));
    }
    for other in [0, 4, Format::FIRST.number(), Format::LATEST.number() + 1] {
        assert_eq!(known(other), None, "{other}");
    }
}
