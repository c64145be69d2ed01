//! Container names.

use anyhow::{Result, bail};
use overlay_api::{ContainerAdd, Pod};
use overlay_core::model::{Endpoint, HostId, Name, check_name, check_new_name};

/// Length of the random part of a task's name, and of a container's ID when that is its name.
const ID_LEN: usize = 12;
const ID_LETTERS: &[u8; 36] = b"abcdefghijklmnopqrstuvwxyz0123456789";

/// Returns the requested name, or makes one for the service's next task. Checks the aliases and the service, too.
pub(super) fn of_container(ask: &ContainerAdd, others: &[(HostId, Endpoint)]) -> Result<String> {
    // Runtimes choose their containers' names, so the stricter rules for new names don't apply to them.
    let check = match ask.attachment {
        Some(_) => check_name,
        None => check_new_name,
    };
    for name in ask.aliases.iter().chain(&ask.service) {
        check(name)?;
    }
    let name = match (&ask.name, &ask.service) {
        (Some(name), _) => name.clone(),
        (None, Some(service)) => {
            let slot = free_slot(service, others);
            let suffix = format!(".{slot}.{}", random_id());
            service.parse::<Name>()?.with_suffix(&suffix)?.into()
        }
        (None, None) => bail!("a container needs a name or a service"),
    };
    check(&name)?;
    Ok(name)
}

/// The names that a runtime's container gets if `name` is taken, in the order of preference. There
/// are none if a user has chosen `name`.
pub(super) fn fallbacks(ask: &ContainerAdd, name: &str) -> Vec<Name> {
    let Some(attachment) = &ask.attachment else {
        return Vec::new();
    };
    let of_pod = ask.pod.as_ref().and_then(Pod::unique_name);
    let is_id = name.len() == ID_LEN && attachment.id.starts_with(name);
    if of_pod.is_none() && !is_id {
        return Vec::new();
    }
    let of_id = format!("{}.{}", attachment.id, ask.ifname);
    let of_id = Name::derived_from(of_id.as_bytes());
    of_pod.into_iter().chain([of_id]).collect()
}

/// The lowest number, from 1, that no task of the service has, as far as this host knows.
fn free_slot(service: &str, others: &[(HostId, Endpoint)]) -> u32 {
    let prefix = format!("{}.", service.to_ascii_lowercase());
    let slot = |endpoint: &Endpoint| {
        // A long service name is shortened, and then only its place at the end shows the slot.
        let name = endpoint.name.to_ascii_lowercase();
        let slot = match name.strip_prefix(&prefix) {
            Some(rest) => rest.split('.').next(),
            None => name.rsplit('.').nth(1),
        };
        slot?.parse::<u32>().ok()
    };
    let taken: std::collections::BTreeSet<u32> = others
        .iter()
        .filter(|(_, endpoint)| endpoint.is_task_of(service))
        .filter_map(|(_, endpoint)| slot(endpoint))
        .collect();
    (1..).find(|slot| !taken.contains(slot)).unwrap_or(u32::MAX)
}

fn random_id() -> String {
    (0..ID_LEN)
        .map(|_| char::from(ID_LETTERS[rand::random_range(0..ID_LETTERS.len())]))
        .collect()
}

#[cfg(test)]
mod tests {
    use overlay_api::NetnsSpec;
    use overlay_core::model::{MacAddr, Vni};

    use super::*;

    fn ask(name: Option<&str>, service: Option<&str>) -> ContainerAdd {
        ContainerAdd {
            name: name.map(str::to_owned),
            network: "n".into(),
            netns: NetnsSpec::Pid(1),
            aliases: Vec::new(),
            service: service.map(str::to_owned),
            resolv_conf: false,
            ip: None,
            mac: None,
            ifname: "eth0".into(),
            attachment: None,
            publish: Vec::new(),
            limit: None,
            ingress_limit: None,
            allow_ips: Vec::new(),
            allow_prefixes: Vec::new(),
            pod: None,
            config_differences: Vec::new(),
            runtime_binds_ports: false,
        }
    }

    fn task(name: &str, service: &str) -> (HostId, Endpoint) {
        let endpoint = Endpoint {
            name: name.into(),
            vni: Vni::MAX,
            mac: MacAddr([2, 0, 0, 0, 0, 1]),
            ips: Vec::new(),
            aliases: Vec::new(),
            service: Some(service.into()),
            router: false,
            unready: false,
            network_id: None,
            swarm_vip: None,
            assigned: None,
            task_spec: None,
            stack: overlay_core::model::Stack::None,
        };
        (HostId(1), endpoint)
    }

    #[test]
    fn tasks_take_the_lowest_free_slot() {
        let others = [
            task("Web.1.a", "Web"),
            task("web.3", "web"),
            task("web.2.b", "other"),
            task("web.x", "web"),
        ];
        let name = of_container(&ask(None, Some("web")), &others).unwrap();
        let id = name.strip_prefix("web.2.").unwrap();
        assert_eq!(id.len(), ID_LEN);
        assert!(id.bytes().all(|b| ID_LETTERS.contains(&b)));
    }

    #[test]
    fn the_longest_service_name_has_tasks() {
        let service = "w".repeat(63);
        let mut others = Vec::new();
        for slot in 1..=11 {
            let name = of_container(&ask(None, Some(&service)), &others).unwrap();
            assert_eq!(name.rsplit('.').nth(1), Some(slot.to_string().as_str()));
            others.push(task(&name, &service));
        }
    }

    #[test]
    fn what_is_no_name_is_refused() {
        let of = |ask: &ContainerAdd| of_container(ask, &[]);
        assert_eq!(of(&ask(Some("a.1"), Some("web"))).unwrap(), "a.1");
        assert!(of(&ask(None, None)).is_err());
        assert!(of(&ask(Some("a b"), None)).is_err());
        assert!(of(&ask(None, Some(&"w".repeat(64)))).is_err());
        let mut bad = ask(Some("a"), None);
        bad.aliases = vec!["ok".into(), "-no".into()];
        assert!(of(&bad).is_err());
    }
}
