//! What a user asks of a service. Durations are in nanoseconds.

use std::path::Path;
use std::time::Duration;

use crate::object::{Labels, Named, objects};

/// How long Swarm watches a new task if the service doesn't say.
const DEFAULT_MONITOR: Duration = Duration::from_secs(5);
/// The time between two health checks if the service doesn't say.
const DEFAULT_HEALTH_INTERVAL: Duration = Duration::from_secs(30);
/// The same within the start period.
const DEFAULT_START_INTERVAL: Duration = Duration::from_secs(5);

objects! {
    /// The part of a service that an update replaces.
    pub struct ServiceSpec {
        /// The service's name.
        pub name: String,
        /// The service's own labels. Changing them replaces no task.
        pub labels: Labels,
        /// What each task gets.
        pub task_template: TaskSpec,
        /// How many tasks there are.
        pub mode: Mode,
        /// How tasks are replaced. By default they stop first, one at a time.
        pub update_config: Option<UpdateConfig>,
        /// The requested ports and endpoint mode.
        pub endpoint_spec: Option<EndpointSpec>,
        /// Where older clients put [`TaskSpec::networks`].
        pub networks: Vec<Attachment>,
    }

    /// The settings of a task.
    pub struct TaskSpec {
        /// Its container.
        pub container_spec: ContainerSpec,
        /// Set if the task only stands for a plain container on an attachable network.
        pub network_attachment_spec: Option<PlainContainer>,
        /// Its networks.
        pub networks: Vec<Attachment>,
        /// Where it may run.
        pub placement: Option<Placement>,
        /// When it is started again. By default, always.
        pub restart_policy: Option<RestartPolicy>,
        /// `--log-driver`
        pub log_driver: Option<Named>,
        /// Swarm replaces the tasks whenever this counter changes.
        pub force_update: u64,
    }

    /// A container that is no task.
    pub struct PlainContainer {
        /// Its id on its node.
        #[serde(rename = "ContainerID")]
        pub container_id: String,
    }

    /// A task's container.
    pub struct ContainerSpec {
        /// The image's reference.
        pub image: String,
        /// `--container-label`
        pub labels: Labels,
        /// `--entrypoint`
        pub command: Vec<String>,
        /// The command's arguments.
        pub args: Vec<String>,
        /// The variables, each as `NAME=VALUE`.
        pub env: Vec<String>,
        /// `--mount`
        pub mounts: Vec<Mount>,
        /// `--user`
        pub user: String,
        /// `--secret`
        pub secrets: Vec<SecretReference>,
        /// Replaces the image's health check.
        pub healthcheck: Option<Healthcheck>,
        /// Its security settings.
        pub privileges: Option<Privileges>,
        /// The time between the stop signal and SIGKILL.
        pub stop_grace_period: Option<i64>,
    }

    /// A mount of a task or a plain container.
    pub struct Mount {
        /// Such as `volume` or `tmpfs`. An empty one means `bind`.
        #[serde(rename = "Type")]
        pub kind: String,
        /// The volume's name or the node's path. It may be a template.
        pub source: String,
        /// The path in the container.
        pub target: String,
        /// Whether the container can't write there.
        pub read_only: bool,
        /// The options of a bind mount.
        pub bind_options: Option<BindOptions>,
    }

    /// The options of a bind mount.
    pub struct BindOptions {
        /// Whether the mounts below the source are left out.
        pub non_recursive: bool,
    }

    /// A secret that a task gets.
    pub struct SecretReference {
        /// The secret's id.
        #[serde(rename = "SecretID")]
        pub secret_id: String,
        /// The secret's name.
        pub secret_name: String,
        /// Where the task finds it.
        pub file: Option<SecretFile>,
    }

    /// The file with a secret.
    pub struct SecretFile {
        /// Its path.
        pub name: String,
        /// Its owner.
        #[serde(rename = "UID")]
        pub uid: String,
        /// Its group.
        #[serde(rename = "GID")]
        pub gid: String,
        /// Its permissions.
        pub mode: u32,
    }

    /// A container's health check.
    pub struct Healthcheck {
        /// `CMD`, followed by the command.
        pub test: Vec<String>,
        /// The time between two checks.
        pub interval: i64,
        /// The time during which failures don't count.
        pub start_period: i64,
        /// The time between two checks in that period, from Docker 25 on.
        pub start_interval: i64,
    }

    /// A container's security settings.
    pub struct Privileges {
        /// Its SELinux label.
        #[serde(rename = "SELinuxContext")]
        pub selinux_context: Option<SelinuxContext>,
    }

    /// A container's SELinux label.
    pub struct SelinuxContext {
        /// Whether the container gets none.
        pub disable: bool,
    }

    /// One of a service's networks.
    pub struct Attachment {
        /// The network's id.
        pub target: String,
        /// The service's further DNS names there.
        pub aliases: Vec<String>,
    }

    /// Where tasks may run.
    pub struct Placement {
        /// A node must meet all of these.
        pub constraints: Vec<String>,
        /// The limit of tasks on each node, or 0 for none.
        pub max_replicas: usize,
        /// A new task's node must have one of these, if there are any.
        pub platforms: Vec<Platform>,
    }

    /// A kind of node for which an image exists.
    pub struct Platform {
        /// The operating system.
        #[serde(rename = "OS")]
        pub os: String,
    }

    /// When a task that has ended gets a successor.
    pub struct RestartPolicy {
        /// `any`, `on-failure` or `none`.
        pub condition: String,
        /// The time until then.
        pub delay: Option<i64>,
        /// How many successors a slot gets, or 0 for any number.
        pub max_attempts: Option<usize>,
    }

    /// A service's mode. One of the fields is set.
    pub struct Mode {
        /// A fixed number of tasks.
        pub replicated: Option<Scale>,
        /// One task on each node.
        pub global: Option<Scale>,
        /// Tasks that run to completion, once after each update.
        pub replicated_job: Option<Scale>,
        /// The same on each node.
        pub global_job: Option<Scale>,
    }

    /// The settings of a mode.
    pub struct Scale {
        /// The number of tasks of a replicated service.
        pub replicas: Option<usize>,
    }

    /// How an update replaces tasks.
    pub struct UpdateConfig {
        /// The number of tasks at a time, or 0 for all.
        pub parallelism: usize,
        /// The time between two such batches.
        pub delay: i64,
        /// The time after a task's start in which its failure fails the update.
        pub monitor: i64,
        /// `pause`, `continue` or `rollback`.
        pub failure_action: String,
        /// `stop-first` or `start-first`.
        pub order: String,
    }

    /// How a service is reached.
    pub struct EndpointSpec {
        /// `vip` or `dnsrr`.
        pub mode: String,
        /// `--publish`
        pub ports: Vec<PublishedPort>,
    }

    /// One published port. Swarm lists each port of a range by itself.
    pub struct PublishedPort {
        /// `tcp`, `udp` or `sctp`.
        pub protocol: String,
        /// The tasks' port.
        pub target_port: u32,
        /// The nodes' port, or 0 if Swarm is to choose it.
        pub published_port: u32,
        /// `ingress` or `host`.
        pub publish_mode: String,
    }
}

impl ServiceSpec {
    /// The service's networks.
    pub fn attachments(&self) -> std::slice::Iter<'_, Attachment> {
        match &self.task_template.networks[..] {
            [] => self.networks.iter(),
            networks => networks.iter(),
        }
    }

    /// Whether the service is on the network with this id.
    pub fn is_on(&self, network: &str) -> bool {
        self.attachments().any(|own| own.target == network)
    }

    /// The number of tasks. `None` for a global service or a job.
    pub fn replicas(&self) -> Option<usize> {
        self.mode.replicated.as_ref()?.replicas
    }

    /// Sets the number of tasks, if the service is replicated.
    pub fn set_replicas(&mut self, count: usize) {
        if let Some(scale) = &mut self.mode.replicated {
            scale.replicas = Some(count);
        }
    }

    /// Whether each update runs the service again.
    pub fn is_job(&self) -> bool {
        self.mode.replicated_job.is_some() || self.mode.global_job.is_some()
    }

    /// Whether Swarm may stop wanting tasks without a change of the service: they have finished, or no node fits.
    pub fn may_run_out_of_tasks(&self) -> bool {
        let policy = self.task_template.restart_policy.as_ref();
        self.replicas().is_none()
            || self.task_template.restart_condition() != "any"
            || policy.is_some_and(|policy| policy.max_attempts > Some(0))
    }
}

impl Healthcheck {
    /// The time between two checks after the start period, or zero if this disables the check.
    pub fn regular_interval(&self) -> Duration {
        match self.interval {
            _ if self.test == ["NONE"] => Duration::ZERO,
            0 => DEFAULT_HEALTH_INTERVAL,
            interval => duration(interval),
        }
    }

    /// The time from a container's start to its first check with Docker 25 or later, or zero without a check.
    pub fn time_to_first_check(&self) -> Duration {
        let (regular, period) = (self.regular_interval(), duration(self.start_period));
        match self.start_interval {
            _ if regular.is_zero() || period.is_zero() => regular,
            0 => DEFAULT_START_INTERVAL.min(period),
            interval => duration(interval).min(period),
        }
    }
}

impl UpdateConfig {
    /// The settings of a service that has none.
    pub fn implied() -> Self {
        Self {
            parallelism: 1,
            ..Self::default()
        }
    }

    /// The time between two batches.
    pub fn delay(&self) -> Duration {
        duration(self.delay)
    }

    /// How long Swarm watches a new task.
    pub fn monitor(&self) -> Duration {
        if self.monitor == 0 {
            DEFAULT_MONITOR
        } else {
            duration(self.monitor)
        }
    }
}

impl TaskSpec {
    /// See [`RestartPolicy::max_attempts`]. `None` if there is no limit.
    pub fn max_attempts(&self) -> Option<usize> {
        self.restart_policy
            .as_ref()?
            .max_attempts
            .filter(|count| *count > 0)
    }

    /// See [`RestartPolicy::delay`]. It is 0 if the service doesn't say.
    pub fn restart_delay(&self) -> Duration {
        let policy = self.restart_policy.as_ref();
        duration(policy.and_then(|policy| policy.delay).unwrap_or(0))
    }

    /// The time until the task's first regular health check. An image's own check is not known here.
    pub fn time_to_health(&self) -> Duration {
        let check = self.container_spec.healthcheck.as_ref();
        check.map_or(Duration::ZERO, Healthcheck::regular_interval)
    }

    /// The time in which the task may fail its health checks.
    pub fn start_period(&self) -> Duration {
        let check = self.container_spec.healthcheck.as_ref();
        duration(check.map_or(0, |check| check.start_period))
    }

    /// See [`RestartPolicy::condition`].
    pub fn restart_condition(&self) -> &str {
        self.restart_policy
            .as_ref()
            .map_or("any", |policy| &policy.condition)
    }

    /// See [`Placement::constraints`].
    pub fn constraints(&self) -> &[String] {
        self.placement
            .as_ref()
            .map_or(&[], |placement| &placement.constraints)
    }
}

impl From<&str> for Attachment {
    fn from(network: &str) -> Self {
        Self {
            target: network.to_owned(),
            ..Self::default()
        }
    }
}

impl Mount {
    /// Mounts a path of the node.
    pub fn bind(source: &str, target: &str) -> Self {
        Self {
            kind: "bind".to_owned(),
            source: source.to_owned(),
            target: target.to_owned(),
            ..Self::default()
        }
    }

    /// Whether the container may store data there.
    pub fn stores_data(&self) -> bool {
        self.has_data() && !self.read_only
    }

    /// Whether it may have files that another node lacks. Docker creates a missing volume empty, also a read-only one.
    pub fn has_data(&self) -> bool {
        matches!(&*self.kind, "volume" | "bind" | "")
            && !self.source.ends_with(".sock")
            && !(self.read_only && is_system_path(Path::new(&self.source)))
    }

    /// Whether each task gets a new volume.
    pub fn is_per_task(&self) -> bool {
        self.source.is_empty()
            || self.source.contains(".Task.ID")
            || self.source.contains(".Task.Name")
    }

    /// Whether its own options name a network file system.
    pub fn is_remote(&self) -> bool {
        let options = self.unknown.get("VolumeOptions");
        let kind = options.and_then(|all| all["DriverConfig"]["Options"]["type"].as_str());
        kind.is_some_and(is_network_file_system)
    }
}

/// Whether several nodes can mount the same file system of this type, as `mount -t` names it.
pub fn is_network_file_system(kind: &str) -> bool {
    const KINDS: &str = "beegfs ceph ceph-fuse cifs gfs2 glusterfs juicefs lustre nfs nfs4 ocfs2 rclone s3fs \
                         seaweedfs smb3 sshfs";
    KINDS
        .split(' ')
        .any(|known| known == kind.trim_start_matches("fuse."))
}

/// Whether each node has its own contents at this path, which tasks read to learn about the node that they run on.
fn is_system_path(path: &Path) -> bool {
    /// Users keep their own files below these.
    const PATHS: &str = "/ /etc /etc/group /etc/hostname /etc/hosts /etc/localtime /etc/machine-id /etc/os-release \
                         /etc/passwd /etc/resolv.conf /etc/ssl/certs /etc/timezone /run /usr /var/lib/docker \
                         /var/log /var/run";
    const TREES: &str = "/bin /dev /etc/ssl/certs/ca-certificates.crt /lib /lib64 /proc /run/dbus /run/systemd \
                         /run/udev /sbin /sys /usr/bin /usr/lib /usr/sbin /usr/share/ca-certificates \
                         /usr/share/zoneinfo /var/lib/docker/containers /var/log/journal /var/run/dbus";
    PATHS.split(' ').any(|system| path == Path::new(system))
        || TREES.split(' ').any(|tree| path.starts_with(tree))
}

fn duration(nanoseconds: i64) -> Duration {
    Duration::from_nanos(nanoseconds.try_into().unwrap_or(0))
}
