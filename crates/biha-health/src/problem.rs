//! A problem, and the list of problems.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use biha_core::{NodeId, WallTime};
use serde::{Deserialize, Serialize};

/// The most bytes of a detail, which may quote a name or an error of any length.
const MAX_DETAIL: usize = 700;
/// The end of a detail that is longer.
const CUT: &str = "...";

/// How urgent a problem is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Severity {
    /// A limitation that the operator may have chosen, or has acknowledged.
    Notice,
    /// The operator should act before harm is done, or should know of an incident.
    Warning,
    /// Clients can write, but the next failover could fail or do harm.
    Error,
    /// The cluster does not serve, or data is lost or in danger.
    Critical,
}

impl Severity {
    pub const ALL: [Severity; 4] = [Severity::Critical, Severity::Error, Severity::Warning, Severity::Notice];

    pub fn name(self) -> &'static str {
        match self {
            Severity::Notice => "notice",
            Severity::Warning => "warning",
            Severity::Error => "error",
            Severity::Critical => "critical",
        }
    }

    /// The severity of a fault that keeps one server from serving clients.
    pub fn of_fault(is_on_leader: bool) -> Severity {
        if is_on_leader { Severity::Critical } else { Severity::Error }
    }
}

macro_rules! codes {
    ($($variant:ident $name:literal $check:literal,)*) => {
        /// The kind of a problem. docs/recover/problems.md describes each kind, and a released name never changes.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum Code { $($variant,)* }

        impl Code {
            /// All codes. A cause precedes its consequences.
            pub const ALL: &[Code] = &[$(Code::$variant,)*];

            pub fn name(self) -> &'static str {
                match self { $(Code::$variant => $name,)* }
            }

            /// The check under which `bihactl doctor` shows the problem.
            pub fn check(self) -> &'static str {
                match self { $(Code::$variant => $check,)* }
            }
        }
    };
}

codes! {
    NoLeader "no_leader" "leader",
    CommitsWaiting "commits_waiting" "writes",
    ReadOnly "read_only" "writes",
    ControllerUnresponsive "controller_unresponsive" "state",
    LeaderUnreachable "leader_unreachable" "server",
    ProbeFailing "probe_failing" "probe",
    DiskFailing "disk_failing" "disks",
    TablespaceFailing "tablespace_failing" "disks",
    IoStalled "io_stalled" "disks",
    DatabaseUnusable "database_unusable" "databases",
    WritesFailing "writes_failing" "writes",
    StatementsFailing "statements_failing" "databases",
    Wraparound "wraparound" "wraparound",
    MemberOffline "member_offline" "server",
    NodeError "node_error" "state",
    NodeEvicted "node_evicted" "sites",
    NoRedundancy "no_redundancy" "loss_of_a_node",
    DurabilityDegraded "durability_degraded" "synchronous_commits",
    ServiceMode "service_mode" "service_mode",
    RotationPending "rotation_pending" "rotation",
    LostCommits "lost_commits" "lost_commits",
    LossUnknown "loss_unknown" "lost_commits",
    NotStreaming "not_streaming" "replication",
    CopyStalled "copy_stalled" "replication",
    ReplayBlocked "replay_blocked" "replication",
    ReceiveLag "receive_lag" "replication",
    ReplayLag "replay_lag" "replication",
    SlowFailover "slow_failover" "replication",
    DataDiffers "data_differs" "verification",
    VerificationIncomplete "verification_incomplete" "verification",
    RepairUnverified "repair_unverified" "repair_verification",
    CorruptPages "corrupt_pages" "corrupt_pages",
    DiskSpaceLow "disk_space_low" "disk_space",
    ConnectionsLow "connections_low" "connections",
    SlotUnused "slot_unused" "slots",
    SlotNearLimit "slot_near_limit" "slots",
    SlotLost "slot_lost" "slots",
    SlotDestroyed "slot_destroyed" "slots",
    SlotNotReady "slot_not_ready" "slots",
    VacuumHeldBack "vacuum_held_back" "vacuum",
    OldPreparedTransaction "old_prepared_transaction" "prepared_transactions",
    ArchiveFailing "archive_failing" "archiver",
    ArchiveBehind "archive_behind" "archiver",
    ArchiveGap "archive_gap" "archiver",
    BackupNeeded "backup_needed" "archiver",
    ForeignTimeline "foreign_timeline" "archiver",
    RehearsalFailed "rehearsal_failed" "rehearsal",
    UpgradeTask "upgrade_task" "upgrade_tasks",
    CertificateExpiring "certificate_expiring" "certificate",
    ConfigurationError "configuration_error" "configuration_files",
    ParametersRefused "parameters_refused" "cluster_parameters",
    ServerIncompatible "server_incompatible" "postgresql_version",
    HttpFailing "http_failing" "http",
    EventCommandFailing "event_command_failing" "event_command",
    RecordUnreadable "record_unreadable" "disks",
    TaskWaiting "task_waiting" "worker_processes",
    CheckIncomplete "check_incomplete" "server_checks",
    // Only `bihactl doctor` finds the remaining problems.
    PrimaryWithoutBiha "primary_without_biha" "leader",
    ServerUnreachable "server_unreachable" "server",
    ControlChannelFailing "control_channel_failing" "control_channel",
    NodeNotReady "node_not_ready" "state",
    MemberLoginFailing "member_login_failing" "logins",
    RewindPrivilegesMissing "rewind_privileges_missing" "rewind_rights",
    EncryptionOptional "encryption_optional" "encryption",
    SiteMissing "site_missing" "sites",
    ElectionTimeoutLow "election_timeout_low" "election_timeout",
    SettingsDiffer "settings_differ" "settings",
    ClientRulesDiffer "client_rules_differ" "client_rules",
    SettingPending "setting_pending" "waiting_settings",
    SettingOverridden "setting_overridden" "overruled_settings",
    CrashSafetyOff "crash_safety_off" "crash_safety",
    WorkersExhausted "workers_exhausted" "worker_processes",
    WorkersLow "workers_low" "worker_processes",
    VersionOutdated "version_outdated" "biha_version",
    CollationDiffers "collation_differs" "collations",
    ExtensionMissing "extension_missing" "extensions",
    FilesUnreadable "files_unreadable" "unreadable_files",
    ClockSkew "clock_skew" "clock",
    SlotWithoutFailover "slot_without_failover" "logical_slots",
    ArchiveNotRepeatable "archive_not_repeatable" "archive_command",
    ArchiveCleaned "archive_cleaned" "archive_command",
    IncrementalBackupsFaulty "incremental_backups_faulty" "postgresql_version",
    TimelineSkipped "timeline_skipped" "timelines",
    WalCheckFailed "wal_check_failed" "wal_files",
    NoBackup "no_backup" "backups",
}

impl Code {
    /// Whether the problem is found by a review of all nodes, and is not in any server's list.
    pub fn is_of_review(self) -> bool {
        self as usize > Code::CheckIncomplete as usize
    }
}

/// A row of `biha.problems()`. Nodes exchange problems as JSON, so a new field needs a default.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Problem {
    /// The name of a [`Code`], which may be that of a later release.
    pub code: String,
    pub severity: Severity,
    /// The affected node; `None` if the problem concerns the whole cluster.
    pub node: Option<NodeId>,
    /// What tells problems of one code and node apart, such as the name of a slot.
    pub subject: Option<String>,
    /// When the problem was first observed; `None` until a server has recorded it.
    pub since: Option<WallTime>,
    pub detail: String,
    pub remedy: String,
    /// The bihactl command with which the remedy ends, if that command takes connection options.
    pub command: Option<String>,
    pub reported_by: NodeId,
}

impl Problem {
    /// A problem of the whole cluster.
    pub fn new(
        code: Code,
        severity: Severity,
        detail: impl AsRef<str>,
        remedy: impl Into<String>,
    ) -> Problem {
        let mut detail = detail.as_ref().replace(char::is_control, " ");
        if detail.len() > MAX_DETAIL {
            detail.replace_range(detail.floor_char_boundary(MAX_DETAIL - CUT.len()).., CUT);
        }
        Problem {
            code: code.name().to_owned(),
            severity,
            node: None,
            subject: None,
            since: None,
            detail,
            remedy: remedy.into().replace(char::is_control, " "),
            command: None,
            reported_by: NodeId::default(),
        }
    }

    pub fn on(self, node: NodeId) -> Problem {
        Problem { node: Some(node), ..self }
    }

    pub fn about(self, subject: impl Into<String>) -> Problem {
        Problem { subject: Some(subject.into()), ..self }
    }

    /// Appends a command to the remedy.
    pub fn with_command(self, command: impl Into<String>) -> Problem {
        let command = command.into();
        Problem { remedy: format!("{}: {command}", self.remedy), command: Some(command), ..self }
    }

    pub fn is(&self, code: Code) -> bool {
        self.code == code.name()
    }

    /// `None` if only a later release knows the code.
    pub fn known_code(&self) -> Option<Code> {
        Code::ALL.iter().copied().find(|code| self.is(*code))
    }

    pub fn is_critical(&self) -> bool {
        self.severity == Severity::Critical
    }

    /// The problem as programs get it, with its start time in ISO 8601 format.
    pub fn json(&self) -> serde_json::Value {
        let mut json = serde_json::json!(self);
        json["since"] = self.since.map(crate::text::utc).into();
        json
    }

    /// What identifies the problem while its detail changes.
    pub fn key(&self) -> (String, Option<NodeId>, Option<String>) {
        (self.code.clone(), self.node, self.subject.clone())
    }
}

/// Records who reports the problems, and since when. Those that `before` lacks begin `now`.
pub fn keep_start_times(problems: &mut [Problem], before: &[Problem], reporter: NodeId, now: WallTime) {
    for problem in problems {
        let known = || before.iter().find(|known| known.key() == problem.key())?.since;
        (problem.since, problem.reported_by) = (problem.since.or_else(known).or(Some(now)), reporter);
    }
}

/// Lists each problem once, the most severe first. Of equally severe reports, that of the affected node counts, or else the first.
pub fn merge(reports: impl IntoIterator<Item = Problem>) -> Vec<Problem> {
    let mut problems: Vec<Problem> = reports.into_iter().collect();
    problems.sort_by_key(|problem| {
        let rank = problem.known_code().map(|code| code as usize);
        (Reverse(problem.severity), rank, problem.node, problem.node != Some(problem.reported_by))
    });
    let mut listed = BTreeSet::new();
    problems.retain(|problem| listed.insert(problem.key()));
    problems
}

#[cfg(test)]
mod tests {
    use super::*;

    fn reported(by: u32, severity: Severity, now: WallTime, before: &[Problem]) -> [Problem; 1] {
        let mut problems = [Problem::new(Code::ProbeFailing, severity, "a\nb", "").on(NodeId(2))];
        keep_start_times(&mut problems, before, NodeId(by), now);
        problems
    }

    #[test]
    fn a_problem_keeps_its_start_time_and_the_affected_node_describes_it() {
        let own = reported(2, Severity::Error, 9, &reported(2, Severity::Warning, 5, &[]));
        assert_eq!((own[0].since, own[0].detail.as_str()), (Some(5), "a b"));
        assert_eq!(merge([reported(1, Severity::Error, 7, &[]), own.clone()].concat()), own);
        let worse = reported(1, Severity::Critical, 7, &[]);
        assert_eq!(merge([own, worse.clone()].concat()), worse);
    }
}
