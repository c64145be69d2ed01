//! The running [`Model`], which the plugin and the observer submit their inputs to.

use std::collections::HashMap;
use std::time::Instant;

use anyhow::{Context as _, Result, anyhow};
use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot};
use tokio::time::timeout_at;

use crate::model::{Action, Input, Job, Model, Work};

/// The model with a clock, and the Joins that wait for it.
#[derive(Default)]
pub struct Lifecycle {
    shared: Mutex<Shared>,
    changed: Notify,
}

#[derive(Default)]
struct Shared {
    model: Model,
    /// By endpoint.
    joins: HashMap<String, oneshot::Sender<Result<(), String>>>,
}

impl Lifecycle {
    /// Gives the model an input.
    pub fn submit(&self, input: Input) {
        self.shared.lock().model.handle(input, Instant::now());
        self.changed.notify_one();
    }

    /// Reads the model.
    pub fn read<R>(&self, read: impl FnOnce(&Model) -> R) -> R {
        read(&self.shared.lock().model)
    }

    /// Waits until an endpoint has a port with which its container may start.
    pub async fn join(&self, endpoint: String, is_bridged: bool) -> Result<()> {
        let (sender, reply) = oneshot::channel();
        self.shared.lock().joins.insert(endpoint.clone(), sender);
        self.submit(Input::Join {
            endpoint,
            is_bridged,
        });
        reply
            .await
            .context("a newer request from Docker for the same endpoint has replaced this one")?
            .map_err(|error| anyhow!(error))
    }

    /// Waits for the next job, and answers Joins meanwhile. Cancel safe.
    pub(super) async fn next_job(&self) -> (Job, Work) {
        loop {
            let due = {
                let Shared { model, joins } = &mut *self.shared.lock();
                while let Some(action) = model.poll_action(Instant::now()) {
                    match action {
                        Action::Run(job, work) => return (job, work),
                        Action::Reply(endpoint, result) => {
                            drop(joins.remove(&endpoint).map(|join| join.send(result)))
                        }
                    }
                }
                model.poll_timeout()
            };
            match due {
                Some(due) => drop(timeout_at(due.into(), self.changed.notified()).await),
                None => self.changed.notified().await,
            }
        }
    }
}
