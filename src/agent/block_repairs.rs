//! Repairs of corrupt pages. The relation must be looked up in its own database and locked, so a worker makes the repairs that
//! are not requested there. A system catalog is looked up without a connection, which its damage may prevent.
//!
//! Where `biha.autorepair` is on, the agent has each page repaired that a process of this server could not read: on the leader by
//! such a worker, on a follower by the leader.

use std::time::{Duration, Instant};

use biha_core::{Member, Mode, NodeId};
use pgrx::bgworkers::BackgroundWorker;
use pgrx::{PgRelation, Spi, log, pg_sys, spi};

use crate::board::block_repairs::{Answer, Refusal, Repair, answer, answer_to};
use crate::board::damaged_pages::{forget, noted};
use crate::board::{self, Status};
use crate::hooks::runs;
use crate::members::block_repair::{self, Reasons};
use crate::members::call;
use crate::members::psql::Psql;
use crate::pg::clock;
use crate::pg::pages::block::{self, Fork, Place, Stored};
use crate::pg::pages::block_range::BlockRange;
use crate::pg::pages::{catalog_files, relation};
use crate::pg::sessions::database_worker;
use crate::pg::task::{Launcher, Task, Urgency};
use crate::settings::guc;

/// How long a worker may take, and how long a follower waits for the leader.
const REPAIR_TIMEOUT: Duration = Task::BlockRepair.timeout();
/// How soon a page is tried again that could not be repaired.
const RETRY: Duration = Duration::from_secs(60);
/// How long a repair waits for a free worker after its first worker has ended. The postmaster frees the slot a moment later.
const SLOT_TIMEOUT: Duration = Duration::from_secs(5);
/// The number of template1, for a shared file that the relation map does not name.
const ANY_DATABASE: u32 = 1;
/// The connection's `application_name`.
const NAME: &str = "biha_autorepair";
/// The first word of a worker's argument says whether the worker connects to the relation's database.
const CONNECTED: &str = "connected";
const UNCONNECTED: &str = "unconnected";

/// Repairs a block of a relation that this session has opened, and records what came of it.
pub fn repair(status: &Status, relation: &PgRelation, place: &Place) -> Result<Repair, Refusal> {
    check(relation, place.fork)?;
    repair_locked(status, relation.oid().to_u32(), place, &name(relation, place))
}

/// Repairs a block of the relation with this OID, which the caller has locked. `page` names the block in the log.
fn repair_locked(status: &Status, relation: u32, place: &Place, page: &str) -> Result<Repair, Refusal> {
    if status.leader != Some(status.node) || !board::gate().is_open() {
        return Err(Refusal::NotLeading);
    }
    let begun = Instant::now();
    block::lock(relation, place);
    let result = block_repair::repair(status, place);
    let text = match &result {
        Ok(repair) => format!("repaired {page}: {}", summary(repair)),
        Err(Refusal::NoCopy { damage, others }) => {
            format!(
                "could not repair {page}, because no other node supplied a valid copy: on this node {damage}. {}",
                Reasons(others)
            )
        }
        Err(_) => return result,
    };
    log!("{text}");
    runs::record_repair(text, begun.elapsed());
    result
}

/// Can other nodes have this fork of the relation?
pub fn check(relation: &PgRelation, fork: Fork) -> Result<(), Refusal> {
    let persistence = relation::persistence(relation);
    match relation::files(relation) {
        [_, _, 0] => Err(Refusal::NoStorage),
        _ if persistence == pg_sys::RELPERSISTENCE_TEMP => Err(Refusal::Temporary),
        _ if persistence == pg_sys::RELPERSISTENCE_UNLOGGED && fork != Fork::Init => Err(Refusal::Unlogged),
        _ => Ok(()),
    }
}

/// How a block is named to people.
pub fn name(relation: &PgRelation, place: &Place) -> String {
    format!("block {} of \"{}\", fork {}", place.block, relation.name(), place.fork.name())
}

/// How a block is named where the name of its relation is not known.
pub fn name_by_path(place: &Place) -> String {
    format!("block {} of {}", place.block, place.relation_path().display())
}

fn summary(repair: &Repair) -> String {
    let source = match repair.source {
        Some(id) => format!("all nodes have the page of node {id} now"),
        None => "it is empty now, and VACUUM fills it again".to_owned(),
    };
    format!("{source}. {}", Reasons(&repair.damaged))
}

/// A repair that background workers carry out.
pub struct Job {
    place: Place,
    /// The number that the answer bears.
    request: u64,
    stage: Stage,
}

enum Stage {
    /// A worker in the relation's database is running.
    Connected(Launcher),
    /// That worker ended without an answer at this time, as it does when the page belongs to a catalog that it needs.
    Failed(Instant),
    /// A worker without a database is running, which can repair only catalogs.
    Unconnected(Launcher),
}

/// How far a [`Job`] has come.
pub enum Progress {
    Running,
    Answered(Result<Repair, Refusal>),
    /// The workers have ended without an answer. The log has the reason.
    Failed,
}

impl Job {
    /// `None` if there is no free worker (`max_worker_processes`).
    pub fn start(place: &Place) -> Option<Job> {
        let request = u64::from(std::process::id()) << 32 | (clock::boottime() & 0xffff_ffff);
        // Where a page of a mapped catalog has become empty, an attempt to connect may even PANIC (`load_critical_index`).
        let stage = match catalog_files::is_mapped(place) {
            true => Stage::Unconnected(start_worker(UNCONNECTED, place, request)?),
            false => Stage::Connected(start_worker(CONNECTED, place, request)?),
        };
        Some(Job { place: *place, request, stage })
    }

    /// Does not wait.
    pub fn poll(&mut self) -> Progress {
        if let Stage::Connected(worker) | Stage::Unconnected(worker) = &self.stage
            && worker.is_running()
        {
            return Progress::Running;
        }
        if let Some(result) = answer_to(self.request) {
            return Progress::Answered(result);
        }
        match self.stage {
            Stage::Connected(_) => self.stage = Stage::Failed(Instant::now()),
            Stage::Failed(since) => match start_worker(UNCONNECTED, &self.place, self.request) {
                Some(worker) => self.stage = Stage::Unconnected(worker),
                None if since.elapsed() < SLOT_TIMEOUT => {}
                None => return Progress::Failed,
            },
            Stage::Unconnected(_) => return Progress::Failed,
        }
        Progress::Running
    }
}

fn start_worker(mode: &str, place: &Place, request: u64) -> Option<Launcher> {
    let Place { tablespace, database, file, fork, block } = place;
    let argument = format!("{mode} {tablespace} {database} {file} {} {block} {request}", fork.name());
    let mut launcher = Launcher::new(Task::BlockRepair);
    launcher.start(Urgency::Optional, &argument).then_some(launcher)
}

/// The worker's main function.
pub fn main(argument: &str) {
    let Some((mode, task)) = argument.split_once(' ') else { return };
    let Some((place, request)) = parse(task) else { return };
    if mode == CONNECTED { repair_relation(place, request) } else { repair_catalog(place, request) }
}

fn parse(task: &str) -> Option<(Place, u64)> {
    let mut words = task.split(' ');
    let mut number = || words.next()?.parse().ok();
    let (tablespace, database, file) = (number()?, number()?, number()?);
    let (fork, block) = (Fork::parse(words.next()?)?, words.next()?.parse().ok()?);
    Some((Place { tablespace, database, file, fork, block }, words.next()?.parse().ok()?))
}

fn repair_relation(place: Place, request: u64) {
    let database = if place.database == 0 { ANY_DATABASE } else { place.database };
    database_worker::connect_by_number(database, REPAIR_TIMEOUT);
    database_worker::use_own_settings();
    let result = BackgroundWorker::transaction(|| repair_files(&place));
    match result {
        Ok(result) => answer(Answer { request, result }),
        Err(error) => log!("could not look for the relation of a corrupt page: {error}"),
    }
}

/// Works without a database, and gives no answer for a file that belongs to no catalog.
fn repair_catalog(place: Place, request: u64) {
    database_worker::connect_by_number(0, REPAIR_TIMEOUT);
    let result = BackgroundWorker::transaction(|| {
        let catalog = catalog_files::lock(&place)?;
        let status = board::status().ok_or(Refusal::NotLeading);
        Some(status.and_then(|status| repair_locked(&status, catalog, &place, &name_by_path(&place))))
    });
    if let Some(result) = result {
        answer(Answer { request, result });
    }
}

fn repair_files(place: &Place) -> spi::Result<Result<Repair, Refusal>> {
    const FIND: &str = "SELECT pg_catalog.pg_filenode_relation($1, $2)::pg_catalog.oid";
    let files = [place.tablespace, place.file].map(|number| pg_sys::Oid::from(number).into());
    let Some(found) = Spi::get_one_with_args::<pg_sys::Oid>(FIND, &files)? else {
        return Ok(Err(Refusal::NoRelation));
    };
    let relation = relation::open(found);
    // It may have got other files before it was locked.
    if relation::files(&relation) != [place.tablespace, place.database, place.file] {
        return Ok(Err(Refusal::NoRelation));
    }
    let Some(status) = board::status() else { return Ok(Err(Refusal::NotLeading)) };
    Ok(repair(&status, &relation, place))
}

/// A repair that the agent has begun.
enum Running {
    Here(Job),
    ByLeader { leader: NodeId, psql: Psql, since: Instant },
}

/// What the agent remembers of `biha.autorepair`.
#[derive(Default)]
pub struct AutoRepair {
    running: Option<(BlockRange, Running)>,
    /// What was tried, and when.
    tried: Vec<(Place, Instant)>,
    /// Counts the examined ranges, and so chooses the next one.
    turn: usize,
}

impl AutoRepair {
    /// To be called again and again. Elections need the agent, so one call reads at most one range of blocks, and none while
    /// there is no leader.
    pub fn maintain(&mut self, status: &Status) {
        if let Some((range, running)) = self.running.take() {
            self.running = poll(range, running).map(|running| (range, running));
        }
        if self.running.is_some() || !guc::AUTOREPAIR.get() || status.leader.is_none() {
            return;
        }
        self.tried.retain(|(_, when)| when.elapsed() < RETRY);
        let was_tried = |place: &Place| self.tried.iter().any(|(tried, _)| tried == place);
        let mut due = noted();
        due.retain(|range| !range.places().all(|place| was_tried(&place)));
        self.turn = self.turn.wrapping_add(1);
        let Some(&range) = due.get(self.turn % due.len().max(1)) else { return };
        let is_damaged = |place: &Place| matches!(block::read_file(place), Stored::Damaged { .. });
        match range.places().filter(|place| !was_tried(place)).find(is_damaged) {
            Some(place) => {
                self.tried.push((place, Instant::now()));
                self.running = begin(status, &place).map(|running| (range, running));
            }
            None if range.places().any(|place| was_tried(&place)) => {}
            None => forget(range),
        }
    }
}

/// Gives a running repair back, unless it has ended.
fn poll(range: BlockRange, running: Running) -> Option<Running> {
    match running {
        Running::Here(mut job) => match job.poll() {
            Progress::Running => Some(Running::Here(job)),
            Progress::Answered(Ok(_)) if range.count == 1 => {
                forget(range);
                None
            }
            Progress::Answered(_) | Progress::Failed => None,
        },
        Running::ByLeader { leader, mut psql, since } => {
            if psql.is_running() && since.elapsed() < REPAIR_TIMEOUT {
                return Some(Running::ByLeader { leader, psql, since });
            }
            let page = range.first.relation_path();
            let text = match psql.result(REPAIR_TIMEOUT).map(drop) {
                // The page is in a buffer now. The file has it after the next checkpoint.
                Ok(()) => {
                    forget(range);
                    format!("node {leader} has repaired a page of {} for this node", page.display())
                }
                Err(why) => format!("node {leader} has not repaired a page of {}: {why}", page.display()),
            };
            log!("{text}");
            runs::record_repair(text, since.elapsed());
            None
        }
    }
}

fn begin(status: &Status, place: &Place) -> Option<Running> {
    let leader = status.leader?;
    if leader == status.node {
        return Job::start(place).map(Running::Here);
    }
    let is_regular = |member: &Member| member.mode == Mode::Regular;
    status.config.members.get(&leader).filter(|member| is_regular(member))?;
    let path = place.relation_path();
    let order = format!("SELECT biha.repair_block('{}', {})", path.display(), place.block);
    let psql = call::start(leader, NAME, &[&order]).ok()?;
    Some(Running::ByLeader { leader, psql, since: Instant::now() })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_worker_reads_its_task() {
        let place = Place { tablespace: 1663, database: 5, file: 16390, fork: Fork::Visibility, block: 7 };
        assert_eq!(parse("1663 5 16390 vm 7 99"), Some((place, 99)));
        assert_eq!(parse("1663 5 16390 vm 7"), None);
    }
}
