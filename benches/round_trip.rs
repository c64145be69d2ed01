//! A datagram's round trip between containers on two hosts, with each hook. Fails above 1 ms.
//!
//! Criterion keeps the baselines, and writes its report to target/criterion/report.

use std::net::UdpSocket;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::Result;
use criterion::Criterion;
use overlay_bench::verdict::{Check, conclude};
use overlay_bench::{pin_to_cpu, require_root};
use overlay_lab::{Lab, LabSpec, Overlay, check_signals, stop_on_signals};

const LIMIT_MS: f64 = 1.0;
/// After this time, a datagram is lost.
const TIMEOUT: Duration = Duration::from_secs(2);

fn main() -> Result<()> {
    if !require_root() {
        return Ok(());
    }
    stop_on_signals()?;
    pin_to_cpu(0);
    let mut criterion = Criterion::default()
        .warm_up_time(Duration::from_millis(500))
        .measurement_time(Duration::from_secs(2))
        .configure_from_args();
    let mut checks = Vec::new();
    for hook in ["tcx", "xdp"] {
        // Criterion doesn't call the closure if a filter excludes it, and then no lab is needed.
        let (mut pair, mut total, mut count) = (None, Duration::ZERO, 0);
        criterion.bench_function(&format!("round-trip/{hook}"), |bencher| {
            let pair = pair.get_or_insert_with(|| Pair::start(hook).expect("a lab"));
            bencher.iter_custom(|trips| {
                let took = pair.time(trips).expect("round trips");
                (total, count) = (total + took, count + trips);
                took
            });
        });
        if count > 0 {
            let mean = total.as_secs_f64() * 1e3 / count as f64;
            checks.push(Check::at_most(
                format!("mean with {hook}, in ms"),
                mean,
                LIMIT_MS,
            ));
        }
    }
    criterion.final_summary();
    conclude("round_trip", &checks)
}

/// Two connected sockets, each in a container.
struct Pair {
    client: UdpSocket,
    server: UdpSocket,
    /// Declared before the lab, so that the agents end first.
    _overlay: Overlay,
    _lab: Lab,
}

impl Pair {
    fn start(hook: &str) -> Result<Pair> {
        let lab = Lab::new(
            &LabSpec::default(),
            env!("CARGO_BIN_EXE_overlay-dp").as_ref(),
        )?;
        let overlay = Overlay::start(&lab, &format!("--datapath {hook}"))?;
        lab.hosts()
            .iter()
            .try_for_each(|host| host.ensure_hooks(hook, hook))?;
        let bind = |number| {
            let container = overlay.c(number);
            container
                .ns
                .within(|| Ok(UdpSocket::bind((container.ip, 0))?))
        };
        let (client, server) = (bind(1)?, bind(2)?);
        for (socket, other) in [(&client, &server), (&server, &client)] {
            socket.connect(other.local_addr()?)?;
            socket.set_read_timeout(Some(TIMEOUT))?;
        }
        Ok(Pair {
            client,
            server,
            _overlay: overlay,
            _lab: lab,
        })
    }

    fn time(&self, trips: u64) -> Result<Duration> {
        check_signals()?;
        let (server, mut message) = (&self.server, [0x5a; 64]);
        thread::scope(|scope| {
            // The client times out if the server fails.
            scope.spawn(move || {
                (0..trips).try_for_each(|_| {
                    server
                        .recv(&mut message)
                        .and_then(|len| server.send(&message[..len]))
                        .map(drop)
                })
            });
            let start = Instant::now();
            for _ in 0..trips {
                self.client.send(&message)?;
                self.client.recv(&mut message)?;
            }
            Ok(start.elapsed())
        })
    }
}
