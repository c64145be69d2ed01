//! Parses questions, and encodes what depends on them.

use hickory_proto::op::{Edns, Message, MessageType, OpCode, Query, ResponseCode};
use hickory_proto::rr::{Name, RecordType};

/// Maximum size of an answer without EDNS, in bytes (RFC 1035 section 4.2.1).
const PLAIN_LIMIT: u16 = 512;
/// Maximum size of any answer over UDP, in bytes, so that none is fragmented (DNS flag day 2020).
pub(crate) const LIMIT: u16 = 1232;

/// How a question has come, which limits the size of its answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Transport {
    /// In a datagram.
    Udp {
        /// The largest payload that reaches the client unfragmented, in bytes.
        max_payload: u16,
    },
    /// On a connection.
    Tcp,
}

impl Transport {
    /// UDP where the MTU is no limit.
    pub const UDP: Transport = Transport::Udp { max_payload: LIMIT };
}

/// A question that can be answered or forwarded.
#[derive(Clone, Debug)]
pub struct Question {
    id: u16,
    pub(crate) query: Query,
    recursion_desired: bool,
    checking_disabled: bool,
    authentic_data: bool,
    /// The DO bit, if the question has EDNS.
    edns: Option<bool>,
    limit: u16,
    /// The size of the largest datagram that the client accepts.
    offered: u16,
    pub(crate) transport: Transport,
}

/// A message without a question that could be answered.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Unfit {
    /// Don't reply: it is too short, or an answer itself.
    Ignore,
    /// Reply with this error.
    Reply(Vec<u8>),
}

impl Question {
    /// Parses a message from a container.
    pub(crate) fn parse(message: &[u8], transport: Transport) -> Result<Question, Unfit> {
        let [i0, i1, f0, _, q0, q1, a0, a1, n0, n1, ..] = message else {
            return Err(Unfit::Ignore);
        };
        // Answering an answer could go on forever.
        if message.len() < 12 || f0 & 0x80 != 0 {
            return Err(Unfit::Ignore);
        }
        // Just the header with its opcode and RD, since the rest may be unreadable.
        let unfit = |code: ResponseCode| {
            let flags = [0x80 | (f0 & 0x79), 0x80 | code.low()];
            let head = [&[*i0, *i1][..], &flags, &[0; 8]].concat();
            Unfit::Reply(head)
        };
        if (f0 >> 3) & 0xf != 0 {
            return Err(unfit(ResponseCode::NotImp));
        }
        if [*q0, *q1] != [0, 1] || [*a0, *a1, *n0, *n1] != [0; 4] {
            return Err(unfit(ResponseCode::FormErr));
        }
        let parsed = Message::from_vec(message).map_err(|_| unfit(ResponseCode::FormErr))?;
        let [query] = &parsed.queries[..] else {
            return Err(unfit(ResponseCode::FormErr));
        };
        let edns = parsed.edns.as_ref();
        let offered = edns.map_or(PLAIN_LIMIT, Edns::max_payload);
        let question = Question {
            offered,
            id: parsed.metadata.id,
            query: query.clone(),
            recursion_desired: parsed.metadata.recursion_desired,
            checking_disabled: parsed.metadata.checking_disabled,
            authentic_data: parsed.metadata.authentic_data,
            edns: edns.map(|edns| edns.flags().dnssec_ok),
            limit: match transport {
                Transport::Udp { max_payload } => {
                    offered.min(max_payload).clamp(PLAIN_LIMIT, LIMIT)
                }
                Transport::Tcp => u16::MAX,
            },
            transport,
        };
        if edns.is_some_and(|edns| edns.version() != 0) {
            return Err(Unfit::Reply(question.error(ResponseCode::BADVERS)));
        }
        // Zone transfers and the like, and classes in which servers describe themselves.
        let kind = u16::from(query.query_type());
        let transfer = (249..=254).contains(&kind) || query.query_type() == RecordType::OPT;
        if transfer || query.query_class() != hickory_proto::rr::DNSClass::IN {
            return Err(Unfit::Reply(question.error(ResponseCode::Refused)));
        }
        Ok(question)
    }

    /// The questions for a name's IPv4 and IPv6 addresses. There are none if the name is invalid.
    pub fn for_addresses(name: &str) -> Vec<Question> {
        [RecordType::A, RecordType::AAAA]
            .into_iter()
            .filter_map(|kind| Question::new(Name::from_ascii(name).ok()?, kind))
            .collect()
    }

    /// The question for the name of an address.
    pub fn for_name_of(ip: std::net::IpAddr) -> Option<Question> {
        Question::new(ip.into(), RecordType::PTR)
    }

    fn new(name: Name, kind: RecordType) -> Option<Question> {
        let mut message = Message::query();
        message.metadata.recursion_desired = true;
        message.add_query(Query::query(name, kind));
        Question::parse(&message.to_vec().ok()?, Transport::Tcp).ok()
    }

    /// The name that it asks about, in lower case and without the final dot. Bytes that host names
    /// don't have, such as a dot within a label, become `?`.
    pub fn name(&self) -> String {
        printable_name(self.query.name())
    }

    /// Whether programs ask this on their way to a connection to the name, or only for their logs.
    pub fn is_about_addresses(&self) -> bool {
        use RecordType::{A, AAAA, HTTPS, PTR};
        matches!(self.query.query_type(), A | AAAA | HTTPS | PTR)
    }

    /// Encodes the question again, without anything else that the client has put into its message.
    pub fn to_vec(&self) -> Vec<u8> {
        self.encode(self.id, self.offered)
    }

    /// Maximum size of the answer, in bytes.
    pub(crate) fn limit(&self) -> usize {
        self.limit.into()
    }

    /// The same for a client of Docker's resolver, whose loopback interface fragments nothing. HAProxy relies on
    /// large datagrams, because it doesn't retry over TCP.
    pub(crate) fn loopback_limit(&self) -> usize {
        const MAX_DATAGRAM: u16 = 65_507;
        self.limit.max(self.offered.min(MAX_DATAGRAM)).into()
    }

    pub(crate) fn id(&self) -> u16 {
        self.id
    }

    /// The same question in a search domain. `None` unless it asks for the addresses of a name
    /// without dots: other types may well be about a top-level domain.
    pub(crate) fn in_domain(&self, domain: &str) -> Option<Question> {
        let name = self.query.name();
        if name.iter().count() != 1 || !self.query.query_type().is_ip_addr() {
            return None;
        }
        let labels = name.iter().chain(domain.split('.').map(str::as_bytes));
        let mut expanded = self.clone();
        expanded.query.set_name(Name::from_labels(labels).ok()?);
        Some(expanded)
    }

    /// The same query for AAAA instead of A records, or the reverse.
    pub(crate) fn for_other_family(&self) -> Question {
        let mut other = self.clone();
        other.query.set_query_type(match self.query.query_type() {
            RecordType::A => RecordType::AAAA,
            _ => RecordType::A,
        });
        other
    }

    /// The response for a name that exists, but has no records of this type.
    pub(crate) fn no_data(&self) -> Vec<u8> {
        self.error(ResponseCode::NoError)
    }

    /// An answer without records.
    pub(crate) fn response(&self, code: ResponseCode) -> Message {
        let mut message = Message::response(self.id, OpCode::Query);
        message.metadata.response_code = code;
        message.metadata.recursion_desired = self.recursion_desired;
        message.metadata.checking_disabled = self.checking_disabled;
        message.metadata.recursion_available = true;
        message.add_query(self.query.clone());
        if let Some(dnssec_ok) = self.edns {
            message.set_edns(edns(dnssec_ok, LIMIT));
        }
        message
    }

    /// [`Question::response`], encoded.
    pub(crate) fn error(&self, code: ResponseCode) -> Vec<u8> {
        self.response(code).to_vec().unwrap_or_default()
    }

    /// The answer if nobody could be asked.
    pub fn failure(&self) -> Vec<u8> {
        self.error(ResponseCode::ServFail)
    }

    /// The answer to clients whose questions aren't forwarded.
    pub fn no_such_name(&self) -> Vec<u8> {
        self.error(ResponseCode::NXDomain)
    }

    /// The same question for a resolver. Only passes on what the resolver needs: no cookies, no
    /// client subnet.
    pub(crate) fn upstream(&self, id: u16) -> Vec<u8> {
        self.encode(id, LIMIT)
    }

    fn encode(&self, id: u16, max_payload: u16) -> Vec<u8> {
        let mut message = Message::new(id, MessageType::Query, OpCode::Query);
        message.metadata.recursion_desired = self.recursion_desired;
        message.metadata.checking_disabled = self.checking_disabled;
        message.metadata.authentic_data = self.authentic_data;
        message.add_query(self.query.clone());
        if let Some(dnssec_ok) = self.edns {
            message.set_edns(edns(dnssec_ok, max_payload));
        }
        message.to_vec().unwrap_or_default()
    }
}

/// See [`Question::name`].
pub(crate) fn printable_name(name: &Name) -> String {
    let mut text = String::with_capacity(name.len());
    for label in name.iter() {
        if !text.is_empty() {
            text.push('.');
        }
        text.extend(label.iter().map(|byte| {
            let ours = byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_');
            char::from(if ours {
                byte.to_ascii_lowercase()
            } else {
                b'?'
            })
        }));
    }
    text
}

fn edns(dnssec_ok: bool, max_payload: u16) -> Edns {
    let mut edns = Edns::new();
    edns.set_version(0)
        .set_dnssec_ok(dnssec_ok)
        .set_max_payload(max_payload);
    edns
}
