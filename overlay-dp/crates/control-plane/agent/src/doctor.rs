//! Runs the checks of the agent's start without starting it, and without changing the host.

mod kernel;

use std::io::ErrorKind;
use std::net::{Ipv4Addr, TcpListener};

use anyhow::Result;
use overlay_api::Instance;
use overlay_api::datapath::Datapath;
use overlay_api::doctor::{Check, Level};
use overlay_cluster::Start;
use overlay_core::model::NatTraversal;
use overlay_host::bpffs::is_bpffs;
use overlay_host::{Netlink, Uplink};
use rustix::fs::{Access, AtFlags, CWD, accessat};

use crate::host_firewall::outlook::{self, Listener};
use crate::join::{address_of, choose_start, cluster_config};
use crate::options::Options;
use crate::udp_ports::{is_data_port_taken, is_taken};
use crate::underlay::{data_port_error, find_uplink};

/// Checks what `attach` would need with these options. If an agent `is_running`, it has its ports.
pub async fn check(options: &Options, is_running: bool) -> Vec<Check> {
    let privileges = overlay_host::caps::check_privileges();
    if let Err(error) = privileges {
        return vec![Check::of("privileges", Err(error.into()))];
    }
    let mut checks = kernel::check(options);
    checks.extend(directories(&options.instance));
    if let Err(error) = overlay_dataplane::bpf::check_takeover(&options.instance.pin_dir()) {
        checks.push(Check::of("data path", Err(error)));
    }
    let (host, uplink) = match uplink(options).await {
        Ok((host, uplink, check)) => {
            checks.push(check);
            (host, uplink)
        }
        Err(error) => {
            checks.push(Check::of("uplink", Err(error)));
            return checks;
        }
    };
    if options.datapath == Datapath::Xdp && uplink.mac.is_some() && !is_running {
        let text = format!(
            "--datapath xdp needs native XDP in the driver {}, which only attach tries, because it may reset the link",
            uplink.driver.name
        );
        checks.push(Check::new("uplink", Level::Warning, text));
    }
    let (membership, is_manager) = membership(options);
    checks.push(membership);
    let listeners = listeners(options, is_manager);
    if !is_running {
        checks.extend(ports(&host, options, &listeners).await);
    }
    checks.extend(firewall(&uplink, &listeners).await);
    if let Some(join) = &options.join {
        let config = cluster_config(options, &uplink);
        let found =
            overlay_cluster::find_manager(address_of(join), options.token.as_ref(), &config);
        let found = found.await.map(|addr| match options.token {
            Some(_) => format!("a manager of the token's cluster answers at {addr}"),
            None => format!(
                "a manager answers at {addr}; with --token, its cluster and clock are checked too"
            ),
        });
        checks.push(Check::of("manager", found.map_err(Into::into)));
    }
    checks
}

/// Reports the agent's directories that can't be created or written.
fn directories(instance: &Instance) -> impl Iterator<Item = Check> {
    // If there is no BPF file system, the agent mounts one.
    let pins = is_bpffs(Instance::BPFFS.as_ref())
        .unwrap_or(false)
        .then(|| instance.pin_dir());
    [instance.state_dir(), instance.run_dir()]
        .into_iter()
        .chain(pins)
        .filter_map(|dir| {
            let existing = dir.ancestors().find(|path| path.exists())?;
            let error = accessat(CWD, existing, Access::WRITE_OK, AtFlags::EACCESS).err()?;
            Some(Check::new(
                "directories",
                Level::Problem,
                format!(
                    "can't write to {}: {error}; make it writable",
                    existing.display()
                ),
            ))
        })
}

async fn uplink(options: &Options) -> Result<(Netlink, Uplink, Check)> {
    let host = Netlink::new()?;
    let uplink = find_uplink::find(&host, options).await?;
    find_uplink::check_family(&uplink, options.join.as_deref())?;
    let mtu = find_uplink::inner_mtu(&uplink, options.mtu)?;
    let Uplink { name, addr, .. } = &uplink;
    let public = uplink
        .public
        .map(|public| format!(", advertised as {public}"));
    let check = match uplink.up {
        true => Ok(format!(
            "{name} with {addr}{}; containers get an MTU of {mtu}",
            public.unwrap_or_default()
        )),
        false => Err(anyhow::anyhow!(
            "{name} has no carrier: plug it in, or choose another with --iface"
        )),
    };
    Ok((host, uplink, Check::of("uplink", check)))
}

/// Says what `attach` would do, and whether this host would be a manager.
fn membership(options: &Options) -> (Check, bool) {
    const JOINS: &str = "attach would join a cluster";
    let stored = overlay_cluster::stored(&options.instance.cluster_dir()).unwrap_or(None);
    // The way to a manager can be checked before there is a token.
    if stored.is_none() && options.join.is_some() && options.token.is_none() {
        return (Check::new("cluster", Level::Ok, JOINS), false);
    }
    let start = choose_start(options);
    let is_founder = matches!(start, Ok(Start::New | Start::Restore(_)));
    let text = start.map(|start| match start {
        Start::New => "attach would create a cluster",
        Start::Restore(_) => "attach would restore a backup",
        Start::Join { .. } => JOINS,
        _ => "this host is a member",
    });
    let is_manager = is_founder || stored.is_some_and(|stored| stored.manager);
    (Check::of("cluster", text.map(str::to_owned)), is_manager)
}

/// The ports that have sockets. The programs take tunnel packets before any firewall.
fn listeners(options: &Options, is_manager: bool) -> Vec<Listener> {
    let udp = |port, option| Listener {
        port,
        is_tcp: false,
        option,
    };
    let mut all = vec![udp(options.gossip_port, "--gossip-port")];
    all.extend(is_manager.then(|| udp(options.control_port, "--control-port")));
    let relay_port = options.nat_traversal.then(|| NatTraversal::default().port);
    all.extend(
        options
            .path_port
            .or(relay_port)
            .map(|port| udp(port, "--path-port")),
    );
    let tls_port = options.tls_port.filter(|_| options.nat_traversal);
    all.extend(tls_port.map(|port| Listener {
        is_tcp: true,
        ..udp(port, "--tls-port")
    }));
    all
}

async fn ports(host: &Netlink, options: &Options, listeners: &[Listener]) -> Vec<Check> {
    let mut problems = Vec::new();
    if is_data_port_taken(&options.instance, options.data_port).await {
        problems.push(data_port_error(host, options.data_port).await.to_string());
    }
    let name = |it: &Listener| format!("{}/{}", it.port, it.protocol());
    let is_in_use = |it: &&Listener| match it.is_tcp {
        true => TcpListener::bind((Ipv4Addr::UNSPECIFIED, it.port))
            .is_err_and(|it| it.kind() == ErrorKind::AddrInUse),
        false => is_taken(it.port),
    };
    let in_use = listeners.iter().filter(is_in_use).map(|it| {
        let text = format!(
            "port {} is in use: stop the program that uses it (see 'ss -lntup'), or choose another with {}",
            name(it),
            it.option
        );
        // A relay does without its TCP port.
        (if it.is_tcp { Level::Warning } else { Level::Problem }, text)
    });
    let names: Vec<String> = listeners.iter().map(name).collect();
    let free = format!("{}/udp, {} are free", options.data_port, names.join(", "));
    or_else_ok(
        "ports",
        problems
            .into_iter()
            .map(|it| (Level::Problem, it))
            .chain(in_use),
        free,
    )
}

async fn firewall(uplink: &Uplink, listeners: &[Listener]) -> Vec<Check> {
    let found = tokio::try_join!(
        outlook::closed_ports(uplink, listeners),
        outlook::closed_egress(uplink)
    );
    let (ports, egress) = match found {
        Ok(found) => found,
        Err(error) => return vec![Check::of("firewall", Err(error))],
    };
    let ports = ports.into_iter().map(|text| (Level::Problem, text));
    let all = ports.chain(egress.into_iter().map(|text| (Level::Warning, text)));
    or_else_ok(
        "firewall",
        all,
        "no chain of nftables or iptables on this host blocks the agent's ports or interfaces"
            .to_owned(),
    )
}

fn or_else_ok(
    subject: &str,
    findings: impl Iterator<Item = (Level, String)>,
    ok: String,
) -> Vec<Check> {
    let mut all: Vec<Check> = findings
        .map(|(level, text)| Check::new(subject, level, text))
        .collect();
    if all.is_empty() {
        all.push(Check::new(subject, Level::Ok, ok));
    }
    all
}
