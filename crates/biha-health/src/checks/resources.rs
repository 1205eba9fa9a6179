//! Resources that run out: disk space, connection slots and transaction IDs.

use biha_core::MEMBER_WAL_LIMIT;
use serde::Deserialize;

use super::server::{Answer, Subject};
use crate::Severity::{self, Critical, Error, Notice, Warning};
use crate::text::{bytes, period};
use crate::{Code, Problem};

const MB: i64 = 1 << 20;
/// With less free space a disk counts as full: biha starts a switchover at 32 MB.
const MIN_FREE_BYTES: i64 = 256 * MB;
/// Autovacuum starts at `autovacuum_freeze_max_age`, and should have finished this many transactions later.
const VACUUM_MARGIN: i32 = 500_000_000;
/// The default of `vacuum_failsafe_age`.
const FAILSAFE_AGE: i32 = 1_600_000_000;
/// At this age of a database PostgreSQL assigns no more transaction IDs (`xidStopLimit` in varsup.c).
const STOP_AGE: i32 = i32::MAX - 3_000_000;

/// `reserved_connections` exists since PostgreSQL 16. biha keeps two connections for the members in any case.
const CONNECTIONS: &str = "\
SELECT (SELECT count(*) FROM pg_stat_activity WHERE backend_type = 'client backend' AND application_name <> 'bihactl') AS used,
       current_setting('max_connections')::int
           - greatest(current_setting('superuser_reserved_connections')::int
                      + coalesce(current_setting('reserved_connections', true)::int, 0), 2) AS limit";
const FULL_DATABASES: &str = "\
    ARRAY(SELECT datname FROM pg_database WHERE datconnlimit > 0 AND pg_stat_get_db_numbackends(oid) >= 0.9 * datconnlimit)";

const OLDEST_DATABASE: &str = "\
SELECT datname AS name, greatest(age(datfrozenxid), mxid_age(datminmxid)) AS age,
       greatest(current_setting('autovacuum_freeze_max_age')::int, current_setting('autovacuum_multixact_freeze_max_age')::int)
           AS freeze_max_age
FROM pg_database ORDER BY 2 DESC LIMIT 1";
const OLD_PREPARED: &str = "\
SELECT quote_literal(gid) AS literal, extract(epoch FROM now() - prepared)::bigint AS seconds
FROM pg_prepared_xacts WHERE prepared < now() - interval '1 hour' ORDER BY prepared";
const FREE_SPACE: &str = "\
SELECT data.directory, data.free_bytes AS data, wal.free_bytes AS wal,
       (SELECT coalesce(sum(size), 0)::bigint FROM pg_ls_waldir()) AS wal_size,
       (SELECT max(size)
        FROM unnest('{max_slot_wal_keep_size,wal_keep_size,max_wal_size}'::text[]) name, pg_size_bytes(current_setting(name)) size) AS wal_limit,
       current_setting('max_slot_wal_keep_size') = '-1' AS is_unlimited
FROM biha.free_space() data, biha.free_space() wal
WHERE data.holds = 'data' AND wal.holds = 'wal'";

pub fn connections(subject: &mut Subject<'_>) -> Answer<String> {
    #[derive(Deserialize)]
    struct Connections {
        used: i32,
        /// The slots that are not reserved.
        limit: i32,
    }
    let Connections { used, limit } = subject.row(CONNECTIONS)?;
    if used * 10 >= limit * 9 {
        let remedy = "New clients are refused at the limit, which follows from max_connections. To see who holds them: SELECT usename, \
                      application_name, state, count(*) FROM pg_stat_activity GROUP BY 1, 2, 3 ORDER BY 4 DESC";
        subject.report(
            Code::ConnectionsLow,
            Warning,
            format!("{used} of the {limit} connections for applications are in use"),
            remedy,
        );
    }
    for name in subject.value::<Vec<String>>(FULL_DATABASES)? {
        let detail =
            format!("database \"{name}\" has at least 90 % of the sessions that its connection limit allows");
        let remedy =
            "New clients are refused at the limit. Close sessions, or raise the limit with ALTER DATABASE.";
        subject.add(Problem::new(Code::ConnectionsLow, Warning, detail, remedy).about(name));
    }
    Ok(format!("{used} of {limit} are in use"))
}

/// The database with the oldest transaction ID or multixact ID.
#[derive(Deserialize)]
struct OldestDatabase {
    name: String,
    age: i32,
    freeze_max_age: i32,
}

impl OldestDatabase {
    fn describe(&self) -> String {
        format!("database \"{}\" has an age of {} transactions", self.name, self.age)
    }

    fn problem(&self) -> Option<Problem> {
        let (severity, detail) = match self.age {
            STOP_AGE.. => (
                Critical,
                format!(
                    "clients cannot write: database \"{}\" is about to suffer transaction ID wraparound",
                    self.name
                ),
            ),
            age if age >= FAILSAFE_AGE.max(self.freeze_max_age) => (Error, self.describe()),
            age if age >= self.freeze_max_age.saturating_add(VACUUM_MARGIN) => (Warning, self.describe()),
            _ => return None,
        };
        let remedy = "At about 2.1 billion the leader refuses writes to prevent wraparound, and a failover does not help. End old \
                      transactions (pg_stat_activity, pg_prepared_xacts), and look for slots that hold back vacuum. Then, as superuser \
                      in that database: VACUUM";
        Some(Problem::new(Code::Wraparound, severity, detail, remedy))
    }
}

pub fn wraparound(subject: &mut Subject<'_>) -> Answer<String> {
    let oldest: OldestDatabase = subject.row(OLDEST_DATABASE)?;
    oldest.problem().into_iter().for_each(|problem| subject.add(problem));
    Ok(oldest.describe())
}

pub fn prepared_transactions(subject: &mut Subject<'_>) -> Answer<String> {
    #[derive(Deserialize)]
    struct Prepared {
        /// Its name as an SQL literal.
        literal: String,
        seconds: i64,
    }
    for Prepared { literal, seconds } in subject.rows(OLD_PREPARED)? {
        let remedy = format!(
            "It keeps its locks across failovers, and holds back VACUUM. Ask its transaction manager for the outcome; then, in its \
             database: COMMIT PREPARED {literal}, or ROLLBACK PREPARED {literal}"
        );
        let detail = format!("transaction {literal} has been prepared for {}", period(seconds));
        subject.add(Problem::new(Code::OldPreparedTransaction, Warning, detail, remedy).about(literal));
    }
    Ok("no old prepared transactions".to_owned())
}

/// The sizes are in bytes.
#[derive(Deserialize)]
struct FreeSpace {
    directory: String,
    data: i64,
    wal: i64,
    wal_size: i64,
    /// The largest of the settings that determine the size of pg_wal.
    wal_limit: i64,
    /// biha's own limit applies instead.
    #[serde(skip)]
    is_limit_unset: bool,
    is_unlimited: bool,
}

impl FreeSpace {
    fn problem(&self) -> Option<Problem> {
        let limit = match (self.is_limit_unset, self.is_unlimited) {
            (true, _) => self.wal_limit.max(MEMBER_WAL_LIMIT.cast_signed()),
            (false, true) => 0,
            (false, false) => self.wal_limit,
        };
        let (wal, growth) = (bytes(self.wal), limit - self.wal_size);
        if self.data.min(self.wal) < MIN_FREE_BYTES {
            let remedy = format!(
                "A leader whose disk is full switches over, and a follower whose disk is full falls behind. Enlarge the disk of {}, or \
                 delete files outside of that directory. Never delete files in pg_wal.",
                self.directory
            );
            return Some(Problem::new(
                Code::DiskSpaceLow,
                Error,
                format!("{wal} are free for WAL, and {} for data", bytes(self.data)),
                remedy,
            ));
        }
        let remedy = format!(
            "While a member is down, the leader retains WAL for it until the disk is full. Enlarge the disk, or write \
             max_slot_wal_keep_size = {}MB into the node's postgresql.biha.conf; then: SELECT pg_reload_conf()",
            // A limit below the present size would invalidate the slots that keep this WAL.
            (self.wal_size + self.wal / 2) / MB
        );
        (self.wal < growth).then(|| {
            Problem::new(
                Code::DiskSpaceLow,
                Notice,
                format!("{wal} are free for WAL, which may grow by {}", bytes(growth)),
                remedy,
            )
        })
    }
}

pub fn disk_space(subject: &mut Subject<'_>) -> Answer<String> {
    #[derive(Deserialize)]
    struct Disk {
        directory: String,
        free_bytes: i64,
        total_bytes: i64,
    }
    subject.require("biha.free_space()")?;
    let space =
        FreeSpace { is_limit_unset: subject.server.limits_member_slots(), ..subject.row(FREE_SPACE)? };
    space.problem().into_iter().for_each(|problem| subject.add(problem));
    for Disk { directory, free_bytes, total_bytes } in
        subject.optional_rows("biha.disk_usage()", "SELECT * FROM biha.disk_usage() WHERE low")?
    {
        let detail =
            format!("only {} of {} are free for \"{directory}\"", bytes(free_bytes), bytes(total_bytes));
        let remedy = "Enlarge that disk, or drop data. Equal disks fill at the same time, so a failover would not help.";
        let severity = match free_bytes {
            ..MB => Severity::of_fault(subject.cluster.leads()),
            MB..MIN_FREE_BYTES => Error,
            _ => Warning,
        };
        subject.add(Problem::new(Code::DiskSpaceLow, severity, detail, remedy).about(directory));
    }
    Ok(format!("{} free for WAL, {} for data", bytes(space.wal), bytes(space.data)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_age_beyond_the_reach_of_autovacuum_is_reported() {
        let severities = [600_000_000, 700_000_000, FAILSAFE_AGE, STOP_AGE].map(|age| {
            OldestDatabase { name: String::new(), age, freeze_max_age: 200_000_000 }
                .problem()
                .map(|problem| problem.severity)
        });
        assert_eq!(severities, [None, Some(Warning), Some(Error), Some(Critical)]);
    }

    #[test]
    fn wal_needs_space_to_grow() {
        let problem = |free, limit| {
            FreeSpace {
                directory: String::new(),
                data: free * MB,
                wal: free * MB,
                wal_size: 1000 * MB,
                wal_limit: limit * MB,
                is_limit_unset: false,
                is_unlimited: false,
            }
            .problem()
        };
        assert_eq!((problem(4000, 5000), problem(300, 0)), (None, None));
        assert!(
            problem(3000, 5000)
                .is_some_and(|problem| problem.severity == Notice && problem.remedy.contains("= 2500MB"))
        );
        assert!(problem(200, 0).is_some_and(|problem| problem.severity == Error));
    }
}
