//! Gathers what the [plan](super::plan) needs: the transactions of each change, the foreign keys between changes, and the transactions of
//! which a part was not recovered.

use std::collections::{BTreeMap, BTreeSet, HashSet};

use anyhow::Result;
use tokio_postgres::Row;

use super::copy::WorkingCopy;
use super::plan::{Dependencies, Part};
use super::row_history::{RelationFile, RowLocation};
use super::table::{Table, fields};
use crate::sql::Client;

/// The script that also repeats the changes of tables with triggers or rules.
pub const SCRIPT_WITHOUT_TRIGGERS: &str = "lost-without-triggers.sql";

/// The rows with a net change, and those that were changed back to their old values.
const VERSIONS: &str = "\
SELECT id, relation, pg_relation_filenode(relation), old_place::text, new_place::text, new_xid, conflict
FROM (SELECT id, relation, old_place, new_place, new_xid, conflict FROM changes UNION ALL SELECT NULL, *, NULL FROM unchanged) versions ORDER BY id";

/// Values in TOAST tables are recovered with their rows, and the planner's statistics need no recovery.
const NEGLIGIBLE_FILES: &str = "\
SELECT pg_relation_filenode(oid) FROM pg_class
WHERE relkind = 't' OR oid IN ('pg_statistic'::regclass, 'pg_statistic_ext_data'::regclass)";

/// The lost transactions of one database.
#[derive(Default)]
pub struct Losses {
    dependencies: Dependencies,
    /// The parts that cannot be repeated, by cause.
    obstacles: BTreeMap<String, Vec<Part>>,
    /// The changes that would fire a trigger or a rule, by cause.
    side_effects: BTreeMap<String, Vec<Part>>,
}

/// The slot that a value of the type tid names.
fn slot_at(file: RelationFile, place: &str) -> Option<RowLocation> {
    let (block, offset) = place.trim_matches(['(', ')']).split_once(',')?;
    Some(RowLocation { file, block: block.parse().ok()?, offset: offset.parse().ok()? })
}

fn for_each_row(private: &mut Client, query: &str, mut visit: impl FnMut(&Row)) -> Result<()> {
    private.batch_execute(&format!("BEGIN; DECLARE found CURSOR FOR {query}"))?;
    loop {
        let rows = private.query("FETCH 10000 FROM found", &[])?;
        if rows.is_empty() {
            return Ok(private.batch_execute("COMMIT")?);
        }
        rows.iter().for_each(&mut visit);
    }
}

impl Losses {
    /// `recovered` has the files of the tables that were compared. The conflicts of single changes must have been marked.
    pub fn read(
        private: &mut Client,
        copy: &WorkingCopy<'_>,
        database: u32,
        tables: &[Table],
        recovered: &BTreeSet<u32>,
    ) -> Result<Losses> {
        let mut losses = Losses::default();
        losses.add_foreign_keys(private, tables)?;
        let [old, new] = losses.add_changes(private, copy, database, tables)?;
        let (records, history) = (&copy.records, &copy.records.history);
        for [first, second] in &history.links {
            losses.dependencies.join(Part::Transaction(*first), Part::Transaction(*second));
        }
        let mut block = |cause: &str, xid: u32| {
            losses.obstacles.entry(cause.to_owned()).or_default().push(Part::Transaction(xid))
        };
        for xid in &records.prepared_before_fork {
            block(
                &format!(
                    "transaction {xid} was prepared before the failover, so the cluster has it; see pg_prepared_xacts"
                ),
                *xid,
            );
        }
        let negligible: BTreeSet<u32> =
            private.query(NEGLIGIBLE_FILES, &[])?.iter().map(|row| row.get(0)).collect();
        for (file, writers) in &history.writers {
            let is_covered = recovered.contains(&file.number) || negligible.contains(&file.number);
            if file.database == 0 || file.database == database && !is_covered {
                writers.iter().for_each(|xid| block("DDL, a large object or a table is not recovered", *xid));
            }
        }
        // Without a backup, the copy at the fork lacks the versions that were pruned since, and shows those that were frozen since.
        let is_expected = |file: &RelationFile| file.database == database && recovered.contains(&file.number);
        let is_blurred = |file: &RelationFile| !copy.is_exact && records.vacuumed.contains(file);
        let ended = history.endings.iter().filter(|(slot, ending)| {
            !old.contains(slot) && (is_blurred(&slot.file) || !ending.may_be_copied)
        });
        let created = history.creators.iter().filter(|(slot, _)| !new.contains(slot));
        let copied = history.copiers.iter().filter(|((file, _), _)| is_blurred(file));
        let missing = (ended.map(|(slot, ending)| (slot.file, ending.xid)))
            .chain(created.map(|(slot, xid)| (slot.file, *xid)))
            .chain(copied.flat_map(|((file, _), xids)| xids.iter().map(|xid| (*file, *xid))));
        for (_, xid) in missing.filter(|(file, _)| is_expected(file)) {
            block("a changed row was vacuumed; use --from-backup", xid);
        }
        Ok(losses)
    }

    /// Returns the places of the old and of the new versions.
    fn add_changes(
        &mut self,
        private: &mut Client,
        copy: &WorkingCopy<'_>,
        database: u32,
        tables: &[Table],
    ) -> Result<[HashSet<RowLocation>; 2]> {
        let (records, mut found) = (&copy.records, [HashSet::new(), HashSet::new()]);
        let tables: BTreeMap<u32, &Table> = tables.iter().map(|table| (table.oid, table)).collect();
        // If the WAL does not show every change, any transaction may depend on any other.
        let all = records.committed.values().min().filter(|_| records.is_unbounded).copied();
        for (xid, all) in records.committed.values().filter_map(|xid| Some((*xid, all?))) {
            self.dependencies.join(Part::Transaction(xid), Part::Transaction(all));
        }
        for_each_row(private, VERSIONS, |row| {
            let file = RelationFile { database, number: row.get(2) };
            let [slot, new] = [3, 4]
                .map(|column| row.get::<_, Option<&str>>(column).and_then(|place| slot_at(file, place)));
            found[0].extend(slot);
            found[1].extend(new);
            let ender = slot.map(|slot| records.history.endings.get(&slot).map(|ending| ending.xid));
            let creator =
                row.get::<_, Option<i64>>(5).map(|xid| records.committed.get(&(xid as u32)).copied());
            let writers: Vec<Option<Part>> =
                ender.into_iter().chain(creator).map(|xid| xid.or(all).map(Part::Transaction)).collect();
            let (Some(id), Some(table)) = (row.get::<_, Option<i64>>(0), tables.get(&row.get(1))) else {
                if let [Some(first), Some(second)] = writers[..] {
                    self.dependencies.join(first, second);
                }
                return;
            };
            let change = Part::Change(id);
            writers.iter().flatten().for_each(|writer| self.dependencies.join(change, *writer));
            let unknown = writers
                .contains(&None)
                .then_some("the WAL does not show which transaction has changed a row");
            if let Some(cause) = row.get::<_, Option<&str>>(6).or(unknown) {
                self.obstacles.entry(format!("{}: {cause}", table.sql())).or_default().push(change);
            }
            if table.has_triggers {
                let cause = format!(
                    "the triggers or rules of {} would fire again; see {SCRIPT_WITHOUT_TRIGGERS}",
                    table.sql()
                );
                self.side_effects.entry(cause).or_default().push(change);
            }
        })?;
        Ok(found)
    }

    fn add_foreign_keys(&mut self, private: &mut Client, tables: &[Table]) -> Result<()> {
        for table in tables {
            let mut queries = Vec::new();
            // A deletion would cascade to the rows that no lost change removes.
            for (number, referrer) in table.referrers.iter().enumerate() {
                let [old, new] = ["r.old", "r.new"].map(|row| fields(row, &referrer.columns));
                let pairs = format!(
                    "FROM changes c JOIN referred USING (id) LEFT JOIN changes r ON r.root = {} AND {old} <> {new} AND {old} = {}
                     WHERE c.relation = {} AND referrer = {number}",
                    referrer.root, fields("c.old", &referrer.referenced), table.oid);
                private.batch_execute(&format!(
                    "UPDATE changes SET conflict = 'other rows refer to it' WHERE conflict IS NULL AND id IN (
                         SELECT c.id {pairs} GROUP BY c.id, referred.count HAVING referred.count > count(r.id))"))?;
                queries.push(format!("SELECT c.id, r.id {pairs} AND r.id IS NOT NULL"));
            }
            // A row that refers to a lost row whose key was reused would be attached to an unrelated row.
            for key in &table.foreign_keys {
                let [old, new] = ["p.old", "p.new"].map(|row| fields(row, &key.referenced));
                queries.push(format!(
                    "SELECT c.id, p.id FROM changes c JOIN changes p ON p.root = {} AND p.new IS NOT NULL AND {old} <> {new} AND {new} = {}
                     WHERE c.relation = {} AND c.new IS NOT NULL",
                    key.parent, fields("c.new", &key.columns), table.oid));
            }
            for query in queries {
                for_each_row(private, &query, |row| {
                    self.dependencies.require(Part::Change(row.get(0)), Part::Change(row.get(1)))
                })?;
            }
        }
        Ok(())
    }

    /// Gives a conflict to every change that cannot be repeated, even without triggers.
    pub fn mark_obstacles(&self, private: &mut Client) -> Result<()> {
        self.mark(private, &self.obstacles)
    }

    /// Whether some change is omitted only because of triggers or rules.
    pub fn has_side_effects(&self) -> bool {
        let omitted = self.dependencies.omitted(self.obstacles.values().flatten().map(|part| (*part, ())));
        self.side_effects
            .values()
            .flatten()
            .any(|part| matches!(part, Part::Change(id) if !omitted.contains_key(id)))
    }

    /// Also gives a conflict to every change that depends on a table with triggers or rules.
    pub fn mark_side_effects(&self, private: &mut Client) -> Result<()> {
        self.mark(private, &self.side_effects)
    }

    fn mark(&self, private: &mut Client, obstacles: &BTreeMap<String, Vec<Part>>) -> Result<()> {
        const UPDATE: &str = "\
UPDATE changes SET conflict = 'its transaction is not repeated: ' || ($3::text[])[cause]
FROM unnest($1::bigint[], $2::int[]) omitted (id, cause) WHERE changes.id = omitted.id AND conflict IS NULL";
        let numbered = obstacles
            .values()
            .zip(1_i32..)
            .flat_map(|(parts, cause)| parts.iter().map(move |part| (*part, cause)));
        let (ids, causes): (Vec<i64>, Vec<i32>) = self.dependencies.omitted(numbered).into_iter().unzip();
        Ok(private.execute(UPDATE, &[&ids, &causes, &Vec::from_iter(obstacles.keys())]).map(drop)?)
    }
}
