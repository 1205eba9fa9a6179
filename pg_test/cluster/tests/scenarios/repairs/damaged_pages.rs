//! Pages that a disk has damaged, on the leader and on a follower, are repaired under load, and no row is missing anywhere.

use std::fs::{File, OpenOptions};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;

use anyhow::{Context, Result, anyhow, bail, ensure};
use biha_cluster_tests::client::{Session, query, single, sqlstate};
use biha_cluster_tests::cluster::Cluster;
use biha_cluster_tests::logs::expect;
use biha_cluster_tests::node::{Node, StopMode};
use biha_cluster_tests::oracle::{Load, Oracle};
use biha_cluster_tests::random::Random;
use biha_cluster_tests::run::{both_streams, output, run as run_program};
use biha_cluster_tests::scenario::{judge, run};
use biha_cluster_tests::wait::wait_until;

use crate::common::LONG_ENOUGH;

const PAGE: u64 = 8192;
const GARBAGE: &[u8] = &[0x55; 100];
/// It reads every page of the table.
const SUM: &str = "SELECT count(*) || ' ' || sum(n) || ' ' || sum(length(filler)) FROM";
const ROWS: &str = "3000 4501500 1500000";
/// PostgreSQL's SQLSTATE for a damaged page.
const DAMAGED: &str = "XX001";

fn value(node: &Node, sql: &str) -> Result<String> {
    single(query(&node.address, "shop", sql, LONG_ENOUGH)?)
}

/// Makes a database with tables whose pages are in no server's buffers: its files are copied.
fn make_tables(leader: &Node) -> Result<()> {
    make_model(leader)?;
    copy_model(leader, "shop")
}

fn make_model(leader: &Node) -> Result<()> {
    leader.query("CREATE DATABASE model")?;
    let session = Session::open(&leader.address, "model", LONG_ENOUGH)?;
    session.query("CREATE EXTENSION biha")?;
    for table in ["t", "emptied", "everywhere"] {
        session.query(&format!(
            "CREATE TABLE {table} AS SELECT n, repeat('x', 500) AS filler FROM generate_series(1, 3000) n"
        ))?;
        session.query(&format!("CREATE INDEX {table}_n ON {table} (n)"))?;
        session.query(&format!("VACUUM {table}"))?;
    }
    Ok(())
}

fn copy_model(leader: &Node, database: &str) -> Result<()> {
    let copy = format!("CREATE DATABASE {database} TEMPLATE model STRATEGY file_copy");
    wait_until("the end of the session", LONG_ENOUGH, || leader.query(&copy).map(drop))
}

fn read_page(file: &Path, block: u64) -> Result<Vec<u8>> {
    let mut page = vec![0; PAGE as usize];
    File::open(file)?.read_exact_at(&mut page, block * PAGE)?;
    Ok(page)
}

fn overwrite(file: &Path, offset: u64, bytes: &[u8]) -> Result<()> {
    Ok(OpenOptions::new().write(true).open(file)?.write_all_at(bytes, offset)?)
}

/// Overwrites bytes of a block in a relation's file, behind the server's back.
fn damage(node: &Node, relation: &str, fork: &str, block: u64, bytes: &[u8]) -> Result<()> {
    let path = value(node, &format!("SELECT pg_relation_filepath('{relation}')"))?;
    overwrite(&node.data.join(path + fork), block * PAGE, bytes)
}

/// The nodes that had a damaged page, and the one whose page all have now.
fn repair(leader: &Node, relation: &str, fork: &str, block: u64) -> Result<String> {
    let call = format!(
        "SELECT string_agg(node_id::text, ' ' ORDER BY node_id) || ' from ' || coalesce(min(source_id)::text, 'nobody') \
         FROM biha.repair_block('{relation}', '{fork}', {block})"
    );
    value(leader, &call)
}

fn fails_with(state: &str, result: Result<String>) -> Result<()> {
    match result {
        Ok(answer) => bail!("it has succeeded: {answer}"),
        Err(error) if sqlstate(&error).as_deref() == Some(state) => Ok(()),
        Err(error) => Err(error.context(format!("not {state}"))),
    }
}

#[test]
fn damaged_pages_are_repaired_on_every_node() {
    let expected = [
        expect("ERROR:  invalid page in block", "a query meets the damage"),
        expect("WARNING:  page verification failed", "the same"),
        expect("ERROR:  block * is not damaged", "a good page is not replaced"),
        expect("ERROR:  there is no block", "a block behind the end"),
        expect("ERROR:  only a leader that accepts writes can repair a block", "a follower is asked"),
        expect("ERROR:  no other node supplied a valid copy of block", "the page is damaged on all nodes"),
        expect("ERROR:  source database model is being accessed by other users", "a session that ends"),
    ];
    // Nobody else reads the tables into the buffers.
    let builder = Cluster::builder().setting("autovacuum", "off");
    run(test_name!(), builder, &expected, |cluster, figures| {
        let leader = cluster.leader()?;
        make_tables(leader)?;
        cluster.wait_caught_up(LONG_ENOUGH)?;
        let follower = cluster.others(leader.id)[0];
        let (own, other) = (leader.id, follower.id);
        let from_another = |repaired: &str| {
            let source = repaired.strip_prefix(&format!("{own} from ")).and_then(|id| id.parse::<u32>().ok());
            ensure!(source.is_some_and(|id| id != own), "{repaired}");
            Ok(())
        };
        let oracle = Oracle::start(cluster, Load::default())?;

        damage(leader, "t", "", 7, GARBAGE)?;
        damage(follower, "t", "", 9, GARBAGE)?;
        let sum = format!("{SUM} t");
        fails_with(DAMAGED, value(leader, &sum)).context("the leader")?;
        fails_with(DAMAGED, value(follower, &sum)).context("the follower")?;
        let (_, said) = crate::membership::sites::bihactl(cluster, leader, "doctor", &[])?;
        ensure!(said.contains("corrupt_pages: block 7 of ") && said.contains("bihactl repair -D"), "{said}");
        fails_with("55000", repair(leader, "t", "main", 8))?;
        fails_with("22023", repair(leader, "t", "main", 1_000_000))?;
        fails_with("55000", repair(follower, "t", "main", 7))?;
        from_another(&repair(leader, "t", "main", 7)?)?;
        let found = value(leader, &sum)?;
        ensure!(found == ROWS, "the leader has {found}");
        let repaired = repair(leader, "t", "main", 9)?;
        ensure!(repaired == format!("{other} from {own}"), "{repaired}");

        damage(leader, "t_n", "", 3, GARBAGE)?;
        from_another(&repair(leader, "t_n", "main", 3)?)?;
        // PostgreSQL fills this map again, so that no other node is needed.
        damage(leader, "t", "_vm", 0, GARBAGE)?;
        let repaired = repair(leader, "t", "vm", 0)?;
        ensure!(repaired == format!("{own} from nobody"), "{repaired}");

        // A page of zeros has no checksum, and is taken for a new one.
        damage(leader, "emptied", "", 3, &[0; PAGE as usize])?;
        let emptied = format!("{SUM} emptied");
        ensure!(value(leader, &emptied)? != ROWS, "no row is missing");
        from_another(&repair(leader, "emptied", "main", 3)?)?;

        // A buffer that PostgreSQL has verified and changed is newer than any other copy.
        value(leader, "UPDATE t SET n = -n WHERE n = 1 RETURNING n")?;
        leader.query("CHECKPOINT")?;
        damage(leader, "t", "", 0, GARBAGE)?;
        value(leader, "UPDATE t SET n = -n WHERE n = -1 RETURNING n")?;
        let repaired = repair(leader, "t", "main", 0)?;
        ensure!(repaired == format!("{own} from {own}"), "{repaired}");

        for node in cluster.nodes() {
            damage(node, "everywhere", "", 5, GARBAGE)?;
        }
        fails_with(DAMAGED, repair(leader, "everywhere", "main", 5))?;
        query(&leader.address, "shop", "DROP TABLE everywhere", LONG_ENOUGH)?;

        // These pages are in the buffers, so that only a look into the files finds them.
        for (block, node) in (20..).zip(cluster.nodes()) {
            damage(node, "t", "", block, GARBAGE)?;
        }
        let bihactl = |options: &[&str]| {
            let mut command = follower.runner.command(&cluster.bihactl);
            output(command.arg("repair").args(options).arg("-D").arg(&follower.data))
        };
        for (options, status, words) in [
            (&["--scan", "--dry-run"][..], 1, "3 pages corrupt"),
            (&["--scan"], 1, "nothing was changed"),
            (&["--scan", "--yes"], 0, "was repaired on node"),
            (&["--scan"], 0, "no corrupt page was found"),
            (&[], 0, "no corrupt page was found"),
        ] {
            // A follower's page is repaired when it has replayed the repair.
            cluster.wait_caught_up(LONG_ENOUGH)?;
            let done = bihactl(options)?;
            let said = both_streams(&done);
            ensure!(done.status.code() == Some(status) && said.contains(words), "{options:?}: {said}");
        }

        let record = oracle.stop()?;
        figures.note("rows acknowledged", record.acks.len());
        judge(cluster, &record)?.expect_nothing_lost()?;
        for node in cluster.nodes() {
            for sum in [&sum, &emptied] {
                let found = value(node, sum)?;
                ensure!(found == ROWS, "node {} has {found}", node.id);
            }
        }
        for node in cluster.others(own).into_iter().chain([leader]) {
            node.stop(StopMode::Fast)?;
            run_program(node.program("pg_checksums").arg("--check").arg("-D").arg(&node.data))?;
        }
        Ok(())
    });
}

/// No node gets a page that was read in spite of its checksum, or an outdated one, and each valid page counts.
#[test]
fn a_repair_takes_the_newest_verified_page() {
    let expected = [
        expect("ERROR:  invalid page in block", "a query meets the damage"),
        expect("FATAL:  invalid page in block", "a connection meets a damaged catalog"),
        expect("WARNING:  invalid page in block", "a user imitates the message"),
        expect("WARNING:  page verification failed", "a query meets the damage"),
        expect("WARNING:  ignoring *checksum failure", "the same in version 18"),
        expect("ERROR:  no other node supplied a valid copy of block", "no node has a trustworthy page"),
        expect("ERROR:  the worker that repairs block", "a catalog must be repaired first"),
        expect("ERROR:  source database model is being accessed by other users", "a session that ends"),
    ];
    let builder = Cluster::builder().setting("autovacuum", "off");
    run(test_name!(), builder, &expected, |cluster, _| {
        let leader = cluster.leader()?;
        let (first, second) = (cluster.others(leader.id)[0], cluster.others(leader.id)[1]);
        let in_model = |sql: &str| query(&leader.address, "model", sql, LONG_ENOUGH);
        make_model(leader)?;
        leader.query("CHECKPOINT")?;
        let outdated =
            read_page(&leader.data.join(single(in_model("SELECT pg_relation_filepath('t')")?)?), 0)?;
        in_model("DELETE FROM t WHERE n = 1")?;
        in_model("VACUUM (FREEZE) t")?;
        // Now neither the OID nor the relation map gives the file of this catalog.
        in_model("REINDEX INDEX pg_index_indexrelid_index")?;
        copy_model(leader, "shop")?;
        copy_model(leader, "closed")?;
        cluster.wait_caught_up(LONG_ENOUGH)?;
        let path = value(leader, "SELECT pg_relation_filepath('t')")?;
        let file = |node: &Node| node.data.join(&path);
        let expect_source = |block: u64, damaged: &str, source: &Node| {
            let repaired = repair(leader, "t", "main", block).with_context(|| format!("block {block}"))?;
            ensure!(repaired == format!("{damaged} from {}", source.id), "block {block}: {repaired}");
            Ok(())
        };
        let only_leader = leader.id.to_string();
        let leader_and_first = format!("{} {}", leader.id.min(first.id), leader.id.max(first.id));
        // These offsets lie in the filler of the first row of a page, and leave the header valid.
        let change_row =
            |node: &Node, block: u64, at: u64| overwrite(&file(node), (block + 1) * PAGE - at, b"y");
        let read_unchecked = |node: &Node, block: u64, setting: &str| {
            let session = Session::open(&node.address, "shop", LONG_ENOUGH)?;
            session.query(&format!("SET ignore_checksum_failure = on; {setting}"))?;
            let row = format!("SELECT filler LIKE '%y%' FROM t WHERE ctid = '({block},1)'");
            ensure!(single(session.query(&row)?)? == "t", "the damage is not in the buffer");
            Ok(())
        };

        // A user's message is not recorded, even if it is true.
        change_row(leader, 0, 100)?;
        let message = format!("invalid page in block 0 of relation {path}");
        leader.query(&format!("DO $$BEGIN RAISE WARNING '{message}' USING ERRCODE = '{DAMAGED}'; END$$"))?;
        let recorded = leader.biha_value("SELECT count(*) FROM biha.damaged_blocks(false)")?;
        ensure!(recorded == "0", "{recorded} pages were recorded");

        // The disk of the first follower has lost a write.
        overwrite(&file(first), 0, &outdated)?;
        expect_source(0, &leader_and_first, second)?;

        // A corrupt buffer is recognized without a warning, and also after the file has changed again.
        change_row(leader, 1, 100)?;
        read_unchecked(leader, 1, "SET log_min_messages = panic")?;
        expect_source(1, &only_leader, first)?;
        for node in [leader, first] {
            change_row(node, 2, 100)?;
            read_unchecked(node, 2, "")?;
            change_row(node, 2, 200)?;
        }
        expect_source(2, &leader_and_first, second)?;

        // The only good copy is in a follower's buffer, until that is corrupt as well.
        let all = cluster.nodes().iter().map(|node| node.id.to_string()).collect::<Vec<_>>().join(" ");
        value(second, "SELECT n FROM t WHERE ctid = '(3,1)'")?;
        cluster.nodes().iter().try_for_each(|node| change_row(node, 3, 100))?;
        expect_source(3, &all, second)?;
        let intact = read_page(&file(leader), 4)?;
        for node in cluster.nodes() {
            change_row(node, 4, 100)?;
            read_unchecked(node, 4, "")?;
        }
        fails_with(DAMAGED, repair(leader, "t", "main", 4))?;
        overwrite(&file(leader), 4 * PAGE, &intact)?;
        expect_source(4, &format!("{} {}", first.id, second.id), leader)?;

        // PostgreSQL extends a table with empty pages, which the followers do not get.
        let end = file(leader).metadata()?.len();
        overwrite(&file(leader), end, &[0; PAGE as usize])?;
        overwrite(&file(leader), end + 4000, GARBAGE)?;
        expect_source(end / PAGE, &only_leader, first)?;

        // The table can be looked up only after the catalogs are repaired.
        let directory =
            format!("base/{}", leader.value("SELECT oid FROM pg_database WHERE datname = 'closed'")?);
        for relation in ["t", "pg_class_oid_index", "pg_index_indexrelid_index"] {
            let name = value(leader, &format!("SELECT pg_relation_filenode('{relation}')"))?;
            overwrite(&leader.data.join(&directory).join(name), 0, GARBAGE)?;
        }
        let rows = |node: &Node, database: &str| {
            let count = "SELECT count(*) || ' ' || count(*) FILTER (WHERE filler LIKE '%y%') FROM t";
            single(query(&node.address, database, count, LONG_ENOUGH)?)
        };
        fails_with(DAMAGED, rows(leader, "closed"))?;
        cluster.wait_caught_up(LONG_ENOUGH)?;
        let mut command = leader.runner.command(&cluster.bihactl);
        run_program(command.args(["repair", "--scan", "--yes", "-D"]).arg(&leader.data))?;

        cluster.wait_caught_up(LONG_ENOUGH)?;
        for node in cluster.nodes() {
            for database in ["shop", "closed"] {
                let found = rows(node, database)?;
                ensure!(found == "2999 0", "node {} has {found} in {database}", node.id);
            }
        }
        Ok(())
    });
}

#[test]
fn what_a_session_could_not_read_is_repaired_by_itself() {
    let expected = [
        expect("ERROR:  invalid page in block", "a query meets the damage"),
        expect("WARNING:  page verification failed", "the same"),
    ];
    let builder = Cluster::builder().setting("autovacuum", "off").setting("biha.autorepair", "on");
    run(test_name!(), builder, &expected, |cluster, _| {
        let leader = cluster.leader()?;
        make_tables(leader)?;
        cluster.wait_caught_up(LONG_ENOUGH)?;
        let follower = cluster.others(leader.id)[0];
        let sum = format!("{SUM} t");
        for (node, blocks) in [(leader, [7, 70]), (follower, [9, 90])] {
            for block in blocks {
                damage(node, "t", "", block, GARBAGE)?;
            }
            fails_with(DAMAGED, value(node, &sum)).with_context(|| format!("node {}", node.id))?;
            // Each query finds one page.
            wait_until("the repair", LONG_ENOUGH, || {
                let found = value(node, &sum)?;
                ensure!(found == ROWS, "node {} has {found}", node.id);
                Ok(())
            })?;
            node.wait_biha_value(
                "the event",
                &format!(
                    "SELECT count(*) FROM biha.history() WHERE event = 'REPAIR' AND node_id = {}",
                    node.id
                ),
                "2",
                LONG_ENOUGH,
            )?;
        }
        Ok(())
    });
}

/// Clients count up in the rows of a table that is larger than the buffers, while its pages are damaged on the leader again and
/// again. Each acknowledged step must be there in the end, on every node.
#[test]
fn no_change_of_a_damaged_page_is_lost() {
    let name = "no_change_of_a_damaged_page_is_lost";
    let expected = [
        expect("ERROR:  invalid page in block", "a client meets the damage"),
        expect("WARNING:  page verification failed", "the same"),
        expect("ERROR:  block * is not damaged", "a page that was damaged has been written since"),
    ];
    let builder = Cluster::builder()
        .setting("autovacuum", "off")
        .setting("biha.autorepair", "on")
        .setting("shared_buffers", "2MB");
    run(name, builder, &expected, |cluster, figures| {
        const ROWS: u64 = 10_000;
        let leader = cluster.leader()?;
        leader.query(&format!(
            "CREATE TABLE c AS SELECT id, 0::bigint AS n, repeat('x', 500) AS filler FROM generate_series(1, {ROWS}) id;
             CREATE INDEX ON c (id)"
        ))?;
        let path = leader.value("SELECT pg_relation_filepath('c')")?;
        let file = OpenOptions::new().write(true).open(leader.data.join(path))?;
        let (stop, failed) = (AtomicBool::new(false), AtomicU64::new(0));
        let count = |seed: u64| -> Result<u64> {
            let session = Session::open(&leader.address, "postgres", LONG_ENOUGH)?;
            let (mut random, mut done) = (Random::new(seed), 0);
            while !stop.load(Ordering::Relaxed) {
                let id = 1 + random.below(ROWS);
                match session.query(&format!("UPDATE c SET n = n + 1 WHERE id = {id}")) {
                    Ok(_) => done += 1,
                    Err(error) if sqlstate(&error).as_deref() == Some(DAMAGED) => {
                        failed.fetch_add(1, Ordering::Relaxed);
                    }
                    Err(error) => return Err(error),
                }
            }
            Ok(done)
        };
        let done = thread::scope(|scope| -> Result<u64> {
            let count = &count;
            let clients = [1, 2].map(|seed| scope.spawn(move || count(seed)));
            let mut random = Random::new(3);
            let met = wait_until("clients to meet damaged pages", 2 * LONG_ENOUGH, || {
                file.write_all_at(GARBAGE, random.below(600) * PAGE + 4000)?;
                let met = failed.load(Ordering::Relaxed);
                ensure!(met >= 20, "{met} were met");
                Ok(())
            });
            stop.store(true, Ordering::Relaxed);
            let mut done = 0;
            for client in clients {
                done += client.join().map_err(|_| anyhow!("a client has panicked"))??;
            }
            met.map(|()| done)
        })?;
        figures.note("steps", done);
        figures.note("damaged pages met", failed.load(Ordering::Relaxed));
        let mut command = leader.runner.command(&cluster.bihactl);
        run_program(command.args(["repair", "--scan", "--yes", "-D"]).arg(&leader.data))?;
        cluster.wait_caught_up(LONG_ENOUGH)?;
        for node in cluster.nodes() {
            let found = node.value("SELECT sum(n) || ' ' || count(*) FROM c")?;
            ensure!(
                found == format!("{done} {ROWS}"),
                "node {} has {found}, and {done} steps were made",
                node.id
            );
        }
        Ok(())
    });
}
