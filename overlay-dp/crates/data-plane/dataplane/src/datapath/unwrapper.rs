//! Keeps a vxlan device that clears GSO types, on kernels that need one: see `overlay-ebpf/src/stages/unwrap.rs`.

use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use anyhow::{Result, anyhow, ensure};
use overlay_core::backoff::Backoff;
use overlay_host::{HostEvent, Unwrapper};

use super::Datapath;

const RETRY: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(600));
const DAMAGED: &str = "another program has deleted ovl-unwrap or ovl-unwrapped, or set it down";

/// The device, or the attempt to create it.
pub struct Unwrapping {
    owner: String,
    state: State,
    retry: Backoff,
}

enum State {
    /// The next attempt is due at this time.
    Missing(Instant),
    /// The kernel may take long to create a namespace, so another thread waits for it.
    Creating(JoinHandle<overlay_host::Result<Unwrapper>>),
    Ready(Unwrapper),
}

impl Unwrapping {
    /// `owner` is the mark of the interfaces.
    pub fn new(owner: String) -> Unwrapping {
        Unwrapping {
            owner,
            state: State::Missing(Instant::now()),
            retry: RETRY,
        }
    }
}

impl Datapath {
    /// Takes the next step towards a working device. Until there is one, the kernel segments these packets.
    pub(super) fn poll_unwrapper(&mut self) {
        if !self.bpf.needs_unwrapper() {
            return;
        }
        let state = std::mem::replace(&mut self.unwrapping.state, State::Missing(Instant::now()));
        self.unwrapping.state = self.advance_unwrapper(state).unwrap_or_else(|error| {
            tracing::warn!(
                "large responses at published ports are slower than they could be: {error:#}"
            );
            State::Missing(Instant::now() + self.unwrapping.retry.next_delay())
        });
    }

    /// Gives the device up if somebody has deleted one of its interfaces, or set it down.
    pub(super) fn check_unwrapper(&mut self, event: &HostEvent) {
        let State::Ready(Unwrapper { link, device, .. }) = self.unwrapping.state else {
            return;
        };
        let may_concern_it = match event {
            HostEvent::LinkGone { ifindex, .. } | HostEvent::LinkChanged { ifindex, .. } => {
                [link, device].contains(ifindex)
            }
            other => matches!(other, HostEvent::Overrun),
        };
        if may_concern_it && !Unwrapper::is_up() {
            tracing::warn!("{DAMAGED}: creating both again");
            if let Err(error) = self.bpf.unset_unwrapper() {
                tracing::error!("can't stop using {}: {error:#}", Unwrapper::DEVICE);
            }
            self.hooks.retain(|hook| hook.ifindex != device);
            self.unwrapping.state = State::Missing(Instant::now());
        }
    }

    fn advance_unwrapper(&mut self, state: State) -> Result<State> {
        Ok(match state {
            State::Missing(due) if due <= Instant::now() => {
                let owner = self.unwrapping.owner.clone();
                State::Creating(
                    std::thread::Builder::new().spawn(move || Unwrapper::create(&owner))?,
                )
            }
            State::Creating(thread) if thread.is_finished() => {
                let unwrapper = thread
                    .join()
                    .map_err(|_| anyhow!("a thread has panicked"))??;
                // Events until now were ignored.
                ensure!(Unwrapper::is_up(), DAMAGED);
                self.hooks.push(self.bpf.set_unwrapper(&unwrapper)?);
                self.unwrapping.retry.reset();
                State::Ready(unwrapper)
            }
            unchanged => unchanged,
        })
    }
}
