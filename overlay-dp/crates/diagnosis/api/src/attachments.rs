//! The API for container runtimes, which find, check and detach containers by their own IDs.
//!
//! | request | body | answer |
//! |---|---|---|
//! | `GET /v1/attachments` | | list of [`ContainerInfo`]: this host's containers with an [`Attachment`] |
//! | `DELETE /v1/attachments` | [`AttachmentRef`] | list of [`ContainerInfo`]; empty when there was none |
//! | `POST /v1/attachments/check` | [`AttachmentRef`] | [`AttachmentCheck`] |

use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use crate::{ContainerInfo, Instance};

/// Prefix of the owner of podman's attachments. The network's name follows.
pub const NETAVARK: &str = "netavark:";

/// The nftables table in a podman container that redirects DNS queries to the gateway behind `ifname`.
pub fn redirect_table(ifname: &str) -> String {
    format!("overlay-dp_dns_{ifname}")
}

/// A runtime's name for a container's attachment. Together with the interface in the container, it
/// is unique on this host.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Attachment {
    /// The runtime's protocol, and its name for the network, such as `cni:overlay`.
    pub owner: String,
    /// The runtime's ID for the container.
    pub id: String,
}

impl Attachment {
    /// Whether podman's netavark has made it.
    pub fn is_netavarks(&self) -> bool {
        self.owner.starts_with(NETAVARK)
    }

    /// The file with the resolvers that podman was given for this attachment. The first line has the
    /// network's, and the second the container's, separated by commas. It is locked until it is complete.
    ///
    /// Returns `None` unless the attachment is netavark's.
    pub fn resolvers_file(&self, instance: &Instance, ifname: &str) -> Option<PathBuf> {
        let name = format!("{}-{ifname}", self.id);
        let is_valid = self.is_netavarks() && !name.contains('/');
        is_valid.then(|| instance.run_dir().join("podman").join(name))
    }
}

/// Selects attachments of one container.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct AttachmentRef {
    /// The runtime's name for it.
    #[serde(flatten)]
    pub attachment: Attachment,
    /// The interface in the container; all if absent.
    pub ifname: Option<String>,
}

/// The result of a check.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct AttachmentCheck {
    /// The attachments found.
    pub containers: Vec<ContainerInfo>,
    /// What is wrong with them, one line each.
    pub problems: Vec<String>,
}
