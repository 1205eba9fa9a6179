//! The sizes of the files that a repair can copy from its source.

use std::collections::BTreeMap;
use std::path::PathBuf;

use super::server::{Failure, Source};
use crate::pg::processes::postmaster::version_directory;
use crate::pg::xlog;

/// The lengths of relation files, by their paths in the data directory.
pub type Lengths = BTreeMap<PathBuf, u64>;

impl Source<'_> {
    /// The lengths of all forks of all relations. A file that is removed meanwhile is omitted.
    pub fn relation_lengths(&self) -> Result<Lengths, Failure> {
        let version = version_directory();
        self.value(&format!(
            "(WITH tablespaces AS (SELECT 'base' AS path \
                UNION ALL SELECT 'pg_tblspc/' || name || '/{version}' FROM pg_ls_dir('pg_tblspc', true, false) AS name WHERE name ~ '^[0-9]+$'), \
              databases AS (SELECT 'global' AS path \
                UNION ALL SELECT path || '/' || name FROM tablespaces, pg_ls_dir(path, true, false) AS name WHERE name ~ '^[0-9]+$'), \
              files AS MATERIALIZED (SELECT path || '/' || name AS path, (pg_stat_file(path || '/' || name, true)).size \
                FROM databases, pg_ls_dir(path, true, false) AS name WHERE name ~ '^[0-9]+(_[a-z]+)?([.][0-9]+)?$') \
              SELECT coalesce(json_object_agg(path, size), '{{}}') FROM files WHERE size IS NOT NULL)"
        ))
    }

    /// The bytes of the WAL segments from this number to the current one, on any timeline. Later files are only recycled.
    pub fn wal_bytes_from(&self, first: u64) -> Result<u64, Failure> {
        let size = xlog::segment_size();
        let end: u64 = self.value(
            "CASE WHEN pg_is_in_recovery() THEN greatest(pg_last_wal_receive_lsn(), pg_last_wal_replay_lsn()) \
             ELSE pg_current_wal_lsn() END - '0/0'",
        )?;
        let segments: u64 = self.value(&format!(
            "(SELECT count(*) FROM pg_ls_dir('pg_wal', true, false) AS name \
              WHERE name ~ '^[0-9A-F]{{24}}' AND substr(name, 9, 16) COLLATE \"C\" BETWEEN '{}' AND '{}')",
            size.number_text(first),
            size.number_text(end / size.bytes())
        ))?;
        Ok(segments * size.bytes())
    }
}
