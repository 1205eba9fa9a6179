//! Reads the files that users name. A wrong name may be that of a backup, or of an endless device.

use std::fs::File;
use std::io::{self, ErrorKind, Read};
use std::path::Path;

/// The most megabytes of a configuration file, a certificate or a key.
const MAX_FILE_MEGABYTES: u64 = 64;

/// All bytes of a source; an error that names the limit if there are more than so many megabytes.
pub fn read_at_most(source: impl Read, megabytes: u64) -> io::Result<Vec<u8>> {
    let (mut bytes, limit) = (Vec::new(), megabytes << 20);
    source.take(limit + 1).read_to_end(&mut bytes)?;
    if bytes.len() as u64 > limit {
        return Err(io::Error::new(ErrorKind::FileTooLarge, format!("it is larger than {megabytes} MB")));
    }
    Ok(bytes)
}

/// The content of a configuration file, a certificate or a key.
pub fn read_user_file(path: impl AsRef<Path>) -> io::Result<Vec<u8>> {
    read_at_most(File::open(path)?, MAX_FILE_MEGABYTES)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_limit_is_accepted_and_an_endless_file_is_refused() -> io::Result<()> {
        assert_eq!(read_at_most(io::repeat(1).take(1 << 20), 1)?.len(), 1 << 20);
        let error = read_user_file("/dev/zero").err().map(|error| error.to_string());
        assert_eq!(error.as_deref(), Some("it is larger than 64 MB"));
        Ok(())
    }
}
