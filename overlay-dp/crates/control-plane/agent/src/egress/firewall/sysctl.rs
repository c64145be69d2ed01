//! Kernel settings for forwarding, and for the size of the neighbour tables.
//!
//! Where forwarding is off for the whole host, it stays off, and is turned on for each interface
//! instead. Our table then drops what comes in there and is not ours: see [`Transit`].
//!
//! Before Linux 6.17, IPv6 has only the switch for the whole host. After turning it on, we set
//! `default/forwarding` back to 0. New interfaces then still accept router advertisements, and when
//! another program turns forwarding on, that setting shows it.

use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use nix::net::if_::if_nametoindex;
use overlay_host::name_of;
use overlay_netfilter::nftables::Family;
use serde::{Deserialize, Serialize};

use super::rules::EgressInterface;
use crate::ifnames::{DOCKER_PREFIX, PORT_PREFIX, ROUTER_PREFIX};

/// The directory of the host's settings.
pub const ROOT: &str = "/proc/sys/net";
const IPV4_SWITCH: &str = "ipv4/ip_forward";
const IPV6_SWITCH: &str = "ipv6/conf/all/forwarding";
const IPV6_DEFAULT: &str = "ipv6/conf/default/forwarding";

/// Settings of our own interfaces. They needn't be restored, because the interfaces are removed.
const ROUTERS: [(&str, &str, &str); 6] = [
    ("ipv4", "forwarding", "1"),
    // ARP requests must come from the address in the network. Others would be refused.
    ("ipv4", "arp_announce", "2"),
    ("ipv4", "arp_ignore", "1"),
    ("ipv4", "send_redirects", "0"),
    // Lets the host reach published ports at its loopback address. A rule keeps others out.
    ("ipv4", "route_localnet", "1"),
    // Containers must not give the host addresses or routes.
    ("ipv6", "accept_ra", "0"),
];

/// The limits of a neighbour table, with the kernel's defaults and our values. All containers of a
/// host share the table, and beyond its hard limit they can't reach new peers. The settings only
/// exist in the initial network namespace.
const NEIGHBOUR_LIMITS: [(&str, &str, &str); 2] = [
    ("neigh/default/gc_thresh2", "512", "32768"),
    ("neigh/default/gc_thresh3", "1024", "65536"),
];

/// A setting that was changed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Setting {
    path: PathBuf,
    before: String,
    after: String,
    /// The index of its interface, which finds the setting again after a rename.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    ifindex: Option<u32>,
}

/// The changes that were made to others' settings.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Changes {
    sysctls: Vec<Setting>,
    /// The interfaces that existed when we turned on IPv6 forwarding for the whole host.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    before_ipv6: Vec<Link>,
}

/// An interface, which stays the same when it is renamed, or made anew under its name.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Link {
    name: String,
    ifindex: Option<u32>,
}

impl Link {
    fn named(name: String) -> Link {
        let ifindex = if_nametoindex(name.as_str()).ok();
        Link { name, ifindex }
    }

    fn refresh(&mut self) {
        let name = self.ifindex.and_then(name_of);
        *self = Link::named(name.unwrap_or_else(|| self.name.clone()));
    }
}

/// Traffic that the kernel forwards only because of our settings.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Transit {
    /// It comes in on these interfaces.
    pub interfaces: BTreeSet<(Family, String)>,
    /// Whether we have turned on IPv6 forwarding for the whole host. Then it is only what also goes
    /// out on one of them: a program that adds an interface may find forwarding on, and rely on it.
    pub is_ipv6_global: bool,
}

/// Settings to write, in order, with their values.
pub type Plan = Vec<(PathBuf, &'static str)>;

/// Whether an interface is one of ours that never forwards.
pub fn is_internal(name: &str) -> bool {
    [PORT_PREFIX, DOCKER_PREFIX, "ovl-"]
        .iter()
        .any(|prefix| name.starts_with(prefix))
}

impl Changes {
    /// Whether there is nothing to restore.
    pub fn is_empty(&self) -> bool {
        self.sysctls.is_empty()
    }

    /// The settings below `root` that aren't as they must be. Records them as changed.
    ///
    /// # Errors
    /// Fails if a setting can't be read.
    pub fn plan(&mut self, root: &Path, routers: &[EgressInterface]) -> Result<Plan> {
        self.sysctls.retain_mut(Setting::follow_rename);
        self.before_ipv6.iter_mut().for_each(Link::refresh);
        let mut plan = Plan::new();
        if is(&root.join(IPV4_SWITCH), "0")? {
            plan.extend(replacing(root, "ipv4", "forwarding", ("0", "1"))?);
        }
        plan.extend(plan_neighbours(&root.join("ipv4"))?);
        if routers.iter().any(EgressInterface::has_ipv6) {
            plan.extend(self.plan_ipv6(root)?);
            plan.extend(plan_neighbours(&root.join("ipv6"))?);
        }
        for (path, after) in &plan {
            self.record(path, after)?;
        }
        plan.extend(plan_routers(root, routers)?);
        Ok(plan)
    }

    fn plan_ipv6(&mut self, root: &Path) -> Result<Plan> {
        let (switch, default) = (root.join(IPV6_SWITCH), root.join(IPV6_DEFAULT));
        if is(&switch, "0")? {
            self.sysctls
                .retain(|setting| setting.path != switch && setting.path != default);
            self.before_ipv6.clear();
            if root.join("ipv6/conf/all/force_forwarding").exists() {
                return replacing(root, "ipv6", "force_forwarding", ("0", "1"));
            }
            self.before_ipv6 = interfaces(root, "ipv6")?
                .into_iter()
                .map(Link::named)
                .collect();
            // Turning the switch on removes the routes of interfaces that have 1 here.
            let mut plan = replacing(root, "ipv6", "accept_ra", ("1", "2"))?;
            plan.extend([(switch, "1"), (default, "0")]);
            return Ok(plan);
        }
        if self.has(&switch) && is(&default, "1")? {
            // Another program wants forwarding, so it has to stay on, with what it requires.
            let ipv6 = root.join("ipv6");
            self.sysctls
                .retain(|setting| !setting.path.starts_with(&ipv6));
            self.before_ipv6.clear();
        }
        Ok(Plan::new())
    }

    /// What must not be forwarded once the recorded changes are made.
    ///
    /// # Errors
    /// Fails if a setting can't be read.
    pub fn transit(&self, root: &Path) -> Result<Transit> {
        let mut transit = Transit::default();
        for (family, switch, dir, key) in [
            (Family::Ipv4, IPV4_SWITCH, "ipv4", "forwarding"),
            (Family::Ipv6, IPV6_SWITCH, "ipv6", "force_forwarding"),
        ] {
            if is(&root.join(switch), "0")? {
                let paths = self.sysctls.iter().map(|setting| &setting.path);
                let paths = paths.filter(|it| it.starts_with(root.join(dir)) && it.ends_with(key));
                let names = paths.filter_map(|path| interface_of(path));
                transit.interfaces.extend(names.map(|name| (family, name)));
            }
        }
        transit.is_ipv6_global = !self.before_ipv6.is_empty();
        let names = self.before_ipv6.iter().map(|link| link.name.clone());
        transit
            .interfaces
            .extend(names.map(|name| (Family::Ipv6, name)));
        Ok(transit)
    }

    /// Restores the settings below `root`, or only those of IPv6. Returns a line or an error for
    /// each. What can't be restored stays recorded.
    pub fn restore(&mut self, root: &Path, only_ipv6: bool) -> Vec<Result<String>> {
        let (mut lines, ipv6) = (Vec::new(), root.join("ipv6"));
        // Another program may have taken over IPv6 forwarding while no agent ran.
        if self.has(&root.join(IPV6_DEFAULT)) {
            match is(&root.join(IPV6_DEFAULT), "1") {
                Ok(true) => self
                    .sysctls
                    .retain(|setting| !setting.path.starts_with(&ipv6)),
                Ok(false) => {}
                Err(error) => return vec![Err(error)],
            }
        }
        // In reverse, so that interfaces accept router advertisements at all times.
        for setting in std::mem::take(&mut self.sysctls).into_iter().rev() {
            let done =
                (!only_ipv6 || setting.path.starts_with(&ipv6)).then(|| setting.restore(root));
            if !matches!(done, Some(Ok(_))) {
                self.sysctls.insert(0, setting);
            }
            lines.extend(done);
        }
        if !self.has(&root.join(IPV6_SWITCH)) {
            self.before_ipv6.clear();
        }
        lines
    }

    fn has(&self, path: &Path) -> bool {
        self.sysctls.iter().any(|setting| setting.path == path)
    }

    fn record(&mut self, path: &Path, after: &str) -> Result<()> {
        let before = match path.ends_with(IPV6_DEFAULT) {
            // It was 0 together with the switch.
            true => Some("0".to_owned()),
            false => read(path)?,
        };
        let Some(before) = before else { return Ok(()) };
        self.sysctls.retain(|setting| setting.path != path);
        self.sysctls.push(Setting {
            path: path.to_owned(),
            before,
            after: after.to_owned(),
            ifindex: interface_of(path).and_then(|name| if_nametoindex(name.as_str()).ok()),
        });
        Ok(())
    }
}

impl Setting {
    /// Updates the path if the interface was renamed. Returns false if it is gone.
    fn follow_rename(&mut self) -> bool {
        if let Some(name) = self.ifindex.and_then(name_of)
            && let Some((conf, key)) = self.path.ancestors().nth(2).zip(self.path.file_name())
        {
            self.path = conf.join(name).join(key);
        }
        self.path.exists()
    }

    /// Restores the setting, unless another program has changed it since, or forwarding is now on
    /// for the whole host.
    fn restore(&self, root: &Path) -> Result<String> {
        let Setting { path, before, .. } = self;
        let shown = path.display();
        if !is(path, &self.after)? {
            return Ok(format!(
                "left {shown} alone: another program has changed it"
            ));
        }
        let ipv4 = root.join("ipv4");
        let is_ipv4_forwarding = path.starts_with(&ipv4) && !path.starts_with(ipv4.join("neigh"));
        if is_ipv4_forwarding && is(&root.join(IPV4_SWITCH), "1")? {
            return Ok(format!(
                "left {shown} alone: forwarding is on for the whole host"
            ));
        }
        fs::write(path, before).with_context(|| format!("can't reset {shown} to {before}"))?;
        Ok(format!("reset {shown} to {before}"))
    }
}

/// Raises the limits of a family's neighbour table, unless somebody has chosen others.
fn plan_neighbours(family: &Path) -> Result<Plan> {
    let mut plan = Plan::new();
    for (key, old, new) in NEIGHBOUR_LIMITS {
        let path = family.join(key);
        plan.extend(is(&path, old)?.then_some((path, new)));
    }
    Ok(plan)
}

/// The settings of routers' interfaces that aren't as they must be.
///
/// # Errors
/// Fails if a setting can't be read.
pub fn plan_routers(root: &Path, routers: &[EgressInterface]) -> Result<Plan> {
    let mut plan = Plan::new();
    for interface in routers {
        let forced = interface
            .has_ipv6()
            .then_some(("ipv6", "force_forwarding", "1"));
        // Without our table, containers keep their real addresses, and could pass for machines outside.
        let filtered = (!interface.aliases.is_empty()).then_some(("ipv4", "rp_filter", "1"));
        for (family, key, value) in ROUTERS.into_iter().chain(forced).chain(filtered) {
            let path = root
                .join(family)
                .join("conf")
                .join(&interface.ifname)
                .join(key);
            if read(&path)?.is_some_and(|now| now != value) {
                plan.push((path, value));
            }
        }
    }
    Ok(plan)
}

/// Writes settings. Those of interfaces that are gone are skipped.
///
/// # Errors
/// Returns an error if one can't be written.
pub fn write(plan: &Plan) -> Result<()> {
    for (path, value) in plan {
        match fs::write(path, value) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
            other => other.with_context(|| format!("can't write {value} to {}", path.display()))?,
        }
        tracing::info!(setting = %path.display(), value, "changed a kernel setting");
    }
    Ok(())
}

/// Plans to replace a value of a setting on all interfaces of others.
fn replacing(
    root: &Path,
    family: &str,
    key: &str,
    (old, new): (&str, &'static str),
) -> Result<Plan> {
    let mut plan = Plan::new();
    for name in interfaces(root, family)? {
        let path = root.join(family).join("conf").join(name).join(key);
        plan.extend(is(&path, old)?.then_some((path, new)));
    }
    Ok(plan)
}

/// All interfaces except ours and the loopback.
fn interfaces(root: &Path, family: &str) -> Result<Vec<String>> {
    let conf = root.join(family).join("conf");
    let entries = fs::read_dir(&conf).and_then(Iterator::collect::<io::Result<Vec<_>>>);
    let entries = entries.with_context(|| format!("can't read {}", conf.display()))?;
    let names = entries
        .into_iter()
        .filter_map(|entry| entry.file_name().into_string().ok())
        .filter(|name| !["all", "default", "lo"].contains(&name.as_str()))
        .filter(|name| !name.starts_with(ROUTER_PREFIX) && !is_internal(name));
    Ok(names.collect())
}

fn interface_of(path: &Path) -> Option<String> {
    Some(path.parent()?.file_name()?.to_str()?.to_owned())
}

/// Returns `None` if this kernel lacks the setting, or its interface is gone.
fn read(path: &Path) -> Result<Option<String>> {
    match fs::read_to_string(path) {
        Ok(value) => Ok(Some(value.trim().to_owned())),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error).with_context(|| format!("can't read {}", path.display())),
    }
}

fn is(path: &Path, value: &str) -> Result<bool> {
    Ok(read(path)?.as_deref() == Some(value))
}

#[cfg(test)]
mod tests;
