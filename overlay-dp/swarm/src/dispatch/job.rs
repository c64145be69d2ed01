//! Takes a step on active nodes, as a global job of Swarm.

use anyhow::{Result, bail};
use futures_util::future::join_all;
use overlay_docker::client::{Client, Node, text};
use overlay_docker::installation::{NAME, service};
use serde_json::{Value, json};

use crate::step::{Agent, Call, Report, Request, STEP, Step};
use crate::{START_TIMEOUT, names, none_left, task, wait};

/// Runs the job, and returns the nodes' results in their order.
pub async fn run(
    client: &Client,
    request: &Request,
    nodes: &[&Node],
) -> Result<Vec<Result<Report>>> {
    let constraints = match nodes {
        [] => return Ok(Vec::new()),
        [node] => vec![format!("node.id=={}", node.id)],
        // Swarm's placement constraints can't be combined with "or".
        _ => {
            let others = client
                .nodes()
                .await?
                .into_iter()
                .filter(|other| nodes.iter().all(|node| node.id != other.id));
            others
                .map(|other| format!("node.id!={}", other.id))
                .collect()
        }
    };
    let mut spec = task::service_spec(
        STEP,
        request.image(),
        &Call::Job(request.clone()),
        constraints,
    );
    spec["Mode"] = json!({"GlobalJob": {}});
    spec["TaskTemplate"]["RestartPolicy"] = json!({"Condition": "none"});
    let job = task::replace_service(client, &spec).await?;
    let results = match ended_tasks(client, &job, nodes).await {
        // These tasks remove their own containers.
        Ok(_) if matches!(request.step, Step::Sweep) => Ok(Vec::new()),
        Ok(tasks) => Ok(join_all(
            nodes
                .iter()
                .zip(&tasks)
                .map(|(node, task)| result(client, node, task)),
        )
        .await),
        Err(error) => Err(error),
    };
    client.remove("services", &job).await?;
    results
}

/// Runs as the job's task. Returns its exit status.
pub async fn serve(client: &Client, request: &Request) -> Result<u8> {
    if matches!(request.step, Step::Sweep) {
        return sweep(client).await.map(|()| 0);
    }
    let own = task::own_container(client).await?;
    let report = request.run(client, text(&own["Image"])).await?;
    println!("{}", json!(report.details));
    Ok(report.agent as u8)
}

/// See [`Step::Sweep`]. In a job's task, the last container is the caller's own.
pub async fn sweep(client: &Client) -> Result<()> {
    let of_service = |name| format!("com.docker.swarm.service.name={name}");
    for (label, status) in [
        (STEP.to_owned(), "created"),
        (of_service(NAME), "exited"),
        (of_service(STEP), "exited"),
        (of_service(STEP), "running"),
    ] {
        for container in client
            .list(
                "containers/json",
                json!({"label": [label], "status": [status]}),
            )
            .await?
        {
            // Later releases of Docker are removing it already.
            let _ = client.remove("containers", text(&container["Id"])).await;
        }
    }
    Ok(())
}

/// Waits for the end of the job's task on each node.
async fn ended_tasks(client: &Client, job: &str, nodes: &[&Node]) -> Result<Vec<Value>> {
    wait(START_TIMEOUT, async || {
        if client.object("services", job).await?.is_none() {
            bail!(
                "our job was removed: check that no other 'swarm install' runs, and run the \
                 command again"
            );
        }
        let mut tasks = client.list("tasks", json!({"service": [job]})).await?;
        tasks.retain(|task| {
            ["complete", "failed", "rejected", "shutdown"].contains(&text(&task["Status"]["State"]))
        });
        let task_of = |node: &&Node| tasks.iter().find(|task| task["NodeID"] == node.id).cloned();
        let (left, now) = (
            nodes.iter().copied().filter(|node| task_of(node).is_none()),
            client.nodes().await?,
        );
        if let Some(lost) = left.clone().find(|node| {
            !now.iter()
                .any(|other| other.id == node.id && other.takes_our_tasks())
        }) {
            bail!(
                "{} has gone down or was drained: run the command again",
                lost.name
            );
        }
        Ok(none_left("the job on", &names(left))
            .map(|()| Vec::from_iter(nodes.iter().filter_map(task_of))))
    })
    .await
}

async fn result(client: &Client, node: &Node, task: &Value) -> Result<Report> {
    let status = &task["Status"];
    // A task that has never run has the exit status 0 too.
    let exit = status["ContainerStatus"]["ExitCode"]
        .as_u64()
        .filter(|exit| *exit != 0 || status["State"] == "complete");
    let Some(agent) = exit.and_then(Agent::from_exit_status) else {
        bail!(failure(client, node, task).await);
    };
    let log = client.task_log(text(&task["ID"])).await;
    Ok(Report {
        agent,
        details: serde_json::from_str(&log.stdout).unwrap_or_default(),
    })
}

/// Why a task has failed.
pub async fn failure(client: &Client, node: &Node, task: &Value) -> String {
    let log = client.task_log(text(&task["ID"])).await;
    service::explain(node, task, log.error()).unwrap_or_else(|| {
        "our task has failed, and Swarm can't fetch its log: restart Docker on that node, and run \
         the command again to see the cause"
            .to_owned()
    })
}
