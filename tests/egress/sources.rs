//! The source address and port with which a container's packets leave the host.

use std::net::{IpAddr, UdpSocket};

use anyhow::{Context, ensure};
use overlay_lab::{LabSpec, Outside, Overlay, Teller, Told, test};

use super::SOON;
use crate::BIN;

#[test]
fn the_operators_snat_wins_and_the_clusters_ports_get_replies() {
    test(BIN, LabSpec::default(), |lab| {
        let outside = Outside::connect(lab)?;
        Teller::serve(&outside.ns, 7000, "outside")?;
        let second = [IpAddr::from([172, 31, 1, 6]), [192, 168, 1, 6].into()];
        let add_rule = |number: usize| {
            let (ns, ip) = (&lab.host(number).ns, second[number - 1]);
            ns.run(&format!("ip addr add {ip}/24 dev eth0"))?;
            ns.run(&format!(
                "iptables -t nat -I POSTROUTING -s 10.0.0.0/24 -j SNAT --to {ip}"
            ))
        };
        // The order of chains with equal priorities would depend on which was loaded first.
        add_rule(1)?;
        let overlay = Overlay::start(lab, "")?;
        add_rule(2)?;
        for (container, ip) in overlay.containers.iter().zip(second) {
            let told = Told::connect(&container.ns, (outside.ip, 7000))?;
            ensure!(told.client == ip, "{told:?}");
        }

        for port in [4789, 4500, 7946, 2377] {
            let socket = overlay
                .c(1)
                .ns
                .within(|| Ok(UdpSocket::bind(("0.0.0.0", port))?))?;
            socket.set_read_timeout(Some(SOON))?;
            socket.send_to(b"?", (outside.ip, 7000))?;
            socket
                .recv(&mut [0; 100])
                .with_context(|| format!("no reply to port {port}"))?;
        }
        Ok(overlay)
    });
}
