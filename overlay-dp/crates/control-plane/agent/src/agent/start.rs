//! Starts the agent: first checks, then the data path, then the cluster, then what the last agent
//! left. Steps that are likely to fail come first, so that the data path of an earlier agent runs on
//! unchanged for as long as possible.

use std::io::IsTerminal as _;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Result;
use futures_util::FutureExt as _;
use overlay_api::Instance;
use overlay_api::datapath::OnExit;
use overlay_cluster::{Cluster, Event, Start};
use overlay_dataplane::bpf::{Bpf, Spis};
use overlay_dataplane::{Datapath, Prepared};
use overlay_host::{HostEvent, Monitor, Netlink, Uplink};
use overlay_kubernetes::join_secret::{self, Controller};
use tokio::sync::mpsc;

use super::{Agent, AgentHandle, Exit, FrontEnds};
use crate::addresses::Addresses;
use crate::disk::Disk;
use crate::dns::{Dns, InheritedSockets};
use crate::egress::Egress;
use crate::encryption::Encryption;
use crate::hook_changes;
use crate::join::{choose_start, cluster_config, join_command, remove_restore_file};
use crate::local::{Change, Store, copy, released};
use crate::options::Options;
use crate::policies::{Audit, DockerInterfaces, Domains, Pods, Policies};
use crate::ports::Ports;
use crate::process::{Lock, service_manager};
use crate::reachability::Reachability;
use crate::reconciler::{Components, Reconciler};
use crate::remote::Remote;
use crate::services::Services;
use crate::steps::Steps;
use crate::underlay::{DataPort, Underlay, find_uplink};
use crate::{monitor, nat_traversal};

/// How long a host that has just joined waits for contact with another one.
const CONTACT_WAIT: Duration = Duration::from_secs(2);
/// The number of calls that may wait for the event loop. Further ones wait to be queued.
const CALLS: usize = 64;

/// What is ready before this host starts as a member of the cluster.
struct Checked {
    options: Options,
    lock: Lock,
    host: Netlink,
    uplink: Uplink,
    inner_mtu: u32,
    data_port: DataPort,
    store: Store,
    inherited: InheritedSockets,
    /// Whether this host was a member before.
    is_member: bool,
    /// `None` while the programs have to wait for the cluster.
    prepared: Option<Prepared>,
}

/// Starts everything. If that fails, the caller cleans up the host.
pub(super) async fn start(
    options: Options,
    lock: Lock,
    front_ends: &mut dyn FrontEnds,
) -> Result<Agent> {
    let mut steps = Steps::begin();
    let inherited = InheritedSockets::receive();
    let host = Netlink::new()?;
    let uplink = find_uplink::find(&host, &options).await?;
    find_uplink::check_family(&uplink, options.join.as_deref())?;
    let inner_mtu = find_uplink::inner_mtu(&uplink, options.mtu)?;
    let metrics = front_ends.bind().await?;
    let data_port = DataPort::hold(&host, &options, uplink.addr).await?;
    let start = choose_start(&options)?;
    let is_member = start.resumes();
    let store = Store::open(&options.instance.state_dir())?;
    overlay_host::bpffs::ensure_mounted(Instance::BPFFS.as_ref())?;
    let pin_dir = options.instance.pin_dir();
    overlay_host::bpffs::check_writable(&pin_dir)?;
    let has_maps = Bpf::is_pinned(&pin_dir);
    steps.done("checks");
    // The kernel may take seconds to check the programs. Until there are new keys, encrypted networks
    // carry nothing, and other hosts drain the tasks of a silent agent. So with either, the cluster comes first.
    let has_tasks = store.ports().any(|port| port.endpoint.service.is_some());
    let is_urgent = Spis::are_left(&pin_dir) || has_tasks && Spis::is_pinned(&pin_dir);
    let prepared = if is_member && is_urgent {
        None
    } else {
        Some(prepare(&options, &host, &uplink, inner_mtu, &mut steps).await?)
    };

    service_manager::begins("starting as a member of the cluster");
    let (monitor, host_events) = Monitor::new()?;
    tokio::spawn(monitor);
    let begins = matches!(start, Start::New);
    // Other hosts follow a restored manager at once, so a failure later on must not undo that.
    let stays_member = is_member || matches!(start, Start::Restore(_));
    let (cluster, cluster_events) = start_cluster(&options, &uplink, start).await?;
    let is_alone = cluster.state(|state| state.hosts().count()) == 1;
    steps.done("cluster");

    let checked = Checked {
        options,
        lock,
        host,
        uplink,
        inner_mtu,
        data_port,
        store,
        inherited,
        is_member,
        prepared,
    };
    let finish = async {
        remove_restore_file(&checked.options.instance)?;
        let remote = Remote::open(&checked.options.instance, &cluster, has_maps)?;
        let events = (cluster_events, host_events);
        let mut agent = take_over(checked, (&cluster, remote), events, &mut steps).await?;
        agent.metrics = metrics;
        nat_traversal::apply_option(&agent.options, &cluster, is_alone).await?;
        if !is_alone && !is_member {
            first_contact(&cluster).await;
        }
        front_ends.start(agent.handle.clone(), is_member)?;
        // No event follows for the endpoints that the start has loaded.
        let parts = &mut agent.parts;
        parts.ports.detach_duplicates(&mut parts.datapath).await;
        tokio::spawn(Arc::clone(&agent.handle.addresses).run());
        tokio::spawn(agent.handle.clone().watch_xdp());
        tokio::spawn(agent.handle.clone().collect_audited());
        tokio::spawn(nat_traversal::detect_nat(cluster.clone()));
        tokio::spawn(agent.handle.clone().watch_relay_port());
        let instance = agent.options.instance.clone();
        tokio::spawn(agent.handle.clone().watch_released(instance));
        let tables = Arc::clone(agent.parts.datapath.tables());
        tokio::spawn(agent.handle.clone().watch_down_nodes(tables));
        keep_joined(&agent);
        steps.done("contact");
        announce(&agent, begins && is_alone, &steps).await;
        tokio::spawn(agent.handle.clone().feed_watchdog());
        anyhow::Ok(agent)
    };
    let started = finish.await;
    if started.is_err() {
        // A host that has only just joined must not remain a member.
        if stays_member {
            cluster.shutdown().await;
        } else if let Err(error) = cluster.leave().await {
            tracing::warn!(%error, "leaving the cluster again");
        }
    }
    started
}

async fn start_cluster(
    options: &Options,
    uplink: &Uplink,
    start: Start,
) -> Result<(Cluster, mpsc::Receiver<Event>)> {
    let config = cluster_config(options, uplink);
    Ok(match (&options.join_secret, start) {
        (Some(secret), Start::New) => join_secret::start(secret, &config).await,
        (_, start) => Cluster::start(config, start).await?,
    })
}

/// Creates the components, and changes what an earlier agent left.
async fn take_over(
    checked: Checked,
    (cluster, mut remote): (&Cluster, Remote),
    (cluster_events, host_events): (mpsc::Receiver<Event>, mpsc::Receiver<HostEvent>),
    steps: &mut Steps,
) -> Result<Agent> {
    let Checked {
        options,
        host,
        uplink,
        mut store,
        is_member,
        ..
    } = checked;
    let instance = &options.instance;
    let peers = Reachability::new(cluster);
    let (mut prepared, encryption) = match checked.prepared {
        Some(prepared) => {
            let encryption = Encryption::new(prepared.crypt, &options, cluster, &peers)?;
            (prepared, encryption)
        }
        None => {
            let encryption = Encryption::resume(&host, &options, cluster, &peers).await?;
            // If the programs take long, other hosts must not take the containers for gone.
            for port in store.ports() {
                let _ = cluster.publish(port.endpoint.clone());
            }
            let prepared = prepare(&options, &host, &uplink, checked.inner_mtu, steps);
            (prepared.await?, encryption)
        }
    };
    encryption.open_flows(&options)?;
    service_manager::begins("attaching the eBPF programs, and restoring containers");
    set_uplink(&mut store, &uplink.name).await?;
    let (queries, is_restart) = (Arc::clone(&prepared.dns), store.ports().len() > 0);
    if options.is_in_kubernetes() {
        copy::attach(&mut store, instance, cluster, is_member).await?;
    }
    let bpf = &mut prepared.bpf;
    let found = bpf.take_over_filters(|ifindex| store.port_at(ifindex).is_some())?;
    let maps = bpf.map_inspector()?.contents()?;
    let known = remote.restore(&maps, &store).await;
    steps.done("endpoints");
    let (pods, pod_rules) = options
        .is_in_kubernetes()
        .then(|| Pods::new(&store, found))
        .unzip();
    let datapath = Datapath::engage(prepared, maps, &uplink)?;
    let tables = Arc::clone(datapath.tables());
    tokio::spawn(hook_changes::announce(
        cluster.clone(),
        tables,
        datapath.uplink_kind(),
    ));
    steps.done("hooks");

    for network in cluster.networks() {
        datapath.add_network(network);
    }
    let addresses = Addresses::load(cluster.clone(), &instance.state_dir(), is_member)?;
    let ports = Ports::new(store, &options, (cluster, &addresses), &host, &datapath);
    let attacher = Arc::clone(ports.attacher());
    let create_router = move |network, aliased| {
        Arc::clone(&attacher)
            .attach_router(network, aliased)
            .boxed()
    };
    let (sender, resolutions) = tokio::sync::mpsc::channel(Domains::QUEUE);
    let dns = Dns::start(
        (queries, checked.inherited),
        sender,
        cluster,
        &options,
        is_restart,
    )
    .await?;
    let domains = Domains::new(instance, ports.state(), dns.resolver(), resolutions);
    let redispatch = Arc::new(datapath.bpf().redispatch()?);
    let mut parts = Components {
        underlay: Underlay::new(
            &options,
            cluster,
            peers,
            &host,
            (uplink, checked.data_port),
            &datapath,
        )?,
        egress: Egress::start(instance, cluster, &host, Box::new(create_router))?,
        services: Services::new(datapath.tables(), redispatch),
        policies: Policies::new(cluster, datapath.tables()),
        dns,
        interfaces: DockerInterfaces::default(),
        domains,
        labels: Default::default(),
        audit: Audit::new(instance, cluster)?,
        pods,
        remote,
        monitor: monitor::Monitor::default(),
        encryption,
        disk: Disk::new(instance.state_dir()),
        ports,
        datapath,
    };
    // The tables get all that is known before the maps change, so that traffic never meets a
    // part of it.
    parts.underlay.follow_ipsec(&mut parts.datapath);
    parts.statics().load().await;
    for event in known {
        parts.underlay.on_cluster(&event, &mut parts.datapath).await;
        parts.dns.on_restored(&event);
    }
    parts.ports.load(&parts.datapath);
    let released = released::list(instance)?;
    let mut reconciler = Reconciler::start(&options, cluster, &host, released, &mut parts).await;
    parts.underlay.choose_port_hook(&mut parts.datapath);
    parts.ports.take_over(&mut parts.datapath).await?;
    if let Some((secret, rules)) = options.join_secret.as_ref().zip(pod_rules) {
        parts.ports.protect_pods(secret, &options, rules)?;
    }
    reconciler.refresh_lans(&mut parts).await;
    parts.datapath.flush();
    parts.encryption.reconcile(parts.datapath.tables());
    steps.done("ports");

    let (sender, calls) = mpsc::channel(CALLS);
    Ok(Agent {
        handle: AgentHandle::new(&options, cluster, addresses, &parts, sender)?,
        options,
        cluster: cluster.clone(),
        host,
        parts,
        reconciler,
        calls,
        cluster_events,
        host_events,
        metrics: None,
        started: Instant::now(),
        was_known: false,
        exit: None,
        _lock: checked.lock,
    })
}

/// Records the uplink.
async fn set_uplink(store: &mut Store, name: &str) -> Result<()> {
    if store.uplink() == Some(name) {
        return Ok(());
    }
    let saved = store.change(vec![Change::Uplink(name.to_owned())]);
    saved.wait().await
}

/// Loads the programs, and prepares the rest of the data path.
async fn prepare(
    options: &Options,
    host: &Netlink,
    uplink: &Uplink,
    inner_mtu: u32,
    steps: &mut Steps,
) -> Result<Prepared> {
    service_manager::begins("loading the eBPF programs");
    let prepared =
        overlay_dataplane::prepare(options.data_plane(uplink.addr, inner_mtu), host, uplink)
            .await?;
    steps.done("programs");
    Ok(prepared)
}

/// Waits until a host that has just joined has contact with another one. From then on, the other
/// hosts learn of its containers immediately. If that takes too long, the host starts anyway.
async fn first_contact(cluster: &Cluster) {
    let talks = async {
        while !cluster.members().iter().any(|m| !m.me && m.rtt.is_some()) {
            tokio::time::sleep(CONTACT_WAIT / 200).await;
        }
    };
    if tokio::time::timeout(CONTACT_WAIT, talks).await.is_err() {
        tracing::warn!(
            "no other host answers gossip yet: is the gossip port open between the hosts?"
        );
    }
}

/// Starts the task that keeps the Kubernetes Secret up to date, and ends the agent if this host has
/// to join again.
fn keep_joined(agent: &Agent) {
    let Some(secret) = agent.options.join_secret.clone() else {
        return;
    };
    let dir = agent.options.instance.state_dir();
    let files = ["agent.journal", "cluster/state.json"].map(|file| dir.join(file));
    let cluster = agent.cluster.on_behalf_of("kubernetes", None);
    let controller = Controller::new(secret, cluster, files.to_vec());
    let handle = agent.handle.clone();
    tokio::spawn(async move { handle.end(Exit::JoinAgain(controller.run().await)).await });
}

/// Tells people and the service manager that the agent is ready. `is_new` says whether this start
/// has created the cluster.
async fn announce(agent: &Agent, is_new: bool, steps: &Steps) {
    let (me, uplink) = (agent.cluster.me(), agent.parts.underlay.uplink());
    tracing::info!(
        host = %me.name, id = %me.id, vtep = %me.vtep, uplink = %uplink.name,
        mtu = agent.parts.datapath.tables().read().local().mtu, took = %steps, "attached"
    );
    for hook in agent.parts.datapath.hooks() {
        tracing::info!(
            interface = %hook.interface, site = %hook.site, attached = %hook.attached, why = %hook.why,
            "hook"
        );
    }
    if let Some(address) = agent.metrics {
        tracing::info!("status page: http://{address}/, metrics: http://{address}/metrics");
    }
    // More people may read the logs than may know the token.
    if is_new && !std::io::stderr().is_terminal() {
        tracing::info!("to add a host, run there what 'overlay-dp token show' prints here");
    } else if is_new {
        match agent.cluster.token(false).await {
            Ok(token) => {
                let command = join_command(&agent.cluster, &me, &token.to_string());
                tracing::info!("to add a host, run there: {command}");
            }
            Err(error) => tracing::warn!(%error, "no join token yet"),
        }
    }
    if std::io::stderr().is_terminal() && agent.options.on_exit != OnExit::Keep {
        tracing::info!(
            "Ctrl-C detaches this host's containers; with --on-exit keep, they keep their network"
        );
    }
    service_manager::attached(&agent.options.instance, &me.name);
}
