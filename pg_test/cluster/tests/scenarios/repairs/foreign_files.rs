//! Links, sockets, read-only files and other people's directories in a data directory neither stop a rewind nor are
//! changed by it.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs::{self, Permissions};
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::os::unix::net::UnixListener;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use biha_cluster_tests::cluster::Cluster;
use biha_cluster_tests::logs::expect;
use biha_cluster_tests::node::{Node, StopMode};
use biha_cluster_tests::run::run as run_program;
use biha_cluster_tests::scenario::run;
use biha_cluster_tests::wait::wait_until;

use crate::common::{IN_PLACE, LONG_ENOUGH, diverge, failover_lines};
use crate::repairs::rewind_interrupted::expect_nothing_left;

/// Inode and mode of each foreign file of a node.
type Foreign = BTreeMap<OsString, (u64, u32)>;

/// Runs a script as the server's user, in the node's data directory.
fn shell(node: &Node, script: &str) -> Result<()> {
    let script = format!("set -e; cd '{}'; {script}", node.data.display());
    run_program(node.runner.command("sh").args(["-c", &script])).map(drop)
}

/// Makes a directory that the server cannot read, as mkfs does.
fn lost_and_found(place: &Path) -> Result<()> {
    let directory = place.join("lost+found");
    fs::create_dir(&directory)?;
    Ok(fs::set_permissions(&directory, Permissions::from_mode(0o000))?)
}

/// Creates a tablespace that has another directory on each node, with a lost+found in it, and a table "there" of 1000
/// rows. Gives the tablespace's number. The cluster must allow tablespaces in place, because all nodes are on one
/// machine.
pub fn tablespace_elsewhere(cluster: &Cluster) -> Result<String> {
    let leader = cluster.leader()?;
    leader.query("CREATE TABLESPACE elsewhere LOCATION ''")?;
    cluster.wait_caught_up(LONG_ENOUGH)?;
    let number = leader.value("SELECT oid FROM pg_tablespace WHERE spcname = 'elsewhere'")?;
    for node in cluster.nodes() {
        let place = cluster.directory.join(format!("elsewhere{}", node.id));
        let (here, place) = (format!("pg_tblspc/{number}"), place.display());
        wait_until("the tablespace", LONG_ENOUGH, || {
            shell(node, &format!("test -d {here}/PG_* && mkdir '{place}' && mv {here}/PG_* '{place}'"))
        })?;
        shell(node, &format!("rmdir {here} && ln -s '{place}' {here}"))?;
        lost_and_found(&cluster.directory.join(format!("elsewhere{}", node.id)))?;
    }
    leader.query("CREATE TABLE there TABLESPACE elsewhere AS SELECT generate_series(1, 1000) n")?;
    cluster.wait_caught_up(LONG_ENOUGH)?;
    Ok(number)
}

/// The directory of the tablespace has `postgresqls` directories of PostgreSQL's and lost+found, and nothing else.
pub fn expect_names(place: &Path, postgresqls: usize) -> Result<()> {
    let names: Vec<OsString> =
        fs::read_dir(place)?.map(|entry| Ok(entry?.file_name())).collect::<Result<_>>()?;
    let known = names.iter().filter(|name| name.to_string_lossy().starts_with("PG_")).count();
    ensure!(known == postgresqls && names.len() == known + 1, "{} has {names:?}", place.display());
    Ok(())
}

/// Lets the leader's WAL diverge and kills it, so that another node leads.
fn depose<'a>(cluster: &Cluster, old: &'a Node) -> Result<&'a Node> {
    diverge(old, 1000)?;
    old.kill_all()?;
    cluster.wait_leader_other_than(old.id, LONG_ENOUGH)?;
    Ok(old)
}

/// The node was rewound, and not copied, and follows.
fn expect_rewound(cluster: &Cluster, node: &Node, mark: u64) -> Result<()> {
    cluster.wait_healthy(LONG_ENOUGH)?;
    node.wait_log(mark, "rewinding before the restart in place", LONG_ENOUGH)?;
    ensure!(!node.log_since(mark)?.contains("re-cloning"), "it was copied");
    ensure!(node.value("SELECT to_regclass('only_here') IS NULL")? == "t", "it was not rewound");
    expect_nothing_left(node)
}

/// Makes files that the server cannot read.
fn unreadable(node: &Node) -> Result<()> {
    shell(node, "ln -s . itself; mkfifo pipe")?;
    drop(UnixListener::bind(node.data.join("socket"))?);
    lost_and_found(&node.data)?;
    lost_and_found(&node.data.join("pg_wal"))?;
    fs::write(node.data.join("roots.key"), "secret")?;
    Ok(fs::set_permissions(node.data.join("roots.key"), Permissions::from_mode(0o000))?)
}

/// Makes foreign files of all other kinds that a data directory may have, and gives the state of all foreign files.
fn litter(cluster: &Cluster, node: &Node) -> Result<Foreign> {
    let beside = cluster.directory.join(format!("of{}", node.id));
    shell(
        node,
        &format!(
            "mkdir '{0}' '{0}/log' folder; mv pg_wal '{0}/wal'; ln -s '../{1}/wal' pg_wal; ln -s '{0}/log' log; \
             ln -sf /dev/null postgresql.auto.conf; ln -s nowhere dangling; echo x >folder/notes; \
             chmod 0440 postgresql.conf pg_hba.conf; chmod 0550 folder",
            beside.display(),
            beside.file_name().context("no name")?.to_string_lossy(),
        ),
    )?;
    foreign(node)
}

fn foreign(node: &Node) -> Result<Foreign> {
    let names = [
        "folder",
        "log",
        "postgresql.auto.conf",
        "postgresql.conf",
        "pg_hba.conf",
        "dangling",
        "itself",
        "pipe",
        "socket",
        "lost+found",
        "roots.key",
        "pg_wal",
        "pg_wal/lost+found",
        "folder/notes",
    ];
    let look = |name: &str| {
        let found = node.data.join(name).symlink_metadata().with_context(|| format!("{name} is gone"))?;
        Ok((name.into(), (found.ino(), found.mode())))
    };
    names.into_iter().map(look).collect()
}

/// The directory above the data directory cannot be written, so nothing can be kept there during the rewind.
#[test]
fn a_rewind_takes_the_databases_files_only() {
    let builder = Cluster::builder().setting("allow_in_place_tablespaces", "on");
    let lines: Vec<_> = failover_lines().into_iter().chain([IN_PLACE]).collect();
    run(test_name!(), builder, &lines, |cluster, _| {
        let number = tablespace_elsewhere(cluster)?;
        // The new leader, against which the old one is rewound, has such files as well.
        cluster.nodes().iter().try_for_each(unreadable)?;
        let old = depose(cluster, cluster.leader()?)?;
        let before = litter(cluster, old)?;
        let place = fs::read_link(old.data.join("pg_tblspc").join(&number))?;
        let mark = old.log_mark();
        let parent = fs::metadata(&cluster.directory)?.permissions();
        fs::set_permissions(&cluster.directory, Permissions::from_mode(0o555))?;
        let rewound = old.start().and_then(|()| expect_rewound(cluster, old, mark));
        fs::set_permissions(&cluster.directory, parent)?;
        rewound?;
        ensure!(foreign(old)? == before, "was {before:?}\nand is {:?}", foreign(old)?);
        ensure!(old.value("SELECT count(*) FROM there")? == "1000", "the tablespace's rows are not there");
        expect_names(&place, 1)?;
        // The WAL of lost transactions is kept inside the data directory, as nothing can be written beside it.
        let lost = old.biha_value("SELECT DISTINCT wal_directory FROM biha.lost_transactions()")?;
        ensure!(Path::new(&lost).starts_with(old.data.join("pg_biha/lost")), "it is kept in {lost}");
        Ok(())
    });
}

/// pg_rewind copies the leader's control file, with which the node's own pages could not be read.
#[test]
fn a_node_with_other_checksums_is_copied_and_not_rewound() {
    // bihactl makes this setting where there are no checksums.
    let builder = Cluster::builder().setting("wal_log_hints", "on");
    run(test_name!(), builder, &failover_lines(), |cluster, _| {
        let old = cluster.leader()?;
        for node in cluster.others(old.id) {
            node.stop(StopMode::Fast)?;
            run_program(node.program("pg_checksums").arg("--disable").arg("-D").arg(&node.data))?;
            node.start()?;
        }
        cluster.wait_healthy(LONG_ENOUGH)?;
        ensure!(cluster.leader()?.id == old.id, "node {} does not lead any more", old.id);
        let mark = depose(cluster, old)?.log_mark();
        old.start()?;
        old.wait_log(
            mark,
            "data checksums are enabled on only one of the leader and this node",
            LONG_ENOUGH,
        )?;
        cluster.wait_healthy(LONG_ENOUGH)?;
        ensure!(old.value("SHOW data_checksums")? == "off", "it has checksums of its own");
        ensure!(old.value("SELECT to_regclass('only_here') IS NULL")? == "t", "it has its own rows");
        expect_nothing_left(old)
    });
}

/// Version 0.1.0 left a rewind unfinished in two ways: as a stub with the data beside it, and as a closed data
/// directory that has the leader's configuration, with the node's own files beside it. For the second one the
/// operator has to run a command.
#[test]
fn rewinds_that_0_1_0_left_unfinished_become_copies() {
    let name = test_name!();
    let closed = expect("FATAL:  data directory *has invalid permissions", "it is closed");
    let missing =
        expect("WARNING:  created directory * again", "that release moved empty directories away too");
    let lines: Vec<_> = failover_lines().into_iter().chain([closed, missing]).collect();
    run(name, Cluster::builder(), &lines, |cluster, _| {
        let old = depose(cluster, cluster.leader()?)?;
        shell(
            old,
            "left=$PWD.biha-rewind; mkdir -m 700 \"$left\"
             for name in base global pg_[cdlmnrstwx]* PG_VERSION; do mv \"$name\" \"$left\"; done
             mkdir global; cp \"$left/PG_VERSION\" .; cp \"$left/global/pg_control\" global; : >biha.stub",
        )?;
        expect_copied(cluster, old)?;
        let left = old.data.with_extension("biha-rewind");
        ensure!(!left.exists(), "{} is left", left.display());

        let closed = cluster.others(cluster.leader()?.id).into_iter().find(|node| node.id != old.id);
        let closed = closed.context("there is no third node")?;
        closed.stop(StopMode::Fast)?;
        shell(
            closed,
            "left=$PWD.biha-rewind; mkdir -m 700 \"$left\"
             cp -a pg_biha pg_hba.conf pg_ident.conf postgresql* \"$left\"
             rm -r pg_biha base; : >postgresql.conf; chmod 701 .",
        )?;
        ensure!(closed.start().is_err(), "it was started on a half-rewound directory");
        // The command is the one of the manual.
        shell(closed, "cp -a \"$PWD.biha-rewind/.\" . && touch biha.stub && chmod 700 .")?;
        expect_copied(cluster, closed)
    });
}

fn expect_copied(cluster: &Cluster, node: &Node) -> Result<()> {
    let mark = node.log_mark();
    node.start()?;
    node.wait_log(mark, "a rewind of this node was interrupted: re-cloning instead", LONG_ENOUGH)?;
    cluster.wait_healthy(LONG_ENOUGH)?;
    ensure!(node.value("SELECT to_regclass('only_here') IS NULL")? == "t", "it has its own rows");
    ensure!(!node.data.join("biha.stub").exists(), "the stub is left");
    expect_nothing_left(node)
}
