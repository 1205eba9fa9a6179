//! The pause of writes through HAProxy if the primary restarts slowly, because its shutdown waits for the archive.

use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::{Duration, Instant};
use std::{fs, thread};

use anyhow::{Result, anyhow, ensure};
use biha_cluster_tests::client::query;
use biha_cluster_tests::cluster::Replication;
use biha_cluster_tests::entry_points::{HAPROXY, local};
use biha_cluster_tests::scenario::run;
use biha_cluster_tests::wait::{LONG_ENOUGH, judges_times};

use super::deployment::{Deployment, HAPROXY_WITH_FASTINTER, Member};
use super::{PAGE, PAUSE, hosts};
use crate::common::fault_lines;
use crate::documentation::manual;

const WRITE_INTERVAL: Duration = Duration::from_millis(100);
/// HAProxy may mark the server down at the last moment, and then needs this long to mark it up.
const LAST_CHECKS: Duration = Duration::from_secs(9);

/// The longest time between two commits, until writes have worked for [`LAST_CHECKS`] after the conversion.
fn longest_pause(port: u16, is_converted: &AtomicBool) -> Result<Duration> {
    let (mut last, mut longest, mut end) = (Instant::now(), Duration::ZERO, None);
    while end.is_none_or(|end| last < end) {
        if query(&local(port), "postgres", "INSERT INTO writes DEFAULT VALUES", Duration::from_secs(1))
            .is_ok()
        {
            longest = longest.max(last.elapsed());
            last = Instant::now();
        }
        ensure!(last.elapsed() < LONG_ENOUGH, "no write passes port {port}");
        end = end.or(is_converted.load(Relaxed).then(|| Instant::now() + LAST_CHECKS));
        thread::sleep(WRITE_INTERVAL);
    }
    Ok(longest)
}

fn convert_with_slow_archive(name: &str, seconds: u64) {
    run(name, hosts(), &fault_lines(), |cluster, figures| {
        // The last line of postmaster.pid is the server's status.
        let own = format!(
            "    archive_mode: 'on'\n    archive_command: 'tail -n 1 postmaster.pid >>archived; case %f in 00000001*) sleep {seconds}; esac'\n"
        );
        let mut patroni =
            Deployment::start_members(cluster, "", &[Member { own, ..Member::default() }], None)?;
        let (commands, node) = (manual::commands(PAGE, "## Converting the cluster"), cluster.node(1));
        patroni.type_command(cluster, 1, &commands[PAUSE].1)?;
        for _ in 0..2 {
            node.query("CREATE TABLE IF NOT EXISTS writes (); INSERT INTO writes DEFAULT VALUES; SELECT pg_switch_wal()")?;
        }
        let is_converted = &AtomicBool::new(false);
        thread::scope(|scope| {
            let writers = [HAPROXY, HAPROXY_WITH_FASTINTER]
                .map(|port| scope.spawn(move || longest_pause(port, is_converted)));
            let conversion = patroni.type_command(cluster, 1, &commands[PAUSE + 1].1);
            is_converted.store(true, Relaxed);
            conversion?;
            for (writer, name) in writers.into_iter().zip(["pause with rise 2", "with fastinter and rise 4"])
            {
                let pause = writer.join().map_err(|_| anyhow!("a writer has panicked"))??;
                figures.time(name, pause);
                let delay = Duration::from_secs(seconds);
                ensure!(
                    pause >= delay && (pause <= delay + LAST_CHECKS || !judges_times()),
                    "{name}: {pause:?}"
                );
            }
            Ok(())
        })?;
        let archived = fs::read_to_string(node.data.join("archived"))?;
        ensure!(
            archived.matches("stopping").count() == 1,
            "the shutdown has archived the backlog: {archived}"
        );
        cluster.builder.replication = Replication::Biha;
        Ok(())
    });
}

#[test]
fn writes_resume_after_a_restart_of_5_seconds() {
    convert_with_slow_archive(test_name!(), 5);
}

#[test]
fn writes_resume_after_a_restart_of_10_seconds() {
    convert_with_slow_archive(test_name!(), 10);
}
