//! The commands DEL, CHECK, GC and STATUS.

use std::net::IpAddr;

use overlay_api::attachments::AttachmentCheck;
use overlay_api::client::{agent_runs, get, post};
use overlay_api::{Attachment, AttachmentRef, ContainerInfo, Instance};
use serde_json::Value;

use super::add::must_run;
use super::config::{Config, Container, Valid, valid};
use super::error::{
    CHANGED, CONFIG, DECODE, ENVIRONMENT, Error, LIMITED, NOT_AVAILABLE, REFUSED, Result,
};
use crate::plugins::{network, offline, ports};

/// Detaches a container. Succeeds if it isn't attached.
pub async fn del(config: &Config, container: &Container) -> Result<()> {
    let instance = config.instance()?;
    if !agent_runs(&instance).await {
        let Some(netns) = &container.netns else {
            return Ok(());
        };
        let gone = offline::detach(&instance, netns, &container.ifname).await;
        return gone.map_err(|error| Error::new(REFUSED, error.to_string()));
    }
    remove(&instance, &container.reference(config)).await
}

async fn remove(instance: &Instance, which: &AttachmentRef) -> Result<()> {
    ports::detach(instance, which)
        .await
        .map_err(|error| Error::refused(&error))
}

/// Compares the attachment with the result of ADD.
pub async fn check(config: &Config, container: &Container) -> Result<()> {
    let Some(previous) = config.prev_result.as_ref().filter(|r| r.is_object()) else {
        return Err(Error::new(CONFIG, "CHECK without prevResult"));
    };
    if container.netns.is_none() {
        return Err(Error::new(ENVIRONMENT, "CNI_NETNS is not set"));
    }
    let (mac, ips) = told(previous, container)?;
    let instance = config.instance()?;
    must_run(&instance).await?;
    let which = container.reference(config);
    let checked: AttachmentCheck = post(&instance, "/v1/attachments/check", &which)
        .await
        .map_err(|error| Error::refused(&error))?;
    let changed = |msg: String| Err(Error::new(CHANGED, msg));
    let Some(found) = checked.containers.first() else {
        return changed(format!("{} is not attached", container.id));
    };
    if let Some(problem) = checked.problems.first() {
        return changed(problem.clone());
    }
    if mac.is_some_and(|mac| !mac.eq_ignore_ascii_case(&found.mac.to_string())) {
        return changed(format!("its MAC is {}, not that of prevResult", found.mac));
    }
    match ips.iter().find(|ip| !found.ips.contains(ip)) {
        Some(ip) => changed(format!("it lacks address {ip} of prevResult")),
        None => Ok(()),
    }
}

/// The MAC and the addresses of the container's interface in a result.
fn told(previous: &Value, container: &Container) -> Result<(Option<String>, Vec<IpAddr>)> {
    let list = |field: &str| previous[field].as_array().cloned().unwrap_or_default();
    let interfaces = list("interfaces");
    let sandbox = |interface: &Value| interface["sandbox"].as_str().is_some_and(|s| !s.is_empty());
    let index = interfaces
        .iter()
        .position(|interface| interface["name"] == *container.ifname && sandbox(interface));
    let Some(index) = index else {
        let msg = format!("prevResult has no interface {}", container.ifname);
        return Err(Error::new(CONFIG, msg));
    };
    let mac = interfaces[index]["mac"].as_str().map(str::to_owned);
    let of_it = list("ips")
        .into_iter()
        .filter(|ip| ip["interface"] == index);
    let parse = |ip: Value| {
        let address = ip["address"]
            .as_str()
            .and_then(|text| text.split('/').next());
        let parsed = address.and_then(|address| address.parse().ok());
        parsed.ok_or_else(|| Error::new(DECODE, format!("prevResult: {ip} has no address")))
    };
    Ok((mac, of_it.map(parse).collect::<Result<_>>()?))
}

/// Detaches what this configuration has attached and the runtime doesn't list as valid. Continues
/// after errors, and returns them together.
pub async fn gc(config: &Config) -> Result<()> {
    let valid = valid(config)?;
    let instance = config.instance()?;
    must_run(&instance).await?;
    let all: Vec<ContainerInfo> = get(&instance, "/v1/attachments")
        .await
        .map_err(|error| Error::refused(&error))?;
    let mut failed = Vec::new();
    for local in all.into_iter().filter_map(|container| container.local) {
        let Some(Attachment { owner, id }) = local.attachment else {
            continue;
        };
        let ifname = local.ifname;
        let here = Valid { id, ifname };
        if owner != config.owner() || valid.contains(&here) {
            continue;
        }
        let Valid { id, ifname } = here;
        let shown = format!("{id} {ifname}");
        let which = AttachmentRef {
            attachment: Attachment { owner, id },
            ifname: Some(ifname),
        };
        if let Err(error) = remove(&instance, &which).await {
            failed.push(format!("{shown}: {}", error.msg));
        }
    }
    match failed.len() {
        0 => Ok(()),
        count => Err(
            Error::new(REFUSED, format!("{count} attachments could not be removed"))
                .details(failed.join("; ")),
        ),
    }
}

/// Whether the node can run pods. That includes the time between two agents, in which ADD says to
/// try again: containerd makes the node NotReady for any error, and Kubernetes then evicts pods
/// whose network works.
pub async fn status(config: &Config) -> Result<()> {
    let name = config.network()?;
    let instance = config.instance()?;
    if !agent_runs(&instance).await {
        if instance.pin_dir().exists() {
            return Ok(());
        }
        let msg = format!("no agent answers on {}", instance.socket().display());
        return Err(Error::new(LIMITED, msg).details("no data path is attached"));
    }
    let usable = match network::find(&instance, &name).await {
        Ok(network) => config.make.check(&network),
        Err(_) if config.make.wanted() => Ok(()),
        Err(error) => Err(error),
    };
    usable.map_err(|error| Error::new(NOT_AVAILABLE, format!("{error:#}")))
}
