//! Translates the targets of iptables. No I/O.

use super::options::RuleOption;
use crate::firewall::rule::{Field, Lookup, Operand, Statement, Test, Verdict};

/// Translates a target other than a chain.
pub fn translate(target: &str, options: &[RuleOption<'_>]) -> Vec<Statement> {
    let has = |prefix| options.iter().any(|option| option.name.starts_with(prefix));
    let verdict = |verdict| vec![Statement::Verdict(verdict)];
    match target {
        "ACCEPT" => verdict(Verdict::Accept),
        "DROP" | "REJECT" | "TARPIT" => verdict(Verdict::Drop),
        "RETURN" => verdict(Verdict::Return),
        "DNAT" | "SNAT" | "MASQUERADE" | "REDIRECT" | "NETMAP" => verdict(Verdict::Translate),
        "NFQUEUE" | "QUEUE" => queue(),
        "MARK" => set_mark(Field::Mark, options).unwrap_or_else(unknown_marks),
        "CONNMARK" => set_mark(Field::ConnectionMark, options).unwrap_or_else(unknown_marks),
        "HMARK" => unknown_marks(),
        "NOTRACK" => vec![Statement::Untrack],
        "CT" if has("--notrack") => vec![Statement::Untrack],
        "CT" if !options.is_empty() && !has("--zone") => Vec::new(),
        "SET" if !options.is_empty() && !has("--map") => {
            let sets = options
                .iter()
                .filter_map(|option| Some(Lookup::Ipset(option.value().into(), option.sides()?)));
            sets.map(Statement::Update)
                .chain([Statement::Record])
                .collect()
        }
        "LOG" | "NFLOG" | "TRACE" | "AUDIT" | "TEE" | "TCPMSS" | "CHECKSUM" | "CLASSIFY" => {
            Vec::new()
        }
        "DSCP" | "TOS" | "ECN" | "TTL" | "HL" | "SECMARK" | "CONNSECMARK" => Vec::new(),
        _ => unknown(),
    }
}

/// Leaves the verdict to a program.
pub fn queue() -> Vec<Statement> {
    vec![
        Statement::Maybe(Verdict::Drop, Vec::new()),
        Statement::Verdict(Verdict::Accept),
    ]
}

/// An action about which nothing is known.
pub fn unknown() -> Vec<Statement> {
    let verdicts = [Verdict::Drop, Verdict::Accept]
        .map(|verdict| Statement::Maybe(verdict, Operand::everything()));
    [unknown_marks(), verdicts.into()].concat()
}

fn unknown_marks() -> Vec<Statement> {
    let set = |field| Statement::Set(field, Operand::Unknown(4, Operand::everything()));
    vec![set(Field::Mark), set(Field::ConnectionMark)]
}

fn set_mark(field: Field, options: &[RuleOption<'_>]) -> Option<Vec<Statement>> {
    let replace = |field, mask: u32, value| {
        let kept = Operand::masked(field, (!mask).to_ne_bytes());
        Statement::Set(field, kept.xor(value))
    };
    match options {
        [option] if option.name == "--set-xmark" => {
            let (mark, mask) = option.mark()?;
            let mark = Operand::Constant(mark.to_ne_bytes().into());
            Some(vec![replace(field, mask, mark)])
        }
        [mode, nfmask, ctmask] if (nfmask.name, ctmask.name) == ("--nfmask", "--ctmask") => {
            let packet = (Field::Mark, nfmask.mark()?.0);
            let connection = (Field::ConnectionMark, ctmask.mark()?.0);
            let ((from, copied), (to, cleared)) = match mode.name {
                "--save-mark" => (packet, connection),
                "--restore-mark" => (connection, packet),
                _ => return None,
            };
            let copy = replace(to, cleared, Operand::masked(from, copied.to_ne_bytes()));
            Some(vec![Statement::Require(Test::is_tracked()), copy])
        }
        _ => None,
    }
}
