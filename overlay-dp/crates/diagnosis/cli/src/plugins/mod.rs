//! The binary as a plugin of container runtimes: CNI and netavark. Each call sends requests to the
//! agent, and prints the result as the protocol demands. Plugins keep no state of their own.

mod cni;
#[doc(hidden)]
pub mod fuzzing;
mod netavark;
pub(crate) mod network;
mod offline;
mod ports;

use std::ffi::OsString;
use std::process::ExitCode;

/// Runs the plugin, if the process was started by a container runtime.
///
/// A CNI runtime sets `CNI_COMMAND` and passes no arguments, and the verbs of netavark are not
/// commands of the command line. So the file's name doesn't matter, and runtimes may have their own
/// for it.
pub fn called() -> Option<ExitCode> {
    let args: Vec<OsString> = std::env::args_os().skip(1).collect();
    let words: Vec<&str> = args.iter().filter_map(|arg| arg.to_str()).collect();
    if words.len() != args.len() {
        return None;
    }
    match &words[..] {
        [] if std::env::var_os("CNI_COMMAND").is_some() => Some(cni::main()),
        _ => netavark::Call::parse(&words).map(netavark::main),
    }
}

/// Runs the future on this thread.
fn block_on<T>(work: impl Future<Output = anyhow::Result<T>>) -> anyhow::Result<T> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    runtime.block_on(work)
}
