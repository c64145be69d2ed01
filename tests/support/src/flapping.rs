//! Tasks whose servers stop and start all the time, and clients that check each connection to them.

use std::io::ErrorKind;
use std::net::SocketAddr;
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use anyhow::{Result, anyhow};

use crate::{Ns, Teller, Told};

/// How long a server listens, and how long it then doesn't.
const FLAP_INTERVAL: Duration = Duration::from_millis(37);
const CONNECT_INTERVAL: Duration = Duration::from_millis(10);
/// The threads stop by themselves after this time.
const LIFETIME: Duration = Duration::from_secs(3600);

/// The running servers and clients. Dropping this stops them.
#[derive(Default)]
pub struct Flapping(Vec<(Sender<()>, JoinHandle<Result<Tally>>)>);

/// What the clients have seen.
#[derive(Clone, Debug, Default)]
pub struct Tally {
    /// The connections that one task has greeted, and that have echoed all data.
    pub served: usize,
    /// The client and the address of each connection that was refused.
    pub refused: Vec<String>,
    /// The connections that broke otherwise. A server that stops resets those which it hasn't accepted yet.
    pub broken: usize,
}

impl Flapping {
    /// Adds a [`Teller`] that listens half of the time.
    pub fn add_server(&mut self, ns: &Ns, port: u16) {
        let ns = ns.clone();
        self.spawn(FLAP_INTERVAL, move |_| {
            let server = Teller::serve(&ns, port, ns.label())?;
            thread::sleep(FLAP_INTERVAL);
            server.close()
        });
    }

    /// Adds a client, which fails if a connection gets other bytes than one greeting and its own data.
    pub fn add_client(&mut self, ns: &Ns, to: SocketAddr) {
        let ns = ns.clone();
        self.spawn(CONNECT_INTERVAL, move |tally| {
            let Err(error) = Told::connect(&ns, to).and_then(|mut told| told.echo(3000)) else {
                tally.served += 1;
                return Ok(());
            };
            match error.downcast_ref().map(std::io::Error::kind) {
                Some(ErrorKind::ConnectionRefused) => tally.refused.push(error.to_string()),
                Some(_) => tally.broken += 1,
                None => return Err(error.context(format!("{} to {to}", ns.label()))),
            }
            Ok(())
        });
    }

    /// Stops the servers and the clients.
    ///
    /// # Errors
    /// Returns an error if a connection has got wrong bytes, or a server could not start.
    pub fn finish(self) -> Result<Tally> {
        let mut total = Tally::default();
        for thread in Vec::from_iter(self.0.into_iter().map(|(_, thread)| thread)) {
            let tally = thread
                .join()
                .map_err(|_| anyhow!("a thread has panicked"))??;
            total.served += tally.served;
            total.refused.extend(tally.refused);
            total.broken += tally.broken;
        }
        Ok(total)
    }

    fn spawn(&mut self, pause: Duration, step: impl Fn(&mut Tally) -> Result<()> + Send + 'static) {
        let (stop, stopped): (_, Receiver<()>) = channel();
        let repeat = move || {
            let (started, mut tally) = (Instant::now(), Tally::default());
            while started.elapsed() < LIFETIME
                && stopped.recv_timeout(pause) == Err(RecvTimeoutError::Timeout)
            {
                step(&mut tally)?;
            }
            Ok(tally)
        };
        self.0.push((stop, thread::spawn(repeat)));
    }
}
