//! Finds out who is behind a request to the API, for the audit log.

use axum::extract::Request;
use axum::extract::connect_info::{ConnectInfo, Connected};
use axum::http::{Method, header};
use axum::serve::IncomingStream;
use nix::unistd::{Uid, User};
use tokio::net::UnixListener;
use tokio::net::unix::UCred;
use tokio::task::spawn_blocking;

use super::ctx::Ctx;

/// The credentials of a connection's client, as the kernel reports them.
#[derive(Clone, Copy, Debug)]
pub(super) struct Peer(Option<UCred>);

impl Connected<IncomingStream<'_, UnixListener>> for Peer {
    fn connect_info(stream: IncomingStream<'_, UnixListener>) -> Peer {
        Peer(stream.io().peer_cred().ok())
    }
}

/// A router's state, from which each handler gets its own.
pub(super) trait ForRequest: Clone + Send + Sync + 'static {
    /// The state for the handler of `request`.
    fn for_request(self, _request: &Request) -> impl Future<Output = Self> + Send + use<Self> {
        std::future::ready(self)
    }
}

impl ForRequest for Ctx {
    fn for_request(mut self, request: &Request) -> impl Future<Output = Ctx> + Send + use<> {
        let peer = request.extensions().get::<ConnectInfo<Peer>>();
        let credentials = peer.and_then(|ConnectInfo(Peer(it))| *it);
        let front_end = front_end(request);
        let may_change = request.method() != Method::GET && !is_local(request.uri().path());
        async move {
            if let Some(credentials) = credentials.filter(|_| may_change) {
                // The lookup may go to a directory service.
                let user = spawn_blocking(move || user(credentials)).await.ok();
                self.agent = self.agent.on_behalf_of(front_end, user);
            }
            self
        }
    }
}

/// Whether requests to this path leave no audit record. Starting containers must not wait for a lookup.
fn is_local(path: &str) -> bool {
    path.starts_with("/v1/containers") || path.starts_with("/v1/attachments")
}

/// Our own clients name themselves. Any other is a script.
fn front_end(request: &Request) -> &'static str {
    let agent = request.headers().get(header::USER_AGENT);
    let mut ours = ["cli", "cni", "netavark"].into_iter();
    ours.find(|name| agent.is_some_and(|it| it == name))
        .unwrap_or("api")
}

/// The client's user, and who has logged in if that differs, as with sudo.
fn user(credentials: UCred) -> String {
    let uid = credentials.uid();
    let path = credentials.pid().map(|pid| format!("/proc/{pid}/loginuid"));
    let login = path.and_then(|path| std::fs::read_to_string(path).ok()?.trim().parse().ok());
    match login.filter(|login| ![uid, u32::MAX].contains(login)) {
        Some(login) => format!("{} as {}", user_name(login), user_name(uid)),
        None => user_name(uid),
    }
}

fn user_name(uid: u32) -> String {
    let user = User::from_uid(Uid::from_raw(uid)).ok().flatten();
    user.map_or_else(|| uid.to_string(), |user| user.name)
}
