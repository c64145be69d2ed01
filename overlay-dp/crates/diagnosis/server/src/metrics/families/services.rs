//! The metrics of services.

use std::fmt::Error;

use overlay_api::services::Outcomes;

use super::Writer;
use crate::metrics::Sources;

impl Sources {
    pub(super) fn services(&self, to: &mut Writer<'_>) -> Result<(), Error> {
        let all = &self.services;
        let rows = all.iter().map(|(service, _)| {
            let ingress = service.swarm.as_ref().map(|it| it.ingress.name());
            let labels = [
                ("service", service.name.as_str()),
                ("network", &service.network),
                ("owner", ingress.map_or("overlay-dp", |_| "swarm")),
                ("ingress", ingress.unwrap_or("overlay-dp")),
            ];
            (labels, 1.0)
        });
        let help = "A service, whose it is, and who serves its published ports; always 1";
        to.gauges("service_info", help, rows)?;
        let rows = all.iter().flat_map(|(service, counts)| {
            let states = counts.iter().flatten().zip(["ready", "unready"]);
            states.map(|(count, state)| {
                let labels = [
                    ("service", service.name.as_str()),
                    ("network", &service.network),
                    ("state", state),
                ];
                (labels, *count as f64)
            })
        });
        let help = "A service's tasks on all hosts, if this host is a manager or has a port in its network";
        to.gauges("service_tasks", help, rows)?;
        let rows = all.iter().filter_map(|(service, _)| {
            let wanted = self.task_counts.get(&service.name)?.desired_tasks;
            Some(([("service", service.name.as_str())], wanted as f64))
        });
        let help =
            "The tasks that Swarm wants a service to have, if this host is one of its managers";
        to.gauges("service_wanted_tasks", help, rows)?;
        // A host that counts no tasks of a service may still balance to it in another of its networks.
        let balanced = all
            .iter()
            .zip(&self.outcomes)
            .filter(|((_, counts), outcomes)| {
                counts.is_some() || **outcomes != Outcomes::default()
            });
        let rows = balanced
            .clone()
            .map(|((service, _), outcomes)| ([("service", service.name.as_str())], outcomes.held));
        let help = "New TCP connections that this host has held until a task of the service accepted them, or its time was over";
        to.counters("service_held_connections", help, rows)?;
        let rows = balanced.flat_map(|((service, _), outcomes)| {
            [
                ("accepted", outcomes.accepted),
                ("redispatched", outcomes.redispatched),
                ("refused", outcomes.refused),
                ("unanswered", outcomes.unanswered),
                ("closed", outcomes.closed),
                ("denied", outcomes.denied),
            ]
            .map(|(outcome, count)| {
                (
                    [("service", service.name.as_str()), ("outcome", outcome)],
                    count,
                )
            })
        });
        let help = "New TCP connections that this host has balanced to a service, by outcome";
        to.counters("service_connections", help, rows)
    }
}
