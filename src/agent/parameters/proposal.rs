//! Trial starts with new cluster parameters on all members, before the leader stores them.
//!
//! A trial start loads libraries and runs commands that the parameters name, and the members' role is no superuser. So a
//! member does not accept parameters from its caller. It reads them from a file of the leader, which only a superuser's session writes.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::io;
use std::time::Duration;

use biha_core::{ClusterConfig, Diagnostic, Mode, NodeId, failure};
use biha_io::record::{Class, Record};

use super::value_trial::{self, Failure};
use super::{at_transaction_end, rule_trial, try_start};
use crate::files::{cluster_rules, paths};
use crate::members::call;
use crate::members::psql::PsqlError;
use crate::settings::guc;
use crate::settings::parameters::{MAX_SIZE, Parameters};

/// The file from which the followers read the proposal.
const PROPOSED: Record<Parameters> =
    super::trial_lock::parameters_record(paths::PROPOSED_PARAMETERS, Class::Cache);
/// The connections' `application_name`.
const NAME: &str = "biha_parameter_check";
/// How long the members may take for their trial starts.
const TRIAL_TIMEOUT: Duration = Duration::from_secs(45);
/// How long a member may take to answer a simple query.
const QUERY_TIMEOUT: Duration = Duration::from_secs(10);

/// What a member has answered.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ProposalAnswer {
    Accepts,
    Refuses(String),
    /// It has failed the service test with the parameters in force.
    IsHarmed(String),
    NoAnswer(PsqlError),
}

thread_local! {
    /// What this session's transaction proposes.
    static OWN: RefCell<Option<Parameters>> = const { RefCell::new(None) };
}

/// Writes the leader's file, which stays until the transaction ends.
fn publish(parameters: &Parameters) -> io::Result<()> {
    OWN.set(Some(parameters.clone()));
    at_transaction_end(|| {
        if OWN.take().is_some() {
            // A file that is left does not count without the table's lock.
            let _ = PROPOSED.remove();
        }
    });
    PROPOSED.store(parameters)
}

/// The parameters that this session's transaction proposes.
pub fn own() -> Option<Parameters> {
    OWN.with_borrow(Clone::clone)
}

/// Has all members with data make trial starts, this leader first. The caller holds the table's lock.
pub fn try_on_all(
    config: &ClusterConfig,
    parameters: &Parameters,
) -> io::Result<Vec<(NodeId, ProposalAnswer)>> {
    let own = guc::node_id();
    if let Err(reason) = try_start(parameters) {
        return Ok(vec![(own, ProposalAnswer::Refuses(reason.to_string()))]);
    }
    publish(parameters)?;
    let others = config.members.iter().filter(|(id, member)| **id != own && member.mode == Mode::Regular);
    let (mut verdicts, mut answering) = (Vec::new(), Vec::new());
    // A member that hangs is found out without the long timeout of a trial start.
    for (id, answer) in ask(others.map(|(id, _)| *id), "SELECT true", QUERY_TIMEOUT) {
        match answer {
            Ok(_) => answering.push(id),
            Err(error) => verdicts.push((id, ProposalAnswer::NoAnswer(error))),
        }
    }
    // New rules go to one follower at a time, and to no further node after a refusal.
    let has_new_rules = parameters.pg_hba != cluster_rules::present().pg_hba;
    let groups = answering.chunks(if has_new_rules { 1 } else { usize::MAX });
    for (id, answer) in
        groups.flat_map(|ids| ask(ids.iter().copied(), "SELECT biha.check_parameters()", TRIAL_TIMEOUT))
    {
        let verdict = match answer {
            Ok(reason) if reason.is_empty() => ProposalAnswer::Accepts,
            Ok(reason) => {
                verdicts.push((id, ProposalAnswer::Refuses(reason)));
                return Ok(verdicts);
            }
            Err(error) => ProposalAnswer::NoAnswer(error),
        };
        verdicts.push((id, verdict));
    }
    verdicts.extend(
        try_member_logins(config, parameters)
            .err()
            .map(|why| (own, ProposalAnswer::Refuses(why.to_string()))),
    );
    Ok(verdicts)
}

/// Puts the proposed values in force on one of these followers, and takes them back. Returns the node that they have harmed.
///
/// A leader without a follower that answers tries the values itself.
pub fn try_in_force(
    followers: impl Iterator<Item = NodeId>,
    parameters: &Parameters,
) -> Option<(NodeId, ProposalAnswer)> {
    for id in followers {
        if let Some((_, Ok(reason))) =
            ask([id].into_iter(), "SELECT biha.try_parameters()", TRIAL_TIMEOUT).pop()
        {
            return (!reason.is_empty()).then_some((id, ProposalAnswer::IsHarmed(reason)));
        }
    }
    match value_trial::try_proposal(parameters) {
        Err(Failure::Harmful(reason)) => Some((guc::node_id(), ProposalAnswer::IsHarmed(reason))),
        // Each node tries the values again when it applies them.
        _ => None,
    }
}

/// Fails if another member can log in to this node now, but could not with these client rules.
pub fn try_member_logins(config: &ClusterConfig, parameters: &Parameters) -> Result<(), Diagnostic> {
    if !cluster_rules::may_refuse_members(parameters) {
        return Ok(());
    }
    let own = guc::node_id();
    let query = format!("SELECT error FROM biha.check_logins() WHERE id = {own}");
    let errors = || -> BTreeMap<NodeId, String> {
        let others = config.members.iter().filter(|(id, member)| **id != own && member.mode != Mode::Referee);
        let answers = ask(others.map(|(id, _)| *id), &query, QUERY_TIMEOUT).into_iter();
        answers.filter_map(|(id, answer)| Some((id, answer.ok()?))).collect()
    };
    let before = errors();
    let is_new =
        |(id, error): &(NodeId, String)| !error.is_empty() && before.get(id).is_some_and(String::is_empty);
    match rule_trial::during(parameters, errors)?.into_iter().find(is_new) {
        None => Ok(()),
        Some((id, error)) => Err(failure!(
            "node {id} could no longer log in to node {own}, whose pg_hba.conf must admit it above the line \"# END biha\": {error}"
        )),
    }
}

/// The parameters that the leader proposes; `None` if it proposes none.
pub fn fetch(leader: NodeId) -> Result<Option<Parameters>, Diagnostic> {
    let query = format!(
        "SELECT pg_catalog.encode(pg_catalog.pg_read_binary_file('{}', 0, {MAX_SIZE}, true), 'hex') \
         FROM pg_catalog.pg_locks WHERE relation = 'biha.parameter_versions'::pg_catalog.regclass \
         AND mode = 'ExclusiveLock' AND granted LIMIT 1",
        paths::PROPOSED_PARAMETERS
    );
    let (_, answer) = ask([leader].into_iter(), &query, QUERY_TIMEOUT).pop().ok_or("no answer")?;
    let hex = answer.map_err(Diagnostic::of)?;
    if hex.is_empty() {
        return Ok(None);
    }
    let byte = |at| u8::from_str_radix(hex.get(at..at + 2)?, 16).ok();
    let json: Option<Vec<u8>> = (0..hex.len()).step_by(2).map(byte).collect();
    Parameters::from_json(&json.ok_or("the answer is not hexadecimal")?).map(Some)
}

/// The value that each member answers to a query. They are asked at the same time. An interrupt raises an ERROR.
fn ask(
    members: impl Iterator<Item = NodeId>,
    query: &str,
    timeout: Duration,
) -> Vec<(NodeId, Result<String, PsqlError>)> {
    call::run_on(members, timeout, |id| call::start(id, NAME, &[query]))
}
