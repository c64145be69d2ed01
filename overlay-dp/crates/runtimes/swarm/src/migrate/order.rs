//! Orders the updates of a stage so that the stack keeps working.

use std::time::Duration;

use overlay_docker::replacement::Workload;
use overlay_docker_api::TaskState;

use super::service::Role as _;
use super::stage::Stage;

/// How long services wait for the earlier ones to become healthy after a pause, besides the time that those ask for.
pub const HEALTH_TIMEOUT: Duration = Duration::from_secs(60);

/// Services of a lower rank stop first. Once the periodic ones are off the network, a scheduler's task can't prolong
/// the pause. One with Docker's socket could delete what is stopped. Those with data come late, because the others
/// may have more to store while they stop. Finished ones come last, because an earlier failure leaves them as they are.
pub fn stop_rank(service: &Workload) -> u8 {
    if service.is_periodic() && !service.is_running_once() || service.has_dockers_socket() {
        0
    } else if service.has_finished() {
        3
    } else {
        1 + u8::from(service.data_mounts().next().is_some())
    }
}

/// Services of a lower rank start first: those with data, and last those that suffer if they come too early. A proxy
/// looks for its servers at its start, and restart attempts can run out. A health check suggests a server. A cleaning
/// service with Docker's socket deletes the images that no container uses, so such services come after all others.
pub fn start_rank(service: &Workload) -> u8 {
    let has_check = !service.spec().task_template.time_to_health().is_zero();
    let is_fragile = service.has_limited_restarts() && !has_check;
    if service.has_finished() {
        0
    } else if service.has_dockers_socket() {
        4
    } else if service.is_traefik() {
        3
    } else if service.data_mounts().next().is_some() {
        u8::from(is_fragile)
    } else {
        2 + u8::from(is_fragile || service.is_front())
    }
}

/// Chooses which of the pending services to update now. Swarm is still replacing the tasks of the `busy` ones.
/// `waited` is the time since the last batch.
pub fn next_batch<'w>(
    stage: Stage,
    mut pending: Vec<&'w Workload>,
    busy: &[&Workload],
    waited: Duration,
) -> Vec<&'w Workload> {
    match stage {
        Stage::Connect | Stage::Disconnect if !busy.is_empty() => pending.clear(),
        Stage::Connect | Stage::Disconnect => {
            // Traefik only polls for tasks, or looks for them when it starts, so it comes right after its servers.
            // Other proxies come first, to find their servers' next VIPs before the previous ones are gone.
            let order = |service: &&Workload| {
                (
                    service.has_dockers_socket() && !service.is_traefik(),
                    service.is_traefik(),
                    service.has_label("traefik."),
                    !service.is_front(),
                    service.is_down_in_updates(),
                )
            };
            let first = pending.iter().map(order).min();
            pending.retain(|service| Some(order(service)) == first);
            // Many applications exit if they start while their database is down.
            if pending.iter().any(|service| service.is_down_in_updates()) {
                pending.truncate(1);
            }
        }
        Stage::Stop => {
            let first = pending.iter().chain(busy).copied().map(stop_rank).min();
            pending.retain(|service| Some(stop_rank(service)) == first);
        }
        Stage::Start => {
            let may_clean = pending.iter().all(|service| service.has_dockers_socket());
            let starting = busy.iter().filter(|service| {
                let template = &service.spec().task_template;
                let mut tasks = service.current_tasks();
                (service.lacks_tasks() || service.running_tasks().next().is_none())
                    && (waited
                        < HEALTH_TIMEOUT + template.start_period() + template.time_to_health()
                        || may_clean && tasks.any(|task| task.status.state < TaskState::Ready))
            });
            let first = pending
                .iter()
                .chain(starting)
                .copied()
                .map(start_rank)
                .min();
            pending.retain(|service| Some(start_rank(service)) == first);
        }
        _ => {}
    }
    pending
}
