//! Events that look like attacks but aren't: lost answers, many joins at once, and certificates renewed
//! under traffic.

use super::*;

#[tokio::test(flavor = "multi_thread")]
async fn a_certificate_is_renewed_under_traffic() {
    let one = host(65, 1, Start::New).await;
    let mut two = join(65, 2, &one).await;
    let net = network(&one, "net").await;
    two.cluster.set_interest([net.vni].into());
    let offsets = one
        .cluster
        .grant(net.vni, LeaseRequest::Addresses(20))
        .await;
    let offsets = offsets.unwrap()[0];
    until("they talk", || {
        one.cluster.parts.links.get(two.cluster.me().id).is_some()
    })
    .await;
    let link = one.cluster.parts.links.get(two.cluster.me().id).unwrap();
    let before = [&one, &two].map(|host| host.cluster.parts.tls.identity(|own| own.cert.clone()));
    for n in 0..20 {
        let endpoint = endpoint(&net, &format!("e{n}"), offsets.first + n);
        one.cluster.publish(endpoint).unwrap();
        if n % 5 == 0 {
            for host in [&one, &two] {
                host.cluster
                    .recovery
                    .roles
                    .renew_certificate()
                    .await
                    .unwrap();
            }
        }
        network(&two, &format!("n{n}")).await;
    }
    until("all of it is there", || {
        two.cluster.endpoints(net.vni).len() == 20
    })
    .await;
    // The first call of the host with the lower id may have been lost. When it is repeated, it
    // replaces the other host's.
    let yields = link.side().is_client() == (one.cluster.me().id > two.cluster.me().id);
    let closed = link.close_reason();
    assert!(closed.is_none() || yields, "dropped: {closed:?}");
    let after = [&one, &two].map(|host| host.cluster.parts.tls.identity(|own| own.cert.clone()));
    assert!(before[0] != after[0] && before[1] != after[1]);
    while let Ok(event) = two.events.try_recv() {
        let down = matches!(event, Event::MemberDown(_) | Event::EndpointDown { .. });
        assert!(!down, "{event:?}");
    }
    // New connections use the new certificate, and so does a restart.
    let kept = crate::state::load(two._dir.path()).unwrap().unwrap();
    assert_eq!(kept.identity.cert, after[1]);
    until("they talk again", || {
        let link = one.cluster.parts.links.get(two.cluster.me().id);
        link.is_some_and(|link| {
            let chain = link.peer_identity().unwrap();
            let chain = chain.downcast::<Vec<rustls::pki_types::CertificateDer<'static>>>();
            let renewed = chain.unwrap()[0].as_ref() == after[1];
            if !renewed {
                // There are two connections if both hosts connected at the same time.
                transport::CloseReason::Done.close(&link);
            }
            renewed
        })
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn lost_answers_are_harmless() {
    let one = host(66, 1, Start::New).await;
    let two = join(66, 2, &one).await;
    let (parts, me) = (&two.cluster.parts, two.cluster.me());
    let lose = |count| *two.cluster.client.lost.lock() = count;
    lose(1);
    let net = network(&two, "net").await;
    assert_eq!(two.cluster.networks(), vec![net.clone()]);
    lose(2);
    let granted = two
        .cluster
        .grant(net.vni, LeaseRequest::Addresses(1))
        .await
        .unwrap();
    let held = two.cluster.state(|state| state.granted(me.id, net.vni));
    assert_eq!(held, granted, "once, however often it was asked for");
    lose(1);
    let ip = "10.0.0.99".parse().unwrap();
    two.cluster
        .grant(net.vni, LeaseRequest::Ip(ip))
        .await
        .unwrap();
    let (held, seen) = two
        .cluster
        .state(|state| (state.granted(me.id, net.vni), state.version()));
    lose(1);
    let back = two.cluster.give_back(net.vni, held, vec![], seen);
    back.await.unwrap();
    assert!(
        two.cluster
            .state(|state| state.networks_of(me.id).is_empty())
    );
    // A late return doesn't take back what was granted after it.
    two.cluster
        .grant(net.vni, LeaseRequest::Ip(ip))
        .await
        .unwrap();
    let held = two.cluster.state(|state| state.granted(me.id, net.vni));
    let late = two.cluster.give_back(net.vni, held.clone(), vec![], seen);
    late.await.unwrap();
    assert_eq!(two.cluster.state(|f| f.granted(me.id, net.vni)), held);
    let seen = two.cluster.control().version;
    let back = two.cluster.give_back(net.vni, held, vec![], seen);
    back.await.unwrap();
    lose(1);
    two.cluster.network_remove("net").await.unwrap();
    assert_eq!(two.cluster.networks(), vec![]);
    // A network of that name that somebody else created isn't taken for this request's.
    network(&one, "theirs").await;
    let spec = NetworkSpec {
        name: "theirs".into(),
        subnets: vec!["10.9.0.0/16".parse().unwrap()],
        ..NetworkSpec::default()
    };
    lose(1);
    let taken = two.cluster.network_create(spec, vec![]).await.unwrap_err();
    assert!(matches!(taken, crate::Error::Refused(_)), "{taken}");

    // A join whose answer was lost is repeated. The first attempt leaves no host behind.
    let from = socket(&one);
    let token = one.cluster.token(false).await.unwrap();
    let info = crate::api::HostInfo {
        vtep: "127.66.0.3".parse().unwrap(),
        name: "host3".into(),
        ..parts.own.info()
    };
    for _ in 0..2 {
        let (crypto, _) = pki::joiner(token.ca, CONTROL).unwrap();
        let client = transport::control_client(crypto);
        let connecting = from.connect_with(client, control_addr(&one), pki::MANAGER_NAME);
        let (_, csr) = pki::new_request().unwrap();
        let ask = Request::Join {
            secret: token.secret,
            csr,
            info: info.clone(),
        };
        let answer = request(&connecting.unwrap().await.unwrap(), ask).await;
        assert!(
            matches!(answer, Some(Response::Joined { .. })),
            "{answer:?}"
        );
    }
    assert_eq!(one.cluster.members().len(), 3);
    lose(1);
    two.cluster.leave().await.unwrap();
    until("it has left", || one.cluster.members().len() == 2).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn who_joins_while_many_others_do_is_admitted_after_them() {
    let one = host(67, 1, Start::New).await;
    let joins = &one.cluster.client.server.joins;
    let others = u32::try_from(joins.available_permits()).unwrap();
    let slots = joins.acquire_many(others).await.unwrap();
    let refused = || one.cluster.counters().strangers_refused;
    let admitted = async {
        until("there is no slot for it", || refused() > 0).await;
        drop(slots);
    };
    let (two, ()) = tokio::join!(join(67, 2, &one), admitted);
    assert_eq!(two.cluster.members().len(), 2);
}
