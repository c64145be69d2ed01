//! Requests to a slow manager, and to a dead one.

use std::net::{Ipv4Addr, SocketAddr};

use overlay_core::format::Format;
use overlay_core::model::HostId;
use tokio::runtime::Runtime;
use tokio::time::sleep;

use super::*;
use crate::identity::pki::{self, Authority, Identity, host_name};
use crate::identity::protocol::CONTROL;
use crate::transport::wire::Request;
use crate::transport::{self, MAX_MESSAGE, connect};

const ID: HostId = HostId(1);

fn manager() -> Identity {
    let authority = Authority::new().unwrap();
    let (key, csr) = pki::new_request().unwrap();
    let cert = authority.certify(&csr, ID, true).unwrap();
    Identity::new(authority.cert, cert, key)
}

/// Serves a manager on `runtime` that takes one request and answers it after this delay.
fn serve(runtime: &Runtime, identity: &Identity, after: Duration) -> SocketAddr {
    let _inside = runtime.enter();
    let socket = transport::bind((Ipv4Addr::LOCALHOST, 0).into(), "").unwrap();
    let crypto = identity.server(CONTROL, true).unwrap();
    socket.set_server_config(Some(transport::control_server(crypto)));
    let addr = socket.local_addr().unwrap();
    runtime.spawn(async move {
        let connection = socket.accept().await.unwrap().await.unwrap();
        let (mut out, mut recv) = connection.accept_bi().await.unwrap();
        let format = transport::format(&connection);
        assert_eq!(format, Format::LATEST);
        let _ask: RequestEnvelope = receive(&mut recv, format, MAX_MESSAGE).await.unwrap();
        sleep(after).await;
        send(&mut out, format, &Response::NoQuorum, MAX_MESSAGE)
            .await
            .unwrap();
        out.finish().unwrap();
        let _ = out.stopped().await;
    });
    addr
}

async fn call(identity: &Identity, addr: SocketAddr) -> Connection {
    let socket = transport::bind((Ipv4Addr::LOCALHOST, 0).into(), "").unwrap();
    let client = transport::control_client(identity.client(CONTROL).unwrap());
    let connecting = connect(&socket, client, addr, &host_name(ID));
    connecting.unwrap().await.unwrap()
}

#[tokio::test]
async fn a_slow_manager_is_waited_for_and_a_dead_one_is_not() {
    let (identity, runtime) = (manager(), Runtime::new().unwrap());
    let ask = RequestEnvelope::new(
        overlay_core::cluster_state::Version::default(),
        Request::ClusterState,
    );
    let addr = serve(&runtime, &identity, 2 * RESPONSE_TIMEOUT);
    let answer = exchange_on(&call(&identity, addr).await, &ask).await;
    assert!(matches!(answer, Ok(Response::NoQuorum)), "{answer:?}");

    let addr = serve(&runtime, &identity, 10 * RESPONSE_TIMEOUT);
    let connection = call(&identity, addr).await;
    let (answer, began) = tokio::join!(exchange_on(&connection, &ask), async {
        sleep(RESPONSE_TIMEOUT / 2).await;
        // Its sockets disappear without closing the connection.
        runtime.shutdown_background();
        Instant::now()
    });
    assert!(matches!(answer, Err(StreamError::Timeout(_))), "{answer:?}");
    assert!(
        began.elapsed() < 2 * RESPONSE_TIMEOUT,
        "{:?}",
        began.elapsed()
    );
}
