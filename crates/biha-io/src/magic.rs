//! The magic string: one line to be copied, with all that a new node needs to join the cluster.
//!
//! It is `biha1:`, followed by the packed fields and their crc32c (4 bytes, little-endian) in base64. It
//! contains the cluster's secrets, so whoever has it can join.

use std::fmt;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use biha_core::{ClusterId, wire};
use serde::{Deserialize, Serialize};

const NAME: &str = "biha";
const PREFIX: &str = "biha1:";
/// Precedes the authority's certificate if encryption is required. The format has no room for another field, and PEM allows text there.
const REQUIRES_ENCRYPTION: &str = "encryption: require\n";

/// What a node needs to join the cluster.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Magic {
    /// The cluster.
    pub cluster: ClusterId,
    /// Host of the leader's PostgreSQL server when the string was made.
    pub host: String,
    /// Port of that server.
    pub port: u16,
    /// Certificate of the cluster's certificate authority, as PEM.
    pub ca_certificate: String,
    /// Private key of the certificate authority, as PEM.
    pub ca_key: String,
    /// Password of the role biha_replication_user.
    pub password: String,
    /// The cluster requires encryption, so even the first login must verify the server.
    #[serde(skip)]
    pub requires_encryption: bool,
}

/// Why a text is not a valid magic string.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum MagicError {
    /// It does not begin like a magic string.
    #[error("not a biha magic string: it must begin with \"{PREFIX}\"")]
    Prefix,
    /// It was made by another version of biha.
    #[error("magic string of version {0:?} is not supported: this version of biha reads \"{PREFIX}\"")]
    Version(String),
    /// It is incomplete or altered.
    #[error("magic string is corrupt: {0}; copy the entire string again")]
    Damaged(String),
    /// The file has no text.
    #[error("it is empty: the command that should have written it has failed, or the disk was full")]
    Empty,
    /// The file is not in UTF-8.
    #[error("the file is not in ASCII or UTF-8: save it in one of these encodings")]
    Encoding,
    /// The values cannot be encoded.
    #[error("could not create the magic string: {0}")]
    Encode(String),
}

impl Magic {
    /// Encodes the magic string.
    pub fn encode(&self) -> Result<String, MagicError> {
        let mut fields = self.clone();
        if self.requires_encryption {
            fields.ca_certificate.insert_str(0, REQUIRES_ENCRYPTION);
        }
        let mut bytes = wire::pack(&fields).map_err(|e| MagicError::Encode(e.to_string()))?;
        let crc = crc32c::crc32c(&bytes);
        bytes.extend_from_slice(&crc.to_le_bytes());
        Ok(format!("{PREFIX}{}", URL_SAFE_NO_PAD.encode(bytes)))
    }

    /// Reads the content of a file, as [`Magic::decode`] does.
    pub fn read(bytes: &[u8]) -> Result<Magic, MagicError> {
        let text = str::from_utf8(bytes).map_err(|_| MagicError::Encoding)?;
        match text.chars().all(is_around) {
            true => Err(MagicError::Empty),
            false => Magic::decode(text),
        }
    }

    /// Decodes a magic string. Terminals and mail programs may have inserted white space, which is ignored,
    /// and so are quotes and a byte-order mark.
    pub fn decode(text: &str) -> Result<Magic, MagicError> {
        let text: String = text.chars().filter(|c| !is_around(*c)).collect();
        let Some(encoded) = text.strip_prefix(PREFIX) else {
            let version = text.strip_prefix(NAME).and_then(|rest| rest.split_once(':'));
            return Err(match version {
                Some((version, _)) if version.bytes().all(|b| b.is_ascii_digit()) && !version.is_empty() => {
                    MagicError::Version(version.to_owned())
                }
                _ => MagicError::Prefix,
            });
        };
        let bytes = URL_SAFE_NO_PAD.decode(encoded).map_err(|e| MagicError::Damaged(e.to_string()))?;
        let damaged = |why: &str| MagicError::Damaged(why.to_owned());
        let (body, crc) = bytes.split_last_chunk::<4>().ok_or_else(|| damaged("it is too short"))?;
        if crc32c::crc32c(body) != u32::from_le_bytes(*crc) {
            return Err(damaged("its checksum does not match"));
        }
        let mut magic: Magic = wire::unpack(body).map_err(|e| MagicError::Damaged(e.to_string()))?;
        if let Some(certificate) = magic.ca_certificate.strip_prefix(REQUIRES_ENCRYPTION) {
            (magic.ca_certificate, magic.requires_encryption) = (certificate.to_owned(), true);
        }
        Ok(magic)
    }
}

/// Characters that editors, shells and mail programs put around a text or into it. A magic string contains
/// none of them.
fn is_around(c: char) -> bool {
    c.is_whitespace() || "\"'`\u{201c}\u{201d}\u{2018}\u{2019}\u{feff}\u{200b}\0".contains(c)
}

/// Shows no secrets.
impl fmt::Debug for Magic {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Magic")
            .field("cluster", &self.cluster)
            .field("host", &self.host)
            .field("port", &self.port)
            .finish_non_exhaustive()
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;

    fn magic() -> Magic {
        Magic {
            cluster: ClusterId(0x0123_4567_89ab_cdef),
            host: "db1.example".to_owned(),
            port: 5432,
            ca_certificate: "-----BEGIN CERTIFICATE-----\nAAAA\n".to_owned(),
            ca_key: "-----BEGIN PRIVATE KEY-----\nBBBB\n".to_owned(),
            password: "s3cret".to_owned(),
            requires_encryption: false,
        }
    }

    /// The form of version 1 never changes.
    const VERSION_1: &str = concat!(
        "biha1:782riWdFIwELAAAAAAAAAGRiMS5leGFtcGxlOBUhAAAAAAAAAC0tLS0tQkVHSU4gQ0VSVElGSUNBVEUtLS0tLQpBQUFBCiEA",
        "AAAAAAAALS0tLS1CRUdJTiBQUklWQVRFIEtFWS0tLS0tCkJCQkIKBgAAAAAAAABzM2NyZXRn4OsS"
    );

    #[test]
    fn comes_back_as_it_was() {
        let text = magic().encode().unwrap();
        assert_eq!(text, VERSION_1);
        assert_eq!(Magic::decode(VERSION_1), Ok(magic()));
        let (first, last) = text.split_at(30);
        assert_eq!(Magic::decode(&format!("  {first}\r\n   {last}\n")), Ok(magic()));
    }

    #[test]
    fn tells_that_encryption_is_required() {
        let encrypted = Magic { requires_encryption: true, ..magic() };
        assert_eq!(Magic::decode(&encrypted.encode().unwrap()), Ok(encrypted));
    }

    #[test]
    fn reads_what_editors_and_shells_make_of_a_file() {
        let files = [
            format!("{VERSION_1}\n").into_bytes(),
            format!("\u{feff}{VERSION_1}\r\n").into_bytes(),
            format!(" \"{VERSION_1}\" \n").into_bytes(),
            format!("\u{201c}{VERSION_1}\u{201d}").into_bytes(),
        ];
        for file in files {
            assert_eq!(Magic::read(&file), Ok(magic()), "{:?}", file.get(..8));
        }
        for empty in ["", "\u{feff}\r\n", "\"\"\n"] {
            assert_eq!(Magic::read(empty.as_bytes()), Err(MagicError::Empty));
        }
        assert_eq!(Magic::read(b"\xff\xfeb\0i\0"), Err(MagicError::Encoding));
        assert_eq!(Magic::read(b"psql: error: connection refused"), Err(MagicError::Prefix));
    }

    #[test]
    fn says_what_is_wrong() {
        assert_eq!(Magic::decode(""), Err(MagicError::Prefix));
        assert_eq!(Magic::decode("postgres://x"), Err(MagicError::Prefix));
        assert_eq!(Magic::decode("biha2:AAAA"), Err(MagicError::Version("2".to_owned())));
        assert!(matches!(Magic::decode("biha1:"), Err(MagicError::Damaged(_))));
        assert!(matches!(Magic::decode("biha1:?"), Err(MagicError::Damaged(_))));
    }

    #[test]
    fn every_cut_and_every_changed_letter_is_seen() {
        for cut in PREFIX.len()..VERSION_1.len() {
            assert!(matches!(Magic::decode(&VERSION_1[..cut]), Err(MagicError::Damaged(_))), "cut at {cut}");
        }
        for at in PREFIX.len()..VERSION_1.len() {
            let mut text = VERSION_1.to_owned();
            let other = if &text[at..=at] == "A" { "B" } else { "A" };
            text.replace_range(at..=at, other);
            assert!(matches!(Magic::decode(&text), Err(MagicError::Damaged(_))), "letter {at}");
        }
    }

    #[test]
    fn debug_shows_no_secret() {
        let text = format!("{:?}", magic());
        assert!(text.contains("db1.example") && !text.contains("s3cret") && !text.contains("BBBB"), "{text}");
    }
}
