//! Splits a rule of iptables into its options, and parses their values. No I/O.

use crate::firewall::rule::Side;

const SEPARATORS: [char; 2] = [' ', '\n'];

/// An option, such as `! --dport 80`.
pub struct RuleOption<'a> {
    pub is_negated: bool,
    pub name: &'a str,
    pub values: Vec<&'a str>,
}

impl<'a> RuleOption<'a> {
    /// The first value, which is empty if there is none.
    pub fn value(&self) -> &'a str {
        self.values.first().copied().unwrap_or_default()
    }

    /// A value of the form `MARK[/MASK]`.
    pub fn mark(&self) -> Option<(u32, u32)> {
        let number = |text: &str| match text.strip_prefix("0x") {
            Some(digits) => u32::from_str_radix(digits, 16).ok(),
            None => text.parse().ok(),
        };
        let (mark, mask) = self
            .value()
            .split_once('/')
            .unwrap_or((self.value(), "0xffffffff"));
        number(mark).zip(number(mask))
    }

    /// The second value, of the form `src,dst`.
    pub fn sides(&self) -> Option<Vec<Side>> {
        let side = |name| {
            if name == "src" {
                Side::Source
            } else {
                Side::Destination
            }
        };
        Some(self.values.get(1)?.split(',').map(side).collect())
    }
}

/// The options of a rule as iptables lists it.
pub fn split(rule: &str) -> Vec<RuleOption<'_>> {
    let (mut all, mut is_negated) = (Vec::<RuleOption<'_>>::new(), false);
    for word in words(rule) {
        // iptables doesn't quote a text such as `-j`.
        let takes_text = |option: &RuleOption<'_>| {
            option.values.is_empty()
                && matches!(
                    option.name,
                    "--comment" | "--log-prefix" | "--nflog-prefix" | "--name" | "-i" | "-o"
                )
        };
        match all.last_mut() {
            Some(last) if takes_text(last) || !(word == "!" || word.starts_with('-')) => {
                last.values.push(word)
            }
            _ if word == "!" => is_negated = true,
            _ => all.push(RuleOption {
                is_negated: std::mem::take(&mut is_negated),
                name: word,
                values: Vec::new(),
            }),
        }
    }
    all
}

/// The length of a listing's first line. A line break inside a quoted text doesn't end the line.
pub fn line_len(listing: &str) -> usize {
    let line = tokens(listing).take_while(|token| *token != "\n");
    line.map(str::len).sum()
}

/// Whether a rule's words can be told apart. iptables prints some names without quoting them, even if
/// they have quotes or line breaks.
pub fn is_readable(rule: &str) -> bool {
    words(rule).all(|word| word != "\n" && (!word.starts_with('"') || quoted_len(word).is_some()))
}

/// A word keeps its quotes, so that the text of a comment never passes for an option.
fn words(rule: &str) -> impl Iterator<Item = &str> {
    tokens(rule).filter(|token| *token != " ")
}

/// Splits a text into words, quoted texts, and single separators.
fn tokens(mut rest: &str) -> impl Iterator<Item = &str> {
    std::iter::from_fn(move || {
        let len = quoted_len(rest).or_else(|| rest.find(SEPARATORS));
        let token;
        (token, rest) = rest.split_at_checked(len.unwrap_or(rest.len()).max(1))?;
        Some(token)
    })
}

/// The length of the quoted word that a text begins with, if there is one.
fn quoted_len(text: &str) -> Option<usize> {
    let mut is_escaped = false;
    let (_, rest) = text.strip_prefix('"')?.split_once(|char| {
        let is_end = char == '"' && !is_escaped;
        is_escaped = char == '\\' && !is_escaped;
        is_end
    })?;
    (rest.is_empty() || rest.starts_with(SEPARATORS)).then_some(text.len() - rest.len())
}
