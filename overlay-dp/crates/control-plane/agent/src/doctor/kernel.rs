//! Tries what the agent needs of the kernel, in a network namespace and a BPF file system that are
//! gone afterwards.

use std::net::Ipv4Addr;
use std::path::Path;

use anyhow::{Context as _, Result, bail, ensure};
use overlay_api::datapath::{Datapath, HookKind};
use overlay_api::doctor::{Check, Level};
use overlay_common::punt;
use overlay_common::wire::VXLAN_PORT;
use overlay_dataplane::bpf::{Bpf, Site};
use overlay_dataplane::{PuntSocket, load_programs};
use overlay_gso::socket::PacketSocket;
use overlay_host::{Netlink, Netns, with_temporary_mount};
use overlay_netfilter::conntrack::{self, Filter};
use overlay_netfilter::nftables::{Family, Field, Nftables, Rule, Status, Table};
use rustix::io::Errno;

use crate::nft::{add, of};
use crate::options::Options;

const OWNER: &str = "overlay-dp:doctor";

/// Checks the kernel for an agent with these options.
pub fn check(options: &Options) -> Vec<Check> {
    let hook = if options.datapath == Datapath::Xdp {
        HookKind::Xdp
    } else {
        HookKind::Tcx
    };
    let try_all = || -> Result<Vec<Check>> {
        overlay_dataplane::bpf::require_features()?;
        let has_seccomp =
            std::fs::read_to_string("/proc/self/status")?.contains("Seccomp_filters:");
        ensure!(
            has_seccomp,
            needs("limit the agent's system calls", "SECCOMP")
        );
        try_netfilter()?;
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()?;
        with_temporary_mount("bpf", |pins| runtime.block_on(try_data_path(pins, hook)))?
    };
    let checks =
        Netns::run_in_empty(try_all).context(needs("create a network namespace", "NET_NS"));
    checks
        .and_then(|checks| checks)
        .unwrap_or_else(|error| vec![Check::of("kernel", Err(error))])
}

fn needs(action: &str, option: &str) -> String {
    format!("can't {action}, which needs the kernel option CONFIG_{option}, or its module")
}

fn is_unsupported(error: &overlay_host::Error) -> bool {
    error.errno() == Some(Errno::OPNOTSUPP.raw_os_error())
}

async fn try_data_path(pins: &Path, hook: HookKind) -> Result<Vec<Check>> {
    let host = Netlink::new()?;
    let pair = match host
        .create_punt_pair("near", "far", punt::MTU, 1, OWNER)
        .await
    {
        Err(error) if is_unsupported(&error) => bail!(needs("create a veth pair", "VETH")),
        created => created?,
    };
    let options = overlay_dataplane::bpf::LoadOptions {
        has_small_maps: true,
        crypt_far: pair.far_ifindex,
        ..Default::default()
    };
    let mut bpf = Bpf::load(pins, options)?;
    load_programs(&mut bpf, hook, hook)?;
    bpf.attach(
        Site::PuntNear,
        HookKind::Tcx,
        "near",
        pair.near_ifindex,
        OWNER,
    )
    .context(needs(
        "attach a program",
        "NET_SCH_INGRESS with CONFIG_NET_CLS_BPF",
    ))?;
    PacketSocket::open(pair.far_ifindex).context(needs("open a packet socket", "PACKET"))?;
    let socket = match PuntSocket::open(pair.far_ifindex)? {
        PuntSocket::Xdp(_) => "AF_XDP",
        PuntSocket::Packet(..) => "packet sockets in place of AF_XDP",
    };
    let found = format!(
        "{} loads the eBPF programs, and has {socket}, veth and nftables",
        overlay_host::kernel::release()
    );
    let mut checks = vec![Check::new("kernel", Level::Ok, found)];
    match host.create_outer_gro(VXLAN_PORT, OWNER).await {
        Err(error) if is_unsupported(&error) => checks.push(Check::new("kernel", Level::Warning,
            "it has no vxlan device, so bulk transfers take more CPU: install the module vxlan (CONFIG_VXLAN)")),
        created => created?,
    }
    Ok(checks)
}

/// Loads a rule of each kind that has an option of its own.
fn try_netfilter() -> Result<()> {
    const ACTION: &str = "load the rules for egress and published ports";
    let mut nftables = Nftables::open().context(needs(ACTION, "NF_TABLES"))?;
    let any = || of(Family::Ipv4, Rule::new());
    for (option, rule) in [
        ("NF_TABLES_INET", any()),
        ("NFT_CT", any().conntrack(Status::New)),
        ("NFT_NAT", any().snat_first_byte(Ipv4Addr::LOCALHOST.into())),
        ("NFT_MASQ", any().masquerade()),
        ("NFT_FIB_INET", any().to_local()),
        ("NFT_HASH", any().hash(&[Field::SourcePort], 2, 0)),
        ("NFT_REJECT", any().reject()),
    ] {
        let mut table = Table::default();
        add(&mut table, "trial", None, [rule]);
        nftables
            .replace(option, &table)
            .context(needs(ACTION, option))?;
    }
    conntrack::for_each(Filter::All, drop).context(needs("read conntrack", "NF_CT_NETLINK"))
}
