//! The relations that a verification covers, according to the leader's catalogs.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

use pgrx::pg_sys;

use super::Error;
use super::names::qualified;
use super::nodes::Nodes;
use super::protocol::{Item, Request, Target};
use crate::pg::pages::raw_catalog::{Database, Relation, Storage};

/// How a report names a relation.
#[derive(Clone, Debug, Default, PartialEq, Eq, serde::Serialize)]
pub struct Name {
    /// `None` for a shared catalog.
    pub database: Option<String>,
    pub relation: Option<String>,
}

struct Entry {
    name: Name,
    /// The database whose pg_class lists the relation.
    listed_in: u32,
    /// See [`Relation::increment`].
    increment: Option<i64>,
    is_index: bool,
}

#[derive(Default)]
pub struct Catalog {
    relations: BTreeMap<Storage, Entry>,
    relation_maps: BTreeSet<Item>,
}

/// The relations of a database, or why its catalogs cannot be read.
pub fn list(nodes: &mut Nodes<'_>, database: u32) -> Result<Result<Vec<Relation>, String>, Error> {
    nodes.ask_leader(&Request::Relations(database))
}

/// Whether the relation map in the directory of this catalog is compared together with the catalog.
pub fn represents_map(relation: &Relation) -> bool {
    [pg_sys::RelationRelationId, pg_sys::DatabaseRelationId].contains(&relation.oid.into())
}

impl Catalog {
    pub fn add(&mut self, database: &Database, relation: &Relation) {
        let Some(storage) = relation.storage else { return };
        let name = Name {
            database: (storage.locator.database() != 0).then(|| database.name.clone()),
            relation: Some(qualified([&relation.schema, &relation.name])),
        };
        self.relations.entry(storage).or_insert(Entry {
            name,
            listed_in: database.oid,
            increment: relation.increment,
            is_index: relation.is_index,
        });
        if represents_map(relation) {
            self.relation_maps.insert(Item::single(Target::RelationMap(storage), 0));
        }
    }

    pub fn name(&self, target: Target) -> Name {
        target
            .storage()
            .and_then(|storage| self.relations.get(&storage))
            .map(|entry| entry.name.clone())
            .unwrap_or_default()
    }

    /// Whether the target is the file or the contents of an index.
    pub fn is_index(&self, target: Target) -> bool {
        matches!(target, Target::File(storage) | Target::Blocks(storage) if self.relations.get(&storage).is_some_and(|entry| entry.is_index))
    }

    /// The target for the contents of a relation.
    pub fn contents(&self, storage: Storage) -> Target {
        let increment = self.relations.get(&storage).and_then(|entry| entry.increment);
        increment.map_or(Target::Blocks(storage), |increment| Target::Sequence(storage, increment))
    }

    /// An item for the file of each relation, and for each relation map.
    pub fn files(&self) -> Vec<Item> {
        let files = self.relations.keys().map(|storage| Item::single(Target::File(*storage), 0));
        files.chain(self.relation_maps.iter().copied()).collect()
    }

    /// Those of these relations that have been dropped or rewritten since they were listed. The nodes remove such files at different times.
    pub fn dropped(
        &self,
        nodes: &mut Nodes<'_>,
        mut storages: BTreeSet<Storage>,
    ) -> Result<BTreeSet<Storage>, Error> {
        let listed_in = |storage: &Storage| self.relations.get(storage).map(|entry| entry.listed_in);
        for database in storages.iter().filter_map(listed_in).collect::<BTreeSet<_>>() {
            match list(nodes, database)? {
                Ok(relations) => {
                    for storage in relations.iter().filter_map(|relation| relation.storage) {
                        storages.remove(&storage);
                    }
                }
                Err(_) => storages.retain(|storage| listed_in(storage) != Some(database)),
            }
        }
        Ok(storages)
    }
}

/// The smallest and the greatest number of blocks that a node has of each relation.
pub type Sizes = BTreeMap<Storage, RangeInclusive<u32>>;
