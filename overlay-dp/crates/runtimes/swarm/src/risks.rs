//! What a replacement of tasks may cost beyond the services' own risks, and the operator's consent to it.

use std::collections::BTreeSet;

use anyhow::{Result, bail};
use overlay_api::consent::{Consent, Risk, RiskKind};
use overlay_docker::replacement::{Method, Saved, Workload};
use overlay_docker_api::Client;

use crate::refuse;
use crate::survey::Survey;

/// The risks for anonymous volumes and logs. A service whose replacement has begun has passed this before.
pub async fn of_replacement(
    client: &Client,
    services: &[Workload],
    survey: &Survey,
    method: Method,
) -> Result<Vec<Risk>> {
    let limit = client.task_history_limit().await?;
    let new = services
        .iter()
        .filter(|service| Saved::of(service.spec()).is_none());
    Ok(Vec::from_iter(new.flat_map(|service| {
        of_history(service, survey, method, limit)
    })))
}

/// Prints the accepted risks. Fails if there are obstacles or other risks.
pub fn refuse_unless_accepted(
    mut obstacles: Vec<String>,
    risks: &[Risk],
    consent: &Consent,
) -> Result<()> {
    let is_possible = obstacles.is_empty();
    for Risk { kind, text } in risks {
        if consent.accepts(*kind) {
            eprintln!("warning: {text}");
        } else {
            // The remedy comes first. It may end with a command, which must still work if the rest is copied too.
            obstacles.push(format!("{text}  # to take this risk: --accept {kind}"));
        }
    }
    if is_possible && obstacles.len() > 1 {
        eprintln!("{}", obstacles.join("\n"));
        let kinds = BTreeSet::from_iter(risks.iter().map(|risk| risk.kind));
        let names = Vec::from_iter(kinds.iter().map(ToString::to_string)).join(",");
        bail!(
            "{} risks: avoid those above, or run the command with --accept {names}",
            obstacles.len()
        );
    }
    refuse(&obstacles)
}

/// A task's logs and anonymous volumes last as long as Swarm remembers it. `limit` is the swarm's own.
fn of_history(
    service: &Workload,
    survey: &Survey,
    method: Method,
    limit: Option<usize>,
) -> Vec<Risk> {
    let (name, attempts) = (service.name(), service.spec().task_template.max_attempts());
    let kept = attempts
        .map(|count| count.saturating_add(1))
        .or(limit)
        .unwrap_or(usize::MAX);
    let has_placeholders = service.spec().replicas().is_some();
    let added = match method {
        Method::Restart => 1,
        Method::Rolling if !service.has_finished() => 4,
        _ => 1 + usize::from(has_placeholders),
    };
    let mut remedy = match attempts {
        Some(_) => format!("set its restart_policy's max_attempts to at least {added}"),
        None => format!(
            "run 'docker swarm update --task-history-limit {}'",
            added + 1
        ),
    };
    if method == Method::Rolling && kept > 2 {
        remedy += ", or use --pause";
    }
    let mut risks = Vec::new();
    if service.running_tasks().next().is_none() && !service.has_finished() {
        return risks;
    }
    // With a shorter history, every update deletes the logs.
    if (2..=added).contains(&kept) {
        risks.push(RiskKind::Logs.risk(format!(
            "Swarm would delete the logs of service '{name}', because it remembers only {kept} tasks \
             of each replica: {remedy}"
        )));
    }
    let (paths, places) = anonymous_volumes(service, survey);
    if !paths.is_empty() && !service.has_finished() {
        let cause =
            format!("service '{name}' has files in {paths}, where each task gets a new volume");
        risks.push(if kept > added {
            RiskKind::AnonymousVolumes.risk(format!(
                "{cause}, so its next tasks start without them; they stay in {places} until Swarm \
                 forgets the present tasks: copy them to a named volume, and mount that in the stack file"
            ))
        } else {
            RiskKind::DataLoss.risk(format!(
                "{cause}, and Swarm would delete them: copy them from {places} to a named volume, \
                 and mount that in the stack file"
            ))
        });
    }
    risks
}

/// The paths of the volumes that belong to single tasks and may have files, and where these volumes are.
fn anonymous_volumes(service: &Workload, survey: &Survey) -> (String, String) {
    let declared = service.data_mounts().filter(|mount| mount.is_per_task());
    let mut paths = BTreeSet::from_iter(declared.map(|mount| &mount.target));
    let mut places = Vec::new();
    for (node, found) in &survey.found {
        let own = found
            .anonymous_volumes
            .iter()
            .filter(|(name, _)| name == service.name());
        // A user may have mounted a former anonymous volume by its name.
        paths.extend(
            own.map(|(_, path)| path)
                .filter(|path| service.data_mounts().all(|mount| mount.target != **path)),
        );
        let ids = found
            .anonymous_volume_ids
            .iter()
            .filter(|(name, _)| name == service.name());
        places.extend(ids.map(|(_, id)| format!("the volume {id} on {}", node.name)));
    }
    if places.is_empty() {
        places.push("the present tasks' volumes".to_owned());
    }
    let paths = Vec::from_iter(paths.iter().map(|path| path.escape_debug().to_string()));
    (paths.join(", "), places.join(", "))
}

#[cfg(test)]
mod tests {
    use overlay_docker_api::Node;
    use serde_json::{from_value, json};

    use super::*;
    use crate::work::Findings;

    #[test]
    fn a_declared_volume_counts_if_each_task_gets_a_new_one() {
        for (source, expected) in [
            ("", "/data"),
            ("{{.Task.ID}}", "/data"),
            ("{{.Task.Slot}}", ""),
            ("rows", ""),
        ] {
            let mut service = Workload::default();
            service.service.spec.task_template.container_spec.mounts =
                from_value(json!([{"Type": "volume", "Source": source, "Target": "/data"}]))
                    .unwrap();
            assert_eq!(anonymous_volumes(&service, &Survey::default()).0, expected);
        }
    }

    #[test]
    fn the_history_decides_whether_logs_and_files_stay() {
        use RiskKind::{AnonymousVolumes, DataLoss, Logs};
        for (method, limit, attempts, has_files, expected) in [
            (Method::Rolling, Some(5), 0, false, &[][..]),
            (Method::Rolling, Some(5), 0, true, &[AnonymousVolumes]),
            (Method::Rolling, None, 3, true, &[Logs, DataLoss]),
            (Method::Pause, Some(1), 2, true, &[AnonymousVolumes]),
            (Method::Pause, Some(2), 0, false, &[Logs]),
            (Method::Pause, Some(1), 0, false, &[]),
            (Method::Restart, Some(2), 0, true, &[AnonymousVolumes]),
            (Method::Restart, Some(1), 0, true, &[DataLoss]),
        ] {
            let spec = json!({
                "Name": "db",
                "Mode": {"Replicated": {"Replicas": 1}},
                "TaskTemplate": {"RestartPolicy": {"MaxAttempts": attempts}},
            });
            let service = Workload {
                service: from_value(json!({"Spec": spec})).unwrap(),
                history: from_value(json!([{"Status": {"State": "running"}}])).unwrap(),
                ..Workload::default()
            };
            let found = Findings {
                anonymous_volumes: [("db".to_owned(), "/data".to_owned())].into(),
                anonymous_volume_ids: [("db".to_owned(), "c0ffee".to_owned())].into(),
                ..Findings::default()
            };
            let survey = Survey {
                found: Vec::from_iter(has_files.then(|| (Node::default(), found))),
                ..Survey::default()
            };
            let risks = of_history(&service, &survey, method, limit);
            assert!(
                risks.iter().map(|risk| &risk.kind).eq(expected),
                "{risks:?}"
            );
            assert_eq!(
                risks.iter().any(|risk| risk.text.contains("c0ffee")),
                has_files
            );
        }
    }
}
