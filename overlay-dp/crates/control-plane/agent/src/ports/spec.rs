//! What a front end says about a port that it wants.

use std::net::IpAddr;
use std::path::PathBuf;

use ipnetwork::IpNetwork;
use overlay_api::{Attachment, NetnsSpec, Pod, Publish};
use overlay_core::model::{MacAddr, Network};
use overlay_core::policy::RateLimit;

use crate::addresses::AssignedAddresses;
use crate::local::{Bridge, Labels};
use crate::steps::Steps;

/// An endpoint to attach.
pub struct Attach {
    /// Its network.
    pub network: Network,
    /// Its name.
    pub name: String,
    /// Where its interface goes.
    pub placement: Placement,
    /// Its further names.
    pub aliases: Vec<String>,
    /// The service that it is a task of.
    pub service: Option<String>,
    /// Whether its name and service are yet to be learned, so that any policy may be about it.
    pub is_unidentified: bool,
    /// The policies in its labels.
    pub labels: Labels,
    /// The address that it asks for. It gets the next free one if this is absent.
    pub ip: Option<IpAddr>,
    /// The MAC address that it asks for.
    pub mac: Option<MacAddr>,
    /// Floating addresses that it may have.
    pub allow_ips: Vec<IpAddr>,
    /// Prefixes outside the cluster's networks that it may send from, as a router.
    pub allow_prefixes: Vec<IpNetwork>,
    /// If it is Docker's: the endpoint's ID, and its addresses. Docker leases and releases these
    /// itself, together with the floating ones.
    pub docker: Option<(String, AssignedAddresses)>,
    /// Its interface on Docker's gateway bridge, if it gets one in place of our gateway.
    pub bridge: Option<Bridge>,
    /// Its address and prefix length in Docker's ingress network, if it gets an interface there.
    pub mesh: Option<IpNetwork>,
    /// See [`Endpoint::assigned`](overlay_core::model::Endpoint::assigned).
    pub assigned: Option<u64>,
    /// See [`ContainerPort::container_name`](crate::ContainerPort::container_name).
    pub container_name: Option<String>,
    /// The container as its runtime knows it, if a runtime asks for the port.
    pub attachment: Option<Attachment>,
    /// The Kubernetes pod that it belongs to.
    pub pod: Option<Pod>,
    /// Where the runtime's configuration differs from the network.
    pub config_differences: Vec<String>,
    /// Whether its runtime binds the published ports on the host, so that the agent must not.
    pub runtime_binds_ports: bool,
    /// Whether its namespace gets a resolv.conf.
    pub resolv_conf: bool,
    /// The container's ports that this host publishes.
    pub publish: Vec<Publish>,
    /// The rate limit for what it sends.
    pub limit: Option<RateLimit>,
    /// The rate limit for what it receives.
    pub ingress_limit: Option<RateLimit>,
    /// The steps that have been done for it so far.
    pub steps: Steps,
}

/// Where the inner end of a port is created.
pub enum Placement {
    /// In a container, with its addresses and routes.
    Container {
        /// The container's network namespace.
        netns: NetnsSpec,
        /// The interface's name. The first free one of `eth0`, `eth1` and so on if absent.
        ifname: Option<String>,
    },
    /// On the host, without addresses. Docker moves it into a container, and configures it.
    Docker {
        /// The path of the container's network namespace, as Docker sees it.
        sandbox: PathBuf,
        /// The same path as this agent sees it.
        found_at: PathBuf,
    },
    /// On the host, as the host's own interface in the network.
    Router {
        /// The subnets in which it gets no address, because the host must not route them.
        aliased: Vec<IpNetwork>,
    },
}

impl Attach {
    /// An endpoint with the next free address, and without any options.
    pub fn new(network: Network, name: String, placement: Placement) -> Attach {
        Attach {
            network,
            name,
            placement,
            aliases: Vec::new(),
            service: None,
            ip: None,
            mac: None,
            allow_ips: Vec::new(),
            allow_prefixes: Vec::new(),
            docker: None,
            bridge: None,
            mesh: None,
            assigned: None,
            container_name: None,
            attachment: None,
            pod: None,
            config_differences: Vec::new(),
            runtime_binds_ports: false,
            is_unidentified: false,
            labels: Labels::default(),
            resolv_conf: false,
            publish: Vec::new(),
            limit: None,
            ingress_limit: None,
            steps: Steps::begin(),
        }
    }
}
