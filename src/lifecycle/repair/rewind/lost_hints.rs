//! Clears the hint bits of [lost outcomes](crate::wal::lost_outcomes) after pg_rewind.
//!
//! A page does not tell its format, and an extension's table can have pages that resemble those of a heap. So only the files that the
//! source's catalogs list as heaps are changed. If another kind of table may have such hints, the node is re-cloned instead.

use std::collections::BTreeSet;
use std::fs::File;
use std::io;
use std::path::Path;

use biha_core::RepairFailure;
use pgrx::pg_sys::RELSEG_SIZE;

use super::page_edits::PageEdits;
use crate::lifecycle::messages::log;
use crate::lifecycle::repair::disk_error::disk_error;
use crate::lifecycle::repair::source::server::Source;
use crate::pg::pages::block::{self, Fork, Place};
use crate::pg::pages::page_digest::Method;
use crate::pg::pages::raw_catalog::Relation;
use crate::pg::pages::{heap_page, page_scan};
use crate::pg::place::Locator;
use crate::verify::names::qualified;
use crate::verify::protocol::Request;
use crate::wal::lost_outcomes::LostOutcomes;

/// The database of the shared catalogs. They are heaps and B-trees, whose pages do tell which of the two they are.
const SHARED: u32 = 0;

#[derive(Default)]
pub struct LostHints {
    outcomes: LostOutcomes,
    /// The heaps that may have such hints.
    heaps: BTreeSet<Locator>,
}

impl LostHints {
    /// Asks the source about the relations that these transactions may have changed. A relation that the source lacks will be removed.
    pub fn locate(outcomes: LostOutcomes, source: &Source<'_>) -> Result<LostHints, RepairFailure> {
        let candidates =
            candidates(&outcomes).map_err(|error| disk_error("list the relation files", &error))?;
        let (mut heaps, others): (BTreeSet<Locator>, BTreeSet<Locator>) =
            candidates.into_iter().partition(|locator| locator.database() == SHARED);
        let databases: BTreeSet<u32> = others.iter().map(|locator| locator.database()).collect();
        for database in databases {
            for relation in relations(source, database)? {
                let Some(storage) = relation.storage else { continue };
                // Recovery empties an unlogged table.
                if storage.is_unlogged || !others.contains(&storage.locator) {
                    continue;
                }
                if storage.method == Method::Heap {
                    heaps.insert(storage.locator);
                } else if storage.method == Method::Other && !relation.is_index {
                    return Err(unknown_format(&relation, database));
                }
            }
        }
        Ok(LostHints { outcomes, heaps })
    }

    /// Clears the hints in the rewound files below `data`.
    pub fn clear(&self, data: &Path, edits: &mut PageEdits<'_>) -> io::Result<()> {
        if self.heaps.is_empty() {
            return Ok(());
        }
        if self.outcomes.needs_full_scan() {
            log(
                "reading all tables, because the WAL does not reach back to the beginning of a transaction whose end is discarded",
                None,
            );
        }
        let mut changed = 0;
        page_scan::for_each_file(data, "clearing hint bits", |path, first| {
            if first.fork == Fork::Main && self.heaps.contains(&first.locator()) {
                changed += self.clear_segment(path, first, edits)?;
            }
            Ok(())
        })?;
        if changed > 0 {
            log(&format!("cleared the hint bits of discarded transactions in {changed} pages"), None);
        }
        Ok(())
    }

    /// Returns the number of changed pages.
    fn clear_segment(&self, path: &Path, first: Place, edits: &mut PageEdits<'_>) -> io::Result<u64> {
        let file = File::options().read(true).write(true).open(path)?;
        // The copy of a file that the source was extending can end within a page.
        let length = (file.metadata()?.len() / block::SIZE as u64).min(RELSEG_SIZE.into()) as u32;
        let mut changed = 0;
        for block in first.block..first.block + length {
            let place = Place { block, ..first };
            if self.outcomes.may_have_changed_page(place)
                && edits
                    .edit(&file, place, |page| heap_page::clear_hints(page, &self.outcomes.transactions))?
            {
                changed += 1;
            }
        }
        Ok(changed)
    }
}

/// This node's relations that the transactions may have changed.
fn candidates(outcomes: &LostOutcomes) -> io::Result<BTreeSet<Locator>> {
    let mut found = BTreeSet::new();
    if outcomes.transactions.is_empty() {
        return Ok(found);
    }
    page_scan::for_each_file(Path::new(""), "listing the changed relations", |_, first| {
        if outcomes.may_have_changed(first.locator()) {
            found.insert(first.locator());
        }
        Ok(())
    })?;
    Ok(found)
}

fn relations(source: &Source<'_>, database: u32) -> Result<Vec<Relation>, RepairFailure> {
    let listed: Result<Vec<Relation>, String> = source.request(&Request::Relations(database))?;
    listed.map_err(|why| RepairFailure {
        text: format!("the source cannot read the catalogs of the database with OID {database}: {why}"),
        transient: false,
    })
}

fn unknown_format(relation: &Relation, database: u32) -> RepairFailure {
    let name = qualified([&relation.schema, &relation.name]);
    let text = format!(
        "a transaction whose end is discarded may have changed {name} in the database with OID {database}, whose access method \
         is an extension's, so the traces of that end cannot be removed"
    );
    RepairFailure { text, transient: false }
}
