//! Makes text from elsewhere safe for terminals and logs. Other hosts, container engines and
//! arguments may have put control characters into it.

use std::borrow::Cow;

/// Whether a character is a control character, or changes the direction of the text around it.
fn is_hidden(c: char) -> bool {
    c.is_control()
        || matches!(c, '\u{61c}' | '\u{200e}' | '\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

/// Escapes hidden characters, as in `\u{1b}`, except for those in `keep`.
pub fn visible<'t>(text: &'t str, keep: &[char]) -> Cow<'t, str> {
    write_out(text, keep, |c| c.escape_default().to_string())
}

/// Escapes hidden characters in JSON without changing its meaning. serde_json only escapes what it
/// must.
pub fn visible_json(json: &str) -> Cow<'_, str> {
    // All hidden characters fit in 16 bits.
    write_out(json, &['\n'], |c| format!("\\u{:04x}", u32::from(c)))
}

fn write_out<'t>(text: &'t str, keep: &[char], escape: fn(char) -> String) -> Cow<'t, str> {
    let hides = |c: char| is_hidden(c) && !keep.contains(&c);
    if !text.contains(hides) {
        return Cow::Borrowed(text);
    }
    let mut shown = String::with_capacity(text.len() + 8);
    for c in text.chars() {
        match hides(c) {
            true => shown += &escape(c),
            false => shown.push(c),
        }
    }
    Cow::Owned(shown)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nothing_is_hidden() {
        assert_eq!(visible("web ü 容器", &[]), "web ü 容器");
        assert_eq!(visible("a\u{1b}[31mb\nc", &['\n']), "a\\u{1b}[31mb\nc");
        assert_eq!(
            visible("a\nb\u{202e}c\u{9b}d", &[]),
            "a\\nb\\u{202e}c\\u{9b}d"
        );
    }

    #[test]
    fn json_means_the_same() {
        let text = "a\u{1b}\u{202e}\u{7f}\u{9b}\"ü";
        let json = serde_json::to_string_pretty(&[text]).unwrap();
        let shown = visible_json(&json);
        assert!(!shown.contains(|c| is_hidden(c) && c != '\n'), "{shown}");
        assert_eq!(serde_json::from_str::<Vec<String>>(&shown).unwrap(), [text]);
    }
}
