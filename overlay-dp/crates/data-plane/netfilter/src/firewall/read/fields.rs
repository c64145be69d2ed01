//! Translates the expressions of nftables that read or write a packet's fields. Each function lists its
//! attributes in the order of their numbers, and returns `None` if the effect is not known. No I/O.

use super::translator::{MAX_LEN, REGISTER_LEN, Translator};
use crate::attributes::Attributes;
use crate::firewall::rule::{Field, Operand, Side, Statement, Test, Verdict};

const NFT_CT_MARK: u32 = 3;
const NFT_CT_ZONE: u32 = 17;

impl Translator {
    /// DREG, KEY, SREG
    pub fn meta(&mut self, all: Attributes<'_>) -> Option<()> {
        use netlink_packet_netfilter::nftables::MetaKey as Key;
        let key = Key::from(all.number(2)?);
        let Some(register) = all.number(1) else {
            if key == Key::Mark {
                self.push(Statement::Set(Field::Mark, self.load(all.number(3)?)));
            }
            return Some(());
        };
        let operand = match key {
            Key::Nfproto => Field::Family.into(),
            Key::EtherTypeProtocol => Field::EtherType.into(),
            Key::L4Proto => Field::Protocol.into(),
            Key::Iifname => Field::InputName.into(),
            Key::Oifname => Field::OutputName.into(),
            Key::Iif => Field::InputIndex.into(),
            Key::Oif => Field::OutputIndex.into(),
            Key::Mark => Field::Mark.into(),
            Key::PacketType => Operand::Constant(vec![libc::PACKET_HOST]),
            _ => {
                let inputs = match key {
                    Key::Iifgroup | Key::Iifkind => vec![Field::InputName.into()],
                    Key::Oifgroup | Key::Oifkind => vec![Field::OutputName.into()],
                    Key::Priority | Key::Rtclassid | Key::Secmark | Key::Other(_) => {
                        Operand::everything()
                    }
                    _ => Vec::new(),
                };
                self.store_unknown(register, inputs);
                return Some(());
            }
        };
        self.store(register, operand);
        Some(())
    }

    /// DREG, KEY, DIRECTION, SREG
    pub fn conntrack(&mut self, all: Attributes<'_>) -> Option<()> {
        let key = all.number(2)?;
        let Some(register) = all.number(1) else {
            if key == NFT_CT_MARK {
                let mark = self.load(all.number(4)?);
                self.push(Statement::Set(Field::ConnectionMark, mark));
            }
            return (key != NFT_CT_ZONE).then_some(());
        };
        let (source, destination) = match all.byte(3) {
            Some(1) => (Side::ReplySource, Side::ReplyDestination),
            _ => (Side::OriginalSource, Side::OriginalDestination),
        };
        // 19 to 22 are NFT_CT_SRC_IP, _DST_IP, _SRC_IP6 and _DST_IP6.
        let field = match key.cast_signed() {
            libc::NFT_CT_STATE => Field::State,
            libc::NFT_CT_DIRECTION => Field::Direction,
            libc::NFT_CT_STATUS => Field::Status,
            libc::NFT_CT_MARK => Field::ConnectionMark,
            libc::NFT_CT_L3PROTOCOL => Field::Family,
            libc::NFT_CT_PROTOCOL => Field::Protocol,
            libc::NFT_CT_SRC | 19 | 21 => Field::Address(source),
            libc::NFT_CT_DST | 20 | 22 => Field::Address(destination),
            libc::NFT_CT_PROTO_SRC => Field::Port(source),
            libc::NFT_CT_PROTO_DST => Field::Port(destination),
            other => {
                let is_set_by_rules = other == libc::NFT_CT_LABELS;
                let inputs = is_set_by_rules.then(Operand::everything);
                self.store_unknown(register, inputs.unwrap_or_default());
                return Some(());
            }
        };
        if field != Field::State {
            self.require(Test::is_tracked());
        }
        if key >= 19 {
            let family = if key < 21 {
                libc::NFPROTO_IPV4
            } else {
                libc::NFPROTO_IPV6
            };
            self.require(Test::equals(Field::Family, [family as u8]));
        }
        self.store(register, field.into());
        Some(())
    }

    /// DREG, BASE, OFFSET, LEN
    pub fn payload(&mut self, all: Attributes<'_>) -> Option<()> {
        let (base, offset) = (all.number(2)?.cast_signed(), all.number(3)? as usize);
        let len = MAX_LEN.min(all.number(4)? as usize);
        let is_transport = base == libc::NFT_PAYLOAD_TRANSPORT_HEADER;
        match all.number(1) {
            Some(register) if is_transport || base == libc::NFT_PAYLOAD_NETWORK_HEADER => {
                self.store(
                    register,
                    Operand::Header {
                        is_transport,
                        offset,
                        len,
                    },
                );
            }
            Some(register) if base == libc::NFT_PAYLOAD_LL_HEADER => {
                self.store_unknown(register, vec![Field::InputName.into()]);
            }
            Some(register) => self.store_unknown(register, Vec::new()),
            // The rule changes a field before the addresses, such as the DSCP or the TTL.
            None if !is_transport && offset + len <= 10 => {}
            None => {
                let field = if is_transport {
                    Field::Port
                } else {
                    Field::Address
                };
                for side in [Side::Source, Side::Destination] {
                    let unknown = Operand::Unknown(REGISTER_LEN, Operand::everything());
                    self.push(Statement::Set(field(side), unknown));
                }
                self.push(Statement::Maybe(Verdict::Drop, Operand::everything()));
            }
        }
        Some(())
    }
}
