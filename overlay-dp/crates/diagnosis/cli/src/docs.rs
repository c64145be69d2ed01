//! `completion` and `man`, generated from the definition of the command line.

#[cfg(test)]
mod attach_page_tests;

use std::io::Write as _;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use clap::{Args, Command, CommandFactory as _};
use clap_complete::Shell;

use super::args::Cli;
use super::ignore_broken_pipe;

/// `completion`
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  overlay-dp completion bash > /usr/share/bash-completion/completions/overlay-dp
  overlay-dp completion zsh > /usr/share/zsh/vendor-completions/_overlay-dp
  overlay-dp completion fish > /usr/share/fish/vendor_completions.d/overlay-dp.fish")]
pub struct CompletionArgs {
    /// Shell
    shell: Shell,
}

/// `man`
#[derive(Debug, Args)]
#[command(after_help = "Example:
  overlay-dp man target/man")]
pub struct ManArgs {
    /// Directory, created if missing
    dir: PathBuf,
}

/// Prints the shell's completion script.
pub fn completion(args: &CompletionArgs) -> Result<()> {
    ignore_broken_pipe(std::io::stdout().write_all(script(args.shell).as_bytes()))
}

/// Writes a manual page for the program and one for each of its commands.
pub fn man(args: &ManArgs) -> Result<()> {
    let dir = args.dir.display();
    std::fs::create_dir_all(&args.dir).with_context(|| format!("can't make {dir}"))?;
    let mut cli = Cli::command().disable_help_subcommand(true);
    cli.build();
    write_pages(&cli, &args.dir).with_context(|| format!("can't write to {dir}"))
}

fn write_pages(command: &Command, dir: &Path) -> Result<()> {
    let (page, mut roff) = (clap_mangen::Man::new(command.clone()), Vec::new());
    page.render(&mut roff)?;
    // Without filling, man doesn't break an example into lines that would each run as a command.
    let roff = String::from_utf8(roff)?.replace("\nExample", "\n.nf\nExample");
    std::fs::write(dir.join(page.get_filename()), roff)?;
    let mut shown = command
        .get_subcommands()
        .filter(|command| !command.is_hide_set());
    shown.try_for_each(|command| write_pages(command, dir))
}

fn script(shell: Shell) -> String {
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut Cli::command(), "overlay-dp", &mut script);
    // For bash, clap_complete spells the hyphen of our name in two ways, so that no subcommand's case would match.
    String::from_utf8_lossy(&script)
        .replace("overlay__dp__subcmd__", "overlay__subcmd__dp__subcmd__")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn manual_pages_do_not_fill_their_examples() {
        let dir = tempfile::tempdir().unwrap();
        man(&ManArgs {
            dir: dir.path().into(),
        })
        .unwrap();
        let page = std::fs::read_to_string(dir.path().join("overlay-dp-policy-add.1")).unwrap();
        assert!(page.contains("\n.nf\nExamples:\n  overlay"), "{page}");
    }

    #[test]
    fn bash_completes_subcommands_and_their_options() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let complete = r#"COMP_WORDS=(overlay-dp $1); COMP_CWORD=$((${#COMP_WORDS[@]} - 1))
            _overlay__dp overlay-dp "${COMP_WORDS[-1]}" "${COMP_WORDS[-2]}"; echo -n "${COMPREPLY[*]}""#;
        std::fs::write(&file, script(Shell::Bash) + complete).unwrap();
        for (typed, expected) in [
            ("netw", "network"),
            ("node prom", "promote"),
            ("swarm migrate --pa", "--pause"),
            ("cluster nat-traversal of", "off"),
        ] {
            let done = std::process::Command::new("bash")
                .arg(file.path())
                .arg(typed)
                .output()
                .unwrap();
            assert_eq!(String::from_utf8_lossy(&done.stdout), expected, "{done:?}");
        }
    }
}
