//! Datagrams on a byte stream, each behind a 16-bit big-endian length (as in RFC 4571).

use std::collections::VecDeque;
use std::io;

use overlay_path::wire::Channel;
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::sync::Notify;

/// The largest datagram, in bytes. No path carries larger ones.
const MAX_DATAGRAM: usize = 2048;
/// The size of the receive buffer, in bytes.
const READ_BUFFER: usize = 32 << 10;
/// How many bytes each queue holds: that of pings, that of the control plane, and that of containers.
const QUEUE_LIMITS: [usize; 3] = [32 << 10, 128 << 10, 384 << 10];
/// The most that is written before the first queue has its turn again, in bytes.
const MAX_WRITE: usize = 16 << 10;

/// What waits to be sent. Containers' traffic must not delay pings, or the route would seem dead.
#[derive(Default)]
pub struct Outbox {
    queues: Mutex<[VecDeque<u8>; 3]>,
    ready: Notify,
}

impl Outbox {
    /// Queues datagrams of `stride` bytes each. Returns false if there is no room.
    pub fn push(&self, channel: Channel, datagrams: &[u8], stride: usize) -> bool {
        let class = match channel {
            Channel::Control => 0,
            Channel::Quic | Channel::Probe | Channel::ProbeReply => 1,
            Channel::Esp => 2,
        };
        let queue = &mut self.queues.lock()[class];
        if queue.len() + datagrams.len() > QUEUE_LIMITS[class] || stride > MAX_DATAGRAM {
            return false;
        }
        for datagram in datagrams.chunks(stride.max(1)) {
            queue.extend(&(datagram.len() as u16).to_be_bytes());
            queue.extend(datagram);
        }
        self.ready.notify_one();
        true
    }

    /// Moves whole frames to `out`, the most urgent first.
    fn take(&self, out: &mut Vec<u8>) {
        for queue in self.queues.lock().iter_mut() {
            while out.len() < MAX_WRITE && queue.len() >= 2 {
                let len = 2 + usize::from(u16::from_be_bytes([queue[0], queue[1]]));
                let (front, back) = queue.as_slices();
                let first = len.min(front.len());
                out.extend_from_slice(&front[..first]);
                out.extend_from_slice(&back[..len - first]);
                queue.drain(..len);
            }
        }
    }
}

/// The whole frames at the beginning of a buffer.
pub struct Frames<'a> {
    rest: &'a mut [u8],
}

impl<'a> Frames<'a> {
    pub fn new(bytes: &'a mut [u8]) -> Frames<'a> {
        Frames { rest: bytes }
    }

    /// The number of bytes after the last frame so far. Fails if they begin no valid frame.
    pub fn left(&self) -> io::Result<usize> {
        match self.next_len() {
            Some(len) if len > MAX_DATAGRAM => Err(io::ErrorKind::InvalidData.into()),
            _ => Ok(self.rest.len()),
        }
    }

    fn next_len(&self) -> Option<usize> {
        Some(u16::from_be_bytes(*self.rest.first_chunk()?).into())
    }
}

impl<'a> Iterator for Frames<'a> {
    type Item = &'a mut [u8];

    fn next(&mut self) -> Option<&'a mut [u8]> {
        let is_whole = |len: &usize| *len <= MAX_DATAGRAM && 2 + len <= self.rest.len();
        let len = self.next_len().filter(is_whole)?;
        let (frame, rest) = std::mem::take(&mut self.rest).split_at_mut(2 + len);
        self.rest = rest;
        Some(&mut frame[2..])
    }
}

/// Sends what comes to `outbox`, and passes what arrives to `receive`, until the stream ends.
pub async fn exchange(
    stream: impl AsyncRead + AsyncWrite,
    outbox: &Outbox,
    mut receive: impl FnMut(&mut Frames<'_>),
) -> io::Result<!> {
    let (mut reader, mut writer) = tokio::io::split(stream);
    let read = async {
        let (mut buffer, mut filled) = (vec![0; READ_BUFFER], 0);
        loop {
            match reader.read(&mut buffer[filled..]).await? {
                0 => return Err(io::ErrorKind::UnexpectedEof.into()),
                len => filled += len,
            }
            let mut frames = Frames::new(&mut buffer[..filled]);
            receive(&mut frames);
            let left = frames.left()?;
            buffer.copy_within(filled - left..filled, 0);
            filled = left;
            // TLS may have more without a system call, and the control plane shares this thread.
            tokio::task::consume_budget().await;
        }
    };
    let write = async {
        let mut out = Vec::new();
        loop {
            outbox.take(&mut out);
            if out.is_empty() {
                outbox.ready.notified().await;
                continue;
            }
            writer.write_all(&out).await?;
            writer.flush().await?;
            out.clear();
        }
    };
    tokio::select! {
        ended = read => ended,
        ended = write => ended,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_queue_drops_and_pings_overtake() {
        let outbox = Outbox::default();
        let accepted = (0..1000).filter(|_| outbox.push(Channel::Esp, &[2; 1500], 1000));
        assert_eq!(accepted.count(), QUEUE_LIMITS[2] / 1504);
        assert!(outbox.push(Channel::Control, &[1; 3], 3));
        let mut out = Vec::new();
        outbox.take(&mut out);
        out.push(0);
        let mut frames = Frames::new(&mut out);
        let lengths: Vec<usize> = frames.by_ref().map(|frame| frame.len()).collect();
        assert_eq!(lengths[..4], [3, 1000, 500, 1000]);
        assert_eq!(frames.left().unwrap(), 1);
        assert!(Frames::new(&mut [0xff, 0xff]).left().is_err());
    }
}
