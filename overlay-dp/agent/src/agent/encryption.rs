//! Encrypted networks on this host: the keys negotiated with other hosts, and the crypt workers.
//! These run from the first container on such a network on.

use std::sync::Arc;

use anyhow::Result;
use overlay_cluster::Cluster;
use overlay_core::tables::Tables;
use overlay_esp::frame::Ports;
use overlay_host::{Netlink, PuntPair};
use parking_lot::RwLock;

use super::crypt::{CryptState, CryptThreads};
use super::keys::KeyBook;
use super::{Options, datapath};
use crate::api::keys::agree;
use crate::bpf::Spis;

/// Everything that encrypted networks need on this host.
pub struct Encryption {
    /// The crypt link, a veth pair between the BPF programs and the workers.
    pub link: PuntPair,
    pub workers: CryptThreads,
    pub shared: Arc<CryptState>,
    pub keys: Arc<KeyBook>,
    /// Why the workers couldn't be started, if so. Encrypted networks carry no traffic then.
    problem: Option<String>,
    /// The version of the tables at the last check of whether keys are needed.
    tables_seen: Option<u64>,
}

impl Encryption {
    /// Starts without keys and workers.
    ///
    /// # Errors
    /// Returns an error if the BPF map of SPIs can't be used.
    pub fn new(link: PuntPair, options: &Options, cluster: &Cluster) -> Result<Encryption> {
        let ports = Ports {
            data: options.data_port,
            esp: options.esp_port,
        };
        let shared = CryptState::new(ports, Spis::open(&options.instance.pin_dir())?);
        let keys = KeyBook::new(Arc::clone(&shared), options.key_lifetime);
        keys.set_idle(&cluster.members());
        tokio::spawn(agree(cluster.clone(), Arc::clone(&keys)));
        Ok(Encryption {
            link,
            workers: CryptThreads::none(Arc::clone(&shared)),
            shared,
            keys,
            problem: None,
            tables_seen: None,
        })
    }

    /// Takes over from an agent that had containers on encrypted networks. Its programs still run,
    /// and there need not be others yet.
    ///
    /// # Errors
    /// Returns an error if the crypt link or the BPF map of SPIs can't be used.
    pub async fn resume(
        host: &Netlink,
        options: &Options,
        cluster: &Cluster,
    ) -> Result<Encryption> {
        let link = datapath::crypt_link(host, &options.instance.owner()).await?;
        let mut encryption = Encryption::new(link, options, cluster)?;
        for member in cluster.members().into_iter().filter(|m| !m.me) {
            encryption.keys.set_peer(member.host.id, member.host.vtep);
        }
        encryption.set_needed(true);
        Ok(encryption)
    }

    /// Negotiates keys for as long as this host has a container on an encrypted network, and starts
    /// the workers for the first one. If that fails, the next call tries again.
    pub fn fit(&mut self, tables: &RwLock<Tables>) {
        let (version, needed) = {
            let tables = tables.read();
            if self.tables_seen == Some(tables.version()) && self.problem.is_none() {
                return;
            }
            (tables.version(), tables.needs_keys())
        };
        self.tables_seen = Some(version);
        self.set_needed(needed);
    }

    fn set_needed(&mut self, needed: bool) {
        // Other hosts are asked while the workers start.
        self.keys.set_active(needed);
        if !needed {
            return;
        }
        let (far, queues) = (self.link.far_ifindex, self.link.queues);
        let problem = self.workers.start(far, queues).err();
        let problem = problem.map(|error| format!("{error:#}"));
        if let Some(problem) = &problem
            && self.problem.as_ref() != Some(problem)
        {
            tracing::error!("encrypted networks don't work: {problem}");
        }
        self.problem = problem;
    }
}
