//! Looks up a name as a container's C library would, for `trace`.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use futures_util::future::join_all;
use tokio::time::timeout;

use crate::resolv::Settings;
use crate::{Question, addresses_in, is_answer, upstream};

/// How long the servers may take together. Docker's resolver gives each of its own four seconds.
const TIMEOUT: Duration = Duration::from_secs(5);
/// The most search domains that are tried.
const MAX_DOMAINS: usize = 32;

/// The result of a lookup.
#[derive(Debug, PartialEq, Eq)]
pub enum Lookup {
    /// The hosts file has these addresses.
    InHostsFile(Vec<IpAddr>),
    /// DNS has addresses, those of IPv4 first.
    Found {
        /// The name, which may have got a search domain.
        name: String,
        /// Its addresses.
        addresses: Vec<IpAddr>,
    },
    /// The name doesn't exist, or has no address.
    Missing,
    /// All servers have failed, or are silent.
    Failed,
}

/// Looks up a name with the contents of these two files, in the calling thread's network namespace.
///
/// # Errors
/// Fails at the limit for open files.
pub fn look_up(name: &str, hosts: &str, resolv_conf: &str) -> io::Result<Lookup> {
    let listed = in_hosts_file(name, hosts);
    if !listed.is_empty() {
        return Ok(Lookup::InHostsFile(listed));
    }
    let settings = Settings::parse(resolv_conf);
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    Ok(runtime.block_on(async {
        timeout(TIMEOUT, search(name, &settings))
            .await
            .unwrap_or(Lookup::Failed)
    }))
}

async fn search(name: &str, settings: &Settings) -> Lookup {
    let (servers, mut result) = (Vec::from_iter(settings.addresses(53)), Lookup::Missing);
    for name in candidates(name, settings) {
        let questions = Question::for_addresses(&format!("{name}."));
        let answers = join_all(
            questions
                .iter()
                .map(|question| query_servers(&servers, question, settings.tcp_only)),
        )
        .await;
        let addresses = Vec::from_iter(answers.iter().flatten().flatten().copied());
        if !addresses.is_empty() {
            return Lookup::Found { name, addresses };
        }
        if answers.contains(&None) {
            result = Lookup::Failed;
        }
    }
    result
}

/// The addresses from the first server that answers.
async fn query_servers(
    servers: &[SocketAddr],
    question: &Question,
    tcp_only: bool,
) -> Option<Vec<IpAddr>> {
    let limit = TIMEOUT.mul_f32(0.9 / servers.len() as f32);
    for server in servers {
        if let Ok(Ok(reply)) = timeout(limit, upstream::ask(*server, question, tcp_only)).await
            && is_answer(&reply.message)
        {
            return Some(
                addresses_in(question, &reply.message)
                    .iter()
                    .map(|(ip, _)| *ip)
                    .collect(),
            );
        }
    }
    None
}

fn in_hosts_file(name: &str, hosts: &str) -> Vec<IpAddr> {
    let address = |line: &str| {
        let mut words = line.split('#').next()?.split_whitespace();
        let ip = words.next()?.parse().ok()?;
        words
            .any(|word| word.eq_ignore_ascii_case(name))
            .then_some(ip)
    };
    hosts.lines().filter_map(address).collect()
}

/// The full names, in the order in which they are tried.
fn candidates(name: &str, settings: &Settings) -> Vec<String> {
    if let Some(absolute) = name.strip_suffix('.') {
        return vec![absolute.to_owned()];
    }
    let domains = settings.search.iter().take(MAX_DOMAINS);
    let mut all = Vec::from_iter(domains.map(|domain| format!("{name}.{domain}")));
    let is_first = name.matches('.').count() >= settings.ndots.unwrap_or(1);
    all.insert(if is_first { 0 } else { all.len() }, name.to_owned());
    all
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ndots_decides_whether_search_domains_come_first() {
        for (name, options, expected) in [
            ("db", "", "db.lan db"),
            ("db", "ndots:0", "db db.lan"),
            ("db.shop", "", "db.shop db.shop.lan"),
            ("db.shop", "edns0 ndots:5", "db.shop.lan db.shop"),
            ("db.", "", "db"),
        ] {
            let settings = Settings::parse(&format!("search lan\noptions {options}"));
            assert_eq!(candidates(name, &settings).join(" "), expected);
        }
    }

    #[test]
    fn the_hosts_file_needs_no_server() {
        let hosts = "# 192.0.2.1 db\n192.0.2.2 db2 # db\n192.0.2.3\told DB\r\nbad db\n";
        let expected = Lookup::InHostsFile(vec![[192, 0, 2, 3].into()]);
        assert_eq!(look_up("db", hosts, "").unwrap(), expected);
    }
}
