//! Tables of `host`, `cluster` and `verify`.

use std::time::SystemTime;

use overlay_api::admin::{ClusterInfo, HostDetail, HostInfo};
use overlay_api::findings::Finding;
use time::OffsetDateTime;

use super::{containers, list, table, vtep_address};

/// `host ls`
pub fn hosts(hosts: &[HostInfo]) -> String {
    let table = table(
        ["NAME", "ID", "ROLE", "STATE", "VTEP", "RTT", "VERSION"],
        hosts.iter().map(|h| {
            [
                format!("{}{}", h.name, if h.this { " *" } else { "" }),
                h.id.to_string(),
                role(h).to_owned(),
                h.state.clone(),
                vtep_address(h.vtep),
                h.rtt_us
                    .map_or("-".into(), |us| format!("{:.2} ms", us as f64 / 1000.0)),
                version(h),
            ]
        }),
    );
    let table = table + &problems(hosts);
    let outdated = hosts.iter().filter(|host| host.outdated);
    let outdated: Vec<&str> = outdated.map(|host| host.name.as_str()).collect();
    match outdated.is_empty() {
        true => table,
        false => format!(
            "{table}\n\nNewer features are unavailable until these hosts are upgraded: {}.",
            outdated.join(", ")
        ),
    }
}

/// A paragraph with the hosts' faults, if they have any.
fn problems(hosts: &[HostInfo]) -> String {
    let lines = hosts.iter().flat_map(|host| {
        let line = |problem| format!("\n{}: {problem}", host.name);
        host.problems.iter().map(line)
    });
    let lines: String = lines.collect();
    if lines.is_empty() {
        lines
    } else {
        format!("\n{lines}")
    }
}

fn version(host: &HostInfo) -> String {
    host.version.clone().unwrap_or_else(|| "-".to_owned())
}

fn role(host: &HostInfo) -> &'static str {
    match (host.manager, host.leader) {
        (true, true) => "manager (leader)",
        (true, false) => "manager",
        (false, _) => "worker",
    }
}

/// `host inspect`
pub fn host_details(details: &[HostDetail]) -> String {
    let one = |d: &HostDetail| {
        let h = &d.host;
        let addresses = d
            .addresses
            .iter()
            .map(|a| [a.network.clone(), a.count.to_string(), list(&a.leased)]);
        format!(
            "{}\n  id           {}\n  role         {}\n  state        {}\n  VTEP         {}\n  \
             version      {}\n  certificate  {}\n  ports        data {}, ESP {}, control {}, gossip {} (udp){}\n\n{}\n\n{}",
            h.name,
            h.id,
            role(h),
            h.state,
            vtep_address(h.vtep),
            version(h),
            certificate(d, SystemTime::now()),
            d.data_port,
            d.esp_port,
            d.control_port,
            d.gossip_port,
            problems(std::slice::from_ref(h)),
            table(["NETWORK", "LEASED", "ADDRESSES"], addresses),
            containers(&d.containers),
        )
    };
    details.iter().map(one).collect::<Vec<_>>().join("\n\n")
}

/// The certificate's expiry: how many days are left, and the date.
fn certificate(d: &HostDetail, now: SystemTime) -> String {
    let end = d.certificate_end.and_then(|end| i64::try_from(end).ok());
    let date = end.and_then(|end| OffsetDateTime::from_unix_timestamp(end).ok());
    let Some(end) = date else {
        return "unknown: not connected to it".to_owned();
    };
    let left = end - OffsetDateTime::from(now);
    let when = match left.is_negative() {
        false => format!("expires in {} days", left.whole_days()),
        true => format!("expired {} days ago", -left.whole_days()),
    };
    let date = end.date();
    match d.host.this {
        true => format!("{when}, on {date}"),
        // That host may have renewed it since.
        false => format!("{when}, on {date}, as of its last connection to this host"),
    }
}

/// `cluster status`
pub fn cluster(c: &ClusterInfo) -> String {
    let agree = match (c.quorum, c.may_fail) {
        (true, 0) => "yes; no manager may fail: see 'overlay-dp host promote'".to_owned(),
        (true, 1) => "yes; one manager may fail".to_owned(),
        (true, n) => format!("yes; {n} managers may fail"),
        (false, _) => "NO: too few managers can be reached and store changes; existing traffic continues, networks \
                       and new addresses have to wait"
            .to_owned(),
    };
    let leader = c.managers.iter().find(|m| Some(m.id) == c.leader);
    let broken = c.broken.iter();
    let broken: String = broken
        .map(|(name, why)| format!("\nBROKEN     {name} can't store changes: {why}"))
        .collect();
    let silent = match c.silent.is_empty() {
        true => String::new(),
        false => format!(
            "\nSILENT     no answer to the leader from {}",
            c.silent.join(", ")
        ),
    };
    let problems = String::from_iter(c.problems.iter().map(|text| format!("\nPROBLEM    {text}")));
    let backup = c.backup.as_ref().map_or_else(String::new, |backup| {
        let (hours, minutes) = (backup.age_s / 3600, backup.age_s / 60 % 60);
        format!(
            "\nbackup     {hours} h {minutes} min old: {}",
            backup.path.display()
        )
    });
    let paths = c.nat_traversal.as_ref().map(crate::nat_traversal::render);
    let paths = paths.map_or_else(String::new, |text| format!("\n\n{text}"));
    let encryption = match c.encryption {
        true => "\nencryption on for all networks",
        false => "",
    };
    let rotating = match c.rotating_ca {
        true => {
            "\nCA         being replaced; if no 'overlay-dp cluster rotate-ca' runs, run it again"
        }
        false => "",
    };
    let conflicts = super::recovery::conflicts(&c.conflicts);
    let recovery = c.last_recovery.as_ref().map(super::recovery::details);
    let recovery = recovery.map_or_else(String::new, |details| {
        format!(
            "\n\nThe last recovery on this host:\n{}",
            details.trim_end()
        )
    });
    format!(
        "hosts      {}\nnetworks   {}\nversion    {}\nleader     {}\nquorum     {agree}{encryption}{backup}{silent}{broken}{conflicts}{problems}{rotating}\n\n{}{paths}{recovery}",
        c.hosts,
        c.networks,
        c.version,
        leader.map_or("unknown", |m| m.name.as_str()),
        hosts(&c.managers),
    )
}

/// `verify`
pub fn findings(found: &[Finding]) -> String {
    if found.is_empty() {
        return "No differences found.".to_owned();
    }
    table(
        ["WHERE", "WHAT", "DIFFERENCE", "REPAIRED"],
        found.iter().map(|f| {
            [
                f.place.clone(),
                f.subject.clone(),
                f.text(),
                if f.repaired { "yes" } else { "no" }.to_owned(),
            ]
        }),
    )
}
