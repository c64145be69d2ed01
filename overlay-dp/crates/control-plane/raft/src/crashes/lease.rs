//! After a leader's crash, its followers refuse votes until its lease is over, and no longer.

use overlay_core::model::HostId;
use tokio::time::sleep;

use super::managers::three;
use crate::Timings;
use crate::types::{Vote, log_id};
use crate::wire::{Request, Response, VoteRequest};

#[tokio::test(start_paused = true)]
async fn votes_are_refused_during_the_lease() {
    let mut cluster = three().await;
    let status = cluster.get(1).status();
    assert_eq!(status.leader, Some(HostId(1)));
    cluster.kill(1).await;
    let candidate = cluster.get(2).core.clone();
    let is_granted = async || {
        let request = Request::Vote(VoteRequest {
            vote: Vote::new(status.term + 1, 2),
            last_log_id: Some(log_id(status.term, 1, status.last_applied)),
        });
        let store = candidate.store_of(HostId(3)).unwrap();
        match candidate.call.call(3, store, request).await {
            Ok(Response::Vote(response)) => response.vote_granted,
            other => panic!("{other:?}"),
        }
    };
    assert!(!is_granted().await);
    sleep(Timings::default().election.1).await;
    assert!(is_granted().await);
    cluster.end().await;
}
