//! `swarm test`: proves an installation with real traffic.
//!
//! Each node gets a server, and two clients for the next node's: one on the temporary networks, and one that uses
//! the published port. Afterwards, while nothing else of the test runs, two nodes measure the speed.
//! [`crate::traffic`] has what these tasks do.

mod port;
mod results;
mod ring;
mod services;

use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use futures_util::future::OptionFuture;
use ipnetwork::IpNetwork;
use overlay_api::swarm::{AgentState, TestReport};
use overlay_api::{Instance, NetworkInfo};
use overlay_docker::{DOCKERS_DRIVER, ENCRYPTED_OPTION, SWARM_DRIVER};
use overlay_docker_api::{Client, Labels, Network, Node, TaskState};

use crate::dispatch::checks::job_name;
use crate::dispatch::nodes::Nodes;
use crate::migrate::network::spare_subnet;
use crate::traffic::Role;
use crate::traffic::checks::Check;
use crate::traffic::speed::Speeds;
use crate::{connect, names, status, test_objects};
use results::Results;
use services::{Deployer, address};

/// One run of `swarm test`.
pub struct SelfTest {
    /// The names or ids of the nodes. None stands for all.
    pub nodes: Vec<String>,
    /// The image for the tasks, instead of the default.
    pub image: Option<String>,
    /// The port to publish, instead of any free one.
    pub port: Option<u16>,
    /// Whether an encrypted network is tested too.
    pub encrypts: bool,
    /// Marks this run's objects: see [`SelfTest::new_id`].
    pub id: String,
}

/// The temporary networks, and the ways to use them.
struct Setup<'a> {
    access: &'a Nodes<'a>,
    deployer: Deployer<'a>,
    plain: Network,
    encrypted: Option<Network>,
    /// The subnet for a network with Docker's driver.
    spare: IpNetwork,
}

impl SelfTest {
    /// A random id.
    pub fn new_id() -> String {
        format!("{:04x}", rand::random::<u16>())
    }

    /// Removes what earlier runs have left, and runs the test. Call [`SelfTest::clean_up`] however this ends.
    ///
    /// # Errors
    /// Fails if the test can't be set up. Failed checks are in the report.
    pub async fn run(&self, socket: &Path, instance: &Instance) -> Result<TestReport> {
        let (client, mut results) = (&connect(socket).await?, Results::default());
        let job = job_name(client).await?;
        let access = &Nodes::new(client, instance, self.image.clone(), job).await?;
        let image = access
            .image()
            .context("'swarm install' has not run, so add --image with an image of overlay-dp")?;
        access.check_release().await?;
        let chosen = self.choose_nodes(client).await?;
        // The nodes may still have the subnets of an earlier run.
        let used = used_subnets(access).await?;
        test_objects::remove(client, None).await?;
        let nodes = usable_nodes(access, &chosen, &mut results).await?;
        if nodes.is_empty() {
            ensure!(
                results.failures(Check::Tasks) > 0,
                "none of these nodes takes tasks on our networks: see 'overlay-dp swarm status'"
            );
            return Ok(results.finish());
        }
        let deployer = Deployer {
            client,
            run: &self.id,
            image,
        };
        let port = port::choose(&deployer, self.port).await?;
        let setup = self
            .create_networks(access, deployer, used, nodes.len())
            .await?;
        eprintln!("testing {}", names(nodes.iter().copied()));
        if let Some(pair) = ring::check(&setup, &nodes, port, &mut results).await?
            && let Err(error) = setup.measure(pair, &mut results).await
        {
            results.add_note(format!("the speed was not measured: {error:#}"));
        }
        Ok(results.finish())
    }

    /// Removes the services and networks of the run with this id.
    ///
    /// # Errors
    /// Fails if Swarm doesn't answer. The next run removes them then.
    pub async fn clean_up(socket: &Path, id: &str) -> Result<()> {
        test_objects::remove(&connect(socket).await?, Some(id)).await
    }

    async fn choose_nodes(&self, client: &Client) -> Result<Vec<Node>> {
        let mut all = client.nodes().await?;
        let is = |node: &Node, name: &String| [&node.name, &node.id].contains(&name);
        for name in &self.nodes {
            ensure!(
                all.iter().any(|node| is(node, name)),
                "no node '{name}': see 'docker node ls'"
            );
        }
        let position = |node: &Node| self.nodes.iter().position(|name| is(node, name));
        all.retain(|node| self.nodes.is_empty() || position(node).is_some());
        all.sort_by_key(|node| (position(node), node.name.clone()));
        Ok(all)
    }

    async fn create_networks<'a>(
        &self,
        access: &'a Nodes<'a>,
        deployer: Deployer<'a>,
        mut used: Vec<IpNetwork>,
        nodes: usize,
    ) -> Result<Setup<'a>> {
        let mut subnet = || {
            let subnet = spare_subnet(2 * nodes + 16, &used)
                .context("no subnet is free for the test's networks")?;
            used.push(subnet);
            anyhow::Ok(subnet)
        };
        let (plain, encrypted, spare) = (subnet()?, subnet()?, subnet()?);
        let option = [(ENCRYPTED_OPTION.to_owned(), "true".to_owned())].into();
        let (plain, encrypted) = tokio::join!(
            deployer.network("plain", SWARM_DRIVER, plain, Labels::new()),
            OptionFuture::from(self.encrypts.then(|| deployer.network(
                "encrypted",
                SWARM_DRIVER,
                encrypted,
                option
            ))),
        );
        Ok(Setup {
            access,
            plain: plain?,
            encrypted: encrypted.transpose()?,
            deployer,
            spare,
        })
    }
}

impl Setup<'_> {
    async fn measure(&self, [from, to]: [&Node; 2], results: &mut Results) -> Result<()> {
        let deployer = &self.deployer;
        let dockers = deployer
            .network("docker", DOCKERS_DRIVER, self.spare, Labels::new())
            .await?;
        eprintln!("measuring from {} to {}", from.name, to.name);
        let mut networks = vec![("Docker's overlay", &dockers), ("overlay-dp", &self.plain)];
        let encrypted = self
            .encrypted
            .iter()
            .filter(|_| results.failures(Check::Encryption) == 0);
        networks.extend(encrypted.map(|network| ("overlay-dp, encrypted", network)));
        let ids = Vec::from_iter(networks.iter().map(|(_, network)| &*network.id));
        let spec = deployer.spec("sink", Role::Server, &ids, &[to]).await?;
        let server = deployer
            .start(&spec, &[to], TaskState::Running)
            .await?
            .remove(0)?;
        let targets = networks
            .iter()
            .map(|(name, network)| Ok(((*name).to_owned(), address(&server, network)?)));
        let role = Role::Meter(targets.collect::<Result<_>>()?);
        for speed in deployer
            .run::<Speeds>("meter", role, &ids, &[from])
            .await?
            .remove(0)?
        {
            match speed {
                Ok(speed) => results.report.speeds.push(speed),
                Err(reason) => results.add_note(reason),
            }
        }
        results.report.measured_between = Some([from.name.clone(), to.name.clone()]);
        Ok(())
    }
}

async fn used_subnets(access: &Nodes<'_>) -> Result<Vec<IpNetwork>> {
    let networks = access.client.networks(&[]).await?;
    let mut used = Vec::from_iter(networks.iter().flat_map(Network::subnets));
    for node in access.client.nodes().await? {
        used.extend(node.address.map(IpNetwork::from));
    }
    // An agent that doesn't answer fails the test anyway.
    let ours: Vec<NetworkInfo> = access.get("/v1/networks").await.unwrap_or_default();
    used.extend(ours.iter().map(|network| network.subnet));
    Ok(used)
}

/// The nodes that can start tasks on our networks. The others get a failure or a note.
async fn usable_nodes<'n>(
    access: &Nodes<'_>,
    chosen: &'n [Node],
    results: &mut Results,
) -> Result<Vec<&'n Node>> {
    let mut usable = Vec::new();
    for (node, status) in chosen.iter().zip(status::of_nodes(access, chosen).await?) {
        if status.agent == AgentState::LeftOut || !node.is_active {
            results.add_note(format!(
                "{} was left out, because it takes no tasks on our networks",
                node.name
            ));
        } else if status.agent == AgentState::Running && node.is_ready && node.has_driver {
            usable.push(node);
        } else {
            results.fail(Check::Tasks, &node.name, &status.findings.join("; "));
        }
    }
    Ok(usable)
}
