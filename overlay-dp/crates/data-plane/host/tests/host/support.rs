//! What the tests share.

use std::net::IpAddr;
use std::time::Duration;

use overlay_host::{HostEvent, Netns, NetnsRef};
use overlay_lab::{Background, Ns, TempNs};
use serde_json::Value;
use tokio::runtime::Builder;
use tokio::sync::mpsc::Receiver;

/// The mark on the tests' interfaces.
pub const OWNER: &str = "overlay-dp test";
/// The group that these are created with. Agents of other versions must recognise it.
pub const BIRTH_MARK: u32 = 1_650_968_053;

/// Creates a namespace that is deleted when dropped.
pub fn namespace(label: &str) -> TempNs {
    TempNs::new(label).unwrap()
}

/// Shorthands that panic on failure.
pub trait NsExt {
    /// The namespace as this crate sees it.
    fn netns(&self) -> Netns;

    /// Runs a command in the namespace, and returns its output.
    fn exec(&self, command: &[&str]) -> String;

    /// Runs `work` on a thread and a runtime in the namespace, so that its sockets belong there.
    fn block_on<T: Send>(&self, work: impl AsyncFnOnce() -> T + Send) -> T {
        let runtime = || Builder::new_current_thread().enable_all().build().unwrap();
        self.netns().run(|| runtime().block_on(work())).unwrap()
    }

    fn ip(&self, args: &str) -> String {
        let words: Vec<&str> = ["ip"].into_iter().chain(args.split_whitespace()).collect();
        self.exec(&words)
    }

    /// The output of `ip -j`; null if there is none.
    fn json(&self, args: &str) -> Value {
        let text = self.ip(&format!("-j -d {args}"));
        if text.trim().is_empty() {
            return Value::Null;
        }
        serde_json::from_str(&text).unwrap()
    }

    fn has_link(&self, name: &str) -> bool {
        let links = self.json("link show");
        let mut links = links.as_array().unwrap().iter();
        links.any(|link| link["ifname"] == name)
    }
}

impl NsExt for Ns {
    fn netns(&self) -> Netns {
        Netns::open(&NetnsRef::Name(self.name().to_owned())).unwrap()
    }

    fn exec(&self, command: &[&str]) -> String {
        let running = Background::start(self.cmd(command[0], &command[1..])).unwrap();
        let done = running.finish(Duration::from_secs(60)).unwrap();
        done.ok().unwrap()
    }
}

/// Waits for an event that `wanted` accepts, and skips others.
pub async fn await_event(
    events: &mut Receiver<HostEvent>,
    mut wanted: impl FnMut(&HostEvent) -> bool,
) -> HostEvent {
    let mut seen = Vec::new();
    let found = tokio::time::timeout(Duration::from_secs(10), async {
        loop {
            let event = events.recv().await.expect("the monitor ended");
            if wanted(&event) {
                return event;
            }
            seen.push(event);
        }
    });
    match found.await {
        Ok(event) => event,
        Err(_) => panic!(
            "no such event in 10 s, only {:?}",
            &seen[seen.len().saturating_sub(50)..]
        ),
    }
}

/// All events until none has come for half a second.
pub async fn drain(events: &mut Receiver<HostEvent>) -> Vec<HostEvent> {
    let mut all = Vec::new();
    while let Ok(Some(event)) =
        tokio::time::timeout(Duration::from_millis(500), events.recv()).await
    {
        all.push(event);
    }
    all
}

pub fn ip(text: &str) -> IpAddr {
    text.parse().unwrap()
}
