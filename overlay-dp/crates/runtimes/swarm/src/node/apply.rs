//! Takes the actions that the [plan](super::plan) derives.

use std::time::{Duration, SystemTime};

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use overlay_docker::installation::{NAME, Settings};
use overlay_docker_api::NewContainer;

use super::plan::{Action, Attempt};
use super::record::{Failure, Record};
use super::{Local, container, is_member, run_command};
use crate::step::{Agent, Entry, Step};
use crate::{image, read_if_exists};

/// How long the service's task leaves a working agent alone after it has failed to replace it.
const RETRY_DELAY: Duration = Duration::from_secs(600);
/// Where the backup is handed to `cluster restore`, in the step's own container.
const BACKUP_FILE: &str = "/dev/shm/cluster.backup";

impl Local<'_> {
    /// See [`Step::Keep`].
    pub(super) async fn keep(&mut self, entry: &Entry) -> Result<()> {
        let (record, request) = (Record::load()?.unwrap_or_default(), self.request);
        ensure!(
            record.former_service != request.service,
            "this task's service has been replaced"
        );
        if record.service == request.service
            && record
                .service_image
                .is_none_or(|image| image == request.release.image)
            && let Some(installed) = record.installed
            && self.client.image(&installed.image_id).await?.is_some()
        {
            self.wanted = installed;
        }
        if let Some(failure) = record.failure
            && failure.attempt == self.wanted
            && failure.time.elapsed().is_ok_and(|age| age < RETRY_DELAY)
            && self.observe().await?.agent() == Agent::Outdated
        {
            bail!(failure.error);
        }
        self.install(entry).await
    }

    /// See [`Step::Install`]. After a failure, the node has its previous agent, or none if it had none.
    pub(super) async fn install(&self, entry: &Entry) -> Result<()> {
        let mut state = self.observe().await?;
        self.check_release(state).await?;
        let last = self.last_container();
        let has_previous = last.is_some() || self.client.container(NAME).await?.is_some();
        let mut attempt = Attempt {
            can_enter: !matches!(entry, Entry::None),
            can_revert: has_previous && (state.responds || !state.has_wanted_container),
            taken: Vec::new(),
        };
        let mut error = anyhow!("the node has changed during the step: run the command again");
        while let Some(action) = state.next_action(&attempt) {
            match (action, self.take(action, entry, last.as_ref()).await) {
                (Action::Revert, Ok(())) => {
                    error = anyhow!("{error:#}; the previous agent runs again");
                    let failure = Failure {
                        attempt: self.wanted.clone(),
                        time: SystemTime::now(),
                        error: error.to_string(),
                    };
                    Record::change(|record| record.failure = Some(failure))?;
                }
                (Action::Revert, Err(_)) => {
                    error = anyhow!("{error:#}; the previous agent does not start either")
                }
                (_, Err(next)) => error = next,
                (_, Ok(())) => {}
            }
            attempt.taken.push(action);
            state = self.observe().await?;
        }
        container::remove_previous(self.client).await?;
        match state.agent() {
            Agent::Current => {
                image::retain(self.client, &self.wanted.image_id).await?;
                self.record_success()
            }
            Agent::Foreign => {
                ensure!(
                    state.responds,
                    "the agent does not respond, and is not from 'swarm install': run 'systemctl \
                     restart overlay-dp' on that node"
                );
                Record::remove(self.instance);
                Ok(())
            }
            _ => Err(error),
        }
    }

    /// See [`Step::Remove`].
    pub(super) async fn remove(&self) -> Result<()> {
        let state = self.observe().await?;
        if state.is_foreign {
            return Ok(());
        }
        if state.responds {
            run_command(&["detach", "--force"]).await?;
        }
        self.forget().await?;
        image::release(self.client).await;
        Ok(())
    }

    /// The last container that has worked, for when Docker no longer has it.
    fn last_container(&self) -> Option<NewContainer> {
        let last = Record::load()
            .ok()??
            .installed
            .filter(|last| *last != self.wanted)?;
        let options = self.choose_address_for(&last).ok()?.options;
        Some(container::spec(&last, options, None))
    }

    fn record_success(&self) -> Result<()> {
        let request = self.request;
        Record::change(|record| {
            let former_service = if record.service == request.service {
                &record.former_service
            } else {
                &record.service
            };
            *record = Record {
                former_service: former_service.clone(),
                node: Some(self.node_id().to_owned()),
                docker_dir: Some(self.info.docker_root_dir.clone()),
                installed: Some(self.wanted.clone()),
                service: request.service.clone(),
                service_image: matches!(request.step, Step::Keep(_))
                    .then(|| request.release.image.clone()),
                ..Record::default()
            }
        })
    }

    async fn take(&self, action: Action, entry: &Entry, last: Option<&NewContainer>) -> Result<()> {
        let Local {
            client, instance, ..
        } = self;
        let spec = match action {
            Action::Forget => return self.forget().await,
            Action::Restart => {
                client.control(NAME, "restart").await?;
                return container::wait_for_start(client, instance).await;
            }
            Action::Enter => self.prepare_entry(entry).await?,
            Action::Replace => container::spec(&self.wanted, self.choose_address()?.options, None),
            Action::Revert => {
                // A replacement that Docker has refused leaves the old agent running.
                if container::revert(client).await? || container::responds(instance).await {
                    return container::wait_for_start(client, instance).await;
                }
                last.context("there was no container")?.clone()
            }
        };
        container::replace(client, instance, &spec).await?;
        if action == Action::Revert {
            return Ok(());
        }
        self.record_success()
    }

    /// Returns the container of an agent that gets into the cluster.
    async fn prepare_entry(&self, entry: &Entry) -> Result<NewContainer> {
        let (mut options, mut token) = (self.choose_address()?.options, None);
        // An operator's `cluster restore` has left this in the state that is about to be deleted.
        let given_backup = read_if_exists(&self.instance.restore_file())?;
        if !is_member(self.instance) {
            self.forget().await?;
            Record::change(|record| {
                record.node = Some(self.node_id().to_owned());
                record.may_create = matches!(entry, Entry::Create | Entry::Restore);
            })?;
        }
        match (entry, given_backup) {
            (Entry::Join(invitation), _) => {
                options.push(format!("--join={}", invitation.managers.join(",")));
                token = Some(invitation.token.as_str());
            }
            // The operator's command has checked it, or was told not to.
            (Entry::Create | Entry::Restore, Some(backup)) => {
                restore(&backup, &["--force"]).await?
            }
            (Entry::Restore, None) => {
                let backup = Settings::read(self.client)
                    .await?
                    .backup
                    .context("Swarm has no backup of the cluster")?;
                restore(&backup.load(self.client).await?, &[]).await?;
            }
            (Entry::None | Entry::Create, _) => {}
        }
        Ok(container::spec(&self.wanted, options, token))
    }

    async fn forget(&self) -> Result<()> {
        container::remove(self.client).await?;
        overlay_docker::release_plugin(self.client).await?;
        run_command(&["detach", "--force"]).await?;
        Record::remove(self.instance);
        Ok(())
    }
}

/// Has the next agent start its cluster from this backup.
async fn restore(backup: &[u8], options: &[&str]) -> Result<()> {
    std::fs::write(BACKUP_FILE, backup)?;
    run_command(&[&["cluster", "restore", BACKUP_FILE], options].concat()).await
}
