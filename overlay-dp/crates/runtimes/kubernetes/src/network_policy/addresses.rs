//! Finds out which pod has which address. The cluster's endpoints say which addresses are in use.
//! The API server is no substitute: it learns of addresses late, and still lists those of pods that
//! are gone.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::net::IpAddr;

use ipnetwork::IpNetwork;

use super::compile::Addresses;
use super::objects::{Key, Pod};

/// The pod that an endpoint is named after: `web.shop` is the pod `web` in the namespace `shop`.
pub fn pod_of(endpoint: &str) -> Option<Key> {
    let (name, namespace) = endpoint.rsplit_once('.')?;
    Some(Key {
        namespace: namespace.to_owned(),
        name: name.to_owned(),
    })
}

/// Returns the addresses of all pods. `here` are this host's pods as named by their runtime, and
/// `endpoints` are all of the cluster's.
pub fn of_pods(
    pods: &BTreeMap<Key, Pod>,
    here: Addresses,
    endpoints: &[(String, Vec<IpAddr>)],
    subnets: &[IpNetwork],
) -> Addresses {
    let mut all = here;
    let mut taken: HashSet<IpAddr> = all.values().flatten().copied().collect();
    let mut unnamed: HashMap<IpAddr, &[IpAddr]> = HashMap::new();
    let renamed = renamed(pods, endpoints);
    let successors: HashSet<&Key> = renamed.values().copied().collect();
    for (name, ips) in endpoints {
        if ips.iter().any(|ip| taken.contains(ip)) {
            continue;
        }
        let by_name =
            || pod_of(name).filter(|pod| pods.contains_key(pod) && !successors.contains(pod));
        let by_unique_name = renamed.get(name.as_str()).map(|pod| (*pod).clone());
        match by_unique_name.or_else(by_name) {
            Some(pod) => {
                taken.extend(ips);
                all.entry(pod).or_default().extend(ips);
            }
            // Perhaps the pod's name is too long for an endpoint. Its address identifies it.
            None => unnamed.extend(ips.iter().map(|ip| (*ip, &ips[..]))),
        }
    }
    for (key, pod) in pods {
        if all.contains_key(key) {
            continue;
        }
        let mut ips: Vec<IpAddr> = Vec::new();
        for ip in pod.ips.iter().filter(|ip| !taken.contains(ip)) {
            match unnamed.get(ip) {
                Some(known) => ips.extend(*known),
                // Its host hasn't announced the endpoint yet.
                None if subnets.iter().any(|subnet| subnet.contains(*ip)) => ips.push(*ip),
                None => {}
            }
        }
        if !ips.is_empty() {
            taken.extend(&ips);
            all.insert(key.clone(), ips);
        }
    }
    all
}

/// The pods whose endpoints have their [unique names](overlay_api::Pod::unique_name), by these
/// names. The endpoint with such a pod's usual name belongs to a predecessor.
fn renamed<'a>(
    pods: &'a BTreeMap<Key, Pod>,
    endpoints: &'a [(String, Vec<IpAddr>)],
) -> HashMap<&'a str, &'a Key> {
    let names = endpoints.iter().map(|(name, _)| name.as_str());
    let names: HashSet<&str> = names.filter(|name| !name.contains('.')).collect();
    if names.is_empty() {
        return HashMap::new();
    }
    let find = |(key, pod): (&'a Key, &Pod)| {
        let named = overlay_api::Pod {
            namespace: key.namespace.clone(),
            name: key.name.clone(),
            uid: Some(pod.static_uid.as_ref().unwrap_or(&pod.uid).clone()),
        };
        Some((*names.get(&*named.unique_name()?)?, key))
    };
    pods.iter().filter_map(find).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(name: &str) -> Key {
        pod_of(&format!("{name}.shop")).unwrap()
    }

    fn ips(list: &[&str]) -> Vec<IpAddr> {
        list.iter().map(|ip| ip.parse().unwrap()).collect()
    }

    #[test]
    fn a_predecessor_with_the_same_name_is_not_the_pod() {
        let pod = Pod {
            uid: "2".to_owned(),
            ..Pod::default()
        };
        let named = overlay_api::Pod {
            namespace: "shop".to_owned(),
            name: "db-0".to_owned(),
            uid: Some(pod.uid.clone()),
        };
        let endpoints = [
            ("db-0.shop".to_owned(), ips(&["10.244.0.2"])),
            (named.unique_name().unwrap().into(), ips(&["10.244.0.3"])),
        ];
        let found = of_pods(
            &[(key("db-0"), pod)].into(),
            Addresses::new(),
            &endpoints,
            &[],
        );
        assert_eq!(found, [(key("db-0"), ips(&["10.244.0.3"]))].into());
    }

    #[test]
    fn endpoints_say_who_has_an_address_now() {
        let pod = |list: &[&str]| Pod {
            ips: ips(list),
            ..Pod::default()
        };
        let pods: BTreeMap<Key, Pod> = [
            ("here", pod(&["10.244.0.9"])),
            ("web", pod(&[])),
            // This pod is gone, and another one has its address.
            ("job", pod(&["10.244.0.3"])),
            ("a-pod-with-a-long-name", pod(&["10.244.0.4"])),
            ("untold", pod(&["10.244.0.5"])),
            ("on-the-host", pod(&["172.31.1.5"])),
        ]
        .map(|(name, pod)| (key(name), pod))
        .into();
        let endpoints = [
            ("here.shop", ips(&["10.244.0.2", "fe80::2"])),
            ("web.shop", ips(&["10.244.0.3", "fe80::3"])),
            ("0123456789ab", ips(&["10.244.0.4", "fe80::4"])),
            ("container", ips(&["10.244.0.6"])),
        ]
        .map(|(name, ips)| (name.to_owned(), ips));
        let here = [(key("here"), ips(&["10.244.0.2"]))].into();
        let subnets = ["10.244.0.0/16".parse().unwrap()];
        let wanted: Addresses = [
            ("here", ips(&["10.244.0.2"])),
            ("web", ips(&["10.244.0.3", "fe80::3"])),
            ("a-pod-with-a-long-name", ips(&["10.244.0.4", "fe80::4"])),
            ("untold", ips(&["10.244.0.5"])),
        ]
        .map(|(name, ips)| (key(name), ips))
        .into();
        assert_eq!(of_pods(&pods, here, &endpoints, &subnets), wanted);
    }
}
