//! The tasks that the commands have Swarm run: those of jobs, and of the global service.

use anyhow::{Context as _, Result, ensure};
use overlay_docker::installation::NAME;
use overlay_docker_api::{Client, Container, Kind, Node, ServiceSpec, UNMANAGED};

use crate::host_access::run_directory;
use crate::step::Call;

/// Tells a task its id.
const ID_VARIABLE: &str = "OVERLAY_DP_SWARM_TASK";

/// A service without a mode, whose tasks reach Docker's and the agent's sockets on the nodes that match `constraints`.
pub fn service_spec(
    name: &str,
    image: &str,
    call: &Call,
    mut constraints: Vec<String>,
) -> ServiceSpec {
    let (key, value) = UNMANAGED;
    constraints.extend([
        "node.platform.os==linux".to_owned(),
        format!("node.labels.{key}!={value}"),
    ]);
    let mut spec = ServiceSpec {
        name: name.to_owned(),
        labels: [(NAME.to_owned(), String::new())].into(),
        ..ServiceSpec::default()
    };
    let template = &mut spec.task_template;
    template.networks = vec!["host".into()];
    template.log_driver = Some("json-file".into());
    template.placement.get_or_insert_default().constraints = constraints;
    let container = &mut template.container_spec;
    container.image = image.to_owned();
    container.args = call.arguments().into();
    container.env = vec![ID_VARIABLE.to_owned() + "={{.Task.ID}}"];
    container.mounts = vec![run_directory("/run")];
    // SELinux keeps a labelled container from Docker's socket.
    let privileges = container.privileges.get_or_insert_default();
    privileges.selinux_context.get_or_insert_default().disable = true;
    spec
}

/// The placement constraints that only these nodes meet.
pub async fn constraints_for(client: &Client, nodes: &[&Node]) -> Result<Vec<String>> {
    if let [node] = nodes {
        return Ok(vec![format!("node.id=={}", node.id)]);
    }
    // Swarm's placement constraints can't be combined with "or".
    let others = client
        .nodes()
        .await?
        .into_iter()
        .filter(|other| nodes.iter().all(|node| node.id != other.id));
    Ok(others
        .map(|other| format!("node.id!={}", other.id))
        .collect())
}

/// Fails if a service that isn't ours has this name.
pub async fn check_name(client: &Client, name: &str) -> Result<()> {
    let existing = client.service(name).await?;
    ensure!(
        existing.is_none_or(|service| service.spec.labels.contains_key(NAME)),
        "Swarm has another service called '{name}': remove it first"
    );
    Ok(())
}

/// Removes one of our services, if it exists.
pub async fn remove_service(client: &Client, name: &str) -> Result<()> {
    check_name(client, name).await?;
    client.remove(Kind::Service, name).await
}

/// Creates a service in place of an earlier one with its name, and returns its id.
pub async fn replace_service(client: &Client, spec: &ServiceSpec) -> Result<String> {
    remove_service(client, &spec.name).await?;
    let mut created = client.create_service(spec).await;
    // A request that has failed in an election may have taken effect, and then stands in the way of its repetition.
    if created.is_err() && client.service(&spec.name).await?.is_some() {
        remove_service(client, &spec.name).await?;
        created = client.create_service(spec).await;
    }
    created.context("Swarm refuses our service, which needs Docker 20.10 or later")
}

/// The container of the task that this process runs in.
pub async fn own_container(client: &Client) -> Result<Container> {
    let id = std::env::var(ID_VARIABLE).context(ID_VARIABLE)?;
    let label = format!("com.docker.swarm.task.id={id}");
    let filters = [
        ("label", &*label),
        ("status", "created"),
        ("status", "running"),
    ];
    let missing = "Docker does not list this task's container";
    let listed = client.containers(&filters).await?.pop().context(missing)?;
    client.container(&listed.id).await?.context(missing)
}
