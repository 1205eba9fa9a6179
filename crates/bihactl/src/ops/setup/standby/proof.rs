//! Decides whether a standby may be promoted. The proof is derived from the servers each time, so a repeated command needs no record of it.

use std::fmt;

use anyhow::Result;
use biha_core::{Lsn, Position};

use super::Standby;
use super::source::{Host, State};
use crate::wal::dump::WalDump;
use crate::wal::records::Record;

/// A checkpoint record and a page header together are shorter than this number of bytes.
pub const LAST_RECORD: u64 = 256;

/// How the standby's WAL ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum End {
    /// More may follow.
    Open,
    /// A primary was shut down there, and may have started again.
    Shutdown,
    /// The archive has that shutdown too, with its [`demotion_mark`].
    Demotion,
}

/// Why a standby may not be promoted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Obstacle {
    Primary(String),
    Electable(String),
    /// This host has WAL that the standby has not replayed.
    Ahead(String),
    Closed(String),
    Silent(String),
    NoShutdown,
}

impl fmt::Display for Obstacle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Obstacle::Primary(host) => write!(f, "{host} is a primary"),
            Obstacle::Electable(host) => write!(f, "{host} is a member of a cluster that can elect a leader"),
            Obstacle::Ahead(host) => write!(f, "{host} has WAL that this standby has not replayed"),
            Obstacle::Closed(host) => write!(f, "{host} runs, and does not say whether it accepts writes"),
            Obstacle::Silent(host) => write!(f, "{host} does not answer"),
            Obstacle::NoShutdown => {
                f.write_str("the standby's WAL does not end with the shutdown of the source")
            }
        }
    }
}

/// What the operator has accepted.
#[derive(Clone, Copy, Debug)]
pub struct Consent<'a> {
    /// The source is lost, with all WAL that neither the standby nor the archive has.
    pub is_forced: bool,
    /// The values of `--accept`, in which `host:HOST:PORT` says that this host stays down or is no primary.
    pub accepted: &'a [String],
}

/// The first obstacle to the promotion of a standby that has replayed up to `replayed`.
pub fn judge(hosts: &[Host], replayed: Lsn, end: End, consent: Consent<'_>) -> Option<Obstacle> {
    // In service mode a leader leads again after its restart, during which it looks like a follower.
    let is_leader_demoted =
        end == End::Demotion || hosts.iter().any(|host| host.state == State::Standby(replayed));
    let of_host = |host: &Host| {
        let address = host.address();
        let is_accepted = consent.accepted.contains(&format!("host:{address}"));
        let is_excused = is_accepted || end == End::Demotion;
        match host.state {
            State::Primary(_) => Some(Obstacle::Primary(address)),
            State::Electable if !is_accepted => Some(Obstacle::Electable(address)),
            State::InServiceMode(_) if !is_accepted && !is_leader_demoted => {
                Some(Obstacle::Electable(address))
            }
            State::Standby(end) | State::InServiceMode(end) if end > replayed && !consent.is_forced => {
                Some(Obstacle::Ahead(address))
            }
            State::Closed if !is_excused => Some(Obstacle::Closed(address)),
            State::Silent if !is_excused && !consent.is_forced => Some(Obstacle::Silent(address)),
            State::Electable
            | State::InServiceMode(_)
            | State::Standby(_)
            | State::Closed
            | State::Silent => None,
        }
    };
    let primary_first =
        hosts.iter().filter_map(of_host).min_by_key(|obstacle| !matches!(obstacle, Obstacle::Primary(_)));
    // Without any host, only the archive can show that the shutdown was final.
    let is_proven = end == End::Demotion || end == End::Shutdown && !hosts.is_empty();
    primary_first.or((!is_proven && !consent.is_forced).then_some(Obstacle::NoShutdown))
}

impl Standby {
    /// How the WAL ends that is replayed up to `replayed`.
    pub fn end(&mut self, replayed: Lsn) -> Result<End> {
        let Position { timeline, .. } = self.position(replayed)?;
        let segment = self.size.ending_at(replayed);
        let (file, start) = (self.size.file_name(timeline, segment), self.size.start(segment));
        let from = start.max(Lsn(replayed.0.saturating_sub(LAST_RECORD)));
        let dump =
            WalDump::new(&self.server.tools, &self.dir.file("pg_wal"), from).until(replayed).in_file(&file);
        let mut shutdown = None;
        dump.list(|line| {
            shutdown = Record::parse(line)
                .filter(|record| record.kind() == "CHECKPOINT_SHUTDOWN")
                .map(|record| record.start);
        })?;
        let Some(checkpoint) = shutdown else { return Ok(End::Open) };
        let archived = self.archive()?.map(|archive| archive.try_read(&file)).transpose()?.flatten();
        let is_marked =
            archived.is_some_and(|content| content.ends_with(demotion_mark(checkpoint).as_bytes()));
        Ok(if is_marked { End::Demotion } else { End::Shutdown })
    }
}

/// The last bytes of the WAL file with a demoted leader's shutdown checkpoint. That file alone proves nothing, because a backup server that
/// streams its WAL has such a file after any shutdown.
pub fn demotion_mark(checkpoint: Lsn) -> String {
    format!("demoted by bihactl at {checkpoint}")
}

#[cfg(test)]
mod tests {
    use super::*;

    const HERE: Lsn = Lsn(100);

    fn obstacle(states: &[State], end: End, is_forced: bool, accepted: &[&str]) -> Option<Obstacle> {
        let host = |(index, state): (usize, &State)| Host {
            name: format!("db{index}"),
            port: 1,
            state: *state,
            system_identifier: None,
        };
        let hosts = Vec::from_iter(states.iter().enumerate().map(host));
        judge(
            &hosts,
            HERE,
            end,
            Consent { is_forced, accepted: &Vec::from_iter(accepted.iter().map(ToString::to_string)) },
        )
    }

    #[test]
    fn nothing_excuses_a_primary() {
        for end in [End::Open, End::Shutdown, End::Demotion] {
            for is_forced in [false, true] {
                let found = obstacle(&[State::Silent, State::Primary(HERE)], end, is_forced, &["host:db1:1"]);
                assert_eq!(found, Some(Obstacle::Primary("db1:1".to_owned())));
            }
        }
    }

    #[test]
    fn a_planned_promotion_needs_all_wal_and_every_host() {
        let planned = |states: &[State], end| obstacle(states, end, false, &[]);
        let first = || "db0:1".to_owned();
        assert_eq!(planned(&[State::Standby(HERE), State::Standby(Lsn(1))], End::Shutdown), None);
        assert_eq!(planned(&[State::Standby(HERE)], End::Open), Some(Obstacle::NoShutdown));
        assert_eq!(planned(&[State::InServiceMode(HERE), State::Standby(HERE)], End::Shutdown), None);
        assert_eq!(planned(&[State::InServiceMode(HERE)], End::Shutdown), Some(Obstacle::Electable(first())));
        assert_eq!(planned(&[], End::Shutdown), Some(Obstacle::NoShutdown));
        assert_eq!(planned(&[State::Standby(Lsn(101))], End::Demotion), Some(Obstacle::Ahead(first())));
        assert_eq!(planned(&[State::Electable], End::Demotion), Some(Obstacle::Electable(first())));
        assert_eq!(planned(&[State::Silent], End::Shutdown), Some(Obstacle::Silent(first())));
        assert_eq!(planned(&[State::Silent, State::Closed], End::Demotion), None);
        assert_eq!(obstacle(&[State::Silent], End::Shutdown, false, &["host:db0:1"]), None);
    }

    #[test]
    fn a_forced_promotion_needs_consent_for_a_host_that_runs() {
        let forced = |states: &[State], accepted| obstacle(states, End::Open, true, accepted);
        assert_eq!(forced(&[State::Silent, State::Standby(Lsn(101))], &[]), None);
        assert_eq!(forced(&[State::Closed], &[]), Some(Obstacle::Closed("db0:1".to_owned())));
        assert_eq!(forced(&[State::Electable], &[]), Some(Obstacle::Electable("db0:1".to_owned())));
        assert_eq!(forced(&[State::Closed, State::Electable], &["host:db0:1", "host:db1:1"]), None);
    }
}
