//! Statements that write many kinds of WAL records and change many kinds of files, and the checks of their tables. A repair that
//! mishandles one kind leaves a difference between the nodes.

use anyhow::{Context, Result};

use crate::chaos::timing::LONG_TIMEOUT;
use crate::cluster::Cluster;
use crate::random::Random;

/// The range of the rows' keys. With their indexes the tables exceed the shared buffers of a round.
const KEYS: u64 = 8000;
/// `max_prepared_transactions`, and the number of scratch tables.
pub const SLOTS: u64 = 4;

/// Changes every page of a table, so that pages of a leader's last moments reach its disk.
pub const BULK_UPDATE: &str = "UPDATE stock SET amount = amount + 1 WHERE id IN (SELECT id FROM stock WHERE id % 4 = 0 FOR NO KEY UPDATE SKIP LOCKED)";

/// The statements of a script are sent one by one. `$key` and `$value` are keys of rows, and `$slot` is below [`SLOTS`].
pub type Script = &'static [&'static str];

/// These change only pages, so that their WAL can be trimmed.
pub const ROW_CHANGES: &[Script] = &[
    // The read sets hint bits.
    &["UPDATE stock SET amount = $value WHERE id = $key", "SELECT FROM stock WHERE id = $key"],
    &["BEGIN; UPDATE stock SET amount = 0 WHERE id = $key; ROLLBACK"],
    &["BEGIN; SAVEPOINT s; DELETE FROM shape WHERE id = $key; ROLLBACK TO s; DELETE FROM shape WHERE id = $value; COMMIT"],
    &["INSERT INTO movement (stock) VALUES ($key)"],
    &["INSERT INTO shape SELECT $key + i, $value + i FROM generate_series(0, 3) i ON CONFLICT (id) DO UPDATE SET n = excluded.n"],
    &["DELETE FROM shape WHERE id BETWEEN $key AND $key + 3", "SELECT FROM shape WHERE id = $key"],
    &["INSERT INTO toasted SELECT $key % 50, string_agg(md5(i || '$value'), '') FROM generate_series(1, 200) i
       ON CONFLICT (id) DO UPDATE SET body = excluded.body"],
];

/// Prepared transactions, multixacts, and more subtransactions than a snapshot holds.
pub const TRANSACTIONS: &[Script] = &[
    &["BEGIN; INSERT INTO movement (stock) VALUES ($slot); PREPARE TRANSACTION 'p$slot'"],
    &["COMMIT PREPARED 'p$slot'"],
    &["ROLLBACK PREPARED 'p$slot'"],
    &[
        "BEGIN; SELECT FROM stock WHERE id = $key FOR SHARE; SAVEPOINT s; UPDATE stock SET amount = 1 WHERE id = $key; COMMIT",
    ],
    &["DO $$ BEGIN FOR i IN 1..70 LOOP
           BEGIN INSERT INTO movement DEFAULT VALUES; EXCEPTION WHEN unique_violation THEN RAISE; END;
       END LOOP; END $$"],
];

/// These create, truncate, rewrite and remove files, and change the maps.
pub const MAINTENANCE: &[Script] = &[
    &["VACUUM shape"],
    &["VACUUM (FREEZE, ANALYZE) stock, movement, toasted"],
    &["VACUUM FULL toasted"],
    &["VACUUM FULL pg_class"],
    &["REINDEX INDEX shape_pkey"],
    &["SELECT pg_switch_wal()"],
    &["DROP TABLE scratch$slot; CREATE TABLE scratch$slot AS SELECT generate_series(0, $key) n"],
    &["TRUNCATE scratch$slot; INSERT INTO scratch$slot SELECT generate_series(0, $key)"],
    &["DELETE FROM scratch$slot WHERE n > $key / 4", "VACUUM scratch$slot"],
    &["CREATE INDEX IF NOT EXISTS scratch$slot_n ON scratch$slot (n)"],
    &["ALTER TABLE scratch$slot SET UNLOGGED", "ALTER TABLE scratch$slot SET LOGGED"],
    &[
        "BEGIN; CREATE UNLOGGED TABLE aborted AS SELECT generate_series(0, $key); SELECT pg_sleep(0.2); ROLLBACK",
    ],
    &["CREATE DATABASE scratch STRATEGY wal_log"],
    &["CREATE DATABASE scratch STRATEGY file_copy"],
    &["DROP DATABASE IF EXISTS scratch"],
];

/// An index of each access method, and a condition with which it finds all rows.
const INDEXES: [(&str, &str); 6] = [
    ("hash ((n % 200))", "n % 200 = ANY (ARRAY(SELECT generate_series(0, 199)))"),
    ("gin ((ARRAY[n % 5, n]))", "ARRAY[n % 5, n] && ARRAY[0, 1, 2, 3, 4]"),
    ("gist (int4range(n, n + 5))", "int4range(n, n + 5) && '(,)'"),
    ("spgist (('n' || n::text))", "('n' || n::text) ^@ 'n'"),
    ("brin (n)", "n >= 0"),
    ("bloom ((n % 3))", "n % 3 IN (0, 1, 2)"),
];

/// Creates the tables.
pub fn create(cluster: &Cluster) -> Result<()> {
    let mut statements = vec![format!(
        "CREATE EXTENSION amcheck; CREATE EXTENSION bloom; CREATE EXTENSION pg_visibility;
         CREATE TABLE stock (id int PRIMARY KEY, amount int, filler char(400)) WITH (fillfactor = 70);
         INSERT INTO stock SELECT id, 0, '' FROM generate_series(0, {KEYS}) id;
         CREATE TABLE movement (id bigserial PRIMARY KEY, stock int REFERENCES stock);
         CREATE TABLE toasted (id int PRIMARY KEY, body text);
         CREATE TABLE shape (id int PRIMARY KEY, n int);
         INSERT INTO shape SELECT id, id FROM generate_series(0, {KEYS}, 2) id"
    )];
    statements.extend(INDEXES.map(|(index, _)| format!("CREATE INDEX ON shape USING {index}")));
    statements.extend((0..SLOTS).map(|slot| format!("CREATE TABLE scratch{slot} (n int)")));
    let leader = cluster.leader()?;
    leader.query(&statements.join(";"))?;
    leader.query("VACUUM FREEZE stock, shape").map(drop)
}

/// The statements of one of these scripts, with random values.
pub fn choose(scripts: &[Script], random: &mut Random) -> Vec<String> {
    let [key, value, slot] = [KEYS, KEYS, SLOTS].map(|end| random.below(end).to_string());
    let fill = |sql: &&str| sql.replace("$key", &key).replace("$value", &value).replace("$slot", &slot);
    scripts[random.index(scripts.len())].iter().map(fill).collect()
}

/// Is this the SQLSTATE of an error that no fault excuses: a violated constraint, a missing table, or a mistake in a script?
pub fn is_inexcusable(sqlstate: &str) -> bool {
    sqlstate.starts_with("23") || ["42601", "42703", "42883", "42P01"].contains(&sqlstate)
}

/// Describes where a node's rows differ from the leader's, or contradict its own indexes, maps or sequence. No client may be writing.
pub fn violations(cluster: &Cluster) -> Result<Vec<String>> {
    let leader = cluster.leader()?;
    // A standby keeps a dead leader's locks until a checkpoint shows that no older transaction is running or prepared.
    for gid in leader.query("SELECT gid FROM pg_prepared_xacts")?.into_iter().flatten().flatten() {
        leader.query(&format!("COMMIT PREPARED '{gid}'"))?;
    }
    leader.query("CHECKPOINT")?;
    cluster.wait_caught_up(LONG_TIMEOUT)?;
    // Each query comes with the value that it must return.
    let none = |from: String| (format!("SELECT count(*) FROM {from}"), "0".to_owned());
    let digest = |table| format!("SELECT concat(count(*), ' ', sum(hashtext(t::text))) FROM {table} t");
    let mut checks = vec![none("movement, movement_id_seq WHERE id > last_value".to_owned())];
    for table in ["stock", "movement", "toasted", "shape"] {
        checks.extend([
            (digest(table), leader.value(&digest(table))?),
            none(format!("verify_heapam('{table}', check_toast => true)")),
            none(format!("pg_check_frozen('{table}')")),
            none(format!("pg_visibility('{table}') WHERE all_visible AND NOT pd_all_visible")),
            (format!("SELECT bt_index_check('{table}_pkey', true)"), String::new()),
        ]);
    }
    let shapes = leader.value(&digest("shape"))?;
    let indexed = |condition| format!("SET enable_seqscan = off; {} WHERE {condition}", digest("shape"));
    checks.extend(INDEXES.map(|(_, condition)| (indexed(condition), shapes.clone())));
    let mut found = Vec::new();
    for node in cluster.nodes() {
        for (sql, expected) in &checks {
            let value = node.value(sql).with_context(|| format!("node {}", node.id))?;
            if value != *expected {
                found.push(format!("node {} returns {value}, and not {expected}: {sql}", node.id));
            }
        }
    }
    Ok(found)
}
