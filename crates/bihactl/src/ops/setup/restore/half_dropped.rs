//! Finds the databases and tablespaces whose removal had begun at the end of a recovery, but was not committed.
//!
//! [`crate::wal::stop`] avoids that state, unless other transactions before the target have committed during the statement.

use anyhow::Result;

use crate::sql::{Client, LossyText};

/// -2 is `DATCONNLIMIT_INVALID_DB` in pg_database.h.
const QUERY: &str = "\
SELECT 'database', datname::text FROM pg_database WHERE datconnlimit = -2
UNION ALL
SELECT 'tablespace', spcname::text FROM pg_tablespace
WHERE spcname !~ '^pg_' AND oid::text NOT IN (SELECT pg_ls_dir('pg_tblspc'))
ORDER BY 1, 2";

pub const HINT: &str = "To get it back, use --target-time with a time before that statement began.";

#[derive(Debug, PartialEq, Eq)]
pub struct HalfDropped {
    /// "database" or "tablespace".
    pub kind: String,
    pub name: String,
}

impl HalfDropped {
    pub fn describe(&self) -> String {
        let HalfDropped { kind, name } = self;
        format!("{kind} \"{name}\" is unusable, because DROP {} had begun at the target", kind.to_uppercase())
    }
}

pub fn list(session: &mut Client) -> Result<Vec<HalfDropped>> {
    let rows = session.query(QUERY, &[])?;
    Ok(rows.iter().map(|row| HalfDropped { kind: row.get(0), name: row.get::<_, LossyText>(1).0 }).collect())
}
