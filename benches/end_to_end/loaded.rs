//! Round trips beside TCP streams that take all they can get, on all CPUs. The ends of the round
//! trips have priority, so that the network is measured, and not their own wait for a CPU.

use std::io::{self, Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use anyhow::{Result, anyhow};
use hdrhistogram::Histogram;
use overlay_host::queues;
use overlay_lab::Lab;

use crate::bed::Bed;
use crate::cpu::{on_any_cpu, preferred};
use crate::round_trip::{Protocol, RoundTrips};
use crate::run::{Carried, Probe};
use crate::stream::{CHUNK, connect_pair};

const STREAMS: usize = 4;
/// The time in which the streams fill the queues on their way.
const RAMP_UP: Duration = Duration::from_millis(50);
/// The pause between two round trips.
const PAUSE: Duration = Duration::from_millis(1);

/// The connections of the round trips and of the streams.
pub struct Loaded {
    trips: RoundTrips,
    /// The sending and the receiving end of each stream.
    streams: Vec<(TcpStream, TcpStream)>,
}

impl Loaded {
    /// Connects `c1` with `c2`. Round trips are answered on `cpu`.
    pub fn open(bed: &Bed, cpu: usize) -> Result<Loaded> {
        if !bed.peer.is_through_nat() {
            add_queues(&bed.lab)?;
        }
        let listener = bed.c2().within(|| Ok(TcpListener::bind((bed.to, 0))?))?;
        let stream = |_| connect_pair(bed, &listener);
        Ok(Loaded {
            trips: preferred(|| RoundTrips::open(Protocol::Udp, bed, cpu))?,
            streams: (0..STREAMS).map(stream).collect::<Result<_>>()?,
        })
    }
}

impl Probe for Loaded {
    fn slice(&mut self, length: Duration) -> Result<Vec<f64>> {
        let is_over = &AtomicBool::new(false);
        thread::scope(|scope| {
            let ends = self.streams.iter().flat_map(|(from, to)| {
                let sender = scope.spawn(|| on_any_cpu(|| Ok(send(from, is_over)?)));
                [sender, scope.spawn(|| on_any_cpu(|| Ok(receive(to)?)))]
            });
            let ends: Vec<_> = ends.collect();
            thread::sleep(RAMP_UP);
            let values = preferred(|| self.trips.measure(length, PAUSE));
            is_over.store(true, Ordering::Relaxed);
            for end in ends {
                end.join()
                    .map_err(|_| anyhow!("an end of a stream panicked"))??;
            }
            values
        })
    }

    fn carried(&self) -> Carried {
        self.trips.carried()
    }

    fn histogram(&self) -> Option<&Histogram<u64>> {
        self.trips.histogram()
    }
}

/// Gives the lab's links a queue for each CPU, as NICs have. Otherwise their own rings are what is measured.
fn add_queues(lab: &Lab) -> Result<()> {
    for set in [queues::receive_per_cpu, queues::send_per_cpu] {
        for host in lab.hosts() {
            host.ns.within(|| Ok(set("eth0")?))?;
            lab.router()
                .within(|| Ok(set(&format!("to-{}", host.ns.label()))?))?;
        }
    }
    Ok(())
}

/// Sends chunks of zeros until the slice is over, and then one of ones.
fn send(mut stream: &TcpStream, is_over: &AtomicBool) -> io::Result<()> {
    let chunk = vec![0; CHUNK];
    while !is_over.load(Ordering::Relaxed) {
        stream.write_all(&chunk)?;
    }
    stream.write_all(&vec![1; CHUNK])
}

/// Receives what [`send`] sends.
fn receive(mut stream: &TcpStream) -> io::Result<()> {
    let mut chunk = vec![0; CHUNK];
    while chunk[0] == 0 {
        stream.read_exact(&mut chunk)?;
    }
    Ok(())
}
