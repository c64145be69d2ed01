//! Asks one resolver one question.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use hickory_proto::op::{Message, ResponseCode};
use hickory_proto::rr::rdata::CNAME;
use hickory_proto::rr::{RData, Record};
use tokio::io::Interest;
use tokio::net::{TcpStream, UdpSocket};
use tokio::time::timeout;

use crate::encode::shorten;
use crate::question::{Question, Transport};
use crate::stream::exchange_tcp;
use crate::wire::{HEADER, forget_soon, is_truncated, skip_name};

/// How long a client that asks over UDP waits for the rest of a truncated reply.
const TCP_TIMEOUT: Duration = Duration::from_secs(1);

/// A resolver's reply.
pub(crate) struct Reply {
    /// The message as received.
    pub message: Vec<u8>,
    /// Where its question section ends.
    questions_end: usize,
}

/// Asks a resolver, from a port and with an id that nobody can guess. Uses TCP if the answer
/// doesn't fit in a datagram.
///
/// # Errors
/// Returns an error if the resolver can't be reached. The caller limits the time.
pub(crate) async fn ask(
    server: SocketAddr,
    question: &Question,
    tcp_only: bool,
) -> io::Result<Reply> {
    let request = question.upstream(rand::random());
    if tcp_only {
        return by_tcp(server, &request).await;
    }
    let reply = by_udp(server, &request).await?;
    if !is_truncated(&reply.message) {
        return Ok(reply);
    }
    let whole = by_tcp(server, &request);
    if question.transport == Transport::Tcp {
        return whole.await;
    }
    // A truncated reply may have no records at all, and not every client can use TCP itself.
    match timeout(TCP_TIMEOUT, whole).await {
        Ok(Ok(whole)) => Ok(whole),
        Ok(Err(_)) | Err(_) => Ok(reply),
    }
}

/// Waits for a datagram on a connected socket. Holds no buffer meanwhile, because thousands of
/// queries may wait at once.
///
/// # Errors
/// Returns an error if the peer can't be reached.
pub async fn receive_udp(socket: &UdpSocket) -> io::Result<Vec<u8>> {
    let receive = || {
        let mut message = Vec::with_capacity(u16::MAX.into());
        rustix::io::read(socket, rustix::buffer::spare_capacity(&mut message))?;
        message.shrink_to_fit();
        Ok(message)
    };
    let interest = Interest::READABLE | Interest::ERROR;
    socket.async_io(interest, receive).await
}

async fn by_udp(server: SocketAddr, request: &[u8]) -> io::Result<Reply> {
    let any: IpAddr = match server {
        SocketAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
        SocketAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
    };
    // The kernel picks a random free port, and from then on only accepts packets from the server.
    let socket = UdpSocket::bind((any, 0)).await?;
    socket.connect(server).await?;
    socket.send(request).await?;
    loop {
        if let Some(reply) = Reply::to(request, &receive_udp(&socket).await?) {
            return Ok(reply);
        }
    }
}

async fn by_tcp(server: SocketAddr, request: &[u8]) -> io::Result<Reply> {
    let message = exchange_tcp(TcpStream::connect(server).await?, request).await?;
    Reply::to(request, &message).ok_or_else(|| io::Error::other("an answer to something else"))
}

impl Reply {
    /// The reply, if it belongs to this request.
    pub(crate) fn to(request: &[u8], message: &[u8]) -> Option<Reply> {
        let head = message.get(..HEADER)?;
        let is_answer = head[2] & 0xf8 == 0x80;
        if head[..2] != request[..2] || !is_answer {
            return None;
        }
        let names_end = skip_name(request, HEADER)?;
        let questions_end = match [head[4], head[5]] {
            // Some resolvers leave out the question when they report an error.
            [0, 0] if head[3] & 0xf != 0 => HEADER,
            [0, 1] => {
                let name = message.get(HEADER..names_end)?;
                let kind = message.get(names_end..names_end + 4)?;
                let same = name.eq_ignore_ascii_case(request.get(HEADER..names_end)?)
                    && kind == request.get(names_end..names_end + 4)?;
                same.then_some(names_end + 4)?
            }
            _ => return None,
        };
        Some(Reply {
            message: message.to_vec(),
            questions_end,
        })
    }

    /// Whether it says something about the name, rather than about the resolver.
    pub fn is_answer(&self) -> bool {
        crate::is_answer(&self.message)
    }

    /// Whether the name exists, even if it has no records of this type.
    pub fn has_name(&self) -> bool {
        self.is_answer() && ResponseCode::from_low(self.message[3] & 0xf) == ResponseCode::NoError
    }

    /// Whether it has an address record, or may have had one before it was truncated.
    pub fn has_addresses(&self) -> bool {
        let has_any = |reply: Message| reply.answers.iter().any(|it| it.record_type().is_ip_addr());
        self.has_name()
            && (is_truncated(&self.message) || Message::from_vec(&self.message).is_ok_and(has_any))
    }

    /// The reply to `expanded` for a client that has asked `question`: its name is an alias.
    pub fn deliver_as_alias(mut self, question: &Question, expanded: &Question) -> Vec<u8> {
        forget_soon(&mut self.message);
        let Ok(reply) = Message::from_vec(&self.message) else {
            return question.failure();
        };
        let mut message = question.response(ResponseCode::NoError);
        message.metadata.truncation = reply.truncation;
        let target = RData::CNAME(CNAME(expanded.query.name().clone()));
        // A container may get this name at any moment, so nobody may cache the alias.
        message.add_answer(Record::from_rdata(question.query.name().clone(), 0, target));
        message.add_answers(reply.answers);
        message.add_authorities(reply.authorities);
        shorten(message, question)
    }

    /// The reply for the client, with the id and spelling of its question.
    pub fn deliver(mut self, question: &Question) -> Vec<u8> {
        let asked = question.upstream(question.id());
        if self.questions_end == HEADER {
            return question.failure();
        }
        for range in [0..2, HEADER..self.questions_end] {
            self.message[range.clone()].copy_from_slice(&asked[range]);
        }
        forget_soon(&mut self.message);
        if self.message.len() <= question.limit() {
            return self.message;
        }
        match Message::from_vec(&self.message) {
            Ok(message) => shorten(message, question),
            Err(_) => question.failure(),
        }
    }
}

#[cfg(test)]
mod tests {
    use hickory_proto::op::{OpCode, Query};
    use hickory_proto::rr::rdata::{A, TXT};
    use hickory_proto::rr::{Name, RecordType};
    use proptest::prelude::*;

    use super::*;

    fn question(kind: RecordType) -> Question {
        let mut message = Message::new(7, hickory_proto::op::MessageType::Query, OpCode::Query);
        let name = Name::from_ascii("WWW.Example.com.").unwrap();
        message.add_query(Query::query(name, kind));
        Question::parse(&message.to_vec().unwrap(), Transport::UDP).unwrap()
    }

    fn reply(question: &Question, records: impl Iterator<Item = RData>) -> Reply {
        let request = question.upstream(99);
        let mut message = Message::from_vec(&request).unwrap().into_response();
        let name = question.query.name();
        message.add_answers(records.map(|data| Record::from_rdata(name.clone(), 60, data)));
        let lower = message.to_vec().unwrap().to_ascii_lowercase();
        let mut bytes = message.to_vec().unwrap();
        bytes[HEADER..HEADER + 17].copy_from_slice(&lower[HEADER..HEADER + 17]);
        Reply::to(&request, &bytes).unwrap()
    }

    #[test]
    fn a_reply_must_be_to_the_request() {
        let question = question(RecordType::A);
        let request = question.upstream(99);
        let good = reply(&question, std::iter::empty()).message;
        assert!(Reply::to(&request, &good).is_some());
        // The id, the reply bit, the number of questions, the name, the type and the class.
        for at in [0, 1, 2, 5, 14, 30, 32] {
            let mut bad = good.clone();
            bad[at] ^= if at == 2 { 0x80 } else { 1 };
            assert!(Reply::to(&request, &bad).is_none(), "{at}");
        }
        for len in 0..33 {
            assert!(Reply::to(&request, &good[..len]).is_none(), "{len}");
        }
    }

    #[test]
    fn it_is_delivered_with_id_and_spelling_of_the_question() {
        let question = question(RecordType::A);
        let delivered = reply(&question, std::iter::empty()).deliver(&question);
        assert_eq!(delivered[..2], [0, 7]);
        let name = b"\x03WWW\x07Example\x03com\x00";
        assert_eq!(&delivered[HEADER..HEADER + name.len()], name);
    }

    #[test]
    fn what_is_too_long_is_shortened_and_marked() {
        let addresses = (0..100).map(|n| RData::A(A::new(192, 0, 2, n)));
        let asked = question(RecordType::A);
        let bytes = reply(&asked, addresses).deliver(&asked);
        let message = Message::from_vec(&bytes).unwrap();
        assert!(bytes.len() <= 512 && message.answers.len() >= 28 && message.truncation);

        let texts = (0..10).map(|n| RData::TXT(TXT::try_from(n.to_string().repeat(100)).unwrap()));
        let asked = question(RecordType::TXT);
        let bytes = reply(&asked, texts).deliver(&asked);
        assert!(Message::from_vec(&bytes).unwrap().truncation && bytes.len() <= 512);
    }

    proptest! {
        #[test]
        fn any_reply(
            bytes in prop::collection::vec(any::<u8>(), 0..900),
            keep in 0..40_usize,
        ) {
            let question = question(RecordType::A);
            let request = question.upstream(99);
            let mut message = reply(&question, std::iter::empty()).message;
            message.truncate(keep);
            message.extend_from_slice(&bytes);
            if let Some(reply) = Reply::to(&request, &message) {
                prop_assert!(reply.deliver(&question).len() <= 512);
            }
            if let Some(reply) = Reply::to(&request, &message) {
                prop_assert!(reply.deliver_as_alias(&question, &question).len() <= 512);
            }
        }
    }
}
