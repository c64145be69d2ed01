//! Quotes names for the commands that messages recommend, which operators paste into a root shell.
//!
//! Every name in such a command goes through [`quote`], unless it has passed
//! [`check_name`](crate::model::check_name).

use std::fmt::Display;

/// Returns a word that a POSIX shell reads as exactly this text. Ordinary names stay as they are.
pub fn quote(text: impl Display) -> String {
    let text = text.to_string();
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"_-+.,:/@=".contains(&byte);
    // zsh expands a leading `=`. No shell expands the lone `!` that iptables takes.
    if text == "!" || !text.is_empty() && !text.starts_with('=') && text.bytes().all(is_plain) {
        return text;
    }
    format!("'{}'", text.replace('\'', r"'\''"))
}

/// Returns the command line for a program and its arguments.
pub fn join(words: impl IntoIterator<Item: Display>) -> String {
    Vec::from_iter(words.into_iter().map(quote)).join(" ")
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    #[test]
    fn ordinary_names_are_not_quoted() {
        for name in ["shop_db.1", "localhost:5000/app@sha256:0f", "ovr-+", "!"] {
            assert_eq!(quote(name), name);
        }
    }

    #[test]
    fn a_shell_reads_back_every_word() {
        let mut words = Vec::from(["", "web 1;echo 2", "$(echo 3)", "{a,b}"].map(String::from));
        for char in ('\x01'..='\x7f').chain(['é']) {
            words.extend([format!("{char}"), format!("{char}a{char}b")]);
        }
        let script = format!(r"printf '%s\0' {}", join(&words));
        let output = Command::new("sh").args(["-c", &script]).output().unwrap();
        assert_eq!(
            String::from_utf8_lossy(&output.stdout),
            words.join("\0") + "\0"
        );
    }
}
