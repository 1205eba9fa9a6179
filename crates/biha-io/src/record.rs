//! The small files in which a node remembers something across a restart.
//!
//! A [`Record`] names such a file, its format and its [`Class`]. Loading a record has three results ([`Loaded`]), because a damaged file is
//! not a missing file: "no node is in doubt" must not be concluded from a record of doubts that cannot be read.
//!
//! Unreadable evidence is kept under a name with the suffix [`KEPT_SUFFIX`], and the server reports each such file ([`kept_files`]) until the
//! operator removes it. Only the latest damaged version of a record is kept.
//!
//! The state files of the election have checksums and stricter rules; see [`StateFiles`](crate::StateFiles).

use std::fmt::{self, Display, Formatter};
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::{error, fs};

use biha_pgdata::paths::{self, KEPT_SUFFIX};
use rustix::io::Errno;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::files;

/// What the loss of a record means.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Class {
    /// The content is found again without the file, or the file only saves work.
    Cache,
    /// The file may be the only sign of a fault, or of a step that must be undone.
    Evidence,
}

/// The state of a record's file.
#[derive(Debug)]
pub enum Loaded<T> {
    /// The file has this value.
    Present(T),
    /// There is no file.
    Absent,
    /// The file exists, but its value is unknown.
    Unreadable(Unreadable),
}

/// Why a record's file cannot be read.
#[derive(Debug)]
pub struct Unreadable {
    /// The file.
    pub path: PathBuf,
    /// The error of the system or of the format.
    pub cause: io::Error,
}

impl Unreadable {
    /// Whether the file itself is at fault. A lack of memory or of file descriptors says nothing about the file.
    pub fn is_damage(&self) -> bool {
        self.is_malformed()
            || self.cause.kind() == ErrorKind::PermissionDenied
            || Errno::from_io_error(&self.cause) == Some(Errno::IO)
    }

    /// Whether the value is lost for certain. After any other error a later attempt may read the file.
    pub fn is_malformed(&self) -> bool {
        matches!(self.cause.kind(), ErrorKind::InvalidData | ErrorKind::IsADirectory)
    }

    /// For a caller that leaves unreadable evidence in its place. If this fails, the next change of the record keeps the file.
    pub fn report_damage(&self) {
        if self.is_damage() {
            let _ = self.keep();
        }
    }

    /// Gives the file a second name, by which it is reported. The first name stays until the record is replaced, so that a crash cannot
    /// turn an unreadable record into an absent record.
    fn keep(&self) -> io::Result<()> {
        let kept = files::with_suffix(&self.path, KEPT_SUFFIX);
        files::remove_tree(&kept)?;
        fs::hard_link(&self.path, &kept)
    }

    fn set_aside(&self) -> io::Result<()> {
        let kept = files::with_suffix(&self.path, KEPT_SUFFIX);
        // rename(2) does nothing if both names are links to one file.
        files::remove_tree(&kept)?;
        files::move_over(&self.path, &kept)
    }
}

impl Display for Unreadable {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        write!(f, "file \"{}\" cannot be read: {}", self.path.display(), self.cause)
    }
}

impl error::Error for Unreadable {}

impl From<Unreadable> for io::Error {
    fn from(unreadable: Unreadable) -> io::Error {
        io::Error::new(unreadable.cause.kind(), unreadable)
    }
}

/// Turns a value into the content of its file.
pub type Encode<T> = fn(&T) -> io::Result<Vec<u8>>;
/// Turns the content of a file into its value.
pub type Decode<T> = fn(&[u8]) -> io::Result<T>;

/// A file with one value. Any thread may use it.
pub struct Record<T> {
    /// `None` stands for the working directory, which is the data directory in all of the server's processes.
    directory: Option<PathBuf>,
    name: &'static str,
    class: Class,
    encode: Encode<T>,
    decode: Decode<T>,
}

impl<T: Serialize + DeserializeOwned> Record<T> {
    /// A record in JSON.
    pub const fn json(name: &'static str, class: Class) -> Self {
        Record::with_format(name, class, |value| Ok(serde_json::to_vec(value)?), decode_json)
    }
}

impl<T: Display + FromStr> Record<T> {
    /// A record that contains the text of its value, such as a number.
    pub const fn text(name: &'static str, class: Class) -> Self {
        Record::with_format(name, class, |value| Ok(value.to_string().into_bytes()), decode_value)
    }
}

impl<T> Record<T> {
    /// A record with a format of its own. `name` is relative to the data directory.
    pub const fn with_format(name: &'static str, class: Class, encode: Encode<T>, decode: Decode<T>) -> Self {
        Record { directory: None, name, class, encode, decode }
    }

    /// The same record in this data directory.
    pub fn within(self, directory: &Path) -> Self {
        Record { directory: Some(directory.to_owned()), ..self }
    }

    /// The file.
    pub fn path(&self) -> PathBuf {
        match &self.directory {
            Some(directory) => directory.join(self.name),
            None => PathBuf::from(self.name),
        }
    }

    /// Whether the file exists, even if it is unreadable.
    pub fn exists(&self) -> bool {
        files::entry_exists(&self.path())
    }

    /// Reads the file, and changes nothing.
    pub fn load(&self) -> Loaded<T> {
        let path = self.path();
        let content = match fs::read(&path) {
            Ok(content) => content,
            Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => {
                return Loaded::Absent;
            }
            Err(cause) => return Loaded::Unreadable(Unreadable { path, cause }),
        };
        match (self.decode)(&content) {
            Ok(value) => Loaded::Present(value),
            Err(error) => {
                let cause = io::Error::new(ErrorKind::InvalidData, error);
                Loaded::Unreadable(Unreadable { path, cause })
            }
        }
    }

    /// As [`Record::load`], for a caller that fails if the file is unreadable.
    pub fn read(&self) -> Result<Option<T>, Unreadable> {
        match self.load() {
            Loaded::Present(value) => Ok(Some(value)),
            Loaded::Absent => Ok(None),
            Loaded::Unreadable(unreadable) => Err(unreadable),
        }
    }

    /// As [`Record::read`], for a caller that must continue without a malformed file. Such evidence is set aside, and is thereby reported.
    pub fn load_or_set_aside(&self) -> io::Result<Option<T>> {
        match self.read() {
            Ok(value) => Ok(value),
            Err(unreadable) if unreadable.is_malformed() => {
                if self.class == Class::Evidence {
                    unreadable.set_aside()?;
                }
                Ok(None)
            }
            Err(unreadable) => Err(unreadable.into()),
        }
    }

    /// Replaces the file atomically and durably.
    pub fn store(&self, value: &T) -> io::Result<()> {
        let content = (self.encode)(value)?;
        self.keep_damaged_evidence()?;
        files::durable_write(&self.path(), &content)
    }

    /// As [`Record::store`], unless the file has this value.
    pub fn store_if_changed(&self, value: &T) -> io::Result<()> {
        let content = (self.encode)(value)?;
        if fs::read(self.path()).is_ok_and(|present| present == content) {
            return Ok(());
        }
        self.store(value)
    }

    /// Removes the file if it exists. The removal of evidence is durable, because an old record that reappears would be acted on again.
    pub fn remove(&self) -> io::Result<()> {
        if matches!(self.load(), Loaded::Absent) {
            return Ok(());
        }
        self.keep_damaged_evidence()?;
        files::remove_file(&self.path())?;
        match self.class {
            Class::Cache => Ok(()),
            Class::Evidence => files::sync_parent(&self.path()),
        }
    }

    fn keep_damaged_evidence(&self) -> io::Result<()> {
        if self.class == Class::Cache {
            return Ok(());
        }
        match self.read() {
            // A directory and the file of another user cannot be linked.
            Err(unreadable) if unreadable.is_damage() => {
                unreadable.keep().or_else(|_| unreadable.set_aside())
            }
            _ => Ok(()),
        }
    }

    /// For tests of the format: decodes the content of a file, and encodes the value again.
    pub fn rewritten(&self, content: &str) -> io::Result<String> {
        let value = (self.decode)(content.as_bytes())?;
        String::from_utf8((self.encode)(&value)?).map_err(io::Error::other)
    }
}

/// The error of a [`Decode`] function for a content that does not have the format.
pub fn malformed() -> io::Error {
    io::Error::new(ErrorKind::InvalidData, "its content is malformed")
}

/// The [`Decode`] function of [`Record::json`].
pub fn decode_json<T: DeserializeOwned>(content: &[u8]) -> io::Result<T> {
    Ok(serde_json::from_slice(content)?)
}

/// The [`Decode`] function of [`Record::text`].
pub fn decode_value<T: FromStr>(content: &[u8]) -> io::Result<T> {
    decode_text(content)?.trim().parse().map_err(|_| malformed())
}

/// The content as text. A file system can leave zero bytes in the place of data that it has lost.
pub fn decode_text(content: &[u8]) -> io::Result<&str> {
    match str::from_utf8(content) {
        Ok(text) if !text.contains('\0') => Ok(text),
        _ => Err(malformed()),
    }
}

/// The lines of a list. A last line without its end shows that the file is truncated.
pub fn decode_lines(content: &[u8]) -> io::Result<impl Iterator<Item = &str>> {
    let text = decode_text(content)?;
    if !text.is_empty() && !text.ends_with('\n') {
        return Err(malformed());
    }
    Ok(text.lines().filter(|line| !line.is_empty()))
}

/// The unreadable evidence that has been set aside in a data directory, relative to that directory.
pub fn kept_files(data: &Path) -> io::Result<Vec<PathBuf>> {
    let mut kept = Vec::new();
    let beside_database = files::with_suffix(Path::new(paths::DATABASE_COPIES), KEPT_SUFFIX);
    if files::entry_exists(&data.join(&beside_database)) {
        kept.push(beside_database);
    }
    for name in files::entries(&data.join(paths::DIR))? {
        if name.as_encoded_bytes().ends_with(KEPT_SUFFIX.as_bytes()) {
            kept.push(Path::new(paths::DIR).join(name));
        }
    }
    kept.sort();
    Ok(kept)
}

#[cfg(test)]
mod tests {
    use tempfile::TempDir;

    use super::*;

    /// Truncated, empty, zeroed and overwritten.
    const DAMAGED: [&[u8]; 4] = [b"[1,", b"", b"\0\0\0", b"\xff\xfe"];

    fn record(class: Class) -> (TempDir, Record<Vec<u32>>) {
        let data = tempfile::tempdir().unwrap();
        fs::create_dir(data.path().join(paths::DIR)).unwrap();
        let record = Record::json(paths::NEW_LOSSES, class).within(data.path());
        (data, record)
    }

    #[test]
    fn a_record_is_present_absent_or_unreadable() {
        let (data, record) = record(Class::Evidence);
        assert!(matches!(record.load(), Loaded::Absent));
        record.store(&vec![1, 2]).unwrap();
        assert_eq!(record.read().unwrap(), Some(vec![1, 2]));
        record.store(&vec![3]).unwrap();
        record.remove().unwrap();
        assert!(matches!(record.load(), Loaded::Absent));
        for content in DAMAGED {
            fs::write(record.path(), content).unwrap();
            assert!(record.read().unwrap_err().is_damage());
        }
        assert!(kept_files(data.path()).unwrap().is_empty());
    }

    #[test]
    fn unreadable_evidence_is_kept_by_every_operation_that_would_destroy_it() {
        type Operation = fn(&Record<Vec<u32>>) -> io::Result<()>;
        let operations: [Operation; 4] = [
            |record| record.store(&vec![1]),
            |record| record.store_if_changed(&vec![1]),
            |record| record.remove(),
            |record| record.load_or_set_aside().map(|value| assert_eq!(value, None)),
        ];
        for operation in operations {
            for content in DAMAGED {
                let (data, record) = record(Class::Evidence);
                fs::write(record.path(), content).unwrap();
                operation(&record).unwrap();
                let kept = kept_files(data.path()).unwrap();
                assert_eq!(kept, [Path::new("pg_biha/losses.json.unreadable")]);
                assert_eq!(fs::read(data.path().join(&kept[0])).unwrap(), content);
            }
        }
    }

    #[test]
    fn damaged_evidence_does_not_become_absent_if_its_replacement_fails() {
        let (data, record) = record(Class::Evidence);
        fs::write(record.path(), DAMAGED[0]).unwrap();
        fs::create_dir(files::with_suffix(&record.path(), ".tmp")).unwrap();
        assert!(record.store(&vec![1]).is_err());
        assert!(matches!(record.load(), Loaded::Unreadable(_)));
        assert_eq!(kept_files(data.path()).unwrap().len(), 1);
        assert_eq!(record.load_or_set_aside().unwrap(), None);
        assert!(matches!(record.load(), Loaded::Absent));
    }

    #[test]
    fn an_unreadable_cache_is_replaced() {
        let (data, record) = record(Class::Cache);
        fs::write(record.path(), DAMAGED[0]).unwrap();
        assert_eq!(record.load_or_set_aside().unwrap(), None);
        record.store(&vec![1]).unwrap();
        assert!(kept_files(data.path()).unwrap().is_empty());
    }

    #[test]
    fn a_lack_of_resources_is_no_damage() {
        let is_damage = |error: Errno| Unreadable { path: PathBuf::new(), cause: error.into() }.is_damage();
        assert!(!is_damage(Errno::MFILE) && !is_damage(Errno::NOMEM));
        assert!(is_damage(Errno::IO) && is_damage(Errno::ACCESS));
    }
}
