//! DNS over TCP (RFC 7766).

use std::io;
use std::pin::pin;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::unfold;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::time::timeout;

/// How long a client may take to send its next query, or to read a response (section 6.2.3).
pub const IDLE_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum number of a connection's queries that are handled at once. The next ones wait unread.
const PIPELINE: usize = 128;
/// Maximum size of a query, in bytes.
const MAX_QUERY: u16 = 4096;

/// Answers the queries on a connection until the client has no more. Each response is sent when it
/// is ready, so a slow name delays no other (section 6.2.1.1).
///
/// # Errors
/// Returns an error if the client doesn't take a response.
pub async fn serve_stream<F: Future<Output = Option<Vec<u8>>>>(
    stream: impl AsyncRead + AsyncWrite,
    respond: impl FnMut(Vec<u8>) -> F,
) -> io::Result<()> {
    let (reader, mut writer) = tokio::io::split(stream);
    let queries = unfold(reader, |mut reader| async move {
        let query = timeout(IDLE_TIMEOUT, read(&mut reader, MAX_QUERY)).await;
        Some((query.ok()?.ok()?, reader))
    });
    let mut responses = pin!(queries.map(respond).buffer_unordered(PIPELINE));
    while let Some(response) = responses.next().await {
        if let Some(response) = response {
            timeout(IDLE_TIMEOUT, write(&mut writer, &response)).await??;
        }
    }
    Ok(())
}

/// Sends a query on a connection, and returns the next message.
///
/// # Errors
/// Returns an error if the connection ends before that.
pub async fn exchange_tcp(
    mut stream: impl AsyncRead + AsyncWrite + Unpin,
    query: &[u8],
) -> io::Result<Vec<u8>> {
    write(&mut stream, query).await?;
    read(&mut stream, u16::MAX).await
}

/// Reads a message, which has its length in front (RFC 1035 section 4.2.2).
async fn read(stream: &mut (impl AsyncRead + Unpin), max: u16) -> io::Result<Vec<u8>> {
    let len = stream.read_u16().await?;
    if len > max {
        return Err(io::ErrorKind::InvalidData.into());
    }
    let mut message = vec![0; len.into()];
    stream.read_exact(&mut message).await?;
    Ok(message)
}

async fn write(stream: &mut (impl AsyncWrite + Unpin), message: &[u8]) -> io::Result<()> {
    let len = u16::try_from(message.len()).map_err(io::Error::other)?;
    let framed = [&len.to_be_bytes(), message].concat();
    stream.write_all(&framed).await
}

#[cfg(test)]
mod tests {
    use tokio::io::duplex;
    use tokio::sync::Notify;

    use super::*;

    #[tokio::test]
    async fn a_slow_query_delays_no_other_and_is_answered_after_the_client_has_finished() {
        let ((mut client, server), release) = (duplex(64), &Notify::new());
        let serving = serve_stream(server, |query| async move {
            if query == b"slow" {
                release.notified().await;
            }
            Some(query)
        });
        let asking = async {
            write(&mut client, b"slow").await.unwrap();
            assert_eq!(exchange_tcp(&mut client, b"fast").await.unwrap(), b"fast");
            client.shutdown().await.unwrap();
            release.notify_one();
            assert_eq!(read(&mut client, 9).await.unwrap(), b"slow");
        };
        let both = async { tokio::join!(serving, asking).0 };
        timeout(IDLE_TIMEOUT, both).await.unwrap().unwrap();
    }

    #[tokio::test]
    async fn an_oversized_query_ends_the_connection() {
        let (mut client, server) = duplex(1 << 16);
        let query = vec![0; usize::from(MAX_QUERY) + 1];
        let serving = serve_stream(server, |query| async { Some(query) });
        let (_, response) = tokio::join!(serving, exchange_tcp(&mut client, &query));
        assert_eq!(response.unwrap_err().kind(), io::ErrorKind::UnexpectedEof);
    }
}
