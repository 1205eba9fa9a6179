//! Identifiers, from the kernel's random numbers.

use std::fs::File;
use std::io::{self, Read};

use biha_core::ClusterId;

/// A new cluster's number; never 0.
pub fn cluster_id() -> io::Result<ClusterId> {
    Ok(ClusterId(number()?.max(1)))
}

/// Any number.
pub fn number() -> io::Result<u64> {
    let mut bytes = [0; 8];
    File::open("/dev/urandom")?.read_exact(&mut bytes)?;
    Ok(u64::from_le_bytes(bytes))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cluster_numbers_differ() {
        assert_ne!(cluster_id().expect("random"), cluster_id().expect("random"));
    }
}
