//! Dumps of the kernel's tables.

use std::time::Duration;

use futures_util::{Stream, StreamExt as _, TryStreamExt as _, future};
use rtnetlink::Error;
use rtnetlink::proto::NetlinkProtoError;

use crate::error::errno;

/// How often a dump is tried. Each attempt waits a millisecond longer, so they take five seconds.
const ATTEMPTS: u32 = 100;

/// Collects a dump. One that a change has interrupted may lack objects, so it is repeated. The
/// kernel refuses that with `EBUSY` until the socket has been read to the end of the last one.
///
/// Objects that the library can't parse are left out, so that another program's unusual interface
/// doesn't hide ours.
pub(crate) async fn dump<T, S>(request: impl Fn() -> S) -> Result<Vec<T>, Error>
where
    S: Stream<Item = Result<T, Error>>,
{
    let mut attempt = 1;
    loop {
        let objects = request().filter(|object| future::ready(!is_malformed(object)));
        match objects.try_collect().await {
            Err(error) if attempt < ATTEMPTS && is_transient(&error) => {}
            done => return done,
        }
        tokio::time::sleep(Duration::from_millis(attempt.into())).await;
        attempt += 1;
    }
}

fn is_transient(error: &Error) -> bool {
    matches!(error, Error::IncompleteDump) || errno(error) == Some(libc::EBUSY)
}

fn is_malformed<T>(object: &Result<T, Error>) -> bool {
    let Err(Error::NetlinkProtoError(error @ NetlinkProtoError::MalformedMessage { .. })) = object
    else {
        return false;
    };
    tracing::debug!("skipping an object of a netlink dump: {error}");
    true
}
