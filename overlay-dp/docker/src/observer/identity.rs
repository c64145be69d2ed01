//! Finds a container's service and policies in its labels.

use std::collections::BTreeMap;

use overlay_agent::Labels;
use overlay_core::model::check_name;
use overlay_core::policy::labels::{LabelSet, qualified};

use crate::model::Container;

/// The labels with the name and the id of a task's service.
const SWARM_SERVICE: &str = "com.docker.swarm.service.name";
const SWARM_SERVICE_ID: &str = "com.docker.swarm.service.id";
/// The label that makes a container a task of a service.
const SERVICE_LABEL: &str = "overlay-dp.service";
/// The label with the name of a container's or service's stack.
pub const STACK_LABEL: &str = "com.docker.stack.namespace";
const COMPOSE_PROJECT: &str = "com.docker.compose.project";
const COMPOSE_SERVICE: &str = "com.docker.compose.service";
/// Only containers have this label. The other two are also in the images that Compose builds.
const COMPOSE_MARK: &str = "com.docker.compose.config-hash";

/// The parts of a container that its labels show. `is_swarm` says whether its network belongs to Swarm.
pub fn from_labels(labels: Option<&BTreeMap<String, String>>, is_swarm: bool) -> Container {
    let get = |key: &str| labels?.get(key).cloned();
    let project = get(COMPOSE_MARK).and(get(COMPOSE_PROJECT));
    let of_compose = project.as_ref().zip(get(COMPOSE_SERVICE));
    let of_compose = of_compose.map(|(project, service)| qualified(project, &service));
    let declared = get(if is_swarm {
        SWARM_SERVICE
    } else {
        SERVICE_LABEL
    });
    Container {
        is_task: is_swarm && declared.is_some(),
        service: declared.or(of_compose.filter(|name| check_name(name).is_ok())),
        labels: Labels {
            stack: get(STACK_LABEL).or(project),
            of_container: LabelSet::select(labels.into_iter().flatten()),
            service_id: get(SWARM_SERVICE_ID),
            ..Labels::default()
        },
        ..Container::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn of(labels: &[(&str, &str)], is_swarm: bool) -> (Option<String>, Option<String>) {
        let labels = labels
            .iter()
            .map(|(key, it)| ((*key).to_owned(), (*it).to_owned()));
        let identity = from_labels(Some(&labels.collect()), is_swarm);
        (identity.labels.stack, identity.service)
    }

    #[test]
    fn compose_and_stacks_name_their_services_alike() {
        let image = [(COMPOSE_PROJECT, "shop"), (COMPOSE_SERVICE, "api")];
        let of_shop = (Some("shop".to_owned()), Some("shop_api".to_owned()));
        let compose = [&image[..], &[(COMPOSE_MARK, "1")]].concat();
        assert_eq!(of(&compose, false), of_shop);
        assert_eq!(of(&compose, true), of_shop);
        assert_eq!(
            of(&[(STACK_LABEL, "shop"), (SWARM_SERVICE, "shop_api")], true),
            of_shop
        );
        assert_eq!(of(&image, false), (None, None));
        let declared = [&compose[..], &[(SERVICE_LABEL, "web")]].concat();
        assert_eq!(of(&declared, false).1.as_deref(), Some("web"));
    }
}
