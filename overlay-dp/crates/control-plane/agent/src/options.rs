//! The options of `attach`.

use std::net::IpAddr;
use std::path::PathBuf;
use std::time::Duration;

use overlay_api::Instance;
use overlay_api::datapath::{Datapath, OnExit};
use overlay_dataplane::bpf::LoadOptions;
use overlay_dataplane::slowpath::FloodLimit;
use overlay_dataplane::tables::LocalVtep;
use overlay_dataplane::{Mode, Settings};
use overlay_kubernetes::join_secret::JoinSecret;

/// The options of `attach`, without those of the front ends.
#[derive(Clone, Debug)]
pub struct Options {
    /// The instance that this agent belongs to.
    pub instance: Instance,
    /// The uplink. Chosen automatically if absent.
    pub iface: Option<String>,
    /// The host to join.
    pub join: Option<String>,
    /// The Kubernetes Secret that says where to join.
    pub join_secret: Option<JoinSecret>,
    /// The token to join with.
    pub token: Option<overlay_cluster::Token>,
    /// The hooks that carry the data path.
    pub datapath: Datapath,
    /// Upper limit for the containers' MTU, in bytes.
    pub mtu: Option<u32>,
    /// The VTEP address: one of this host's, or its public one behind a 1:1 NAT.
    pub advertise: Option<IpAddr>,
    /// UDP port for VXLAN.
    pub data_port: u16,
    /// UDP port for ESP.
    pub esp_port: u16,
    /// How much broadcast and multicast each container may send.
    pub flood: FloodLimit,
    /// How long a key of encrypted networks is used.
    pub key_lifetime: Duration,
    /// The number of crypt workers. The default is one for each CPU.
    pub crypt_workers: Option<u8>,
    /// Whether all networks that are created on this host are encrypted.
    pub encrypt_networks: bool,
    /// UDP port for joins and other requests to managers.
    pub control_port: u16,
    /// UDP port for gossip.
    pub gossip_port: u16,
    /// Whether a manager turns NAT traversal on.
    pub nat_traversal: bool,
    /// UDP port for NAT traversal.
    pub path_port: Option<u16>,
    /// The relays' TCP port.
    pub tls_port: Option<u16>,
    /// The host's name in the cluster.
    pub host_name: String,
    /// The resolv.conf that names the host's resolvers, for names outside the overlay.
    pub resolv_conf: PathBuf,
    /// Whether the BPF programs log.
    pub bpf_log: bool,
    /// Whether new BPF maps are as small as on a machine with little memory.
    pub small_maps: bool,
    /// Whether each new connection stays with its first task, even if that refuses it.
    pub no_redispatch: bool,
    /// Whether the programs treat GSO packets as on kernels before 7.3.
    pub keep_tunnel_gso: bool,
    /// Networks that get a router on this host even without containers here.
    pub connect: Vec<String>,
    /// What happens to the data path at exit.
    pub on_exit: OnExit,
}

impl Options {
    /// Whether the user has left the choice of the uplink to the agent.
    pub(crate) fn chooses_uplink(&self) -> bool {
        self.iface.is_none() && self.advertise.is_none()
    }

    /// The settings of the data plane, given this host's VTEP address and the containers' MTU in bytes.
    pub(crate) fn data_plane(&self, vtep: IpAddr, mtu: u32) -> Settings {
        Settings {
            local: LocalVtep {
                vtep,
                data_port: self.data_port,
                esp_port: self.esp_port,
                mtu,
                redirects: self.is_in_kubernetes(),
            },
            mode: match self.datapath {
                Datapath::Auto => Mode::Auto,
                Datapath::Xdp => Mode::Xdp,
                Datapath::Tcx => Mode::Tcx,
            },
            pin_dir: self.instance.pin_dir(),
            state_dir: self.instance.state_dir(),
            owner: self.instance.owner(),
            flood: self.flood,
            programs: LoadOptions {
                has_log: self.bpf_log,
                has_small_maps: self.small_maps,
                no_redispatch: self.no_redispatch,
                keeps_tunnel_gso: self.keep_tunnel_gso,
                crypt_far: 0,
            },
        }
    }

    /// Whether this host is a node of a Kubernetes cluster.
    pub fn is_in_kubernetes(&self) -> bool {
        self.join_secret.is_some()
    }
}
