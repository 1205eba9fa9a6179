//! Finds the lost WAL: in a diverged node's pg_wal, or where a rewind has saved it.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail};
use biha_core::wal::{SegmentSize, history};
use biha_core::{HistoryEntry, Lsn, Position, Timeline, history_file_name};
use biha_pgdata::paths;

use crate::hint::{self, bihactl};
use crate::local_server::LocalServer;
use crate::node_files::NodeFiles;
use crate::outcome::{Advice, refused};
use crate::sql::require_leader;
use crate::wal::dump::{DumpEnd, WalDump};
use crate::wal::timeline::history_of_primary;
use crate::{files, ui};

/// WAL that the cluster has abandoned.
pub struct Branch {
    pub directory: PathBuf,
    /// The node no longer has the data files that belong to this WAL.
    pub is_saved: bool,
    /// The timeline on which the WAL ends, and its history.
    pub timeline: Timeline,
    pub history: Vec<HistoryEntry>,
    pub fork: Position,
    pub segment_size: SegmentSize,
    /// The host and port of the present leader.
    pub leader: Option<(String, u16)>,
}

impl Branch {
    pub fn find(node: &LocalServer, saved: Option<&Path>) -> Result<Branch> {
        let control = node.control_data()?;
        let segment_size = control.segment_size()?;
        let found = leader(node)
            .inspect_err(|error| ui::note(&format!("the leader could not be queried: {error:#}")));
        let (leader, leaders_history) = found.ok().unzip();
        if let (None, Some(leaders)) = (saved, leaders_history) {
            let timeline = control.timeline()?;
            let directory = node.pgdata.join("pg_wal");
            let history = read_history(&directory, timeline)?;
            if let Some(fork) = history::fork(&history, Lsn(u64::MAX), &leaders)
                && (fork.timeline < timeline || has_record(node, &directory, fork, segment_size)?)
            {
                return Ok(Branch {
                    directory,
                    is_saved: false,
                    timeline,
                    history,
                    fork,
                    segment_size,
                    leader,
                });
            }
        }
        let directory = saved.map_or_else(
            || newest_saved(&node.pgdata),
            |saved| Ok(fs::canonicalize(saved).unwrap_or_else(|_| saved.to_owned())),
        )?;
        let (timeline, lsn) = parse_name(&directory).filter(|_| directory.is_dir()).ok_or_else(|| {
            refused(format!("\"{}\" is not a directory of saved WAL", directory.display()))
                .hint("SELECT DISTINCT wal_directory FROM biha.lost_transactions()")
        })?;
        let history = read_history(&directory, timeline)?;
        let fork = Position {
            timeline: history::timeline_at(&history, Lsn(lsn.0.saturating_sub(1))).unwrap_or(timeline),
            lsn,
        };
        Ok(Branch { directory, is_saved: true, timeline, history, fork, segment_size, leader })
    }
}

/// The leader's address and timeline history.
fn leader(node: &LocalServer) -> Result<((String, u16), Vec<HistoryEntry>)> {
    let files = NodeFiles::read(&node.pgdata).context("the directory is not that of a node")?;
    let (mut client, view) = require_leader(
        &files
            .login(files.config.members.values().map(|member| (member.host.clone(), member.port)).collect()),
    )?;
    let leader = view.leader().context("the cluster has no leader")?;
    Ok(((leader.host.clone(), leader.port), history_of_primary(&mut client)?))
}

fn read_history(directory: &Path, timeline: Timeline) -> Result<Vec<HistoryEntry>> {
    let file = directory.join(history_file_name(timeline));
    let text = files::read_text(&file)?;
    if text.is_none() && timeline > 1 {
        bail!("the timeline history file \"{}\" is missing", file.display());
    }
    history::parse(timeline, &text.unwrap_or_default())
        .with_context(|| format!("\"{}\" is invalid", file.display()))
}

/// A node that is merely behind has no record at the fork.
fn has_record(node: &LocalServer, directory: &Path, at: Position, size: SegmentSize) -> Result<bool> {
    let segment = size.containing(at.lsn);
    let first = size.file_name(at.timeline, segment);
    // pg_waldump has one exit status for a missing record and for a file that it may not read.
    if biha_io::segment_file::header_at(&directory.join(&first), size.start(segment))?.is_none() {
        return Ok(false);
    }
    let mut dump = WalDump::new(&node.tools, directory, at.lsn).first_record_only().in_file(&first);
    // The record may continue in the next segment.
    let next = size.file_name(at.timeline, segment + 1);
    if directory.join(&next).exists() {
        dump = dump.in_file(&next);
    }
    Ok(matches!(dump.list(|_| {})?, DumpEnd::Complete))
}

/// The timeline and the fork in the name of a directory (`src/wal/lost.rs`).
fn parse_name(directory: &Path) -> Option<(Timeline, Lsn)> {
    let (timeline, fork) = directory.file_name()?.to_str()?.split_once('-')?;
    Some((Timeline::from_str_radix(timeline, 16).ok()?, Lsn(u64::from_str_radix(fork, 16).ok()?)))
}

fn newest_saved(pgdata: &Path) -> Result<PathBuf> {
    let places = [fs::canonicalize(pgdata)?.with_added_extension("biha-lost"), pgdata.join(paths::LOST)];
    let entries = places.iter().flat_map(fs::read_dir).flatten().flatten().map(|entry| entry.path());
    let mut sets: Vec<PathBuf> = entries.filter(|path| parse_name(path).is_some()).collect();
    sets.sort_by_key(|path| parse_name(path));
    let newest = sets.pop().ok_or_else(|| {
        refused("this node is not known to have diverged, and has no saved WAL")
            .hint(format!("To find the node that has lost commits: {}", bihactl("status")))
    })?;
    sets.iter()
        .for_each(|older| ui::note(&format!("for an earlier failover: --wal {}", hint::quoted(older))));
    Ok(newest)
}
