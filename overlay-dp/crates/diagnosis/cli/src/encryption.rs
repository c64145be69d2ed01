//! `cluster encryption`.

use anyhow::Result;
use clap::Subcommand;
use overlay_api::Instance;
use overlay_api::admin::{EncryptionInfo, EncryptionRequest};
use overlay_api::client::post;

use super::print;

/// `cluster encryption`
#[derive(Debug, Subcommand)]
pub enum EncryptionCommand {
    /// Encrypt all networks: those that exist, while their traffic goes on, and all new ones
    #[command(after_help = "Run this on a manager. All hosts must be up.

Example:
  overlay-dp cluster encryption on")]
    On,
    /// Allow new networks without encryption; encrypted ones stay so
    #[command(after_help = "Example:
  overlay-dp cluster encryption off")]
    Off,
}

pub(super) async fn run(instance: &Instance, json: bool, command: EncryptionCommand) -> Result<()> {
    let on = matches!(command, EncryptionCommand::On);
    let (path, request) = ("/v1/cluster/encryption", EncryptionRequest { on });
    let info: EncryptionInfo = post(instance, path, &request).await?;
    print(json, &info, || match info.switched.join(", ") {
        _ if !on => {
            "New networks are only encrypted on request. Encrypted ones stay so.".to_owned()
        }
        names if names.is_empty() => "All networks are encrypted.".to_owned(),
        names => format!("All networks are encrypted, now also {names}."),
    })
}
