//! overlay-dp and Nebula between two hosts behind NAT. Host 3 is the relay.

use std::fs;
use std::net::IpAddr;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use overlay_lab::{AgentProc, Background, Container, Lab, Nat, join_args, ping, wait_until};

const SOON: Duration = Duration::from_secs(30);
const NEBULA_PORT: u16 = 4242;
/// The largest with which relayed datagrams fit into 1500 bytes. The default is 1300.
const NEBULA_MTU: u16 = 1408;

/// The processes of all three hosts. Dropping them stops them.
pub struct ThroughNat {
    /// The addresses of `c1` and `c2`.
    pub ips: [IpAddr; 2],
    _agents: Vec<AgentProc>,
    _nebulas: Vec<Background>,
}

impl ThroughNat {
    /// Connects `c1` with `c2`. If `is_relayed`, host 2's NAT defeats hole punching.
    pub fn start(lab: &Lab, is_nebula: bool, is_relayed: bool) -> Result<ThroughNat> {
        lab.put_behind_nat(1, Nat::KeepsPorts)?;
        lab.put_behind_nat(
            2,
            if is_relayed {
                Nat::ChangesPorts
            } else {
                Nat::KeepsPorts
            },
        )?;
        let started = if is_nebula {
            nebula(lab)
        } else {
            overlay_dp(lab)
        }?;
        wait_until("the path is as intended", SOON, || {
            relays(lab, started.ips[1]).is_ok_and(|relays| relays == is_relayed)
        })?;
        Ok(started)
    }
}

/// Whether pings from `c1` pass host 3.
fn relays(lab: &Lab, to: IpAddr) -> Result<bool> {
    let received = || -> Result<u64> {
        let shown = lab.host(3).ns.run("ip -j -s link show eth0")?;
        let links: serde_json::Value = serde_json::from_str(&shown)?;
        links[0]["stats64"]["rx"]["bytes"]
            .as_u64()
            .context("no counter")
    };
    let before = received()?;
    ensure!(ping(lab.c(1), to, 20, 1200, false)?.lost() == 0);
    Ok(received()? - before > 20 * 1200)
}

fn overlay_dp(lab: &Lab) -> Result<ThroughNat> {
    let mut agents = vec![lab.start_agent(3, "--nat-traversal")?];
    lab.host(3).overlay("network create uber-net")?;
    let mut add = |number: usize| -> Result<IpAddr> {
        agents.push(lab.start_agent(number, &join_args(lab.host(3), false)?)?);
        Ok(Container::add(lab, number, lab.c(number), &format!("test.{number}"))?.ip)
    };
    Ok(ThroughNat {
        ips: [add(1)?, add(2)?],
        _agents: agents,
        _nebulas: Vec::new(),
    })
}

/// Nebula's devices are moved into the containers, which spares it a veth and a routing step.
fn nebula(lab: &Lab) -> Result<ThroughNat> {
    let (dir, relay) = (lab.dir().display().to_string(), lab.host(3));
    let ca = format!("nebula-cert ca -name lab -out-crt {dir}/ca.crt -out-key {dir}/ca.key");
    relay
        .ns
        .run(&ca)
        .context("nebula and nebula-cert must be in the PATH")?;
    let mut nebulas = Vec::new();
    for number in [3, 1, 2] {
        let (host, own) = (lab.host(number), format!("{dir}/{number}"));
        host.ns.run(&format!(
            "nebula-cert sign -name host{number} -ip 10.42.0.{number}/24 -ca-crt {dir}/ca.crt \
             -ca-key {dir}/ca.key -out-crt {own}.crt -out-key {own}.key"
        ))?;
        // Both hosts have the same private address. Nebula loses packets if it tries that.
        let role = match number {
            3 => "lighthouse: { am_lighthouse: true }\nrelay: { am_relay: true }".to_owned(),
            _ => format!(
                "static_host_map: {{ 10.42.0.3: ['{}:{NEBULA_PORT}'] }}
lighthouse: {{ hosts: [10.42.0.3], local_allow_list: {{ 0.0.0.0/0: false }} }}
relay: {{ relays: [10.42.0.3] }}",
                relay.ip
            ),
        };
        // The buffers have the size of overlay-dp's.
        let config = format!(
            "pki: {{ ca: {dir}/ca.crt, cert: {own}.crt, key: {own}.key }}
{role}
listen: {{ host: 0.0.0.0, port: {NEBULA_PORT}, read_buffer: 2097152, write_buffer: 2097152 }}
punchy: {{ punch: true, respond: true }}
tun: {{ dev: nebula1, mtu: {NEBULA_MTU} }}
logging: {{ level: error }}
firewall:
  outbound: [{{ port: any, proto: any, host: any }}]
  inbound: [{{ port: any, proto: any, host: any }}]
"
        );
        fs::write(format!("{own}.yml"), config)?;
        nebulas.push(host.ns.start(&format!("nebula -config {own}.yml"))?);
        wait_until("Nebula has its address", SOON, || {
            host.ns
                .run("ip -4 addr show up dev nebula1")
                .is_ok_and(|it| it.contains("10.42.0."))
        })?;
        if number != 3 {
            let container = lab.c(number);
            host.ns
                .run(&format!("ip link set nebula1 netns {}", container.name()))?;
            container.run(&format!("ip addr add 10.42.0.{number}/24 dev nebula1"))?;
            container.run("ip link set nebula1 up")?;
        }
    }
    Ok(ThroughNat {
        ips: [1, 2].map(|number| IpAddr::from([10, 42, 0, number])),
        _agents: Vec::new(),
        _nebulas: nebulas,
    })
}
