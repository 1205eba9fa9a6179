//! The format of the messages between nodes: frames, each of which has one [`Envelope`] in CBOR (RFC 8949).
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
//! A node ignores the fields that it does not know, so a new field needs only a default (`#[serde(default)]`). An unknown message or
//! version of the frames ends the connection. So a node announces its [`Revision`] after its hello, and gets nothing that came later.
//!
//! A node that has not announced [`PLAIN_REVISION`] may run biha 0.7.0, and gets the frames of `old_frames/`.

use serde::{Deserialize, Serialize};

pub use crate::formats::codec::{MAX_BODY, PROTOCOL_VERSION, WireError, pack, unpack};
use crate::{ClusterId, Envelope, Incarnation, Message, NodeId, Revision, old_frames};

/// What this release reads.
pub const REVISION: Revision = 7;
/// The revision of biha 0.7.0. An older node is refused, and a node is taken to read this revision until it announces more.
pub const OLDEST_REVISION: Revision = 6;
/// The first revision that reads version 5 of the frames.
pub const PLAIN_REVISION: Revision = 7;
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

/// Encodes a frame for a node that has announced this revision.
pub fn encode_for(envelope: &Envelope, reader: Revision) -> Result<Vec<u8>, WireError> {
    if reader < PLAIN_REVISION {
        return Ok(frame(envelope.cluster, old_frames::VERSION, &old_frames::encode(envelope)?));
    }
    let body = cbor4ii::serde::to_vec(Vec::new(), envelope).map_err(|e| WireError::Body(e.to_string()))?;
    if body.len() > MAX_BODY {
        return Err(WireError::TooLarge(body.len()));
    }
    Ok(frame(envelope.cluster, PROTOCOL_VERSION, &body))
}

/// Encodes the first frames of a connection: the hello, and the announcement of this node's revision.
pub fn encode_greeting(hello: &Envelope, reader: Revision) -> Result<Vec<u8>, WireError> {
    let mut frames = encode_for(hello, reader)?;
    if reader < PLAIN_REVISION {
        frames.extend(encode_for(&Envelope { message: old_frames::EVENT_REQUEST, ..*hello }, reader)?);
    }
    frames.extend(encode_for(&Envelope { message: Message::Reads(REVISION), ..*hello }, reader)?);
    Ok(frames)
}

/// The revision that the first frames of a connection prove; `None` until they prove a supported one.
pub fn announced_revision(mut frames: &[u8]) -> Option<Revision> {
    if Header::read(frames).ok()??.version == PROTOCOL_VERSION {
        return Some(PLAIN_REVISION);
    }
    loop {
        let (envelope, used) = decode(frames).ok()??;
        if let Message::Reads(revision @ OLDEST_REVISION..) = envelope.message {
            return Some(revision);
        }
        frames = &frames[used..];
    }
}

/// Decodes the frame at the start of `bytes` and says how many bytes it took; `None` if more are needed.
pub fn decode(bytes: &[u8]) -> Result<Option<(Envelope, usize)>, WireError> {
    let Some((header, body)) = open(bytes)? else { return Ok(None) };
    let envelope: Envelope = match header.version {
        PROTOCOL_VERSION => cbor4ii::serde::from_slice(body).map_err(|e| WireError::Body(e.to_string()))?,
        version => old_frames::decode(version, body)?,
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
    // The callers have limited the body to MAX_BODY, so its length fits into 32 bits.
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
