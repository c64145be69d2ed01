//! Explains a plan, and what it costs.

use overlay_docker::replacement::Workload;
use overlay_docker_api::Network;

use super::network::{has_ipv6, temporary_name};
use super::outage;
use super::plan::{Move, Plan};
use super::service::{Role as _, names};
use crate::survey::Survey;

/// The number of steps in which a network moves.
const STEPS: usize = 3;

/// The plan for the user.
pub fn plan(plan: &Plan, survey: &Survey) -> String {
    let title = if plan.is_new() {
        "plan"
    } else {
        "resuming the plan"
    };
    let all = names(&plan.services);
    let mut lines = vec![format!(
        "{title} for {}, with the services: {}",
        plan.names(),
        if all.is_empty() { "none" } else { &all }
    )];
    let remaining = Vec::from_iter(plan.moves.iter().map(|one| remaining_steps(plan, one)));
    // Each step is taken for all networks at once.
    for index in 0..STEPS {
        let mut label = format!("{}.", index + 1);
        for step in remaining.iter().filter_map(|steps| steps[index].as_ref()) {
            lines.push(format!("  {:2} {step}", std::mem::take(&mut label)));
        }
    }
    lines.extend(services(plan));
    lines.extend(containers(plan, survey));
    let [fast, slow] = outage::estimate(&plan.services, &plan.nodes).map(|time| time.as_secs());
    let pause = format!(
        "--pause restarts each task once, and the services are down for about {fast} s, or {slow} s at \
         most, unless a task fails or has to pull its image"
    );
    let down = names(
        plan.services
            .iter()
            .filter(|service| service.is_down_in_updates()),
    );
    // A pause needs no comparison if it is forced, or if it is both chosen and the better method.
    let is_settled = plan.pauses != plan.migration.pauses || plan.pauses && !down.is_empty();
    if plan.is_new() && !all.is_empty() && !is_settled {
        let (effect, best) = match &*down {
            "" => ("no service is down".to_owned(), "rolling updates"),
            _ => (format!("each time these are down: {down}"), "--pause"),
        };
        lines.extend([
            format!("rolling updates restart each task 4 times, and {effect}"),
            pause,
            format!("recommended: {best}"),
        ]);
    } else if plan.is_new() && !all.is_empty() {
        lines.push(pause);
    }
    lines.join("\n")
}

/// A network's steps, with `None` for those that an earlier command has taken.
fn remaining_steps(plan: &Plan, one: &Move) -> [Option<String>; STEPS] {
    let exists =
        |network: &Network| network.name == one.name() && network.driver == one.wanted.driver;
    let done = match one.old {
        Some(_) => 0,
        None => 1 + usize::from(plan.networks.iter().any(exists)),
    };
    let mut steps = steps(one, plan.pauses).map(Some);
    steps[..done].fill(None);
    steps
}

/// What becomes of single services.
fn services(plan: &Plan) -> Vec<String> {
    // A node that takes no tasks is an obstacle.
    let is_active = |id: &String| {
        plan.nodes
            .iter()
            .any(|node| node.id == *id && node.is_active)
    };
    let staying = plan
        .homes
        .iter()
        .filter(|(_, homes)| homes.values().all(is_active));
    let mut lines = Vec::from_iter(staying.map(|(service, homes)| {
        let nodes = plan
            .nodes
            .iter()
            .filter(|node| homes.values().any(|home| *home == node.id));
        format!(
            "{service} stays on {}, because Swarm has no other place for it",
            crate::names(nodes)
        )
    }));
    let mut add = |text: &str, applies: &dyn Fn(&&Workload) -> bool| {
        let all = names(plan.services.iter().filter(applies));
        lines.extend((!all.is_empty()).then(|| format!("{text}: {all}")));
    };
    add("these have finished, and don't run again", &|one| {
        one.has_finished() && !one.has_long_delay()
    });
    add(
        "these wait for their next run, and their restart delay begins again",
        &|one| one.has_finished() && one.has_long_delay(),
    );
    add(
        "these would lose their nodes if they stopped, so they are updated twice, one task at a time",
        &|one| plan.pauses && one.must_move_one_by_one(&plan.nodes),
    );
    add(
        "these can use Docker's socket, so they stop first and start last",
        &|one| plan.pauses && one.has_dockers_socket(),
    );
    add(
        "these can use Docker's socket, so they are updated last",
        &|one| !plan.pauses && one.has_dockers_socket(),
    );
    if !plan.services.is_empty() {
        lines.push("afterwards, 'docker service rollback' no longer returns to a service's previous release".to_owned());
        lines.extend(plan.pauses.then(|| {
            "after the pause, 'docker service logs' prints all logs but exits with 1, until updates have \
             pushed a task that never ran out of Swarm's history"
                .to_owned()
        }));
    }
    lines
}

fn steps(one: &Move, pauses: bool) -> [String; STEPS] {
    let (network, temporary) = (one.name(), temporary_name(one.name()));
    let subnet = one
        .subnet()
        .map(|subnet| format!(" and the subnet {subnet}"));
    let create = format!(
        "create {network} again, with {}the driver {}{}",
        if has_ipv6(&one.wanted) { "IPv6, " } else { "" },
        one.wanted.driver,
        subnet.unwrap_or_default()
    );
    if pauses {
        return [
            format!("stop them, and keep their settings with the temporary network {temporary}"),
            create,
            format!("start them on {network}, and remove {temporary}"),
        ];
    }
    let spare = one
        .spare
        .map(|subnet| subnet.to_string())
        .unwrap_or_default();
    [
        format!(
            "connect them to the temporary network {temporary}, with the subnet {spare}, and \
             disconnect them from {network}"
        ),
        create,
        format!("connect them to {network}, disconnect them from {temporary}, and remove that"),
    ]
}

fn containers(plan: &Plan, survey: &Survey) -> Vec<String> {
    let list = |is_running| {
        let selected = survey
            .containers()
            .filter(|(_, plain)| plain.is_running == is_running && !plain.is_tied_to_id);
        let mut names = Vec::from_iter(
            selected.map(|(node, plain)| format!("{} on {}", plain.name, node.name)),
        );
        names.dedup();
        (!names.is_empty()).then(|| names.join(", "))
    };
    let mut lines = Vec::new();
    if let Some(running) = list(true) {
        lines.extend([
            format!("these plain containers keep running, with their addresses, aliases and published ports: {running}"),
            format!(
                "  their connections over {} end twice, and their addresses don't answer from step 1 to step 3",
                plan.names()
            ),
            "  the services' addresses change: afterwards, restart the containers that resolve names only at their start".to_owned(),
        ]);
    }
    lines.extend(
        list(false).map(|stopped| format!("these stopped containers move in step 3, and start if our driver has made their restart fail: {stopped}")),
    );
    lines
}
