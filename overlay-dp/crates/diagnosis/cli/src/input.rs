//! Cleans values that come from templates, from files of other systems, or from the clipboard.

use std::env;
use std::ffi::OsString;

/// The variables that this program reads, by their prefixes.
const VARIABLES: [&str; 4] = [
    "OVERLAY_DP_",
    "RUST_LOG",
    "KUBERNETES_SERVICE_",
    "NOTIFY_SOCKET",
];
const BOM: char = '\u{feff}';

/// Trims this program's variables, and removes those that are empty then. The process must have only
/// one thread.
pub fn clean_environment() {
    for (name, value) in env::vars_os() {
        let (Some(name), Some(value)) = (name.to_str(), value.to_str()) else {
            continue;
        };
        if !VARIABLES.iter().any(|prefix| name.starts_with(prefix)) {
            continue;
        }
        match value.trim_matches(|c: char| c == BOM || c.is_whitespace()) {
            // SAFETY: no other thread can read the environment at the same time.
            "" => unsafe { env::remove_var(name) },
            // SAFETY: the same.
            trimmed if trimmed != value => unsafe { env::set_var(name, trimmed) },
            _ => {}
        }
    }
}

/// Removes byte order marks and line ends around the arguments, as `$(cat FILE)` leaves them. What
/// follows `--` belongs to another command, and stays as it is.
pub fn clean_arguments(args: impl IntoIterator<Item = OsString>) -> Vec<OsString> {
    let mut args = args.into_iter();
    let mut cleaned = Vec::new();
    for arg in args.by_ref() {
        let clean = arg
            .to_str()
            .map_or_else(|| arg.clone(), |text| trim(text).into());
        // A script with CRLF and a blank at the end of a line makes an argument of the CR.
        if arg == "\r" {
            continue;
        }
        cleaned.push(clean);
        if arg == "--" {
            break;
        }
    }
    cleaned.extend(args);
    cleaned
}

fn trim(arg: &str) -> String {
    let arg = arg.trim_start_matches(BOM).trim_end_matches(['\r', '\n']);
    match arg.split_once('=') {
        Some((name, value)) => format!("{name}={}", value.trim_start_matches(BOM)),
        None => arg.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn marks_and_line_ends_go_up_to_the_double_dash() {
        let given = [
            "\u{feff}a\r\n",
            "--mtu=\u{feff}9\r",
            "\r",
            "",
            " b ",
            "--",
            "c\r",
        ];
        let cleaned = clean_arguments(given.map(OsString::from));
        assert_eq!(cleaned, ["a", "--mtu=9", "", " b ", "--", "c\r"]);
    }
}
