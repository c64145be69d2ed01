//! Has the cluster's hosts follow Swarm's nodes, and keeps the secret for new nodes up to date.
//!
//! A manager of Swarm asks for its own promotion, with a proof that only Swarm's managers can read. So no name
//! or address that a worker claims makes it a manager. Each host that has both roles does the rest.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use anyhow::{Context as _, Result, ensure};
use data_encoding::{BASE64, HEXLOWER};
use overlay_agent::peer;
use overlay_cluster::Cluster;
use overlay_core::model::{Host, HostId};
use serde_json::json;
use sha2::{Digest as _, Sha256};
use subtle::ConstantTimeEq as _;

use super::nodes::host_of;
use crate::client::{Client, Node, text};
use crate::installation::{Invitation, NAME, Settings, secret_references};

/// Access to both Swarm and the cluster, on a manager of Swarm.
pub struct Membership<'a> {
    pub client: &'a Client,
    pub cluster: &'a Cluster,
}

/// Handles a host's request to become a manager.
///
/// # Errors
/// Fails if the proof is wrong, or if the managers refuse.
pub async fn promote(cluster: &Cluster, host: HostId, proof: &str) -> Result<()> {
    let is_right = current_proof(cluster)
        .await?
        .as_bytes()
        .ct_eq(proof.as_bytes());
    ensure!(
        bool::from(is_right),
        "the promotion credential in Swarm's config '{NAME}' is outdated: run 'overlay-dp host \
         promote' for this host on a manager"
    );
    Ok(cluster
        .on_behalf_of("docker", None)
        .set_role(host, true, false)
        .await?)
}

impl Membership<'_> {
    /// Takes the steps that the settings and these nodes call for.
    pub async fn follow(&self, nodes: &[Node]) -> Result<()> {
        let (client, cluster) = (self.client, self.cluster);
        let settings = Settings::read(client).await?;
        if settings == Settings::default() {
            return Ok(());
        }
        // This also rules out an empty list, and a node that has been demoted since.
        let own = client.swarm().await?.node_id;
        if !nodes.iter().any(|node| node.id == own && node.is_manager) {
            return Ok(());
        }
        cluster.refresh().await?;
        if !cluster.me().manager {
            let Some(proof) = settings.proof.filter(|_| settings.follow) else {
                return Ok(());
            };
            let manager = cluster
                .estimated_quorum()
                .answering
                .into_iter()
                .next()
                .context("none of the cluster's managers answers")?;
            return peer::request(
                cluster,
                manager,
                &json!({"swarm-promotion": proof}),
                peer::TIMEOUT,
            )
            .await;
        }
        let hosts = cluster.state(|state| Vec::from_iter(state.hosts().cloned()));
        ensure!(
            settings.nodes.is_empty()
                || hosts
                    .iter()
                    .any(|host| settings.nodes.contains_key(&host.id.to_string())),
            "another overlay-dp cluster follows this swarm: if that cluster no longer exists, run \
             'docker config rm {NAME}' and 'overlay-dp swarm follow on'"
        );
        // A host that has left by itself knows the workers' token too.
        let left = settings
            .nodes
            .keys()
            .any(|id| hosts.iter().all(|host| host.id.to_string() != *id));
        if settings.follow && left {
            cluster.token_rotate(false).await?;
        }
        let known = nodes_of_hosts(&settings.nodes, &hosts, nodes);
        let mut result = Ok(());
        for host in hosts
            .iter()
            .filter(|host| settings.follow && host.id != cluster.me().id)
        {
            if let Some(id) = known.get(&host.id.to_string()) {
                let followed = self.follow_node(host, id, nodes).await;
                result = result.and(followed.with_context(|| format!("host '{}'", host.name)));
            }
        }
        let proof = current_proof(cluster).await?;
        let secret = match settings.installed {
            Some(_) => Some(
                self.store_invitation(&hosts, nodes, settings.secret.as_deref())
                    .await?,
            ),
            None => None,
        };
        Settings::change(client, |settings| {
            settings.nodes = nodes_of_hosts(&settings.nodes, &hosts, nodes);
            (settings.proof, settings.secret) =
                (settings.follow.then(|| proof.clone()), secret.clone());
        })
        .await?;
        result
    }

    /// Demotes or removes a host if Swarm has done so to its node, and replaces the join tokens that the
    /// host knows.
    async fn follow_node(&self, host: &Host, id: &str, nodes: &[Node]) -> Result<()> {
        if nodes
            .iter()
            .any(|node| node.id == id && (node.is_manager || !host.manager))
        {
            return Ok(());
        }
        // The list may be older than a promotion, and only Docker's explicit answer removes a host.
        let (node, cluster) = (self.client.object("nodes", id).await?, self.cluster);
        if host.manager && node.iter().all(|node| node["Spec"]["Role"] == "worker") {
            cluster.set_role(host.id, false, false).await?;
            cluster.token_rotate(true).await?;
            tracing::info!(host = %host.name, "demoted a host, because its Swarm node was demoted");
        }
        if node.is_none() {
            cluster.token_rotate(true).await?;
            cluster.token_rotate(false).await?;
            cluster.host_remove(host.id, false).await?;
            tracing::info!(host = %host.name, "removed a host and replaced the join tokens, because the host's Swarm node was removed");
        }
        Ok(())
    }

    /// Gives the job for new nodes a secret with the current token and managers. Returns its name.
    async fn store_invitation(
        &self,
        hosts: &[Host],
        nodes: &[Node],
        previous: Option<&str>,
    ) -> Result<String> {
        let (client, managers) = (
            self.client,
            hosts
                .iter()
                .filter(|host| host.manager && !host.is_behind_nat()),
        );
        let data = serde_json::to_string(&Invitation {
            token: self.cluster.token(false).await?.to_string(),
            managers: managers
                .map(|host| SocketAddr::new(host.vtep, host.control_port).to_string())
                .collect(),
        })?;
        let name = format!("{NAME}-{}", &digest(&data)[..12]);
        let secrets = client.list("secrets", json!({"label": [NAME]})).await?;
        if secrets.iter().all(|secret| secret["Spec"]["Name"] != name) {
            let spec =
                json!({"Name": name, "Labels": {NAME: ""}, "Data": BASE64.encode(data.as_bytes())});
            client.post("/secrets/create", &spec).await?;
        }
        if let Some(mut job) = client
            .object("services", NAME)
            .await?
            .filter(|job| job["Spec"]["Labels"][NAME].is_string())
        {
            // Swarm only runs a global job on the nodes that it had at the job's last update.
            let ids: BTreeSet<&str> = nodes.iter().map(|node| node.id.as_str()).collect();
            let generation = u32::from_str_radix(&digest(&String::from_iter(ids))[..8], 16)?;
            let task = &mut job["Spec"]["TaskTemplate"];
            if task["ContainerSpec"]["Secrets"][0]["SecretName"] != name
                || task["ForceUpdate"] != generation
            {
                task["ContainerSpec"]["Secrets"] = secret_references(client, &name).await?;
                task["ForceUpdate"] = generation.into();
                client.update("services", &job).await?;
            }
        }
        for old in secrets
            .iter()
            .map(|secret| text(&secret["Spec"]["Name"]))
            .filter(|old| *old != name && Some(*old) != previous)
        {
            // Docker refuses to remove a secret that a job uses. The next round tries again.
            let _ = client.remove("secrets", old).await;
        }
        Ok(name)
    }
}

/// The new [`Settings::nodes`].
fn nodes_of_hosts(
    known: &BTreeMap<String, String>,
    hosts: &[Host],
    nodes: &[Node],
) -> BTreeMap<String, String> {
    let mut all: BTreeMap<String, String> = hosts
        .iter()
        .filter_map(|host| known.get_key_value(&host.id.to_string()))
        .map(|(host, node)| (host.clone(), node.clone()))
        .collect();
    for node in nodes {
        // A host outside the swarm may have the name of a node without an agent.
        let Some(host) = host_of(node, hosts)
            .filter(|host| node.has_driver || node.is_ready && Some(host.vtep) == node.address)
        else {
            continue;
        };
        let current = all
            .entry(host.id.to_string())
            .or_insert_with(|| node.id.clone());
        // A machine that has left the swarm and joined it again is a new node.
        if node.is_ready
            && !nodes
                .iter()
                .any(|other| other.id == *current && other.is_ready)
        {
            current.clone_from(&node.id);
        }
    }
    all
}

/// It is derived from the managers' token, but admits no new host.
async fn current_proof(cluster: &Cluster) -> Result<String> {
    Ok(digest(&format!(
        "swarm promotion {}",
        cluster.token(true).await?
    )))
}

fn digest(text: &str) -> String {
    HEXLOWER.encode(&Sha256::digest(text))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_host_keeps_its_node_until_the_machine_has_joined_again() {
        let hosts = [Host {
            id: HostId(1),
            name: "one".to_owned(),
            vtep: [192, 0, 2, 1].into(),
            data_port: 4790,
            esp_port: 4500,
            control_port: 2377,
            gossip_port: 7947,
            manager: false,
        }];
        let node = |id: &str, last, is_ready, has_driver| Node {
            id: id.to_owned(),
            name: "one".to_owned(),
            address: Some([192, 0, 2, last].into()),
            is_ready,
            has_driver,
            ..Node::default()
        };
        for (known, nodes, expected) in [
            (None, vec![node("namesake", 2, true, false)], None),
            (
                None,
                vec![node("former-owner-of-the-address", 1, false, false)],
                None,
            ),
            (None, vec![node("a", 2, true, true)], Some("a")),
            (Some("a"), vec![], Some("a")),
            (
                Some("a"),
                vec![node("a", 1, true, true), node("namesake", 2, true, true)],
                Some("a"),
            ),
            (
                Some("a"),
                vec![node("b", 1, true, false), node("a", 1, false, true)],
                Some("b"),
            ),
        ] {
            let known = known
                .iter()
                .map(|id| (HostId(1).to_string(), (*id).to_owned()))
                .collect();
            assert_eq!(
                nodes_of_hosts(&known, &hosts, &nodes)
                    .into_values()
                    .next()
                    .as_deref(),
                expected,
                "{nodes:?}"
            );
        }
    }
}
