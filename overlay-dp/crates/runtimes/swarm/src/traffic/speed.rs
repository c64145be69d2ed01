//! Measures several networks in turn, so that other load on the nodes affects them alike.

use std::io::{self, BufRead as _, BufReader, Read as _, Write as _};
use std::net::{IpAddr, Shutdown, TcpStream};
use std::time::{Duration, Instant};

use overlay_api::swarm::Speed;

use super::server::{ECHO_PORT, SINK_PORT};

const ROUNDS: usize = 5;
/// How long a network gets round trips in each round, and then a stream.
const ROUND_TRIP_TIME: Duration = Duration::from_millis(100);
const STREAM_TIME: Duration = Duration::from_millis(300);
/// The most bytes of one such stream.
const STREAM_LIMIT: usize = 512 << 20;
/// How long a network may take to work. If Docker's gossip misses a new task, it catches up every 30 seconds.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(35);
/// How long any step may take.
const TIMEOUT: Duration = Duration::from_secs(8);

/// Each network's speed, or else why it is unknown.
pub type Speeds = Vec<Result<Speed, String>>;

#[derive(Default)]
struct Samples {
    round_trips: Vec<Duration>,
    /// In Mbit/s.
    rates: Vec<f64>,
}

/// Measures the speed to each address. Blocks the thread.
pub fn measure(targets: Vec<(String, IpAddr)>) -> Speeds {
    let mut all = Vec::from_iter(
        targets
            .iter()
            .map(|(_, server)| wait_for(*server).map(|()| Samples::default())),
    );
    for _ in 0..ROUNDS {
        for ((_, server), result) in targets.iter().zip(&mut all) {
            if let Ok(samples) = result
                && let Err(error) = samples.add_round(*server)
            {
                *result = Err(error);
            }
        }
    }
    let results = targets
        .into_iter()
        .zip(all)
        .map(|((network, _), result)| match result {
            Ok(samples) => Ok(samples.summarize(network)),
            Err(error) => Err(format!(
                "{network} was not measured, because its connection fails: {error}"
            )),
        });
    results.collect()
}

fn wait_for(server: IpAddr) -> io::Result<()> {
    let started = Instant::now();
    loop {
        match connect(server, SINK_PORT) {
            Err(_) if started.elapsed() < SETTLE_TIMEOUT => std::thread::sleep(ROUND_TRIP_TIME),
            result => return result.map(drop),
        }
    }
}

fn connect(server: IpAddr, port: u16) -> io::Result<TcpStream> {
    let stream = TcpStream::connect_timeout(&(server, port).into(), TIMEOUT)?;
    stream.set_read_timeout(Some(TIMEOUT))?;
    stream.set_write_timeout(Some(TIMEOUT))?;
    Ok(stream)
}

impl Samples {
    fn add_round(&mut self, server: IpAddr) -> io::Result<()> {
        let mut echo = connect(server, ECHO_PORT)?;
        BufReader::new(&echo).skip_until(b'\n')?;
        let mut spent = Duration::ZERO;
        while spent < ROUND_TRIP_TIME {
            let sent = Instant::now();
            echo.write_all(&[0])?;
            echo.read_exact(&mut [0])?;
            self.round_trips.push(sent.elapsed());
            spent += sent.elapsed();
        }
        let (mut sink, block) = (connect(server, SINK_PORT)?, vec![0; 1 << 17]);
        let (started, mut sent) = (Instant::now(), 0);
        while started.elapsed() < STREAM_TIME && sent < STREAM_LIMIT {
            sent += sink.write(&block)?;
        }
        // The server closes when it has all bytes.
        sink.shutdown(Shutdown::Write)?;
        sink.read_to_end(&mut Vec::new())?;
        self.rates
            .push(sent as f64 * 8e-6 / started.elapsed().as_secs_f64());
        Ok(())
    }

    fn summarize(mut self, network: String) -> Speed {
        self.round_trips.sort();
        self.rates.sort_by(f64::total_cmp);
        let percentile = |percent: usize| {
            self.round_trips[self.round_trips.len() * percent / 100].as_micros() as u64
        };
        Speed {
            network,
            round_trip_us: percentile(50),
            round_trip_p99_us: percentile(99),
            stream_mbit: self.rates[ROUNDS / 2],
        }
    }
}
