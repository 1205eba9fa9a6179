//! `bihactl restore --verify`: restores a backup as a real recovery would, and compares the result with the leader.
//!
//! **Architecture invariant:** the only change on the cluster is the record of the result.

mod comparison;
mod digests;
mod rules;
mod scratch;

use std::path::Path;
use std::time::{Duration, Instant, SystemTime};

use anyhow::{Context, Result, anyhow};
use biha_core::Lsn;
use biha_core::confinement::NewTablespaces;
use biha_core::wal::history;
use biha_health::backups::{BackupState, Rehearsal, RehearsalResult};
use biha_health::verification::Request;
use biha_pgdata::ControlData;

use self::comparison::Comparison;
use self::digests::Server;
use self::scratch::Scratch;
use crate::connect::{self, Connect};
use crate::hint::bihactl;
use crate::host::tools::Failed;
use crate::local_server::temporary::{PrivateServer, Purpose, confinement};
use crate::ops::setup::restore::{RecoveredPosition, Restoration, duration};
use crate::outcome::{Advice, failed, incomplete, refused};
use crate::secret::ConnectionString;
use crate::sql::archiver::unarchived_after_failure;
use crate::sql::{Client, Login, require_leader};
use crate::terminal::render::bytes;
use crate::wal::timeline::history_of_primary;
use crate::{interrupt, report, ui};

/// A result, with its reason.
type Conclusion = (RehearsalResult, String);

/// How a rehearsal has ended.
struct Ending {
    result: RehearsalResult,
    /// The reason, for the operator. It may quote the output of the backup's command and the server's log.
    detail: String,
    /// The reason for the cluster's record, which every role can read.
    public_detail: String,
}

impl Ending {
    /// Only the step and a program's exit status become public.
    fn error(step: &str, error: &anyhow::Error) -> Ending {
        let status = error.downcast_ref::<Failed>().and_then(Failed::code);
        let status = status.map(|code| format!(" (exit status {code})")).unwrap_or_default();
        let public_detail =
            Rehearsal::failed_step(&format!("{step}{status}; the output of bihactl has the reason"));
        Ending { result: RehearsalResult::Failed, detail: format!("{error:#}"), public_detail }
    }

    /// A failure whose description has only bihactl's own words, and positions.
    fn finding(step: &str, detail: String) -> Ending {
        let public_detail = Rehearsal::failed_step(&format!("{step}; {detail}"));
        Ending { result: RehearsalResult::Failed, detail, public_detail }
    }
}

pub fn run(restoration: Restoration<'_>, cluster: &ConnectionString) -> Result<()> {
    // Only the text is kept, because a refusal would have exit status 1, which means an unusable backup here.
    let (result, detail) = rehearse_and_record(restoration, cluster).map_err(|error| {
        report::set("result", "error");
        anyhow!("{error:#}")
    })?;
    report::set("result", result.name());
    report::set("detail", detail.as_str());
    ui::result(&format!("{}: {detail}", result.name()));
    match result {
        RehearsalResult::Equal => Ok(()),
        RehearsalResult::NotCompared => {
            Err(incomplete("no difference was found, but the comparison is incomplete"))
        }
        RehearsalResult::Different => {
            Err(refused("the restored data differs from the leader's").hint(format!(
                "Run \"{}\" on a member's host, and check the named relations with \
             amcheck. If the cluster is intact, take a new base backup. Keep this backup until then.",
                bihactl("verify").elsewhere()
            )))
        }
        RehearsalResult::Failed => Err(refused("the restore has failed, or is incomplete")
            .hint("Correct the cause, or take a new base backup.")),
    }
}

fn rehearse_and_record(restoration: Restoration<'_>, named: &ConnectionString) -> Result<Conclusion> {
    let cluster = Cluster::named(named)?;
    let scratch = Scratch::create(restoration.pgdata, restoration.bindir)?;
    let Ending { result, detail, public_detail } =
        rehearse(&Restoration { pgdata: &scratch.pgdata(), ..restoration }, &cluster)?;
    interrupt::check()?;
    let recorded = cluster.leader().and_then(|leader| {
        Server::new(leader)?.ask::<()>(&Request::Rehearsed { result, detail: public_detail })
    });
    report::set("recorded", recorded.is_ok());
    if let Err(error) = recorded {
        ui::warn(&format!("the cluster has not recorded the result: {error:#}"), "");
    }
    Ok((result, detail))
}

/// An error says nothing about the backup.
fn rehearse(restoration: &Restoration<'_>, cluster: &Cluster) -> Result<Ending> {
    let began = Instant::now();
    let copied = restoration.copy().and_then(|mark| {
        let (_, server) = restoration.probe()?;
        Ok((mark, server.control_data()?, server))
    });
    let (mark, control, server) = match copied {
        Ok(copied) => copied,
        Err(error) => return Ok(Ending::error("the backup's command", &error)),
    };
    confinement::require_library(&server)?;
    let before = Leader::read(&mut cluster.leader()?)?;
    if before.system != control.value::<u64>("Database system identifier")? {
        let detail = "the backup belongs to another cluster, or was taken before a major upgrade";
        return Ok(Ending::finding("the check of the backup", detail.to_owned()));
    }
    let (workers, none) = confinement::NO_WORKERS;
    let recovered = restoration.recover_to_end(mark).and_then(|reached| {
        let settings = [format!("{workers}={none}")];
        let purpose = Purpose::Replay { tablespaces: NewTablespaces::Relocated, settings: &settings };
        let private = PrivateServer::start(&server, restoration.timeout, purpose)?;
        let session =
            Login { dbname: "biha_db".to_owned(), ..private.login(&restoration.user)? }.connect()?;
        Ok((reached, Server::new(session)?, private))
    });
    let (reached, restored, _private) = match recovered {
        Ok(recovered) => recovered,
        Err(error) => return Ok(Ending::error("the recovery", &error)),
    };
    let (seconds, mut leader) = (began.elapsed().as_secs_f64(), cluster.leader()?);
    report::set("recovery_seconds", seconds);
    let summary = format!(
        "the restore took {}, and would lose {}",
        duration(seconds),
        loss(&reached, &Leader::read(&mut leader)?)
    );
    let end = reached.fork;
    let lacking = before.archived.filter(|archived| *archived > reached.read_up_to);
    let gap = lacking.map(|archived| {
        format!("the recovery has ended at {}, but the cluster has archived up to {archived}", end.lsn)
    });
    if let Some(gap) = reached.missing.or(gap) {
        return Ok(Ending::finding("the recovery", format!("{gap}; {summary}")));
    }
    if !history::contains(&history_of_primary(&mut leader)?, end) {
        let detail = format!(
            "the recovery has ended at {end}, which is not in the cluster's history: the archive has WAL of another server, or lacks the \
             leader's timeline"
        );
        return Ok(Ending::finding("the recovery", detail));
    }
    ui::say("comparing the restored data with the leader's");
    let tally =
        Comparison::new(restored, Server::new(leader)?, end.lsn, first_open_transaction(&control)?).run()?;
    tally.print();
    let (result, reason) = tally.conclusion();
    if result != RehearsalResult::Different
        && let Some(file) = failing_wal_file(&mut cluster.leader()?)?
    {
        let detail = format!("archiving fails with {file}, so a restore would lack all later WAL; {summary}");
        return Ok(Ending::finding("the check of the archive", detail));
    }
    let detail = format!("{reason}; {summary}");
    Ok(Ending { result, public_detail: detail.clone(), detail })
}

/// The file on which the leader's archiver has failed, if that file still waits. The archiver makes three attempts a second apart, so a
/// failure that the next attempt corrects does not count.
fn failing_wal_file(leader: &mut Client) -> Result<Option<String>> {
    const ATTEMPTS: u32 = 3;
    let mut failing = None;
    for _ in 0..ATTEMPTS {
        failing = unarchived_after_failure(leader)?;
        if failing.is_none() {
            break;
        }
        interrupt::pause(Duration::from_secs(1))?;
    }
    Ok(failing)
}

/// All earlier transactions had ended at the backup's checkpoint. Replay writes the status of the others.
fn first_open_transaction(control: &ControlData) -> Result<u32> {
    let next: String = control.value("Latest checkpoint's NextXID")?;
    match control.value("Latest checkpoint's oldestActiveXID")? {
        0 => Ok(next.rsplit(':').next().unwrap_or_default().parse()?),
        oldest => Ok(oldest),
    }
}

/// Describes what the leader has written after the end of the recovery.
fn loss(reached: &RecoveredPosition, leader: &Leader) -> String {
    let lost = leader.position.0.saturating_sub(reached.fork.lsn.0);
    let age =
        reached.last_commit.map(|last| leader.now.duration_since(last).unwrap_or_default().as_secs_f64());
    report::set("restored_lsn", reached.fork.lsn.to_string());
    report::set("lost_bytes", lost);
    report::set("lost_seconds", if lost == 0 { Some(0.0) } else { age });
    match (lost, age) {
        (0, _) => "nothing".to_owned(),
        (_, None) => format!("{} of WAL, with all commits since the backup", bytes(lost.cast_signed())),
        (_, Some(age)) => {
            format!("{} of WAL, with the commits of at most {}", bytes(lost.cast_signed()), duration(age))
        }
    }
}

/// A restore can take hours, so each step finds the leader again.
struct Cluster(Login);

impl Cluster {
    fn named(given: &ConnectionString) -> Result<Cluster> {
        let pgdata = Some(Path::new(given.expose())).filter(|path| path.is_dir());
        if let (None, Some(text)) = (pgdata, given.as_name()) {
            return Err(failed(format!("\"{text}\" is neither a directory nor a connection string"))
                .hint("Use --cluster /data/pg, or --cluster 'host=db1 user=postgres'."));
        }
        let dbname = if pgdata.is_some() { ConnectionString::new("biha_db") } else { given.clone() };
        Cluster::checked(connect::login(&Connect {
            host: None,
            port: None,
            username: None,
            pgdata: pgdata.map(Path::to_owned),
            dbname,
        })?)
    }

    fn checked(login: Login) -> Result<Cluster> {
        let cluster = Cluster(login);
        Server::new(cluster.leader()?)?.overview().context("could not read the leader's digests")?;
        Ok(cluster)
    }

    fn leader(&self) -> Result<Client> {
        Ok(require_leader(&self.0).context("could not reach the cluster's leader")?.0)
    }
}

/// The leader's state at one moment.
struct Leader {
    system: u64,
    position: Lsn,
    archived: Option<Lsn>,
    now: SystemTime,
}

impl Leader {
    fn read(client: &mut Client) -> Result<Leader> {
        let row = client.query_one(
            "SELECT system_identifier, (pg_current_wal_flush_lsn() - '0/0')::bigint, \
             coalesce(current_setting('biha.backup_state', true), '{}'), now() FROM pg_control_system()",
            &[],
        )?;
        let [system, position] = [0, 1].map(|column| row.get::<_, i64>(column).cast_unsigned());
        let BackupState { archived, .. } = serde_json::from_str(row.get(2))?;
        Ok(Leader { system, position: Lsn(position), archived, now: row.get(3) })
    }
}
