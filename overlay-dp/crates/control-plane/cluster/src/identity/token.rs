//! The join token: the hash of the cluster's CA, and the secret that lets a host in.

use std::fmt;
use std::str::FromStr;

use data_encoding::HEXLOWER;
use rand::RngExt;
use sha2::{Digest, Sha256};

const PREFIX: &str = "OVTKN-1-";
/// Length of a complete token, in characters.
const LENGTH: usize = 105;

/// SHA-256 of a CA certificate.
pub(crate) type Fingerprint = [u8; 32];
/// 128 random bits.
pub(crate) type Secret = [u8; 16];

/// `OVTKN-1-<SHA-256 of the CA certificate>-<secret>`, in lower-case hex.
///
/// Anybody who has it can add a host to the cluster. Only the managers know whether it adds workers
/// or managers. [`fmt::Debug`] hides the secret, `Display` shows it.
#[derive(Clone, PartialEq, Eq)]
pub struct Token {
    pub(crate) ca: Fingerprint,
    pub(crate) secret: Secret,
}

impl Token {
    /// Returns the token for the cluster with this CA certificate, or `None` if the secret has the
    /// wrong length.
    pub(crate) fn of(ca_cert: &[u8], secret: &[u8]) -> Option<Token> {
        Some(Token {
            ca: fingerprint(ca_cert),
            secret: secret.try_into().ok()?,
        })
    }
}

pub(crate) fn fingerprint(cert: &[u8]) -> Fingerprint {
    Sha256::digest(cert).into()
}

pub(crate) fn new_secret() -> Secret {
    rand::rng().random()
}

impl fmt::Display for Token {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{PREFIX}{}-{}",
            HEXLOWER.encode(&self.ca),
            HEXLOWER.encode(&self.secret)
        )
    }
}

impl fmt::Debug for Token {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{PREFIX}{}-…", HEXLOWER.encode(&self.ca))
    }
}

impl FromStr for Token {
    type Err = TokenError;

    /// Accepts a token the way people paste it: broken over lines, in quotation marks, or with the
    /// command around it.
    fn from_str(text: &str) -> Result<Token, TokenError> {
        let (mut joined, mut ends) = (String::new(), Vec::new());
        for c in text.chars() {
            match is_blank(c) {
                true => ends.push(joined.len()),
                false if is_dash(c) => joined.push('-'),
                false => joined.push(c.to_ascii_lowercase()),
            }
        }
        let begin = joined.find(&PREFIX.to_ascii_lowercase());
        let begin = begin.ok_or(TokenError::Prefix)?;
        let is_ours = |c: char| c.is_ascii_alphanumeric() || c == '-';
        let rest = joined.get(begin + PREFIX.len()..).unwrap_or_default();
        let mut end = rest.find(|c| !is_ours(c)).unwrap_or(rest.len());
        // What follows a complete token and a blank are options of the command.
        if ends.contains(&(begin + LENGTH)) {
            end = end.min(LENGTH - PREFIX.len());
        }
        let wrong = TokenError::Length(PREFIX.len() + end);
        let (ca, secret) = rest[..end].split_once('-').ok_or(wrong)?;
        if ca.len() != 64 || secret.len() != 32 {
            return Err(wrong);
        }
        let bytes = |text: &str| {
            HEXLOWER
                .decode(text.as_bytes())
                .map_err(|_| TokenError::Digits)
        };
        let length = |_| wrong;
        Ok(Token {
            ca: bytes(ca)?.try_into().map_err(length)?,
            secret: bytes(secret)?.try_into().map_err(length)?,
        })
    }
}

/// Names a CA to users: its fingerprint, in hex.
pub fn ca_name(cert: &[u8]) -> String {
    HEXLOWER.encode(&fingerprint(cert))
}

/// Hides the join tokens in a text, and words that may be the end of one that was cut in two.
pub fn redact(text: &str) -> String {
    let is_part = |c: char| c.is_ascii_alphanumeric() || c == '-' || is_dash(c);
    let hide = |word: &str| {
        let plain = word.replace(is_dash, "-").to_ascii_uppercase();
        let is_hex = |part: &str| part.bytes().all(|byte| byte.is_ascii_hexdigit());
        let last = plain.rsplit('-').next().unwrap_or_default();
        let is_token = plain
            .split_once(PREFIX)
            .is_some_and(|(_, rest)| !rest.is_empty());
        is_token || last.len() == 2 * size_of::<Secret>() && is_hex(last)
    };
    let pieces = text.split_inclusive(|c| !is_part(c)).map(|piece| {
        let word = piece.trim_end_matches(|c| !is_part(c));
        match hide(word) {
            true => format!("<join token>{}", &piece[word.len()..]),
            false => piece.to_owned(),
        }
    });
    pieces.collect()
}

/// Whitespace, invisible characters such as a byte order mark or a soft hyphen, the backslash of a
/// continued line, and the mark of a quoted one.
fn is_blank(c: char) -> bool {
    let is_invisible = matches!(
        c,
        '\u{ad}' | '\u{feff}' | '\u{200b}'..='\u{200f}' | '\u{2060}'
    );
    c.is_whitespace() || c.is_control() || is_invisible || matches!(c, '\\' | '>')
}

/// The dashes that word processors put in the place of a hyphen.
fn is_dash(c: char) -> bool {
    matches!(c, '\u{2010}'..='\u{2015}' | '\u{2212}')
}

/// Why a text isn't a token. The text itself isn't repeated, because it may contain most of a
/// secret.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TokenError {
    /// It doesn't contain a token's prefix.
    #[error(
        "this is not a join token, which begins with {PREFIX}: copy the whole --token that the first host printed"
    )]
    Prefix,
    /// It has the wrong length, given in characters.
    #[error("the join token has {0} characters instead of 105: copy it from the first host again")]
    Length(usize),
    /// It has a character that isn't a hex digit.
    #[error(
        "the join token has a character other than 0-9 and a-f: copy it from the first host again"
    )]
    Digits,
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn token() -> Token {
        Token::of(b"a certificate", &[7; 16]).unwrap()
    }

    #[test]
    fn tokens_are_redacted_and_nothing_else() {
        let text = token().to_string();
        let secret = text.rsplit('-').next().unwrap();
        for given in [
            &text,
            &text.to_lowercase(),
            &text[..90],
            &text[60..],
            secret,
        ] {
            let shown = redact(&format!("unexpected argument '{given}' found"));
            assert_eq!(shown, "unexpected argument '<join token>' found");
        }
        for harmless in ["starts with OVTKN-1-", "no host 'a-b'", &"ab".repeat(32)] {
            assert_eq!(redact(harmless), harmless);
        }
    }

    #[test]
    fn text_round_trips() {
        let text = token().to_string();
        assert_eq!(text.len(), 105);
        assert_eq!(text.parse(), Ok(token()));
        let (first, second) = text.split_at(72);
        for pasted in [
            format!(" {text}\n"),
            format!("\"{text}\""),
            format!("\u{feff}{text}"),
            format!("{first}\n  {second}"),
            format!("{first}\\\n{second}"),
            format!("> {first}\n> {second}"),
            format!("{first}\u{ad}{second}"),
            text.replace('-', "–"),
            format!("<{text}>."),
            format!("overlay-dp attach --join 172.31.1.5 --token {text} --data-port 4790"),
            text.to_uppercase(),
        ] {
            assert_eq!(pasted.parse(), Ok(token()), "{pasted:?}");
        }
        assert!(!format!("{:?}", token()).contains("0707"));
    }

    #[test]
    fn what_is_wrong_is_said() {
        let text = token().to_string();
        assert_eq!("SWMTKN-1-x-y".parse::<Token>(), Err(TokenError::Prefix));
        assert_eq!(text[..90].parse::<Token>(), Err(TokenError::Length(90)));
        assert_eq!(
            format!("{text}0").parse::<Token>(),
            Err(TokenError::Length(106))
        );
        assert_eq!(
            text.replace("0707", "070Z").parse::<Token>(),
            Err(TokenError::Digits)
        );
        assert_eq!("OVTKN-1-".parse::<Token>(), Err(TokenError::Length(8)));
    }

    proptest! {
        #[test]
        fn any_text_is_survived(text in "(OVTKN-1-)?\\PC{0,120}") {
            let _ = text.parse::<Token>();
        }
    }
}
