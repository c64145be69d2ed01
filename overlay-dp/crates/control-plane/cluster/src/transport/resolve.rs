//! Resolves what the user has given for a manager: an address or a DNS name, with or without a port.

use std::net::{IpAddr, SocketAddr, ToSocketAddrs as _};

use tokio::sync::oneshot;
use tokio::time::timeout;

use super::REQUEST_TIMEOUT;
use crate::api::CONTROL_PORT;
use crate::error::Error;

/// Maximum number of a name's addresses that are tried.
const MAX_ADDRESSES: usize = 8;

/// Parses `ADDRESS`, `ADDRESS:PORT` or `[ADDRESS]:PORT`. Returns `None` if it is a name.
pub fn literal(addr: &str) -> Option<SocketAddr> {
    let alone = addr.trim_matches(['[', ']']).parse();
    let alone = alone.map(|ip| SocketAddr::new(ip, CONTROL_PORT));
    alone.or_else(|_| addr.parse()).ok()
}

/// All addresses behind managers' addresses or names, which are separated by commas.
///
/// # Errors
/// Returns an error if the resolver knows none of the names, or doesn't answer in ten seconds.
pub async fn resolve(list: &str) -> Result<Vec<SocketAddr>, Error> {
    let (mut found, mut failure) = (Vec::new(), None);
    for addr in list.split(',').map(str::trim).filter(|it| !it.is_empty()) {
        match resolve_one(addr).await {
            Ok(addresses) => found.extend(addresses),
            Err(error) => failure = Some(error),
        }
    }
    match found.is_empty() {
        true => Err(failure.unwrap_or_else(|| failed(list, "it has no address"))),
        false => Ok(found),
    }
}

async fn resolve_one(addr: &str) -> Result<Vec<SocketAddr>, Error> {
    if let Some(addr) = literal(addr) {
        return Ok(vec![addr]);
    }
    let with_port = match addr.contains(':') {
        true => addr.to_owned(),
        false => format!("{addr}:{CONTROL_PORT}"),
    };
    // The runtime would wait for a blocking task of its own at exit, however slow the resolver is.
    let (sender, found) = oneshot::channel();
    let thread = std::thread::Builder::new().name("resolve".to_owned());
    let spawned = thread.spawn(move || drop(sender.send(with_port.to_socket_addrs())));
    spawned.map_err(|e| failed(addr, e))?;
    match timeout(REQUEST_TIMEOUT, found).await {
        Ok(Ok(found)) => Ok(found.map_err(|e| failed(addr, e))?.collect()),
        _ => Err(failed(addr, "no answer from the resolver")),
    }
}

/// Same as [`resolve`], for the addresses that a socket on `own` can reach. There is at least one.
pub async fn resolve_for(addr: &str, own: IpAddr) -> Result<Vec<SocketAddr>, Error> {
    let mut found = resolve(addr).await?;
    found.retain(|addr| addr.is_ipv4() == own.is_ipv4());
    found.truncate(MAX_ADDRESSES);
    if found.is_empty() {
        let problem = format!("it has no address of the same kind as {own}");
        return Err(failed(addr, problem));
    }
    Ok(found)
}

fn failed(addr: &str, problem: impl ToString) -> Error {
    Error::Resolve {
        addr: addr.to_owned(),
        problem: problem.to_string(),
    }
}
