//! `bihactl settings rollback`. Parameters can be the reason why nothing commits, so a rollback must not depend on a commit.

use std::time::{Duration, Instant};

use anyhow::Result;
use biha_health::{Code, Problem};

use super::{Changing, change, show, superuser};
use crate::outcome::{Advice, refused};
use crate::sql::version::require_supported;
use crate::sql::{Client, Login, describe, find_leader, health, parameters};
use crate::{connect, interrupt, report, ui};

const POLL_INTERVAL: Duration = Duration::from_millis(100);

pub fn run(args: &Changing, version: i32) -> Result<()> {
    let login = connect::login(&args.connect)?;
    if args.dry_run || can_commit(&login) {
        return change::roll_back(args, version);
    }
    let (mut client, _) = superuser::open(&args.connect, &login, superuser::HINT, Login::connect)?;
    require_supported(&mut client)?;
    without_commit(args, &mut client, version)
}

fn can_commit(login: &Login) -> bool {
    let Ok(Some((mut leader, _))) = find_leader(login) else { return false };
    // Unless the checks have run, commits may hang.
    health::checked(&mut leader, 0).is_ok_and(|health| {
        let blocks = |problem: &Problem| problem.is(Code::NoLeader) || problem.is(Code::CommitsWaiting);
        !health.results.outcomes.is_empty() && !health.problems.iter().any(blocks)
    })
}

fn without_commit(args: &Changing, client: &mut Client, version: i32) -> Result<()> {
    let current = parameters::current(client)?;
    let changes = current.parameters.changes_to(&parameters::numbered(client, version)?.parameters);
    if changes.is_empty() {
        return Err(refused(format!("no leader can store a change, and this node knows only version {}, which has these parameters already", current.number)).hint("If there is a \
             later version, run the command on the last leader's machine."));
    }
    ui::say("no leader can store a change now, so the nodes get the rollback over the control channel");
    client
        .change("SELECT biha.rollback_parameters($1)", &[&version])
        .map_err(|error| refused(describe(&error)))?;
    report::set("dry_run", false);
    report::set("version", version);
    report::set("changes", show::changes_json(&changes));
    show::print_changes(&changes);
    let began = Instant::now();
    let is_applied = "SELECT version = $1 OR version > $2 FROM biha.parameter_status()";
    while !client.query_one(is_applied, &[&version, &current.number])?.get::<_, bool>(0) {
        if began.elapsed().as_secs() >= args.timeout {
            ui::warn("this node has not applied the rollback yet", "Its log shows the reason.");
            break;
        }
        interrupt::pause(POLL_INTERVAL)?;
    }
    ui::result(&format!(
        "the nodes return to the parameters of version {version}; the next writable leader stores them as a new version"
    ));
    Ok(())
}
