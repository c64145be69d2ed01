//! Pulls images, runs containers, and reads their output.

use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use hyper::Method;
use overlay_api::http;
use serde_json::Value;
use tokio::time::timeout;

use super::swarm::check;
use super::{Client, LIMIT, escape, text};

/// How long Swarm may take to fetch a task's log. After a node's reset, it may never answer.
const TASK_LOG_TIMEOUT: Duration = Duration::from_secs(5);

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
        let [stdout, stderr] = streams.map(|bytes| String::from_utf8_lossy(&bytes).into_owned());
        Output { stdout, stderr }
    }
}

impl Client {
    /// Pulls an image. There is no time limit.
    pub async fn pull(&self, image: &str) -> Result<()> {
        // Without a tag, Docker would pull all of them.
        let has_tag = image
            .rsplit('/')
            .next()
            .is_some_and(|name| name.contains(':'));
        let tag = if has_tag { "" } else { "&tag=latest" };
        let path = format!("/images/create?fromImage={}{tag}", escape(image));
        let (status, body) = self.exchange(Method::POST, &path, None).await?;
        check(status, &body)?;
        for message in serde_json::Deserializer::from_slice(&body).into_iter::<Value>() {
            if let Some(error) = message?["errorDetail"]["message"].as_str() {
                bail!("{error}");
            }
        }
        Ok(())
    }

    /// Runs a container to its end, and removes it. If the caller dies, Docker does both.
    pub async fn run_container(&self, mut spec: Value, limit: Duration) -> Result<Output> {
        spec["HostConfig"]["AutoRemove"] = true.into();
        let created = self.post("/containers/create", &spec).await?;
        let id = text(&created["Id"]);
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
        let _ = self.remove("containers", id).await;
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
        let path = format!("/{kind}/{id}/logs?stdout=1&stderr=1&tail=50");
        let (status, body) = self.change(Method::GET, &path, None).await?;
        check(status, &body).map(|()| Output::decode(&body))
    }
}

#[cfg(test)]
mod tests;
