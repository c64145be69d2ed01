//! Reads netlink attributes by their numbers. The typed parsers reject a whole message for one value
//! that they don't know, and other programs' rules may have any.

use netlink_packet_core::NLA_HEADER_SIZE;

use crate::socket::{HEADER_LEN, Message, attributes};

/// An attribute's value, which may consist of further attributes.
#[derive(Clone, Copy, Default)]
pub struct Attributes<'a>(pub &'a [u8]);

impl<'a> Attributes<'a> {
    pub fn of(message: &Message<'a>) -> Attributes<'a> {
        Attributes(message.payload().get(HEADER_LEN..).unwrap_or_default())
    }

    pub fn get(self, wanted: u16) -> Option<Attributes<'a>> {
        Some(self.all().find(|(kind, _)| *kind == wanted)?.1)
    }

    /// The items of a nested list. A missing list has none.
    pub fn list(self, kind: u16) -> impl Iterator<Item = Attributes<'a>> {
        let list = self.get(kind).unwrap_or_default();
        list.all().map(|(_, item)| item)
    }

    pub fn byte(self, kind: u16) -> Option<u8> {
        self.get(kind)?.0.first().copied()
    }

    pub fn number(self, kind: u16) -> Option<u32> {
        Some(u32::from_be_bytes(*self.get(kind)?.0.first_chunk()?))
    }

    pub fn text(self, kind: u16) -> Option<String> {
        self.get(kind).map(Attributes::to_text)
    }

    /// The bytes of a nested `NFTA_DATA_VALUE`.
    pub fn data(self, kind: u16) -> Option<Vec<u8>> {
        Some(self.get(kind)?.get(1)?.0.to_vec())
    }

    /// The value up to its first NUL.
    pub fn to_text(self) -> String {
        String::from_utf8_lossy(self.0.split(|byte| *byte == 0).next().unwrap_or_default()).into()
    }

    fn all(self) -> impl Iterator<Item = (u16, Attributes<'a>)> {
        attributes(self.0).filter_map(|attribute| {
            let (kind, end) = (attribute.kind(), attribute.length().into());
            let value = attribute.into_inner().get(NLA_HEADER_SIZE..end)?;
            Some((kind, Attributes(value)))
        })
    }
}
