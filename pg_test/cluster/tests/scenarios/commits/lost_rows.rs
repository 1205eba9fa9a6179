//! `bihactl lost` recovers exactly what clients were told is committed.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::path::{Path, PathBuf};

use anyhow::{Result, ensure};
use biha_cluster_tests::client::{self, Session};
use biha_cluster_tests::cluster::Cluster;
use biha_cluster_tests::node::Node;
use biha_cluster_tests::oracle::{Load, Oracle, rows_of};
use biha_cluster_tests::random::Random;
use biha_cluster_tests::run::run as run_program;
use biha_cluster_tests::scenario::run;
use serde_json::Value;

use crate::common::{LONG_ENOUGH, expect_exit, fault_lines};
use crate::security::secrets_in_commands::{MARKER, expect_no_marker};

const ACCOUNTS: u64 = 300;

const TABLES: &str = r#"
    CREATE TABLE orders (id int GENERATED ALWAYS AS IDENTITY PRIMARY KEY, note text, at timestamptz DEFAULT clock_timestamp(), x float8);
    CREATE TABLE items (id int PRIMARY KEY, "order" int REFERENCES orders, twice int GENERATED ALWAYS AS (id * 2) STORED);
    CREATE TABLE "../no ""key"" " (doc json, bytes bytea);
    CREATE TABLE parts (n int PRIMARY KEY) PARTITION BY RANGE (n);
    CREATE TABLE low PARTITION OF parts FOR VALUES FROM (0) TO (100);
    CREATE TABLE high PARTITION OF parts DEFAULT;
    INSERT INTO orders (note) SELECT 'old' FROM generate_series(1, 9);
    INSERT INTO items VALUES (1, 1);
    INSERT INTO parts VALUES (1), (2);
    INSERT INTO "../no ""key"" " VALUES ('{}', NULL), ('{}', NULL)"#;

const LOST: [&str; 6] = [
    r#"INSERT INTO orders (note, x) VALUES (E'a''); DROP TABLE items; --\n\\! false\r\n\\.\n"ä,:x', 0.1), ('', 'NaN'), (NULL, pi())"#,
    "UPDATE orders SET note = (SELECT string_agg(md5(n::text), '') FROM generate_series(1, 999) n) WHERE id = 2",
    "INSERT INTO items VALUES (2, 10); DELETE FROM items WHERE id = 1; DELETE FROM orders WHERE id = 1",
    r#"DELETE FROM "../no ""key"" " WHERE ctid = '(0,1)'; INSERT INTO "../no ""key"" " VALUES ('[1,  2]', '\x00ff')"#,
    "BEGIN; SAVEPOINT a; UPDATE parts SET n = 200 WHERE n = 1; SAVEPOINT b; DELETE FROM parts; ROLLBACK TO b; COMMIT",
    "BEGIN; INSERT INTO parts VALUES (66); ROLLBACK",
];

const CONTENT: &str = r#"
    SELECT t::text FROM orders t UNION ALL SELECT t::text FROM items t UNION ALL SELECT t::text FROM parts t
    UNION ALL SELECT t::text FROM "../no ""key"" " t ORDER BY 1"#;

/// Takes a base backup, and returns the command that restores it.
pub fn back_up(cluster: &Cluster, node: &Node) -> Result<String> {
    let (backup, port) = (cluster.directory.join("backup"), node.address.port.to_string());
    let sockets = node.value("SELECT split_part(current_setting('unix_socket_directories'), ',', 1)")?;
    run_program(
        node.program("pg_basebackup")
            .args(["-h", &sockets, "-p", &port, "-U", "postgres", "-c", "fast", "-N", "-D"])
            .arg(&backup),
    )?;
    Ok(format!("cp -a {}/. %d", backup.display()))
}

/// Returns the output directory.
fn lost(cluster: &Cluster, node: &Node, name: &str, options: &[&str], code: i32) -> Result<PathBuf> {
    let output = cluster.directory.join(name);
    expect_exit(cluster, node, &[&["lost", "-o", &output.to_string_lossy()], options].concat(), code)
        .map(|_| output.clone())
}

fn apply(leader: &Node, output: &Path) -> Result<String> {
    run_script(leader, &output.join("postgres/lost.sql"))
}

fn run_script(leader: &Node, script: &Path) -> Result<String> {
    let target =
        format!("host={} port={} user=postgres dbname=postgres", leader.address.host, leader.address.port);
    run_program(leader.program("psql").args(["-X", "-d", &target, "-f"]).arg(script))
}

#[test]
fn the_script_restores_every_acknowledged_change() {
    run(
        test_name!(),
        Cluster::builder().asynchronous().small_segments(),
        &fault_lines(),
        |cluster, figures| {
            let old = cluster.settle()?;
            let restore = back_up(cluster, old)?;
            old.query(TABLES)?;
            let oracle = Oracle::start(cluster, Load::default())?;
            let long = Session::open(&old.address, "postgres", LONG_ENOUGH)?;
            long.query("BEGIN; UPDATE orders SET note = 'begun before the fork' WHERE id = 5")?;
            old.query("CHECKPOINT")?;
            cluster.wait_caught_up(LONG_ENOUGH)?;
            old.freeze_walsenders()?;
            LOST.iter().try_for_each(|sql| old.query(sql).map(drop))?;
            long.query("COMMIT; BEGIN; INSERT INTO parts VALUES (77)")?;
            oracle.wait_acks(50, LONG_ENOUGH)?;
            let (record, content) = (oracle.stop()?, old.query(CONTENT)?);
            old.query("CHECKPOINT")?;
            old.kill_all()?;
            let new = cluster.wait_leader_other_than(old.id, LONG_ENOUGH)?;
            let missing = || -> Result<usize> {
                let present: BTreeSet<_> = rows_of(new)?.into_iter().collect();
                Ok(record.acks.iter().filter(|ack| !present.contains(&ack.key)).count())
            };
            figures.note("lost", missing()?);

            let of_node = lost(cluster, old, "of_node", &[], 0)?;
            old.start()?;
            cluster.settle()?;
            ensure!(!lost(cluster, old, "refused", &[], 1)?.exists());
            let failed = cluster.directory.join("failed").display().to_string();
            let failing = format!("KEY={MARKER} false %d");
            let said = expect_exit(cluster, old, &["lost", "-o", &failed, "--from-backup", &failing], 2)?;
            expect_no_marker("the failed restore", &said)?;
            let of_backup = lost(cluster, old, "of_backup", &["--from-backup", &restore], 0)?;
            let script = |output: &Path| fs::read_to_string(output.join("postgres/lost.sql"));
            ensure!(script(&of_node)? == script(&of_backup)?);
            ensure!(
                missing()? >= 40 && new.query(CONTENT)? != content,
                "the command has written to the cluster"
            );

            apply(new, &of_node)?;
            ensure!(missing()? == 0 && new.query(CONTENT)? == content, "{}", script(&of_node)?);
            let equal_rows = format!(
                "CREATE TEMP TABLE csv (change text, conflict text, LIKE orders, old json);
             COPY csv FROM '{}/postgres/public.orders.csv' CSV HEADER;
             SELECT count(*) FROM (SELECT id, note, at, x FROM csv INTERSECT TABLE orders) equal",
                of_node.display()
            );
            ensure!(new.value(&equal_rows)? == "5");
            ensure!(new.value("INSERT INTO orders DEFAULT VALUES RETURNING id > 12")? == "t");
            Ok(())
        },
    );
}

#[test]
fn conflicts_and_ddl_are_named() {
    run(test_name!(), Cluster::builder().asynchronous().small_segments(), &fault_lines(), |cluster, _| {
        let old = cluster.settle()?;
        old.query(TABLES)?;
        cluster.settle()?.freeze_walsenders()?;
        LOST.iter().chain(&["CREATE INDEX ON orders (x)"]).try_for_each(|sql| old.query(sql).map(drop))?;
        old.kill_all()?;
        let new = cluster.wait_leader_other_than(old.id, LONG_ENOUGH)?;
        new.query("INSERT INTO orders OVERRIDING SYSTEM VALUE VALUES (10, 'newer'); UPDATE orders SET note = 'newer' WHERE id = 2")?;

        // Preallocated segments have no header. There are many, because the order of a directory's entries is arbitrary.
        for number in 0..50 {
            File::create(old.data.join(format!("pg_wal/{:08X}{:08X}{number:08X}", 1, 9)))?
                .set_len(1 << 20)?;
        }
        let output = lost(cluster, old, "lost", &[], 4)?;
        let summary: Value = serde_json::from_slice(&fs::read(output.join("summary.json"))?)?;
        let conflicts: u64 = summary["tables"]
            .as_array()
            .into_iter()
            .flatten()
            .filter_map(|table| table["conflicts"].as_u64())
            .sum();
        ensure!(conflicts == 7 && summary["not_recovered"].to_string().contains("pg_index"), "{summary:#}");
        apply(new, &output)?;
        ensure!(
            new.value("SELECT concat(count(*), ' ', count(*) FILTER (WHERE note = 'newer')) FROM orders")?
                == "10 2"
        );
        ensure!(
            new.value("SELECT t::text FROM items t")? == "(1,1,2)",
            "a part of a transaction was repeated"
        );
        Ok(())
    });
}

#[test]
fn the_script_neither_destroys_nor_skips_rows() {
    run(test_name!(), Cluster::builder().asynchronous().small_segments(), &fault_lines(), |cluster, _| {
        let old = cluster.settle()?;
        old.query(
            "CREATE TABLE parent (id numeric PRIMARY KEY, name text UNIQUE);
             CREATE TABLE child (id int PRIMARY KEY, parent numeric REFERENCES parent ON DELETE CASCADE ON UPDATE CASCADE, of regclass);
             CREATE TABLE nullable (u int UNIQUE, v int);
             CREATE TABLE users (id int GENERATED ALWAYS AS IDENTITY PRIMARY KEY, mail text UNIQUE);
             CREATE TABLE keyless AS SELECT 1 AS n;
             INSERT INTO parent VALUES (1, 'a'), (2, 'b'), (3.0, NULL), (4, 'd');
             INSERT INTO child VALUES (1, 1, 'child'), (4, 4, NULL);
             INSERT INTO nullable VALUES (1, 1);
             INSERT INTO users (mail) VALUES ('m')")?;
        cluster.settle()?.freeze_walsenders()?;
        for transaction in [
            "UPDATE parent SET id = 5 WHERE id = 1; UPDATE child SET of = 'users' WHERE id = 1; DELETE FROM parent WHERE id = 4",
            "DELETE FROM parent WHERE id = 2",
            "UPDATE parent SET id = 3.00 WHERE id = 3; UPDATE nullable SET v = 2",
            "UPDATE keyless SET n = 2",
            "DELETE FROM users; INSERT INTO users (mail) VALUES ('m')",
        ] {
            old.query(transaction)?;
        }
        old.kill_all()?;
        let new = cluster.wait_leader_other_than(old.id, LONG_ENOUGH)?;
        new.query("INSERT INTO child VALUES (2, 2, NULL); UPDATE keyless SET n = 3")?;
        let output = lost(cluster, old, "lost", &[], 0)?;

        new.query("INSERT INTO child VALUES (9, 4, NULL)")?;
        ensure!(apply(new, &output).is_err(), "the script has deleted a row that is newer than the script");
        new.query("DELETE FROM child WHERE id = 9")?;
        apply(new, &output)?;
        expect_rows(
            new,
            &[
                ("parent", "(2,b)(3.00,)(5,a)"),
                ("child", "(1,5,users)(2,2,)"),
                ("nullable", "(1,2)"),
                ("users", "(2,m)"),
                ("keyless", "(3)"),
            ],
        )
    });
}

#[test]
fn the_script_runs_on_unusual_schemas() {
    run(test_name!(), Cluster::builder().asynchronous().small_segments(), &fault_lines(), |cluster, _| {
        let old = cluster.settle()?;
        let in_ascii = |sql| client::query(&old.address, "ascii", sql, LONG_ENOUGH);
        old.query(
            "CREATE DATABASE ascii TEMPLATE template0 ENCODING SQL_ASCII LOCALE 'C' STRATEGY file_copy",
        )?;
        in_ascii("CREATE TABLE latin (t text)")?;
        old.query(
            "CREATE EXTENSION citext; CREATE SEQUENCE unowned;
             CREATE TABLE tree (id int PRIMARY KEY DEFAULT nextval('unowned'), up int REFERENCES tree, list int[]);
             CREATE TABLE a (id int PRIMARY KEY, b int); CREATE TABLE b (id int PRIMARY KEY, a int REFERENCES a);
             ALTER TABLE a ADD FOREIGN KEY (b) REFERENCES b;
             CREATE TABLE mail (address citext PRIMARY KEY);
             CREATE TABLE parent (id int PRIMARY KEY, name text UNIQUE); INSERT INTO parent VALUES (1, 'a');
             CREATE TABLE child (parent int REFERENCES parent ON UPDATE CASCADE);
             CREATE TABLE twice AS VALUES (1), (1);
             CREATE TABLE narrowed (x numeric);
             ALTER DATABASE postgres SET array_nulls = off")?;
        cluster.settle()?.freeze_walsenders()?;
        in_ascii(r"INSERT INTO latin VALUES (E'caf\xe9')")?;
        for transaction in [
            "INSERT INTO tree (up) VALUES (NULL), (1); UPDATE tree SET list = ARRAY[NULL::int] WHERE id = 1",
            "INSERT INTO a VALUES (1); INSERT INTO b VALUES (1, 1); UPDATE a SET b = 1",
            "INSERT INTO mail VALUES ('A@x')",
            "DELETE FROM parent; INSERT INTO parent VALUES (2, 'a')",
            "DELETE FROM twice WHERE ctid = '(0,1)'",
            "DELETE FROM twice",
            "INSERT INTO narrowed VALUES (1.55)",
        ] {
            old.query(transaction)?;
        }
        old.kill_all()?;
        let new = cluster.wait_leader_other_than(old.id, LONG_ENOUGH)?;
        new.query(
            "INSERT INTO mail VALUES ('a@X'); INSERT INTO child VALUES (1); DELETE FROM twice WHERE ctid = '(0,1)';
             ALTER TABLE narrowed ALTER x TYPE int")?;
        let output = lost(cluster, old, "lost", &[], 4)?;
        let summary: Value = serde_json::from_slice(&fs::read(output.join("summary.json"))?)?;
        ensure!(
            ["latin", "narrowed"].iter().all(|table| summary["not_recovered"].to_string().contains(table)),
            "{summary:#}"
        );
        apply(new, &output)?;
        new.query("INSERT INTO tree DEFAULT VALUES")?;
        expect_rows(
            new,
            &[
                ("tree", "(1,,{NULL})(2,1,)(34,,)"),
                ("a", "(1,1)"),
                ("mail", "(a@X)"),
                ("child", "(1)"),
                ("twice", ""),
                ("narrowed", ""),
            ],
        )
    });
}

#[test]
fn the_script_repeats_no_effect_of_a_trigger_a_rule_or_a_prepared_transaction() {
    let builder =
        Cluster::builder().asynchronous().small_segments().setting("max_prepared_transactions", "2");
    run(test_name!(), builder, &fault_lines(), |cluster, _| {
        let old = cluster.settle()?;
        old.query(
            "CREATE TABLE total (id int PRIMARY KEY, n int); INSERT INTO total VALUES (1, 0), (2, 0);
             CREATE TABLE triggered (n int); CREATE TABLE ruled (n int); CREATE TABLE entry (name text);
             CREATE FUNCTION book() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN UPDATE total SET n = n + NEW.n WHERE id = 1; RETURN NEW; END';
             CREATE TRIGGER book AFTER INSERT ON triggered FOR EACH ROW EXECUTE FUNCTION book();
             CREATE RULE book AS ON INSERT TO ruled DO ALSO UPDATE total SET n = n + NEW.n WHERE id = 2;
             CREATE SEQUENCE number INCREMENT -1; CREATE TABLE invoice (id text PRIMARY KEY DEFAULT 'INV' || nextval('number'))",
        )?;
        for name in ["early", "late"] {
            old.query(&format!("BEGIN; INSERT INTO entry VALUES ('{name}'); PREPARE TRANSACTION '{name}'"))?;
        }
        cluster.settle()?.freeze_walsenders()?;
        for statement in [
            "COMMIT PREPARED 'early'",
            "COMMIT PREPARED 'late'",
            "BEGIN; INSERT INTO entry VALUES ('lost'); PREPARE TRANSACTION 'lost'",
            "COMMIT PREPARED 'lost'",
            "INSERT INTO entry VALUES ('with DDL'); CREATE VIEW v AS SELECT",
            "INSERT INTO triggered VALUES (100)",
            "INSERT INTO ruled VALUES (7)",
            "INSERT INTO invoice SELECT 'INV' || nextval('number') FROM generate_series(1, 100)",
        ] {
            old.query(statement)?;
        }
        old.kill_all()?;
        let new = cluster.wait_leader_other_than(old.id, LONG_ENOUGH)?;
        new.query("COMMIT PREPARED 'early'")?;
        apply(new, &lost(cluster, old, "first", &[], 4)?)?;
        new.query("COMMIT PREPARED 'late'")?;
        new.query("INSERT INTO invoice DEFAULT VALUES")?;
        expect_rows(
            new,
            &[("entry", "(early)(late)(lost)"), ("total", "(1,0)(2,0)"), ("triggered", ""), ("ruled", "")],
        )?;

        new.query("DELETE FROM entry WHERE name = 'lost'")?;
        run_script(new, &lost(cluster, old, "second", &[], 4)?.join("postgres/lost-without-triggers.sql"))?;
        new.query("INSERT INTO triggered VALUES (1); INSERT INTO ruled VALUES (1)")?;
        expect_rows(
            new,
            &[
                ("entry", "(early)(late)(lost)"),
                ("total", "(1,101)(2,8)"),
                ("triggered", "(1)(100)"),
                ("ruled", "(1)(7)"),
            ],
        )
    });
}

#[test]
fn the_script_omits_what_was_vacuumed_or_has_another_meaning_in_the_cluster() {
    run(test_name!(), Cluster::builder().asynchronous().small_segments(), &fault_lines(), |cluster, _| {
        let old = cluster.settle()?;
        old.query(
            "CREATE TABLE half (n int); CREATE TABLE frozen (n int); CREATE TABLE widened AS SELECT 1 AS n;
             CREATE TABLE first (n int); CREATE TABLE second (n int); CREATE TABLE swapped (a int, b int);
             CREATE TABLE whole (n int) PARTITION BY LIST (n); CREATE TABLE detached PARTITION OF whole DEFAULT;
             CREATE TABLE parent (id int PRIMARY KEY); INSERT INTO parent VALUES (1); CREATE TABLE child (id int REFERENCES parent ON DELETE CASCADE);
             CREATE FUNCTION note() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN INSERT INTO half VALUES (9); RETURN NULL; END';
             CREATE TRIGGER note AFTER DELETE ON child EXECUTE FUNCTION note()",
        )?;
        old.query("CHECKPOINT")?;
        cluster.settle()?.freeze_walsenders()?;
        for statement in [
            "INSERT INTO half VALUES (1); INSERT INTO frozen VALUES (1)",
            "VACUUM FREEZE frozen",
            "CHECKPOINT",
            "DELETE FROM widened",
            "INSERT INTO whole VALUES (1)",
            "INSERT INTO first VALUES (1)",
            "INSERT INTO swapped VALUES (1, 2)",
            "ALTER TABLE first RENAME TO x; ALTER TABLE second RENAME TO first; ALTER TABLE x RENAME TO second",
            "ALTER TABLE swapped RENAME a TO x; ALTER TABLE swapped RENAME b TO a; ALTER TABLE swapped RENAME x TO b",
            "DELETE FROM parent",
            "INSERT INTO half VALUES (2)",
        ] {
            old.query(statement)?;
        }
        old.kill_all()?;
        let new = cluster.wait_leader_other_than(old.id, LONG_ENOUGH)?;
        new.query("ALTER TABLE widened ADD note text; UPDATE widened SET note = 'precious'; ALTER TABLE whole DETACH PARTITION detached")?;
        apply(new, &lost(cluster, old, "lost", &[], 4)?)?;
        expect_rows(
            new,
            &[
                ("half", "(2)"),
                ("widened", "(1,precious)"),
                ("second", ""),
                ("swapped", ""),
                ("detached", ""),
                ("parent", "(1)"),
            ],
        )
    });
}

/// A random transaction of a ledger: a transfer with its entries, an order that holds an amount, or the execution of the oldest order.
fn ledger_transaction(random: &mut Random) -> String {
    let [from, to, amount] = [ACCOUNTS, ACCOUNTS, 3].map(|limit| random.below(limit));
    let book = |account: &str, amount: &str| {
        format!(
            "UPDATE account SET balance = balance + {amount} WHERE id = {account}; INSERT INTO entry SELECT {account}, {amount} WHERE {account} IS NOT NULL;"
        )
    };
    let debit = book(&from.to_string(), &format!("-{amount}"));
    let oldest = |column: &str| format!("(SELECT {column} FROM pending ORDER BY id LIMIT 1)");
    match random.below(4) {
        0 => format!("{debit} INSERT INTO pending (account, amount) VALUES ({to}, {amount})"),
        1 => format!(
            "{} DELETE FROM pending WHERE id = {}",
            book(&oldest("account"), &oldest("amount")),
            oldest("id")
        ),
        _ => format!("BEGIN; {debit} SAVEPOINT s; {} COMMIT", book(&to.to_string(), &amount.to_string())),
    }
}

#[test]
fn a_ledger_stays_balanced_after_the_unedited_script() {
    run(
        test_name!(),
        Cluster::builder().asynchronous().small_segments(),
        &fault_lines(),
        |cluster, figures| {
            let seed = std::env::var("SEED").map_or(Ok(1), |text| text.parse())?;
            let (old, mut random) = (cluster.settle()?, Random::new(seed));
            let mut write = |node: &Node, count| {
                (0..count).try_for_each(|_| node.query(&ledger_transaction(&mut random)).map(drop))
            };
            old.query(&format!(
            "CREATE TABLE account (id int PRIMARY KEY, balance int CHECK (balance >= 0)); INSERT INTO account SELECT generate_series(0, {ACCOUNTS} - 1), 100;
             CREATE TABLE entry (account int REFERENCES account, amount int);
             CREATE TABLE pending (id serial PRIMARY KEY, account int REFERENCES account, amount int)"
        ))?;
            write(old, 30)?;
            cluster.settle()?.freeze_walsenders()?;
            write(old, 100)?;
            old.kill_all()?;
            let new = cluster.wait_leader_other_than(old.id, LONG_ENOUGH)?;
            write(new, 25)?;
            let count = || Ok::<u64, anyhow::Error>(new.value("SELECT count(*) FROM entry")?.parse()?);
            let (before, output) = (count()?, lost(cluster, old, "lost", &[], 0)?);
            apply(new, &output)?;
            let conflicts =
                fs::read_to_string(output.join("postgres/lost.sql"))?.matches("-- CONFLICT").count();
            figures.note("repeated entries", count()? - before);
            figures.note("conflicts", conflicts);
            let is_balanced = format!(
            "SELECT sum(balance) + (SELECT coalesce(sum(amount), 0) FROM pending) = 100 * {ACCOUNTS}
                    AND bool_and(balance = 100 + (SELECT coalesce(sum(amount), 0) FROM entry WHERE account = a.id)) FROM account a"
        );
            ensure!(new.value(&is_balanced)? == "t", "seed {seed}: the ledger is not balanced");
            ensure!(count()? > before && conflicts > 0, "seed {seed}: everything or nothing was repeated");
            Ok(())
        },
    );
}

fn expect_rows(node: &Node, tables: &[(&str, &str)]) -> Result<()> {
    for (table, rows) in tables {
        let found =
            node.value(&format!("SELECT concat(string_agg(t::text, '' ORDER BY t)) FROM {table} t"))?;
        ensure!(found == *rows, "{table} has {found}");
    }
    Ok(())
}
