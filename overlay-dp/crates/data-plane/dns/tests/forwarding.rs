//! Resolvers that answer, lie, refuse, are slow or don't exist.

use std::io::Write as _;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use hickory_proto::op::{Message, MessageType, OpCode, Query, ResponseCode};
use hickory_proto::rr::rdata::{A, TXT};
use hickory_proto::rr::{Name, RData, Record, RecordType};
use overlay_dns::{
    ForwardOptions, ForwardResult, Forwarder, Names, Outcome, Question, Transport, answer,
};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, UdpSocket};

const OPTIONS: ForwardOptions<'_> = ForwardOptions {
    servers: &[],
    search: true,
    timeout: Duration::from_secs(30),
};

fn question(kind: RecordType) -> Question {
    question_about("example.com.", kind, Transport::UDP)
}

fn question_about(name: &str, kind: RecordType, transport: Transport) -> Question {
    let mut message = Message::new(7, MessageType::Query, OpCode::Query);
    message.add_query(Query::query(name.parse::<Name>().unwrap(), kind));
    match answer(&Names::new(), &[], &bytes(&message), transport, 0) {
        Outcome::Forward(question) => *question,
        other => panic!("{other:?}"),
    }
}

/// Starts a resolver on an address in 127.0.0.0/8. `reply` returns what it sends. All resolvers of
/// a test have the same port.
async fn resolver(
    ip: &str,
    port: u16,
    reply: impl Fn(Message) -> Vec<Vec<u8>> + Send + 'static,
) -> u16 {
    let socket = UdpSocket::bind((ip, port)).await.unwrap();
    let port = socket.local_addr().unwrap().port();
    tokio::spawn(async move {
        let mut buffer = [0; 2000];
        loop {
            let (len, from) = socket.recv_from(&mut buffer).await.unwrap();
            for bytes in reply(Message::from_vec(&buffer[..len]).unwrap()) {
                socket.send_to(&bytes, from).await.unwrap();
            }
        }
    });
    port
}

fn address(query: Message, last: u8) -> Message {
    let name = query.queries[0].name().clone();
    let mut reply = query.into_response();
    reply.metadata.recursion_available = true;
    reply.add_answer(Record::from_rdata(
        name,
        60,
        RData::A(A::new(192, 0, 2, last)),
    ));
    reply
}

fn bytes(message: &Message) -> Vec<u8> {
    message.to_vec().unwrap()
}

struct Conf(tempfile::NamedTempFile);

impl Conf {
    fn new(servers: &[&str]) -> Conf {
        let mut file = tempfile::NamedTempFile::new().unwrap();
        for server in servers {
            writeln!(file, "nameserver {server}").unwrap();
        }
        Conf(file)
    }

    fn forwarder(&self, port: u16) -> Forwarder {
        Forwarder::new(self.0.path().to_owned(), port)
    }
}

async fn ask(forwarder: &Forwarder, question: &Question) -> ForwardResult {
    forwarder.ask(question, OPTIONS, |_| false).await
}

#[track_caller]
fn addresses(verdict: ForwardResult) -> Vec<String> {
    let ForwardResult::Answer(bytes) = verdict else {
        panic!("{verdict:?}")
    };
    let message = Message::from_vec(&bytes).unwrap();
    assert_eq!(message.id, 7);
    message.answers.iter().map(|r| r.data.to_string()).collect()
}

#[track_caller]
fn code(verdict: ForwardResult) -> ResponseCode {
    let ForwardResult::Failure(bytes) = verdict else {
        panic!("{verdict:?}")
    };
    Message::from_vec(&bytes).unwrap().response_code
}

#[tokio::test]
async fn what_is_not_an_answer_to_the_question_is_not_believed() {
    let port = resolver("127.0.0.1", 0, |query| {
        let good = address(query, 1);
        let mut other_id = address(good.clone(), 66);
        other_id.metadata.id ^= 1;
        let mut other_name = good.clone();
        other_name.queries[0].set_name("example.org.".parse().unwrap());
        let mut other_kind = good.clone();
        other_kind.queries[0].set_query_type(RecordType::AAAA);
        let query = {
            let mut query = good.clone();
            query.metadata.message_type = MessageType::Query;
            query
        };
        let wrong = [other_id, other_name, other_kind, query];
        let wrong = wrong.iter().map(bytes);
        wrong.chain([vec![1, 2, 3], bytes(&good)]).collect()
    })
    .await;
    let forwarder = Conf::new(&["127.0.0.1"]);
    let forwarder = (forwarder.forwarder(port), forwarder);
    let verdict = ask(&forwarder.0, &question(RecordType::A)).await;
    assert_eq!(addresses(verdict), ["192.0.2.1"]);
}

#[tokio::test]
async fn ids_and_ports_differ() {
    let seen = Arc::new(std::sync::Mutex::new(Vec::new()));
    let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let port = socket.local_addr().unwrap().port();
    let seen2 = Arc::clone(&seen);
    tokio::spawn(async move {
        let mut buffer = [0; 2000];
        loop {
            let (len, from) = socket.recv_from(&mut buffer).await.unwrap();
            let query = Message::from_vec(&buffer[..len]).unwrap();
            seen2.lock().unwrap().push((from.port(), query.id));
            let reply = bytes(&address(query, 1));
            socket.send_to(&reply, from).await.unwrap();
        }
    });
    let conf = Conf::new(&["127.0.0.1"]);
    let forwarder = conf.forwarder(port);
    for _ in 0..30 {
        ask(&forwarder, &question(RecordType::A)).await;
    }
    let seen = seen.lock().unwrap();
    let count = |of: fn(&(u16, u16)) -> u16| {
        seen.iter()
            .map(of)
            .collect::<std::collections::BTreeSet<_>>()
            .len()
    };
    assert!(count(|s| s.0) > 25 && count(|s| s.1) > 25, "{seen:?}");
}

#[tokio::test]
async fn the_next_one_is_asked_when_one_refuses_is_silent_or_not_there() {
    // Below the ports that the kernel assigns, so it is free on all these addresses.
    let port = resolver("127.0.0.3", 15353, |query| vec![bytes(&address(query, 3))]).await;
    resolver("127.0.0.2", port, |query| {
        let mut reply = query.into_response();
        reply.metadata.response_code = ResponseCode::Refused;
        vec![bytes(&reply)]
    })
    .await;
    // Nobody listens on 127.0.0.1, which the kernel reports at once.
    let conf = Conf::new(&["127.0.0.1", "127.0.0.2", "127.0.0.3"]);
    let forwarder = conf.forwarder(port);
    let verdict = ask(&forwarder, &question(RecordType::A)).await;
    assert_eq!(addresses(verdict), ["192.0.2.3"]);
    // Without an answer, the client gets the last refusal.
    let conf = Conf::new(&["127.0.0.2", "127.0.0.1"]);
    let verdict = ask(&conf.forwarder(port), &question(RecordType::A)).await;
    assert_eq!(code(verdict), ResponseCode::Refused);

    let silent = Arc::new(AtomicUsize::new(0));
    let counted = Arc::clone(&silent);
    resolver("127.0.0.4", port, move |_| {
        counted.fetch_add(1, Ordering::Relaxed);
        Vec::new()
    })
    .await;
    let conf = Conf::new(&["127.0.0.4", "127.0.0.3"]);
    let forwarder = conf.forwarder(port);
    for _ in 0..20 {
        let verdict = ask(&forwarder, &question(RecordType::A)).await;
        assert_eq!(addresses(verdict), ["192.0.2.3"]);
    }
    // After the first query, it only gets probes.
    assert!(
        (1..10).contains(&silent.load(Ordering::Relaxed)),
        "{silent:?}"
    );

    let conf = Conf::new(&["127.0.0.4"]);
    let timeout = Duration::from_millis(10);
    let (forwarder, options) = (conf.forwarder(port), ForwardOptions { timeout, ..OPTIONS });
    let verdict = forwarder
        .ask(&question(RecordType::A), options, |_| false)
        .await;
    assert_eq!(code(verdict), ResponseCode::ServFail);
}

#[tokio::test]
async fn a_slow_resolver_is_still_heard_after_the_next_one_has_been_asked() {
    let slow = UdpSocket::bind("127.0.0.1:15355").await.unwrap();
    let next = UdpSocket::bind("127.0.0.2:15355").await.unwrap();
    tokio::spawn(async move {
        let mut buffer = [0; 2000];
        next.recv(&mut buffer).await.unwrap();
        let (len, from) = slow.recv_from(&mut buffer).await.unwrap();
        let reply = address(Message::from_vec(&buffer[..len]).unwrap(), 1);
        slow.send_to(&bytes(&reply), from).await.unwrap();
    });
    let conf = Conf::new(&["127.0.0.1", "127.0.0.2"]);
    let verdict = ask(&conf.forwarder(15355), &question(RecordType::A)).await;
    assert_eq!(addresses(verdict), ["192.0.2.1"]);
}

#[tokio::test]
async fn only_the_addresses_of_a_short_name_are_searched_for() {
    let port = resolver("127.0.0.1", 0, |query| {
        let mut reply = match query.queries[0].name().to_string().as_str() {
            "files.b.test." => return vec![bytes(&address(query, 2))],
            "files." | "bare." | "files.x." => return vec![bytes(&address(query, 9))],
            "files.c.test." | "files.x.b.test." => return vec![bytes(&address(query, 3))],
            _ => query.into_response(),
        };
        reply.metadata.response_code = ResponseCode::NXDomain;
        vec![bytes(&reply)]
    })
    .await;
    let mut conf = Conf::new(&["127.0.0.1"]);
    writeln!(conf.0, "search a.test b.test c.test").unwrap();
    let forwarder = conf.forwarder(port);
    for (name, kind, search, wanted) in [
        (
            "files.",
            RecordType::A,
            true,
            &["files.b.test.", "192.0.2.2"][..],
        ),
        ("files.", RecordType::A, false, &["192.0.2.9"]),
        ("files.", RecordType::NS, true, &["192.0.2.9"]),
        ("files.x.", RecordType::A, true, &["192.0.2.9"]),
        ("bare.", RecordType::A, true, &["192.0.2.9"]),
    ] {
        let question = question_about(name, kind, Transport::UDP);
        let options = ForwardOptions { search, ..OPTIONS };
        let verdict = forwarder.ask(&question, options, |_| false).await;
        assert_eq!(addresses(verdict), wanted, "{name} {kind} {search}");
    }
}

#[tokio::test]
async fn the_search_ends_as_that_of_glibc_does() {
    let port = resolver("127.0.0.1", 0, |query| {
        let wants_ipv4 = query.queries[0].query_type() == RecordType::A;
        let code = match query.queries[0].name().to_string().as_str() {
            "v6.a.test." if !wants_ipv4 => return vec![bytes(&address(query, 1))],
            "files.b.test." | "v6.b.test." | "late.b.test." => {
                return vec![bytes(&address(query, 2))];
            }
            "files.a.test." | "v6.a.test." | "empty.a.test." => ResponseCode::NoError,
            "late.a.test." | "broken.a.test." => ResponseCode::ServFail,
            _ => ResponseCode::NXDomain,
        };
        let mut reply = query.into_response();
        reply.metadata.response_code = code;
        vec![bytes(&reply)]
    })
    .await;
    let mut conf = Conf::new(&["127.0.0.1"]);
    writeln!(conf.0, "search a.test b.test").unwrap();
    let forwarder = conf.forwarder(port);
    // An address comes with its alias.
    for (name, code, records) in [
        ("files.", ResponseCode::NoError, 2),
        ("late.", ResponseCode::NoError, 2),
        ("v6.", ResponseCode::NoError, 0),
        ("empty.", ResponseCode::NoError, 0),
        ("broken.", ResponseCode::ServFail, 0),
        ("nobody.", ResponseCode::NXDomain, 0),
    ] {
        let query = question_about(name, RecordType::A, Transport::UDP);
        let (ForwardResult::Answer(bytes) | ForwardResult::Failure(bytes)) =
            ask(&forwarder, &query).await;
        let response = Message::from_vec(&bytes).unwrap();
        assert_eq!(
            (response.response_code, response.answers.len()),
            (code, records),
            "{name}"
        );
    }
}

#[tokio::test]
async fn gateways_are_never_asked() {
    let port = resolver("127.0.0.1", 0, |query| vec![bytes(&address(query, 1))]).await;
    let conf = Conf::new(&["127.0.0.1"]);
    let forwarder = conf.forwarder(port);
    let ours = |ip: IpAddr| ip == IpAddr::from([127, 0, 0, 1]);
    let verdict = forwarder.ask(&question(RecordType::A), OPTIONS, ours).await;
    assert_eq!(code(verdict), ResponseCode::ServFail);
}

#[tokio::test]
async fn what_is_truncated_is_asked_again_by_tcp() {
    // Below the ports that the kernel assigns, so it is free for UDP, too.
    let listener = TcpListener::bind("127.0.0.1:15354").await.unwrap();
    let port = listener.local_addr().unwrap().port();
    resolver("127.0.0.1", port, |query| {
        let mut reply = query.into_response();
        reply.metadata.truncation = true;
        vec![bytes(&reply)]
    })
    .await;
    let tcp_only = TcpListener::bind(("127.0.0.2", port)).await.unwrap();
    tokio::spawn(async move {
        loop {
            let accepted = tokio::select! {
                accepted = listener.accept() => accepted,
                accepted = tcp_only.accept() => accepted,
            };
            let (mut stream, _): (_, SocketAddr) = accepted.unwrap();
            let mut query = vec![0; stream.read_u16().await.unwrap().into()];
            stream.read_exact(&mut query).await.unwrap();
            let query = Message::from_vec(&query).unwrap();
            let name = query.queries[0].name().clone();
            let kind = query.queries[0].query_type();
            let mut reply = query.into_response();
            for n in 0..60 {
                let data = match kind {
                    RecordType::A => RData::A(A::new(192, 0, 2, n)),
                    _ => RData::TXT(TXT::try_from(n.to_string().repeat(20)).unwrap()),
                };
                reply.add_answer(Record::from_rdata(name.clone(), 60, data));
            }
            let reply = bytes(&reply);
            stream.write_u16(reply.len() as u16).await.unwrap();
            stream.write_all(&reply).await.unwrap();
        }
    });
    let conf = Conf::new(&["127.0.0.1"]);
    let forwarder = conf.forwarder(port);
    for kind in [RecordType::A, RecordType::TXT] {
        let ForwardResult::Answer(bytes) = ask(&forwarder, &question(kind)).await else {
            panic!()
        };
        let message = Message::from_vec(&bytes).unwrap();
        assert!(bytes.len() <= 512 && message.answers.len() > 5 && message.truncation);
        let over_tcp = question_about("example.com.", kind, Transport::Tcp);
        assert_eq!(addresses(ask(&forwarder, &over_tcp).await).len(), 60);
    }

    // This resolver has no UDP port.
    let mut conf = Conf::new(&["127.0.0.2"]);
    writeln!(conf.0, "options ndots:1 use-vc").unwrap();
    let verdict = ask(&conf.forwarder(port), &question(RecordType::A)).await;
    assert!(!addresses(verdict).is_empty());
}
