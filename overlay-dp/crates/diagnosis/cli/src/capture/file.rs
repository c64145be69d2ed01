//! Writes pcapng, with one interface for each port and uplink, timestamps in nanoseconds, and
//! directions. Comments say why packets were dropped or passed to the agent.

use std::borrow::Cow;
use std::collections::HashMap;
use std::io::{BufWriter, Write};
use std::time::Duration;

use anyhow::{Result, anyhow};
use overlay_common::capture::{Decision, Place};
use overlay_common::counters::DropReason;
use overlay_common::punt::Reason;
use pcap_file::pcapng::blocks::enhanced_packet::{EnhancedPacketBlock, EnhancedPacketOption};
use pcap_file::pcapng::blocks::interface_description::{
    InterfaceDescriptionBlock, InterfaceDescriptionOption, InterfaceTsResolution,
};
use pcap_file::pcapng::blocks::opt_common::CommonOption::Comment;
use pcap_file::pcapng::blocks::section_header::{SectionHeaderBlock, SectionHeaderOption};
use pcap_file::pcapng::{PcapNgWriteError, PcapNgWriter};
use pcap_file::{DataLink, Endianness};

use super::record::Interface;
use super::tap::CapturedFrame;

/// `epb_flags`: a packet's direction, as the interface sees it.
const INBOUND: u32 = 1;
const OUTBOUND: u32 = 2;

/// A capture file that is being written.
pub struct PcapngFile<W: Write> {
    writer: PcapNgWriter<BufWriter<W>>,
    snap: u32,
    /// Interface numbers, by ifindex and whether the packets are those inside the tunnel.
    numbers: HashMap<(u32, bool), u32>,
}

impl<W: Write> PcapngFile<W> {
    /// Writes the file's header.
    ///
    /// # Errors
    /// Returns an error if the file can't be written.
    pub fn begin(to: W, snap: u32, host: &str) -> Result<PcapngFile<W>> {
        let application = concat!("overlay-dp ", env!("CARGO_PKG_VERSION"));
        let section = SectionHeaderBlock {
            endianness: Endianness::native(),
            options: vec![
                SectionHeaderOption::Common(Comment(format!("captured on {host}").into())),
                SectionHeaderOption::UserApplication(Cow::Borrowed(application)),
            ],
            ..SectionHeaderBlock::default()
        };
        let writer = PcapNgWriter::with_section_header(BufWriter::new(to), section);
        Ok(PcapngFile {
            writer: writer.map_err(plain)?,
            snap,
            numbers: HashMap::new(),
        })
    }

    /// Adds a packet. `to_wall` is the offset from its timestamp to the wall clock.
    ///
    /// # Errors
    /// Returns an error if the file can't be written.
    pub fn write(
        &mut self,
        copy: &CapturedFrame,
        interface: Option<&Interface>,
        to_wall: Duration,
    ) -> Result<()> {
        let header = &copy.header;
        let inside = copy.is(Place::Sent) || copy.is(Place::Delivered);
        let interface_id = self.number(header.ifindex, inside, interface)?;
        let way = match copy.is(Place::Delivered) || copy.is(Place::Arrived) {
            true => INBOUND,
            false => OUTBOUND,
        };
        let mut options = vec![EnhancedPacketOption::Flags(way)];
        let comment = comment(copy);
        options
            .extend(comment.map(|comment| EnhancedPacketOption::Common(Comment(comment.into()))));
        let kept = copy.bytes.len().min(usize::try_from(self.snap)?);
        let packet = EnhancedPacketBlock {
            interface_id,
            timestamp: to_wall.saturating_add(Duration::from_nanos(header.time_ns)),
            original_len: header.len,
            data: Cow::Borrowed(&copy.bytes[..kept]),
            options,
        };
        self.writer.write_pcapng_block(packet).map_err(plain)?;
        Ok(())
    }

    /// Writes buffered packets to the file.
    ///
    /// # Errors
    /// Returns an error if the file can't be written.
    pub fn flush(&mut self) -> Result<()> {
        Ok(self.writer.get_mut().flush()?)
    }

    /// Returns an interface's number. Writes its description before its first packet.
    fn number(&mut self, ifindex: u32, inside: bool, known: Option<&Interface>) -> Result<u32> {
        if let Some(number) = self.numbers.get(&(ifindex, inside)) {
            return Ok(*number);
        }
        let number = u32::try_from(self.numbers.len())?;
        let name = known.map_or_else(|| format!("ifindex-{ifindex}"), |i| i.name.clone());
        let mut options = vec![
            InterfaceDescriptionOption::IfName(Cow::Owned(name)),
            InterfaceDescriptionOption::IfTsResol(InterfaceTsResolution::NANO),
        ];
        if let Some(known) = known {
            let description = Cow::Owned(known.description.clone());
            options.push(InterfaceDescriptionOption::IfDescription(description));
        }
        let block = InterfaceDescriptionBlock {
            linktype: DataLink::ETHERNET,
            snaplen: self.snap,
            options,
        };
        self.writer.write_pcapng_block(block).map_err(plain)?;
        self.numbers.insert((ifindex, inside), number);
        Ok(number)
    }
}

/// The comment on a packet, if any.
fn comment(copy: &CapturedFrame) -> Option<String> {
    let header = &copy.header;
    let mut said = Vec::new();
    match Decision::decode(header.detail) {
        Decision::Goes => {}
        Decision::Dropped(reason) => {
            let reason = DropReason::ALL.get(reason as usize);
            said.push(format!("dropped: {}", reason.map_or("?", |r| r.name())));
        }
        Decision::ToAgent(reason) => {
            let reason = Reason::ALL.iter().find(|r| **r as u32 == reason);
            said.push(format!(
                "to the agent: {}",
                reason.map_or("?", |r| r.name())
            ));
        }
    }
    if header.gso_size > 0 {
        said.push(format!(
            "super-packet, segments of {} bytes",
            header.gso_size
        ));
    }
    (!said.is_empty()).then(|| said.join("; "))
}

fn plain(error: PcapNgWriteError) -> anyhow::Error {
    match error {
        PcapNgWriteError::Io(error) => anyhow!(error),
        other => anyhow!("can't write the capture: {other}"),
    }
}
