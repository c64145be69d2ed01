//! Generates `docs/attach.md` from the definition of the command line.

use std::fmt::Write as _;

use clap::{Arg, CommandFactory as _};

use crate::args::Cli;

const PATH: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../../docs/attach.md");

const HEAD: &str = "# Options of attach

This page is generated from the program's parser, as `overlay-dp attach --help` is. With the package, options go into
`OVERLAY_DP_ATTACH` in `/etc/default/overlay-dp`, and variables into the same file: see [Install](install.md).

| option | effect | default |
|---|---|---|
";

const VARIABLES: &str = "
## Environment variables

An option on the command line overrides its variable. An empty variable counts as unset.

| variable | effect |
|---|---|
";

/// The variables that are no options.
const OTHERS: &str = "\
| `RUST_LOG` | the log level, such as `debug` or `info,overlay_cluster=debug` |
| `NOTIFY_SOCKET`, `LISTEN_FDS` | set by systemd: the agent reports its state, waits for its uplink, and [keeps sockets](names.md#restarts) over a restart |
| `KUBERNETES_SERVICE_HOST`, `KUBERNETES_SERVICE_PORT` | set by Kubernetes: the API server, for `--join-secret` |
";

fn option_row(arg: &Arg, name: &str) -> String {
    let takes_value = arg.get_action().takes_values();
    let value = arg.get_value_names().and_then(|names| names.first());
    let value = value.filter(|_| takes_value).map(|it| format!(" {it}"));
    let help = arg.get_help().map(ToString::to_string).unwrap_or_default();
    let (effect, default) = match help.split_once(" [default: ") {
        Some((effect, default)) => (effect, default.trim_end_matches(']').to_owned()),
        None => {
            let default = arg.get_default_values().first().filter(|_| takes_value);
            let default = default.map(|it| format!("`{}`", it.to_string_lossy()));
            (help.as_str(), default.unwrap_or_default())
        }
    };
    let mut effect = effect.to_owned();
    for choice in arg.get_possible_values().iter().filter(|_| takes_value) {
        let help = choice.get_help().map(ToString::to_string);
        let (name, help) = (choice.get_name(), help.unwrap_or_default());
        write!(effect, ". `{name}`: {help}").unwrap();
    }
    let value = value.unwrap_or_default().replace('|', "\\|");
    format!("| `--{name}{value}` | {effect} | {default} |\n")
}

fn page() -> String {
    let mut cli = Cli::command();
    cli.build();
    let (mut options, mut variables) = (String::new(), String::new());
    for arg in cli.find_subcommand("attach").unwrap().get_arguments() {
        let name = arg.get_long().unwrap();
        if arg.is_hide_set() || ["help", "json"].contains(&name) {
            continue;
        }
        options += &option_row(arg, name);
        if let Some(variable) = arg.get_env() {
            writeln!(variables, "| `{}` | `--{name}` |", variable.display()).unwrap();
        }
    }
    [HEAD, &options, VARIABLES, &variables, OTHERS].concat()
}

#[test]
fn the_page_is_what_the_parser_says() {
    if std::env::var_os("OVERLAY_DP_WRITE_DOCS").is_some() {
        std::fs::write(PATH, page()).unwrap();
    }
    assert!(
        std::fs::read_to_string(PATH).unwrap() == page(),
        "docs/attach.md is outdated: run this test with OVERLAY_DP_WRITE_DOCS=1"
    );
}
