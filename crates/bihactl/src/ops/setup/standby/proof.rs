//! Decides whether a standby may be promoted. The proof is derived from the servers each time, so a repeated command needs no record of it.

use std::fmt;
use std::net::{IpAddr, ToSocketAddrs};

use anyhow::Result;
use biha_core::{Lsn, Position, Timeline};

use super::source::{Host, State};
use super::{Standby, last_term};
use crate::node_files::NodeFiles;
use crate::ops::setup::removal;
use crate::wal::dump::WalDump;
use crate::wal::records::Record;

/// A checkpoint record and a page header together are shorter than this number of bytes.
pub const LAST_RECORD: u64 = 256;

/// How the standby's WAL ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum End {
    /// More may follow.
    Open,
    /// A primary was shut down there, and may have started again. A failover manager may also have restarted it as a standby for a while.
    Shutdown,
    /// That shutdown was for a move: `bihactl follow --demote` has preceded it, or the source streams from this standby now.
    Handover,
    /// The archive has that shutdown too, with its [`demotion_mark`].
    Demotion,
    /// This server's own cluster was demoted there, in favor of a site whose hosts are unknown.
    OwnDemotion,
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
    NoHandover,
    OtherSite,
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
            Obstacle::NoHandover => f.write_str(
                "the source does not stream from this standby, so it may be a standby only for a while",
            ),
            Obstacle::OtherSite => {
                f.write_str("this site was demoted, and the other site may have taken over")
            }
        }
    }
}

/// The value of `--accept` which says that nothing promotes the source again.
pub const DEMOTION: &str = "demotion";
/// The value of `--accept` which says that the other site has not taken over.
pub const OTHER_SITE: &str = "other-site";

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
    let accepts = |wanted: &str| consent.accepted.iter().any(|name| name == wanted);
    let of_wal = match end {
        _ if consent.is_forced => None,
        End::Demotion => None,
        End::OwnDemotion => (!accepts(OTHER_SITE)).then_some(Obstacle::OtherSite),
        End::Open => Some(Obstacle::NoShutdown),
        // Without any host, only the archive can show that the shutdown was final.
        End::Shutdown | End::Handover if hosts.is_empty() => Some(Obstacle::NoShutdown),
        End::Shutdown => (!accepts(DEMOTION)).then_some(Obstacle::NoHandover),
        End::Handover => None,
    };
    // An obstacle that the operator can accept must not hide one that the demotion removes.
    hosts.iter().filter_map(of_host).chain(of_wal).min_by_key(|obstacle| match obstacle {
        Obstacle::Primary(_) => 0,
        Obstacle::Electable(_) | Obstacle::Ahead(_) => 1,
        Obstacle::NoShutdown | Obstacle::OtherSite => 2,
        Obstacle::Closed(_) | Obstacle::Silent(_) => 3,
        Obstacle::NoHandover => 4,
    })
}

impl Standby {
    /// The shutdown checkpoint that ends at `replayed`, if there is one.
    pub fn shutdown_at(&self, replayed: Lsn) -> Result<Option<Position>> {
        let segment = self.size.ending_at(replayed);
        let file = self.size.file_name(self.position(replayed)?.timeline, segment);
        let from = self.size.start(segment).max(Lsn(replayed.0.saturating_sub(LAST_RECORD)));
        let dump =
            WalDump::new(&self.server.tools, &self.dir.file("pg_wal"), from).until(replayed).in_file(&file);
        let mut shutdown = None;
        dump.list(|line| {
            let record = Record::parse(line).filter(|record| record.kind() == "CHECKPOINT_SHUTDOWN");
            // The file may be that of a later timeline, which begins with a copy of this WAL.
            shutdown = record.and_then(|record| {
                let timeline = record.description.split_once("; tli ")?.1.split(';').next()?.parse().ok()?;
                Some(Position { timeline, lsn: record.start })
            });
        })?;
        Ok(shutdown)
    }

    /// How the WAL ends whose last record is this shutdown checkpoint.
    pub fn end(&mut self, shutdown: Option<Position>, hosts: &[(String, u16)]) -> Result<End> {
        let Some(Position { timeline, lsn: checkpoint }) = shutdown else { return Ok(End::Open) };
        let file = self.size.file_containing(timeline, checkpoint);
        // A demotion proves that the demoted site accepts no writes, and says nothing about the other one.
        if self.was_demoted_on(timeline) {
            let knows_other_site = !self.setting("primary_conninfo")?.is_empty();
            return Ok(if knows_other_site { End::Handover } else { End::OwnDemotion });
        }
        let archived = self.archive()?.map(|archive| archive.try_read(&file)).transpose()?.flatten();
        let is_marked =
            archived.is_some_and(|content| content.ends_with(demotion_mark(checkpoint).as_bytes()));
        if is_marked {
            return Ok(End::Demotion);
        }
        let is_handover = self.last_config()?.is_some_and(|last| last.timeline == timeline)
            || self.is_followed_by(hosts)?;
        Ok(if is_handover { End::Handover } else { End::Shutdown })
    }

    /// Whether one of these hosts streams from this standby.
    fn is_followed_by(&mut self, hosts: &[(String, u16)]) -> Result<bool> {
        let sql = "SELECT client_addr FROM pg_stat_replication WHERE state = 'streaming' AND client_addr IS NOT NULL";
        let clients = Vec::from_iter(self.session.query(sql, &[])?.iter().map(|row| row.get::<_, IpAddr>(0)));
        let mut addresses = hosts.iter().flat_map(ToSocketAddrs::to_socket_addrs).flatten();
        Ok(addresses.any(|address| clients.contains(&address.ip())))
    }

    /// A demotion leaves the member's files with service mode, which a copy has only if it was made during maintenance.
    fn was_demoted_on(&self, timeline: Timeline) -> bool {
        let files = removal::kept_files(&self.dir).and_then(|kept| NodeFiles::read(&kept));
        files.is_some_and(|files| files.config.settings.service_mode)
            && last_term(&self.dir) >= Some(timeline)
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
        for end in [End::Open, End::Shutdown, End::Handover, End::Demotion, End::OwnDemotion] {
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
        assert_eq!(planned(&[State::Standby(HERE), State::Standby(Lsn(1))], End::Handover), None);
        assert_eq!(planned(&[State::Standby(HERE)], End::Open), Some(Obstacle::NoShutdown));
        assert_eq!(planned(&[State::InServiceMode(HERE), State::Standby(HERE)], End::Handover), None);
        assert_eq!(planned(&[State::InServiceMode(HERE)], End::Handover), Some(Obstacle::Electable(first())));
        assert_eq!(planned(&[], End::Handover), Some(Obstacle::NoShutdown));
        assert_eq!(planned(&[State::Standby(Lsn(101))], End::Demotion), Some(Obstacle::Ahead(first())));
        assert_eq!(planned(&[State::Electable], End::Demotion), Some(Obstacle::Electable(first())));
        assert_eq!(planned(&[State::Silent], End::Handover), Some(Obstacle::Silent(first())));
        assert_eq!(planned(&[State::Silent, State::Closed], End::Demotion), None);
        assert_eq!(obstacle(&[State::Silent], End::Handover, false, &["host:db0:1"]), None);
    }

    #[test]
    fn a_source_that_is_merely_a_standby_needs_consent() {
        let stopped = |accepted| obstacle(&[State::Standby(HERE)], End::Shutdown, false, accepted);
        assert_eq!(stopped(&[]), Some(Obstacle::NoHandover));
        assert_eq!(stopped(&[DEMOTION]), None);
    }

    #[test]
    fn a_demoted_site_needs_consent_to_take_its_demotion_back() {
        let own = |states: &[State], accepted| obstacle(states, End::OwnDemotion, false, accepted);
        assert_eq!(own(&[State::Standby(HERE)], &[]), Some(Obstacle::OtherSite));
        assert_eq!(own(&[], &[OTHER_SITE]), None);
        assert_eq!(own(&[State::Silent], &[OTHER_SITE]), Some(Obstacle::Silent("db0:1".to_owned())));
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
