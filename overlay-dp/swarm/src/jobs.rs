//! Runs a [`Step`] on nodes, as a global job of Swarm.

use anyhow::{Context as _, Result, ensure};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::node::Step;
use super::{START_TIMEOUT, last_line, names, none_left, refuse, wait, wait_for_agent};
use overlay_docker::client::{Client, Node, text};
use overlay_docker::installation::{NAME, Release, secret_references};

/// The name of a job that is removed when it has run.
pub const STEP: &str = "overlay-dp-step";
/// The pause before a new node tries its installation again, in nanoseconds.
const RETRY_DELAY: u64 = 15_000_000_000;

/// Runs steps from one image.
pub struct Jobs<'a> {
    pub client: &'a Client,
    pub release: &'a Release,
}

impl Jobs<'_> {
    /// Runs a step on these nodes at the same time, and returns their results in the same order.
    pub async fn run<T: DeserializeOwned>(&self, step: &Step, nodes: &[&Node]) -> Result<Vec<T>> {
        if nodes.is_empty() {
            return Ok(Vec::new());
        }
        // Swarm's placement constraints can't be combined with "or".
        let others = self
            .client
            .nodes()
            .await?
            .into_iter()
            .filter(|other| nodes.iter().all(|node| node.id != other.id));
        let constraints = match nodes {
            [node] => vec![format!("node.id=={}", node.id)],
            _ => others
                .map(|other| format!("node.id!={}", other.id))
                .collect(),
        };
        let job = self
            .create(STEP, step, constraints, json!({"Condition": "none"}))
            .await?;
        let results = match self.ended(&job, nodes).await {
            // A task's output is lost when its container is removed.
            Ok(_) if matches!(step, Step::Sweep) => Ok(Vec::new()),
            Ok(tasks) => self.results(nodes, tasks).await,
            Err(error) => Err(error),
        };
        self.client.remove("services", text(&job["ID"])).await?;
        results
    }

    /// Leaves a job that installs the agent on nodes that join later.
    pub async fn leave_for_new_nodes(&self) -> Result<()> {
        let restart = json!({"Condition": "on-failure", "Delay": RETRY_DELAY});
        self.create(NAME, &Step::Join, Vec::new(), restart)
            .await
            .map(drop)
    }

    async fn create(
        &self,
        name: &str,
        step: &Step,
        mut constraints: Vec<String>,
        restart: Value,
    ) -> Result<Value> {
        let client = self.client;
        let earlier = client.object("services", name).await?;
        ensure!(
            earlier.is_none_or(|job| job["Spec"]["Labels"][NAME].is_string()),
            "Swarm has another service called '{name}': remove it first"
        );
        client.remove("services", name).await?;
        let secrets = match step {
            Step::Join => {
                secret_references(
                    client,
                    &wait_for_agent(client, |settings| settings.secret).await?,
                )
                .await?
            }
            _ => Value::Null,
        };
        constraints.push("node.platform.os==linux".to_owned());
        let spec = json!({
            "Name": name,
            "Labels": {NAME: ""},
            "Mode": {"GlobalJob": {}},
            "TaskTemplate": {
                "ContainerSpec": {
                    "Image": self.release.image,
                    "Args": ["swarm", "step", serde_json::to_string(&(step, self.release))?],
                    "Init": true,
                    "Mounts": (["/run", "/var/lib"].map(|path| json!({"Type": "bind", "Source": path, "Target": path}))),
                    "Secrets": secrets,
                },
                "Networks": [{"Target": "host"}],
                "LogDriver": {"Name": "json-file"},
                "Placement": {"Constraints": constraints},
                "RestartPolicy": restart,
            },
        });
        client
            .post("/services/create", &spec)
            .await
            .context("Swarm refuses the job, which needs Docker 20.10 or later")
    }

    /// Waits for the end of the job's task on each node.
    async fn ended(&self, job: &Value, nodes: &[&Node]) -> Result<Vec<Value>> {
        wait(START_TIMEOUT, async || {
            let mut tasks = self
                .client
                .list("tasks", json!({"service": [job["ID"]]}))
                .await?;
            tasks.retain(|task| {
                ["complete", "failed", "rejected", "shutdown"]
                    .contains(&text(&task["Status"]["State"]))
            });
            let of = |node: &&Node| tasks.iter().find(|task| task["NodeID"] == node.id).cloned();
            let left = names(nodes.iter().copied().filter(|node| of(node).is_none()));
            Ok(
                none_left("the job on", &left)
                    .map(|()| Vec::from_iter(nodes.iter().filter_map(of))),
            )
        })
        .await
    }

    async fn results<T: DeserializeOwned>(
        &self,
        nodes: &[&Node],
        tasks: Vec<Value>,
    ) -> Result<Vec<T>> {
        let (mut results, mut failures) = (Vec::new(), Vec::new());
        for (node, task) in nodes.iter().zip(tasks) {
            match self.result(&task).await {
                Ok(result) => results.push(result),
                Err(error) => failures.push(format!("{}: {error:#}", node.name)),
            }
        }
        refuse(&failures).map(|()| results)
    }

    async fn result<T: DeserializeOwned>(&self, task: &Value) -> Result<T> {
        let (image, error) = (&self.release.image, text(&task["Status"]["Err"]));
        let remedy = format!(
            "check that {image} is overlay-dp 0.5.0 or later, and that the node can pull it"
        );
        ensure!(
            error.is_empty() || error.contains("non-zero exit"),
            "{error}: {remedy}"
        );
        let [output, log] = self.client.output("tasks", text(&task["ID"])).await?;
        ensure!(
            task["Status"]["ContainerStatus"]["ExitCode"] != 1,
            "{}",
            last_line(&log)
        );
        serde_json::from_str(&output)
            .ok()
            .with_context(|| format!("{}: {remedy}", last_line(&log)))
    }
}
