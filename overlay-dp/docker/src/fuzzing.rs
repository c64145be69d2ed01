//! Entry point for fuzzing the parsers of Docker's requests.

use super::server::parse;
use super::wire::{EndpointRequest, NetworkRequest, PoolRequest, RequestPool};
use super::{floating, options, publish};

/// Parses a body as every kind of request, as far as possible without the agent.
pub fn request(body: &[u8]) {
    let _ = parse::<RequestPool>(body);
    let _ = parse::<PoolRequest>(body);
    if let Ok(ask) = parse::<NetworkRequest>(body) {
        options::understand(&ask);
    }
    if let Ok(ask) = parse::<EndpointRequest>(body) {
        let _ = publish::read_ports(&ask);
        let _ = floating::allowed(&ask);
    }
}
