//! Keeps the archive whole over changes of leader (`archive_mode = on`).
//!
//! Only the leader archives. If it is lost, PostgreSQL never archives what it had left, although all nodes have that WAL. So:
//! - The leader says up to which file all is archived ([`biha_core::LeaderWal`]). Followers keep what is newer.
//! - The next leader gives its own archiver what was left.
//! - A leader that is stopped in order archives all before it ends, unless its archive fails. It says what it has left when
//!   it is back, and only then the new leader archives that.
//! - Once the new leader has archived these files, the former one no longer keeps them for its archiver.

mod refusals;
pub mod shown;

use std::ops::Range;
use std::path::Path;
use std::time::{Duration, Instant};

use biha_core::{HistoryEntry, Lsn, NodeId, Position, Timeline};
use pgrx::pg_sys::panic::ErrorReport;
use pgrx::{PgLogLevel, PgSqlErrorCode, log, warning};

use self::refusals::Refusals;
use crate::board::leader_wal::{FormerLeader, Told, former_leader, told};
use crate::board::{self, Status};
use crate::pg::walreader::{Files, WalReader};
use crate::pg::{recovery, wal_segment, xlog};
use crate::wal::{self, archive_status, history};

/// How long to wait for the word of a former leader that was stopped in order.
const RETURN: Duration = Duration::from_secs(60);
/// So many files a leader with a good archive may still have archived after its last word.
const FEW: u64 = 2;
/// How long a new leader may take to say what it has archived. One of biha 0.2.0 never does.
const FIRST_WORD: Duration = Duration::from_secs(15);

/// What this node does for the archive.
pub struct Archive {
    started: Instant,
    leads: Option<Leadership>,
    refusals: Refusals,
    /// A leader that has not said yet what it has archived, and since when it leads.
    silent: Option<(NodeId, Instant)>,
    left_reported: bool,
}

/// The time in which this node leads.
struct Leadership {
    timeline: Timeline,
    history: Vec<HistoryEntry>,
    inherited: Option<Inherited>,
    /// The file up to which the former leader has said that all is archived.
    archived_before: Option<u64>,
}

/// WAL files of which it is not known yet whether the former leader has archived them.
struct Inherited {
    former: NodeId,
    files: Range<u64>,
    /// The history files of leaders since then. Without one of them a restore ends before its timeline.
    histories: Vec<String>,
    /// It was stopped in order, so it has probably archived them.
    ended_in_order: bool,
    since: Instant,
}

impl Archive {
    pub fn new() -> Self {
        Archive {
            started: Instant::now(),
            leads: None,
            refusals: Refusals::default(),
            silent: None,
            left_reported: false,
        }
    }

    /// On a leader, once a second: gives the archiver what the former leader has left. Returns the file up to which all is
    /// archived.
    pub fn lead(&mut self) -> Option<(Timeline, u64)> {
        if !archive_status::leader_archives() {
            return None;
        }
        self.archived().unwrap_or_else(|error| {
            warning!("could not find out what is archived: {error}");
            None
        })
    }

    fn archived(&mut self) -> std::io::Result<Option<(Timeline, u64)>> {
        let Some(timeline) = xlog::timeline_in_production() else { return Ok(None) };
        let leads = match self.leads.take().filter(|leads| leads.timeline == timeline) {
            Some(leads) => leads,
            None => {
                archive_status::give_all_again()?;
                self.refusals.watch(archive_status::others_may_have(timeline)?);
                Leadership::begin(timeline)?
            }
        };
        let leads = self.leads.insert(leads);
        self.refusals.watch(leads.give_inherited()?);
        if leads.archived_before.is_some() {
            // A file that has come with a copy or a rewind may have no note. PostgreSQL then archives it once more before it removes
            // it (`XLogArchiveCheckDone`).
            let own = wal_segment::file_name(timeline, 0, xlog::segment_size());
            self.refusals.watch(archive_status::waiting()?.into_iter().filter(|name| *name < own));
        }
        self.refusals.maintain()?;
        let archived = archive_status::archived_up_to(&leads.history, leads.archived_before.unwrap_or(0))?;
        let size = xlog::segment_size();
        let unsure = leads.inherited.as_ref().filter(|inherited| inherited.since.elapsed() < RETURN);
        Ok(match unsure.and_then(|inherited| inherited.files.start.checked_sub(1)) {
            Some(last) if archived.is_some_and(|(_, archived)| archived > last) => {
                wal_segment::timeline_in_history(&leads.history, last, size).map(|timeline| (timeline, last))
            }
            _ => archived,
        })
    }

    /// On a follower, once a second: forgets what it has not archived when it led, as soon as the leader has.
    pub fn follow(&mut self, status: &Status) {
        let Some(replayed) = recovery::replayed().filter(|_| archive_status::leader_archives()) else {
            return;
        };
        let waiting = match archive_status::waiting() {
            Ok(waiting) => waiting,
            Err(error) => return warning!("could not find out what is archived: {error}"),
        };
        let size = xlog::segment_size();
        let first = waiting.iter().filter_map(|name| wal_segment::number(name, size)).min();
        board::leader_wal::set_unarchived(first.unwrap_or(replayed.lsn.0 / size));
        if waiting.is_empty() {
            return;
        }
        let told = told().filter(|told| Some(told.leader) == status.leader);
        let archived = told.as_ref().and_then(|told| told.wal.archived);
        if self.started.elapsed() < FIRST_WORD || status.leader.is_none() {
            // The leader may not know yet what is left here.
            return;
        }
        if !std::mem::replace(&mut self.left_reported, true) {
            report_left(&waiting, archived.and(status.leader));
        }
        if let (Some(told), Some((_, archived))) = (told, archived) {
            forget_archived(&waiting, &told, archived, replayed);
        }
    }

    /// On a follower: where the WAL begins that nobody has archived yet. This node must have it if it is to lead next.
    pub fn needs(&mut self, status: &Status) -> Option<Lsn> {
        let told = told()?;
        match status.leader.filter(|leader| *leader != told.leader) {
            None => self.silent = None,
            Some(leader) => {
                let since = self.silent.filter(|(silent, _)| *silent == leader).map(|(_, since)| since);
                let since = since.unwrap_or_else(Instant::now);
                self.silent = Some((leader, since));
                if since.elapsed() > FIRST_WORD {
                    return None;
                }
            }
        }
        let (_, archived) = told.wal.archived?;
        Some(Lsn(archived.checked_add(1)?.checked_mul(xlog::segment_size())?))
    }
}

impl Leadership {
    fn begin(timeline: Timeline) -> std::io::Result<Self> {
        let history = history::read(timeline)?;
        let fork = history.last().map_or(Lsn(0), |own| own.fork);
        let told = told().filter(|told| told.term.0 < timeline);
        // It may have archived more than this node has received.
        let before_fork = (fork.0 / xlog::segment_size()).saturating_sub(1);
        let archived_before = told.as_ref().and_then(|told| Some(told.wal.archived?.1.min(before_fork)));
        let inherited = told.and_then(|told| {
            let (newest, archived) = told.wal.archived?;
            // PostgreSQL itself archives the file in which the timeline has begun, and what the former leader wrote of it.
            let files = archived + 1..(fork.0 / xlog::segment_size()).max(archived + 1);
            let histories =
                (newest + 1..timeline).filter(|number| Path::new(&history::path(*number)).exists());
            let histories: Vec<String> = histories.map(history::file_name).collect();
            (!files.is_empty() || !histories.is_empty()).then(|| Inherited {
                former: told.leader,
                files,
                histories,
                ended_in_order: ends_with_shutdown(&history, fork),
                since: Instant::now(),
            })
        });
        board::leader_wal::await_former_leader(inherited.as_ref().map(|inherited| inherited.former));
        Ok(Leadership { timeline, history, inherited, archived_before })
    }

    /// Gives the archiver what the former leader has not archived, as soon as that is known. Returns the names.
    fn give_inherited(&mut self) -> std::io::Result<Vec<String>> {
        let Some(inherited) = &self.inherited else { return Ok(Vec::new()) };
        let files = &inherited.files;
        let is_away = inherited.since.elapsed() > RETURN && files.end - files.start > FEW;
        let first = match former_leader() {
            _ if !inherited.ended_in_order => files.start,
            FormerLeader::Has { unarchived } => unarchived.max(files.start),
            FormerLeader::Silent if is_away => files.start,
            FormerLeader::Silent => return Ok(Vec::new()),
        };
        let (former, files, histories) = (inherited.former, first..files.end, inherited.histories.clone());
        self.inherited = None;
        let size = xlog::segment_size();
        let names = files.filter_map(|number| wal_segment::file_name_in_history(&self.history, number, size));
        let (given, missing) = archive_status::give(histories.into_iter().chain(names))?;
        if let (Some(first), Some(last)) = (given.first(), given.last()) {
            log!("node {former} had not archived the WAL from \"{first}\" to \"{last}\": this node does");
        }
        if let (Some(first), Some(last)) = (missing.first(), missing.last()) {
            report_missing(former, first, last);
        }
        Ok(given)
    }
}

/// Was the former leader stopped in order? Its last record is a shutdown checkpoint then.
fn ends_with_shutdown(history: &[HistoryEntry], fork: Lsn) -> bool {
    let reader = WalReader::new(Files::of_server(wal::DIR), history.to_vec());
    reader.and_then(|mut reader| reader.seek(fork)).is_some_and(|last| last.shutdown_checkpoint)
}

/// The leader has archived these files, so this node must not do so when it leads again.
fn forget_archived(waiting: &[String], told: &Told, archived: u64, replayed: Position) {
    if replayed.timeline != told.term.0 {
        return;
    }
    let (size, history) = (xlog::segment_size(), history::read(replayed.timeline).unwrap_or_default());
    let is_archived = |name: &&String| {
        wal_segment::number(name, size).is_some_and(|number| {
            number <= archived
                && wal_segment::file_name_in_history(&history, number, size).as_ref() == Some(*name)
        })
    };
    for name in waiting.iter().filter(is_archived) {
        if let Err(error) = archive_status::note_archived(name) {
            warning!("could not note that \"{name}\" is archived: {error}");
        }
    }
}

/// Says that files were left when this node led, and who archives them now.
fn report_left(files: &[String], by: Option<NodeId>) {
    let (Some(first), Some(last)) = (files.first(), files.last()) else { return };
    let text = format!("the WAL from \"{first}\" to \"{last}\" was not archived while this node led");
    if let Some(leader) = by {
        return log!("{text}: node {leader} archives it");
    }
    ErrorReport::new(PgSqlErrorCode::ERRCODE_WARNING, text, "biha")
        .set_detail(
            "PostgreSQL does not archive them while this node follows, and removes them once it needs them no more. The \
             leader does not archive them either. A restore from the archive stops before them.",
        )
        .set_hint(
            "Copy them from pg_wal into the archive now: those whose names end with .ready in pg_wal/archive_status. Or \
             make a new base backup.",
        )
        .report(PgLogLevel::WARNING);
}

fn report_missing(former: NodeId, first: &str, last: &str) {
    let text = format!("the archive has a gap: nobody has archived the WAL files \"{first}\" to \"{last}\"");
    ErrorReport::new(PgSqlErrorCode::ERRCODE_WARNING, text, "biha")
        .set_detail(format!("Node {former} had not, and this node does not have them any more."))
        .set_hint(format!(
            "If node {former} still has them in pg_wal, copy them into the archive. Else make a new base backup: a restore from an \
             older one ends before these files."
        ))
        .report(PgLogLevel::WARNING);
}
