//! Refuses ALTER SYSTEM for settings that biha manages, and the loss of what the members need: the database and the roles with
//! which they log in to each other, and the functions there.
//!
//! ALTER SYSTEM writes postgresql.auto.conf, which PostgreSQL reads after biha's own files. So a value there would
//! replace biha's, and nobody would notice before the next reload or restart.
//!
//! An operator can still set everything in postgresql.conf, before the line that includes biha's file. ALTER SYSTEM
//! RESET ALL is allowed, because it only removes values from postgresql.auto.conf.

use biha_core::failure;
use biha_core::{CLUSTER_SETTINGS, ClusterSetting};
use pgrx::PgSqlErrorCode;

use crate::pg::processes::postmaster;
use crate::pg::report::ToPostgres;
use crate::pg::sessions::utility::{AlterSystem, TakenAway, UtilityStatement};

/// Why a setting may not be changed by ALTER SYSTEM.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Managed {
    /// biha changes it when the node's role changes.
    ByRole,
    /// biha replaces the operator's value for moments.
    AtTimes,
    /// It says which member of the cluster this node is.
    Identity,
    /// Every member needs the value that biha has set.
    Fixed,
    /// The list must contain biha.
    Libraries,
    /// It shows the cluster's configuration. The text says which function changes it.
    OfCluster(&'static str),
}

/// The managed settings, except those of the cluster.
const MANAGED: &[(&str, Managed)] = &[
    ("primary_conninfo", Managed::ByRole),
    ("primary_slot_name", Managed::ByRole),
    ("synchronous_standby_names", Managed::ByRole),
    ("synchronized_standby_slots", Managed::ByRole),
    ("wal_retrieve_retry_interval", Managed::AtTimes),
    ("restore_command", Managed::AtTimes),
    ("biha.receiver_epoch", Managed::ByRole),
    ("biha.synchronous_standby_names", Managed::ByRole),
    ("biha.synchronized_standby_slots", Managed::ByRole),
    ("biha.looks_read_only", Managed::ByRole),
    ("biha.id", Managed::Identity),
    ("biha.host", Managed::Identity),
    ("biha.port", Managed::Identity),
    ("hot_standby", Managed::Fixed),
    ("recovery_target_timeline", Managed::Fixed),
    ("shared_preload_libraries", Managed::Libraries),
];

/// All managed settings.
fn managed() -> impl Iterator<Item = (&'static str, Managed)> {
    let of_cluster = CLUSTER_SETTINGS.iter().filter_map(|ClusterSetting { name, how_to_change, .. }| {
        Some((name.to_str().ok()?, Managed::OfCluster(how_to_change.to_str().ok()?)))
    });
    MANAGED.iter().copied().chain(of_cluster)
}

/// The database that the members connect to.
const DATABASE: &str = "biha_db";
/// The roles without which a member could not stream from another one, be rewound or copied.
const ROLES: [&str; 4] =
    ["biha_replication_user", "BIHA_REPLICATION_ROLE", "BIHA_CLUSTER_MANAGEMENT_ROLE", "biha_monitoring"];

/// Raises an ERROR if the statement would change a managed setting, or take away what the members need.
pub fn check(statement: &UtilityStatement) {
    if let Some(object) = statement.taken_away().iter().find(|object| is_needed(object)) {
        refuse_loss(object);
    }
    if let Some((name, managed)) = statement.alter_system().as_ref().and_then(refused) {
        refuse(name, managed);
    }
}

/// The managed setting that a statement would change, if it is to be refused.
fn refused(statement: &AlterSystem) -> Option<(&'static str, Managed)> {
    let asked = statement.name.as_deref()?;
    let (name, managed) = managed().find(|(name, _)| name.eq_ignore_ascii_case(asked))?;
    let allowed = match (managed, &statement.value) {
        // RESET removes the value from postgresql.auto.conf. Then that of the other configuration files counts, which
        // contains biha.
        (Managed::Libraries, value) => value.as_deref().is_none_or(lists_biha),
        _ => false,
    };
    (!allowed).then_some((name, managed))
}

/// Whether a value of `shared_preload_libraries` contains biha.
fn lists_biha(libraries: &str) -> bool {
    libraries.split(',').any(postmaster::is_biha)
}

fn is_needed(object: &TakenAway) -> bool {
    match object {
        TakenAway::Database(name) => name == DATABASE,
        TakenAway::Role(name) => ROLES.contains(&name.as_str()),
        TakenAway::Extension { name, database } => name == "biha" && database.as_deref() == Some(DATABASE),
    }
}

fn refuse_loss(object: &TakenAway) {
    let logins =
        "The members use this role to log in to each other for streaming, and for rewinds after a failover.";
    let (name, needed_for) = match object {
        TakenAway::Database(name) => (format!("database \"{name}\""), logins),
        TakenAway::Role(name) => (format!("role \"{name}\""), logins),
        TakenAway::Extension { name, .. } => (
            format!("extension \"{name}\" in database \"{DATABASE}\""),
            "bihactl and the members' monitoring use its functions.",
        ),
    };
    failure!("{name} is needed by the biha cluster")
        .detail(needed_for)
        .hint("It can be dropped when this server is no longer a member: bihactl remove -D DIRECTORY.")
        .raise(PgSqlErrorCode::ERRCODE_OBJECT_IN_USE);
}

fn refuse(name: &str, managed: Managed) {
    let (detail, hint) = match managed {
        Managed::ByRole => (
            "biha sets it as this node's role in the cluster changes.",
            "Use the functions in schema biha to change the cluster.",
        ),
        Managed::AtTimes => (
            "biha sets it to another value while it changes the leader.",
            "Set it in postgresql.conf, before the line that includes postgresql.biha.conf.",
        ),
        Managed::Identity => {
            ("It identifies this node in the cluster.", "Remove the node from the cluster and add it again.")
        }
        Managed::Fixed => (
            "A member of a cluster needs the value that biha has set.",
            "To run a standalone server, remove the node from the cluster.",
        ),
        Managed::Libraries => (
            "Without biha this node would start as a standalone server.",
            "Put biha first in the list, or remove the node from the cluster.",
        ),
        Managed::OfCluster(how_to_change) => ("It is the same on all nodes of the cluster.", how_to_change),
    };
    failure!("parameter \"{name}\" is managed by biha")
        .detail(detail)
        .hint(hint)
        .raise(PgSqlErrorCode::ERRCODE_CANT_CHANGE_RUNTIME_PARAM);
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;

    fn statement(name: &str, value: Option<&str>) -> AlterSystem {
        AlterSystem { name: Some(name.into()), value: value.map(str::to_string) }
    }

    #[test]
    fn managed_settings_are_refused_whatever_their_case_and_value() {
        for (name, managed) in managed() {
            if managed != Managed::Libraries {
                assert!(refused(&statement(name, Some("x"))).is_some(), "{name}");
                assert!(refused(&statement(&name.to_uppercase(), None)).is_some(), "{name}");
            }
        }
    }

    #[test]
    fn settings_of_the_cluster_are_refused_with_the_function_that_changes_them() {
        for (name, function) in
            [("biha.nquorum", "biha.set_nquorum()"), ("biha.service_mode", "biha.service_mode()")]
        {
            let why = refused(&statement(name, Some("1"))).map(|(_, managed)| managed);
            assert!(
                matches!(why, Some(Managed::OfCluster(how)) if how.starts_with(function)),
                "{name}: {why:?}"
            );
        }
    }

    #[test]
    fn only_what_the_members_need_is_kept() {
        let kept = |object| is_needed(&object);
        assert!(kept(TakenAway::Database("biha_db".into())));
        assert!(ROLES.iter().all(|role| kept(TakenAway::Role((*role).into()))));
        assert!(!kept(TakenAway::Database("biha_replication_user".into())));
        assert!(!kept(TakenAway::Role("BIHA_MONITORING".into())), "names in quotes are not the same");
        let extension =
            |database: &str| TakenAway::Extension { name: "biha".into(), database: Some(database.into()) };
        assert!(kept(extension("biha_db")) && !kept(extension("shop")));
    }

    #[test]
    fn other_settings_and_reset_all_pass() {
        assert_eq!(refused(&statement("work_mem", Some("5MB"))), None);
        assert_eq!(refused(&statement("biha.autorewind", Some("off"))), None);
        assert_eq!(refused(&AlterSystem { name: None, value: None }), None);
    }

    #[test]
    fn libraries_must_list_biha() {
        for (value, allowed) in [
            (Some("biha"), true),
            (Some("biha, pg_stat_statements"), true),
            (Some("pg_stat_statements, \"/usr/lib/biha.so\""), true),
            (Some("pg_stat_statements"), false),
            (Some("notbiha"), false),
            (Some(""), false),
            (None, true),
        ] {
            assert_eq!(
                refused(&statement("shared_preload_libraries", value)).is_none(),
                allowed,
                "{value:?}"
            );
        }
    }
}
