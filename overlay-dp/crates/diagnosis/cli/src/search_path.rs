//! The directories in which programs such as `nft` are looked for.

use std::env;
use std::ffi::OsString;
use std::path::PathBuf;
use std::process::Command;
use std::sync::OnceLock;

/// Where system programs are. `su` and cron leave these out of PATH.
const SYSTEM: [&str; 3] = ["/usr/local/sbin", "/usr/sbin", "/sbin"];

/// The user's own PATH, if this process has another one.
static USERS: OnceLock<Option<OsString>> = OnceLock::new();

/// Adds what is missing to this process's PATH. The process must have only one thread.
pub fn complete() {
    let path = env::var_os("PATH");
    let dirs = env::split_paths(path.as_deref().unwrap_or_default()).collect();
    if let Some(completed) = completed(dirs) {
        let _ = USERS.set(path);
        // SAFETY: no other thread can read the environment at the same time.
        unsafe { env::set_var("PATH", completed) };
    }
}

/// Gives `command`, which is the user's, the user's own PATH.
pub fn restore(command: &mut Command) {
    match USERS.get() {
        Some(Some(path)) => command.env("PATH", path),
        Some(None) => command.env_remove("PATH"),
        None => command,
    };
}

/// `None` if nothing is missing.
fn completed(mut path: Vec<PathBuf>) -> Option<OsString> {
    let before = path.len();
    for system in SYSTEM.map(PathBuf::from) {
        if !path.contains(&system) {
            path.push(system);
        }
    }
    (path.len() > before).then(|| env::join_paths(path).ok())?
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_missing_comes_last() {
        let completed = |text: &str| completed(env::split_paths(text).collect());
        let of_cron = completed("/usr/bin:/bin").unwrap();
        assert_eq!(of_cron, "/usr/bin:/bin:/usr/local/sbin:/usr/sbin:/sbin");
        let of_debian = "/usr/local/sbin:/usr/sbin:/usr/bin:/bin";
        assert_eq!(completed(of_debian).unwrap(), *format!("{of_debian}:/sbin"));
        assert_eq!(completed("/sbin:/usr/sbin:/usr/local/sbin:/bin"), None);
    }
}
