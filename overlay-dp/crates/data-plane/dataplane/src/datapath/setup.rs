//! Prepares the data path (BPF programs, punt link, crypt link, AF_XDP socket) and attaches the
//! programs.

use std::path::PathBuf;
use std::sync::Arc;

use anyhow::Result;
use overlay_common::layout::Config;
use overlay_common::punt;
use overlay_core::datapath::{Hook, HookKind};
use overlay_host::offload::{self, Offload};
use overlay_host::{Netlink, PuntPair, Uplink, xdp_features};

use super::dns_queue::DnsQueue;
use super::plan::{Choice, Mode, Plan, XdpRetry};
use super::proof::{self, Evidence, Proof};
use super::punt_socket::PuntSocket;
use super::slow::SlowThread;
use super::tables::{SharedTables, TablesLock};
use crate::bpf::{Bpf, LoadOptions, Site};
use crate::slowpath::FloodLimit;
use crate::tables::{LocalVtep, Tables};

/// The ends of the punt link. The agent's socket is on the far one.
pub const PUNT_NEAR: &str = "ovl-punt";
/// See [`PUNT_NEAR`].
pub const PUNT_FAR: &str = "ovl-agent";
/// The ends of the crypt link. The workers' packet sockets are on the far one.
pub const CRYPT_NEAR: &str = "ovl-crypt";
/// See [`CRYPT_NEAR`].
pub const CRYPT_FAR: &str = "ovl-crypters";
/// The warning for users of `--datapath xdp`.
const XDP_COSTS: &str = "containers lose TCP segmentation offload, which makes bulk transfers many \
                         times slower; some cards reset their link now, and virtio-net turns off \
                         receive offload for the whole host";

/// What is fixed for the life of a data path.
#[derive(Clone, Debug)]
pub struct Settings {
    /// This host's VTEP.
    pub local: LocalVtep,
    /// Which hooks to use.
    pub mode: Mode,
    /// The directory in bpffs for the pins. A later process with the same one takes the data path over.
    pub pin_dir: PathBuf,
    /// The directory for the result of a trial of XDP.
    pub state_dir: PathBuf,
    /// The alias that marks the data path's own interfaces.
    pub owner: String,
    /// How much broadcast and multicast each port may send.
    pub flood: FloodLimit,
    /// How the programs are loaded. [`LoadOptions::crypt_far`] is filled in.
    pub programs: LoadOptions,
}

/// A data path that is ready to run. Nothing is attached yet, and what an earlier agent left is
/// unchanged. So if the start fails from here on, its traffic isn't affected.
pub struct Prepared {
    /// The BPF programs and maps.
    pub bpf: Bpf,
    /// The forwarding tables.
    pub tables: SharedTables,
    /// The slow path, which has yet to begin.
    pub slow: SlowThread,
    /// Containers' DNS queries, which the slow path queues here.
    pub dns: Arc<DnsQueue>,
    /// The punt link.
    pub punt: PuntPair,
    /// The crypt link.
    pub crypt: PuntPair,
    /// What the BPF programs must know about this host.
    pub config: Config,
    pub(super) settings: Settings,
    pub(super) plan: Plan,
    pub(super) proof: Option<Proof>,
}

/// Loads the programs, creates the punt link and the crypt link, and starts the slow path.
///
/// # Errors
/// Fails if the kernel refuses a program, an interface or the socket.
pub async fn prepare(settings: Settings, host: &Netlink, uplink: &Uplink) -> Result<Prepared> {
    let proof = proof::load(&settings.state_dir);
    let plan = Plan::new(settings.mode, proof.as_ref(), uplink)?;
    let crypt = crypt_link(host, &settings.owner).await?;
    let programs = LoadOptions {
        crypt_far: crypt.far_ifindex,
        ..settings.programs
    };
    let mut bpf = Bpf::load(&settings.pin_dir, programs)?;
    if settings.mode == Mode::Xdp {
        tracing::warn!("--datapath xdp: {XDP_COSTS}");
    }
    if programs.has_log {
        forward_logs(&mut bpf)?;
    }
    let ports = Choice::for_ports(settings.mode, &plan.uplink, None);
    load_programs(&mut bpf, ports.kind, plan.uplink.kind)?;
    let punt = host
        .create_punt_pair(PUNT_NEAR, PUNT_FAR, punt::MTU, 1, &settings.owner)
        .await?;
    set_punt_offloads()?;
    let socket = PuntSocket::open(punt.far_ifindex)?;
    bpf.set_socket(socket.xdp())?;
    let tables = Arc::new(TablesLock::new(Tables::new(settings.local)?));
    let dns = Arc::new(DnsQueue::new()?);
    let queues = (Arc::clone(&dns), bpf.held_frames()?);
    let slow = SlowThread::start(socket, Arc::clone(&tables), queues, settings.flood)?;
    let config = Config {
        punt_ifindex: punt.near_ifindex,
        crypt_ifindex: crypt.near_ifindex,
        ..*tables.read().config()
    };
    Ok(Prepared {
        bpf,
        tables,
        slow,
        dns,
        punt,
        crypt,
        config,
        settings,
        plan,
        proof,
    })
}

/// Loads the programs that a data path with these hooks needs.
pub fn load_programs(bpf: &mut Bpf, port: HookKind, uplink: HookKind) -> Result<()> {
    bpf.prepare(&[
        (Site::Port, port),
        // For router ports.
        (Site::Port, HookKind::Tcx),
        (Site::Uplink, uplink),
        (Site::PuntNear, HookKind::Tcx),
        (Site::PuntFar, HookKind::Xdp),
        (Site::CryptFar, HookKind::Tcx),
    ])
}

/// The number of CPUs that the agent may use, up to [`punt::CRYPT_QUEUES`].
pub fn crypt_queues() -> u32 {
    let cpus = std::thread::available_parallelism().map_or(1, |cpus| cpus.get());
    u32::try_from(cpus).map_or(punt::CRYPT_QUEUES, |n| n.min(punt::CRYPT_QUEUES))
}

/// Creates the crypt link, or finds the one that an earlier agent left.
pub async fn crypt_link(host: &Netlink, owner: &str) -> Result<PuntPair> {
    let link = host.create_punt_pair(CRYPT_NEAR, CRYPT_FAR, punt::MTU, crypt_queues(), owner);
    Ok(link.await?)
}

/// Attaches the programs to the punt link, the crypt link and the uplink. Programs of an earlier
/// agent are replaced without a gap. Returns the hooks. In the prepared plan, tcx may replace
/// XDP.
pub fn engage(prepared: &mut Prepared, uplink: &Uplink) -> Result<Vec<Hook>> {
    let (bpf, punt, crypt) = (&mut prepared.bpf, prepared.punt, prepared.crypt);
    bpf.set_config(prepared.config)?;
    let (far, near) = (punt.far_ifindex, punt.near_ifindex);
    let mut hooks = vec![
        bpf.attach(
            Site::PuntFar,
            HookKind::Xdp,
            PUNT_FAR,
            far,
            "frames for the agent",
        )?,
        bpf.attach(
            Site::PuntNear,
            HookKind::Tcx,
            PUNT_NEAR,
            near,
            "frames from the agent",
        )?,
        bpf.attach(
            Site::CryptFar,
            HookKind::Tcx,
            CRYPT_FAR,
            crypt.far_ifindex,
            "frames from the crypt workers",
        )?,
        bpf.attach(
            Site::CryptNear,
            HookKind::Tcx,
            CRYPT_NEAR,
            crypt.near_ifindex,
            "frames that were sealed or opened",
        )?,
    ];
    set_crypt_offloads()?;
    hooks.push(hook_uplink(bpf, &mut prepared.plan, uplink)?);
    Ok(hooks)
}

/// Sets the offloads that the punt link needs.
pub fn set_punt_offloads() -> Result<()> {
    // An AF_XDP socket only sees bytes, so the kernel must compute offloaded checksums before
    // frames get there. It also segments GSO packets, as a veth does if its other end runs an XDP
    // program.
    offload::set(PUNT_NEAR, Offload::TxChecksum, false)?;
    // The far end's program sends frames back that only had to be segmented. A veth only accepts
    // them while it has GRO on, which also merges them again.
    offload::set(PUNT_NEAR, Offload::Gro, true)?;
    Ok(())
}

/// Sets the offloads that the crypt link needs.
pub fn set_crypt_offloads() -> Result<()> {
    // The workers split GSO packets and compute checksums themselves.
    offload::set(CRYPT_NEAR, Offload::TxChecksum, true)?;
    // XDP programs can only redirect frames to a veth while its other end has GRO on.
    offload::set(CRYPT_FAR, Offload::Gro, true)?;
    Ok(())
}

/// Attaches to the uplink. Falls back to tcx if the driver refuses XDP, or lacks a feature for it.
pub fn hook_uplink(bpf: &mut Bpf, plan: &mut Plan, uplink: &Uplink) -> Result<Hook> {
    let attached = attach_uplink(bpf, plan, uplink);
    if plan.uplink.kind == HookKind::Tcx {
        return attached;
    }
    let (why, retry) = match attached {
        Err(refusal) => (refusal.to_string(), XdpRetry::Refused),
        // Some drivers only report all their features once a program is attached.
        Ok(hook) => match Evidence::of_features(xdp_features(uplink.ifindex)?).objection() {
            Some(objection) => (
                format!("no XDP on {}: {objection}", uplink.name),
                XdpRetry::Detaching,
            ),
            None => return Ok(hook),
        },
    };
    tracing::warn!("{why}: using tcx");
    (plan.uplink, plan.retry) = (Choice::tcx(why), Some(retry));
    attach_uplink(bpf, plan, uplink)
}

/// Attaches the planned hook to the uplink, in place of the current one.
pub fn attach_uplink(bpf: &mut Bpf, plan: &Plan, uplink: &Uplink) -> Result<Hook> {
    let Choice { kind, why } = &plan.uplink;
    bpf.attach(Site::Uplink, *kind, &uplink.name, uplink.ifindex, why)
}

/// Forwards the programs' log lines to the agent's log, ten times a second.
fn forward_logs(bpf: &mut Bpf) -> Result<()> {
    let mut logger = aya_log::EbpfLogger::init(bpf.ebpf_mut()?)?;
    let mut tick = tokio::time::interval(std::time::Duration::from_millis(100));
    tokio::spawn(async move {
        loop {
            tick.tick().await;
            logger.flush();
        }
    });
    Ok(())
}
