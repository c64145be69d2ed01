//! `network update --encrypted` on a network that is in use.

use std::io::{Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Result, anyhow, ensure};
use overlay_lab::{
    Container, all_reach_each_other, check_mtu, join_args, ping, start_ping, test, wait_until,
};

use super::{BIN, MARKER, MTU, Tap, datagrams, spec, stream, wait_reaches};

const UPDATE: &str = "network update --encrypted live";

/// Sends full-sized segments there and back until `is_done`, and once more after that.
fn exchange(from: &Container, to: &Container, is_done: &AtomicBool) -> Result<()> {
    let listener = to.ns.within(|| Ok(TcpListener::bind((to.ip, 7010))?))?;
    let mut client = from.ns.within(|| Ok(TcpStream::connect((to.ip, 7010))?))?;
    let (mut server, _) = listener.accept()?;
    let (message, mut buffer) = (MARKER.repeat(200), vec![0; MARKER.len() * 200]);
    for _ in 0..10_000 {
        let is_last = is_done.load(Ordering::Relaxed);
        for _ in 0..2 {
            client.write_all(&message)?;
            server.set_read_timeout(Some(Duration::from_secs(30)))?;
            server.read_exact(&mut buffer)?;
            ensure!(buffer == message, "the data has changed");
            std::mem::swap(&mut client, &mut server);
        }
        if is_last {
            return Ok(());
        }
        std::thread::sleep(Duration::from_millis(10));
    }
    Err(anyhow!("the switch has not ended"))
}

#[test]
fn a_live_network_is_switched_without_loss() {
    test(BIN, spec(), |lab| {
        let first = lab.start_agent(1, "")?;
        let second = lab.start_agent(2, &join_args(lab.host(1), false)?)?;
        let made = lab.host(1).overlay_json("network create live")?;
        let vni = serde_json::from_value(made["vni"].clone())?;
        let attach = |index: usize| {
            let (host, name) = (lab.host(index % 2 + 1), format!("test.{index}"));
            Container::attach(host, &lab.containers()[index], &name, "--network live")
        };
        let both = [attach(0)?, attach(1)?];
        all_reach_each_other(&both, Duration::from_secs(15))?;
        let [c1, c2] = &both;

        // A host whose agent is down would go on sending in the clear.
        let wait_for_host2 = |is_down: bool| {
            wait_until("host2 to go or come", Duration::from_secs(30), || {
                let hosts = lab.host(1).overlay("host ls");
                hosts.is_ok_and(|it| it.contains("down") == is_down)
            })
        };
        second.kill();
        wait_for_host2(true)?;
        let refused = format!("{:?}", lab.host(1).overlay(UPDATE));
        ensure!(refused.contains("host host2 is down"), "{refused}");
        let second = lab.start_agent(2, "")?;
        wait_for_host2(false)?;

        // The step that can't be undone waits for proof that ESP gets through.
        let firewall = "add table inet closed { chain drops { type filter hook forward priority \
                        0; udp dport 4500 drop; }; }";
        lab.router().run(&format!("nft {firewall}"))?;
        lab.host(1)
            .overlay_fails(UPDATE, &["halfway", "open UDP port 4500"])?;
        ensure!(ping(&c1.ns, c2.ip, 3, 56, false)?.lost() == 0);
        ensure!(lab.host(2).overlay("network ls")?.contains("switching"));
        lab.router().run("nft delete table inet closed")?;

        let is_done = AtomicBool::new(false);
        let pings = start_ping(&c1.ns, c2.ip, 400, Duration::from_millis(5))?;
        std::thread::scope(|scope| {
            let connection = scope.spawn(|| exchange(c1, c2, &is_done));
            let switched = lab.host(2).overlay_json(UPDATE);
            is_done.store(true, Ordering::Relaxed);
            ensure!(switched?["encrypted"] == true);
            let pings = pings.finish()?;
            ensure!(pings.received == 400, "{}", pings.output);
            connection.join().map_err(|_| anyhow!("panic"))?
        })?;

        // The containers keep their network through a restart, and new ones join them.
        second.kill();
        let second = lab.start_agent(2, "")?;
        let c3 = attach(2)?;
        let tap = Tap::start(lab)?;
        for (from, to) in [(c1, c2), (c2, &c3)] {
            wait_reaches(from, to)?;
            check_mtu(from, to, MTU)?;
            datagrams(from, to)?;
            stream(from, to)?;
            ensure!(ping(&to.ns, from.ip, 3, 56, false)?.lost() == 0);
        }
        tap.stop()?.check(vni)?;
        ensure!(lab.host(1).overlay_json(UPDATE)?["encrypted"] == true);
        Ok(vec![first, second])
    });
}
