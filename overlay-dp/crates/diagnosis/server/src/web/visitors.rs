//! Who may look at the status page and the metrics.

use std::net::IpAddr;

use axum::http::header::HOST;
use axum::http::{HeaderMap, uri::Authority};
use ipnetwork::IpNetwork;
use overlay_core::model::SubnetAlias;

/// Everyone who can reach the address has access, except for containers, and other sites' pages that use DNS rebinding.
#[derive(Clone, Debug, Default)]
pub struct Visitors {
    /// Host names under which the page may be opened, besides `localhost` and IP addresses.
    pub names: Vec<String>,
    /// Whether containers have access, too.
    pub containers: bool,
}

impl Visitors {
    /// Allows the host's name, alone and in its search domains, and the names in `more`.
    pub fn new(host: &str, search: &[String], more: Vec<String>, containers: bool) -> Visitors {
        let mut names = more;
        names.push(host.to_owned());
        names.extend(search.iter().map(|domain| format!("{host}.{domain}")));
        Visitors { names, containers }
    }

    /// Whether the request's `Host` names this page. With DNS rebinding, it names the other site.
    pub fn is_meant(&self, headers: &HeaderMap) -> bool {
        let Some(host) = headers.get(HOST) else {
            return true;
        };
        let authority = host.to_str().ok().and_then(|h| h.parse::<Authority>().ok());
        authority.is_some_and(|authority| {
            let host = authority.host().trim_matches(['[', ']']);
            let host = host.trim_suffix('.');
            let mut names = self.names.iter().map(String::as_str).chain(["localhost"]);
            names.any(|name| name.eq_ignore_ascii_case(host)) || host.parse::<IpAddr>().is_ok()
        })
    }

    /// Whether a client at this address has access. `subnets` are those of the containers.
    pub fn lets_in(&self, address: IpAddr, subnets: impl IntoIterator<Item = IpNetwork>) -> bool {
        let address = address.to_canonical();
        let is_container = SubnetAlias::is_alias(address)
            || subnets.into_iter().any(|subnet| subnet.contains(address));
        self.containers || !is_container
    }
}

#[cfg(test)]
mod tests {
    use axum::http::HeaderValue;

    use super::*;

    #[test]
    fn other_sites_names_are_refused() {
        let search = ["corp.example".to_owned()];
        let visitors = Visitors::new("host1", &search, vec!["metrics.example".to_owned()], false);
        let meant = |host: &'static str| {
            let mut headers = HeaderMap::new();
            headers.insert(HOST, HeaderValue::from_static(host));
            visitors.is_meant(&headers)
        };
        for good in [
            "localhost",
            "LocalHost:9478",
            "127.0.0.1:9478",
            "[::1]:9478",
            "172.31.1.5",
            "Host1:9478",
            "host1.corp.example.",
            "metrics.example",
        ] {
            assert!(meant(good), "{good}");
        }
        for bad in [
            "evil.example",
            "evil.example:9478",
            "localhost.evil.example",
            "host1.evil.example",
            "",
            "a b",
        ] {
            assert!(!meant(bad), "{bad}");
        }
        assert!(visitors.is_meant(&HeaderMap::new()));
    }

    #[test]
    fn containers_stay_out_unless_asked_for() {
        let subnets = || ["10.0.0.0/24".parse().unwrap(), "fd00::/64".parse().unwrap()];
        let lets_in = |containers, address: &str| {
            let visitors = Visitors::new("host1", &[], Vec::new(), containers);
            visitors.lets_in(address.parse().unwrap(), subnets())
        };
        for container in ["10.0.0.2", "::ffff:10.0.0.2", "fd00::2"] {
            assert!(!lets_in(false, container) && lets_in(true, container));
        }
        assert!(lets_in(false, "172.31.1.5"));
    }
}
