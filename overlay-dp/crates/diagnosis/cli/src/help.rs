//! The layout of `--help`.

use clap::builder::styling::Style;
use clap::{Command, CommandFactory as _};

use crate::args::Cli;

/// The commands by purpose.
const GROUPS: [(&str, &[&str]); 6] = [
    ("Docker and Swarm", &["swarm", "stack", "docker"]),
    (
        "Hosts and the cluster",
        &["attach", "detach", "host", "token", "cluster"],
    ),
    (
        "Networks and containers",
        &["network", "container", "run", "service", "policy"],
    ),
    (
        "Diagnosis",
        &[
            "status", "trace", "monitor", "verify", "doctor", "top", "capture",
        ],
    ),
    ("Data path", &["vtep", "fdb", "mdb", "key", "datapath"]),
    ("This program", &["version", "completion"]),
];
const START: &str = "{about-with-newline}\n{usage-heading} {usage}\n\n";

/// The parser, with that layout.
pub fn command() -> Command {
    let (cli, mut body) = (Cli::command(), String::new());
    let heading: Style = *cli.get_styles().get_header();
    let literal: Style = *cli.get_styles().get_literal();
    for (title, names) in GROUPS {
        body += &format!("{heading}{title}:{heading:#}\n");
        for command in names.iter().filter_map(|name| cli.find_subcommand(name)) {
            body += &format!(
                "  {literal}{:12}{literal:#}{}\n",
                command.get_name(),
                command.get_about().unwrap_or_default()
            );
        }
        body.push('\n');
    }
    lay_out(
        cli,
        &format!("{body}{heading}Options:{heading:#}\n{{options}}"),
    )
}

/// Moves the examples into the template, which clap doesn't wrap. The first line of a wrapped example would run
/// without the other options.
fn lay_out(command: Command, body: &str) -> Command {
    let text = format!("\n{}", command.get_after_help().unwrap_or_default());
    let (notes, examples) = text.split_at(text.find("\nExample").unwrap_or(text.len()));
    let tag = if notes.trim().is_empty() {
        ""
    } else {
        "{after-help}"
    };
    command
        .after_help(notes.trim().to_owned())
        .help_template(format!("{START}{body}{tag}\n{examples}"))
        .mut_subcommands(|subcommand| lay_out(subcommand, "{all-args}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_command_is_in_one_group() {
        let cli = Cli::command();
        let mut all = Vec::from_iter(
            cli.get_subcommands()
                .filter(|command| !command.is_hide_set())
                .map(Command::get_name),
        );
        let mut grouped = GROUPS.map(|(_, names)| names).concat();
        all.sort_unstable();
        grouped.sort_unstable();
        assert_eq!(all, grouped);
    }

    #[test]
    fn examples_stay_whole_on_a_narrow_terminal() {
        let (mut left, mut checked) = (vec![(Cli::command(), command())], 0);
        while let Some((defined, shown)) = left.pop() {
            left.extend(
                defined
                    .get_subcommands()
                    .cloned()
                    .zip(shown.get_subcommands().cloned()),
            );
            let (text, help) = (
                defined.get_after_help().unwrap_or_default().to_string(),
                shown.term_width(40).render_long_help().to_string(),
            );
            for example in text
                .lines()
                .filter(|line| line.starts_with("  ") && line.contains("overlay-dp "))
            {
                assert!(
                    help.lines().any(|line| line == example),
                    "{example}\n{help}"
                );
                checked += 1;
            }
        }
        assert!(checked > 100, "{checked}");
    }
}
