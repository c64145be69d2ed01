//! The sockets on which containers' TCP connections arrive.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use overlay_dns::IDLE_TIMEOUT;
use rustix::net::sockopt::{set_socket_send_buffer_size, set_tcp_nodelay, set_tcp_user_timeout};
use tokio::net::{TcpListener, TcpStream};

/// Pause before a socket is used again after an error.
pub const RETRY_INTERVAL: Duration = Duration::from_millis(10);
/// Maximum number of connections that wait to be accepted.
const BACKLOG: i32 = 4096;
/// Size of a connection's send buffer, in bytes.
const SEND_BUFFER: usize = 32 << 10;

/// Listens in the calling thread's network namespace. Connections inherit options that limit how
/// much memory a client that doesn't read can hold, and for how long.
///
/// # Errors
/// Returns an error if the kernel refuses.
pub fn listen(address: SocketAddr) -> io::Result<std::net::TcpListener> {
    let listener = std::net::TcpListener::bind(address)?;
    listener.set_nonblocking(true)?;
    set_tcp_nodelay(&listener, true)?;
    set_socket_send_buffer_size(&listener, SEND_BUFFER)?;
    set_tcp_user_timeout(&listener, IDLE_TIMEOUT.as_millis() as u32)?;
    rustix::net::listen(&listener, BACKLOG)?;
    Ok(listener)
}

/// Waits for a connection. Errors, such as a lack of file descriptors, pass.
pub async fn accept(listener: &TcpListener) -> (TcpStream, SocketAddr) {
    loop {
        match listener.accept().await {
            Ok(accepted) => return accepted,
            Err(_) => tokio::time::sleep(RETRY_INTERVAL).await,
        }
    }
}
