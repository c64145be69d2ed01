//! Runs containers on a fake Docker, in virtual time.

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::UnixListener;
use tokio::time;

use super::*;

const RUN_TIMEOUT: Duration = Duration::from_secs(200);

/// Serves a container that prints `done`, until it is removed. The request `slow` takes `duration`.
async fn serve(listener: UnixListener, slow: &str, duration: Duration) {
    let mut buffer = [0; 4096];
    loop {
        let (mut stream, _) = listener.accept().await.unwrap();
        let length = stream.read(&mut buffer).await.unwrap();
        let request = String::from_utf8_lossy(&buffer[..length]);
        let path = request.split([' ', '?']).nth(1).unwrap();
        if path.ends_with(slow) {
            // Only here, because a paused clock also skips ahead while a socket is awaited.
            time::pause();
            time::sleep(duration).await;
            time::resume();
        }
        let (status, body) = match path {
            "/version" => (200, r#"{"ApiVersion": "1.44"}"#),
            "/v1.44/containers/create" => (201, r#"{"Id": "c"}"#),
            "/v1.44/containers/c/attach" => (200, "\x01\0\0\0\0\0\0\x04done"),
            _ => (204, ""),
        };
        let response = format!(
            "HTTP/1.1 {status} \r\ncontent-length: {}\r\n\r\n{body}",
            body.len()
        );
        // The client may have given up.
        let _ = stream.write_all(response.as_bytes()).await;
        tokio::spawn(async move { stream.read_to_end(&mut Vec::new()).await });
        if request.starts_with("DELETE") {
            return;
        }
    }
}

async fn run_for(slow: &'static str, duration: Duration) -> Result<String> {
    let dir = tempfile::tempdir()?;
    let socket = dir.path().join("docker.sock");
    let docker = tokio::spawn(serve(UnixListener::bind(&socket)?, slow, duration));
    let client = Client::new(socket);
    let output = client
        .run_container(NewContainer::default(), RUN_TIMEOUT)
        .await;
    timeout(RUN_TIMEOUT, docker).await??;
    Ok(output?.stdout)
}

#[tokio::test]
async fn a_container_may_take_longer_than_a_request() {
    for slow in ["attach", "start"] {
        let output = run_for(slow, Duration::from_secs(120)).await;
        assert_eq!(output.unwrap(), "done", "{slow}");
    }
}

#[tokio::test]
async fn a_container_that_hangs_is_removed() {
    let error = run_for("attach", RUN_TIMEOUT + Duration::from_secs(1)).await;
    let error = error.unwrap_err().to_string();
    assert!(error.starts_with("a container has not finished"), "{error}");
}
