//! Estimates how long a pause lasts on idle nodes that have the images.

use std::collections::BTreeMap;
use std::time::Duration;

use overlay_docker::replacement::Workload;

use super::order::{start_rank, stop_rank};

/// Docker waits two seconds before it signals a task.
const STOP_TIME: Duration = Duration::from_secs(3);
/// The time to remove and create the networks.
const NETWORK_TIME: Duration = Duration::from_secs(3);
/// The time to place and start a group of services.
const START_TIME: Duration = Duration::from_millis(2500);

/// The time from the first stop until all run again: if tasks exit at once, and if they use up their grace and start periods.
pub fn estimate(services: &[Workload]) -> [Duration; 2] {
    [false, true].map(|is_slow| {
        let (mut stops, mut starts) = (BTreeMap::new(), BTreeMap::new());
        for service in services
            .iter()
            .filter(|service| !service.has_finished() && service.desired_tasks() > 0)
        {
            let (template, slowness) = (&service.spec().task_template, u32::from(is_slow));
            let stop: &mut Duration = stops.entry(stop_rank(service)).or_default();
            *stop = (STOP_TIME + service.grace_period() * slowness).max(*stop);
            let start: &mut Duration = starts.entry(start_rank(service)).or_default();
            *start = (START_TIME + template.time_to_health() + template.start_period() * slowness)
                .max(*start);
        }
        NETWORK_TIME + stops.values().chain(starts.values()).sum::<Duration>()
    })
}
