//! What a node has besides its rows. The same queries run on the old server and on the staged server, and their results are compared.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::Result;
use biha_core::{Lsn, NodeId};
use biha_health::upgrade_tasks::Evidence;
use serde::{Deserialize, Serialize};

use super::control_file::ControlFile;
use super::host::{Host, entries};
use super::losses::Loss;
use super::slots::{self, State};
use super::tasks::{Goal, Task};
use crate::checks::Findings;
use crate::conf::items;
use crate::local_server::LocalServer;
use crate::sql::{self, Client, Login, LossyText};
use crate::ui;

const CHECKSUMS: &str = "Data page checksum version";
/// A follower's table files are read with the leader's control file, so these fields must be equal everywhere.
const FORMAT: [&str; 4] =
    [CHECKSUMS, "Database block size", "Blocks per segment of large relation", "Bytes per WAL segment"];
const MEMBER_SLOT_PREFIX: &str = "biha_node_";

/// The settings whose items a dump quotes again (`variable_is_guc_list_quote` in dumputils.c), and whether an item is an identifier. The
/// other such settings cannot be defaults of a role or a database.
const QUOTED_LISTS: [(&str, bool); 4] = [
    ("local_preload_libraries", false),
    ("search_path", true),
    ("session_preload_libraries", false),
    ("temp_tablespaces", true),
];

/// Queries that return a name and a value, in any one database.
const OF_SERVER: [(Kind, &str); 4] = [
    (Kind::Origin, "SELECT roname, '' FROM pg_replication_origin WHERE roname !~ '^pg_'"),
    (Kind::Commits, "SELECT 'timestamps', '' WHERE current_setting('track_commit_timestamp')::bool"),
    (
        Kind::Setting,
        "SELECT concat_ws('/', coalesce(datname, 'all'), coalesce(rolname, 'all'), lower(split_part(entry, '=', 1))),
                substr(entry, strpos(entry, '=') + 1)
         FROM pg_db_role_setting LEFT JOIN pg_database d ON d.oid = setdatabase LEFT JOIN pg_roles r ON r.oid = setrole, unnest(setconfig) AS entry
         WHERE setdatabase = 0 OR datallowconn AND datconnlimit <> -2",
    ),
    (
        Kind::Position,
        "SELECT datname || '/' || subname, coalesce(remote_lsn, '0/0')::text
         FROM pg_subscription s JOIN pg_database d ON d.oid = subdbid LEFT JOIN pg_replication_origin_status ON external_id = 'pg_' || s.oid",
    ),
];

/// Queries for each database. A new database always has plpgsql.
const OF_DATABASE: [(Kind, &str); 2] = [
    (Kind::Extension, "SELECT current_database() || '/' || extname, extversion FROM pg_extension WHERE extname <> 'plpgsql'"),
    (
        Kind::Subscription,
        "SELECT datname || '/' || subname, format('%s, slot %s, tables (%s)', CASE WHEN subenabled THEN 'enabled' ELSE 'disabled' END, subslotname,
                (SELECT string_agg(srrelid || ' ' || srsubstate::text, ', ' ORDER BY srrelid) FROM pg_subscription_rel WHERE srsubid = s.oid))
         FROM pg_subscription s JOIN pg_database d ON d.oid = subdbid WHERE datname = current_database()",
    ),
];

/// The indexes that a version's release notes invalidate.
///
/// From 18 on, text search and pg_trgm fold case with the database's provider instead of the C library. The types 3614 and 3615 are
/// tsvector and tsquery. pg_get_indexdef() would wait for locks.
const INVALIDATED: [(u32, &str); 1] = [(
    18,
    "SELECT indexrelid FROM pg_index JOIN pg_class c ON c.oid = indexrelid
     WHERE relkind = 'i' AND relpersistence <> 't' AND indisvalid AND indisready
       AND (SELECT datlocprovider <> 'c' FROM pg_database WHERE datname = current_database())
       AND (concat(indexprs, indpred) ~ ':funcresulttype 361[45] '
            OR EXISTS (SELECT FROM pg_opclass o WHERE o.oid = ANY (indclass) AND (opcintype IN (3614, 3615) OR opcname ~ '_trgm_ops$')))",
)];

/// A query for the indexes of a database that this host's upgrade invalidates.
fn invalidated(host: &Host) -> String {
    let crossed = INVALIDATED
        .into_iter()
        .filter(|(version, _)| (host.old.version + 1..=host.new.version).contains(version));
    crossed
        .fold("SELECT 0::oid AS indexrelid WHERE false".to_owned(), |all, (_, query)| all + " UNION " + query)
}

pub fn invalidated_indexes(host: &Host, session: &mut Client) -> Result<Vec<u32>> {
    Ok(session.query(&invalidated(host), &[])?.iter().map(|row| row.get(0)).collect())
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Kind {
    /// A slot that pg_upgrade does not keep.
    Slot,
    /// A logical slot that pg_upgrade keeps on the leader.
    LogicalSlot,
    /// A follower's copy of such a slot.
    SlotCopy,
    /// A replication origin that belongs to no subscription.
    Origin,
    Commits,
    /// A default of a role or a database. Its value may be a secret, so the inventory has a digest.
    Setting,
    Extension,
    Subscription,
    /// How far a subscription has applied its publisher's WAL.
    Position,
    /// A database's indexes that the new version invalidates.
    Indexes,
}

impl Kind {
    /// The value of `--accept` for an item of this kind.
    fn name_of(self, item: &str) -> String {
        format!("{}:{item}", serde_json::json!(self).as_str().unwrap_or_default())
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Inventory {
    /// The fields of [`FORMAT`].
    format: BTreeMap<String, String>,
    items: BTreeMap<Kind, BTreeMap<String, String>>,
}

impl Inventory {
    pub fn of_old_server(host: &Host) -> Result<Inventory> {
        Inventory::take(host, &host.server(&host.old), &host.superuser_login()?, |_, _| Ok(()))
    }

    /// Opens every database, and passes its name and session to `visit` too.
    pub fn take(
        host: &Host,
        server: &LocalServer,
        login: &Login,
        mut visit: impl FnMut(&str, &mut Client) -> Result<()>,
    ) -> Result<Inventory> {
        let (control, mut inventory) =
            (ControlFile::read(&server.tools, &server.pgdata)?, Inventory::default());
        for field in FORMAT {
            inventory.format.insert(field.to_owned(), control.field(field)?);
        }
        let open = |dbname: &str| Login { dbname: dbname.to_owned(), ..login.clone() }.connect();
        let mut first = open("biha_db")?;
        OF_SERVER.into_iter().try_for_each(|(kind, query)| inventory.read(&mut first, kind, query))?;
        for slot in slots::list(host, &mut first)? {
            match slot.state {
                State::Own => inventory.add(Kind::LogicalSlot, &slot.name, &slot.definition),
                State::Synchronized => inventory.add(Kind::SlotCopy, &slot.name, &slot.definition),
                State::Physical => inventory.add(Kind::Slot, &slot.name, ""),
                // `slots::check` refuses these, and no acceptance helps their consumers.
                State::TooOld | State::Invalidated => {}
            }
        }
        let indexes = format!(
            "SELECT current_database()::text, string_agg(indexrelid::regclass::text, ', ' ORDER BY indexrelid) FROM ({}) i HAVING count(*) > 0",
            invalidated(host)
        );
        let queries = Vec::from_iter(OF_DATABASE.into_iter().chain([(Kind::Indexes, indexes.as_str())]));
        for database in ui::with_progress("reading the catalogs", "databases", sql::databases(&mut first)?) {
            let mut session = open(&database)?;
            queries.iter().try_for_each(|(kind, query)| inventory.read(&mut session, *kind, query))?;
            visit(&database, &mut session)?;
        }
        Ok(inventory)
    }

    fn read(&mut self, session: &mut Client, kind: Kind, query: &str) -> Result<()> {
        for row in session.query(query, &[])? {
            self.add(kind, &row.get::<_, LossyText>(0).0, &row.get::<_, LossyText>(1).0);
        }
        Ok(())
    }

    fn add(&mut self, kind: Kind, name: &str, value: &str) {
        // biha creates its members' slots again.
        if kind != Kind::Slot || !name.starts_with(MEMBER_SLOT_PREFIX) {
            let value = if kind == Kind::Setting { setting_digest(name, value) } else { value.to_owned() };
            self.items.entry(kind).or_default().insert(name.to_owned(), value);
        }
    }

    fn get(&self, kind: Kind, name: &str) -> Option<&str> {
        Some(self.items.get(&kind)?.get(name)?)
    }

    /// The stopped old server's slots that are not known to be kept. They include those that were created at the last moment.
    pub fn other_slots(&self, host: &Host) -> Result<Inventory> {
        let (mut inventory, copied) = (Inventory::default(), slots::copied(host)?);
        for path in entries(&host.pgdata.join(slots::DIRECTORY))? {
            let name = path.file_name().unwrap_or_default().to_string_lossy();
            let is_kept = self.get(Kind::LogicalSlot, &name).or(self.get(Kind::SlotCopy, &name)).is_some()
                || copied.iter().any(|copy| *copy == name);
            if !is_kept && path.extension().is_none() && path.join("state").exists() {
                inventory.add(Kind::Slot, &name, "");
            }
        }
        Ok(inventory)
    }

    /// The leader's logical slots of which this follower has copies.
    pub fn slot_copies(&self) -> Vec<&str> {
        self.all().filter(|(kind, ..)| *kind == Kind::SlotCopy).map(|(_, name, _)| name).collect()
    }

    /// An enabled subscription applies further changes between the inventory and the leader's stop.
    fn has_advanced(&self, staged: &Inventory, subscription: &str) -> bool {
        let [old, new] =
            [self, staged].map(|inventory| inventory.get(Kind::Position, subscription)?.parse::<Lsn>().ok());
        self.get(Kind::Subscription, subscription).is_some_and(|state| state.starts_with("enabled"))
            && old.zip(new).is_some_and(|(old, new)| old < new)
    }

    fn all(&self) -> impl Iterator<Item = (Kind, &str, &str)> {
        self.items.iter().flat_map(|(kind, items)| {
            items.iter().map(|(name, value)| (*kind, name.as_str(), value.as_str()))
        })
    }

    /// What pg_upgrade is known not to keep.
    pub fn losses(&self, node: NodeId) -> Vec<Loss> {
        let loss = |(kind, name, value): (Kind, &str, &str)| {
            let (text, advice, task) = match kind {
                Kind::Slot => (
                    format!("replication slot \"{name}\" on node {node} would be lost"),
                    "Its consumer cannot continue with the new version's WAL, and needs a new slot and a new base backup.",
                    Some((
                        format!(
                            "create replication slot \"{name}\" again, and give its consumer a new base backup"
                        ),
                        Goal::Shown(Evidence::Slot(name.to_owned())),
                    )),
                ),
                Kind::Origin => (
                    format!("replication origin \"{name}\" would be lost"),
                    "Stop its client, and note its position in pg_replication_origin_status.",
                    Some((
                        format!(
                            "create replication origin \"{name}\" again, and advance it before its client resumes"
                        ),
                        Goal::Shown(Evidence::Origin(name.to_owned())),
                    )),
                ),
                Kind::Commits => (
                    "the timestamps of all commits so far would be lost".to_owned(),
                    "pg_xact_commit_timestamp() then returns NULL for them.",
                    None,
                ),
                Kind::Indexes => (
                    format!(
                        "in database \"{name}\", the new version changes text search, which invalidates {value}"
                    ),
                    "These indexes may miss rows until they are rebuilt.",
                    Some((
                        format!(
                            "in database \"{name}\", compute stored tsvector values again, and rebuild with REINDEX INDEX: {value}"
                        ),
                        Goal::Revalidated(name.to_owned()),
                    )),
                ),
                Kind::LogicalSlot
                | Kind::SlotCopy
                | Kind::Setting
                | Kind::Extension
                | Kind::Subscription
                | Kind::Position => return None,
            };
            let task = task.map(|(text, goal)| Task::new(kind.name_of(name), text, goal));
            Some(Loss { name: kind.name_of(name), text, advice: advice.to_owned(), task })
        };
        self.all().filter_map(loss).collect()
    }

    /// Refuses table files that would not fit another control file. No acceptance makes such files readable.
    pub fn check_format(&self, findings: &mut Findings, own: &str, other: &Inventory, others: &str) {
        for (field, value) in &self.format {
            let found = other.format.get(field).map_or("unknown", String::as_str);
            if found != value {
                findings.error(
                    format!("\"{field}\" is {value} on {own}, but {found} on {others}"),
                    match field.as_str() {
                        CHECKSUMS => {
                            "Enable data checksums on all nodes first, or disable them on all nodes."
                        }
                        _ => "Re-clone the node that differs from the leader.",
                    },
                );
            }
        }
    }

    /// Everything that the staged server has lost, gained or changed. The positions of subscriptions are compared only on the leader,
    /// because every staged server has the leader's.
    pub fn differences(&self, staged: &Inventory, leads: bool) -> Vec<Loss> {
        let keys: BTreeSet<_> = self.all().chain(staged.all()).map(|(kind, name, _)| (kind, name)).collect();
        let difference = |(kind, item): (Kind, &str)| {
            let [old, new] = [self, staged].map(|inventory| inventory.get(kind, item));
            let name = kind.name_of(item);
            let text = match (old, new) {
                _ if old == new => return None,
                _ if kind == Kind::Position && (!leads || self.has_advanced(staged, item)) => return None,
                (Some(_), Some(_)) if kind == Kind::Setting => {
                    format!("{name} has another value in the new version")
                }
                (Some(old), Some(new)) => {
                    format!("{name} has changed from \"{old}\" to \"{new}\" in the new version")
                }
                (Some(_), None) => format!("{name} is missing in the new version"),
                (None, _) => format!("{name} has appeared since the checks"),
            };
            let advice = "If somebody has changed it during the upgrade, repeat the upgrade.".to_owned();
            Some(Loss { name, text, advice, task: None })
        };
        keys.into_iter().filter_map(difference).collect()
    }
}

/// `name` ends with the parameter's name. Lists with the same meaning have the same digest.
fn setting_digest(name: &str, value: &str) -> String {
    let parameter = name.rsplit('/').next().unwrap_or_default();
    let parts = match QUOTED_LISTS.into_iter().find(|(list, _)| *list == parameter) {
        None => vec![value.to_owned()],
        Some((_, are_identifiers)) => {
            let unquoted = |item: &str| match item.strip_prefix('"').and_then(|item| item.strip_suffix('"')) {
                Some(inner) => inner.replace("\"\"", "\""),
                None if are_identifiers => item.to_ascii_lowercase(),
                None => item.to_owned(),
            };
            items(value).into_iter().map(unquoted).filter(|item| !item.is_empty()).collect()
        }
    };
    let digest = ring::digest::digest(&ring::digest::SHA256, parts.join("\0").as_bytes());
    digest.as_ref().iter().map(|byte| format!("{byte:02x}")).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn inventory(items: &[(Kind, &str, &str)]) -> Inventory {
        let mut inventory = Inventory::default();
        items.iter().for_each(|(kind, name, value)| inventory.add(*kind, name, value));
        inventory
    }

    fn names(losses: Vec<Loss>) -> Vec<String> {
        losses.into_iter().map(|loss| loss.name).collect()
    }

    #[test]
    fn a_known_loss_has_the_name_of_the_difference_that_it_causes() {
        let kept = (Kind::Extension, "shop/hstore", "1.8");
        let old = inventory(&[
            (Kind::Slot, "barman", ""),
            (Kind::Slot, "biha_node_2", ""),
            (Kind::Origin, "etl", ""),
            kept,
        ]);
        assert_eq!(names(old.losses(NodeId(1))), ["slot:barman", "origin:etl"]);
        assert_eq!(names(old.differences(&inventory(&[kept]), true)), ["slot:barman", "origin:etl"]);
    }

    #[test]
    fn a_subscription_must_keep_its_tables_and_its_position() {
        let subscribed = |tables, position| {
            inventory(&[(Kind::Subscription, "shop/s", tables), (Kind::Position, "shop/s", position)])
        };
        let old = subscribed("16384 r", "0/5000");
        assert!(old.losses(NodeId(1)).is_empty() && old.differences(&old, true).is_empty());
        assert_eq!(names(old.differences(&subscribed("", "0/5000"), false)), ["subscription:shop/s"]);
        assert_eq!(names(old.differences(&subscribed("16384 r", "0/0"), true)), ["position:shop/s"]);
        assert!(old.differences(&subscribed("16384 r", "0/0"), false).is_empty());
        assert_eq!(names(Inventory::default().differences(&old, false)), ["subscription:shop/s"]);
    }

    #[test]
    fn only_an_enabled_subscription_may_advance() {
        for (state, position, differences) in
            [("enabled", "1/0", 0), ("enabled", "0/900", 1), ("disabled", "1/0", 1)]
        {
            let [old, new] = ["0/5000", position].map(|position| {
                inventory(&[(Kind::Subscription, "shop/s", state), (Kind::Position, "shop/s", position)])
            });
            assert_eq!(old.differences(&new, true).len(), differences, "{state} at {position}");
        }
    }

    #[test]
    fn a_default_may_change_only_the_quoting_of_a_list() {
        for (parameter, old, new, is_same) in [
            ("search_path", "$user,json , Public", "\"$user\", \"json\", public", true),
            ("search_path", "", "\"\"", true),
            ("search_path", "Shop", "\"Shop\"", false),
            ("search_path", "\"a,b\"", "a, b", false),
            ("search_path", "a, b", "b, a", false),
            ("session_preload_libraries", "$libdir/Audit", "\"$libdir/Audit\"", true),
            ("app.secret", "one,two", "one, two", false),
        ] {
            let name = format!("all/app/{parameter}");
            let [before, after] = [old, new].map(|value| inventory(&[(Kind::Setting, &name, value)]));
            let differences = before.differences(&after, true);
            assert_eq!(differences.is_empty(), is_same, "{old} and {new}");
            assert!(!format!("{before:?} {differences:?}").contains("one,"), "a value is shown");
        }
    }

    #[test]
    fn checksums_must_be_equal_in_both_directions() {
        let with = |version: &str| Inventory {
            format: [(CHECKSUMS.to_owned(), version.to_owned())].into(),
            ..Inventory::default()
        };
        for (own, other, errors) in [("1", "0", 1), ("0", "1", 1), ("1", "1", 0)] {
            let mut findings = Findings::default();
            with(own).check_format(&mut findings, "node 1", &with(other), "node 2");
            assert_eq!(findings.errors.len(), errors, "{own} and {other}");
        }
    }

    #[test]
    fn an_inventory_survives_the_journal() {
        let old = inventory(&[(Kind::Indexes, "shop", "public.words")]);
        assert_eq!(serde_json::from_slice::<Inventory>(&serde_json::to_vec(&old).unwrap()).unwrap(), old);
    }
}
