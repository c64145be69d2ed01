//! The lock that admits one window at a time. It is a config, because Swarm refuses a second one with the same name.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use overlay_docker_api::{BlobSpec, Client, Kind, PAUSE_LABEL};
use tokio::time::sleep;

/// The config's name.
const NAME: &str = PAUSE_LABEL;
/// How often the holder changes the config. Others only watch for changes, so no clocks are compared.
const RENEW_INTERVAL: Duration = Duration::from_secs(1);
/// The time without a change after which the holder counts as dead.
const EXPIRY: Duration = Duration::from_secs(10);
/// How long to wait for a holder that is alive.
const ACQUIRE_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// The lock, while this process holds it.
pub struct Lock<'a> {
    client: &'a Client,
    id: String,
    renewed: Instant,
}

impl<'a> Lock<'a> {
    /// Whether anyone holds the lock, or has died with it.
    pub async fn is_taken(client: &Client) -> Result<bool> {
        Ok(client.config(NAME).await?.is_some())
    }

    /// Waits until the lock is free. Returns true if that took the removal of a dead holder's lock.
    pub async fn wait(client: &Client) -> Result<bool> {
        let (started, mut changed, mut version) = (Instant::now(), Instant::now(), 0);
        while let Some(config) = client.config(NAME).await? {
            if config.version.index != version {
                (changed, version) = (Instant::now(), config.version.index);
            } else if changed.elapsed() > EXPIRY {
                return client.remove(Kind::Config, &config.id).await.map(|()| true);
            }
            ensure!(
                started.elapsed() < ACQUIRE_TIMEOUT,
                "another command is placing tasks: wait for it"
            );
            sleep(POLL_INTERVAL).await;
        }
        Ok(false)
    }

    /// Takes the lock. Returns `None` if someone else is faster.
    pub async fn acquire(client: &'a Client) -> Result<Option<Self>> {
        let spec = BlobSpec {
            name: NAME.to_owned(),
            // Swarm refuses an empty config.
            data: data_encoding::BASE64.encode(b"lock"),
            ..BlobSpec::default()
        };
        let renewed = Instant::now();
        match client.create_blob(Kind::Config, &spec).await {
            Ok(id) => Ok(Some(Self {
                client,
                id,
                renewed,
            })),
            Err(_) if Self::is_taken(client).await? => Ok(None),
            Err(error) => Err(error).context("can't store the lock for placing tasks"),
        }
    }

    /// Keeps the lock. Returns false if someone else has taken it over.
    pub async fn renew(&mut self) -> Result<bool> {
        if self.renewed.elapsed() > RENEW_INTERVAL {
            let now = Instant::now();
            let Some(config) = self.client.config(&self.id).await? else {
                return Ok(false);
            };
            let counter = config.version.index.to_string();
            self.client
                .set_config_label(config, "renewal", counter)
                .await?;
            self.renewed = now;
        }
        Ok(true)
    }

    /// Frees the lock.
    pub async fn release(self) -> Result<()> {
        self.client.remove(Kind::Config, &self.id).await
    }
}
