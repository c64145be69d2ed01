//! Finds a container's service and policies in its labels.

use std::collections::BTreeMap;

use overlay_agent::Labels;
use overlay_core::model::check_name;
use overlay_core::policy::labels::{LabelSet, is_policy, qualified, unqualified};

use crate::model::Container;

/// The labels with the name and the id of a task's service.
const SWARM_SERVICE: &str = crate::client::SERVICE_NAME_LABEL;
const SWARM_SERVICE_ID: &str = "com.docker.swarm.service.id";
const SWARM_TASK_ID: &str = "com.docker.swarm.task.id";
/// The label that makes a container a task of a service.
pub const SERVICE_LABEL: &str = "overlay-dp.service";
/// The label with the name of a container's or service's stack.
pub const STACK_LABEL: &str = "com.docker.stack.namespace";
pub const COMPOSE_PROJECT: &str = "com.docker.compose.project";
const COMPOSE_SERVICE: &str = "com.docker.compose.service";
/// Only containers have this label. The other two are also in the images that Compose builds.
const COMPOSE_MARK: &str = "com.docker.compose.config-hash";

/// Whether [`from_labels`] needs to know if a label with this key comes from the image.
pub fn is_relevant(key: &str) -> bool {
    is_policy(key)
        || [
            SERVICE_LABEL,
            STACK_LABEL,
            SWARM_SERVICE,
            SWARM_TASK_ID,
            COMPOSE_MARK,
        ]
        .contains(&key)
}

/// The parts of a container that its labels show. `is_swarm` says whether its network belongs to Swarm.
///
/// Docker merges the image's labels into the container's, so one that is the same in both counts as the image's.
pub fn from_labels(
    labels: &BTreeMap<String, String>,
    image: &BTreeMap<String, String>,
    is_swarm: bool,
) -> Container {
    let is_inherited = |key: &str| labels.get(key) == image.get(key);
    let get = |key: &str| labels.get(key).cloned();
    let own = |key: &str| get(key).filter(|_| !is_inherited(key));
    let project = own(COMPOSE_MARK).and(get(COMPOSE_PROJECT));
    let of_compose = project.as_ref().zip(get(COMPOSE_SERVICE));
    let of_compose = of_compose.map(|(project, service)| qualified(project, &service));
    // An image that was committed from a task has its service's name, but another task's id.
    let of_swarm = own(SWARM_SERVICE).or(own(SWARM_TASK_ID).and(get(SWARM_SERVICE)));
    let stack = get(STACK_LABEL).filter(|stack| {
        !is_inherited(STACK_LABEL)
            || of_swarm
                .iter()
                .any(|service| unqualified(Some(stack), service).is_some())
    });
    let declared = if is_swarm {
        of_swarm.clone()
    } else {
        own(SERVICE_LABEL)
    };
    let service = declared.or(of_compose.filter(|name| check_name(name).is_ok()));
    let image_service = get(SERVICE_LABEL).filter(|_| !is_swarm && service.is_none());
    let policies = |inherited| {
        LabelSet::select(
            labels
                .iter()
                .filter(|(key, _)| is_inherited(key) == inherited),
        )
    };
    Container {
        is_task: is_swarm && of_swarm.is_some(),
        task_id: get(SWARM_TASK_ID),
        service: service.or(image_service.clone()),
        labels: Labels {
            stack: stack.or(project),
            of_container: policies(false),
            of_image: policies(true),
            image_service,
            service_id: get(SWARM_SERVICE_ID),
            ..Labels::default()
        },
        ..Container::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn map(labels: &[(&str, &str)]) -> BTreeMap<String, String> {
        labels
            .iter()
            .map(|&(key, value)| (key.to_owned(), value.to_owned()))
            .collect()
    }

    fn of(labels: &[(&str, &str)], is_swarm: bool) -> (Option<String>, Option<String>) {
        let identity = from_labels(&map(labels), &BTreeMap::new(), is_swarm);
        (identity.labels.stack, identity.service)
    }

    #[test]
    fn an_image_replaces_neither_the_service_nor_the_stack() {
        let image = [
            (SERVICE_LABEL, "admin"),
            (STACK_LABEL, "bank"),
            (SWARM_SERVICE, "bank_admin"),
            (SWARM_TASK_ID, "1"),
            (COMPOSE_PROJECT, "shop"),
        ];
        let labels = map(&[&image[..], &[(COMPOSE_MARK, "1"), (COMPOSE_SERVICE, "api")]].concat());
        for is_swarm in [false, true] {
            let Container {
                service,
                labels,
                is_task,
                ..
            } = from_labels(&labels, &map(&image), is_swarm);
            assert_eq!(
                (service.as_deref(), labels.stack.as_deref(), is_task),
                (Some("shop_api"), Some("shop"), false)
            );
        }
        let plain = from_labels(&map(&image), &map(&image), false);
        assert_eq!(plain.labels.image_service.as_deref(), Some("admin"));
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
