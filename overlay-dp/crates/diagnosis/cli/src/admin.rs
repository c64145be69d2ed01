//! `host`, `token` and `cluster`.

use std::path::PathBuf;

use anyhow::Result;
use clap::{Args, Subcommand};
use hyper::Method;
use overlay_api::Instance;
use overlay_api::admin::{
    ClusterInfo, HostDetail, HostInfo, HostRemove, RecoverRequest, Recovery, Role,
};
use overlay_api::client::{call, get, post};
use overlay_api::tokens::RotatedCa;

use super::batch::Batch;
use super::encryption::{self, EncryptionCommand};
use super::listing::Listing;
use super::nat_traversal::{self, NatTraversalCommand};
use super::{backup, lines, path_part, print, render};

/// `host`
#[derive(Debug, Subcommand)]
pub enum HostCommand {
    /// List hosts
    #[command(after_help = "Examples:
  overlay-dp host ls
  overlay-dp host ls --json | jq -r '.[] | select(.manager) | .name'")]
    Ls(Listing),
    /// Show details of hosts
    #[command(after_help = "Examples:
  overlay-dp host inspect host2
  overlay-dp host inspect host2 host3 --json")]
    Inspect {
        /// Names or ids
        #[arg(required = true, value_name = "HOST")]
        hosts: Vec<String>,
    },
    /// Remove hosts, cutting them off from the cluster and from other hosts' containers
    #[command(
        after_help = "To remove a host that is up, run 'overlay-dp detach' there. This command is for hosts that are \
    lost or no longer trusted: the others refuse the host's connections, and its addresses are released; if its agent is \
    still running, it detaches its containers and exits. Run this on a manager.

Examples:
  overlay-dp host rm host3
  overlay-dp host rm --force host3      # even if it is up"
    )]
    Rm {
        /// Names or ids
        #[arg(required = true, value_name = "HOST")]
        hosts: Vec<String>,
        /// Remove hosts even if they are up, or if the managers that answer are then no majority
        #[arg(long)]
        force: bool,
    },
    /// Promote hosts to managers: three tolerate the loss of one, five the loss of two
    #[command(
        after_help = "Run this on a manager. It returns once the host is a manager.

Example:
  overlay-dp host promote host2 host3"
    )]
    Promote(RoleArgs),
    /// Demote managers to workers
    #[command(
        after_help = "Run this on a manager. The last manager can't be demoted: promote another host first.

Example:
  overlay-dp host demote host3"
    )]
    Demote(RoleArgs),
}

/// `host promote` and `host demote`
#[derive(Debug, Args)]
pub struct RoleArgs {
    /// Names or ids
    #[arg(required = true, value_name = "HOST")]
    hosts: Vec<String>,
    /// Do it even if the managers that answer are then no majority
    #[arg(long)]
    force: bool,
}

/// `cluster`
#[derive(Debug, Subcommand)]
pub enum ClusterCommand {
    /// Show the managers, their leader, and whether they have a quorum
    #[command(after_help = "Examples:
  overlay-dp cluster status
  overlay-dp cluster status --json | jq .quorum")]
    Status,
    /// Encrypt all traffic between hosts
    #[command(subcommand)]
    Encryption(EncryptionCommand),
    /// Let hosts behind NAT be members
    #[command(subcommand)]
    NatTraversal(NatTraversalCommand),
    /// Replace the cluster's CA and all certificates, while traffic goes on
    #[command(
        after_help = "Run this on a manager, after removing one that is no longer trusted. All hosts must be up. It \
    ends all join tokens, and makes earlier backups stale.

Example:
  overlay-dp cluster rotate-ca && overlay-dp cluster backup /root/overlay-dp.backup"
    )]
    RotateCa,
    /// Back up the cluster to a file: networks, hosts, addresses, tokens, and the CA with its key
    #[command(
        after_help = "Anyone who has this file can act as a manager: protect it like a private key. Managers \
    also keep a few backups by themselves: see 'cluster status'.

Examples:
  overlay-dp cluster backup /root/overlay-dp.backup
  overlay-dp cluster backup - | gpg --encrypt -r ops > overlay-dp.backup.gpg"
    )]
    Backup {
        /// A new or empty file, an earlier backup, a pipe, or - for standard output
        file: PathBuf,
    },
    /// Restore a backup: the next 'attach' on this host starts the cluster from it, as its only
    /// manager
    #[command(
        after_help = "Use this when all managers are lost. The agent must not be running on this host. When it \
    starts, it merges the backup with what the other hosts know, and 'cluster status' lists the result. They become \
    its workers by themselves. Promote other managers afterwards.

Example:
  overlay-dp detach --force && overlay-dp cluster restore /root/overlay-dp.backup && overlay-dp attach"
    )]
    Restore {
        /// Backup file, or - for standard input
        file: PathBuf,
        /// Restore it even if its hosts have got a new CA since, and won't accept this one
        #[arg(long)]
        force: bool,
    },
    /// Make the cluster whole after managers were lost or put back to a snapshot
    #[command(
        after_help = "Run this on a manager, with its agent running. It takes in what the hosts that answer know, \
    and demotes the managers that don't answer. Containers keep running. If no manager and no backup is left, run it \
    on a worker: the cluster then gets a new CA, and the other hosts have to join it.

Examples:
  overlay-dp cluster recover            # prints what it would do
  overlay-dp cluster recover --force"
    )]
    Recover {
        /// Carry it out
        #[arg(long)]
        force: bool,
        /// Take in this host's state even though no manager has signed it, as after an upgrade from 0.2.0
        #[arg(long, value_name = "HOST")]
        trust: Vec<String>,
    },
}

pub(super) async fn host(instance: &Instance, json: bool, command: HostCommand) -> Result<()> {
    let path = |host: &str| format!("/v1/hosts/{}", path_part(host));
    match command {
        HostCommand::Ls(listing) => {
            let hosts: Vec<HostInfo> = get(instance, "/v1/hosts").await?;
            listing.print(json, &hosts, |it| it.name.clone(), render::admin::hosts)
        }
        HostCommand::Inspect { hosts } => {
            let ask = async |host: &String| get(instance, &path(host)).await;
            let found: Batch<HostDetail> = Batch::of(&hosts, ask).await;
            found.print(json, render::admin::host_details)
        }
        HostCommand::Rm { hosts, force } => {
            let body = Some(&HostRemove { force });
            let ask = async |host: &String| call(instance, Method::DELETE, &path(host), body).await;
            let gone: Batch<HostInfo> = Batch::of(&hosts, ask).await;
            gone.print(json, |gone| lines(gone, |host| host.name.clone()))
        }
        HostCommand::Promote(args) => roles(instance, json, args, true).await,
        HostCommand::Demote(args) => roles(instance, json, args, false).await,
    }
}

async fn roles(instance: &Instance, json: bool, args: RoleArgs, manager: bool) -> Result<()> {
    let RoleArgs { hosts, force } = args;
    let role = Role { manager, force };
    let ask = async |host: &String| {
        let path = format!("/v1/hosts/{}/role", path_part(host));
        post(instance, &path, &role).await
    };
    let changed: Batch<HostInfo> = Batch::of(&hosts, ask).await;
    let role = if manager { "manager" } else { "worker" };
    changed.print(json, |changed| {
        lines(changed, |host| format!("{} is a {role}", host.name))
    })
}

pub(super) async fn cluster(
    instance: &Instance,
    json: bool,
    command: ClusterCommand,
) -> Result<()> {
    let none = None::<&()>;
    match command {
        ClusterCommand::Status => {
            let info: ClusterInfo = get(instance, "/v1/cluster").await?;
            print(json, &info, || render::admin::cluster(&info))
        }
        ClusterCommand::Backup { file } => backup::backup(instance, json, &file).await,
        ClusterCommand::NatTraversal(command) => nat_traversal::run(instance, json, command).await,
        ClusterCommand::Encryption(command) => encryption::run(instance, json, command).await,
        ClusterCommand::RotateCa => {
            let done: RotatedCa =
                call(instance, Method::POST, "/v1/cluster/rotate-ca", none).await?;
            print(json, &done, || {
                format!(
                    "The new CA {} is in use on all hosts ({}).\nEarlier tokens no longer work, and earlier backups are \
                     stale: run 'overlay-dp cluster backup' now.",
                    done.fingerprint, done.hosts
                )
            })
        }
        ClusterCommand::Restore { file, force } => {
            backup::restore(instance, json, &file, force).await
        }
        ClusterCommand::Recover { force, trust } => {
            let ask = RecoverRequest { force, trust };
            let done: Recovery = post(instance, "/v1/cluster/recover", &ask).await?;
            print(json, &done, || render::recovery::result(&done))
        }
    }
}
