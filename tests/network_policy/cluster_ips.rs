//! Services of Kubernetes, which kube-proxy's rules on the client's host translate to pods. The pods
//! must see the client's address.

use std::io::ErrorKind;
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use overlay_lab::{
    Container, Host, Lab, LabSpec, Teller, Told, ask_udp, join_args, test, wait_until,
};
use serde_json::json;

use super::api_server::ApiServer;
use super::pods::{Pod, know, reaches};
use super::{ATTACH, BIN, Policies, SOON, begin};

#[test]
fn pods_see_who_asks_a_service_tcx() {
    pods_see_who_asks_a_service("tcx");
}

#[test]
fn pods_see_who_asks_a_service_xdp() {
    pods_see_who_asks_a_service("xdp");
}

fn pods_see_who_asks_a_service(datapath: &str) {
    let spec = LabSpec {
        containers: 4,
        ..LabSpec::default()
    };
    test(BIN, spec, |lab| {
        let server = begin(lab)?;
        let options = format!("{ATTACH} --datapath {datapath}");
        let agents = [lab.start_agent(1, &options)?, lab.start_agent(2, &options)?];
        let pods = servers(lab, &server)?;
        let client = &pods[0];
        // All its connections come from the same port, if they can.
        client_ports(client, "40000 40001")?;
        let host = lab.host(1);
        proxy(host, &pods)?;
        for (number, pod) in pods.iter().enumerate().skip(1) {
            for (direct, ip) in pod.at(80).into_iter().zip(&client.ips) {
                let service = service(number, ip.is_ipv6());
                asks(client, (direct, service), *ip).with_context(|| format!("{service}"))?;
                let (name, seen) = ask_udp(&client.ns, service)?;
                ensure!(name == pod.path && seen == *ip, "{name} {seen}");
            }
        }
        client_ports(client, "32768 60999")?;
        // A pod can't see its own address as the client's.
        for ip in &client.ips {
            let mut told = Told::connect(&client.ns, service(0, ip.is_ipv6()))?;
            ensure!(told.server == client.path && told.client != *ip, "{told:?}");
            told.echo(1 << 20)?;
        }
        published_ports_stay(host, &pods)?;
        services_may_lead_to_services(lab, client)?;
        nobody_passes_for_a_pod(lab, &pods)?;
        own_policies_admit_answers(host, &pods)?;
        let found = host.differences()?;
        ensure!(found.is_empty(), "{found:?}");
        Ok(agents)
    });
}

/// Only guests have IPVS: see `cargo xtask kernels`.
#[test]
#[ignore = "needs a kernel with IPVS"]
fn ipvs_leads_to_pods() {
    let spec = LabSpec {
        containers: 3,
        ..LabSpec::default()
    };
    test(BIN, spec, |lab| {
        let server = begin(lab)?;
        let agents = [lab.start_agent(1, ATTACH)?, lab.start_agent(2, ATTACH)?];
        let pods = servers(lab, &server)?;
        let (client, ns) = (&pods[0], &lab.host(1).ns);
        ns.run("ip link add kube-ipvs0 type dummy")?;
        for (number, pod) in pods.iter().enumerate() {
            for to in pod.at(80) {
                let service = service(number, to.is_ipv6());
                ns.run(&format!("ip address add {} dev kube-ipvs0", service.ip()))?;
                for protocol in ["-t", "-u"] {
                    ns.run(&format!("ipvsadm -A {protocol} {service} -s rr"))?;
                    ns.run(&format!("ipvsadm -a {protocol} {service} -r {to} -m"))?;
                }
            }
        }
        ns.run("sysctl -qw net.ipv4.vs.conntrack=1")?;
        // kube-proxy masquerades what a pod sends to itself.
        ns.run("nft add table inet proxy")?;
        ns.run("nft add chain inet proxy out { type nat hook postrouting priority 100 ; }")?;
        for (family, ip) in ["ip", "ip6"].into_iter().zip(&client.ips) {
            let ends = format!("{family} saddr {ip} {family} daddr {ip}");
            ns.run(&format!("nft add rule inet proxy out {ends} masquerade"))?;
        }
        for (number, pod) in pods.iter().enumerate() {
            for ip in &client.ips {
                let service = service(number, ip.is_ipv6());
                let is_right = |name: &str, seen| name == pod.path && (seen == *ip) == (number > 0);
                let mut told = Told::connect(&client.ns, service)?;
                ensure!(is_right(&told.server, told.client), "{told:?}");
                told.echo(1 << 16)?;
                let (name, seen) = ask_udp(&client.ns, service)?;
                ensure!(is_right(&name, seen), "{name} {seen}");
            }
        }
        server.apply("namespaces", json!({ "metadata": { "name": "shop" } }));
        let egress =
            json!([{ "to": [{ "ipBlock": { "cidr": format!("{}/32", pods[2].ips[0]) } }] }]);
        let spec = json!({ "podSelector": {}, "policyTypes": ["Egress"], "egress": egress });
        Policies(&server).apply("out", spec);
        wait_until("egress rules see the real destination", 6 * SOON, || {
            Told::connect(&client.ns, service(2, false)).is_ok()
                && !reaches(&client.ns, service(1, false))
        })?;
        Ok(agents)
    });
}

/// Its host has learned of the pod from an agent that knew nothing of Kubernetes, and the pod's own
/// host can't announce it again.
#[test]
fn a_pod_whose_host_is_not_back_answers() {
    let spec = LabSpec {
        containers: 3,
        ..LabSpec::default()
    };
    test(BIN, spec, |lab| {
        let server = begin(lab)?;
        let options = "--connect uber-net --on-exit keep";
        let first = lab.start_agent(1, options)?;
        let join = join_args(lab.host(1), false)?;
        let second = lab.start_agent(2, &format!("{options} {join}"))?;
        let pods = servers(lab, &server)?;
        proxy(lab.host(1), &pods)?;
        let (client, far) = (&pods[0], service(2, false));
        wait_until("the pod answers", SOON, || reaches(&client.ns, far))?;
        second.kill();
        first.stop()?;
        let first = lab.start_agent(1, ATTACH)?;
        wait_until("it sees its client", SOON, || {
            Told::connect(&client.ns, far).is_ok_and(|told| told.client == client.ips[0])
        })?;
        Ok([first, lab.start_agent(2, options)?])
    });
}

/// A client and a server on the first host, and a server on the second one. All tell who asks.
fn servers(lab: &Lab, server: &ApiServer) -> Result<Vec<Pod>> {
    let mut pods = Vec::new();
    for (number, path) in (1..).zip(["shop/client", "shop/near", "shop/far"]) {
        know(server, path, json!({}));
        let pod = Pod::attach(lab.host(number / 3 + 1), lab.c(number), path)?;
        Teller::serve(&pod.ns, 80, path)?;
        pods.push(pod);
    }
    Ok(pods)
}

fn client_ports(client: &Pod, range: &str) -> Result<()> {
    let setting = format!("net.ipv4.ip_local_port_range={range}");
    let done = client.ns.cmd("sysctl", ["-qw", &setting]).status()?;
    ensure!(done.success(), "{done}");
    Ok(())
}

/// The address of the service whose only pod has this number.
pub fn service(number: usize, is_ipv6: bool) -> SocketAddr {
    let last = 10 + number;
    let ip = match is_ipv6 {
        true => format!("[fd96::{last}]:80"),
        false => format!("10.96.0.{last}:80"),
    };
    ip.parse().expect("an address")
}

/// Sets up a service for each pod, as kube-proxy does. It masquerades what a pod sends to itself,
/// and what comes by a port of the node.
pub fn proxy(host: &Host, pods: &[Pod]) -> Result<()> {
    let ns = &host.ns;
    ns.run("nft add table inet proxy")?;
    ns.run("nft add chain inet proxy in { type nat hook prerouting priority -100 ; }")?;
    ns.run("nft add chain inet proxy out { type nat hook postrouting priority 100 ; }")?;
    ns.run("nft add rule inet proxy out meta mark and 0x4000 != 0 masquerade")?;
    let node = format!("ip daddr {} tcp dport 30080", host.ip);
    let to = SocketAddr::from((pods[2].ips[0], 80));
    let mark = "meta mark set mark or 0x4000";
    ns.run(&format!(
        "nft add rule inet proxy in {node} {mark} dnat ip to {to}"
    ))?;
    for (number, pod) in pods.iter().enumerate() {
        for to in pod.at(80) {
            let family = if to.is_ipv6() { "ip6" } else { "ip" };
            let service = service(number, to.is_ipv6()).ip();
            let from = to.ip();
            for protocol in ["tcp", "udp"] {
                let asked = format!("{family} daddr {service} {protocol} dport 80");
                for rule in [
                    format!("{asked} {family} saddr {from} {mark}"),
                    format!("{asked} dnat {family} to {to}"),
                ] {
                    ns.run(&format!("nft add rule inet proxy in {rule}"))?;
                }
            }
        }
    }
    Ok(())
}

/// A direct connection, and one to the service, at the same time and from the same port.
fn asks(client: &Pod, to: (SocketAddr, SocketAddr), ip: IpAddr) -> Result<()> {
    // Both ports, as the first one stays in use for a while.
    for _ in 0..2 {
        let mut both = [to.0, to.1].map(|to| Told::connect(&client.ns, to));
        let ports = both.iter().flatten().map(Told::port);
        let ports = ports.collect::<Result<Vec<_>>>()?;
        for told in &mut both {
            let told = told
                .as_mut()
                .map_err(|error| anyhow::anyhow!("{error:#}"))?;
            ensure!(told.client == ip, "{told:?}");
            told.echo(4 << 20)?;
        }
        ensure!(ports[0] == ports[1], "{ports:?}");
        for told in both.iter_mut().flatten() {
            told.echo(1 << 20)?;
        }
    }
    Ok(())
}

/// What is sent to the host itself is masqueraded.
fn published_ports_stay(host: &Host, pods: &[Pod]) -> Result<()> {
    let told = Told::connect(&pods[0].ns, (host.ip, 30080))?;
    ensure!(told.server == pods[2].path, "{told:?}");
    ensure!(!pods[0].ips.contains(&told.client), "{told:?}");
    Ok(())
}

/// A service of Kubernetes whose endpoint is the virtual IP of one of overlay-dp's.
fn services_may_lead_to_services(lab: &Lab, client: &Pod) -> Result<()> {
    let host = lab.host(1);
    let made = host.overlay_json("service create web --network uber-net")?;
    let vip: IpAddr = made["vips"][0].as_str().context("no VIP")?.parse()?;
    let task = "--network uber-net --service web";
    let task = Container::attach(lab.host(2), lab.c(4), "task", task)?;
    Teller::serve(&task.ns, 80, "task")?;
    host.ns.run(&format!(
        "nft add rule inet proxy in ip daddr 10.96.0.20 tcp dport 80 dnat ip to {vip}:80"
    ))?;
    wait_until("the task answers", SOON, || {
        Told::connect(&client.ns, ([10, 96, 0, 20], 80)).is_ok_and(|told| told.server == "task")
    })?;
    let mut direct = Told::connect(&client.ns, (vip, 80))?;
    ensure!(direct.client == client.ips[0], "{direct:?}");
    direct.echo(1 << 20)
}

/// A machine outside can't use a pod's address to reach another pod by a port of the node.
fn nobody_passes_for_a_pod(lab: &Lab, pods: &[Pod]) -> Result<()> {
    let (host, router) = (lab.host(1), lab.router());
    let (client, far) = (pods[0].ips[0], &pods[2]);
    let server = far.ns.within(|| Ok(UdpSocket::bind("0.0.0.0:81")?))?;
    server.set_read_timeout(Some(Duration::from_millis(500)))?;
    let to = SocketAddr::from((far.ips[0], 81));
    host.ns.run(&format!(
        "nft insert rule inet proxy in ip daddr {} udp dport 30081 dnat ip to {to}",
        host.ip
    ))?;
    router.run(&format!("ip address add {client}/32 dev lo"))?;
    let arrived = |from: IpAddr| {
        let socket = router.within(|| Ok(UdpSocket::bind((from, 0))?))?;
        socket.send_to(b"?", (host.ip, 30081))?;
        match server.recv_from(&mut [0; 9]) {
            Ok(_) => Ok(true),
            Err(error) if error.kind() == ErrorKind::WouldBlock => Ok(false),
            Err(error) => Err(anyhow::Error::from(error)),
        }
    };
    ensure!(arrived([0; 4].into())?, "its own address is not forged");
    ensure!(!arrived(client)?, "a forged packet has arrived");
    router.run(&format!("ip address del {client}/32 dev lo"))?;
    Ok(())
}

/// A client that policies of overlay-dp's own have closed still gets its answers.
fn own_policies_admit_answers(host: &Host, pods: &[Pod]) -> Result<()> {
    let (client, far) = (&pods[0], &pods[2]);
    let who = "--to container:client.shop --from container:near.shop";
    host.overlay(&format!("policy add closed --network uber-net {who}"))?;
    wait_until("the client is closed", SOON, || {
        !reaches(&far.ns, client.at(80)[0])
    })?;
    for number in [1, 2] {
        let mut told = Told::connect(&client.ns, service(number, false))?;
        told.echo(1 << 20)?;
    }
    host.overlay("policy rm closed").map(drop)
}
