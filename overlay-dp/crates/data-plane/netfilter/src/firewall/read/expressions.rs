//! Translates a rule of nftables from its netlink attributes. The numbers are those in
//! linux/netfilter/nf_tables.h, and comments list an expression's attributes in that order. No I/O.

use super::translator::{REGISTER_LEN, Translator};
use super::{matches, targets};
use crate::attributes::Attributes;
use crate::firewall::rule::{Field, Lookup, Operand, Rule, Side, Statement, Test, Verdict};

const NFTA_RULE_HANDLE: u16 = 3;
const NFTA_RULE_EXPRESSIONS: u16 = 4;
const NFTA_RULE_USERDATA: u16 = 7;
const NFT_REG_VERDICT: u32 = 0;

/// Translates a rule. It gets no name.
pub fn translate(message: Attributes<'_>) -> Rule {
    let mut translator = Translator::default();
    for expression in message.list(NFTA_RULE_EXPRESSIONS) {
        // NFTA_EXPR_NAME, NFTA_EXPR_DATA
        let (name, all) = (expression.text(1), expression.get(2).unwrap_or_default());
        if name.and_then(|name| translator.add(&name, all)).is_none() {
            translator.registers.clear();
            translator.rule.statements.extend(targets::unknown());
            translator.require(Test::Unknown(Operand::everything()));
        }
    }
    let mut rule = translator.rule;
    let handle = message
        .get(NFTA_RULE_HANDLE)
        .and_then(|handle| handle.0.first_chunk());
    rule.handle = handle.copied().map(u64::from_be_bytes);
    // Depending on its version, iptables stores a comment as an extension or as user data.
    if let Some(Attributes([0, _len, comment @ ..])) = message.get(NFTA_RULE_USERDATA) {
        rule.comment = Attributes(comment).to_text();
    }
    rule
}

/// The verdict in an attribute of the type `nft_data_attributes`.
pub fn verdict(data: Attributes<'_>) -> Option<Verdict> {
    // NFTA_DATA_VERDICT, with NFTA_VERDICT_CODE and NFTA_VERDICT_CHAIN
    let parts = data.get(2)?;
    Some(match parts.number(1)?.cast_signed() {
        libc::NF_DROP => Verdict::Drop,
        libc::NF_ACCEPT => Verdict::Accept,
        libc::NFT_CONTINUE | libc::NFT_BREAK => Verdict::Continue,
        libc::NFT_JUMP => Verdict::Jump(parts.text(2)?),
        libc::NFT_GOTO => Verdict::Goto(parts.text(2)?),
        libc::NFT_RETURN => Verdict::Return,
        _ => return None,
    })
}

impl Translator {
    /// Returns `None` for an expression whose effect is not known.
    fn add(&mut self, name: &str, all: Attributes<'_>) -> Option<()> {
        match name {
            "counter" | "log" | "last" | "dup" | "flow_offload" => {}
            "meta" => self.meta(all)?,
            "ct" => self.conntrack(all)?,
            "payload" => self.payload(all)?,
            "lookup" => self.lookup(all)?,
            "cmp" => self.require(comparison(
                self.load(all.number(1)?),
                all.number(2)?,
                all.data(3)?,
            )?),
            // SREG, OP, FROM_DATA, TO_DATA
            "range" => {
                let test = Test::Within(self.load(all.number(1)?), all.data(3)?, all.data(4)?);
                self.require(test.negated_if(all.number(2)? != 0));
            }
            // DREG, DATA
            "immediate" => match all.number(1)? {
                NFT_REG_VERDICT => self.push(Statement::Verdict(verdict(all.get(2)?)?)),
                register => self.store(register, Operand::Constant(all.data(2)?)),
            },
            // SREG, DREG, LEN, MASK, XOR. Other operations have no mask.
            "bitwise" => {
                let result = match all.data(4).zip(all.data(5)) {
                    Some((mask, xor)) => {
                        Operand::masked(self.load(all.number(1)?), mask).xor(Operand::Constant(xor))
                    }
                    None => {
                        Operand::Unknown(REGISTER_LEN, self.registers.values().cloned().collect())
                    }
                };
                self.store(all.number(2)?, result);
            }
            // SREG, DREG, OP, LEN, SIZE
            "byteorder" => {
                let size = all.number(5).filter(|size| *size > 0)? as usize;
                let swapped = Operand::Swap(self.load(all.number(1)?).into(), size);
                self.store(all.number(2)?, swapped);
            }
            // DREG, RESULT, FLAGS
            "fib" => self.store(all.number(1)?, route(all.number(2)?, all.number(3)?)),
            // OP and FLAGS are 0 for a field of an IPv6 extension header, which ordinary packets lack.
            "exthdr" if [5, 6].iter().all(|kind| all.number(*kind) == Some(0)) => {
                self.require(Test::constant(false))
            }
            // DREG. Without one, `exthdr` changes an option, such as the MSS.
            "exthdr" | "numgen" | "osf" => {
                if let Some(register) = all.number(1) {
                    self.store_unknown(register, Vec::new());
                }
            }
            "rt" | "xfrm" => self.store_unknown(all.number(1)?, Operand::everything()),
            "hash" | "socket" => self.store_unknown(all.number(2)?, Operand::everything()),
            // IMM_TYPE 1 is a named counter.
            "objref" if all.number(1) == Some(1) => {}
            // A map of objects has its key in SET_SREG.
            "objref" => self.require(Test::Unknown(Vec::from_iter(
                all.number(3).map(|key| self.load(key)),
            ))),
            "limit" | "quota" | "connlimit" => self.require(Test::Unknown(Vec::new())),
            // SET_NAME, SET_ID, OP, SREG_KEY. The set may be full, or have a limit for each key.
            "dynset" => {
                let lookup = Lookup::Nftables(all.text(1)?, self.load(all.number(4)?));
                self.rule
                    .statements
                    .extend([Statement::Update(lookup), Statement::Record]);
                self.require(Test::Unknown(Vec::new()));
            }
            "notrack" => self.push(Statement::Untrack),
            "reject" => self.push(Statement::Verdict(Verdict::Drop)),
            "nat" | "masq" | "redir" => self.push(Statement::Verdict(Verdict::Translate)),
            "queue" => self.rule.statements.extend(targets::queue()),
            // NAME, REV, INFO
            "match" | "target" => {
                self.rule.has_extension = true;
                match &*all.text(1)? {
                    "comment" => self.rule.comment = all.text(3)?,
                    module if name == "match" => {
                        self.rule.statements.extend(matches::unknown(module))
                    }
                    target => self.rule.statements.extend(targets::translate(target, &[])),
                }
            }
            _ => return None,
        }
        Some(())
    }

    /// SET, SREG, DREG, SET_ID, FLAGS
    fn lookup(&mut self, all: Attributes<'_>) -> Option<()> {
        let lookup = Lookup::Nftables(all.text(1)?, self.load(all.number(2)?));
        let is_negated = all.number(5).is_some_and(|flags| flags & 1 != 0);
        match all.number(3) {
            None => self.require(Test::Contains(lookup).negated_if(is_negated)),
            Some(NFT_REG_VERDICT) => self.push(Statement::Dispatch(lookup)),
            Some(register) => {
                self.require(Test::Contains(lookup.clone()));
                self.store(register, Operand::Mapped(lookup.into()));
            }
        }
        Some(())
    }
}

fn comparison(operand: Operand, operator: u32, value: Vec<u8>) -> Option<Test> {
    use libc::{NFT_CMP_EQ, NFT_CMP_GT, NFT_CMP_GTE, NFT_CMP_LT, NFT_CMP_LTE, NFT_CMP_NEQ};
    let (operator, len) = (operator.cast_signed(), value.len());
    let test = match operator {
        NFT_CMP_EQ | NFT_CMP_NEQ => Test::equals(operand, value),
        NFT_CMP_LTE | NFT_CMP_GT => Test::Within(operand, vec![0; len], value),
        NFT_CMP_GTE | NFT_CMP_LT => Test::Within(operand, value, vec![u8::MAX; len]),
        _ => return None,
    };
    Some(test.negated_if(matches!(operator, NFT_CMP_NEQ | NFT_CMP_GT | NFT_CMP_LT)))
}

/// The result of a route lookup.
fn route(result: u32, flags: u32) -> Operand {
    const RESULT_ADDRTYPE: u32 = 3;
    const SADDR: u32 = 1;
    const DADDR: u32 = 2;
    const IIF: u32 = 8;
    const PRESENT: u32 = 32;
    match (result, flags) {
        (RESULT_ADDRTYPE, SADDR) => Field::AddressType(Side::Source).into(),
        (RESULT_ADDRTYPE, DADDR) => Field::AddressType(Side::Destination).into(),
        (RESULT_ADDRTYPE, _) => Operand::Unknown(4, Operand::everything()),
        // A check of the reverse path, which the server's replies pass on any path.
        _ if flags & SADDR != 0 && flags & (IIF | PRESENT) != 0 => {
            Operand::Unknown(REGISTER_LEN, Vec::new())
        }
        _ if flags & SADDR != 0 => {
            Operand::Unknown(REGISTER_LEN, vec![Field::Address(Side::Source).into()])
        }
        _ => Operand::Unknown(REGISTER_LEN, Operand::everything()),
    }
}
