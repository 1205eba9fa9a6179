//! `biha.verify()` finds every damage that changes the result of a query or of amcheck, although all checksums are valid.

use std::collections::{BTreeMap, BTreeSet};
use std::env;
use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use biha_cluster_tests::client::{Rows, Session, query, reusing_sessions};
use biha_cluster_tests::cluster::Cluster;
use biha_cluster_tests::logs::expect;
use biha_cluster_tests::node::{Node, StopMode};
use biha_cluster_tests::random::Random;
use biha_cluster_tests::run::run as run_program;
use biha_cluster_tests::scenario::run;

use crate::common::{LONG_ENOUGH, expect_exit, fault_lines, shell};

const MUTATIONS: usize = 500;
const PAGE: usize = 8192;
/// Each table has a primary key, and one of these indexes, with a condition that uses it.
const INDEXES: [(&str, &str); 6] = [
    ("btree (v)", "v >= 0"),
    ("hash (v)", "v = ANY (ARRAY(SELECT generate_series(0, 60)))"),
    ("gist (p)", "p <@ box '(-1,-1),(999,999)'"),
    ("spgist (p)", "p <@ box '(-1,-1),(999,999)'"),
    ("gin (a)", "a && ARRAY[0, 1, 2, 3, 4, 5, 6]"),
    ("brin (v)", "v >= 0"),
];

/// A table with rows of every kind, each change in a transaction of its own. Returns the IDs of those transactions.
fn create_table(session: &Session, number: usize) -> Result<Vec<u64>> {
    let (t, (index, _)) = (format!("t{number}"), INDEXES[number % INDEXES.len()]);
    let vacuum = ["SELECT", "VACUUM #", "VACUUM FREEZE #"][number / INDEXES.len() % 3];
    let mut statements = vec![
        format!(
            "CREATE TABLE # (id serial PRIMARY KEY, v int, p point, a int[]) WITH (autovacuum_enabled = off); CREATE INDEX #_index ON # USING {index}"
        ),
        "INSERT INTO # (v, p, a) SELECT n % 50, point(n, n % 17), ARRAY[n % 7] FROM generate_series(1, 250) n; COMMIT".to_owned(),
        vacuum.to_owned(),
    ];
    statements.extend(
        [
            "UPDATE # SET v = v + 1 WHERE id BETWEEN 200 AND 215; COMMIT",
            "DELETE FROM # WHERE id BETWEEN 216 AND 225; COMMIT",
            "INSERT INTO # (v) SELECT generate_series(1, 10); DELETE FROM # WHERE id BETWEEN 226 AND 230; ROLLBACK",
            "SELECT FROM # WHERE id > 235 FOR KEY SHARE; SAVEPOINT s; UPDATE # SET v = 0 WHERE id > 240; COMMIT",
        ]
        .map(str::to_owned),
    );
    let mut xids = Vec::new();
    for statement in statements.iter().map(|statement| statement.replace('#', &t)) {
        if statement.ends_with("COMMIT") || statement.ends_with("ROLLBACK") {
            xids.push(cell(&session.query("BEGIN; SELECT pg_current_xact_id()")?, 0)?.parse()?);
        }
        session.query(&statement)?;
    }
    Ok(xids)
}

fn cell(rows: &Rows, column: usize) -> Result<&str> {
    rows.first().and_then(|row| row.get(column)?.as_deref()).context("the query has no result")
}

/// What clients and amcheck see of a table. An error is a result too.
fn observe(node: &Node, number: usize) -> String {
    let (t, (_, condition)) = (format!("t{number}"), INDEXES[number % INDEXES.len()]);
    let scan = |method: &str, what: &str, condition: &str| {
        let off = ["seqscan", "indexscan", "bitmapscan"]
            .map(|other| format!("SET enable_{other} = {};", other == method));
        format!("{} SELECT count(*), sum(hashtext({what}::text)) FROM {t} t WHERE {condition}", off.concat())
    };
    let queries = [
        scan("seqscan", "t", "true"),
        scan("indexscan", "id", "id > 0"),
        scan("indexscan", "t", condition),
        scan("bitmapscan", "t", condition),
        format!("SELECT count(*) FROM verify_heapam('{t}'), bt_index_check('{t}_pkey', true)"),
        format!("SELECT bt_index_check('{t}_pkey', true), last_value + log_cnt, is_called FROM {t}_id_seq"),
    ];
    format!("{:?}", queries.map(|sql| node.query(&sql).map_err(|error| format!("{error:#}"))))
}

fn field(page: &[u8], at: usize) -> usize {
    u16::from_ne_bytes([page[at], page[at + 1]]).into()
}

/// Changes a relation's files, and describes the change. `None` stands for a hint for a dead index entry, which the manual excludes.
fn mutate_file(path: &Path, is_index: bool, random: &mut Random) -> Result<Option<String>> {
    let mut bytes = fs::read(path)?;
    let block = random.index(bytes.len() / PAGE);
    let page = &mut bytes[block * PAGE..][..PAGE];
    let (lower, upper, special) = (field(page, 12).max(28), field(page, 14), field(page, 16));
    let item = 24 + 4 * random.index((lower - 24) / 4);
    let row = (field(page, item) & 0x7FFF).min(PAGE - 32);
    let (what, at) = match random.below(20) {
        0 => return Ok(fs::remove_file(path).map(|()| Some("removed".to_owned()))?),
        1 => {
            return Ok(
                fs::write(path, &bytes[..block * PAGE]).map(|()| Some(format!("cut at block {block}")))?
            );
        }
        2 => {
            page.fill(0);
            ("zeros", None)
        }
        3..=5 => ("page header", Some(random.index(24))),
        6 => ("page flags", Some(10)),
        7..=9 => ("line pointer", Some(item + random.index(4))),
        10..=14 => ("row flags", Some(row + 18 + random.index(4))),
        15 | 16 => ("row", Some(row + random.index(32))),
        17 | 18 if special < PAGE => ("special space", Some(special + random.index(PAGE - special))),
        _ => ("data", Some(upper.min(PAGE - 1) + random.index(PAGE - upper.min(PAGE - 1)))),
    };
    let bit = random.index(if what == "page flags" { 3 } else { 8 });
    if is_index && (at, bit) == (Some(item + 2), 0) {
        return Ok(None);
    }
    at.iter().for_each(|at| page[*at] ^= 1 << bit);
    fs::write(path, bytes)?;
    Ok(Some(format!("{what} of block {block}, byte {at:?}, bit {bit}")))
}

fn flip(path: &Path, at: usize, mask: u8) -> Result<()> {
    let mut bytes = fs::read(path)?;
    *bytes.get_mut(at).context("the file is too short")? ^= mask;
    Ok(fs::write(path, bytes)?)
}

/// Damages one thing that belongs to this table, whose files are the table's, its two indexes' and its sequence's.
fn mutate(node: &Node, files: &[PathBuf], xids: &[u64], random: &mut Random) -> Result<String> {
    let fork = |name: &str| PathBuf::from(format!("{}_{name}", files[0].display()));
    loop {
        let done = match random.below(20) {
            0 => {
                let xid = xids[random.index(xids.len())] as usize;
                flip(&node.data.join("pg_xact/0000"), xid / 4, (1 + random.index(3) as u8) << (xid % 4 * 2))?;
                Some(format!("status of transaction {xid}"))
            }
            1 if fork("vm").exists() => {
                flip(&fork("vm"), 24, 1 << random.index(8)).map(|()| Some("visibility map".to_owned()))?
            }
            2 if random.below(3) == 0 => shell(node, &format!("touch {}", fork("init").display()))
                .map(|_| Some("initialization fork".to_owned()))?,
            _ => {
                let file = [0, 0, 0, 0, 1, 2, 2, 3][random.index(8)];
                let name = ["table", "primary key", "index", "sequence"][file];
                mutate_file(&files[file], matches!(file, 1 | 2), random)?
                    .map(|what| format!("{name}: {what}"))
            }
        };
        if let Some(done) = done {
            return Ok(done);
        }
    }
}

fn renew_checksums(node: &Node) -> Result<()> {
    ["--disable", "--enable"].iter().try_for_each(|action| {
        run_program(node.program("pg_checksums").args([action, "-N"]).arg(&node.data)).map(drop)
    })
}

/// `SEED=` selects other mutations.
#[test]
fn no_mutation_that_changes_a_result_is_called_equal() {
    let damage = expect("biha prewarm XX001 ERROR:  invalid page", "the new leader loads damaged pages");
    run(test_name!(), Cluster::builder(), &[fault_lines(), vec![damage]].concat(), |cluster, figures| {
        let seed = env::var("SEED").map_or(Ok(1), |text| text.parse())?;
        let (leader, node, mut random) = (cluster.settle()?, cluster.node(3), Random::new(seed));
        let session = Session::open(&leader.address, "postgres", LONG_ENOUGH)?;
        session.query("CREATE EXTENSION amcheck; SET synchronous_commit = off")?;
        let mut tables = Vec::new();
        for number in 0..MUTATIONS {
            let xids = create_table(&session, number)?;
            let files = ["", "_pkey", "_index", "_id_seq"]
                .map(|suffix| format!("pg_relation_filepath('t{number}{suffix}')"));
            let files = session.query(&format!("SELECT {}", files.join(", ")))?;
            tables
                .push((xids, files[0].iter().flatten().map(|file| node.data.join(file)).collect::<Vec<_>>()));
        }
        leader.query("CHECKPOINT")?;
        cluster.settle()?;
        node.stop(StopMode::Fast)?;
        let mutations: Vec<String> = tables
            .iter()
            .map(|(xids, files)| mutate(node, files, xids, &mut random))
            .collect::<Result<_>>()?;
        renew_checksums(node)?;
        node.start()?;
        cluster.settle()?;

        let findings = leader.biha(
            "SET statement_timeout = 0; SELECT result, node, substring(relation FROM '^public.t([0-9]+)'), block, count, detail
             FROM biha.verify('{postgres}', max_lag => '5 min') WHERE result <> 'equal'",
        )?;
        let owners: BTreeMap<u64, usize> = tables
            .iter()
            .enumerate()
            .flat_map(|(number, (xids, _))| xids.iter().map(move |xid| (*xid, number)))
            .collect();
        let mut found = BTreeSet::new();
        for row in &findings {
            let [result, id, table, first, count] =
                [0, 1, 2, 3, 4].map(|column| row[column].as_deref().unwrap_or_default());
            ensure!(
                (result, id) == ("different", "3"),
                "a false alarm, or an incomplete comparison: {row:?}"
            );
            match table.parse::<usize>() {
                Ok(number) => found.extend([number]),
                Err(_) => found.extend(
                    owners.range(first.parse::<u64>()?..).take(count.parse()?).map(|(_, number)| *number),
                ),
            }
        }

        let equal: Vec<usize> = (0..MUTATIONS).filter(|number| !found.contains(number)).collect();
        let observe_all =
            |node| reusing_sessions(|| Vec::from_iter(equal.iter().map(|number| observe(node, *number))));
        // A reader on the leader would overwrite the damage with page images, so another follower gives the right results.
        let (right, as_standby) = (observe_all(cluster.node(2)), observe_all(node));
        ensure!(
            right.iter().all(|results| !results.contains("Err(")),
            "a query fails on an intact node: {right:?}"
        );
        expect_exit(cluster, leader, &["switchover", "--to", "3", "--force", "--reason", "a test"], 0)?;
        let as_leader = observe_all(node);
        let missed =
            (0..equal.len()).filter(|at| right[*at] != as_standby[*at] || right[*at] != as_leader[*at]);
        let missed: Vec<String> = missed
            .map(|at| {
                format!(
                    "t{}: {}: {} and {}, not {}",
                    equal[at], mutations[equal[at]], as_standby[at], as_leader[at], right[at]
                )
            })
            .collect();
        figures.note("seed", seed);
        figures.note("found", found.len());
        figures.note("without effect", equal.len() - missed.len());
        ensure!(missed.is_empty(), "{} mutations were missed:\n{}", missed.len(), missed.join("\n"));
        ensure!(
            found.len() > MUTATIONS / 2 && equal.len() > MUTATIONS / 20,
            "the mutations are not mixed: {} were found",
            found.len()
        );
        Ok(())
    });
}

/// Each damage needs several changes at once, or affects a whole database.
#[test]
fn wrong_hints_and_damaged_files_of_a_database_are_found() {
    let builder = Cluster::builder().setting("max_prepared_transactions", "1").setting("autovacuum", "off");
    run(test_name!(), builder, &fault_lines(), |cluster, _| {
        let (leader, node) = (cluster.settle()?, cluster.node(3));
        for statement in [
            "CREATE DATABASE version STRATEGY file_copy",
            "CREATE DATABASE map STRATEGY file_copy",
            "CREATE TABLE visible AS SELECT 1; CREATE TABLE prepared (v int); CREATE TABLE forked AS SELECT 1",
            "CREATE TABLE multi (id int PRIMARY KEY, v int); CREATE TABLE member (id int PRIMARY KEY, v int)",
            "INSERT INTO multi VALUES (1); INSERT INTO member VALUES (1); CREATE SEQUENCE down INCREMENT -7 CACHE 3",
            "VACUUM visible",
            "BEGIN; INSERT INTO visible VALUES (2); SELECT nextval('down') FROM generate_series(1, 99); ROLLBACK",
            "BEGIN; SELECT FROM member FOR KEY SHARE; SAVEPOINT s; UPDATE member SET v = 2; COMMIT",
            "BEGIN; SELECT FROM multi FOR KEY SHARE; SAVEPOINT s; UPDATE multi SET v = 2; COMMIT",
            "BEGIN; INSERT INTO prepared VALUES (1); PREPARE TRANSACTION 'p'",
            "CHECKPOINT",
        ] {
            leader.query(statement)?;
        }
        let file = |name: &str| {
            Ok::<_, anyhow::Error>(
                node.data.join(leader.value(&format!("SELECT pg_relation_filepath('{name}')"))?),
            )
        };
        let in_first_row = |name: &str, at: usize, mask: u8| {
            let path = file(name)?;
            flip(&path, (field(&fs::read(&path)?, 24) & 0x7FFF) + at, mask)
        };
        cluster.settle()?;
        expect_exit(cluster, leader, &["verify"], 0)?;
        node.stop(StopMode::Fast)?;
        // The offsets are those of pd_flags, of the high byte of t_infomask and of last_value on a little-endian machine.
        flip(&file("visible")?, 10, 4)?;
        in_first_row("multi", 21, 8)?;
        in_first_row("prepared", 21, 2)?;
        in_first_row("down", 24, 1)?;
        // The first group of pg_multixact has the flags of four members, and their IDs. Offset 0 is unused, and the updater comes second.
        flip(&node.data.join("pg_multixact/members/0000"), 4 + 2 * 4 + 1, 1)?;
        renew_checksums(node)?;
        node.start()?;
        cluster.settle()?;
        let [version, map] = ["version", "map"]
            .map(|name| leader.value(&format!("SELECT oid FROM pg_database WHERE datname = '{name}'")));
        shell(node, &format!("rm base/{}/PG_VERSION; touch {}_init", version?, file("forked")?.display()))?;
        flip(&node.data.join(format!("base/{}/pg_filenode.map", map?)), 400, 1)?;
        let found = query(
            &leader.address,
            "biha_db",
            "SELECT string_agg(DISTINCT concat_ws(' ', node, database, relation), ', ') FROM biha.verify() WHERE result <> 'equal'",
            LONG_ENOUGH,
        )?;
        let tables = ["down", "forked", "member", "multi", "prepared", "visible"]
            .map(|table| format!("3 postgres public.{table}"));
        let wanted =
            format!("3 map pg_catalog.pg_class, {}, 3 version pg_catalog.pg_class", tables.join(", "));
        ensure!(cell(&found, 0)? == wanted, "{found:?}");
        Ok(())
    });
}
