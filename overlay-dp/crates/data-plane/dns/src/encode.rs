//! Fits responses into what a client accepts. One that lacks any of its answers is marked as
//! truncated. It still has as many as fit, for clients that can't use TCP, such as musl before 1.2.4.

use hickory_proto::ProtoError;
use hickory_proto::op::Message;
use hickory_proto::rr::{DNSClass, RData, Record};
use hickory_proto::serialize::binary::{BinEncodable as _, BinEncoder, NameEncoding};

use crate::question::Question;
use crate::wire::{HEADER, TRUNCATED, skip_name};

/// The size of a record without name and data, in bytes. No record is smaller.
const MIN_RECORD: usize = 10;
/// A pointer to the name in the question section (RFC 1035 section 4.1.4).
const QUESTION_NAME: u16 = 0xc000 | HEADER as u16;
/// The offsets of ANCOUNT and ARCOUNT in the header.
const ANSWER_COUNT: usize = 6;
const ADDITIONAL_COUNT: usize = 10;

/// A number of records that is sure not to fit in the response to a question.
pub(crate) fn too_many(question: &Question) -> usize {
    question.limit() / MIN_RECORD
}

/// Adds answers about the question's name to a `response` without records.
/// hickory-proto compresses only the first 120 names of a message, which would leave no room for
/// the SRV records of 1,000 tasks.
pub(crate) fn with_answers(
    response: &Message,
    answers: &[RData],
    ttl: u32,
    additionals: &[Record],
    limit: usize,
) -> Option<Vec<u8>> {
    let mut bytes = response.to_vec().ok()?;
    let opt = bytes.split_off(skip_name(&bytes, HEADER)? + 4);
    let room = limit.checked_sub(opt.len())?;
    let fitted = append(
        &mut bytes,
        answers.iter().map(|data| answer(data, ttl)),
        room,
        ANSWER_COUNT,
    )?;
    if fitted < answers.len() {
        bytes[2] |= TRUNCATED;
    } else {
        let records = additionals.iter().map(Record::to_bytes);
        append(&mut bytes, records, room, ADDITIONAL_COUNT)?;
    }
    bytes.extend(opt);
    Some(bytes)
}

/// Encodes any response, without the records that don't fit. Additional records are optional, so
/// their loss is no truncation (RFC 2181 section 9).
pub(crate) fn shorten(mut message: Message, question: &Question) -> Vec<u8> {
    message.additionals.clear();
    while let Ok(bytes) = message.to_vec() {
        if bytes.len() <= question.limit() {
            return bytes;
        }
        let records = match message.authorities.is_empty() {
            false => &mut message.authorities,
            true => &mut message.answers,
        };
        if records.is_empty() {
            break;
        }
        records.truncate(records.len() * question.limit() / bytes.len());
        message.metadata.truncation = true;
    }
    question.failure()
}

/// Appends records while the message stays within `room` bytes, and adds their number to the
/// header's count at `count_at`. Returns that number.
fn append(
    message: &mut Vec<u8>,
    records: impl Iterator<Item = Result<Vec<u8>, ProtoError>>,
    room: usize,
    count_at: usize,
) -> Option<usize> {
    let mut added = 0_u16;
    for record in records {
        let record = record.ok()?;
        if message.len() + record.len() > room {
            break;
        }
        message.extend(record);
        added += 1;
    }
    let count = message.get_mut(count_at..)?.first_chunk_mut()?;
    *count = (u16::from_be_bytes(*count) + added).to_be_bytes();
    Some(added.into())
}

fn answer(data: &RData, ttl: u32) -> Result<Vec<u8>, ProtoError> {
    let mut bytes = Vec::new();
    let mut encoder = BinEncoder::new(&mut bytes);
    // The encoder doesn't know where in the message this record will be.
    encoder.set_name_encoding(NameEncoding::Uncompressed);
    encoder.emit_u16(QUESTION_NAME)?;
    data.record_type().emit(&mut encoder)?;
    DNSClass::IN.emit(&mut encoder)?;
    encoder.emit_u32(ttl)?;
    let place = encoder.place::<u16>()?;
    data.emit(&mut encoder)?;
    let len = u16::try_from(encoder.len_since_place(&place));
    place.replace(&mut encoder, len.map_err(|_| "the record is too long")?)?;
    Ok(bytes)
}
