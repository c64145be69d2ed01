//! Finds the uplink at the start, and waits for it.
//!
//! At boot, an interface or its address may come late. If a service manager runs the agent, it
//! waits for them, since a restart wouldn't find more. Whoever runs `attach` by hand is told what
//! is missing.

use std::net::IpAddr;
use std::time::{Duration, Instant};

use anyhow::{Result, bail};
use overlay_cluster::StoredSummary;
use overlay_common::wire::Family;
use overlay_host::uplink::family_of;
use overlay_host::{DefaultUplink, Netlink, Routed, Uplink, UplinkSpec};
use tokio::time::{sleep, timeout};

use super::uplink::PEERS;
use super::uplink_record;
use crate::join::{address_of, literal};
use crate::local::LocalState;
use crate::options::Options;
use crate::process::service_manager;

/// How long to hold back services that start after the agent, such as Docker.
const OTHERS_WAIT: Duration = Duration::from_secs(120);
/// How often to look for the uplink.
const PERIOD: Duration = Duration::from_millis(500);
/// How long to wait for a better address than one that is there. SLAAC is often faster than DHCP.
const SETTLE: Duration = Duration::from_secs(10);
/// How long a resolver may take.
const RESOLVER_WAIT: Duration = Duration::from_secs(5);

/// Finds the uplink.
///
/// # Errors
/// Returns an error if there is no usable uplink. Under a service manager, waits for one instead if
/// it may still come.
pub async fn find(host: &Netlink, options: &Options) -> Result<Uplink> {
    let began = Instant::now();
    let mut others_wait = true;
    let mut said = String::new();
    let (known, mut settling) = (read_spec(options)?, None);
    loop {
        let problem = match look(host, options, known.clone()).await {
            Ok((uplink, why)) => match awaited(&known, uplink.addr) {
                Some(better)
                    if service_manager::is_there()
                        && settling.get_or_insert_with(Instant::now).elapsed() < SETTLE =>
                {
                    format!(
                        "{} has {}, but {better} may still come",
                        uplink.holder, uplink.addr
                    )
                }
                _ => {
                    log_choice(&uplink, why);
                    return Ok(uplink);
                }
            },
            Err(error) if service_manager::is_there() && error.may_pass() => error.to_string(),
            Err(error) => return Err(error.into()),
        };
        let reason = format!("waiting for the uplink: {problem}");
        if others_wait && began.elapsed() >= OTHERS_WAIT {
            others_wait = false;
            service_manager::ready(&reason);
            tracing::warn!(
                "services that start after overlay-dp, such as Docker, are no longer \
                            held back"
            );
            said.clear();
        }
        if reason != said {
            tracing::warn!("{reason}");
            service_manager::begins_within(&reason, OTHERS_WAIT * 2);
            said = reason;
        }
        sleep(PERIOD).await;
    }
}

/// What the options and the state directory say about the uplink.
fn read_spec(options: &Options) -> Result<UplinkSpec> {
    let dir = options.instance.state_dir();
    // Problems with these files are reported when they are opened later.
    let stored = overlay_cluster::stored(&options.instance.cluster_dir()).unwrap_or(None);
    let local = dir.exists().then(|| LocalState::load(&dir).ok()).flatten();
    let previous_name = local.and_then(|local| local.uplink().map(str::to_owned));
    let own = stored.as_ref().and_then(own_address);
    let join = options.join.as_deref().and_then(literal);
    let peers = stored.iter().flat_map(|it| &it.peers).copied();
    let me = stored.as_ref().and_then(|it| it.host.as_ref());
    Ok(UplinkSpec {
        roams: options.chooses_uplink() && me.is_some_and(|me| me.is_behind_nat()),
        iface: options.iface.clone(),
        advertise: options.advertise,
        family: join
            .or_else(|| typical_address(stored.as_ref()?))
            .map(family_of),
        previous: uplink_record::load(options, previous_name.clone().zip(own))?,
        previous_name,
        peers: join.into_iter().chain(peers).take(PEERS).collect(),
    })
}

/// An address of the cluster's family. Releases up to 0.2.0 may have recorded one of the other
/// family for a host, so the other hosts count first.
fn typical_address(stored: &StoredSummary) -> Option<IpAddr> {
    let (v4, v6): (Vec<IpAddr>, Vec<IpAddr>) = stored.peers.iter().partition(|ip| ip.is_ipv4());
    let most = if v6.len() > v4.len() { v6 } else { v4 };
    most.first().copied().or(own_address(stored))
}

fn own_address(stored: &StoredSummary) -> Option<IpAddr> {
    let host = stored.host.as_ref().filter(|host| !host.is_behind_nat());
    host.map(|host| host.vtep)
}

/// Also returns why the interface was chosen, unless the user has named it.
async fn look(
    host: &Netlink,
    options: &Options,
    mut spec: UplinkSpec,
) -> overlay_host::Result<(Uplink, Option<&'static str>)> {
    spec.peers = without_own(host, spec.peers).await;
    // A member must not wait for DNS, and knows other hosts anyway.
    if let Some(join) = options.join.as_deref().filter(|_| spec.peers.is_empty()) {
        spec.peers = without_own(host, resolve(join).await).await;
        if spec.peers.first().is_some_and(IpAddr::is_ipv6) {
            spec.family = spec.family.or(Some(Family::V6));
        }
    }
    if let Some(uplink) = Uplink::find(host, &spec).await? {
        let why = if spec.iface.as_ref() == Some(&uplink.name) {
            None
        } else if uplink.holder != uplink.name {
            Some("it leads to the other hosts")
        } else if spec.advertise == Some(uplink.addr) {
            Some("it has the address of --advertise-addr")
        } else if spec.previous_name.as_ref() == Some(&uplink.name) {
            Some("it was used before")
        } else if spec
            .previous
            .as_ref()
            .is_none_or(|it| it.addr != uplink.addr)
        {
            Some("it has the default route")
        } else {
            Some("it has the address that was used before")
        };
        return Ok((uplink, why));
    }
    let join = spec.peers.first().filter(|_| options.join.is_some());
    let DefaultUplink { name, why } = host.default_uplink(join.copied()).await?;
    spec.iface = Some(name.clone());
    let uplink = Uplink::find(host, &spec).await?;
    Ok((
        uplink.ok_or(overlay_host::Error::NoAddress(name))?,
        Some(why),
    ))
}

/// Drops this host's own addresses: a manager may have the same `--join` as all other hosts.
async fn without_own(host: &Netlink, all: Vec<IpAddr>) -> Vec<IpAddr> {
    let mut others = Vec::new();
    for ip in all {
        if !matches!(host.look_up_route(ip, None).await, Ok(Routed::Local)) {
            others.push(ip);
        }
    }
    others
}

/// The addresses behind `--join`, IPv4 first, if it can be resolved yet.
async fn resolve(join: &str) -> Vec<IpAddr> {
    let found = timeout(RESOLVER_WAIT, overlay_cluster::resolve(address_of(join))).await;
    let found = found.into_iter().flatten().flatten();
    let mut found: Vec<IpAddr> = found.map(|addr| addr.ip()).collect();
    found.sort_by_key(IpAddr::is_ipv6);
    found.truncate(PEERS);
    found
}

/// Describes an address that would be better than the one that was found.
fn awaited(spec: &UplinkSpec, found: IpAddr) -> Option<String> {
    if spec.advertise == Some(found) {
        return None;
    }
    match &spec.previous {
        Some(previous) => (previous.addr != found).then(|| previous.addr.to_string()),
        None => {
            let is_open = spec.family.is_none() && spec.advertise.is_none();
            (is_open && found.is_ipv6()).then(|| "an IPv4 address".to_owned())
        }
    }
}

fn log_choice(uplink: &Uplink, why: Option<&str>) {
    let Uplink { name, addr, .. } = uplink;
    if let Some(why) = why {
        tracing::info!("using {name} as the uplink: {why} (choose another one with --iface)");
    }
    if let Some(public) = uplink.public {
        tracing::info!("{public} is on no interface: expecting a 1:1 NAT between it and {addr}");
    }
}

/// Checks that the address to join is of the same family as this host's VTEP, as all VTEPs of a
/// cluster must be. A name is resolved later, to an address of the right family.
pub fn check_family(uplink: &Uplink, join: Option<&str>) -> Result<()> {
    let kind = |v4| if v4 { "IPv4" } else { "IPv6" };
    let own = uplink.addr.is_ipv4();
    match join.and_then(literal) {
        Some(ip) if ip.is_ipv4() != own => bail!(
            "the cluster at {ip} is reached over {}, and this host at {}, which is {}: choose an {0} address of {} with \
             --advertise-addr",
            kind(!own),
            uplink.addr,
            kind(own),
            uplink.name,
        ),
        _ => Ok(()),
    }
}

/// The MTU of containers.
pub fn inner_mtu(uplink: &Uplink, wanted: Option<u32>) -> Result<u32> {
    let most = uplink.container_mtu();
    match wanted {
        None => Ok(most),
        Some(mtu) if mtu > most => bail!(
            "--mtu {mtu} is too large: {} has an MTU of {}, which leaves {most} for containers",
            uplink.name,
            uplink.mtu
        ),
        Some(mtu) if mtu < overlay_host::uplink::MIN_CONTAINER_MTU => {
            bail!(
                "--mtu {mtu} is too small: use at least {}",
                overlay_host::uplink::MIN_CONTAINER_MTU
            )
        }
        Some(mtu) => Ok(mtu),
    }
}

#[cfg(test)]
mod tests {
    use overlay_host::PreviousUplink;

    use super::*;

    #[test]
    fn a_boot_waits_for_the_previous_address_and_a_first_one_for_ipv4() {
        let [v4, other, v6] = ["10.0.0.1", "10.0.0.2", "fd00::1"].map(|ip| ip.parse().unwrap());
        let mut spec = UplinkSpec::default();
        assert_eq!(awaited(&spec, v4), None);
        assert_eq!(awaited(&spec, v6).as_deref(), Some("an IPv4 address"));
        spec.family = Some(Family::V6);
        assert_eq!(awaited(&spec, v6), None);
        spec.previous = Some(PreviousUplink {
            holder: "eth0".to_owned(),
            addr: v4,
            public: None,
            is_vpn: false,
        });
        assert_eq!(awaited(&spec, v4), None);
        assert_eq!(awaited(&spec, other).as_deref(), Some("10.0.0.1"));
        spec.advertise = Some(other);
        assert_eq!(awaited(&spec, other), None);
    }
}
