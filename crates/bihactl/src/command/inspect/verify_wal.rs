//! `bihactl verify-wal`: would a recovery find the WAL that it needs, and could it read it? The node's history keeps the result, for
//! `bihactl doctor`.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use anyhow::{Context, Result, anyhow};
use biha_core::wal::history;
use biha_core::{
    Event, EventKind, EventRecord, Incarnation, NodeId, Step, Term, Timeline, history_file_name,
};
use biha_io::record::{self, Class, Record};
use biha_io::secret_text::SecretText;
use biha_io::{ArchiveProgress, History};
use biha_pgdata::paths;
use clap::Args;

use crate::conf::{BIHA_CONF_FILE, BihaConf, Source, sources};
use crate::connect::{self, Connect};
use crate::host::datadir::{self, DataDir};
use crate::local_server::LocalServer;
use crate::outcome::{Advice, refused};
use crate::secret;
use crate::sql::{Client, WAL_CHECK_EVENT, describe};
use crate::wal::archive::Archive;
use crate::wal::check::{WHOLE, WHOLE_WITHOUT_ARCHIVE, Wal, WalFindings, check};
use crate::{files, ui};

/// Has the system identifier and the number of the segment at which the next check of the archive begins.
const NEXT_CHECK: Record<(u64, u64)> = Record::with_format(
    paths::NEXT_ARCHIVE_CHECK,
    Class::Cache,
    |(system, segment)| Ok(format!("{system} {segment}\n").into_bytes()),
    |content| {
        let (system, segment) =
            record::decode_text(content)?.split_once(' ').ok_or_else(record::malformed)?;
        Ok((record::decode_value(system.as_bytes())?, record::decode_value(segment.as_bytes())?))
    },
);
const ARCHIVE: &str = "the archive";

/// What a node knows about the copies of its WAL.
struct Archiving {
    /// Why the node is known to have an archive.
    evidence: Option<String>,
    /// The newest segment that counts as archived.
    archived: Option<u64>,
}

/// Verify the WAL of the local node and of the archive.
///
/// Reads every record as recovery would, and reports files that are missing, corrupt or on a wrong timeline. Archived
/// files are fetched in batches into the temporary directory, with the node's restore_command.
///
/// Exit status 1 if a problem is found, or if the node has an archive that cannot be checked, so that a timer can run the
/// command.
#[derive(Debug, Args)]
pub struct VerifyWal {
    /// Which node.
    #[command(flatten)]
    pub connect: Connect,
    /// First archived file to check: use the first WAL file of your oldest backup [default: where the previous check
    /// ended, or the node's oldest WAL file if that is older].
    #[arg(long, value_name = "FILE")]
    pub from: Option<String>,
    /// Command that fetches a file from the archive, like restore_command [default: the node's restore_command].
    #[arg(long, value_name = "COMMAND", value_parser = secret::command)]
    pub restore_command: Option<SecretText>,
    /// Check only the node's own WAL.
    #[arg(long, conflicts_with_all = ["from", "restore_command"])]
    pub no_archive: bool,
    /// Directory of PostgreSQL's programs.
    #[arg(long, value_name = "DIR")]
    pub bindir: Option<PathBuf>,
}

/// Checks the WAL, and records what came of it.
pub fn run(args: &VerifyWal) -> Result<()> {
    let pgdata = args.connect.pgdata.as_ref().context("no data directory specified: use -D DIR")?;
    let dir = DataDir::probe(pgdata)?;
    let server = LocalServer::probe(&dir, None, args.bindir.as_deref())?;
    let connect =
        |_| connect::login(&args.connect)?.connect().map_err(|e| connect::explain(&args.connect, e));
    let mut client = dir.running.as_ref().map(connect).transpose()?;
    let wal = wal(&dir, &server, client.as_mut())?;
    let archiving = archiving(&dir, &server, &wal, client)?;
    let command = restore_command(args, &dir, &server).filter(|_| !args.no_archive);
    let begun = Instant::now();
    let faults = check_own(&dir, &server, &wal).and_then(|(first, mut faults)| {
        match (&command, &archiving.evidence) {
            (Some(command), _) => {
                let archive = Archive::new(command.expose(), &dir.path, "")?;
                faults.extend(check_archive(args, &server, &wal, &archive, first, archiving.archived)?);
            }
            (None, Some(why)) if !args.no_archive && faults.is_empty() => {
                return Err(refused(format!(
                    "the archive cannot be checked: {why}, but no restore_command is set"
                ))
                .hint(
                    "Name a command with \
                     --restore-command, or check only this node's WAL with --no-archive.",
                ));
            }
            (None, _) => ui::note("no archive was checked"),
        }
        Ok(faults)
    });
    let result = match &faults {
        Ok(faults) => match faults.as_slice() {
            [] if command.is_none() => WHOLE_WITHOUT_ARCHIVE.to_owned(),
            [] => WHOLE.to_owned(),
            [one] => one.clone(),
            [first, rest @ ..] => format!("{first}, and {} more", rest.len()),
        },
        Err(error) => format!("not checked: {}", format!("{error:#}").lines().next().unwrap_or_default()),
    };
    if let Err(error) = record(&dir, &wal, &result, begun.elapsed()) {
        ui::note(&format!("could not write the result into the node's history: {error:#}"));
    }
    if faults?.is_empty() { Ok(()) } else { Err(refused("a recovery that needs this WAL would fail")) }
}

/// Notes what came of the check among the node's events.
fn record(dir: &DataDir, wal: &Wal, result: &str, took: Duration) -> Result<()> {
    let settings = files::read_text(&dir.file(BIHA_CONF_FILE))?.unwrap_or_default();
    let Some(node) = BihaConf::parse(&settings).get("biha.id").and_then(|id| id.parse().ok()) else {
        // It is no member, and has no history.
        return Ok(());
    };
    let now = SystemTime::now().duration_since(UNIX_EPOCH)?.as_micros();
    let total = Step { name: "total".to_owned(), ms: took.as_millis().try_into()? };
    let record = EventRecord {
        node: NodeId(node),
        // With the time no two runs are the same event.
        incarnation: Incarnation(now.try_into()?),
        seq: std::process::id(),
        at: now.try_into()?,
        event: Event {
            kind: EventKind::Command,
            term: Term(wal.timeline),
            leader: None,
            position: None,
            cause: format!("{WAL_CHECK_EVENT}{result}"),
            steps: vec![total],
        },
    };
    Ok(History::append_to_shared(&dir.file(paths::COMMAND_RUNS), &record)?)
}

/// Checks the files that the node keeps. Returns the oldest segment and the faults.
fn check_own(dir: &DataDir, server: &LocalServer, wal: &Wal) -> Result<(u64, Vec<String>)> {
    let pg_wal = dir.file("pg_wal").canonicalize().context("could not find pg_wal")?;
    let last = wal.last_segment();
    let needed = |name: String| wal.segment(&name).filter(|at| *at <= last && wal.file(*at) == name);
    let files =
        fs::read_dir(&pg_wal)?.flatten().map(|entry| entry.file_name().to_string_lossy().into_owned());
    let first = files.filter_map(needed).min().unwrap_or(last);
    let own = check(&server.tools, wal, first, last, |name, path| {
        let file = pg_wal.join(name);
        Ok(file.exists() && symlink(file, path).map(|()| true)?)
    })?;
    let mut faults = tell(&format!("\"{}\"", pg_wal.display()), &own);
    if own.last != Some(wal.file(last)) {
        faults.push(fault(
            &format!("\"{}\"", pg_wal.display()),
            &format!("{}, the newest file, is missing", wal.file(last)),
        ));
    }
    Ok((first, faults))
}

/// Shows a fault, and returns its text.
fn fault(place: &str, text: &str) -> String {
    let text = format!("{place}: {text}");
    ui::result(&text);
    text
}

/// Shows what was found, and returns the faults.
fn tell(place: &str, report: &WalFindings) -> Vec<String> {
    let faults = report.faults.iter().map(|text| fault(place, text)).collect();
    if let (Some(first), Some(last)) = (&report.first, &report.last) {
        let verdict = if report.faults.is_empty() { "sound" } else { "checked" };
        ui::result(&format!("{place}: {verdict} from {first} to {last}, {} files", report.count));
    }
    faults
}

/// `oldest` is the node's oldest segment, and `archived` the newest segment that the archive must have.
fn check_archive(
    args: &VerifyWal,
    server: &LocalServer,
    wal: &Wal,
    archive: &Archive,
    oldest: u64,
    archived: Option<u64>,
) -> Result<Vec<String>> {
    let next_check_record = NEXT_CHECK.within(&server.pgdata);
    let from = match &args.from {
        Some(name) => wal.segment(name).ok_or_else(|| anyhow!("\"{name}\" is not the name of a WAL file"))?,
        None => next_check(&next_check_record, wal)?.map_or(oldest, |next| next.min(oldest)),
    };
    // The last file is archived when it is full.
    let Some(to) = wal.last_segment().checked_sub(1).filter(|to| *to >= from) else {
        return Err(refused(format!(
            "the archive cannot be checked: this node has completed no WAL file from {} on",
            wal.file(from)
        ))
        .hint(
            "Name an older file with --from, or run \
             SELECT pg_switch_wal() on the leader.",
        ));
    };
    ui::say("fetching the archive's files");
    let report = check(&server.tools, wal, from, to, |name, path| archive.fetch_to(name, path))?;
    let mut faults = tell(ARCHIVE, &report);
    let mut add = |text: String| faults.push(fault(ARCHIVE, &text));
    let number = |name: &Option<String>| wal.segment(name.as_ref()?);
    let found = number(&report.first).zip(number(&report.last));
    match found {
        None => {
            add(format!("{} to {} are missing, or the archive does not answer", wal.file(from), wal.file(to)))
        }
        Some((first, last)) => {
            // Without --from, the oldest files may have expired with their backup.
            if args.from.is_some() && first != from {
                add(format!("{} is missing: it begins with {}", wal.file(from), wal.file(first)));
            }
            match archived.map(|archived| archived.min(to)).filter(|archived| *archived > last) {
                Some(archived) => add(format!(
                    "{} to {} are missing, although they count as archived",
                    wal.file(last + 1),
                    wal.file(archived)
                )),
                None if last < to => ui::note(&format!(
                    "nothing after {} is in the archive yet; this node has WAL up to {}",
                    wal.file(last),
                    wal.end
                )),
                None => {}
            }
        }
    }
    // Recovery finds the newest timeline through these files.
    let history = history_file_name(wal.timeline);
    if wal.history.len() > 1 {
        match archive.read(&history)? {
            None => add(format!("{history} is missing: a recovery would end on an older timeline")),
            Some(text)
                if history::parse(wal.timeline, &String::from_utf8_lossy(&text)).as_ref()
                    != Some(&wal.history) =>
            {
                add(format!("{history} belongs to another cluster"));
            }
            Some(_) => {}
        }
    }
    // The next check repeats a file that exists, so that it can tell a gap from the expiry of old files. It also repeats every fault.
    let next = found.map_or(from, |(first, last)| if faults.is_empty() { last } else { first });
    if next_check_record.path().parent().is_some_and(Path::exists) {
        next_check_record.store(&(wal.system_identifier, next)).unwrap_or_else(|error| {
            ui::note(&format!("could not record where the next check begins: {error:#}"))
        });
    }
    Ok(faults)
}

fn next_check(record: &Record<(u64, u64)>, wal: &Wal) -> Result<Option<u64>> {
    Ok(match record.load_or_set_aside()? {
        Some((system, segment)) if system == wal.system_identifier => Some(segment),
        _ => None,
    })
}

/// A follower marks every received file as archived, so only the leader's report and the archiver's own statistics count.
fn archiving(dir: &DataDir, server: &LocalServer, wal: &Wal, client: Option<Client>) -> Result<Archiving> {
    const QUERY: &str = "SELECT last_archived_wal, (SELECT min(slot_name::text) FROM pg_replication_slots \
        WHERE slot_type = 'physical' AND NOT temporary AND NOT slot_name::text ^@ $1) FROM pg_stat_archiver";
    let row = client.map(|mut client| client.query_one(QUERY, &[&NodeId::SERVER_NAME_PREFIX])).transpose();
    let (last, slot): (Option<String>, Option<String>) =
        row.map_err(|e| refused(describe(&e)))?.map_or((None, None), |row| (row.get(0), row.get(1)));
    let own = last.and_then(|name| wal.segment(&name).filter(|number| wal.file(*number) == name));
    // The report of a former leader can name files beyond the end of its timeline.
    let reported = ArchiveProgress::read(&dir.path).filter(|report| report.term == wal.timeline);
    let archives = server.setting("archive_mode")? != "off";
    Ok(Archiving {
        evidence: (archives.then(|| "archive_mode is on".to_owned()))
            .or(slot.map(|name| format!("the slot \"{name}\" may be a backup server's"))),
        archived: own.max(reported.map(|report| report.segment)).filter(|_| archives),
    })
}

/// What the node has by now. A server that runs is asked, else the control file tells.
fn wal(dir: &DataDir, server: &LocalServer, client: Option<&mut Client>) -> Result<Wal> {
    const END: &str = "SELECT greatest(pg_last_wal_receive_lsn(), pg_last_wal_replay_lsn())::text, \
         coalesce((SELECT received_tli FROM pg_stat_wal_receiver), nullif(min_recovery_end_timeline, 0), \
                  (SELECT timeline_id FROM pg_control_checkpoint())) \
         FROM pg_control_recovery() WHERE pg_is_in_recovery() \
         UNION ALL \
         SELECT pg_current_wal_flush_lsn()::text, ('x' || left(pg_walfile_name(pg_current_wal_flush_lsn()), 8))::bit(32)::int \
         WHERE NOT pg_is_in_recovery()";
    let control = datadir::wal_end(&server.tools, &dir.path)?;
    let (mut timeline, mut end) = (control.timeline, control.end);
    if let Some(client) = client {
        let row = client.query_one(END, &[]).map_err(|e| refused(describe(&e)))?;
        end = row.get::<_, String>(0).parse()?;
        timeline = Timeline::try_from(row.get::<_, i32>(1))?;
    }
    let history = files::read_text(&dir.file("pg_wal").join(history_file_name(timeline)))?;
    Ok(Wal {
        system_identifier: control.system_identifier,
        segment_size: control.segment_size,
        timeline,
        end,
        history: history::parse(timeline, &history.unwrap_or_default())
            .ok_or_else(|| refused(format!("file {} in pg_wal is not valid", history_file_name(timeline))))?,
    })
}

/// The operator's `restore_command`. biha overrules it at times, in a file of its own.
fn restore_command(args: &VerifyWal, dir: &DataDir, server: &LocalServer) -> Option<SecretText> {
    let of_biha = || {
        let text = files::read_text(&dir.file(BIHA_CONF_FILE)).ok().flatten()?;
        BihaConf::parse(&text).get("restore_command").map(str::to_owned)
    };
    let is_own =
        |source: &Source| source.name == "restore_command" && !source.file.ends_with(paths::SERVER_CONF);
    let of_files =
        || sources(&server.config_file, &server.pgdata).into_iter().rfind(is_own).map(|source| source.value);
    let command = args.restore_command.clone().or_else(|| of_files().or_else(of_biha).map(SecretText::from));
    command.filter(|command| !command.expose().trim().is_empty())
}
