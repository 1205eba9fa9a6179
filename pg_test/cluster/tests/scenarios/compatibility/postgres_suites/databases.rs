//! The databases that the suites leave, and the rule that holds for them after every operation.

use anyhow::{Context, Result, bail, ensure};
use biha_cluster_tests::client::{Rows, Session, query};
use biha_cluster_tests::cluster::Cluster;
use biha_cluster_tests::comparison::expect_same_data;
use biha_cluster_tests::node::Node;
use biha_cluster_tests::provision::client_addresses;
use biha_cluster_tests::run::run as run_program;
use biha_cluster_tests::wait::wait_until;

use super::suite::{Suite, TESTER};
use crate::common::LONG_ENOUGH;

/// The regression database and its copies.
pub const COPIES: [&str; 4] = ["regression", "by_wal", "by_files", "owned"];

/// Gives all objects to an ordinary role, except those that only a superuser can own.
const GIVE_TO_TENANT: &str = r"
    CREATE ROLE tenant LOGIN SUPERUSER;
    REASSIGN OWNED BY tester TO tenant;
    DO $$ DECLARE statement text; BEGIN
        FOR statement IN
            SELECT format('ALTER FOREIGN DATA WRAPPER %I OWNER TO tester', fdwname) FROM pg_foreign_data_wrapper
            UNION ALL SELECT format('ALTER EVENT TRIGGER %I OWNER TO tester', evtname) FROM pg_event_trigger
            UNION ALL SELECT format('ALTER DATABASE %I OWNER TO tester', datname) FROM pg_database
                WHERE datdba = 'tenant'::regrole AND datname <> current_database()
        LOOP EXECUTE statement; END LOOP;
    END $$;
    ALTER ROLE tenant NOSUPERUSER";

pub fn sql(node: &Node, database: &str, statements: &str) -> Result<Rows> {
    query(&node.address, database, statements, LONG_ENOUGH)
}

/// Creates the role that runs the suites and the database of contrib, and returns the leader.
pub fn prepare(cluster: &Cluster) -> Result<&Node> {
    let leader = cluster.settle()?;
    leader.query(&format!("CREATE ROLE {TESTER} SUPERUSER LOGIN"))?;
    leader.query("CREATE DATABASE contrib")?;
    for node in cluster.nodes() {
        node.prepend(
            "pg_hba.conf",
            &format!("host all {TESTER},tenant {} trust\n", client_addresses(cluster)),
        )?;
        node.query("SELECT pg_reload_conf()")?;
        wait_until("the new role and its rule", LONG_ENOUGH, || {
            Session::open_as(TESTER, &node.address, "postgres", LONG_ENOUGH).map(drop)
        })?;
    }
    Ok(leader)
}

/// Runs the regression suite and the suites of contrib, and makes the [`COPIES`].
pub fn create_all(cluster: &Cluster) -> Result<()> {
    let leader = prepare(cluster)?;
    let (mut tests, mut failed) = (0, Vec::new());
    for suite in [Suite::regression()].into_iter().chain(Suite::contrib()?) {
        let schedule = suite.schedule()?;
        tests += schedule.concat().len();
        failed.extend(suite.start(cluster, leader, &schedule)?.failed_tests()?);
    }
    ensure!(
        10 * failed.len() < tests,
        "the databases lack too much, because these tests have failed: {failed:?}"
    );
    make_copies(leader)
}

/// Makes the other [`COPIES`] of the regression database.
pub fn make_copies(leader: &Node) -> Result<()> {
    leader.query("CREATE DATABASE by_wal TEMPLATE regression STRATEGY wal_log")?;
    leader.query("CREATE DATABASE by_files TEMPLATE regression STRATEGY file_copy")?;
    leader.query(&format!("CREATE DATABASE owned TEMPLATE regression OWNER {TESTER}"))?;
    sql(leader, "owned", GIVE_TO_TENANT).map(drop)
}

/// Waits for the end of all repairs, compares the nodes' pages, and fails if a node is in doubt. Returns the leader.
pub fn expect_healthy<'a>(cluster: &'a Cluster, after: &str) -> Result<&'a Node> {
    let check = || {
        let leader = cluster.settle()?;
        ensure!(expect_same_data(cluster)? > 0, "no node was compared");
        for node in cluster.servers() {
            node.wait_biha_value("the standings", "SHOW biha.data_standings", "{}", LONG_ENOUGH)?;
        }
        Ok(leader)
    };
    check().with_context(|| format!("after {after}"))
}

pub fn expect_equal_dumps(cluster: &Cluster) -> Result<()> {
    let leader = cluster.settle()?;
    let expected = dump(leader)?;
    for node in cluster.others(leader.id) {
        let found = dump(node)?;
        if let Some((own, leaders)) = found.iter().zip(&expected).find(|(own, leaders)| own != leaders) {
            bail!("the dump of node {} has\n{own}\nwhere the leader's has\n{leaders}", node.id);
        }
        ensure!(
            found.len() == expected.len(),
            "the dump of node {} has another length than the leader's",
            node.id
        );
    }
    Ok(())
}

/// The lines of pg_dumpall, without the random key and the values of sequences, which the WAL logs in advance.
fn dump(node: &Node) -> Result<Vec<String>> {
    let mut command = node.program("pg_dumpall");
    command.args(["-h", &node.address.host, "-p", &node.address.port.to_string(), "-U", "postgres"]);
    let text = run_program(command.arg("--no-unlogged-table-data"))?;
    let varying = ["\\restrict ", "\\unrestrict ", "SELECT pg_catalog.setval("];
    Ok(text
        .lines()
        .filter(|line| !varying.iter().any(|start| line.starts_with(start)))
        .map(str::to_owned)
        .collect())
}
