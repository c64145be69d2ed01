//! Each peer's own lab.

use std::net::IpAddr;
use std::path::Path;

use anyhow::{Context, Result};
use overlay_lab::bpf::Hook;
use overlay_lab::{Container, Host, Lab, LabSpec, Ns, Outside, Overlay, released, wait_checksums};
use serde_json::Value;

use crate::args::Args;
use crate::docker::{self, Docker};
use crate::peer::Peer;
use crate::redirect::Redirects;
use crate::swarm::Swarm;
use crate::through_nat::ThroughNat;
use crate::wireguard::Wireguard;
use crate::{http, kernel_vxlan, published, routed};

const BIN: &str = env!("CARGO_BIN_EXE_overlay-dp");

/// A peer's working lab.
pub struct Bed {
    pub peer: Peer,
    /// `c1`'s address.
    pub from: IpAddr,
    /// `c2`'s.
    pub to: IpAddr,
    /// The client of published ports.
    pub outside: Outside,
    ends: [Ns; 2],
    /// Declared before the lab, so that agents and daemons end first.
    overlay: Option<Overlay>,
    _redirects: Option<Redirects>,
    _docker: Option<Docker>,
    _wireguard: Option<Wireguard>,
    _through_nat: Option<ThroughNat>,
    /// The swarm whose tasks the containers are.
    pub swarm: Option<Swarm>,
    pub lab: Lab,
}

impl Bed {
    /// Builds the labs of the peers that take part.
    pub fn all(args: &Args) -> Result<Vec<Bed>> {
        if args.takes_part(Peer::Docker) {
            docker::check_installed()?;
        }
        let wanted = Peer::ALL.into_iter().filter(|peer| args.takes_part(*peer));
        wanted
            .map(|peer| Bed::make(peer, args.bridge).with_context(|| peer.to_string()))
            .collect()
    }

    fn make(peer: Peer, is_bridged: bool) -> Result<Bed> {
        let binary = if peer.is_previous() {
            Path::new(&released()).canonicalize()?
        } else {
            BIN.into()
        };
        let spec = LabSpec {
            hosts: if peer.is_through_nat() { 3 } else { 2 },
            is_bridged,
            ..LabSpec::default()
        };
        let lab = Lab::new(&spec, &binary)?;
        let (outside, mut swarm) = (Outside::connect(&lab)?, None);
        let mut ends = [1, 2].map(|number| lab.c(number).clone());
        let (mut overlay, mut docker, mut wireguard, mut through_nat) = (None, None, None, None);
        let mut redirects = None;
        let option = if peer.is_older() {
            "--keep-tunnel-gso"
        } else {
            ""
        };
        let [from, to] = match peer {
            Peer::Swarm | Peer::SwarmOlder | Peer::Mesh | Peer::MeshTwin | Peer::SwarmPrevious => {
                let swarm = swarm.insert(Swarm::start(
                    &lab,
                    peer.datapath().map(|_| &*binary),
                    option,
                )?);
                ends = swarm.ends.clone();
                swarm.ips
            }
            Peer::Bare => routed::build(&lab)?,
            Peer::Redirect => redirects.insert(Redirects::attach(&lab, Hook::Xdp)?).ips,
            Peer::RedirectUplink => redirects.insert(Redirects::attach(&lab, Hook::Tcx)?).ips,
            Peer::Kernel => kernel_vxlan::build(&lab)?,
            Peer::Wireguard => wireguard.insert(Wireguard::start(&lab)?).ips,
            Peer::Nat | Peer::Relayed | Peer::Nebula | Peer::NebulaRelayed => {
                let is_nebula = matches!(peer, Peer::Nebula | Peer::NebulaRelayed);
                let is_relayed = matches!(peer, Peer::Relayed | Peer::NebulaRelayed);
                through_nat
                    .insert(ThroughNat::start(&lab, is_nebula, is_relayed)?)
                    .ips
            }
            Peer::Docker => {
                let docker = docker.insert(Docker::start(&lab)?);
                ends = docker.ends.clone();
                docker.ips
            }
            Peer::Xdp
            | Peer::XdpUplink
            | Peer::XdpPrevious
            | Peer::Tcx
            | Peer::Auto
            | Peer::Encrypted
            | Peer::Policies
            | Peer::Vip
            | Peer::Aliased
            | Peer::VipOlder
            | Peer::Previous => {
                let datapath = peer.datapath().context("no overlay-dp")?;
                let args = format!("--datapath {datapath} {option}");
                let network = match peer {
                    Peer::Encrypted | Peer::Previous => "--encrypted",
                    _ => "",
                };
                let started = Overlay::start_network(&lab, &[&args, &args], network);
                let overlay = overlay.insert(started.with_context(|| lab.logs())?);
                if peer == Peer::XdpUplink {
                    lab.hosts()
                        .iter()
                        .try_for_each(Host::prefer_xdp_on_uplink)?;
                    // On veths, XDP costs the other host its checksum offload.
                    lab.hosts()
                        .iter()
                        .try_for_each(|host| wait_checksums(host, "broken"))?;
                }
                if peer == Peer::Policies {
                    add_policies(&lab)?;
                }
                match peer {
                    Peer::Vip | Peer::VipOlder | Peer::Aliased => {
                        [overlay.c(1).ip, make_task(&lab, overlay.c(2))?]
                    }
                    _ => [overlay.c(1).ip, overlay.c(2).ip],
                }
            }
        };
        if peer == Peer::Aliased {
            published::alias_subnet(&lab)?;
        }
        Ok(Bed {
            outside,
            peer,
            from,
            to,
            ends,
            overlay,
            _redirects: redirects,
            _docker: docker,
            _wireguard: wireguard,
            _through_nat: through_nat,
            swarm,
            lab,
        })
    }

    /// The container that sends.
    pub fn c1(&self) -> &Ns {
        &self.ends[0]
    }

    /// The one that answers.
    pub fn c2(&self) -> &Ns {
        &self.ends[1]
    }

    /// Checks that no agent has fallen back from XDP.
    pub fn ensure_hooks(&self) -> Result<()> {
        let ports = match self.peer.xdp_port_hook().filter(|_| self.overlay.is_some()) {
            Some(Hook::Xdp) => "xdp",
            Some(Hook::Tcx) => "tcx",
            None => return Ok(()),
        };
        self.lab
            .hosts()
            .iter()
            .try_for_each(|host| host.ensure_hooks("xdp", ports))
    }

    /// The VNI of the containers' network.
    pub fn vni(&self) -> Result<u32> {
        let Some(overlay) = &self.overlay else {
            return Ok(kernel_vxlan::VNI);
        };
        let vni = overlay.network["vni"].as_u64();
        let told = vni.with_context(|| format!("no VNI in {}", overlay.network))?;
        Ok(u32::try_from(told)?)
    }

    /// What overlay-dp's programs have counted between c1 and c2; `None` for other peers.
    pub fn counted(&self) -> Result<Option<Counted>> {
        if self.peer.datapath().is_none() {
            return Ok(None);
        }
        let [first, second] = match &self.swarm {
            Some(swarm) => swarm.statuses(),
            None => [1, 2].map(|host| self.lab.host(host).overlay_json("status")),
        };
        let (first, second) = (first?, second?);
        let count = |status: &Value, stat: &str| {
            let count = status["stats"][stat].as_u64();
            count.with_context(|| format!("status tells no {stat}: {status}"))
        };
        Ok(Some(Counted {
            encapsulated: count(&first, "encapsulated")? + count(&first, "to-seal")?,
            decapsulated: count(&second, "decapsulated")?,
            punted: count(&first, "punted")? + count(&second, "punted")?,
        }))
    }
}

/// Makes a container of host2 the only task of a service, and returns the service's VIP.
fn make_task(lab: &Lab, container: &Container) -> Result<IpAddr> {
    let host = lab.host(2);
    container.detach(host)?;
    let service = host.overlay_json(&format!(
        "service create web --network uber-net --publish {}:{}",
        published::PUBLISHED_PORT,
        http::PORT
    ))?;
    Container::attach(
        host,
        &container.ns,
        "web.1",
        "--network uber-net --service web",
    )?;
    let vip = service["vips"][0].as_str();
    Ok(vip
        .with_context(|| format!("no VIP in {service}"))?
        .parse()?)
}

/// Isolates all containers in both directions, but allows what is measured.
fn add_policies(lab: &Lab) -> Result<()> {
    let denied = (1..=48).map(|n| format!("--action deny --proto tcp --port {n}"));
    let allowed = ["--proto tcp --port 1024-65535", "--proto udp"].map(str::to_owned);
    for (number, rule) in denied.chain(allowed).enumerate() {
        for (name, peer) in [("in", "--from"), ("out", "--egress --to")] {
            let policy = format!("{name}{number} --network uber-net {peer} 10.0.0.0/8 {rule}");
            lab.host(1).overlay(&format!("policy add {policy}"))?;
        }
    }
    Ok(())
}

/// Counters of frames.
#[derive(Clone, Copy, Debug)]
pub struct Counted {
    /// By host1, including frames that are then encrypted.
    pub encapsulated: u64,
    /// By host2.
    pub decapsulated: u64,
    /// Passed to the agents.
    pub punted: u64,
}
