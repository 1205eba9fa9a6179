//! Extensions with their own types, index methods or storage go through crashes and through all operations.

use std::fs;

use anyhow::{Result, ensure};
use biha_cluster_tests::cluster::{Builder, Cluster};
use biha_cluster_tests::need::{Need, require};
use biha_cluster_tests::node::Node;
use biha_cluster_tests::random::Random;
use biha_cluster_tests::run::run as run_program;
use biha_cluster_tests::scenario::run;
use biha_cluster_tests::tools::{Running, external};

use super::crashes::{expect_repairs, kill_during, seeded};
use super::databases::{COPIES, expect_healthy, make_copies, prepare, sql};
use super::operations::{go_through_operations, go_through_upgrade};
use super::suite::TESTER;
use super::{builder, lines};
use crate::common::LONG_ENOUGH;

const CRASHES: usize = 8;

/// A script for pgbench that inserts, updates and deletes rows of the table `items`, and sometimes maintains its indexes.
const CHANGES: &str = r"
    \set choice random(0, 19)
    INSERT INTO items (n) SELECT 0 FROM generate_series(1, 40);
    UPDATE items SET n = n + 1, value = DEFAULT WHERE id % 100 = :choice;
    DELETE FROM items WHERE id < (SELECT max(id) FROM items) - 1000;
    \if :choice < 5
        VACUUM items;
    \elif :choice = 5
        REINDEX TABLE items;
    \endif
";

struct Extension {
    name: &'static str,
    /// Whether the library must be in `shared_preload_libraries`.
    is_preloaded: bool,
    /// Creates the table `items`, with the columns `id`, `n` and `value`.
    schema: &'static str,
    /// Statements that follow [`CHANGES`].
    further_changes: &'static str,
    /// A query that uses the extension's index.
    search: &'static str,
}

const PGVECTOR: Extension = Extension {
    name: "vector",
    is_preloaded: false,
    schema: "CREATE TABLE items (id serial PRIMARY KEY, n int, value vector(3) DEFAULT ARRAY[random(), random(), random()]::vector);
             INSERT INTO items (n) SELECT 0 FROM generate_series(1, 1000);
             CREATE INDEX ON items USING hnsw (value vector_l2_ops) WITH (m = 4, ef_construction = 8);
             CREATE INDEX ON items USING ivfflat (value vector_cosine_ops) WITH (lists = 5);
             CREATE UNLOGGED TABLE cache AS TABLE items;
             CREATE INDEX ON cache USING hnsw (value vector_l2_ops) WITH (m = 4, ef_construction = 8)",
    further_changes: "",
    search: "(SELECT id FROM items ORDER BY value <-> '[0.5,0.5,0.5]' LIMIT 10)
             UNION ALL (SELECT id FROM items ORDER BY value <=> '[0.5,0.5,0.5]' LIMIT 10)",
};

const POSTGIS: Extension = Extension {
    name: "postgis",
    is_preloaded: false,
    schema: "CREATE TABLE items (id serial PRIMARY KEY, n int,
                 value geometry(Point, 4326) DEFAULT ST_Point(80 * random(), 80 * random(), 4326),
                 area geometry GENERATED ALWAYS AS (CASE WHEN id % 50 = 0 THEN ST_Buffer(value, 1, 200) END) STORED);
             INSERT INTO items (n) SELECT 0 FROM generate_series(1, 1000);
             CREATE INDEX ON items USING gist (value);
             CREATE INDEX ON items USING spgist (value);
             CREATE INDEX ON items USING brin (value) WITH (pages_per_range = 2);
             CREATE INDEX ON items USING gist ((value::geography));
             CREATE INDEX ON items USING gist (ST_Transform(value, 3857))",
    further_changes: "",
    search: "SELECT id FROM items ORDER BY value <-> ST_Point(40, 40, 4326) LIMIT 10",
};

const TIMESCALEDB: Extension = Extension {
    name: "timescaledb",
    is_preloaded: true,
    schema: "CREATE TABLE items (id serial PRIMARY KEY, n int, value float8 DEFAULT random());
             SELECT create_hypertable('items', by_range('id', 200));
             INSERT INTO items (n) SELECT 0 FROM generate_series(1, 1000);
             CREATE INDEX ON items (value)",
    further_changes: "SELECT max(id) - 1000 AS oldest FROM items \\gset\nSELECT drop_chunks('items', older_than => :oldest);",
    search: "SELECT id FROM items ORDER BY value LIMIT 10",
};

impl Extension {
    fn builder(&self) -> Builder {
        external("extensions");
        require(Need::Extension(self.name.into()));
        if !self.is_preloaded {
            return builder();
        }
        // TimescaleDB's worker for a database would prevent its copy, so only the launcher may run. No telemetry must be sent.
        let builder = builder()
            .setting("timescaledb.max_background_workers", "1")
            .setting("timescaledb.telemetry_level", "off");
        builder.setting("shared_preload_libraries", &format!("biha, {}", self.name))
    }

    fn create<'a>(&self, cluster: &'a Cluster) -> Result<&'a Node> {
        let leader = prepare(cluster)?;
        // The operations expect changes in this database too, which has no extension.
        sql(leader, "contrib", "CREATE TABLE numbers AS SELECT generate_series(1, 10) AS n")?;
        leader.query("CREATE DATABASE regression")?;
        sql(leader, "regression", &format!("CREATE EXTENSION {}", self.name))?;
        sql(leader, "regression", &format!("SET ROLE {TESTER}; {}", self.schema))?;
        Ok(leader)
    }

    /// Kills the leader during the changes, and makes further changes on the new leader before the crashed node returns.
    fn crash(&self, cluster: &Cluster, random: &mut Random) -> Result<()> {
        let script = cluster.directory.join("changes.sql");
        fs::write(&script, [CHANGES, self.further_changes].concat())?;
        let seed = random.below(1 << 30);
        let pgbench = |node: &Node, limit: &str| {
            let mut command = node.program("pgbench");
            command.args(["-h", &node.address.host, "-p", &node.address.port.to_string(), "-U", TESTER]);
            command
                .args(["-n", limit, &format!("--random-seed={seed}"), "-f"])
                .arg(&script)
                .arg("regression");
            command
        };
        let old = cluster.settle()?;
        let _load = Running::start(&mut pgbench(old, "--time=3600"), &cluster.directory.join("pgbench"))?;
        kill_during(old, random, || false)?;
        run_program(&mut pgbench(cluster.wait_leader_other_than(old.id, LONG_ENOUGH)?, "--transactions=3"))?;
        old.start_unawaited()
    }

    fn expect_equal_search_results(&self, cluster: &Cluster, database: &str) -> Result<()> {
        let search = format!("SET enable_seqscan = off; {}", self.search);
        let leader = cluster.settle()?;
        let expected = sql(leader, database, &search)?;
        ensure!(expected.len() >= 10, "the index of {database} finds only {expected:?}");
        for node in cluster.others(leader.id) {
            let found = sql(node, database, &search)?;
            ensure!(
                found == expected,
                "node {} finds {found:?} in {database}, and the leader {expected:?}",
                node.id
            );
        }
        Ok(())
    }
}

fn crash_and_operate(name: &str, extension: &Extension) {
    let create = |cluster: &Cluster, figures: &mut _| {
        let mut random = seeded(1, figures)?;
        extension.create(cluster)?;
        for number in 1..=CRASHES {
            extension.crash(cluster, &mut random)?;
            expect_healthy(cluster, &format!("crash {number}"))?;
            extension.expect_equal_search_results(cluster, "regression")?;
        }
        expect_repairs(cluster, CRASHES, figures)?;
        make_copies(cluster.settle()?)
    };
    let update = |rows| {
        format!("UPDATE items SET n = n WHERE id IN (SELECT id FROM items ORDER BY id DESC LIMIT {rows})")
    };
    go_through_operations(name, extension.builder(), create, update);
}

fn upgrade(name: &str, extension: &Extension) {
    require(Need::LaterPostgres);
    run(name, extension.builder().nodes(2), &lines(), |cluster, _| {
        make_copies(extension.create(cluster)?)?;
        go_through_upgrade(cluster)?;
        COPIES.iter().try_for_each(|database| extension.expect_equal_search_results(cluster, database))
    });
}

#[test]
fn pgvector_goes_through_crashes_and_operations() {
    crash_and_operate(test_name!(), &PGVECTOR);
}

#[test]
fn postgis_goes_through_crashes_and_operations() {
    crash_and_operate(test_name!(), &POSTGIS);
}

#[test]
fn timescaledb_goes_through_crashes_and_operations() {
    crash_and_operate(test_name!(), &TIMESCALEDB);
}

#[test]
fn pgvector_goes_through_a_major_upgrade() {
    upgrade(test_name!(), &PGVECTOR);
}

#[test]
fn postgis_goes_through_a_major_upgrade() {
    upgrade(test_name!(), &POSTGIS);
}
