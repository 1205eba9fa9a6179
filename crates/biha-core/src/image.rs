//! The format of the state files `biha.state`, `biha.conf`, `biha.stop` and `biha.flushed`. Only this file and `formats/codec.rs` use the
//! codec. The files themselves are read and written by the crate biha-io.
//!
//! Integers are little-endian:
//!
//! | size | what |
//! |---|---|
//! | 8 | `BIHASTAT`, `BIHACONF`, `BIHASTOP` or `BIHAFLSH` |
//! | 2 | format version |
//! | 4 | length of the body in bytes |
//! | 20 | all but biha.conf: cluster id (8), system identifier (8), node id (4) |
//! | | body |
//! | 4 | crc32c of everything before it |
//!
//! Magic, version, and the crc at the end are the same in every version, so that a file of a newer version
//! can be told from a damaged one.
//!
//! The bodies of each version are in `formats/`.

use serde::{Serialize, de::DeserializeOwned};

use crate::formats::{self, ConfigV1, ConfigV2, ConfigV3, ConfigV4};
use crate::{ClusterConfig, ClusterId, HardState, Incarnation, KnownWal, NodeId, WalMarks};

/// Version of the format of `biha.state` that is written.
pub const STATE_VERSION: u16 = 1;
/// Newest version of the format of `biha.conf`.
pub const CONFIG_VERSION: u16 = 4;
/// Largest body in bytes.
pub const MAX_IMAGE_BODY: usize = 4 * 1024 * 1024;

const STATE_MAGIC: [u8; 8] = *b"BIHASTAT";
const CONFIG_MAGIC: [u8; 8] = *b"BIHACONF";
const STOP_MAGIC: [u8; 8] = *b"BIHASTOP";
const STOP_VERSION: u16 = 1;
const MARKS_MAGIC: [u8; 8] = *b"BIHAFLSH";
const MARKS_VERSION: u16 = 1;
const IDENTITY_SIZE: usize = 20;

fn codec() -> impl bincode::config::Config {
    bincode::config::standard().with_little_endian().with_fixed_int_encoding().with_limit::<MAX_IMAGE_BODY>()
}

/// Why the content of a state file cannot be used.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ImageError {
    /// The file is shorter or longer than its header says, or has no complete header: a write was cut short.
    #[error("the file is torn: {found} bytes where at least {expected} were expected")]
    Torn {
        /// Number of bytes in the file.
        found: usize,
        /// Number of bytes that were expected.
        expected: usize,
    },
    /// The file does not begin with the expected magic.
    #[error("the file has an invalid header: it is not a biha file of the expected kind")]
    Magic,
    /// The checksum does not match the content.
    #[error("the file is corrupt: its checksum does not match")]
    Checksum,
    /// Written by a newer version of biha.
    #[error("the file has format version {found}, this version of biha reads up to {known}")]
    Newer {
        /// The file's version.
        found: u16,
        /// The newest known version.
        known: u16,
    },
    /// The checksum is right, but the content is not valid.
    #[error("the file is corrupt: {0}")]
    Body(String),
    /// The content is too large to be written.
    #[error("a body of {0} bytes exceeds the limit of {MAX_IMAGE_BODY} bytes")]
    TooLarge(usize),
}

/// The content of `biha.state` for this state.
pub fn encode_state(state: &HardState) -> Result<Vec<u8>, ImageError> {
    seal(STATE_MAGIC, STATE_VERSION, &identity(state), &formats::state::to_v1(state))
}

/// Decodes the content of `biha.state`.
pub fn decode_state(bytes: &[u8]) -> Result<HardState, ImageError> {
    let (_, head, body) = unseal(STATE_MAGIC, STATE_VERSION, IDENTITY_SIZE, bytes)?;
    let state = formats::state::from_v1(unpack(body)?).map_err(invalid)?;
    if head != identity(&state) {
        return Err(ImageError::Body("header and body name different nodes".to_owned()));
    }
    Ok(state)
}

/// The content of `biha.stop` for the incarnation of this state.
pub fn encode_stop(state: &HardState, known: &KnownWal) -> Result<Vec<u8>, ImageError> {
    seal(STOP_MAGIC, STOP_VERSION, &identity(state), &(state.incarnation, known))
}

/// Decodes the content of `biha.stop`; `None` if another node or another incarnation than that of `state` has written it.
pub fn decode_stop(state: &HardState, bytes: &[u8]) -> Result<Option<KnownWal>, ImageError> {
    decode_of_incarnation(STOP_MAGIC, STOP_VERSION, state, bytes)
}

/// The content of `biha.flushed` for the incarnation of this state.
pub fn encode_marks(state: &HardState, marks: &WalMarks) -> Result<Vec<u8>, ImageError> {
    seal(MARKS_MAGIC, MARKS_VERSION, &identity(state), &(state.incarnation, marks))
}

/// Decodes the content of `biha.flushed`, as [`decode_stop`] does.
pub fn decode_marks(state: &HardState, bytes: &[u8]) -> Result<Option<WalMarks>, ImageError> {
    decode_of_incarnation(MARKS_MAGIC, MARKS_VERSION, state, bytes)
}

fn decode_of_incarnation<T: DeserializeOwned>(
    magic: [u8; 8],
    version: u16,
    state: &HardState,
    bytes: &[u8],
) -> Result<Option<T>, ImageError> {
    let (_, head, body) = unseal(magic, version, IDENTITY_SIZE, bytes)?;
    let (incarnation, value): (Incarnation, T) = unpack(body)?;
    Ok((head == identity(state) && incarnation == state.incarnation).then_some(value))
}

/// The content of `biha.conf` for this configuration.
pub fn encode_config(config: &ClusterConfig) -> Result<Vec<u8>, ImageError> {
    seal(CONFIG_MAGIC, CONFIG_VERSION, &[], &ConfigV4::try_from(config).map_err(invalid)?)
}

/// Decodes the content of `biha.conf`.
pub fn decode_config(bytes: &[u8]) -> Result<ClusterConfig, ImageError> {
    let (version, _, body) = unseal(CONFIG_MAGIC, CONFIG_VERSION, 0, bytes)?;
    Ok(match version {
        1 => unpack::<ConfigV1>(body)?.into(),
        2 => unpack::<ConfigV2>(body)?.into(),
        3 => unpack::<ConfigV3>(body)?.into(),
        _ => unpack::<ConfigV4>(body)?.try_into().map_err(invalid)?,
    })
}

fn invalid(error: impl ToString) -> ImageError {
    ImageError::Body(error.to_string())
}

fn identity(state: &HardState) -> [u8; IDENTITY_SIZE] {
    let ClusterId(cluster) = state.cluster;
    let NodeId(node) = state.node;
    let mut bytes = [0; IDENTITY_SIZE];
    bytes[..8].copy_from_slice(&cluster.to_le_bytes());
    bytes[8..16].copy_from_slice(&state.system_identifier.to_le_bytes());
    bytes[16..].copy_from_slice(&node.to_le_bytes());
    bytes
}

fn seal<T: Serialize>(magic: [u8; 8], version: u16, head: &[u8], value: &T) -> Result<Vec<u8>, ImageError> {
    let body = bincode::serde::encode_to_vec(value, codec()).map_err(invalid)?;
    if body.len() > MAX_IMAGE_BODY {
        return Err(ImageError::TooLarge(body.len()));
    }
    let mut bytes = Vec::with_capacity(18 + head.len() + body.len());
    bytes.extend_from_slice(&magic);
    bytes.extend_from_slice(&version.to_le_bytes());
    bytes.extend_from_slice(&(body.len() as u32).to_le_bytes());
    bytes.extend_from_slice(head);
    bytes.extend_from_slice(&body);
    let crc = crc32c::crc32c(&bytes);
    bytes.extend_from_slice(&crc.to_le_bytes());
    Ok(bytes)
}

/// Checks an image, and splits it into its version, the identity after the common header, and the body.
fn unseal(
    magic: [u8; 8],
    known: u16,
    head_size: usize,
    bytes: &[u8],
) -> Result<(u16, &[u8], &[u8]), ImageError> {
    let fixed = 8 + 2 + 4 + head_size;
    let torn = |expected| ImageError::Torn { found: bytes.len(), expected };
    let (found_magic, rest) = bytes.split_first_chunk::<8>().ok_or_else(|| torn(fixed + 4))?;
    if *found_magic != magic {
        return Err(ImageError::Magic);
    }
    let (version, rest) = rest.split_first_chunk::<2>().ok_or_else(|| torn(fixed + 4))?;
    let (content, crc) = bytes.split_last_chunk::<4>().ok_or_else(|| torn(fixed + 4))?;
    let intact = crc32c::crc32c(content) == u32::from_le_bytes(*crc);
    let found = u16::from_le_bytes(*version);
    if intact && found > known {
        return Err(ImageError::Newer { found, known });
    }
    let (length, _) = rest.split_first_chunk::<4>().ok_or_else(|| torn(fixed + 4))?;
    let expected = fixed.saturating_add(u32::from_le_bytes(*length) as usize).saturating_add(4);
    if !intact {
        return Err(if bytes.len() == expected { ImageError::Checksum } else { torn(expected) });
    }
    if found == 0 {
        return Err(ImageError::Body("format version 0".to_owned()));
    }
    if bytes.len() != expected {
        return Err(torn(expected));
    }
    let (head, body) = content[fixed - head_size..].split_at(head_size);
    Ok((found, head, body))
}

fn unpack<T: DeserializeOwned>(body: &[u8]) -> Result<T, ImageError> {
    let (value, used) = bincode::serde::decode_from_slice(body, codec()).map_err(invalid)?;
    if used != body.len() {
        return Err(ImageError::Body(format!("{} bytes left over", body.len() - used)));
    }
    Ok(value)
}
