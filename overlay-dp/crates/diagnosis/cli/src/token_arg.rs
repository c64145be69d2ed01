//! Keeps a join token out of the process list, which every user of the host can read.

use std::env;
use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::{OsStrExt as _, OsStringExt as _};
use std::os::unix::process::CommandExt as _;
use std::process::Command;

/// Environment variable used instead of `--token`: only root can read the agent's environment.
pub const VARIABLE: &str = "OVERLAY_DP_TOKEN";

/// Restarts this program in the same process, with the token moved from the arguments to the environment. Returns
/// if there is no token among the arguments, or if restarting fails; the program then continues as it is.
pub fn hide() {
    let (args, token) = split(env::args_os().skip(1));
    let (Some(token), Ok(program)) = (token, env::current_exe()) else {
        return;
    };
    let name = env::args_os().next().unwrap_or_default();
    let error = Command::new(program)
        .arg0(name)
        .args(args)
        .env(VARIABLE, token)
        .exec();
    eprintln!(
        "overlay-dp: users of this host can read the join token in the process list: {error}"
    );
}

/// Separates the token from the other arguments.
fn split(mut args: impl Iterator<Item = OsString>) -> (Vec<OsString>, Option<OsString>) {
    let (mut others, mut token) = (Vec::new(), None);
    while let Some(arg) = args.next() {
        if arg == OsStr::new("--token") {
            token = args.next();
        } else if let Some(value) = arg.as_bytes().strip_prefix(b"--token=") {
            token = Some(OsString::from_vec(value.to_vec()));
        } else {
            others.push(arg);
        }
    }
    (others, token)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_token_goes() {
        let split = |line: &str| {
            let (others, token) = split(line.split(' ').map(OsString::from));
            let others: Vec<_> = others.iter().map(|it| it.to_string_lossy()).collect();
            (
                others.join(" "),
                token.map(|it| it.to_string_lossy().into_owned()),
            )
        };
        let hidden = ("attach --join a --mtu 9".to_owned(), Some("T=1".to_owned()));
        assert_eq!(split("attach --join a --token T=1 --mtu 9"), hidden);
        assert_eq!(split("attach --token=T=1 --join a --mtu 9"), hidden);
        assert_eq!(
            split("attach --join a"),
            ("attach --join a".to_owned(), None)
        );
    }
}
