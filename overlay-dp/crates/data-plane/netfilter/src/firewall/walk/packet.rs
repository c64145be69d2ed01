//! What rules see of a connection's packets on their path through the host. No I/O.

use std::collections::BTreeMap;
use std::net::IpAddr;

use super::bits::constant;
use crate::firewall::connection::{Connection, Endpoint, Interface, Nat, Route, Stage};
use crate::firewall::logic::{ALWAYS, Bits, Block, Cond, Logic, NEVER};
use crate::firewall::rule::{Field, Side, octets, state, status};
use crate::nftables::{Family, Hook, Value};

const TCP_SYN: u8 = 0x02;
const TCP_PSH: u8 = 0x08;
const TCP_ACK: u8 = 0x10;

/// The values of the [fields](fields_of) of one side.
type End = [Bits; 3];

/// What the kernel or the agent does with a packet between other programs' chains.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rewrite {
    Alias,
    Conntrack,
    Destination,
    ResolveAlias,
    Source,
}

/// The current packet of a connection, with its conntrack entry.
#[derive(Clone, PartialEq)]
pub struct Packet {
    pub stage: Stage,
    fields: BTreeMap<Field, Bits>,
    client: End,
    server: End,
    server_alias: End,
    /// The address that masquerading gives the client, if that is known.
    nat_source: Option<IpAddr>,
    /// Whether conntrack has seen this packet yet.
    pub is_tracked: Cond,
    /// Whether a rule has hidden one of the connection's packets from conntrack.
    pub is_untracked: Cond,
    /// Whether the connection's source is translated.
    pub is_masqueraded: Cond,
}

impl Packet {
    /// Also returns the condition that keeps the connection's ports in their ranges.
    pub fn new(
        logic: &mut Logic,
        connection: &Connection,
        nat_source: Option<IpAddr>,
    ) -> (Packet, Cond) {
        let Connection { client, server, .. } = connection;
        let family = connection.family();
        let (position, is_client_valid) = logic.position(Block::ClientPort, &client.ports);
        let is_from_host = matches!(connection.route, Route::Output(_) | Route::Loop);
        let [client, client_alias] = ends(logic, Block::Client, client, &position, is_from_host);
        let (position, is_server_valid) = logic.position(Block::ServerPort, &server.ports);
        let is_to_host = matches!(connection.route, Route::Local | Route::Loop);
        let block = if is_to_host {
            Block::Host
        } else {
            Block::Server
        };
        let [server, server_alias] = ends(logic, block, server, &position, is_to_host);
        let addressed = match connection.nat {
            Nat::Published { address, port, .. } => [
                logic.address(
                    Block::Host,
                    address.map_or(Endpoint::any(family).addresses, Into::into),
                ),
                match port {
                    Some(first) => logic.port(first, &position),
                    None => logic.unknown("published port".into(), Bits::new(), 16),
                },
                number(libc::RTN_LOCAL.into()),
            ],
            Nat::None | Nat::Masquerade | Nat::ByRules | Nat::Proxied => server_alias.clone(),
        };
        let ether_type = match family {
            Family::Ipv4 => libc::ETH_P_IP as u16,
            Family::Ipv6 => libc::ETH_P_IPV6 as u16,
        };
        let fields = BTreeMap::from([
            (Field::Family, constant(&[family as u8])),
            (Field::EtherType, constant(&ether_type.to_be_bytes())),
            (Field::Protocol, constant(&[connection.protocol])),
            (Field::Status, number(0)),
            (Field::ConnectionMark, number(0)),
        ]);
        let mut packet = Packet {
            stage: Stage::First,
            fields,
            client,
            server,
            server_alias,
            nat_source,
            is_tracked: NEVER,
            is_untracked: NEVER,
            is_masqueraded: NEVER,
        };
        for (side, end) in [
            (Side::OriginalSource, client_alias.clone()),
            (Side::OriginalDestination, addressed.clone()),
            (Side::ReplySource, addressed),
            (Side::ReplyDestination, client_alias),
        ] {
            packet.set_end(logic, ALWAYS, side, end);
        }
        (packet, logic.and(is_client_valid, is_server_valid))
    }

    /// Turns into the connection's next packet, as it reaches the host.
    pub fn begin(&mut self, logic: &mut Logic, stage: Stage) {
        (self.stage, self.is_tracked) = (stage, NEVER);
        let (source, destination) = if stage.is_reply() {
            (self.server.clone(), self.end(Side::ReplyDestination))
        } else {
            (self.client.clone(), self.end(Side::OriginalDestination))
        };
        self.set_end(logic, ALWAYS, Side::Source, source);
        self.set_end(logic, ALWAYS, Side::Destination, destination);
        let (state, flags) = match stage {
            Stage::First => (state::NEW, TCP_SYN),
            Stage::FirstReply => (state::ESTABLISHED, TCP_SYN | TCP_ACK),
            Stage::Later | Stage::LaterReply => (state::ESTABLISHED, TCP_ACK),
        };
        self.fields.extend([
            (Field::Mark, number(0)),
            (Field::State, number(state)),
            (Field::TcpFlags, constant(&[flags])),
            (Field::Direction, constant(&[stage.is_reply().into()])),
        ]);
        if stage > Stage::First {
            self.add_status(logic, ALWAYS, status::SEEN_REPLY | status::CONFIRMED);
        }
        if stage >= Stage::Later {
            let [is_pushed, is_assured] =
                ["pushed", "assured"].map(|name| logic.flag(format!("{name} {stage:?}")));
            let pushed = constant(&[flags | TCP_PSH]);
            self.set(logic, is_pushed, Field::TcpFlags, pushed);
            self.add_status(logic, is_assured, status::ASSURED);
        }
    }

    /// Sets the interfaces that the chains of a hook see.
    pub fn enter(&mut self, logic: &mut Logic, connection: &Connection, hook: Hook) {
        let none = Some(Interface {
            name: String::new(),
            index: 0,
        });
        let mut input = ("client's interface", &connection.input);
        let routed;
        let mut output = match &connection.route {
            Route::Forward(output) => ("server's interface", output),
            Route::Local | Route::Loop => ("", &none),
            Route::Output(output) => {
                // Output chains see the interface that was chosen before the translation.
                routed = Some(
                    if hook == Hook::Output && connection.publisher().is_some() {
                        Interface::loopback()
                    } else {
                        output.clone()
                    },
                );
                input = ("", &none);
                ("", &routed)
            }
        };
        let is_reversed = match connection.route {
            Route::Loop => matches!(hook, Hook::Output | Hook::Postrouting),
            _ => self.stage.is_reply(),
        };
        if is_reversed {
            (input, output) = (output, input);
        }
        if hook == Hook::Prerouting {
            output = ("", &none);
        }
        for ((role, interface), fields) in [
            (input, [Field::InputName, Field::InputIndex]),
            (output, [Field::OutputName, Field::OutputIndex]),
        ] {
            self.fields.extend(fields.into_iter().zip(match interface {
                Some(known) => [constant(&Value::name(&known.name).0), number(known.index)],
                None => [128, 32].map(|len| logic.unknown(role.into(), Bits::new(), len)),
            }));
        }
    }

    /// Carries out a rewrite under a condition.
    pub fn rewrite(&mut self, logic: &mut Logic, when: Cond, rewrite: Rewrite) {
        let is_reply = self.stage.is_reply();
        // The side that changes, and the sides of the conntrack entry that a request and a reply take it from.
        let (side, original, reply) = match rewrite {
            Rewrite::Alias => (Side::Source, Side::OriginalSource, Side::ReplySource),
            Rewrite::Destination => (Side::Destination, Side::ReplySource, Side::OriginalSource),
            Rewrite::Source => (
                Side::Source,
                Side::ReplyDestination,
                Side::OriginalDestination,
            ),
            Rewrite::Conntrack => {
                self.is_tracked = logic.or(self.is_tracked, when);
                return;
            }
            Rewrite::ResolveAlias => {
                let (client, server) = if is_reply {
                    (Side::Destination, Side::Source)
                } else {
                    (Side::Source, Side::Destination)
                };
                self.set_end(logic, when, client, self.client.clone());
                self.set_end(logic, when, server, self.server.clone());
                return;
            }
        };
        let end = self.end(if is_reply { reply } else { original });
        self.set_end(logic, when, side, end);
    }

    /// Makes the conntrack entry lead a published port to the server.
    pub fn publish(&mut self, logic: &mut Logic, when: Cond) {
        self.set_end(logic, when, Side::ReplySource, self.server_alias.clone());
        self.add_status(logic, when, status::DNAT);
    }

    /// Makes the conntrack entry give the client another address. If that is unknown, so is the port.
    pub fn masquerade(&mut self, logic: &mut Logic, when: Cond) {
        let end = match self.nat_source {
            Some(address) => [
                constant(&octets(address)),
                self.client[1].clone(),
                number(libc::RTN_LOCAL.into()),
            ],
            None => [0, 1, 2].map(|index| {
                let len = self.client[index].len();
                logic.unknown(format!("masqueraded {index}"), Bits::new(), len)
            }),
        };
        self.set_end(logic, when, Side::ReplyDestination, end);
        self.add_status(logic, when, status::SNAT);
        self.is_masqueraded = logic.or(self.is_masqueraded, when);
    }

    pub fn get(&self, logic: &mut Logic, field: Field) -> Bits {
        let stored = self.stored(field);
        let value = match field {
            Field::IsTracked => [&[NEVER; 7][..], &[self.is_tracked]].concat(),
            Field::State => logic.select_bits(self.is_tracked, &stored, &number(state::INVALID)),
            Field::Status => logic.select_bits(self.is_tracked, &stored, &number(0)),
            Field::Direction | Field::ConnectionMark => stored,
            Field::Address(side) | Field::Port(side) if side >= Side::OriginalSource => stored,
            _ => return stored,
        };
        if self.is_untracked == NEVER {
            return value;
        }
        // The packet has no entry, or one that another packet of the connection has created.
        let name = format!("untracked {field:?} {:?}", self.stage);
        let unknown = logic.unknown(name, value.clone(), value.len());
        logic.select_bits(self.is_untracked, &unknown, &value)
    }

    /// Changes a field under a condition.
    pub fn set(&mut self, logic: &mut Logic, when: Cond, field: Field, value: Bits) {
        let value = match self.fields.get(&field) {
            Some(old) if when != ALWAYS || old.len() != value.len() => {
                logic.select_bits(when, &value, old)
            }
            _ => value,
        };
        self.fields.insert(field, value);
    }

    fn stored(&self, field: Field) -> Bits {
        self.fields.get(&field).cloned().unwrap_or_default()
    }

    fn end(&self, side: Side) -> End {
        fields_of(side).map(|field| self.stored(field))
    }

    fn set_end(&mut self, logic: &mut Logic, when: Cond, side: Side, end: End) {
        for (field, value) in fields_of(side).into_iter().zip(end) {
            self.set(logic, when, field, value);
        }
    }

    fn add_status(&mut self, logic: &mut Logic, when: Cond, bits: u32) {
        let pairs = number(bits).into_iter().zip(self.stored(Field::Status));
        let status = pairs.map(|(added, old)| logic.or(added, old)).collect();
        self.set(logic, when, Field::Status, status);
    }
}

fn fields_of(side: Side) -> [Field; 3] {
    [
        Field::Address(side),
        Field::Port(side),
        Field::AddressType(side),
    ]
}

/// An endpoint with its real address, and with its alias.
fn ends(
    logic: &mut Logic,
    block: Block,
    endpoint: &Endpoint,
    position: &[Cond],
    is_local: bool,
) -> [End; 2] {
    let kind = if is_local {
        libc::RTN_LOCAL
    } else {
        libc::RTN_UNICAST
    };
    let port = logic.port(*endpoint.ports.start(), position);
    [endpoint.addresses, endpoint.alias].map(|subnet| {
        [
            logic.address(block, subnet),
            port.clone(),
            number(kind.into()),
        ]
    })
}

fn number(value: u32) -> Bits {
    constant(&value.to_ne_bytes())
}
