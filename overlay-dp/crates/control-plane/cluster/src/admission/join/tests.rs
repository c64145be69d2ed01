//! A join while the managers elect a leader.

use std::net::Ipv4Addr;

use overlay_core::model::HostId;

use super::*;
use crate::identity::pki::{Authority, Identity};
use crate::transport::MAX_MESSAGE;
use crate::transport::framing::{receive, send};

#[tokio::test]
async fn a_join_that_may_have_taken_effect_is_repeated() {
    let authority = Authority::new().unwrap();
    let (key, csr) = pki::new_request().unwrap();
    let cert = authority.certify(&csr, HostId(1), true).unwrap();
    let token = Token::of(&authority.cert, &crate::identity::token::new_secret()).unwrap();
    let manager = Identity::new(authority.cert, cert, key);
    let bind = || transport::bind((Ipv4Addr::LOCALHOST, 0).into(), "").unwrap();
    let (socket, joiner) = (bind(), bind());
    let crypto = manager.server(CONTROL, true).unwrap();
    socket.set_server_config(Some(transport::control_server(crypto)));
    let asked_twice = async {
        for _ in 0..2 {
            let connection = socket.accept().await.unwrap().await.unwrap();
            let format = transport::format(&connection);
            let (mut out, mut recv) = connection.accept_bi().await.unwrap();
            let ask: RequestEnvelope = receive(&mut recv, format, MAX_MESSAGE).await.unwrap();
            assert!(matches!(ask.request, Request::Join { .. }));
            send(&mut out, format, &Response::Unknown, MAX_MESSAGE)
                .await
                .unwrap();
            out.finish().unwrap();
            let _ = out.stopped().await;
        }
    };
    let config = Config::new("", "host2", Ipv4Addr::LOCALHOST.into());
    let addr = socket.local_addr().unwrap().to_string();
    tokio::select! {
        joined = join(&joiner, &addr, &token, &config) => panic!("{:?}", joined.err()),
        () = asked_twice => {}
    }
}
