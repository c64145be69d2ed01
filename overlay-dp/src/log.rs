//! The agent's log.

use std::io::{self, IsTerminal as _, Write};

use overlay_cli::visible::visible;
use tracing_subscriber::filter::{LevelFilter, Targets};
use tracing_subscriber::fmt;
use tracing_subscriber::prelude::*;

/// The log levels of libraries, if `RUST_LOG` isn't set.
const LIBRARIES: [(&str, LevelFilter); 6] = [
    ("is", LevelFilter::ERROR),
    ("openraft", LevelFilter::OFF),
    ("quinn", LevelFilter::WARN),
    ("quinn_udp", LevelFilter::ERROR),
    ("aya", LevelFilter::WARN),
    ("netlink_proto", LevelFilter::WARN),
];

/// The crates that the agent consists of.
const PARTS: [&str; 5] = [
    "overlay_agent",
    "overlay_dataplane",
    "overlay_docker",
    "overlay_kubernetes",
    "overlay_server",
];

/// Logs to standard error: what `RUST_LOG` says, or else what people want to know. With `programs`,
/// also what the eBPF programs log.
pub fn to_stderr(programs: bool) {
    let rules = std::env::var("RUST_LOG").ok();
    let filter = rules.and_then(|rules| with_parts(&rules).parse().ok());
    let filter: Targets = filter.unwrap_or_else(|| {
        let usual = Targets::new().with_default(LevelFilter::INFO);
        usual
            .with_targets(LIBRARIES)
            .with_targets(programs.then_some(("overlay_ebpf", LevelFilter::DEBUG)))
    });
    let colours = io::stderr().is_terminal();
    let format = fmt::layer()
        .with_writer(move || LogWriter { colours })
        .with_ansi(colours)
        .with_target(false);
    tracing_subscriber::registry()
        .with(format)
        .with(filter)
        .init();
}

/// Makes the rules for `overlay_dp` hold for the crates that the agent consists of, too. A rule that
/// names one of them comes later, and so it wins.
fn with_parts(rules: &str) -> String {
    // An empty rule would mean "error".
    let rules = rules.split(',').filter(|rule| !rule.is_empty());
    let ours = rules.clone().filter(|rule| rule.starts_with("overlay_dp"));
    let same = ours.flat_map(|rule| PARTS.map(|part| rule.replacen("overlay_dp", part, 1)));
    let all: Vec<String> = same.chain(rules.map(str::to_owned)).collect();
    all.join(",")
}

/// Writes to standard error, with one line per event whatever the event contains.
struct LogWriter {
    /// Whether the log has colours. If so, their escape characters are kept.
    colours: bool,
}

impl Write for LogWriter {
    fn write(&mut self, event: &[u8]) -> io::Result<usize> {
        let text = String::from_utf8_lossy(event);
        let line = text.trim_suffix('\n');
        let keep: &[char] = if self.colours {
            &['\u{1b}', '\t']
        } else {
            &['\t']
        };
        let mut line = visible(line, keep).into_owned();
        line.push('\n');
        io::stderr().write_all(line.as_bytes())?;
        Ok(event.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        io::stderr().flush()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rules_for_the_agent_hold_for_its_parts() {
        for (rules, wanted) in [
            ("", ""),
            ("info,overlay_core=debug,", "info,overlay_core=debug"),
            (
                "warn,overlay_dp=debug",
                "overlay_agent=debug,overlay_dataplane=debug,overlay_docker=debug,overlay_kubernetes=debug,\
                 overlay_server=debug,warn,overlay_dp=debug",
            ),
            (
                "overlay_dp::dns=off",
                "overlay_agent::dns=off,overlay_dataplane::dns=off,overlay_docker::dns=off,\
                 overlay_kubernetes::dns=off,overlay_server::dns=off,overlay_dp::dns=off",
            ),
        ] {
            assert_eq!(with_parts(rules), wanted);
        }
    }
}
