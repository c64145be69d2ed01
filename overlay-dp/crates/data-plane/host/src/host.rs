//! Netlink connections: a lasting one in the host's namespace, and short-lived ones in containers'.

use std::future::Future;
use std::io;

use rtnetlink::Handle;
use rtnetlink::packet_route::RouteNetlinkMessage;
use rtnetlink::proto::Connection;
use rtnetlink::sys::{AsyncSocket as _, AsyncSocketExt as _, TokioSocket};

use crate::{Error, Netns, Result};

/// A netlink connection to the network namespace that it was opened in.
///
/// Methods that write to `/proc/sys` act on the namespace of the thread that polls them, so all
/// threads of the runtime must be in the namespace where [`Netlink::new`] was called.
#[derive(Clone, Debug)]
pub struct Netlink {
    pub(crate) handle: Handle,
}

impl Netlink {
    /// Opens a netlink socket in the calling thread's namespace, and spawns the task that serves
    /// it. The task ends when the last clone is dropped.
    ///
    /// # Errors
    /// Returns an error if the socket can't be opened, or outside a tokio runtime.
    pub fn new() -> Result<Netlink> {
        let runtime = runtime()?;
        let (connection, handle) = connect()?;
        runtime.spawn(connection);
        Ok(Netlink { handle })
    }

    /// Runs `work` with a connection to the calling thread's namespace, outside a tokio runtime.
    pub(crate) fn block_on<T>(work: impl AsyncFnOnce(Netlink) -> Result<T>) -> Result<T> {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build();
        let runtime = runtime.map_err(|error| Error::kernel("open a netlink socket", error))?;
        runtime.block_on(async { work(Netlink::new()?).await })
    }

    /// Same as [`Netlink::new`], but the kernel applies the filters in requests for dumps.
    pub(crate) fn filtering() -> Result<Netlink> {
        let runtime = runtime()?;
        let (connection, handle, _) = rtnetlink::new_connection_with_strict_check()
            .map_err(|e| Error::kernel("open a netlink socket", e))?;
        runtime.spawn(connection);
        Ok(Netlink { handle })
    }

    /// Runs `work` with a netlink socket in `netns`, and then closes the connection: its open socket
    /// would keep the container's namespace alive.
    pub(crate) async fn inside<T, F>(netns: &Netns, work: impl FnOnce(Netlink) -> F) -> Result<T>
    where
        F: Future<Output = Result<T>>,
    {
        let runtime = runtime()?;
        let (connection, handle) = netns.run(|| {
            let _entered = runtime.enter();
            connect()
        })??;
        let work = work(Netlink { handle });
        tokio::select! {
            biased;
            done = work => done,
            _ = connection => Err(Error::kernel(
                "talk to the kernel",
                io::Error::from(io::ErrorKind::ConnectionAborted),
            )),
        }
    }
}

fn connect() -> Result<(Connection<RouteNetlinkMessage>, Handle)> {
    let (connection, handle, _) =
        rtnetlink::new_connection().map_err(|e| Error::kernel("open a netlink socket", e))?;
    Ok((connection, handle))
}

fn runtime() -> Result<tokio::runtime::Handle> {
    tokio::runtime::Handle::try_current()
        .map_err(|e| Error::kernel("open a netlink socket", io::Error::other(e)))
}

/// Waits for a notification, and discards all that have come. Cancel safe.
pub(crate) async fn wait_for_change(socket: &TokioSocket) {
    /// More than the socket's buffer holds. A sender that never stops must not hold up the caller.
    const MAX_MESSAGES: usize = 4096;
    // An error says that messages were lost, which is a change too.
    let _ = socket.recv_from_full().await;
    for _ in 0..MAX_MESSAGES {
        if rustix::io::read(socket.socket_ref(), &mut [0]) == Err(rustix::io::Errno::AGAIN) {
            break;
        }
    }
}
