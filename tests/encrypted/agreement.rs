//! Negotiates keys with an agent, using another host's certificate.

use std::net::{Ipv4Addr, UdpSocket};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use overlay_lab::Ns;
use overlay_lab::strangers::{GOSSIP, GOSSIP_PORT, Identity, client_config};
use quinn::{Endpoint, EndpointConfig};
use tokio::runtime::Runtime;
use tokio::time::timeout;

/// The first byte of a stream with a request to another host's agent.
const ASK_PEER: u8 = 2;
const PATIENCE: Duration = Duration::from_secs(20);

/// Sends a request to the agent at a gossip port, in the name of `identity`, a host of
/// its cluster.
pub fn ask_agent(
    ns: &Ns,
    to: Ipv4Addr,
    identity: &Identity,
    question: &serde_json::Value,
) -> Result<serde_json::Value> {
    let socket = ns.within(|| Ok(UdpSocket::bind("0.0.0.0:0")?))?;
    let config = client_config(GOSSIP, Some(identity))?;
    Runtime::new()?.block_on(async {
        let quic = Arc::new(quinn::TokioRuntime);
        let endpoint = Endpoint::new(EndpointConfig::default(), None, socket, quic)?;
        let to = (to, GOSSIP_PORT).into();
        let connecting = endpoint.connect_with(config, to, "any.hosts.overlay-dp")?;
        let connection = timeout(PATIENCE, connecting).await??;
        let (mut out, mut inward) = connection.open_bi().await?;
        let question = counted(&counted_varint(question.to_string().as_bytes())?)?;
        out.write_all(&[&[ASK_PEER], &question[..]].concat())
            .await?;
        out.finish()?;
        let mut length = [0; 4];
        timeout(PATIENCE, inward.read_exact(&mut length)).await??;
        let mut answer = vec![0; u32::from_be_bytes(length) as usize];
        timeout(PATIENCE, inward.read_exact(&mut answer)).await??;
        // Postcard writes the length first, with seven bits per byte. Only the last byte
        // has its top bit clear.
        let text = answer.iter().position(|byte| byte & 0x80 == 0);
        let text = text.context("no length")? + 1;
        Ok(serde_json::from_slice(&answer[text..])?)
    })
}

/// A message as streams carry it, after its length.
fn counted(message: &[u8]) -> Result<Vec<u8>> {
    let length = u32::try_from(message.len())?;
    Ok([&length.to_be_bytes(), message].concat())
}

/// Up to 16 KiB of bytes in postcard's format, after their length.
fn counted_varint(bytes: &[u8]) -> Result<Vec<u8>> {
    let length = u16::try_from(bytes.len())?;
    let varint = [length as u8 | 0x80, (length >> 7) as u8 & 0x7f];
    Ok([&varint, bytes].concat())
}
