//! The codec of stored values and of shared memory: bincode 2 with fixed-size little-endian integers and a size limit.

use serde::{Serialize, de::DeserializeOwned};

use crate::ClusterId;

/// Largest body in bytes that is encoded or decoded.
pub const MAX_BODY: usize = 64 * 1024;
/// Newest version of the frames.
pub const PROTOCOL_VERSION: u16 = 5;

fn codec() -> impl bincode::config::Config {
    bincode::config::standard().with_little_endian().with_fixed_int_encoding().with_limit::<MAX_BODY>()
}

/// Why received bytes cannot be used.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum WireError {
    /// The body is not a valid value of the expected type.
    #[error("malformed body: {0}")]
    Body(String),
    /// The body is longer than its value.
    #[error("{0} bytes left over")]
    Trailing(usize),
    /// A body of this many bytes is larger than [`MAX_BODY`].
    #[error("body of {0} bytes exceeds the limit of {MAX_BODY} bytes")]
    TooLarge(usize),
    /// The bytes do not begin with a frame's magic.
    #[error("not a biha frame")]
    Magic,
    /// The frame has another protocol version.
    #[error("protocol version {0} is not supported (this node reads up to version {PROTOCOL_VERSION})")]
    Version(u16),
    /// The checksum does not match: the frame was damaged.
    #[error("checksum mismatch")]
    Checksum,
    /// The header and the envelope name different clusters.
    #[error("frame of cluster {header} carries an envelope of cluster {envelope}")]
    Cluster {
        /// The cluster in the header.
        header: ClusterId,
        /// The cluster in the envelope.
        envelope: ClusterId,
    },
}

/// Encodes a value of at most [`MAX_BODY`] bytes.
pub fn pack<T: Serialize>(value: &T) -> Result<Vec<u8>, WireError> {
    let body = bincode::serde::encode_to_vec(value, codec()).map_err(|e| WireError::Body(e.to_string()))?;
    if body.len() > MAX_BODY {
        return Err(WireError::TooLarge(body.len()));
    }
    Ok(body)
}

/// Decodes a value, which must take up all bytes.
pub fn unpack<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, WireError> {
    let (value, used) =
        bincode::serde::decode_from_slice(bytes, codec()).map_err(|e| WireError::Body(e.to_string()))?;
    if used != bytes.len() {
        return Err(WireError::Trailing(bytes.len() - used));
    }
    Ok(value)
}
