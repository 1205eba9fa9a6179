//! The disk space of a file system, including the space that the [replaced data](super::replaced) gives up. Any thread may call these
//! functions, in the data directory.

use std::io;
use std::path::Path;

use biha_io::replaced::Set;

use super::{free_bytes, replaced};

/// The bytes that are free on the file system of this directory, or that [`make_room`] can free.
pub fn available(directory: &Path) -> io::Result<u64> {
    let kept: u64 = sets_on(directory)?.iter().map(|(_, bytes)| bytes).sum();
    Ok(free_bytes(directory)?.saturating_add(kept))
}

/// Removes the oldest sets until `needed` bytes are free on the file system of this directory, and passes a line about each set to `log`.
/// Nothing is removed if the space would not suffice even then. `purpose` names what needs the space.
pub fn make_room(
    directory: &Path,
    needed: u64,
    purpose: &str,
    mut log: impl FnMut(String),
) -> io::Result<()> {
    let missing = needed.saturating_sub(free_bytes(directory)?);
    if missing == 0 {
        return Ok(());
    }
    let sets = sets_on(directory)?;
    let sizes: Vec<u64> = sets.iter().map(|(_, bytes)| *bytes).collect();
    for (set, _) in &sets[..oldest_that_free(&sizes, missing)] {
        log(replaced::give_up(set, &format!("{purpose} needs the space"))?);
    }
    Ok(())
}

/// The sets that have files on the file system of this directory, oldest first, with the bytes of those files.
fn sets_on(directory: &Path) -> io::Result<Vec<(Set, u64)>> {
    let mut sets = Vec::new();
    for set in Set::all(Path::new("."))? {
        let bytes = replaced::bytes_on(&set, directory)?;
        if bytes > 0 {
            sets.push((set, bytes));
        }
    }
    Ok(sets)
}

/// How many of the first sizes add up to the missing bytes; 0 if all of them do not.
fn oldest_that_free(sizes: &[u64], missing: u64) -> usize {
    let mut freed = 0;
    for (index, bytes) in sizes.iter().enumerate() {
        freed += bytes;
        if freed >= missing {
            return index + 1;
        }
    }
    0
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_as_many_sets_yield_as_are_needed_and_none_in_vain() {
        let counts = [1, 10, 11, 30, 31].map(|missing| oldest_that_free(&[10, 20], missing));
        assert_eq!(counts, [1, 1, 2, 2, 0]);
    }
}
