//! Whether a follower keeps up with the leader.

use serde::Deserialize;

use super::server::{Answer, Skipped, Subject};
use crate::Code;
use crate::Severity::{Error, Notice, Warning};
use crate::text::{bytes, period};

/// A follower that lacks more of the leader's WAL on its disk lacks many commits.
const MAX_RECEIVE_LAG: i64 = 16 << 20;
/// With more WAL to replay, a failover takes seconds longer.
const MAX_REPLAY_LAG: i64 = 256 << 20;
const MAX_REPLAY_SECONDS: i64 = 300;

/// The last replayed commit is also old if clients write nothing, so its age counts only while replay is held up.
const REPLAY: &str = "\
SELECT nullif(current_setting('biha.replay_waits_for', true), '') AS waits_for,
       CASE WHEN pg_is_in_recovery() THEN pg_is_wal_replay_paused() ELSE false END AS is_paused,
       greatest(pg_last_wal_receive_lsn() - pg_last_wal_replay_lsn(), 0)::bigint AS bytes,
       (SELECT extract(epoch FROM now() - pg_last_xact_replay_timestamp())::bigint FROM pg_stat_activity
        WHERE backend_type = 'startup' AND wait_event_type <> 'Activity' AND wait_event <> 'RecoveryRetrieveRetryInterval') AS seconds";

#[derive(Deserialize)]
struct Replay {
    waits_for: Option<String>,
    is_paused: bool,
    bytes: i64,
    seconds: Option<i64>,
}

pub fn check(subject: &mut Subject<'_>) -> Answer<String> {
    let replay: Replay = subject.row(REPLAY)?;
    let own = subject.cluster.own;
    let can_lead = subject.cluster.member(own).is_some_and(|own| own.can_lead);
    if let Some(missing) = &replay.waits_for {
        let remedy = "Until replay resumes, this node does not see the leader's changes and cannot take over. Its log shows what is \
                      missing on its machine. Once you provide that, replay resumes automatically.";
        subject.report(Code::ReplayBlocked, Error, format!("replay waits: {missing}"), remedy);
    } else if replay.is_paused && can_lead {
        let remedy = "The node does not see what the leader writes, and must replay all of that before it can lead. Unless its log names \
                      a setting that is too low, pg_wal_replay_pause() was called. As superuser on the node: SELECT pg_wal_replay_resume()";
        subject.report(Code::ReplayBlocked, Warning, "its replay of WAL is paused", remedy);
    }
    let age = replay
        .seconds
        .filter(|seconds| !replay.is_paused && replay.bytes > 0 && *seconds > MAX_REPLAY_SECONDS);
    if replay.bytes > MAX_REPLAY_LAG || age.is_some() {
        let age = age.map(|seconds| format!(", and its data is {} old", period(seconds))).unwrap_or_default();
        let remedy = "Reads on this node are stale, and it must replay that WAL before it can lead. Look for a long query on the node: \
                      SELECT pid, xact_start, query FROM pg_stat_activity ORDER BY xact_start";
        let detail = format!("{} of WAL are not replayed{age}", bytes(replay.bytes));
        subject.report(Code::ReplayLag, if can_lead { Warning } else { Notice }, detail, remedy);
    }
    subject.require("biha.monitoring()")?;
    let lag: Option<i64> =
        subject.value(&format!("SELECT lag_bytes FROM biha.monitoring() WHERE id = {own}"))?;
    let lag = lag.ok_or_else(|| Skipped::Unavailable("it does not know the leader's position".to_owned()))?;
    if lag > MAX_RECEIVE_LAG {
        let remedy = "The commits in that WAL are lost if this node must take over now. Look for a slow disk or network: \
                      pg_stat_replication on the leader";
        subject.report(
            Code::ReceiveLag,
            Warning,
            format!("{} of the leader's WAL are not on its disk", bytes(lag)),
            remedy,
        );
    }
    Ok(format!("{} behind the leader", bytes(lag)))
}
