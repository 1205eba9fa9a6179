//! The format of the messages between nodes: frames whose bodies are encoded by `formats/codec.rs`.
//!
//! # Frames
//! Every message travels in a frame. Its header does not depend on the codec. Integers are little-endian:
//!
//! | offset | size | what |
//! |---|---|---|
//! | 0 | 4 | `BIHA` |
//! | 4 | 2 | version of the frame |
//! | 6 | 4 | length of the body in bytes, at most [`MAX_BODY`] |
//! | 10 | 8 | cluster id |
//! | 18 | 4 | crc32c of the 18 bytes before it and of the body |
//! | 22 | | body |
//!
//! A header with values out of bounds is refused before any memory is allocated or more bytes are awaited.
//!
//! # Versions
//! A frame has the lowest version that can represent its message, so that nodes of biha 0.1.0 understand all that
//! concerns them. The bodies of each version are in `formats/`.
//!
//! A node ends the connection if it gets a frame of a version that it does not know. So a node says after its hello what it
//! reads ([`ANNOUNCEMENTS`]), with messages of version 1 that older nodes ignore, and gets no frame of a later version.

use serde::{Deserialize, Serialize};

pub use crate::formats::codec::{MAX_BODY, PROTOCOL_VERSION, WireError, pack, unpack};
use crate::formats::{self, EnvelopeV1, EnvelopeV2, EnvelopeV3, EnvelopeV4, Fields};
use crate::{
    ClusterId, Command, Envelope, Incarnation, Message, NodeId, Page, Revision, ScheduleEdit, Setting,
};

/// What this release reads.
pub const REVISION: Revision = 7;
/// What a node is taken to read until it says more.
pub const UNANNOUNCED: Revision = 2;
/// The first of a node's [`ANNOUNCEMENTS`], which a higher revision may follow.
pub const FIRST_ANNOUNCED: Revision = 3;
/// What a node sends after its hello. Release 0.3.0 understands only the first message.
pub const ANNOUNCEMENTS: [Message; 2] = [Message::Reads(FIRST_ANNOUNCED), Message::Reads(REVISION)];
/// Size of a frame's header in bytes.
pub const HEADER_SIZE: usize = 22;
/// Largest frame in bytes.
pub const MAX_FRAME: usize = HEADER_SIZE + MAX_BODY;

const MAGIC: [u8; 4] = *b"BIHA";
/// Number of bytes of the header that the crc covers.
const CRC_OFFSET: usize = 18;

/// The only message of the side that accepts a connection: it tells who has answered.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Welcome {
    /// The node that has answered.
    pub node: NodeId,
    /// The incarnation of that node.
    pub incarnation: Incarnation,
    /// A random number for each incarnation.
    pub tag: u32,
}

/// The header of a frame, with its values checked.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Header {
    /// The sender's cluster.
    pub cluster: ClusterId,
    /// Size of the body in bytes, at most [`MAX_BODY`].
    pub length: usize,
    version: u16,
    crc: u32,
}

impl Header {
    /// Reads the header at the start of `bytes`; `None` if more bytes are needed. Bytes that cannot begin a
    /// frame are refused as early as possible.
    pub fn read(bytes: &[u8]) -> Result<Option<Header>, WireError> {
        let magic = &bytes[..bytes.len().min(MAGIC.len())];
        if magic != &MAGIC[..magic.len()] {
            return Err(WireError::Magic);
        }
        let Some((_, rest)) = bytes.split_first_chunk::<4>() else { return Ok(None) };
        let Some((version, rest)) = rest.split_first_chunk::<2>() else { return Ok(None) };
        let version = u16::from_le_bytes(*version);
        if !(1..=PROTOCOL_VERSION).contains(&version) {
            return Err(WireError::Version(version));
        }
        let Some((length, rest)) = rest.split_first_chunk::<4>() else { return Ok(None) };
        let length = u32::from_le_bytes(*length) as usize;
        if length > MAX_BODY {
            return Err(WireError::TooLarge(length));
        }
        let Some((cluster, rest)) = rest.split_first_chunk::<8>() else { return Ok(None) };
        let Some((crc, _)) = rest.split_first_chunk::<4>() else { return Ok(None) };
        let cluster = ClusterId(u64::from_le_bytes(*cluster));
        Ok(Some(Header { cluster, length, version, crc: u32::from_le_bytes(*crc) }))
    }
}

/// Encodes a frame for a node of this release.
pub fn encode(envelope: &Envelope) -> Result<Vec<u8>, WireError> {
    encode_for(envelope, REVISION)
}

/// Encodes a frame for a node that [can read](can_read) the message. Optional fields are left out if it reads no numbered fields.
pub fn encode_for(envelope: &Envelope, reader: Revision) -> Result<Vec<u8>, WireError> {
    let fields = if reader < 4 { Fields::default() } else { Fields::of_message(&envelope.message)? };
    let version = if fields.is_empty() { formats::version_for_message(&envelope.message) } else { 4 };
    let body = match version {
        1 => pack(&EnvelopeV1::from(envelope))?,
        2 => pack(&EnvelopeV2::from(envelope))?,
        3 => pack(&EnvelopeV3::from(envelope))?,
        _ => pack(&EnvelopeV4 { v3: envelope.into(), fields })?,
    };
    Ok(frame(envelope.cluster, version, &body))
}

/// Can a node that has announced this revision read the message?
pub fn can_read(reader: Revision, message: &Message) -> bool {
    match message {
        Message::Health(_) => reader >= 5,
        // An earlier release would take this page for the whole list.
        Message::LeaderWal(wal) if wal.page.is_some_and(|page| page.index > 0) => reader >= Page::REVISION,
        Message::Forward { command: Command::Schedule(edit, _), .. }
            if matches!(**edit, ScheduleEdit::AddSwitchoverFrom(..)) =>
        {
            reader >= 5
        }
        Message::Forward { command: Command::Set(changes), .. }
            if changes.iter().any(|change| matches!(change, Setting::MaxReplayLag(_))) =>
        {
            reader >= 5
        }
        _ => reader >= formats::version_for_message(message),
    }
}

/// Decodes the frame at the start of `bytes` and says how many bytes it took; `None` if more are needed.
pub fn decode(bytes: &[u8]) -> Result<Option<(Envelope, usize)>, WireError> {
    let Some((header, body)) = open(bytes)? else { return Ok(None) };
    let envelope: Envelope = match header.version {
        1 => unpack::<EnvelopeV1>(body)?.into(),
        2 => unpack::<EnvelopeV2>(body)?.into(),
        3 => unpack::<EnvelopeV3>(body)?.into(),
        _ => unpack::<EnvelopeV4>(body)?.try_into()?,
    };
    if envelope.cluster != header.cluster {
        return Err(WireError::Cluster { header: header.cluster, envelope: envelope.cluster });
    }
    Ok(Some((envelope, HEADER_SIZE + header.length)))
}

/// Encodes a [`Welcome`] as a frame.
pub fn encode_welcome(cluster: ClusterId, welcome: &Welcome) -> Result<Vec<u8>, WireError> {
    Ok(frame(cluster, 1, &pack(welcome)?))
}

/// Decodes a frame with a [`Welcome`], as [`decode`] does for envelopes.
pub fn decode_welcome(bytes: &[u8]) -> Result<Option<(Welcome, usize)>, WireError> {
    let Some((header, body)) = open(bytes)? else { return Ok(None) };
    Ok(Some((unpack(body)?, HEADER_SIZE + header.length)))
}

fn frame(cluster: ClusterId, version: u16, body: &[u8]) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(HEADER_SIZE + body.len());
    bytes.extend_from_slice(&MAGIC);
    bytes.extend_from_slice(&version.to_le_bytes());
    // pack() has limited the body to MAX_BODY, so its length fits into 32 bits.
    bytes.extend_from_slice(&(body.len() as u32).to_le_bytes());
    bytes.extend_from_slice(&cluster.0.to_le_bytes());
    let crc = crc32c::crc32c_append(crc32c::crc32c(&bytes), body);
    bytes.extend_from_slice(&crc.to_le_bytes());
    bytes.extend_from_slice(body);
    bytes
}

/// The header and body of a complete frame, whose checksum is right; `None` if more bytes are needed.
fn open(bytes: &[u8]) -> Result<Option<(Header, &[u8])>, WireError> {
    let Some(header) = Header::read(bytes)? else { return Ok(None) };
    let Some(body) = bytes.get(HEADER_SIZE..HEADER_SIZE + header.length) else { return Ok(None) };
    let crc = crc32c::crc32c_append(crc32c::crc32c(&bytes[..CRC_OFFSET]), body);
    if crc != header.crc {
        return Err(WireError::Checksum);
    }
    Ok(Some((header, body)))
}
