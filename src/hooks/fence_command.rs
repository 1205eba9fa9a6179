//! `biha.fence_command` turns a lost leader's machine off before this node takes its place.

use std::time::{Duration, Instant};

use biha_core::{Diagnostic, NodeId, failure};
use biha_io::secret_text::SecretText;
use pgrx::{PgLogLevel, PgSqlErrorCode, log};

use crate::board;
use crate::hooks::runs;
use crate::hooks::shell::{self, expand, word};
use crate::pg::report::ToPostgres;
use crate::settings::guc;

/// How long the command may run. The cluster has no leader meanwhile.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(30);

/// Runs the command against the former leader. An error means that this node must not be promoted.
pub fn run(setting: &SecretText, former: NodeId) -> Result<(), Diagnostic> {
    let server = board::status().as_ref().and_then(|status| {
        let member = status.config.members.get(&former)?;
        Some((member.host.clone(), member.port))
    });
    let Some((host, port)) = server else { return Err(failure!("node {former} is no longer a member")) };
    let me = guc::node_id();
    let value = |letter| match letter {
        'l' => Some(former.to_string()),
        'h' => Some(word(&host)),
        'p' => Some(port.to_string()),
        'n' => Some(me.to_string()),
        _ => None,
    };
    let command = match expand(setting.expose(), value) {
        Ok(command) => command,
        Err(placeholder) => {
            let problem = format!("has an unknown placeholder {placeholder}");
            let detail = "Valid placeholders are %l, %h, %p and %n. A percent sign is written as %%.";
            return Err(refuse(&problem, detail).into());
        }
    };
    log!("running biha.fence_command against node {former}, the former leader");
    let started = Instant::now();
    let problem = shell::problem(&shell::run(&command, COMMAND_TIMEOUT));
    let (result, time) = (problem.as_deref().unwrap_or("succeeded"), started.elapsed());
    runs::record(format!("biha.fence_command against node {former} {result}"), time);
    if let Some(problem) = problem {
        return Err(refuse(&problem, &format!("The command was: {command}")).into());
    }
    log!("biha.fence_command took {} ms", time.as_millis());
    Ok(())
}

/// Warns that this node is not promoted, and returns the reason for the cluster's history.
fn refuse(problem: &str, detail: &str) -> String {
    let text = format!("biha.fence_command {problem}");
    failure!("{text}: this node does not become the leader").detail(detail).hint("The command must exit with 0 once the former leader's machine is off. It is run again at the next attempt.").report(PgLogLevel::WARNING, PgSqlErrorCode::ERRCODE_EXTERNAL_ROUTINE_EXCEPTION);
    text
}
