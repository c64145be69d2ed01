//! The host's resolv.conf, read as the C library reads it (resolv.conf(5)).

use std::fs::Metadata;
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, SocketAddrV6};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use nix::net::if_::if_nametoindex;
use parking_lot::Mutex;

/// The C library doesn't ask more resolvers either.
const MAX_SERVERS: usize = 3;

/// The search domains in a resolv.conf. The last line with any counts.
pub fn search_domains(path: &Path) -> Vec<String> {
    Settings::read(path).unwrap_or_default().search
}

/// The resolvers in the text of a resolv.conf.
pub fn name_servers(text: &str) -> Vec<IpAddr> {
    let servers = Settings::parse(text).servers;
    servers.into_iter().map(|(ip, _)| ip).collect()
}

/// The file, which is read again when it has changed.
#[derive(Debug)]
pub(crate) struct ResolvConf {
    path: PathBuf,
    read: Mutex<(Option<Stamp>, Arc<Settings>)>,
}

/// Device, inode, size and modification time, which show a change.
type Stamp = (u64, u64, u64, i64, i64);

/// What the file says.
#[derive(Debug, Default)]
pub(crate) struct Settings {
    /// The resolvers, each with its zone if it has one, as in `fe80::1%eth0`.
    servers: Vec<(IpAddr, Option<String>)>,
    pub search: Vec<String>,
    /// Whether the file has `options use-vc`.
    pub tcp_only: bool,
    /// The number of dots with which a name is first tried as it is.
    pub ndots: Option<usize>,
}

impl ResolvConf {
    pub fn new(path: PathBuf) -> ResolvConf {
        ResolvConf {
            path,
            read: Mutex::default(),
        }
    }

    /// The current settings. A missing file counts as empty. After another error, the last ones stay.
    pub fn settings(&self) -> Arc<Settings> {
        let stamp = std::fs::metadata(&self.path).ok().map(stamp);
        let mut read = self.read.lock();
        if stamp.is_none() || read.0 != stamp {
            match Settings::read(&self.path) {
                Ok(settings) => *read = (stamp, Arc::new(settings)),
                Err(_) if read.1.servers.is_empty() => read.1 = Arc::new(Settings::parse("")),
                Err(_) => {}
            }
        }
        Arc::clone(&read.1)
    }
}

impl Settings {
    /// The resolvers' addresses. Zones are looked up each time, because an interface that is
    /// created again has another index.
    pub fn addresses(&self, port: u16) -> impl Iterator<Item = SocketAddr> {
        self.servers.iter().map(move |server| match server {
            (IpAddr::V6(ip), Some(zone)) => {
                let index = if_nametoindex(zone.as_str()).or_else(|_| zone.parse());
                SocketAddrV6::new(*ip, port, 0, index.unwrap_or(0)).into()
            }
            (ip, _) => SocketAddr::new(*ip, port),
        })
    }

    fn read(path: &Path) -> io::Result<Settings> {
        let bytes = match std::fs::read(path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
            read => read?,
        };
        Ok(Settings::parse(&String::from_utf8_lossy(&bytes)))
    }

    pub fn parse(text: &str) -> Settings {
        let mut settings = Settings::default();
        for line in text.lines() {
            let line = line.split(['#', ';']).next().unwrap_or_default();
            let mut words = line.split_whitespace();
            match words.next() {
                Some("nameserver") => settings.servers.extend(words.next().and_then(server)),
                Some("search" | "domain") => {
                    let names = words.map(|name| name.trim_end_matches('.'));
                    let names = names.filter(|name| !name.is_empty());
                    settings.search = names.map(str::to_owned).collect();
                }
                Some("options") => {
                    for word in words {
                        settings.tcp_only |= word == "use-vc";
                        if let Some(number) = word.strip_prefix("ndots:") {
                            settings.ndots = number.parse().ok();
                        }
                    }
                }
                _ => {}
            }
        }
        settings.servers.truncate(MAX_SERVERS);
        if settings.servers.is_empty() {
            settings.servers.push((Ipv4Addr::LOCALHOST.into(), None));
        }
        settings
    }
}

fn server(word: &str) -> Option<(IpAddr, Option<String>)> {
    let mut parts = word.splitn(2, '%');
    Some((parts.next()?.parse().ok()?, parts.next().map(str::to_owned)))
}

fn stamp(file: Metadata) -> Stamp {
    (
        file.dev(),
        file.ino(),
        file.len(),
        file.mtime(),
        file.mtime_nsec(),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn addresses(settings: &Settings) -> Vec<String> {
        settings.addresses(53).map(|it| it.to_string()).collect()
    }

    #[test]
    fn a_failed_read_keeps_the_last_settings() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("resolv.conf");
        let conf = ResolvConf::new(path.clone());
        std::fs::write(&path, "search example.com").unwrap();
        assert_eq!(conf.settings().search, ["example.com"]);
        std::fs::remove_file(&path).unwrap();
        std::fs::create_dir(&path).unwrap();
        assert_eq!(conf.settings().search, ["example.com"]);
        std::fs::remove_dir(&path).unwrap();
        assert!(conf.settings().search.is_empty());
    }

    #[test]
    fn search_domains_are_those_of_the_last_line() {
        let search = |text| Settings::parse(text).search;
        let text = "domain old\nsearch corp.example. lan # ours\nnameserver ::1\n";
        assert_eq!(search(text), ["corp.example", "lan"]);
        assert!(search("search old\nsearch .\n").is_empty());
    }

    #[test]
    fn the_first_three_valid_resolvers_count_with_their_zones() {
        let text = "# nameserver 192.0.2.7\n nameserver 192.0.2.1 # first\nnameserver bad\nnameserver\n\
                    nameserver fe80::1%lo\nnameserver fe80::2%77\nnameserver 192.0.2.4\n";
        let wanted = ["192.0.2.1:53", "[fe80::1%1]:53", "[fe80::2%77]:53"];
        assert_eq!(addresses(&Settings::parse(text)), wanted);
    }

    #[test]
    fn the_file_is_read_again_and_without_resolvers_means_the_local_one() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("resolv.conf");
        let conf = ResolvConf::new(path.clone());
        for (text, wanted) in [
            ("nameserver 192.0.2.9\n", "192.0.2.9:53"),
            ("search x\n", "127.0.0.1:53"),
            ("nameserver ::1\n", "[::1]:53"),
        ] {
            std::fs::write(&path, text).unwrap();
            assert_eq!(addresses(&conf.settings()), [wanted]);
        }
        std::fs::remove_file(&path).unwrap();
        assert_eq!(addresses(&conf.settings()), ["127.0.0.1:53"]);
    }
}
