//! One cluster grows old: seeded random procedures of an operator are applied to it while an application writes.
//!
//! After each step the rows, the [other objects](inventory) and the settings agree with a model, a random retained point in time is restored, and `bihactl doctor` passes
//! once its remedies are applied. During some steps the backup repository is unavailable for a while. `SEED` and `STEPS` repeat a run.

mod inventory;
mod ledger;
mod life;
mod procedures;
pub mod repository;

use std::env;

use anyhow::Context;
use biha_cluster_tests::cluster::Cluster;
use biha_cluster_tests::need::{Need, require};
use biha_cluster_tests::random::Random;
use biha_cluster_tests::scenario::run;
use biha_cluster_tests::tools;

use self::life::Life;
use self::procedures::Procedure::{self, *};
use self::repository::Tool;
use crate::backups::restore_in_place::restore_lines;

/// A procedure occurs as often as it is listed.
const RANDOM_PROCEDURES: [Procedure; 21] = [
    Backup,
    Backup,
    Backup,
    Failover,
    Failover,
    Switchover,
    ReplaceNode,
    Rotate,
    ChangeSetting,
    SaveSettings,
    ApplySettings,
    ArchiveOutage,
    Database,
    Database,
    Prepare,
    ChangeLimits,
    RestoreInPlace,
    RestoreInPlace,
    RestoreAndUndo,
    RestoreLostCluster,
    OffAndOn,
];

fn grow_old(name: &str, tool: Tool, seed: u64, procedures: &[Procedure]) {
    require(Need::Mounts);
    let builder =
        if seed % 4 >= 2 { Cluster::builder().nodes(2).referee_with_wal() } else { Cluster::builder() };
    let builder = builder.small_segments().not_compared("the nodes are compared before they leave");
    run(name, builder, &restore_lines(), |cluster, figures| {
        let mut life = Life::begin(cluster, tool, seed)?;
        for (index, procedure) in procedures.iter().enumerate() {
            eprintln!("step {}: {procedure:?}", index + 1);
            life.step(*procedure).with_context(|| {
                format!(
                    "seed {seed} has failed at step {} of this sequence: {:?}",
                    index + 1,
                    &procedures[..=index]
                )
            })?;
        }
        figures.note("steps", procedures.len());
        figures.note("restored points", life.restored_points);
        figures.note("refused backups", life.refused_backups);
        figures.note("repetitions", life.repetitions);
        life.leave()
    });
}

fn pgbackrest() -> Tool {
    Tool::PgBackRest(tools::program("pgbackrest"))
}

#[test]
fn a_short_life_with_a_plain_archive() {
    grow_old(
        test_name!(),
        Tool::Plain,
        1,
        &[Database, Prepare, Failover, Backup, Database, RestoreLostCluster, OffAndOn],
    );
}

#[test]
fn a_short_life_with_pgbackrest() {
    grow_old(
        test_name!(),
        pgbackrest(),
        2,
        &[SaveSettings, ChangeLimits, Backup, RestoreAndUndo, RestoreInPlace, ApplySettings, Backup],
    );
}

/// Odd numbers use a plain archive, and have a major upgrade. Debian 12's pgBackRest supports no later PostgreSQL.
fn long_life(name: &str, number: u64) {
    let variable = |name| env::var(name).ok().and_then(|value| value.parse::<u64>().ok());
    let seed = variable("SEED").unwrap_or(0) * 100 + number;
    let mut random = Random::new(seed);
    // The sequence is drawn in full, so that a smaller STEPS repeats its beginning.
    let mut procedures =
        Vec::from_iter((0..1000).map(|_| RANDOM_PROCEDURES[random.index(RANDOM_PROCEDURES.len())]));
    let tool = if number % 2 == 1 {
        require(Need::LaterPostgres);
        procedures[5 + random.index(40)] = MajorUpgrade;
        Tool::Plain
    } else {
        pgbackrest()
    };
    procedures.truncate(variable("STEPS").map_or(50, |steps| steps as usize));
    grow_old(name, tool, seed, &procedures);
}

macro_rules! long_lives {
    ($($name:ident $number:literal),*) => {$(
        #[test]
        #[ignore = "takes minutes; make soak SOAK=aging"]
        fn $name() {
            long_life(test_name!(), $number);
        }
    )*};
}

long_lives!(
    long_life_01 1, long_life_02 2, long_life_03 3, long_life_04 4, long_life_05 5,
    long_life_06 6, long_life_07 7, long_life_08 8, long_life_09 9, long_life_10 10
);
