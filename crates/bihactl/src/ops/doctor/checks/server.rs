//! Whether a server would start again, and what it runs on: software and clock.

use std::collections::BTreeSet;
use std::path::Path;

use biha_health::releases::{CORRECT_INCREMENTAL_BACKUPS, has_faulty_incremental_backups};

use super::{Code, Judged, Obstacle, Subject, differences};
use crate::conf::{BIHA_CONF_FILE, insert_include};
use crate::hint::bihactl;
use crate::sql::version::is_older;
use crate::sql::{Answer, Clock, Collation, Settings};
use crate::terminal::render;

/// By how many seconds clocks may differ.
const CLOCK_DIFFERENCE: f64 = 1.0;

pub(super) fn configuration_files(subject: &Subject<'_>) -> Answer<Judged> {
    if let Some(settings) = subject.facts.settings.as_ref().ok().filter(|settings| lacks_identity(settings)) {
        let path = |name: &str| Path::new(settings.values.get(name).map_or("", String::as_str));
        let fault = missing_identity(path("config_file"), path("data_directory"));
        let mut judged = Judged::default();
        judged.fail(
            Code::ConfigurationError,
            fault.text,
            format!("{} Then, as superuser there: SELECT pg_reload_conf()", fault.advice),
        );
        return Ok(judged);
    }
    let mut judged = judge_configuration(subject.facts.configuration_errors.as_ref()?);
    // The advice for an error ends with a reload already.
    if judged.problems.is_empty() {
        judged.problems.extend(differences::unloaded_files(&subject.facts.configuration));
    }
    Ok(judged)
}

/// Have the settings of postgresql.biha.conf vanished from the files? They then count as waiting for a restart.
fn lacks_identity(settings: &Settings) -> bool {
    ["biha.id", "biha.host"].iter().all(|name| settings.waiting.iter().any(|waiting| waiting == name))
}

/// The finding for configuration files that lack biha's settings. The settings do not reveal which file has changed.
pub fn missing_identity(config_file: &Path, pgdata: &Path) -> Obstacle {
    let file = if config_file.parent() == Some(pgdata) {
        BIHA_CONF_FILE.into()
    } else {
        pgdata.join(BIHA_CONF_FILE)
    };
    let line = insert_include(b"", &file.to_string_lossy());
    Obstacle {
        text: format!(
            "the configuration files lack biha.id: either \"{}\" does not include {BIHA_CONF_FILE}, or that file has lost its settings",
            config_file.display()
        ),
        advice: format!(
            "The server would start without biha. If {BIHA_CONF_FILE} lacks biha.id, restore that file, or copy it from \
             another node and adapt biha.id, biha.host, biha.port, biha.site, port, listen_addresses and cluster_name. Otherwise append this \
             line to the main file, and to the template that it is generated from: \"{}\".",
            String::from_utf8_lossy(&line).trim_end()
        ),
    }
}

fn judge_configuration(errors: &[String]) -> Judged {
    let mut judged = Judged::seen("no errors");
    for error in errors {
        judged.fail(
            Code::ConfigurationError,
            error,
            "A failover restarts the old leader, and a server does not start with this error. Correct \
             it; then, as superuser there: SELECT pg_reload_conf()",
        );
    }
    judged
}

pub(super) fn biha_version(subject: &Subject<'_>) -> Answer<Judged> {
    let own = subject.facts.versions.as_ref()?;
    let running = own.running.as_deref().ok_or("the server does not run biha 0.7.0 or later")?;
    let all = subject
        .cluster
        .answering()
        .filter_map(|(node, facts)| Some((node.id, facts.versions.as_ref().ok()?.installed.as_str())));
    let newest = all.reduce(|newest, other| if is_older(newest.1, other.1) { other } else { newest });
    let leads = subject.cluster.leader().is_ok_and(|(leader, _)| leader.id == subject.node.id);
    // The SQL objects are replicated, so it is enough to check the leader's.
    let objects = leads.then_some(own.objects.as_str());
    Ok(judge_biha(running, &own.installed, objects, newest))
}

/// Names only the next step of an upgrade. For example, the update of the SQL objects fails until the leader has been restarted.
fn judge_biha(running: &str, installed: &str, objects: Option<&str>, newest: Option<(i32, &str)>) -> Judged {
    let mut judged = Judged::seen(running);
    if let Some((node, newest)) = newest.filter(|(_, newest)| is_older(installed, newest)) {
        judged.warn(
            Code::VersionOutdated,
            format!("biha {installed} is installed, and {newest} on node {node}"),
            format!(
                "A failover would change the leader's version. Install {newest} here, too; then: {}",
                bihactl("restart --rolling")
            ),
        );
    } else if running != installed {
        judged.warn(
            Code::VersionOutdated,
            format!("it runs biha {running}, but {installed} is installed"),
            format!("The server loads that version at its next restart: {}", bihactl("restart --rolling")),
        );
    } else if let Some(objects) = objects.filter(|objects| is_older(objects, installed)) {
        judged.warn(
            Code::VersionOutdated,
            format!("biha {installed} is installed, but its SQL objects are those of {objects}"),
            "Newer functions are missing on all nodes. In biha_db on the leader: ALTER EXTENSION biha UPDATE",
        );
    }
    judged
}

pub(super) fn postgresql_version(subject: &Subject<'_>) -> Answer<Judged> {
    let own = subject.facts.versions.as_ref()?;
    let all = subject.cluster.with_data();
    let all = all.filter_map(|(node, facts)| Some((node.id, facts.versions.as_ref().ok()?)));
    let newest = all.max_by_key(|(_, versions)| versions.number);
    let mut judged = Judged::seen(&own.postgresql);
    if let Some((node, newest)) = newest.filter(|(_, newest)| newest.number > own.number) {
        judged.warn(
            Code::VersionOutdated,
            format!("it runs {}, and node {node} runs {}", own.postgresql, newest.postgresql),
            format!(
                "A failover could bring back bugs that are fixed in the newer version. Install {} \
                 here, too; then: {}",
                newest.postgresql,
                bihactl("restart --rolling")
            ),
        );
    }
    let summarizes = subject.facts.configuration.value("summarize_wal") == Some("on");
    if summarizes && has_faulty_incremental_backups(own.number.cast_unsigned()) {
        judged.warn(
            Code::IncrementalBackupsFaulty,
            format!("summarize_wal is on, and incremental backups of {} can restore wrong rows", own.postgresql),
            format!(
                "biha refuses an incremental backup across a restart or a change of leader, and after some truncations. Install PostgreSQL \
                 {CORRECT_INCREMENTAL_BACKUPS} or a later release, and take a new full backup."
            ),
        );
    }
    Ok(judged)
}

pub(super) fn collations(subject: &Subject<'_>) -> Answer<Judged> {
    let leader = subject.cluster.leader().ok().and_then(|(leader, facts)| {
        (leader.id != subject.node.id).then_some(facts.collations.as_ref().ok()?)
    });
    Ok(judge_collations(subject.facts.collations.as_ref()?, leader.map(Vec::as_slice), subject.node.id))
}

/// `leader` has the leader's collations, if that is another node.
fn judge_collations(own: &[Collation], leader: Option<&[Collation]>, node: i32) -> Judged {
    let mut judged = Judged::seen("same versions as when the indexes were built");
    let version = own.iter().map(|collation| collation.actual.as_str()).next();
    judged.seen.extend(version.map(|version| format!(", version {version}")));
    for Collation { database, recorded, actual } in own {
        let leaders = leader.and_then(|all| all.iter().find(|collation| collation.database == *database));
        match leaders {
            // What is wrong on the leader, too, is said there.
            Some(leaders) if leaders.actual == *actual => {}
            Some(leaders) => judged.fail(
                Code::CollationDiffers,
                format!(
                    "database \"{database}\" uses collation version {actual} here, and {} on the leader",
                    leaders.actual
                ),
                format!(
                    "Index scans miss rows on this node, and once it leads, unique indexes allow \
                     duplicates. Install the same release of the operating system; until then: SELECT \
                     biha.set_can_be_leader({node}, false)"
                ),
            ),
            None if actual == recorded => {}
            None => judged.warn(
                Code::CollationDiffers,
                format!(
                    "database \"{database}\" uses collation version {actual}, but its indexes were built \
                     with {recorded}"
                ),
                format!(
                    "Index scans may miss rows. In that database on the leader, when its tables may be \
                     locked: REINDEX DATABASE {0}; ALTER DATABASE {0} REFRESH \
                     COLLATION VERSION",
                    biha_io::quote::identifier(database)
                ),
            ),
        }
    }
    judged
}

pub(super) fn extensions(subject: &Subject<'_>) -> Answer<Judged> {
    let (leader, facts) = subject.cluster.leader()?;
    Ok(judge_extensions(subject.facts.extensions.as_ref()?, facts.extensions.as_ref()?, leader.id))
}

/// Which databases use an extension would have to be asked in each, so what the leader's machine has is compared.
fn judge_extensions(own: &BTreeSet<String>, leaders: &BTreeSet<String>, leader: i32) -> Judged {
    let mut judged = Judged::seen("everything that the leader has is installed");
    let missing: Vec<&str> = leaders.difference(own).map(String::as_str).collect();
    if !missing.is_empty() {
        judged.warn(
            Code::ExtensionMissing,
            format!("not installed here, but on node {leader}, the leader: {}", missing.join(", ")),
            "Queries that use them fail once this node leads. Install the same packages here.",
        );
    }
    judged
}

pub(super) fn unreadable_files(subject: &Subject<'_>) -> Answer<Judged> {
    let files = subject.facts.unreadable_files.as_ref()?;
    let mut judged = Judged::seen("none");
    if !files.is_empty() {
        judged.fail(
            Code::FilesUnreadable,
            format!("the server cannot read {files}"),
            "No node can be cloned from this node while it leads, and backups fail. Use chown to give \
             each file to the user that runs the server. Move a file out of the data directory only if \
             it is not one of PostgreSQL's own files.",
        );
    }
    Ok(judged)
}

pub(super) fn clock(subject: &Subject<'_>) -> Answer<Judged> {
    let own = subject.facts.clock.as_ref()?;
    let (leader, facts) = subject.cluster.leader()?;
    Ok(judge_clock(own, facts.clock.as_ref()?, leader.id))
}

fn judge_clock(own: &Clock, leaders: &Clock, leader: i32) -> Judged {
    let difference = own.ahead - leaders.ahead;
    let shown = render::time(difference.abs() * 1000.0);
    let mut judged = Judged::seen(format!("{shown} from the leader's"));
    if difference.abs() - own.error - leaders.error >= CLOCK_DIFFERENCE {
        let direction = if difference > 0.0 { "ahead of" } else { "behind" };
        judged.warn(
            Code::ClockSkew,
            format!("its clock is {shown} {direction} that of node {leader}"),
            "now() jumps at a failover, and newer rows may look older. Synchronize both nodes with the \
             same time servers, and check with \"chronyc tracking\" or timedatectl.",
        );
    }
    judged
}

#[cfg(test)]
mod tests {
    use biha_health::Severity;

    use super::*;

    fn verdicts(judged: &Judged) -> Vec<Severity> {
        judged.problems.iter().map(|problem| problem.severity).collect()
    }

    #[test]
    fn extensions_that_only_the_leader_has_are_named() {
        let of = |names: &[&str]| names.iter().map(ToString::to_string).collect::<BTreeSet<_>>();
        let own = of(&["biha", "only_here"]);
        assert_eq!(judge_extensions(&own, &of(&["biha"]), 1).problems, []);
        let judged = judge_extensions(&own, &of(&["biha", "postgis", "postgis_raster"]), 1);
        assert_eq!(verdicts(&judged), [Severity::Warning]);
        assert!(judged.problems[0].detail.ends_with(": postgis, postgis_raster"), "{judged:?}");
    }

    #[test]
    fn versions_are_compared_as_numbers() {
        let of = |installed, objects, newest| judge_biha(installed, installed, objects, Some((2, newest)));
        assert_eq!(of("0.10.0", Some("0.10.0"), "0.9.0").problems, []);
        let judged = of("0.9.0", Some("0.9.0"), "0.10.0");
        assert_eq!(judged.problems[0].detail, "biha 0.9.0 is installed, and 0.10.0 on node 2");
        assert!(judged.problems[0].remedy.ends_with("bihactl restart --rolling"));
        let judged = of("0.2.0", Some("0.1.0"), "0.2.0");
        assert!(judged.problems[0].remedy.ends_with("ALTER EXTENSION biha UPDATE"), "{judged:?}");
        assert_eq!(of("0.2.0", None, "0.2.0").problems, []);
    }

    #[test]
    fn another_order_of_text_is_an_error_on_a_follower() {
        let with = |recorded: &str, actual: &str| {
            [Collation { database: "shop".into(), recorded: recorded.into(), actual: actual.into() }]
        };
        let (old, new) = (with("2.31", "2.31"), with("2.31", "2.36"));
        assert_eq!(judge_collations(&old, None, 1).problems, []);
        assert_eq!(judge_collations(&old, Some(&old), 2).problems, []);
        assert_eq!(
            verdicts(&judge_collations(&new, None, 1)),
            [Severity::Warning],
            "the leader was upgraded"
        );
        assert_eq!(judge_collations(&new, Some(&new), 2).problems, [], "the leader has it, too");
        let judged = judge_collations(&new, Some(&old), 2);
        assert_eq!(verdicts(&judged), [Severity::Error]);
        assert!(judged.problems[0].remedy.ends_with("biha.set_can_be_leader(2, false)"), "{judged:?}");
    }

    #[test]
    fn clocks_differ_only_if_no_slow_answer_explains_it() {
        let clock = |ahead, error| Clock { ahead, error };
        assert_eq!(judge_clock(&clock(0.9, 0.0), &clock(0.0, 0.0), 1).problems, []);
        assert_eq!(judge_clock(&clock(-3.0, 1.5), &clock(0.0, 1.5), 1).problems, []);
        let judged = judge_clock(&clock(-2.5, 0.1), &clock(1.0, 0.1), 1);
        assert_eq!(judged.problems[0].detail, "its clock is 3.5 s behind that of node 1");
        assert_eq!(judge_configuration(&["x".to_owned(), "y".to_owned()]).problems.len(), 2);
    }
}
