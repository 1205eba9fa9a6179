//! The leader refuses a statement that another member could not replay.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::time::Duration;

use biha_core::{Diagnostic, Mode, NodeId};
use pgrx::{PgLogLevel, PgSqlErrorCode, Spi, pg_sys, spi};

use super::question::{self, Answer, SETTING};
use super::{DEFAULT_TABLESPACE, Need, make_room};
use crate::board::{self, Status};
use crate::files;
use crate::members::call;
use crate::members::psql::PsqlError;
use crate::pg::client::acts_as_superuser;
use crate::pg::place::database_directory;
use crate::pg::report::ToPostgres;
use crate::pg::sessions::utility::{NewPlace, UtilityStatement};
use crate::pg::{recovery, settings, xact, xlog};
use crate::settings::guc;

/// How long the others have to answer. They are asked at the same time.
const QUERY_TIMEOUT: Duration = Duration::from_secs(12);
/// The connections' `application_name`.
const NAME: &str = "biha_replay_check";
/// This much disk space is assumed to be free, so that a small database is created without asking the other members.
const SMALL: u64 = 64 << 20;

/// Raises an ERROR if another member could not replay this statement. Warns of members that cannot be asked now. To be
/// called before the statement begins, as what it does cannot be taken back. Where PostgreSQL refuses the statement itself,
/// nobody is asked.
pub fn refuse_what_others_cannot_replay(statement: &UtilityStatement) {
    let Some(place) = statement.new_place() else { return };
    // Where the gate is shut, the statement is refused anyway, and the others may not be heard.
    if recovery::in_progress() || xact::in_block() || !board::gate().is_open() {
        return;
    }
    let Some(status) = board::status() else { return };
    let others: Vec<NodeId> = (status.config.members.iter())
        .filter(|(id, member)| **id != status.node && member.mode == Mode::Regular)
        .map(|(id, _)| *id)
        .collect();
    let Some(need) = need(&place) else { return };
    if !others.is_empty() || need == Need::InPlace {
        ask(&status, &others, &need);
    }
    // PostgreSQL has not checked the privileges yet, and the mere owner of a database must not be able to remove replaced data.
    if let Need::DiskSpace { tablespace, bytes } = need
        && may_create_databases()
    {
        make_room(tablespace, bytes);
    }
}

fn may_create_databases() -> bool {
    const QUERY: &str = "SELECT rolsuper OR rolcreatedb FROM pg_catalog.pg_roles WHERE rolname OPERATOR(pg_catalog.=) current_user";
    Spi::connect(|client| client.select(QUERY, Some(1), &[])?.first().get_one()) == Ok(Some(true))
}

/// What every member needs for this; `None` if that goes without saying, or if PostgreSQL refuses the statement.
fn need(place: &NewPlace) -> Option<Need> {
    match place {
        NewPlace::Directory(_) | NewPlace::InPlace if !acts_as_superuser() => None,
        NewPlace::Directory(location) => {
            let location = PathBuf::from(location.trim_end_matches('/'));
            location.is_dir().then_some(Need::Directory(location))
        }
        NewPlace::InPlace => {
            (settings::get(c"allow_in_place_tablespaces").as_deref() == Some("on")).then_some(Need::InPlace)
        }
        NewPlace::OfDatabase { copied, tablespace } => {
            copy_of_database(copied.as_deref().unwrap_or("template1"), tablespace.as_deref()).ok().flatten()
        }
    }
}

/// The disk space for a copy of what a database has in its default tablespace, in this tablespace or in the same one.
fn copy_of_database(database: &str, tablespace: Option<&str>) -> spi::Result<Option<Need>> {
    const FIND: &str = "SELECT d.oid, d.dattablespace, coalesce(t.oid, d.dattablespace) \
         FROM pg_catalog.pg_database d LEFT JOIN pg_catalog.pg_tablespace t ON t.spcname = $2 \
         WHERE d.datname = $1 AND (pg_catalog.pg_has_role(d.datdba, 'USAGE') \
           OR (SELECT r.rolcreatedb FROM pg_catalog.pg_roles r WHERE r.rolname = current_user))";
    let found = Spi::connect(|client| -> spi::Result<_> {
        let mut rows = client.select(FIND, Some(1), &[database.into(), tablespace.into()])?;
        let Some(row) = rows.next() else { return Ok(None) };
        let number = |column| row.get::<pg_sys::Oid>(column).map(|oid| oid.map_or(0, |oid| oid.to_u32()));
        Ok(Some((number(1)?, number(2)?, number(3)?)))
    })?;
    Ok(found.and_then(|(database, from, to)| {
        let bytes = files::disk_usage(&database_directory(database, from)).unwrap_or_default();
        (bytes > SMALL || to != DEFAULT_TABLESPACE).then_some(Need::DiskSpace { tablespace: to, bytes })
    }))
}

/// A file in a directory of this server, by which another server on the same file system knows it.
struct Mark(PathBuf);

impl Mark {
    fn make(directory: &Path) -> Option<Mark> {
        let path = directory.join(question::mark(guc::node_id()));
        File::create(&path).ok().map(|_| Mark(path))
    }
}

impl Drop for Mark {
    fn drop(&mut self) {
        // If it stays, it only says that this directory is the one of this node.
        let _ = fs::remove_file(&self.0);
    }
}

fn ask(status: &Status, others: &[NodeId], need: &Need) {
    let mark = match need {
        Need::Directory(directory) => Mark::make(directory),
        Need::InPlace | Need::DiskSpace { .. } => None,
    };
    let online = |id: &NodeId| status.members.iter().any(|member| member.id == *id && member.online);
    let (online, away): (Vec<NodeId>, Vec<NodeId>) = others.iter().partition(|id| online(id));
    let question =
        format!("SET {} = {}", SETTING.to_string_lossy(), biha_io::quote::sql_literal(&need.to_string()));
    let mut answers = put(&online, &[&question]);
    // What was dropped a moment ago is still there where replay is behind. So those who refuse are asked once more when they
    // have replayed all that this server has written. An answer that does not come in time leaves the first one.
    let refusing: Vec<NodeId> =
        (answers.iter()).filter(|(_, answer)| matches!(answer, Answer::No(_))).map(|(id, _)| *id).collect();
    if !refusing.is_empty() {
        let replayed = format!("CALL biha.wait_for_lsn('{}', '10 s')", xlog::flushed());
        let again = put(&refusing, &[&replayed, &question]);
        for (id, answer) in again.into_iter().filter(|(_, answer)| !matches!(answer, Answer::Unknown(_))) {
            if let Some((_, first)) = answers.iter_mut().find(|(other, _)| *other == id) {
                *first = answer;
            }
        }
    }
    drop(mark);
    let mut unable: Vec<(NodeId, String)> = Vec::new();
    let mut unknown: Vec<(NodeId, String)> =
        away.into_iter().map(|id| (id, "it is offline".to_owned())).collect();
    for (id, answer) in answers {
        match answer {
            Answer::Yes => {}
            Answer::No(missing) => unable.push((id, missing)),
            Answer::Unknown(error) => unknown.push((id, without_answer(&error))),
        }
    }
    // What sessions begin with here is what this server's next start has.
    if *need == Need::InPlace && settings::at_reset(c"allow_in_place_tablespaces").as_deref() != Some("on") {
        unable.insert(0, (status.node, "allow_in_place_tablespaces is on in this session only".to_owned()));
    }
    if !unable.is_empty() {
        refuse(need, &unable);
    }
    if !unknown.is_empty() {
        warn(need, &unknown);
    }
}

/// Runs these statements on the members, and returns the answer of each.
fn put(members: &[NodeId], statements: &[&str]) -> Vec<(NodeId, Answer)> {
    let ended = call::run_on(members.iter().copied(), QUERY_TIMEOUT, |id| call::start(id, NAME, statements));
    ended.into_iter().map(|(id, output)| (id, Answer::of(output.err()))).collect()
}

/// Why a member has not answered.
fn without_answer(error: &PsqlError) -> String {
    error.to_string().trim_end_matches('.').to_owned()
}

fn sentences(nodes: &[(NodeId, String)]) -> String {
    nodes.iter().map(|(id, text)| format!("Node {id}: {text}.")).collect::<Vec<_>>().join(" ")
}

fn refuse(need: &Need, unable: &[(NodeId, String)]) {
    let hint = match need {
        Need::Directory(_) => {
            "Create the directory on every node of the cluster, each on a disk of its own, empty and owned by the user that \
             runs the server. Then try again."
        }
        Need::InPlace => {
            "Set it to on in the configuration files of every node: without it a server with such a tablespace does not \
             start. Or give the tablespace a directory outside of the data directory."
        }
        Need::DiskSpace { .. } => {
            "Free disk space on those nodes, or mount the tablespace's disk. Then try again."
        }
    };
    Diagnostic::new("other nodes of the cluster could not replay this statement")
        .detail(sentences(unable))
        .hint(hint)
        .raise(PgSqlErrorCode::ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE);
}

fn warn(need: &Need, unknown: &[(NodeId, String)]) {
    let hint = match need {
        Need::Directory(path) => {
            format!("Create directory \"{}\" on those nodes too: replay waits for it.", path.display())
        }
        Need::InPlace => "Set allow_in_place_tablespaces to on for those nodes too.".to_owned(),
        Need::DiskSpace { .. } => "Replay on those nodes waits until there is enough disk space.".to_owned(),
    };
    Diagnostic::new("could not find out whether all nodes of the cluster can replay this statement")
        .detail(sentences(unknown))
        .hint(hint)
        .report(PgLogLevel::WARNING, PgSqlErrorCode::ERRCODE_WARNING);
}
