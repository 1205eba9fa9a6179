//! What biha has for applications keeps its word when leaders are lost: the outcome of a commit that got no answer, reading on
//! followers what was written on the leader, and the connection string.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed};
use std::thread;

use anyhow::{Context, Result, anyhow, ensure};
use biha_cluster_tests::client::{Address, Session, is_refusal, server_message, single, sqlstate};
use biha_cluster_tests::cluster::Cluster;
use biha_cluster_tests::logs::{Expected, expect};
use biha_cluster_tests::network::Network;
use biha_cluster_tests::node::Node;
use biha_cluster_tests::run::run as run_program;
use biha_cluster_tests::scenario::run;
use biha_cluster_tests::wait::{wait_for, wait_until};

use crate::commits::lossless::{Pending, thaw, waiting_pid};
use crate::common::{LONG_ENOUGH, failover_lines};

/// Clients that write at the same time.
const CLIENTS: usize = 8;
/// Writes of each client that reads them on a follower.
const OWN_WRITES: usize = 200;

fn expected() -> Vec<Expected> {
    let mut lines = failover_lines();
    lines.extend([
        expect("ERROR:  only a leader that accepts writes knows", "a follower is asked"),
        expect(
            "ERROR:  cannot execute biha.commit_token() in a read-only transaction",
            "a follower is asked",
        ),
        expect("WARNING:  canceling wait for synchronous replication", "cancelled by the test"),
        expect("WARNING:  acknowledged commits can be lost", "a setting of the test"),
        expect("ERROR:  canceling statement due to user request", "cancelled by the test"),
        expect("ERROR:  this server has not replayed", "what is awaited never comes"),
        expect("ERROR:  biha.wait_for_lsn() cannot run inside a transaction", "what must be refused"),
    ]);
    lines
}

/// Makes an application's database of the database postgres, with a role that has no rights but on its own table.
fn prepare(cluster: &Cluster) -> Result<()> {
    cluster.leader()?.query(
        "CREATE EXTENSION biha; CREATE ROLE app; CREATE TABLE writes (token text PRIMARY KEY); GRANT ALL ON writes TO app",
    )?;
    cluster.wait_caught_up(LONG_ENOUGH)
}

fn connect(address: &Address) -> Result<Session> {
    let session = Session::open(address, "postgres", LONG_ENOUGH)?;
    session.query("SET ROLE app")?;
    Ok(session)
}

/// Begins a transaction that writes its own token.
fn begin(session: &Session) -> Result<String> {
    let token = single(session.query("BEGIN; SELECT biha.commit_token()")?)?;
    session.query(&format!("INSERT INTO writes VALUES ('{token}')"))?;
    Ok(token)
}

/// Writes until the server is gone, and gives all tokens, whether their commits were acknowledged or not.
fn write(address: &Address, acknowledged: &AtomicUsize) -> Result<Vec<String>> {
    let session = connect(address)?;
    let mut tokens = Vec::new();
    loop {
        let written = begin(&session).and_then(|token| {
            tokens.push(token);
            session.query("COMMIT")
        });
        match written {
            Ok(_) => acknowledged.fetch_add(1, Relaxed),
            // A leader whose controller dies first refuses commits.
            Err(error) if is_refusal(&error) => return Ok(tokens),
            Err(error) if sqlstate(&error).is_none_or(|state| state == "57P01") => return Ok(tokens),
            Err(error) => return Err(error),
        };
    }
}

/// What the leader says of each transaction. It must agree with the rows that are there.
fn outcomes(leader: &Node, tokens: &[String]) -> Result<BTreeMap<String, String>> {
    let rows = connect(&leader.address)?.query(&format!(
        "SELECT token, biha.commit_outcome(token), count(writes) FROM unnest('{{{}}}'::text[]) token LEFT JOIN writes USING (token)
         GROUP BY token",
        tokens.join(",")
    ))?;
    let mut outcomes = BTreeMap::new();
    for row in rows {
        let [Some(token), Some(outcome), Some(count)] = &row[..] else { anyhow::bail!("nulls in {row:?}") };
        ensure!((outcome == "committed") == (count == "1"), "node {} says {row:?}", leader.id);
        outcomes.insert(token.clone(), outcome.clone());
    }
    Ok(outcomes)
}

fn outcome(leader: &Node, token: &str) -> Result<String> {
    outcomes(leader, &[token.to_owned()])?.remove(token).context("no answer")
}

/// A node that does not lead says so, and how the leader is found.
fn expect_sent_to_the_leader(node: &Node, token: &str) -> Result<()> {
    let asked = node.query(&format!("SELECT biha.commit_outcome('{token}')"));
    let error = asked.err().context("it has answered")?;
    ensure!(sqlstate(&error).as_deref() == Some("25006"), "{error:#}");
    let (_, _, hint) = server_message(&error).context("no message")?;
    ensure!(hint.contains("target_session_attrs=read-write"), "the hint is {hint:?}");
    Ok(())
}

#[test]
fn after_a_crash_of_the_leader_clients_learn_what_became_of_their_commits() {
    let builder = Cluster::builder().setting("max_prepared_transactions", "4");
    run(test_name!(), builder, &expected(), |cluster, figures| {
        prepare(cluster)?;
        let old = cluster.leader()?;
        let acknowledged = AtomicUsize::new(0);
        let wait_acknowledged = |more| {
            let goal = acknowledged.load(Relaxed) + more;
            wait_for("acknowledged writes", LONG_ENOUGH, || acknowledged.load(Relaxed) >= goal)
        };
        let [half, open, late, two_phase] = [(); 4].map(|()| connect(&old.address));
        let (half, open, late, two_phase) = (half?, open?, late?, two_phase?);
        let under_load = || {
            wait_acknowledged(500)?;
            let mut lost = vec![begin(&half)?, begin(&open)?];
            let prepared = begin(&two_phase)?;
            two_phase.query("PREPARE TRANSACTION 'one'")?;
            cluster.wait_caught_up(LONG_ENOUGH)?;
            // From now on the leader confirms what no other node gets: of the first transaction the commit alone.
            old.stop_replicating()?;
            half.query("COMMIT")?;
            lost.push(begin(&late)?);
            late.query("COMMIT")?;
            // Each client may still count one commit that was sent to the others before.
            wait_acknowledged(100 + CLIENTS)?;
            Ok::<_, anyhow::Error>((lost, prepared))
        };
        let (tokens, done) = thread::scope(|scope| {
            let clients = [(); CLIENTS].map(|()| scope.spawn(|| write(&old.address, &acknowledged)));
            let done = under_load();
            // This also ends the clients.
            old.kill_all()?;
            let mut tokens = Vec::new();
            for client in clients {
                tokens.extend(client.join().map_err(|_| anyhow!("a client panicked"))??);
            }
            Ok::<_, anyhow::Error>((tokens, done))
        })?;
        let (lost, prepared) = done?;
        let new = cluster.wait_leader_other_than(old.id, LONG_ENOUGH)?;
        ensure!(outcome(new, &prepared)? == "in progress", "it is prepared, and not ended");
        new.query("COMMIT PREPARED 'one'")?;
        for token in &lost {
            let outcome = outcome(new, token)?;
            ensure!(outcome == "aborted", "the outcome of a lost transaction is {outcome}");
        }
        let tokens = [tokens, lost, vec![prepared]].concat();
        let first = outcomes(new, &tokens)?;
        let count = |wanted: &str| first.values().filter(|outcome| *outcome == wanted).count();
        ensure!(count("committed") + count("aborted") == tokens.len(), "some have not ended: {first:?}");
        ensure!(count("committed") >= 500 && count("aborted") >= 100, "the load was too small");
        figures.note("committed", count("committed"));
        figures.note("aborted", count("aborted"));

        // The same token, but with the number of one of initdb's transactions at its end.
        let ancient = format!("{}{:016x}", &tokens[0][..41], 3);
        ensure!(outcome(new, &ancient)? == "unknown", "the commit log does not begin with it");

        old.start()?;
        cluster.wait_healthy(LONG_ENOUGH)?;
        expect_sent_to_the_leader(old, &tokens[0])?;
        let refused =
            old.query("SELECT biha.commit_token()").err().context("a follower has given a token")?;
        ensure!(sqlstate(&refused).as_deref() == Some("25006"), "{refused:#}");
        cluster.set_leader(new, old.id)?;
        ensure!(
            outcomes(cluster.wait_healthy(LONG_ENOUGH)?, &tokens)? == first,
            "the next leader says otherwise"
        );
        Ok(())
    });
}

/// The old leader has the commit on disk, and no other node has it.
#[test]
fn a_commit_that_waits_at_a_leader_that_was_cut_off_is_aborted() {
    let builder = Cluster::builder().sync_standbys(1).network(Network::Namespaces);
    run(test_name!(), builder, &expected(), |cluster, _| {
        prepare(cluster)?;
        let old = cluster.leader()?;
        let session = connect(&old.address)?;
        let confirmed = begin(&session)?;
        session.query("COMMIT")?;
        let waiting = begin(&session)?;
        cluster.partition(old.id)?;
        let pending = Pending::run(session, "COMMIT");
        waiting_pid(old)?;
        ensure!(outcome(old, &waiting)? == "in progress", "its commit waits for standbys");
        let new = cluster.wait_leader_other_than(old.id, LONG_ENOUGH)?;
        let told = [(&confirmed, "committed"), (&waiting, "aborted")];
        for (token, expected) in told {
            let outcome = outcome(new, token)?;
            ensure!(outcome == expected, "the new leader says {outcome} instead of {expected}");
            expect_sent_to_the_leader(old, token)?;
        }
        pending.expect_unanswered()?;
        cluster.heal()?;
        let leader = cluster.wait_healthy(LONG_ENOUGH)?;
        ensure!(pending.answer().is_err(), "the commit was confirmed");
        for (token, expected) in told {
            ensure!(outcome(leader, token)? == expected, "the answer has changed");
        }
        Ok(())
    });
}

/// PostgreSQL shows a commit whose wait for standbys was cancelled, although it can still be lost.
#[test]
fn nothing_is_called_committed_that_no_standby_has() {
    run(test_name!(), Cluster::builder().sync_standbys(1), &expected(), |cluster, _| {
        prepare(cluster)?;
        let leader = cluster.leader()?;
        leader.biha("SELECT biha.set_lossless('off')")?;
        let session = connect(&leader.address)?;
        let token = begin(&session)?;
        let senders = leader.freeze_walsenders()?;
        let commit = Pending::run(session, "COMMIT");
        leader.value(&format!("SELECT pg_cancel_backend({})", waiting_pid(leader)?))?;
        commit.answer()?;
        ensure!(leader.value("SELECT count(*) FROM writes")? == "1", "the row is not visible");

        let question = format!("SELECT biha.commit_outcome('{token}')");
        let asked = Pending::start(leader, "", &question)?;
        asked.expect_unanswered()?;
        let asking = "SELECT pid FROM pg_stat_activity WHERE query LIKE 'SELECT biha.commit_outcome%' AND state = 'active'";
        let asking = wait_until("the question to arrive", LONG_ENOUGH, || leader.value(asking))?;
        leader.value(&format!("SELECT pg_cancel_backend({asking})"))?;
        let cancelled = asked.answer().err().context("it was answered")?;
        ensure!(sqlstate(&cancelled).as_deref() == Some("57014"), "{cancelled:#}");

        let asked = Pending::start(leader, "", &question)?;
        asked.expect_unanswered()?;
        thaw(&senders)?;
        asked.answer()?;
        ensure!(outcome(leader, &token)? == "committed", "it is not committed");
        Ok(())
    });
}

/// Writes on the leader, and reads each value on the follower.
fn read_own_writes(leader: &Node, follower: &Node) -> Result<()> {
    let (writer, reader) = (connect(&leader.address)?, connect(&follower.address)?);
    for _ in 0..OWN_WRITES {
        let written = format!("UPDATE numbers SET n = n + 1 WHERE node = {} RETURNING n", follower.id);
        let written = single(writer.query(&written)?)?;
        let end = single(writer.query("SELECT pg_current_wal_insert_lsn()")?)?;
        reader.query(&format!("CALL biha.wait_for_lsn('{end}')"))?;
        let seen = single(reader.query(&format!("SELECT n FROM numbers WHERE node = {}", follower.id))?)?;
        ensure!(seen == written, "node {} shows {seen} instead of {written}", follower.id);
    }
    Ok(())
}

#[test]
fn clients_read_their_own_writes_on_followers() {
    // Replay waits for queries as long as they take.
    let builder = Cluster::builder().setting("max_standby_streaming_delay", "-1");
    run(test_name!(), builder, &expected(), |cluster, _| {
        prepare(cluster)?;
        let leader = cluster.leader()?;
        let followers = cluster.others(leader.id);
        leader.query(
            "CREATE TABLE numbers AS SELECT node, 0 AS n FROM generate_series(1, 3) node;
             GRANT ALL ON numbers TO app",
        )?;
        cluster.wait_caught_up(LONG_ENOUGH)?;
        let done = AtomicBool::new(false);
        thread::scope(|scope| {
            let vacuum = scope.spawn(|| {
                while !done.load(Relaxed) {
                    leader.query("VACUUM numbers")?;
                }
                Ok::<_, anyhow::Error>(())
            });
            let clients: Vec<_> =
                followers.iter().map(|node| scope.spawn(|| read_own_writes(leader, node))).collect();
            let read: Vec<_> = clients.into_iter().map(|client| client.join()).collect();
            done.store(true, Relaxed);
            for ended in read.into_iter().chain([vacuum.join()]) {
                ended.map_err(|_| anyhow!("a client panicked"))??;
            }
            Ok::<_, anyhow::Error>(())
        })
    });
}

/// Returns its argument as soon as replay waits for somebody's snapshot, which is the caller's.
const HOLD_UP_REPLAY: &str = "
    CREATE FUNCTION hold_up_replay(lsn pg_lsn) RETURNS pg_lsn LANGUAGE plpgsql AS $$
    BEGIN
        WHILE NOT EXISTS (SELECT FROM pg_stat_activity WHERE wait_event = 'RecoveryConflictSnapshot') LOOP
            PERFORM pg_sleep(0.01), pg_stat_clear_snapshot();
        END LOOP;
        RETURN lsn;
    END
    $$";

/// Replay has to remove rows that a client still sees, and the client waits for replay. It must not wait for the client, not even if
/// it has come to the rows before the client gave up its snapshot.
#[test]
fn who_waits_on_a_follower_does_not_hold_up_replay() {
    let builder = Cluster::builder().setting("max_standby_streaming_delay", "-1");
    run(test_name!(), builder, &expected(), |cluster, _| {
        prepare(cluster)?;
        let leader = cluster.leader()?;
        let follower = cluster.others(leader.id)[0];
        leader.query("CREATE TABLE t AS SELECT generate_series(1, 1000) n")?;
        leader.query(HOLD_UP_REPLAY)?;
        cluster.wait_caught_up(LONG_ENOUGH)?;
        for call in [
            "CALL biha.wait_for_lsn('END')",
            "CALL biha.wait_for_lsn(hold_up_replay('END'))",
            "DO $$BEGIN CALL biha.wait_for_lsn('END'); PERFORM FROM t; COMMIT; PERFORM FROM t; END$$",
        ] {
            follower.query("SELECT pg_wal_replay_pause()")?;
            let paused = "SELECT pg_get_wal_replay_pause_state()";
            follower.wait_value("a pause of replay", paused, "paused", LONG_ENOUGH)?;
            leader.query("UPDATE t SET n = n + 1")?;
            leader.query("VACUUM t")?;
            let end = leader.value("SELECT pg_current_wal_insert_lsn()")?;
            let waiting = Pending::start(follower, "", &call.replace("END'", &format!("{end}'")))?;
            waiting.expect_unanswered()?;
            follower.query("SELECT pg_wal_replay_resume()")?;
            waiting.answer().with_context(|| call)?;
        }

        let beyond = "CALL biha.wait_for_lsn('FFFFFFFF/0'";
        for (statement, state) in [
            (format!("{beyond}, '50 ms')"), "57014"),
            (format!("BEGIN; {beyond})"), "25001"),
            (format!("BEGIN; DO $$BEGIN {beyond}); END$$"), "25001"),
            (format!("{beyond}); SELECT 1"), "25001"),
        ] {
            let error = follower.query(&statement).err().with_context(|| format!("done: {statement}"))?;
            ensure!(sqlstate(&error).as_deref() == Some(state), "{error:#}");
        }
        leader.query(&format!("{beyond})")).map(drop)
    });
}

/// Runs a query with psql, which finds its server with the connection string.
fn psql(node: &Node, conninfo: &str, sql: &str) -> Result<String> {
    let said = run_program(node.program("psql").args([conninfo, "-XAtc", sql]))?;
    Ok(said.trim().to_owned())
}

#[test]
fn connection_strings_lead_to_the_right_server() {
    run(test_name!(), Cluster::builder(), &expected(), |cluster, _| {
        prepare(cluster)?;
        let leader = cluster.leader()?;
        let on_all_nodes = |call: &str| {
            let sql = format!("SET ROLE app; SELECT biha.{call}");
            let texts = cluster.nodes().iter().map(|node| node.value(&sql)).collect::<Result<Vec<_>>>()?;
            ensure!(texts.iter().all(|text| *text == texts[0]), "the nodes differ: {texts:?}");
            Ok(texts[0].clone())
        };
        let (writers, readers) =
            (on_all_nodes("conninfo('postgres')")?, on_all_nodes("conninfo('postgres', readers => true)")?);
        for (conninfo, is_standby) in [(&writers, "f"), (&readers, "t")] {
            ensure!(
                psql(leader, conninfo, "SELECT pg_is_in_recovery()")? == is_standby,
                "{conninfo} leads to the wrong server"
            );
        }
        // Without a database the client chooses one, as always.
        let without = on_all_nodes("conninfo()")?;
        ensure!(!without.contains("dbname"), "it is {without}");
        // Quotes and blanks in the name.
        leader.query("CREATE DATABASE \"it's one\"")?;
        let named = on_all_nodes("conninfo('it''s one')")?;
        ensure!(psql(leader, &named, "SELECT current_database()")? == "it's one", "{named}");

        let follower = cluster.others(leader.id)[0];
        leader.biha(&format!("SELECT biha.set_can_be_leader({}, false)", follower.id))?;
        let shorter = wait_until("all nodes to know it", LONG_ENOUGH, || {
            let text = on_all_nodes("conninfo('postgres')")?;
            ensure!(text != writers, "it still names all members");
            Ok(text)
        })?;
        ensure!(shorter.len() < writers.len(), "{shorter} instead of {writers}");
        ensure!(on_all_nodes("conninfo('postgres', true)")? == readers, "readers may use all members");
        Ok(())
    });
}
