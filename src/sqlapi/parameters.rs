//! The functions for cluster parameters: PostgreSQL parameters that are set once for all nodes.

use std::ffi::CString;

use biha_core::{Diagnostic, NodeId};
use pgrx::prelude::*;
use pgrx::spi;

use super::{error_with_detail, error_with_hint, invalid, published_status, require, require_member};
use crate::agent::parameters::proposal::{self, ProposalAnswer};
use crate::agent::parameters::refusal::Refusal;
use crate::agent::parameters::value_trial::{self, Failure};
use crate::agent::parameters::{rule_trial, table, try_start};
use crate::board;
use crate::files::probation::Probation;
use crate::files::{cluster_rules, rule_lines};
use crate::health::service_test;
use crate::members::role::DATABASE;
use crate::pg::client::acts_as_superuser;
use crate::pg::report::ToPostgres;
use crate::pg::text::{JsonText, Text};
use crate::pg::{recovery, settings};
use crate::settings::client_rules::RuleFile;
use crate::settings::parameters::{self, MAX_SIZE, Parameters, Values};
use crate::settings::{Invalid, guc};

/// The nodes that a value is for.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Scope {
    All,
    Leader,
    Follower,
}

impl Scope {
    fn of(role: Option<&str>) -> Scope {
        match require("role", role) {
            "all" => Scope::All,
            "leader" => Scope::Leader,
            "follower" => Scope::Follower,
            other => invalid(
                format!("there is no role \"{other:.63}\""),
                "The roles are all, leader and follower.",
            ),
        }
    }

    fn values(self, parameters: &mut Parameters) -> &mut Values {
        match self {
            Scope::All => &mut parameters.all,
            Scope::Leader => &mut parameters.leader,
            Scope::Follower => &mut parameters.follower,
        }
    }
}

/// Sets a parameter on all nodes. Returns whether that is a change.
#[pg_extern(volatile, parallel_unsafe)]
fn set_parameter(
    name: Option<Text>,
    value: Option<Text>,
    role: default!(Option<Text>, "'all'"),
) -> spi::Result<bool> {
    let (name, value, role) = (name.as_deref(), value.as_deref(), role.as_deref());
    require_superuser();
    let (name, value) = (require("name", name).to_ascii_lowercase(), require("value", value));
    let scope = Scope::of(role);
    validate(&name, value, scope);
    change(|current| {
        let mut new = readable(current);
        scope.values(&mut new).insert(name, value.to_owned());
        new
    })
}

/// Removes a cluster parameter, so that each node's own files apply again. Returns whether that is a change.
#[pg_extern(volatile, parallel_unsafe)]
fn reset_parameter(name: Option<Text>, role: default!(Option<Text>, "'all'")) -> spi::Result<bool> {
    let (name, role) = (name.as_deref(), role.as_deref());
    require_superuser();
    let (name, scope) = (require("name", name).to_ascii_lowercase(), Scope::of(role));
    parameters::check_name(&name).unwrap_or_else(refuse);
    change(|current| {
        let mut new = readable(current);
        scope.values(&mut new).remove(&name);
        new
    })
}

/// Replaces the cluster's lines for pg_hba.conf or pg_ident.conf. Returns whether that is a change.
#[pg_extern(volatile, parallel_unsafe)]
fn set_client_rules(file: Option<Text>, rules: Option<Vec<Option<Text>>>) -> spi::Result<bool> {
    let file = file.as_deref();
    require_superuser();
    let name = require("file", file);
    let Some(file) = RuleFile::BOTH.into_iter().find(|file| file.name() == name) else {
        invalid(format!("there is no file \"{name:.63}\""), "The files are pg_hba and pg_ident.")
    };
    let rules: Vec<String> =
        require("rules", rules).into_iter().map(|rule| require("a rule", rule).0).collect();
    file.check(&rules).unwrap_or_else(refuse);
    change(|current| match file {
        RuleFile::Hba => Parameters { pg_hba: rules, ..readable(current) },
        RuleFile::Ident => Parameters { pg_ident: rules, ..readable(current) },
    })
}

/// Replaces all cluster parameters and client rules. Returns whether that is a change.
#[pg_extern(volatile, parallel_unsafe)]
fn apply_parameters(parameters: Option<JsonText>) -> spi::Result<bool> {
    require_superuser();
    let JsonText(json) = require("parameters", parameters);
    let hint = r#"Pass an object such as {"all": {"work_mem": "64MB"}, "leader": {}, "follower": {}}. Values are strings."#;
    let json: serde_json::Value = serde_json::from_str(&json)
        .unwrap_or_else(|error| invalid(format!("invalid parameters: {error}"), hint));
    // serde would also accept an array for a struct.
    if !json.is_object() {
        invalid("parameters must be a JSON object", hint);
    }
    let mut new: Parameters = serde_json::from_value(json)
        .unwrap_or_else(|error| invalid(format!("invalid parameters: {error}"), hint));
    check_size(&new);
    for scope in [Scope::All, Scope::Leader, Scope::Follower] {
        let values = scope.values(&mut new);
        for (name, value) in std::mem::take(values) {
            let name = name.to_ascii_lowercase();
            validate(&name, &value, scope);
            if values.insert(name.clone(), value).is_some() {
                invalid(format!("parameter \"{name}\" is given twice"), "Names are not case-sensitive.");
            }
        }
    }
    change(|_| new)
}

/// Makes a trial start with the parameters that the leader is about to store. Returns why this server would not start, or
/// would refuse a member.
#[pg_extern(volatile, parallel_unsafe)]
fn check_parameters() -> Option<String> {
    let proposed = proposed();
    try_start(&proposed)
        .and_then(|()| proposal::try_member_logins(&published_status().config, &proposed))
        .err()
        .map(String::from)
}

/// Puts the client rules that the leader is about to store in force on this node, until the end of the caller's transaction.
#[pg_extern(volatile, parallel_unsafe)]
fn try_client_rules() {
    if let Err(reason) = rule_trial::begin(&proposed()) {
        let text = format!("could not try the client rules: {reason}");
        error_with_hint(PgSqlErrorCode::ERRCODE_CONFIG_FILE_ERROR, text, "");
    }
}

/// Puts the values that the leader is about to store in force on this node, and takes them back. Returns what they have broken.
#[pg_extern(volatile, parallel_unsafe)]
fn try_parameters() -> Option<Text> {
    match value_trial::try_proposal(&proposed()) {
        Ok(()) => None,
        Err(Failure::Harmful(reason)) => Some(Text(reason)),
        Err(Failure::Interrupted(reason) | Failure::NotTried(reason)) => error_with_hint(
            PgSqlErrorCode::ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
            format!("could not try the parameters: {reason}"),
            "",
        ),
    }
}

/// The parts of the service test that this node fails.
#[pg_extern(volatile, parallel_unsafe)]
fn check_service() -> TableIterator<'static, (name!(part, String), name!(error, Text))> {
    require_member();
    let undone = Probation::read()
        .as_ref()
        .and_then(Probation::objection)
        .map(|reason| format!("it has returned to its previous parameters, because {reason}"));
    let failures =
        service_test::failures().into_iter().chain(undone.map(|text| ("parameters".to_owned(), text)));
    TableIterator::new(failures.map(|(part, error)| (part, Text(error))))
}

/// Makes all nodes return to an earlier version, without a leader. Returns whether that is a change.
#[pg_extern(volatile, parallel_unsafe)]
fn rollback_parameters(version: Option<i32>) -> spi::Result<bool> {
    require_superuser();
    require_database()?;
    let version = require("version", version);
    let earlier = table::numbered(version)?;
    if earlier.number != version {
        invalid(
            format!("there is no version {version} of the cluster parameters"),
            "biha.parameter_versions lists the versions.",
        );
    }
    let present = table::rolled_back()?.map_or_else(table::newest, Ok)?;
    let Some(replaces) = table::changed_at()?.filter(|_| present.parameters != earlier.parameters) else {
        return Ok(false);
    };
    board::incidents::request_rollback(replaces, version);
    Ok(true)
}

fn proposed() -> Parameters {
    if let Some(own) = proposal::own() {
        return own;
    }
    let proposed = published_status().leader.map_or(Ok(None), proposal::fetch).unwrap_or_else(|error| {
        let text = format!("could not read the proposed parameters from the leader: {error}");
        error_with_hint(PgSqlErrorCode::ERRCODE_CONNECTION_FAILURE, text, "")
    });
    proposed.unwrap_or_else(|| {
        error_with_hint(
            PgSqlErrorCode::ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
            "no leader proposes cluster parameters",
            "This function is called during a change of the cluster parameters.",
        )
    })
}

/// The lines of this server's pg_hba.conf and pg_ident.conf, with the content of the files that they name. They may have any encoding.
#[pg_extern(volatile, parallel_unsafe)]
#[allow(clippy::type_complexity, reason = "pgrx reads the columns from the signature")]
fn client_rule_lines() -> TableIterator<
    'static,
    (name!(file, &'static str), name!(line, Vec<u8>), name!(cluster_rule, Option<Vec<u8>>)),
> {
    let rows = RuleFile::BOTH.into_iter().flat_map(|file| {
        let path = cluster_rules::path_of(file);
        // A server starts without pg_ident.conf.
        let lines =
            if file == RuleFile::Ident && !path.exists() { Ok(Vec::new()) } else { rule_lines::read(&path) };
        let lines = lines.unwrap_or_else(|error| {
            let text = format!("could not read {}.conf: {error}", file.name());
            error_with_hint(PgSqlErrorCode::ERRCODE_CONFIG_FILE_ERROR, text, "")
        });
        lines.into_iter().map(move |line| {
            let rule = line.cluster_rule(file);
            (file.name(), line.text, rule)
        })
    });
    TableIterator::new(rows.collect::<Vec<_>>())
}

/// The version of the cluster parameters that this node has loaded, and the one that it has refused.
#[pg_extern(volatile, parallel_unsafe)]
fn parameter_status() -> TableIterator<
    'static,
    (name!(version, i32), name!(refused_version, Option<i32>), name!(error, Option<String>)),
> {
    require_member();
    let (refused, error) = Refusal::read().map(|refusal| (refusal.version, refusal.reason)).unzip();
    TableIterator::once((guc::PARAMETERS_VERSION.get(), refused, error))
}

/// EXECUTE does not suffice, because the managers of the cluster have it on all functions.
fn require_superuser() {
    if !acts_as_superuser() {
        error_with_detail(
            PgSqlErrorCode::ERRCODE_INSUFFICIENT_PRIVILEGE,
            "permission denied to change cluster parameters",
            "Only superusers may change them, because parameters such as archive_command run programs.",
            "",
        );
    }
    require_member();
}

fn refuse(Invalid { message, detail }: Invalid) {
    error_with_detail(PgSqlErrorCode::ERRCODE_INVALID_PARAMETER_VALUE, message, &detail, "")
}

/// Raises an ERROR for a wrong name or value. A trial start would miss those that the node overrides.
fn validate(name: &str, value: &str, scope: Scope) {
    parameters::check(name, value).unwrap_or_else(refuse);
    // The check has excluded NUL characters.
    let [c_name, c_value] = [name, value].map(|text| CString::new(text).unwrap_or_default());
    if !settings::is_allowed_in_files(&c_name) {
        let text = format!("parameter \"{name}\" cannot be changed");
        error_with_hint(PgSqlErrorCode::ERRCODE_CANT_CHANGE_RUNTIME_PARAM, text, "");
    }
    settings::validate(&c_name, &c_value);
    if scope != Scope::All && settings::needs_restart(&c_name) {
        invalid(
            format!("parameter \"{name}\" cannot depend on the role, because it needs a restart"),
            "Set it for all nodes.",
        );
    }
}

fn check_size(parameters: &Parameters) {
    use biha_core::parameters::MAX_COUNT;
    let count = parameters.all.len() + parameters.leader.len() + parameters.follower.len();
    if count > MAX_COUNT {
        error_with_detail(
            PgSqlErrorCode::ERRCODE_PROGRAM_LIMIT_EXCEEDED,
            "there are too many cluster parameters",
            &format!("There are {count}, and the limit is {MAX_COUNT}."),
            "",
        );
    }
    let size = parameters.to_json().len();
    if size > MAX_SIZE {
        error_with_detail(
            PgSqlErrorCode::ERRCODE_PROGRAM_LIMIT_EXCEEDED,
            "the cluster parameters are too large",
            &format!("They have {size} bytes as JSON, and the limit is {MAX_SIZE}."),
            "",
        );
    }
}

fn readable(current: Result<Parameters, Diagnostic>) -> Parameters {
    current.unwrap_or_else(|error| {
        error_with_hint(
            PgSqlErrorCode::ERRCODE_DATA_CORRUPTED,
            format!("the last row of biha.parameter_versions is invalid: {error}"),
            "Replace the parameters with biha.apply_parameters().",
        )
    })
}

/// Stores a new version, if `edit` makes one and all members that answer would start with it.
fn change(edit: impl FnOnce(Result<Parameters, Diagnostic>) -> Parameters) -> spi::Result<bool> {
    if recovery::in_progress() {
        error_with_hint(
            PgSqlErrorCode::ERRCODE_READ_ONLY_SQL_TRANSACTION,
            "cluster parameters are changed on the leader",
            "SELECT leader_id FROM biha.status_v shows which node leads.",
        );
    }
    require_database()?;
    let current = table::newest_for_update()?;
    let new = edit(current.parameters.clone());
    if current.parameters.as_ref() == Ok(&new) {
        return Ok(false);
    }
    new.check().unwrap_or_else(refuse);
    check_size(&new);
    require_trials(&new)?;
    table::insert(current.number.saturating_add(1), &new)?;
    Ok(true)
}

fn require_trials(parameters: &Parameters) -> spi::Result<()> {
    let verdicts = proposal::try_on_all(&published_status().config, parameters).unwrap_or_else(|error| {
        let text = format!("could not write the proposed parameters: {error}");
        error_with_hint(PgSqlErrorCode::ERRCODE_IO_ERROR, text, "")
    });
    let status = published_status();
    let mut followers: Vec<NodeId> = verdicts
        .iter()
        .filter(|(_, verdict)| *verdict == ProposalAnswer::Accepts)
        .map(|(id, _)| *id)
        .collect();
    followers.sort_by_key(|id| !status.active_followers.contains(id));
    raise_refusals(verdicts);
    // The followers' function is missing until ALTER EXTENSION.
    let is_wanted = "SELECT pg_catalog.to_regproc('biha.try_parameters') IS NOT NULL \
                     AND pg_catalog.current_setting('bihactl.dry_run', true) IS DISTINCT FROM 'on'";
    if Spi::get_one(is_wanted)? == Some(true) {
        raise_refusals(proposal::try_in_force(followers.into_iter(), parameters));
    }
    Ok(())
}

fn raise_refusals(verdicts: impl IntoIterator<Item = (NodeId, ProposalAnswer)>) {
    for (id, verdict) in verdicts {
        match verdict {
            ProposalAnswer::Accepts => {}
            ProposalAnswer::Refuses(reason) => error_with_detail(
                PgSqlErrorCode::ERRCODE_CONFIG_FILE_ERROR,
                format!("node {id} cannot use these parameters"),
                &format!("Its trial start shows that {reason}."),
                "Correct the parameter or client rule, or that node's files. If a value suits all other nodes, override it \
                 on that node with ALTER SYSTEM.",
            ),
            ProposalAnswer::IsHarmed(reason) => error_with_detail(
                PgSqlErrorCode::ERRCODE_CONFIG_FILE_ERROR,
                format!("node {id} does not work with these parameters"),
                &format!("With the parameters in force, {reason}."),
                "Nothing was stored, and the node has returned to its previous parameters.",
            ),
            ProposalAnswer::NoAnswer(error) => {
                let text = format!("node {id} has not checked the parameters: {error}");
                Diagnostic::new(text).detail("It makes a trial start when it receives them, and applies them only if that succeeds.").report(PgLogLevel::WARNING, PgSqlErrorCode::ERRCODE_WARNING);
            }
        }
    }
}

/// The extension may exist in other databases, where nobody would read its table.
fn require_database() -> spi::Result<()> {
    let sql = "SELECT pg_catalog.current_database()::pg_catalog.text";
    if Spi::connect(|spi| spi.select(sql, None, &[])?.first().get_one::<Text>())?.as_deref() != Some(DATABASE)
    {
        error_with_hint(
            PgSqlErrorCode::ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
            format!("cluster parameters are changed in database \"{DATABASE}\""),
            "Connect to that database.",
        );
    }
    Ok(())
}
