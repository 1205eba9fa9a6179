//! Libraries that are loaded beside biha, and change what biha finds in the server.

use anyhow::{Result, ensure};
use biha_cluster_tests::client::{Session, sqlstate};
use biha_cluster_tests::cluster::Cluster;
use biha_cluster_tests::node::StopMode;
use biha_cluster_tests::scenario::run;
use biha_health::Code;

use crate::common::{LONG_ENOUGH, compile_library, expect_exit, fault_lines, wait_severity};

/// Like Citus, this library requires unused hooks, calls no other hook, and can write just before a commit.
const INNERMOST: &str = r#"
#include "postgres.h"
#include "access/xact.h"
#include "executor/executor.h"
#include "storage/large_object.h"
#include "tcop/utility.h"
#include "utils/guc.h"
#include "utils/snapmgr.h"
PG_MODULE_MAGIC;

static void write_late(XactEvent event, void *argument)
{
    if (event == XACT_EVENT_PRE_COMMIT && strcmp(application_name, "late") == 0)
    {
        PushActiveSnapshot(GetTransactionSnapshot());
        inv_create(InvalidOid);
        PopActiveSnapshot();
    }
}

PGDLLEXPORT void _PG_init(void)
{
    if (ExecutorStart_hook || ProcessUtility_hook)
        elog(ERROR, "this library must be the first");
    ExecutorStart_hook = standard_ExecutorStart;
    ProcessUtility_hook = standard_ProcessUtility;
    RegisterXactCallback(write_late, NULL);
}
"#;

/// Makes the server look like a release in which another lock has the place of `WALWriteLock`.
const RENAMER: &str = r#"
#include "postgres.h"
#include <sys/mman.h>
#include <unistd.h>
#include "fmgr.h"
#include "storage/lwlock.h"
#include "utils/wait_event.h"
PG_MODULE_MAGIC;

PGDLLEXPORT void _PG_init(void)
{
    char *name = (char *) GetLWLockIdentifier(PG_WAIT_LWLOCK, 8);

    if (mprotect(name - (uintptr_t) name % getpagesize(), getpagesize(), PROT_READ | PROT_WRITE | PROT_EXEC) == 0)
        name[0] = 'X';
}
"#;

/// Fails after the point at which a trial start ends, and leaves no file descriptor, as `io_method = io_uring` can.
const EXHAUSTER: &str = r#"
#include "postgres.h"
#include <fcntl.h>
#include <sys/resource.h>
#include "fmgr.h"
#include "storage/ipc.h"
PG_MODULE_MAGIC;

static void exhaust(void)
{
    setrlimit(RLIMIT_NOFILE, &(struct rlimit) {1024, 1024});
    while (open("/dev/null", O_RDONLY | O_CLOEXEC) >= 0);
    ereport(FATAL, errcode(ERRCODE_INSUFFICIENT_RESOURCES), errmsg("could not open a file: %m"));
}

PGDLLEXPORT void _PG_init(void)
{
    shmem_startup_hook = exhaust;
}
"#;

#[test]
fn a_start_that_uses_up_all_descriptors_is_undone() {
    run(test_name!(), Cluster::builder().nodes(1), &fault_lines(), |cluster, _| {
        let node = cluster.leader()?;
        compile_library(cluster, "exhauster", EXHAUSTER)?;
        let setting =
            format!("shared_preload_libraries=biha, {}", cluster.directory.join("exhauster").display());
        expect_exit(cluster, node, &["settings", "set", &setting], 0)?;
        node.stop(StopMode::Fast)?;
        node.start_unawaited()?;
        node.wait_log(0, "returns to the previous values", LONG_ENOUGH)?;
        ensure!(cluster.settle()?.value("SHOW shared_preload_libraries")? == "biha");
        Ok(())
    });
}

#[test]
fn the_gate_holds_beside_a_library_that_must_be_first() {
    run(test_name!(), Cluster::builder().nodes(2), &fault_lines(), |cluster, _| {
        compile_library(cluster, "innermost", INNERMOST)?;
        for node in cluster.nodes() {
            node.append("postgresql.auto.conf", "shared_preload_libraries = 'biha, ../innermost'\n")?;
            node.restart(StopMode::Fast)?;
        }
        let leader = cluster.settle()?;
        let session = Session::open(&leader.address, "postgres", LONG_ENOUGH)?;
        let late_write = "SELECT set_config('application_name', 'late', true)";
        session
            .query(&format!("SET default_transaction_read_only = off; CREATE TABLE t (); {late_write}"))?;
        cluster.others(leader.id)[0].stop(StopMode::Fast)?;
        leader.wait_value("the read-only default", "SHOW transaction_read_only", "on", LONG_ENOUGH)?;
        for (statement, code) in
            [("INSERT INTO t SELECT", "25006"), ("DROP TABLE t", "25006"), (late_write, "40000")]
        {
            let result = session.query(statement);
            ensure!(
                result.as_ref().err().and_then(sqlstate).as_deref() == Some(code),
                "{statement}: {result:?}"
            );
        }
        ensure!(leader.value("SELECT count(*) FROM pg_largeobject_metadata")? == "1");
        cluster.others(leader.id)[0].start().and_then(|()| cluster.settle().map(drop))
    });
}

#[test]
fn no_commit_is_acknowledged_without_a_quorum_if_another_library_is_first() {
    run(test_name!(), Cluster::builder().nodes(2), &fault_lines(), |cluster, _| {
        compile_library(cluster, "innermost", INNERMOST)?;
        for node in cluster.nodes() {
            node.append("postgresql.auto.conf", "shared_preload_libraries = '../innermost, biha'\n")?;
            node.restart(StopMode::Fast)?;
        }
        let leader = cluster.settle()?;
        let session = Session::open(&leader.address, "postgres", LONG_ENOUGH)?;
        let late_write = "SELECT set_config('application_name', 'late', true)";
        session.query("SET default_transaction_read_only = off; CREATE TEMP TABLE t (n int)")?;
        session.query(late_write)?;
        ensure!(leader.value("SELECT count(*) FROM pg_largeobject_metadata")? == "1");
        cluster.others(leader.id)[0].stop(StopMode::Fast)?;
        leader.wait_value("the read-only default", "SHOW transaction_read_only", "on", LONG_ENOUGH)?;
        // These transactions write no more than a commit record, so they need no quorum.
        for statement in ["SELECT 1", "SELECT pg_current_xact_id()", "INSERT INTO t VALUES (1)"] {
            session.query(statement)?;
        }
        let mark = leader.log_mark();
        let result = session.query(late_write);
        ensure!(result.is_err(), "the commit was acknowledged");
        leader.wait_log(mark, "WARNING:  terminating connection because", LONG_ENOUGH)?;
        cluster.others(leader.id)[0].start().and_then(|()| cluster.settle().map(drop))
    });
}

#[test]
fn changed_internals_fail_the_trial_start_and_are_reported() {
    run(test_name!(), Cluster::builder().nodes(1), &fault_lines(), |cluster, _| {
        let node = cluster.leader()?;
        let trial = || -> Result<String> { node.biha_value("SELECT coalesce(biha.check_start(), '')") };
        compile_library(cluster, "renamer", RENAMER)?;
        // A trial start has another working directory.
        let library = cluster.directory.join("renamer");
        node.append(
            "postgresql.auto.conf",
            &format!("shared_preload_libraries = '{}, biha'\n", library.display()),
        )?;
        ensure!(trial()?.contains(r#"lock 8 is "XALWrite""#), "{}", trial()?);
        node.restart(StopMode::Fast)?;
        wait_severity(node, Code::ServerIncompatible, "error", || Ok(()))?;
        ensure!(trial()?.is_empty(), "the node could not hand over: {}", trial()?);
        Ok(())
    });
}
