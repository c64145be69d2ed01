//! The checks that each node makes towards the next one.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::time::Duration;

use futures_util::future::OptionFuture;
use overlay_core::model::SubnetAlias;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::{TcpStream, UdpSocket, lookup_host};
use tokio::time::{Instant, sleep, timeout};

use super::server::{DENIED_PORT, ECHO_LIMIT, ECHO_PORT};

/// How long a check is repeated. The other nodes must first learn of a new task, or of a path's MTU.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(15);
/// How long a handshake or a datagram may take.
const REPLY_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a stream may make no progress.
const STALL_TIMEOUT: Duration = Duration::from_secs(8);
const RETRY_INTERVAL: Duration = Duration::from_millis(200);
/// The datagrams of each size, and the connections to the VIP.
const REPETITIONS: usize = 8;
/// The IPv4 and UDP headers.
const HEADERS: usize = 28;

/// Who checks whom. Each node sends to one other and receives from one, so the work grows linearly.
#[derive(Clone, Serialize, Deserialize)]
pub struct Ring {
    /// The servers' name on the plain network.
    pub name: String,
    /// Their VIP there.
    pub vip: IpAddr,
    /// Each node's peer, by the node's id.
    pub next: BTreeMap<String, Peer>,
}

/// A node's addresses, and those of its server.
#[derive(Clone, Serialize, Deserialize)]
pub struct Peer {
    /// The node's own, if Swarm knows one of IPv4.
    pub node: Option<IpAddr>,
    /// The server's on the plain network.
    pub plain: IpAddr,
    /// The server's on the encrypted one.
    pub encrypted: Option<IpAddr>,
}

/// One kind of check, in the order in which they build on each other.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Check {
    /// The node starts tasks.
    Tasks,
    /// The service and its tasks resolve.
    Names,
    /// Small, full-size and fragmented datagrams come back unchanged.
    Udp,
    /// A stream comes back unchanged.
    Tcp,
    /// Connections to the VIP work.
    Vip,
    /// A policy closes a port.
    Policy,
    /// UDP and TCP work on the encrypted network.
    Encryption,
    /// The published port echoes, and shows the client's address.
    PublishedPort,
}

/// How a check has failed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Fault {
    /// Nothing comes back, with the last error.
    Unreachable(String),
    /// Small packets pass, but not those of this size.
    TooLarge(usize),
    /// Full-size packets pass, but no fragments.
    Fragments,
    /// Packets of a size that has passed are lost at other times.
    Lossy,
    /// A stream has stopped after so many bytes.
    Stalled(usize),
    /// Other bytes have come back.
    Corrupted,
    /// This name lacks the expected address.
    Unresolved(String),
    /// A denied port has answered.
    NotDenied,
    /// The server has seen the second address instead of the first.
    Translated(IpAddr, IpAddr),
    /// The server has seen the alias of a client in its own subnets.
    Aliased,
}

/// The checks that a task has made.
pub type Outcomes = Vec<(Check, Result<(), Fault>)>;

impl From<io::Error> for Fault {
    fn from(error: io::Error) -> Fault {
        Fault::Unreachable(error.kind().to_string())
    }
}

/// Checks the peer's server. A check is left out if one that it builds on fails.
pub async fn through_networks(ring: &Ring, peer: &Peer) -> Outcomes {
    let names = async {
        resolves(&ring.name, ring.vip).await?;
        resolves(&format!("tasks.{}", ring.name), peer.plain).await
    };
    let plain = async {
        let (server, mut outcomes) = ((peer.plain, ECHO_PORT).into(), Outcomes::new());
        let mut passes = |check, result: Result<(), Fault>| {
            outcomes.push((check, result.clone()));
            result.is_ok()
        };
        if passes(Check::Udp, datagrams(server).await)
            && passes(Check::Tcp, stream(server, ECHO_LIMIT).await.map(drop))
        {
            let (balanced, denied) = tokio::join!(
                balances(ring.vip),
                connect((peer.plain, DENIED_PORT).into())
            );
            outcomes.extend([
                (Check::Vip, balanced),
                (
                    Check::Policy,
                    denied.map_or(Ok(()), |_| Err(Fault::NotDenied)),
                ),
            ]);
        }
        outcomes
    };
    let encrypted = peer.encrypted.map(async |ip| {
        datagrams((ip, ECHO_PORT).into()).await?;
        stream((ip, ECHO_PORT).into(), ECHO_LIMIT).await.map(drop)
    });
    let (names, mut outcomes, encrypted) =
        tokio::join!(names, plain, OptionFuture::from(encrypted));
    outcomes.push((Check::Names, names));
    outcomes.extend(encrypted.map(|result| (Check::Encryption, result)));
    outcomes
}

/// Checks a port that the peer's node publishes.
pub async fn through_port(peer: &Peer, port: u16) -> Outcomes {
    let Some(node) = peer.node else {
        return Vec::new();
    };
    let result = match stream((node, port).into(), ECHO_LIMIT).await {
        Ok((own, seen)) if own == seen => Ok(()),
        Ok((_, seen)) if SubnetAlias::is_alias(seen) => Err(Fault::Aliased),
        Ok((own, seen)) => Err(Fault::Translated(own, seen)),
        Err(fault) => Err(fault),
    };
    vec![(Check::PublishedPort, result)]
}

/// Repeats an attempt until it succeeds, or has damaged data.
async fn settle<T>(mut attempt: impl AsyncFnMut() -> Result<T, Fault>) -> Result<T, Fault> {
    let started = Instant::now();
    loop {
        match attempt().await {
            Err(fault) if fault != Fault::Corrupted && started.elapsed() < SETTLE_TIMEOUT => {
                sleep(RETRY_INTERVAL).await
            }
            result => return result,
        }
    }
}

async fn in_time<T>(limit: Duration, work: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    timeout(limit, work).await?
}

async fn resolves(name: &str, expected: IpAddr) -> Result<(), Fault> {
    settle(async || {
        let found = in_time(STALL_TIMEOUT, lookup_host((name, 0))).await;
        let has_it = found.is_ok_and(|mut all| all.any(|address| address.ip() == expected));
        has_it
            .then_some(())
            .ok_or_else(|| Fault::Unresolved(name.to_owned()))
    })
    .await
}

/// Each size must come back several times. It is only blamed if it never does.
async fn datagrams(server: SocketAddr) -> Result<(), Fault> {
    let mut replies = [0; 3];
    let sized = settle(async || {
        // A new socket gets no late replies, and has the path's current MTU.
        let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)).await?;
        socket.connect(server).await?;
        let mtu = rustix::net::sockopt::ip_mtu(&socket).map_err(io::Error::from)? as usize;
        let mut reply = vec![0; u16::MAX.into()];
        let sizes = [
            (2 * HEADERS, None),
            (mtu, Some(Fault::TooLarge(mtu))),
            (3 * mtu, Some(Fault::Fragments)),
        ];
        for ((size, if_lost), count) in sizes.into_iter().zip(&mut replies) {
            while *count < REPETITIONS {
                let request = random_bytes(size.min(reply.len()) - HEADERS);
                let exchange = async {
                    socket.send(&request).await?;
                    socket.recv(&mut reply).await
                };
                match in_time(REPLY_TIMEOUT, exchange).await {
                    Ok(len) if reply[..len] == request => *count += 1,
                    Ok(_) => return Err(Fault::Corrupted),
                    Err(_) if *count > 0 => return Err(Fault::Lossy),
                    Err(error) => return Err(if_lost.unwrap_or(error.into())),
                }
            }
        }
        Ok(())
    })
    .await;
    // Loss also explains a size that has never come back.
    if replies[0] > 0 && sized != Err(Fault::Corrupted) && is_lossy(server).await? {
        return Err(Fault::Lossy);
    }
    sized
}

/// Whether more than a twentieth of small datagrams get no reply.
async fn is_lossy(server: SocketAddr) -> io::Result<bool> {
    const COUNT: usize = 100;
    let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)).await?;
    for _ in 0..COUNT {
        socket.send_to(&[0], server).await?;
        sleep(Duration::from_millis(2)).await;
    }
    let mut lost = COUNT;
    while lost > 0 && in_time(REPLY_TIMEOUT, socket.recv(&mut [0])).await.is_ok() {
        lost -= 1;
    }
    Ok(lost > COUNT / 20)
}

/// All connections must work in a row, because each may get another task.
async fn balances(vip: IpAddr) -> Result<(), Fault> {
    settle(async || {
        for _ in 0..REPETITIONS {
            connect((vip, ECHO_PORT).into()).await?;
        }
        Ok(())
    })
    .await
}

/// Returns a connection, and the address from which the server sees it.
async fn connect(server: SocketAddr) -> Result<(TcpStream, IpAddr), Fault> {
    let mut stream = in_time(REPLY_TIMEOUT, TcpStream::connect(server)).await?;
    let mut line = String::new();
    in_time(
        REPLY_TIMEOUT,
        BufReader::new((&mut stream).take(64)).read_line(&mut line),
    )
    .await?;
    let seen = line
        .trim()
        .parse()
        .map_err(|_| Fault::Unreachable("another program answers".to_owned()))?;
    Ok((stream, seen))
}

/// Has the server echo `len` bytes. Returns the own address, and the one that the server sees.
async fn stream(server: SocketAddr, len: usize) -> Result<(IpAddr, IpAddr), Fault> {
    let (mut stream, seen) = settle(async || connect(server).await).await?;
    let (own, request) = (stream.local_addr()?.ip(), random_bytes(len));
    let (mut reader, mut writer) = stream.split();
    let receive = async {
        let mut reply = Vec::with_capacity(len);
        while reply.len() < len {
            if !matches!(
                in_time(STALL_TIMEOUT, reader.read_buf(&mut reply)).await,
                Ok(1..)
            ) {
                return Err(Fault::Stalled(reply.len()));
            }
        }
        (reply == request).then_some(()).ok_or(Fault::Corrupted)
    };
    // The reader reports a failed write, with the stream's progress.
    tokio::try_join!(receive, async {
        Ok(writer.write_all(&request).await.is_ok())
    })?;
    Ok((own, seen))
}

fn random_bytes(len: usize) -> Vec<u8> {
    let mut bytes = vec![0; len];
    rand::fill(&mut bytes[..]);
    bytes
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpListener;

    use super::*;

    #[tokio::test]
    async fn a_stream_must_come_back_whole_and_unchanged() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let server = listener.local_addr().unwrap();
        for (flipped, len, expected) in [
            (0, 99, Ok((server.ip(), [192, 0, 2, 1].into()))),
            (1, 99, Err(Fault::Corrupted)),
            (0, 98, Err(Fault::Stalled(98))),
        ] {
            let serve = async {
                let ((mut stream, _), mut bytes) = (listener.accept().await?, [0; 99]);
                stream.write_all(b"192.0.2.1\n").await?;
                stream.read_exact(&mut bytes).await?;
                bytes[50] ^= flipped;
                stream.write_all(&bytes[..len]).await
            };
            assert_eq!(tokio::join!(stream(server, 99), serve).0, expected);
        }
    }

    #[tokio::test]
    async fn a_changed_datagram_is_not_retried() {
        let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        let serve = async {
            let (len, client) = socket.recv_from(&mut [0; 99]).await?;
            socket.send_to(&vec![0; len], client).await
        };
        assert_eq!(
            tokio::join!(datagrams(socket.local_addr().unwrap()), serve).0,
            Err(Fault::Corrupted)
        );
    }
}
