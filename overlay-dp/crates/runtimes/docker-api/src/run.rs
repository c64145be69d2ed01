//! Creates and runs containers, and reads their output.

use std::time::Duration;

use anyhow::{Context as _, Result};
use hyper::Method;
use overlay_api::http;
use tokio::time::timeout;

use crate::client::{Client, Kind, LIMIT, check, escape};
use crate::object::{Labels, Named, objects};
use crate::service_spec::Mount;

/// How long Swarm may take to fetch a task's log. After a node's reset, it may never answer.
const TASK_LOG_TIMEOUT: Duration = Duration::from_secs(5);

objects! {
    /// The request that creates a container.
    pub struct NewContainer {
        /// The image's reference.
        pub image: String,
        /// The arguments of the image's entry point.
        pub cmd: Vec<String>,
        /// The variables, each as `NAME=VALUE`.
        pub env: Vec<String>,
        /// `--label`
        pub labels: Labels,
        /// The settings that depend on the node.
        pub host_config: NewHostConfig,
    }

    /// The settings of a new container that depend on the node.
    pub struct NewHostConfig {
        /// `--privileged`
        pub privileged: bool,
        /// `--rm`
        pub auto_remove: bool,
        /// `--network`
        pub network_mode: String,
        /// `--pid`
        pub pid_mode: String,
        /// `--cpu-shares`
        pub cpu_shares: u32,
        /// `--userns`
        pub userns_mode: String,
        /// `--mount`
        pub mounts: Vec<Mount>,
        /// Where the output goes.
        pub log_config: LogConfig,
        /// `--restart`
        pub restart_policy: Named,
    }

    /// Where a container's output goes.
    pub struct LogConfig {
        /// `--log-driver`
        #[serde(rename = "Type")]
        pub driver: String,
    }
}

/// What a container without a terminal has printed.
#[derive(Debug, Default)]
pub struct Output {
    /// Its standard output.
    pub stdout: String,
    /// Its standard error.
    pub stderr: String,
}

impl Output {
    /// The error of our program, or else the last line of the log.
    pub fn error(&self) -> Option<&str> {
        let mut lines = self.stderr.lines().rev();
        let ours = lines
            .clone()
            .find_map(|line| line.strip_prefix("overlay-dp: "));
        ours.or(lines.next())
    }

    fn decode(mut rest: &[u8]) -> Output {
        let mut streams = [Vec::new(), Vec::new()];
        // Each frame begins with the number of its stream and its length. Stream 3 has Docker's own errors.
        while let Some((&[stream, _, _, _, len @ ..], tail)) = rest.split_first_chunk::<8>() {
            let (frame, tail) = tail.split_at(tail.len().min(u32::from_be_bytes(len) as usize));
            if let 1 | 2 = stream {
                streams[usize::from(stream - 1)].extend(frame);
            }
            rest = tail;
        }
        let [stdout, stderr] = streams.map(String::from_utf8_lossy_owned);
        Output { stdout, stderr }
    }
}

impl Client {
    /// Creates a container with this name, and returns its id.
    pub async fn create_container(&self, name: &str, spec: &NewContainer) -> Result<String> {
        self.create(&format!("/containers/create?name={}", escape(name)), spec)
            .await
    }

    /// Runs a container to its end, and removes it. If the caller dies, Docker does both.
    pub async fn run_container(&self, mut spec: NewContainer, limit: Duration) -> Result<Output> {
        spec.host_config.auto_remove = true;
        let id = &self.create("/containers/create", &spec).await?;
        let run = async {
            let path = format!("/containers/{id}/attach?stream=1&stdout=1&stderr=1");
            let stream = self.send(Method::POST, &path, None).await?;
            self.control(id, "start").await?;
            Ok(Output::decode(
                &http::read(stream, LIMIT, "Docker's").await?,
            ))
        };
        let output = timeout(limit, run).await.with_context(|| {
            format!(
                "a container has not finished after {} s: check the node's load",
                limit.as_secs()
            )
        });
        // Docker refuses if it is removing the container already.
        let _ = self.remove(Kind::Container, id).await;
        output?
    }

    /// The end of a container's log.
    pub async fn container_log(&self, id: &str) -> Result<Output> {
        self.log("containers", id).await
    }

    /// The end of a task's log. It is empty if Swarm can't fetch it.
    pub async fn task_log(&self, id: &str) -> Output {
        let log = timeout(TASK_LOG_TIMEOUT, self.log("tasks", id)).await;
        log.ok().and_then(Result::ok).unwrap_or_default()
    }

    async fn log(&self, kind: &str, id: &str) -> Result<Output> {
        let path = format!("/{kind}/{id}/logs?stdout=1&stderr=1&tail=1000");
        let (status, body) = self.change(Method::GET, &path, None).await?;
        check(status, &body).map(|()| Output::decode(&body))
    }
}

#[cfg(test)]
mod tests;
