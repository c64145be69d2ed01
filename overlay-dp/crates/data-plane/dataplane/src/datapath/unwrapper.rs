//! Keeps a vxlan device that [clears GSO types](overlay_common::unwrap), on kernels that need one.

use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use anyhow::{Result, anyhow};
use overlay_core::backoff::Backoff;
use overlay_host::{HostEvent, Unwrapper};

use super::Datapath;

const RETRY: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(600));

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

    /// Gives the device up if somebody may have changed it. The kernel then removes it from the programs' map.
    pub(super) fn check_unwrapper(&mut self, event: &HostEvent) {
        let State::Ready(Unwrapper { link, device, .. }) = self.unwrapping.state else {
            return;
        };
        let is_damaged = match event {
            HostEvent::LinkGone { ifindex, .. }
            | HostEvent::LinkChanged {
                ifindex, up: false, ..
            } => [link, device].contains(ifindex),
            HostEvent::Overrun => true,
            _ => false,
        };
        if is_damaged {
            self.hooks.retain(|hook| hook.ifindex != device);
            self.unwrapping.state =
                State::Missing(Instant::now() + self.unwrapping.retry.next_delay());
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
                self.hooks.push(self.bpf.set_unwrapper(&unwrapper)?);
                self.unwrapping.retry.reset();
                State::Ready(unwrapper)
            }
            unchanged => unchanged,
        })
    }
}
