//! The server of `swarm test`. Its published port only echoes, and it ends by itself.

use std::io;
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, BufReader, copy, copy_buf, sink};
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::sync::Semaphore;
use tokio::time::timeout;

/// Echoes TCP and UDP. A connection first gets a line with the client's address.
pub const ECHO_PORT: u16 = 7000;
/// The same for TCP, behind a policy.
pub const DENIED_PORT: u16 = 7001;
/// Discards a TCP stream, and then closes.
pub const SINK_PORT: u16 = 7002;
/// The most bytes that a connection gets back.
pub const ECHO_LIMIT: usize = 2 << 20;
/// How long it runs if the command is killed.
const LIFETIME: Duration = Duration::from_secs(600);
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(30);
/// The connections that a port serves at a time. Others wait.
const MAX_CONNECTIONS: usize = 64;

/// Serves all ports.
pub async fn serve() -> Result<()> {
    let listen = |port| TcpListener::bind((Ipv4Addr::UNSPECIFIED, port));
    let open = listen(ECHO_PORT).await?;
    let denied = listen(DENIED_PORT).await?;
    let discarding = listen(SINK_PORT).await?;
    let datagrams = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, ECHO_PORT)).await?;
    let all = async {
        tokio::try_join!(
            accept(open, echo),
            accept(denied, echo),
            accept(discarding, discard),
            echo_datagrams(datagrams)
        )
    };
    timeout(LIFETIME, all)
        .await
        .map_or(Ok(()), |result| result.map(drop))
}

async fn accept<F>(listener: TcpListener, serve: fn(TcpStream) -> F) -> Result<()>
where
    F: Future<Output = io::Result<u64>> + Send + 'static,
{
    let slots = Arc::new(Semaphore::new(MAX_CONNECTIONS));
    loop {
        let slot = Arc::clone(&slots).acquire_owned().await?;
        let (stream, _) = listener.accept().await?;
        tokio::spawn(async move {
            // The client reports a failure.
            let _ = timeout(CONNECTION_TIMEOUT, serve(stream)).await;
            drop(slot);
        });
    }
}

async fn echo(mut stream: TcpStream) -> io::Result<u64> {
    stream.set_nodelay(true)?;
    let client = format!("{}\n", stream.peer_addr()?.ip());
    let (reader, mut writer) = stream.split();
    writer.write_all(client.as_bytes()).await?;
    copy(&mut reader.take(ECHO_LIMIT as u64), &mut writer).await
}

async fn discard(stream: TcpStream) -> io::Result<u64> {
    copy_buf(&mut BufReader::with_capacity(1 << 18, stream), &mut sink()).await
}

async fn echo_datagrams(socket: UdpSocket) -> Result<()> {
    let mut buffer = vec![0; u16::MAX.into()];
    loop {
        let (len, client) = socket.recv_from(&mut buffer).await?;
        // The client reports a loss.
        let _ = socket.send_to(&buffer[..len], client).await;
    }
}
