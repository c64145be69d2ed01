//! Networks and services that belong to Docker Swarm. Swarm assigns their addresses, so hosts only
//! lease the ones that it has given to their containers.

use std::collections::BTreeMap;
use std::net::IpAddr;

use ipnetwork::IpNetwork;
use serde::{Deserialize, Serialize};

use super::{Endpoint, MacAddr, Network, ServicePort, Vni};
use crate::cluster_state::OffsetRange;
use crate::format::Since;
use crate::health::HealthCheck;
use crate::policy::labels::LabelSet;

/// The label that marks such a network. Its value is `SWARM/NETWORK`, with Docker's ids.
pub const SWARM_LABEL: &str = "overlay-dp.swarm";
/// The label with the [`Ingress`] that such a network was created with.
pub const INGRESS_LABEL: &str = "overlay-dp.ingress";

/// Who serves the ports that Swarm's services publish in ingress mode.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Ingress {
    /// Docker's routing mesh.
    #[serde(rename = "docker")]
    Docker,
    /// The hosts' routers, as for the cluster's own services.
    #[serde(rename = "overlay-dp")]
    Overlay,
}

impl Ingress {
    /// The name in commands and output.
    pub const fn name(self) -> &'static str {
        match self {
            Ingress::Docker => "docker",
            Ingress::Overlay => "overlay-dp",
        }
    }

    /// Parses that name.
    pub fn named(text: &str) -> Option<Ingress> {
        let all = [Ingress::Docker, Ingress::Overlay];
        all.into_iter().find(|it| it.name() == text)
    }
}

/// What only the copy of a Swarm service has. The agents on Swarm's managers write it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SwarmService {
    /// Its VIP in each of its networks. They are not leased, because Swarm may reassign them at any time.
    pub vips: BTreeMap<Vni, IpAddr>,
    /// The hosts' addresses at which a port answers, by the port's first number on the hosts. A port
    /// without an entry answers at all of them.
    pub bind: BTreeMap<u16, Vec<IpNetwork>>,
    /// The policies in its own labels, which only Swarm's managers see.
    pub policies: LabelSet,
    /// Swarm's id. A copy that was stored for release 0.4.0 has none.
    #[serde(default, with = "Since::<10>")]
    pub id: Option<String>,
    /// The ports of earlier versions, whose tasks an update or rollback has yet to replace.
    #[serde(default, with = "Since::<10>")]
    pub former: Vec<FormerPorts>,
    /// A network that an update takes from it. Its ports also lead through that while tasks remain there.
    #[serde(default, with = "Since::<10>")]
    pub former_network: Option<Vni>,
    /// Its further names, each with its network.
    #[serde(default, with = "Since::<10>")]
    pub aliases: Vec<(Vni, String)>,
    /// A check that its tasks must pass to get connections, besides Docker's own.
    #[serde(default, with = "Since::<12>")]
    pub check: Option<Box<HealthCheck>>,
    /// Whether its tasks have names before they are healthy.
    #[serde(default, with = "Since::<12>")]
    pub resolves_unready: bool,
}

/// The ports of an earlier version of a Swarm service, and the tasks that still run it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FormerPorts {
    /// The ports of that version.
    pub publish: Vec<ServicePort>,
    /// Swarm's ids of the tasks, by their offsets in the service's network. Only releases up to 0.7.0 use
    /// them: later ones have each task's [own ports](super::TaskSpec::ports).
    pub tasks: BTreeMap<u32, String>,
}

impl FormerPorts {
    /// The maximum number of earlier versions of one service.
    pub const MAX_VERSIONS: usize = 8;
    /// The maximum number of tasks of one version.
    pub const MAX_TASKS: usize = 1024;
}

impl SwarmService {
    /// The maximum number of VIPs, of aliases, and of prefixes for one port.
    pub const MAX_ADDRESSES: usize = 64;
    /// The maximum length of a service's or task's id. Swarm's have 25 characters.
    pub const MAX_ID_LEN: usize = 32;

    /// Records that Swarm wants no task for it, as a last [former version](SwarmService::former) without ports. A field of
    /// its own would need format 12, so that scaling a service would keep hosts from going back.
    pub fn want_no_tasks(&mut self) {
        self.former.push(FormerPorts::default());
    }

    /// Whether Swarm wants it to have a task.
    pub fn wants_tasks(&self) -> bool {
        self.former.last() != Some(&FormerPorts::default())
    }

    /// Whether this may be the copy of the service with Swarm's `id`, given that it has the same name.
    pub fn matches_id(&self, id: Option<&str>) -> bool {
        self.id
            .as_deref()
            .zip(id)
            .is_none_or(|(own, other)| own == other)
    }
}

impl Network {
    /// The offsets that routers lease in Swarm's networks. Swarm may assign any IPv4 address of the
    /// subnet, so these are beyond its end: they only stand for a MAC, and for an IPv6 address.
    pub const SWARM_ROUTERS: OffsetRange = OffsetRange {
        first: 0x8000_0000,
        last: 0x80ff_ffff,
    };

    /// The ids of the swarm and of its network, if this network belongs to Docker Swarm.
    pub fn swarm_ids(&self) -> Option<(&str, &str)> {
        self.labels.get(SWARM_LABEL)?.split_once('/')
    }

    /// Whether this network belongs to Docker Swarm.
    pub fn is_swarm(&self) -> bool {
        self.swarm_ids().is_some()
    }

    /// Whether an orchestrator assigns its addresses. Hosts then only lease those that their containers have got.
    pub fn has_external_ipam(&self) -> bool {
        self.is_swarm()
    }

    /// Whether an orchestrator decides which tasks are ready, instead of the agents' health checks.
    pub fn has_external_readiness(&self) -> bool {
        self.is_swarm()
    }

    /// Whether hosts route its subnets, and so provide its containers' egress.
    pub fn is_routed_by_hosts(&self) -> bool {
        !self.is_swarm()
    }

    /// The subnet that Swarm has chosen, if this network is Swarm's. It is an address space of its own,
    /// which hosts don't route, so their own addresses may be in it.
    pub fn swarm_subnet(&self) -> Option<IpNetwork> {
        self.is_swarm().then_some(self.subnet)
    }

    /// All subnets except [`Network::swarm_subnet`]. They share the hosts' address space.
    pub fn routed_subnets(&self) -> impl Iterator<Item = IpNetwork> {
        let subnets = self.subnets().map(|family| family.subnet);
        subnets.filter(|subnet| Some(*subnet) != self.swarm_subnet())
    }

    /// Whether an offset is one of this network's [`Network::SWARM_ROUTERS`].
    pub fn is_swarm_router(&self, offset: u32) -> bool {
        Network::SWARM_ROUTERS.contains(offset) && self.is_swarm()
    }

    /// The offset that an endpoint has leased, if it fits this network.
    pub fn offset_of_endpoint(&self, endpoint: &Endpoint) -> Option<u32> {
        let by_address = endpoint.ips.iter().find_map(|ip| self.offset_of(*ip));
        by_address.or_else(|| {
            self.swarm_router_at(endpoint.mac)
                .filter(|_| endpoint.router)
        })
    }

    /// The offset of the router whose MAC this is, in a network of Swarm.
    pub(crate) fn swarm_router_at(&self, mac: MacAddr) -> Option<u32> {
        self.any_offset_of_mac(mac)
            .filter(|offset| self.is_swarm_router(*offset))
    }
}
