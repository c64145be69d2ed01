//! TCP connections that are idle while agents are replaced, and on which the server speaks first.
//!
//! A packet from the client would create the flow entries again. One from the server only finds its
//! way back if they have survived.

use std::io::{Read as _, Write as _};
use std::net::{Ipv6Addr, SocketAddr, TcpListener, TcpStream};

use anyhow::{Context, Result, ensure};
use overlay_lab::{Ns, wait_until};

use super::{NOTICED, SECOND};

/// The task's port.
pub const PORT: u16 = 81;

/// Both ends of a connection.
pub struct Idle {
    client: TcpStream,
    server: TcpStream,
}

/// Connects each client to its address, which must lead to [`PORT`] of `task`.
pub fn open(task: &Ns, routes: &[(Ns, SocketAddr)]) -> Result<Vec<Idle>> {
    let listener = task.within(|| Ok(TcpListener::bind((Ipv6Addr::UNSPECIFIED, PORT))?))?;
    let open = |(from, to): &(Ns, SocketAddr)| {
        let mut client = None;
        wait_until(&format!("{} reaches {to}", from.label()), NOTICED, || {
            client = from
                .within(|| Ok(TcpStream::connect_timeout(to, 5 * SECOND)?))
                .ok();
            client.is_some()
        })?;
        let mut idle = Idle {
            client: client.context("no connection")?,
            server: listener.accept()?.0,
        };
        pass(&mut idle.client, &mut idle.server)?;
        Ok(idle)
    };
    routes.iter().map(open).collect()
}

/// Checks that all still work, in both directions.
pub fn resume(connections: Vec<Idle>) -> Result<()> {
    for mut idle in connections {
        let to = idle.client.peer_addr()?;
        pass(&mut idle.server, &mut idle.client)
            .and_then(|()| pass(&mut idle.client, &mut idle.server))
            .with_context(|| format!("the idle connection to {to}"))?;
    }
    Ok(())
}

fn pass(from: &mut TcpStream, to: &mut TcpStream) -> Result<()> {
    let mut got = [0; 5];
    from.write_all(b"hello")?;
    to.set_read_timeout(Some(NOTICED))?;
    to.read_exact(&mut got)?;
    ensure!(got == *b"hello", "{got:?}");
    Ok(())
}
