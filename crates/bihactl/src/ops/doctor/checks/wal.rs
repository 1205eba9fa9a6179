//! What a failover would do to backups and subscribers, and what stands in the way of a rewind.

use std::collections::BTreeSet;

use biha_core::NodeId;
use biha_health::choices;

use super::{Answers, Code, Judged, Subject};
use crate::hint::bihactl;
use crate::sql::{Answer, Configuration, SlotFacts};
use crate::wal::check::{WHOLE, WHOLE_WITHOUT_ARCHIVE};

/// From this version on PostgreSQL itself copies logical slots to the followers, and before it biha does.
const FAILOVER_SLOTS: i32 = 170_000;
/// What a follower needs for biha's copies, and for those of PostgreSQL.
const TO_COPY: [(&str, &str); 2] = [("wal_level", "logical"), ("hot_standby_feedback", "on")];
const TO_SYNCHRONIZE: [(&str, &str); 2] = [("hot_standby_feedback", "on"), ("sync_replication_slots", "on")];
const WITH_FAILOVER: &str = "The subscriber misses what is written after a failover. On the subscriber, with the \
                             subscription temporarily disabled: ALTER SUBSCRIPTION name SET (failover = true)";

/// A base backup or a dump leaves no trace on the server, so the administrator may have to vouch for those.
pub(super) fn backups(cluster: &Answers) -> Answer<Judged> {
    let state = &cluster.leader()?.1.view.as_ref()?.backups;
    if state.rehearsal.is_some() {
        return Ok(Judged::seen("a restore has been rehearsed"));
    }
    for (node, facts) in cluster.with_data() {
        if facts.configuration.value("archive_mode").ok_or("archive_mode is not known")? != "off" {
            return Ok(Judged::seen(format!("node {} is set up to archive WAL", node.id)));
        }
        if let Some(slot) = facts.slots.as_ref()?.iter().find(|slot| streams_wal(slot)) {
            return Ok(Judged::seen(format!("slot \"{}\" streams WAL to another server", slot.name)));
        }
    }
    let problem = choices::no_backup();
    let mut judged = Judged::seen(format!("{} (acknowledged)", problem.detail));
    if !state.absence_acknowledged {
        let command = bihactl("acknowledge").option("--subject", choices::NO_BACKUP);
        judged.warn(Code::NoBackup, problem.detail, format!("{}: {command}", problem.remedy));
    }
    Ok(judged)
}

fn streams_wal(slot: &SlotFacts) -> bool {
    !slot.logical && NodeId::from_server_name(&slot.name).is_none()
}

/// pg_receivewal fetches only the newest history file, and a restore to the latest timeline ends at the first one that is missing.
pub(super) fn timelines(subject: &Subject<'_>) -> Answer<Judged> {
    let left_out = *subject.facts.timelines_left_out.as_ref()?;
    let value = format!("{left_out} timeline numbers were skipped in the last 7 days");
    let mut judged = Judged::seen(value.clone());
    if left_out > 0 && subject.facts.slots.as_ref()?.iter().any(streams_wal) {
        judged.warn(
            Code::TimelineSkipped,
            value,
            format!(
                "A backup server that streams WAL restores older backups only up to the gap, unless it \
                 is given the timeline's number: barman restore --target-tli {}. bihactl finds the \
                 timeline automatically, and Barman with the pre_archive_script of \"bihactl generate \
                 barman\" does not need the option. Take a new base backup, unless you have taken one \
                 since the gap.",
                subject.cluster.view.term
            ),
        );
    }
    Ok(judged)
}

pub(super) fn logical_slots(subject: &Subject<'_>) -> Answer<Judged> {
    let version = subject.facts.versions.as_ref()?.number;
    let others = || subject.cluster.with_data().filter(|(node, _)| node.id != subject.node.id);
    let copies: Vec<_> = others().filter_map(|(_, facts)| facts.slots.as_deref().ok()).collect();
    let configurations = Vec::from_iter(others().map(|(node, facts)| (node.id, &facts.configuration)));
    let (slots, has_failover_slots) = (subject.facts.slots.as_ref()?, version >= FAILOVER_SLOTS);
    let is_synchronized = configurations.iter().all(|(_, node)| lacking(node, &TO_SYNCHRONIZE).is_empty());
    let advice = |slot: &SlotFacts| match (has_failover_slots, slot.failover) {
        (false, _) => Some(advice_on_copies(&configurations, &TO_COPY)),
        (true, false) => Some(WITH_FAILOVER.to_owned()),
        // A follower with these settings reports a copy that does not become ready.
        (true, true) => (!is_synchronized).then(|| advice_on_copies(&configurations, &TO_SYNCHRONIZE)),
    };
    Ok(judge_logical_slots(slots, &copies, advice))
}

/// The assignments that a node needs in order to have these values.
fn lacking(configuration: &Configuration, needed: &[(&str, &str)]) -> Vec<String> {
    let lacking = needed.iter().filter(|(name, wanted)| configuration.value(name) != Some(wanted));
    lacking.map(|(name, wanted)| format!("{name}={wanted}")).collect()
}

/// Names only what the other nodes lack. A converted server has a logical slot, and so `wal_level`, before it has any follower.
fn advice_on_copies(others: &[(i32, &Configuration)], needed: &[(&str, &str)]) -> String {
    let lacking = others
        .iter()
        .flat_map(|(id, node)| lacking(node, needed).into_iter().map(|assignment| (*id, assignment)));
    let (nodes, assignments): (BTreeSet<i32>, BTreeSet<String>) = lacking.unzip();
    let remedy = if others.is_empty() {
        "No other node with data answers. A follower with hot_standby_feedback = on keeps a copy of the slot."
            .to_owned()
    } else if nodes.is_empty() {
        "The other nodes have the settings that a copy of the slot needs. On each of them, biha.keep_slots must select the slot, \
         and biha.kept_slots() shows the state of the copy."
            .to_owned()
    } else {
        format!(
            "Node {} cannot keep a copy of the slot. Run: {} && {}",
            Vec::from_iter(nodes.iter().map(i32::to_string)).join(", "),
            bihactl("settings set").args(assignments),
            bihactl("restart --rolling --if-pending")
        )
    };
    format!("After a failover the subscriber's tables must be copied again. {remedy}")
}

/// `advice` is `None` for a slot that the followers will copy.
fn judge_logical_slots(
    slots: &[SlotFacts],
    others: &[&[SlotFacts]],
    advice: impl Fn(&SlotFacts) -> Option<String>,
) -> Judged {
    let mut judged = Judged::seen("none would be lost in a failover");
    let is_copied = |name: &str| {
        let has_copy =
            |slots: &&[SlotFacts]| slots.iter().any(|slot| slot.logical && slot.copy && slot.name == name);
        !others.is_empty() && others.iter().all(has_copy)
    };
    let ends = |slot: &&SlotFacts| slot.logical && !slot.is_lost && !is_copied(&slot.name);
    for (slot, advice) in slots.iter().filter(ends).filter_map(|slot| Some((slot, advice(slot)?))) {
        judged.warn(
            Code::SlotWithoutFailover,
            format!("logical slot \"{}\" is lost when another node leads", slot.name),
            advice,
        );
    }
    judged
}

pub(super) fn archive_command(subject: &Subject<'_>) -> Answer<Judged> {
    let mut judged = judge_archive_command(subject.facts.archive_refusal.as_ref()?.as_deref());
    for (node, facts) in subject.cluster.with_data() {
        if facts.configuration.value("archive_cleanup_command").is_some_and(|command| !command.is_empty()) {
            judged.warn(
                Code::ArchiveCleaned,
                format!("archive_cleanup_command is set on node {}", node.id),
                "A node runs that command whenever it follows. The command can remove WAL that backups and the other nodes need, and a \
                 restart of the node waits for the command. Remove the setting, and let the backup tool expire the archive.",
            );
        }
    }
    Ok(judged)
}

fn judge_archive_command(refusal: Option<&str>) -> Judged {
    let mut judged = Judged::seen("archive_command accepts a file that is already archived");
    if let Some(refusal) = refusal {
        judged.warn(
            Code::ArchiveNotRepeatable,
            refusal,
            "After a failover the new leader may archive such a file a second time. Unless restore_command is set, the file then \
             counts as not archived until you confirm it. Use examples/archive.sh, or a command that compares the files as it does",
        );
    }
    judged
}

pub(super) fn wal_files(subject: &Subject<'_>) -> Answer<Judged> {
    Ok(judge_wal_files(subject.facts.wal_check.as_ref()?.as_ref()))
}

fn judge_wal_files(check: Option<&(String, String)>) -> Judged {
    let Some((at, result)) = check else {
        return Judged::seen("bihactl verify-wal was not run there");
    };
    let text = format!("{at}: {result}");
    let mut judged = Judged::seen(&text);
    if result != WHOLE && result != WHOLE_WITHOUT_ARCHIVE {
        judged.fail(
            Code::WalCheckFailed,
            text,
            format!(
                "Run \"{}\" on that node again. If it still finds a problem, restores of older backups end at \
                 that point: take a new backup",
                bihactl("verify-wal").elsewhere()
            ),
        );
    }
    judged
}

pub(super) fn rewind_rights(subject: &Subject<'_>) -> Answer<Judged> {
    Ok(judge_rights(subject.facts.missing_rights.as_ref()?))
}

fn judge_rights(missing: &[String]) -> Judged {
    let mut judged = Judged::seen("all privileges that pg_rewind needs are granted");
    if !missing.is_empty() {
        let functions =
            missing.iter().map(|name| format!("pg_catalog.{name}")).collect::<Vec<_>>().join(", ");
        judged.fail(
            Code::RewindPrivilegesMissing,
            format!("biha_replication_user may not call {}", missing.join(", ")),
            format!(
                "A former leader cannot be rewound. In biha_db, as superuser: GRANT EXECUTE ON FUNCTION {functions} TO \
                 \"BIHA_REPLICATION_ROLE\""
            ),
        );
    }
    judged
}

#[cfg(test)]
mod tests {
    use super::super::DoctorVerdict;
    use super::super::differences::tests::server;
    use super::*;
    use crate::sql::Origin;

    fn slot(name: &str) -> SlotFacts {
        SlotFacts { name: name.to_owned(), ..SlotFacts::default() }
    }

    #[test]
    fn the_last_check_of_the_wal_counts() {
        let verdict = |result: &str| {
            let judged = judge_wal_files(Some(&("2026-12-24 03:00".to_owned(), result.to_owned())));
            judged.problems.first().map(|problem| (problem.verdict, problem.value.clone()))
        };
        assert_eq!(verdict(WHOLE), None);
        let missing = "the archive: 00000002000000000000001C is missing";
        assert_eq!(verdict(missing), Some((DoctorVerdict::Error, format!("2026-12-24 03:00: {missing}"))));
        assert_eq!(judge_wal_files(None).problems, []);
    }

    #[test]
    fn logical_slots_that_end_with_the_leader_are_named() {
        let logical = SlotFacts { logical: true, ..slot("subscriber") };
        let failover = SlotFacts { failover: true, ..logical.clone() };
        let advice = |slot: &SlotFacts| (!slot.failover).then(String::new);
        assert_eq!(judge_logical_slots(&[slot("physical"), failover], &[], advice).problems, []);
        let copy = [SlotFacts { copy: true, ..logical.clone() }];
        let slots = [logical];
        let advised = |others: &[&[SlotFacts]]| judge_logical_slots(&slots, others, advice).problems;
        assert_eq!(advised(&[]).len(), 1, "there is no other node");
        assert_eq!(advised(&[&copy, &[]]).len(), 1, "one node has no copy");
        assert_eq!(advised(&[&copy, &copy]), []);
    }

    #[test]
    fn only_missing_settings_are_advised_for_a_logical_slot() {
        let advice = |level, feedback| {
            let settings =
                [("wal_level", level, Origin::File), ("hot_standby_feedback", feedback, Origin::File)];
            advice_on_copies(&[(2, &server(&settings, &[]))], &TO_COPY)
        };
        assert!(advice("replica", "on").contains(
            "Node 2 cannot keep a copy of the slot. Run: bihactl settings set wal_level=logical &&"
        ));
        assert!(advice("logical", "off").contains("settings set hot_standby_feedback=on &&"));
        for advice in [advice("logical", "on"), advice_on_copies(&[], &TO_COPY)] {
            assert!(!advice.contains("wal_level") && !advice.contains("restart"), "{advice}");
        }
    }

    #[test]
    fn a_command_that_refuses_what_it_has_is_named() {
        assert_eq!(judge_archive_command(None).problems, []);
        let judged = judge_archive_command(Some("archive_command fails"));
        assert!(judged.problems[0].advice.contains("archive.sh"), "{judged:?}");
    }

    #[test]
    fn missing_privileges_are_named() {
        assert_eq!(judge_rights(&[]).problems, []);
        let judged = judge_rights(&["pg_ls_dir(text)".to_owned()]);
        assert!(
            judged.problems[0].advice.contains("ON FUNCTION pg_catalog.pg_ls_dir(text) TO"),
            "{judged:?}"
        );
    }
}
