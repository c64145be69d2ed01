//! Swarm's configs and secrets.

use anyhow::Result;

use crate::client::{Client, Kind};
use crate::object::{Labels, Version, objects};

objects! {
    /// A config or a secret.
    pub struct Blob {
        /// Its id.
        #[serde(rename = "ID")]
        pub id: String,
        /// Its last change.
        pub version: Version,
        /// Its contents.
        pub spec: BlobSpec,
    }

    /// The contents of a config or a secret.
    pub struct BlobSpec {
        /// Its name.
        pub name: String,
        /// Its labels. Nothing else can be changed.
        pub labels: Labels,
        /// Its data, in Base64. Docker never returns that of a secret.
        pub data: String,
    }
}

impl Client {
    /// Returns `None` if there is no config with this name or id.
    pub async fn config(&self, name: &str) -> Result<Option<Blob>> {
        self.inspect(Kind::Config, name).await
    }

    /// Returns `None` if there is no secret with this name or id.
    pub async fn secret(&self, name: &str) -> Result<Option<Blob>> {
        self.inspect(Kind::Secret, name).await
    }

    /// The configs or secrets with a label, which is `KEY` or `KEY=VALUE`.
    pub async fn blobs(&self, kind: Kind, label: &str) -> Result<Vec<Blob>> {
        self.list(&format!("{}?", kind.path()), &[("label", label)])
            .await
    }

    /// Creates a config or a secret, and returns its id.
    pub async fn create_blob(&self, kind: Kind, spec: &BlobSpec) -> Result<String> {
        self.create(&format!("{}/create", kind.path()), spec).await
    }

    /// Sets a label of a config. Fails if the config has changed since it was read.
    pub async fn set_config_label(&self, mut config: Blob, key: &str, value: String) -> Result<()> {
        config.spec.labels.insert(key.to_owned(), value);
        let (id, version) = (&config.id, config.version.index);
        let path = format!("/configs/{id}/update?version={version}");
        self.post(&path, &config.spec).await.map(drop)
    }
}
