//! Estimates how long a pause lasts on idle nodes that have the images.

use std::collections::BTreeMap;
use std::time::Duration;

use overlay_docker::replacement::Workload;
use overlay_docker_api::Node;

use super::order::{HEALTH_TIMEOUT, start_rank, stop_rank};

/// Docker waits two seconds before it signals a task.
const STOP_TIME: Duration = Duration::from_secs(3);
/// The time to remove and create the networks.
const NETWORK_TIME: Duration = Duration::from_secs(3);
/// The time to place and start a group of services.
const START_TIME: Duration = Duration::from_millis(2500);

/// The time from the first stop until all run again: if tasks exit at once, and at most. The latter has their grace and
/// start periods, and the longest wait for each group, which may need a later one to become healthy.
pub fn estimate(services: &[Workload], nodes: &[Node]) -> [Duration; 2] {
    [0, 1].map(|slowness: u32| {
        let (mut stops, mut starts) = (BTreeMap::new(), BTreeMap::new());
        for service in services
            .iter()
            .filter(|service| service.desired_tasks() > 0)
        {
            let template = &service.spec().task_template;
            let mut stop = STOP_TIME + service.grace_period() * slowness;
            let mut start =
                START_TIME + template.time_to_health() + template.start_period() * slowness;
            if service.has_finished() {
                (stop, start) = (Duration::ZERO, START_TIME);
            } else if service.must_move_one_by_one(nodes) {
                let config = service.intended_spec().update_config.unwrap_or_default();
                let tasks = u32::try_from(service.desired_tasks()).unwrap_or(u32::MAX);
                stop = (stop + start + config.delay()).saturating_mul(tasks) + config.monitor();
                start = stop;
            }
            let longest: &mut Duration = stops.entry(stop_rank(service)).or_default();
            *longest = stop.max(*longest);
            let longest: &mut Duration = starts.entry(start_rank(service)).or_default();
            *longest = (start + HEALTH_TIMEOUT * slowness).max(*longest);
        }
        NETWORK_TIME + stops.values().chain(starts.values()).sum::<Duration>()
    })
}
