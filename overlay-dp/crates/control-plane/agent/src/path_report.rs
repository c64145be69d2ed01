//! Turns the hosts' verdicts on their paths into a [`PathReport`]. No I/O.

use std::collections::{BTreeMap, HashMap};
use std::net::IpAddr;

use anyhow::Result;
use overlay_api::paths::{PathCheck, PathReport};
use overlay_core::model::{Host, HostId};
use serde::{Deserialize, Serialize};

/// Whether one host's packets reach another.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Verdict {
    /// They arrive.
    Open,
    /// They are lost on the way to this address.
    Closed(IpAddr),
    /// They are lost on a path through NAT.
    ClosedNatPath,
    /// They couldn't be probed, for this reason.
    Unknown(String),
}

/// One host's verdicts, by destination.
pub type Verdicts = Vec<(HostId, Verdict)>;

/// Describes all paths that aren't proven. Senders with the same verdict on a host share a line.
pub fn summarize(hosts: &[(Host, Result<Verdicts>)], check: PathCheck) -> PathReport {
    let port_of = |host: &Host| {
        if check.encrypted {
            host.esp_port
        } else {
            host.data_port
        }
    };
    let (mut report, mut responders) = (PathReport::default(), Vec::new());
    for (host, verdicts) in hosts {
        match verdicts {
            Ok(verdicts) => {
                responders.push((host, verdicts.iter().cloned().collect::<HashMap<_, _>>()));
            }
            // The others' verdicts on this host don't count, because it may be switched off.
            Err(error) => report.unchecked.push(format!(
                "port {}/udp to and from {} was not checked ({error:#}): start or upgrade its agent",
                port_of(host),
                host.name
            )),
        }
    }
    let missing = Verdict::Unknown("no result in time".to_owned());
    for (to, _) in &responders {
        let mut senders: BTreeMap<&Verdict, Vec<&str>> = BTreeMap::new();
        for (from, verdicts) in responders.iter().filter(|(from, _)| from.id != to.id) {
            let verdict = verdicts.get(&to.id).unwrap_or(&missing);
            senders.entry(verdict).or_default().push(&from.name);
        }
        let port = port_of(to);
        for (verdict, names) in senders {
            let path = format!("from {} to {}", names.join(", "), to.name);
            match verdict {
                Verdict::Open => {}
                Verdict::Closed(ip) if check.encrypted => report.closed.push(format!(
                    "encrypted packets {path} are lost: allow {port}/udp to {ip}"
                )),
                Verdict::Closed(ip) => report.closed.push(format!(
                    "VXLAN probes {path} get no reply: allow {port}/udp to {ip}, and its replies"
                )),
                Verdict::ClosedNatPath => report.closed.push(format!(
                    "packets {path} are lost on their path through NAT: see 'overlay-dp doctor' on \
                     these hosts"
                )),
                Verdict::Unknown(reason) => report.unchecked.push(format!(
                    "port {port}/udp {path} was not checked ({reason}): see 'overlay-dp verify' on \
                     these hosts, and try again"
                )),
            }
        }
    }
    report
}

#[cfg(test)]
mod tests {
    use anyhow::anyhow;

    use super::*;

    fn host(number: u8) -> Host {
        Host {
            id: HostId(number.into()),
            name: format!("h{number}"),
            vtep: [192, 0, 2, number].into(),
            data_port: 4789,
            esp_port: 4500,
            control_port: 2377,
            gossip_port: 7946,
            manager: false,
        }
    }

    #[test]
    fn a_path_without_a_verdict_is_never_clean() {
        let open = |number| (host(number).id, Verdict::Open);
        let closed = |number| (host(number).id, Verdict::Closed(host(number).vtep));
        let hosts = [
            (host(1), Ok(vec![open(2), closed(3), closed(4)])),
            (host(2), Ok(vec![open(1), closed(3), open(4)])),
            (host(3), Ok(vec![open(1)])),
            (host(4), Err(anyhow!("its agent is down"))),
        ];
        let report = summarize(&hosts, PathCheck { encrypted: true });
        assert_eq!(
            report.closed,
            ["encrypted packets from h1, h2 to h3 are lost: allow 4500/udp to 192.0.2.3"]
        );
        assert!(
            matches!(&report.unchecked[..], [down, late] if down.contains("h4") && late.contains("from h3 to h2")),
            "{report:?}"
        );
    }
}
