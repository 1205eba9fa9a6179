//! Removes files of prepared transactions that would make PostgreSQL 17 and 18 forget these transactions.
//!
//! pg_twophase can hold the file of a transaction that began after the checkpoint where recovery starts. That happens after a
//! rewind or a copy, which take over the source's files as they are now, and after a crash during a checkpoint. PostgreSQL
//! intends to remove such a file and to replay the PREPARE from the WAL. But 17 and 18 take the transaction's number for one
//! of 2^32 transactions earlier, and so remove a file that does not exist (`AdjustToFullTransactionId` in twophase.c). The
//! real file makes them skip the PREPARE, and once this node leads, `COMMIT PREPARED` finds no transaction.

use std::fs;
use std::io;
use std::path::Path;

use biha_core::Position;
use biha_core::wal::RecoveryStart;

use super::BACKUP_LABEL;
use crate::files::sync_directory;
use crate::pg::control;
use crate::pg::wal::walreader::{Files, WalReader};
use crate::wal::{self, history};

/// Where the files are.
const DIR: &str = "pg_twophase";

/// Removes the files of transactions that began after the checkpoint where recovery starts. Returns their names.
pub fn remove_files_from_the_future() -> io::Result<Vec<String>> {
    if fs::read_dir(DIR)?.next().is_none() {
        return Ok(Vec::new());
    }
    match next_transaction()? {
        Some(next) => remove_from(DIR.as_ref(), next),
        None => Ok(Vec::new()),
    }
}

/// The number that the next transaction was to get at that checkpoint; `None` if the checkpoint's WAL is not here.
fn next_transaction() -> io::Result<Option<u64>> {
    let label = match fs::read(BACKUP_LABEL) {
        // The label that somebody has given the backup may be in any encoding.
        Ok(label) => String::from_utf8_lossy(&label).into_owned(),
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            return Ok(control::read().map(|file| file.next_transaction));
        }
        Err(error) => return Err(error),
    };
    let Some(start) = RecoveryStart::of_label(&label) else { return Ok(None) };
    let checkpoint = Position { timeline: start.timeline, lsn: start.checkpoint };
    // Like recovery, this reads the newest timeline's files, since those of an older one may be gone.
    let newer = history::timelines()?.into_iter().rev().filter(|number| *number > checkpoint.timeline);
    let chains = newer.filter_map(|number| history::read_as_postgresql(number).ok());
    let chains = chains.filter(|chain| history::contains(chain, checkpoint));
    let mut chains = chains.chain([history::read_as_postgresql(checkpoint.timeline)?]);
    Ok(chains.find_map(|chain| {
        let checkpoint = WalReader::new(Files::of_server(wal::DIR), chain)?.checkpoint_at(checkpoint.lsn)?;
        Some(checkpoint.next_transaction)
    }))
}

/// Removes the files of transactions with this number or a greater one. A file's name is its transaction's number, with the
/// epoch.
fn remove_from(directory: &Path, next: u64) -> io::Result<Vec<String>> {
    let mut removed = Vec::new();
    for entry in fs::read_dir(directory)? {
        let Ok(name) = entry?.file_name().into_string() else { continue };
        let number = u64::from_str_radix(&name, 16).ok().filter(|_| name.len() == 16);
        if number.is_some_and(|number| number >= next) {
            fs::remove_file(directory.join(&name))?;
            removed.push(name);
        }
    }
    if !removed.is_empty() {
        sync_directory(directory)?;
    }
    Ok(removed)
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;

    #[test]
    fn only_later_transactions_lose_their_files() {
        let directory = tempfile::tempdir().unwrap();
        for name in ["00000001000002FF", "0000000100000300", "0000000100000301", "00000301", "other"] {
            fs::write(directory.path().join(name), "").unwrap();
        }
        let mut removed = remove_from(directory.path(), 0x1_0000_0300).unwrap();
        removed.sort();
        assert_eq!(removed, ["0000000100000300", "0000000100000301"]);
        assert_eq!(fs::read_dir(directory.path()).unwrap().count(), 3);
        assert!(remove_from(directory.path(), 0x1_0000_0300).unwrap().is_empty());
    }
}
