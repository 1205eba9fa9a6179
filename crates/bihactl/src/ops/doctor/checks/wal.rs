//! What a failover would do to backups and subscribers, and what stands in the way of a rewind.

use biha_core::NodeId;
use biha_health::choices;

use super::{Answers, Code, Judged, Subject};
use crate::hint::bihactl;
use crate::sql::{Answer, Configuration, SlotFacts};
use crate::wal::check::{WHOLE, WHOLE_WITHOUT_ARCHIVE};

/// From this version on, every `wal_level` of a member permits logical slots.
const DECODING_ON_DEMAND: i32 = 190_000;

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
    let is_too_low =
        |node: &Configuration| version < DECODING_ON_DEMAND && node.value("wal_level") != Some("logical");
    let too_low =
        Vec::from_iter(configurations.iter().filter(|(_, node)| is_too_low(node)).map(|(id, _)| *id));
    Ok(judge_logical_slots(subject.facts.slots.as_ref()?, &copies, &advice_on_copies(copies.len(), &too_low)))
}

/// `too_low` lists those of the other nodes whose `wal_level` permits no copy.
fn advice_on_copies(others: usize, too_low: &[i32]) -> String {
    let remedy = if others == 0 {
        "No other node with data answers. Each follower keeps a copy of the slot.".to_owned()
    } else if too_low.is_empty() {
        "On each follower, biha.keep_slots must select the slot, and biha.kept_slots() shows the state of the copy.".to_owned()
    } else {
        format!(
            "Node {} cannot keep a copy of the slot. Run: {} && {}",
            Vec::from_iter(too_low.iter().map(i32::to_string)).join(", "),
            bihactl("settings set").arg("wal_level=logical"),
            bihactl("restart --rolling --if-pending")
        )
    };
    format!("After a failover the subscriber's tables must be copied again. {remedy}")
}

fn judge_logical_slots(slots: &[SlotFacts], others: &[&[SlotFacts]], advice: &str) -> Judged {
    let mut judged = Judged::seen("none would be lost in a failover");
    let is_copied = |name: &str| {
        let has_copy =
            |slots: &&[SlotFacts]| slots.iter().any(|slot| slot.logical && slot.copy && slot.name == name);
        !others.is_empty() && others.iter().all(has_copy)
    };
    let ends = |slot: &&SlotFacts| slot.logical && !slot.is_lost && !is_copied(&slot.name);
    for slot in slots.iter().filter(ends) {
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
    use biha_health::Severity;

    use super::*;

    fn slot(name: &str) -> SlotFacts {
        SlotFacts { name: name.to_owned(), ..SlotFacts::default() }
    }

    #[test]
    fn the_last_check_of_the_wal_counts() {
        let verdict = |result: &str| {
            let judged = judge_wal_files(Some(&("2026-12-24 03:00".to_owned(), result.to_owned())));
            judged.problems.first().map(|problem| (problem.severity, problem.detail.clone()))
        };
        assert_eq!(verdict(WHOLE), None);
        let missing = "the archive: 00000002000000000000001C is missing";
        assert_eq!(verdict(missing), Some((Severity::Error, format!("2026-12-24 03:00: {missing}"))));
        assert_eq!(judge_wal_files(None).problems, []);
    }

    #[test]
    fn logical_slots_that_end_with_the_leader_are_named() {
        let logical = SlotFacts { logical: true, ..slot("subscriber") };
        assert_eq!(judge_logical_slots(&[slot("physical")], &[], "").problems, []);
        let copy = [SlotFacts { copy: true, ..logical.clone() }];
        let slots = [logical];
        let advised = |others: &[&[SlotFacts]]| judge_logical_slots(&slots, others, "").problems;
        assert_eq!(advised(&[]).len(), 1, "there is no other node");
        assert_eq!(advised(&[&copy, &[]]).len(), 1, "one node has no copy");
        assert_eq!(advised(&[&copy, &copy]), []);
    }

    #[test]
    fn only_missing_settings_are_advised_for_a_logical_slot() {
        assert!(advice_on_copies(2, &[2]).contains(
            "Node 2 cannot keep a copy of the slot. Run: bihactl settings set wal_level=logical &&"
        ));
        for advice in [advice_on_copies(2, &[]), advice_on_copies(0, &[])] {
            assert!(!advice.contains("wal_level") && !advice.contains("restart"), "{advice}");
        }
    }

    #[test]
    fn a_command_that_refuses_what_it_has_is_named() {
        assert_eq!(judge_archive_command(None).problems, []);
        let judged = judge_archive_command(Some("archive_command fails"));
        assert!(judged.problems[0].remedy.contains("archive.sh"), "{judged:?}");
    }

    #[test]
    fn missing_privileges_are_named() {
        assert_eq!(judge_rights(&[]).problems, []);
        let judged = judge_rights(&["pg_ls_dir(text)".to_owned()]);
        assert!(
            judged.problems[0].remedy.contains("ON FUNCTION pg_catalog.pg_ls_dir(text) TO"),
            "{judged:?}"
        );
    }
}
