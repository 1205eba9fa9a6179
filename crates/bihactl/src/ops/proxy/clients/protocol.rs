//! The two messages of PostgreSQL's protocol that the proxy knows: CancelRequest and ErrorResponse.

/// The request code of CancelRequest.
const CANCEL_CODE: [u8; 4] = 80_877_102_u32.to_be_bytes();
/// The lengths of a CancelRequest: 12 bytes, and a key of 4 bytes or, since protocol 3.2, of up to 256.
const CANCEL_LENGTHS: std::ops::RangeInclusive<usize> = 16..=268;

/// What the first bytes of a connection are.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Opening {
    /// Too few to tell.
    Incomplete,
    /// A whole CancelRequest.
    Cancel,
    /// Anything else, which is forwarded unread.
    Other,
}

pub fn classify(bytes: &[u8]) -> Opening {
    let Some(([length @ .., _, _, _, _], code)) = bytes.first_chunk::<8>().map(|head| (*head, &head[4..]))
    else {
        return if bytes.iter().take(2).all(|byte| *byte == 0) {
            Opening::Incomplete
        } else {
            Opening::Other
        };
    };
    let length = u32::from_be_bytes(length) as usize;
    if code != CANCEL_CODE || !CANCEL_LENGTHS.contains(&length) {
        Opening::Other
    } else if bytes.len() < length {
        Opening::Incomplete
    } else {
        Opening::Cancel
    }
}

/// A FATAL error with SQLSTATE 57P03 (cannot_connect_now), as from a server that is starting.
pub fn cannot_connect_now(message: &str, hint: &str) -> Vec<u8> {
    let fields = format!("SFATAL\0VFATAL\0C57P03\0M{message}\0H{hint}\0\0");
    let length = u32::try_from(fields.len() + 4).unwrap_or(u32::MAX);
    [b"E", &length.to_be_bytes()[..], fields.as_bytes()].concat()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cancel_requests_are_recognized_with_every_length_of_key() {
        let request =
            |key: u32| [&(12 + key).to_be_bytes()[..], &CANCEL_CODE, &vec![7; 4 + key as usize]].concat();
        for key in [4, 32, 256] {
            let request = request(key);
            assert!((0..request.len()).all(|end| classify(&request[..end]) == Opening::Incomplete));
            assert_eq!(classify(&request), Opening::Cancel);
        }
        let (ssl_request, startup, tls) = (b"\0\0\0\x08\x04\xd2\x16\x2f", b"\0\0\0\x10\0\x03\0\0", b"\x16");
        for other in [&request(257)[..], &request(0), ssl_request, startup, tls] {
            assert_eq!(classify(other), Opening::Other, "{other:?}");
        }
    }
}
