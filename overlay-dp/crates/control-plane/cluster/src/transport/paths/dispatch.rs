//! Passes on the datagrams that arrive, by UDP or TCP.

use overlay_core::model::HostId;
use overlay_path::wire::{Channel, HEADER_LEN, Header};
use overlay_path::{Link, Received, Remote, Way};

use super::{PathCounter, PathEvent, PathLayer, quic};

/// The bit of a QUIC packet's first byte that only handshakes have (RFC 9000 section 17.2).
const LONG_HEADER: u8 = 0x80;

impl PathLayer {
    /// Takes datagrams of `stride` bytes each; the last one may be shorter. Consecutive ones with
    /// the same header are handled together. Call [`PathLayer::flush`] when no more are waiting.
    pub(super) fn dispatch(&self, link: Link, mut datagrams: &mut [u8], stride: usize) {
        if stride < HEADER_LEN {
            return self.count_datagrams(PathCounter::Malformed, datagrams, stride);
        }
        while !datagrams.is_empty() {
            let header = datagrams.first_chunk::<HEADER_LEN>();
            let all = datagrams.chunks(stride);
            let alike = all.take_while(|it| it.first_chunk() == header).count();
            let (run, rest) = datagrams.split_at_mut(datagrams.len().min(alike * stride));
            self.dispatch_run(link, run, stride);
            datagrams = rest;
        }
    }

    /// Lets the ESP packets so far go on.
    pub(super) fn flush(&self) {
        if let Some(receiver) = &mut *self.receivers.esp.lock() {
            receiver.flush();
        }
    }

    fn dispatch_run(&self, link: Link, run: &mut [u8], stride: usize) {
        let received = self.paths.read().classify(link, run);
        let payloads = run.chunks(stride).filter_map(|it| it.get(HEADER_LEN..));
        match received {
            Err(refusal) => self.count_datagrams(refusal.into(), run, stride),
            Ok(Received::Forward(hop)) => {
                self.count_datagrams(PathCounter::Relayed, run, stride);
                self.counters.add(PathCounter::RelayedBytes, run.len());
                if let Header::From(address) = hop.header {
                    self.send_by(hop, address.channel, run, stride);
                }
            }
            Ok(Received::Handshake) => {
                let from = quic::addr_of(link.remote);
                let refused = payloads
                    .filter(|it| !self.receivers.unauthenticated.push(from, link.local, it));
                self.counters.add(PathCounter::NotTaken, refused.count());
            }
            Ok(Received::Local { from, channel, way }) if channel != Channel::Esp => {
                payloads.for_each(|payload| self.take((from, way), link, channel, payload));
            }
            Ok(Received::Local { from, .. }) => match &mut *self.receivers.esp.lock() {
                Some(receiver) => payloads.for_each(|packet| receiver.receive(from, packet)),
                None => self.count_datagrams(PathCounter::NotTaken, run, stride),
            },
        }
    }

    fn take(&self, (from, way): (HostId, Way), link: Link, channel: Channel, payload: &[u8]) {
        match channel {
            Channel::Control => {
                match self.change(|paths, now| paths.receive((from, way), link, payload, now)) {
                    Err(refusal) => self.counters.add(refusal.into(), 1),
                    Ok(()) => {
                        if let Way::Direct(Remote::Stream(id)) = way {
                            self.links.streams.used_by(id, from);
                        }
                    }
                }
            }
            Channel::Quic => {
                let is_handshake = payload.first().is_some_and(|it| it & LONG_HEADER != 0);
                if is_handshake && matches!(way, Way::Relay(_)) {
                    self.change(|paths, now| paths.note_relayed(from, now));
                }
                if !self
                    .receivers
                    .members
                    .push(quic::member_addr(from), None, payload)
                {
                    self.counters.add(PathCounter::NotTaken, 1);
                }
            }
            Channel::Probe => self.send_one(from, Channel::ProbeReply, payload),
            Channel::ProbeReply => self.report(PathEvent::ProbeReply(from, payload.to_vec())),
            Channel::Esp => {}
        }
    }
}
