//! Entry point for fuzzing the parsers of Docker's requests.

use std::collections::BTreeMap;

use overlay_core::policy::labels::LabelSet;

use crate::endpoints::{floating, publish};
use crate::options;
use crate::wire::http::parse;
use crate::wire::{EndpointRequest, NetworkRequest, PoolRequest, RequestPool};

/// Parses a body as every kind of request and as labels, as far as possible without the agent.
pub fn request(body: &[u8]) {
    let _ = parse::<RequestPool>(body);
    let _ = parse::<PoolRequest>(body);
    let value = String::from_utf8_lossy(body).into_owned();
    let labels = BTreeMap::from([("overlay-dp.policy.web".to_owned(), value)]);
    LabelSet::select(&labels).parse(Some("shop")).for_each(drop);
    if let Ok(ask) = parse::<NetworkRequest>(body) {
        options::understand(&ask);
    }
    if let Ok(ask) = parse::<EndpointRequest>(body) {
        let _ = publish::read_ports(&ask);
        let _ = floating::allowed(&ask);
    }
}
