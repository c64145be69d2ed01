//! Swarm's services.

use std::collections::BTreeMap;

use anyhow::Result;

use crate::client::{Client, Filters, Kind};
use crate::object::{Version, objects};
use crate::service_spec::{PublishedPort, ServiceSpec};

objects! {
    /// A service, as in `docker service inspect`.
    pub struct SwarmService {
        /// Its id.
        #[serde(rename = "ID")]
        pub id: String,
        /// Its last change.
        pub version: Version,
        /// When that was, in RFC 3339.
        pub updated_at: String,
        /// What the user has asked for.
        pub spec: ServiceSpec,
        /// What a rollback returns to. Empty before the first update, and after an automatic rollback.
        pub previous_spec: ServiceSpec,
        /// What Swarm has allocated for it.
        pub endpoint: Allocated,
        /// Empty until Swarm begins to replace tasks.
        pub update_status: UpdateStatus,
        /// Only [`Client::task_counts`] asks for it.
        pub service_status: TaskCounts,
    }

    /// The replicas in `docker service ls`.
    pub struct TaskCounts {
        /// The tasks that run.
        pub running_tasks: usize,
        /// The tasks that Swarm wants.
        pub desired_tasks: usize,
    }

    /// The progress of an update.
    pub struct UpdateStatus {
        /// `updating`, `paused` or `completed`, or for a rollback `rollback_started` and so on.
        pub state: String,
    }

    /// What Swarm has allocated for a service.
    pub struct Allocated {
        /// The published ports.
        pub ports: Vec<PublishedPort>,
        /// The VIPs.
        #[serde(rename = "VirtualIPs")]
        pub vips: Vec<VirtualIp>,
    }

    /// A service's VIP in one network.
    pub struct VirtualIp {
        /// The network's id.
        #[serde(rename = "NetworkID")]
        pub network_id: String,
        /// The address, in CIDR notation.
        pub addr: String,
    }
}

impl UpdateStatus {
    /// Whether Swarm is replacing tasks, or still watches the new ones.
    pub fn is_running(&self) -> bool {
        matches!(&*self.state, "updating" | "rollback_started")
    }

    /// Whether Swarm has given up the update or its rollback.
    pub fn is_paused(&self) -> bool {
        self.state.ends_with("paused")
    }

    /// Whether the update or its rollback is complete.
    pub fn is_complete(&self) -> bool {
        self.state.ends_with("completed")
    }
}

impl Client {
    /// The services that match the filters.
    pub async fn services(&self, filters: Filters<'_>) -> Result<Vec<SwarmService>> {
        self.list("/services?", filters).await
    }

    /// The replicas of each service by its name. A job wants no lasting tasks.
    pub async fn task_counts(&self) -> Result<BTreeMap<String, TaskCounts>> {
        let services: Vec<SwarmService> = self.list("/services?status=true&", &[]).await?;
        let counts = services.into_iter().map(|mut service| {
            if service.spec.is_job() {
                service.service_status.desired_tasks = 0;
            }
            (service.spec.name, service.service_status)
        });
        Ok(counts.collect())
    }

    /// Returns `None` if there is no service with this name or id.
    pub async fn service(&self, name: &str) -> Result<Option<SwarmService>> {
        let found: Option<SwarmService> = self.inspect(Kind::Service, name).await?;
        // Docker also takes it for the beginning of an id.
        Ok(found.filter(|service| service.spec.name == name || service.id == name))
    }

    /// Creates a service, and returns its id.
    pub async fn create_service(&self, spec: &ServiceSpec) -> Result<String> {
        self.create("/services/create", spec).await
    }

    /// Gives a service another spec. Returns false, and changes nothing, if the service has changed since it was read.
    ///
    /// Swarm may start the new tasks on any node, so users' services are only updated by the driver's module
    /// `replacement`.
    pub async fn update_service(&self, service: &SwarmService, spec: &ServiceSpec) -> Result<bool> {
        let (id, version) = (&service.id, service.version.index);
        let path = format!("/services/{id}/update?version={version}");
        match self.post(&path, spec).await {
            Err(error) if error.to_string().contains("out of sequence") => Ok(false),
            result => result.map(|_| true),
        }
    }
}
