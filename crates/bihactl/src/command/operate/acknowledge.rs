//! `bihactl acknowledge`.

use anyhow::Result;
use clap::Args;

use crate::connect::{self, Connect};
use crate::hint::bihactl;
use crate::outcome::{Advice, refused};
use crate::sql::{Client, describe, health};
use crate::{report, ui};

/// The SQL objects are replicated, so a server with an older library may have a function that it cannot run. The field came with that
/// function.
const HAS_SUBJECTS: &str = "\
SELECT to_regprocedure('biha.acknowledge(text)') IS NOT NULL
       AND coalesce(nullif(current_setting('biha.backup_state', true), '')::jsonb ? 'absence_acknowledged', false)";

/// Selects the open task of a major upgrade whose problem has the subject `$1`.
const OPEN_TASK: &str = "done_at IS NULL AND major_version || '/' || name = $1";

/// End the reports of incidents, and accept the warnings about intended refusals, on all nodes.
///
/// Incidents are lost commits, archive gaps, destroyed slots and a failed rehearsal. The history keeps a loss, and the saved WAL remains
/// available to "bihactl lost". An accepted warning becomes a notice. A remaining task of a major upgrade ends only if --subject names it.
#[derive(Debug, Args)]
pub struct Acknowledge {
    /// Acknowledge only the problems with this subject, such as the name of a database or of a slot.
    #[arg(long)]
    pub subject: Option<String>,
    /// How to reach the cluster.
    #[command(flatten)]
    pub connect: Connect,
    /// How to print the result.
    #[command(flatten)]
    pub format: report::Format,
}

pub fn run(args: &Acknowledge) -> Result<()> {
    let login = connect::login(&args.connect)?;
    let mut client = login.connect().map_err(|error| connect::explain(&args.connect, error))?;
    if !health::is_supported(&mut client)? {
        return Err(refused("this user cannot call biha.problems() on this server").hint(
            "Use -D on a member's machine. After an upgrade of biha, in \
             biha_db on the leader: ALTER EXTENSION biha UPDATE",
        ));
    }
    if let Some(subject) = &args.subject
        && is_open_task(&mut client, subject)?
    {
        return end_task(&mut connect::leader(&args.connect, &login)?.0, subject);
    }
    let has_subjects: bool = client.query_one(HAS_SUBJECTS, &[])?.get(0);
    let rows = match &args.subject {
        _ if has_subjects => client.query("SELECT detail FROM biha.acknowledge($1)", &[&args.subject]),
        None => client.query("SELECT detail FROM biha.acknowledge_lost_commits()", &[]),
        Some(_) => {
            return Err(refused("this server cannot acknowledge a single subject").hint(
                "Upgrade biha on all nodes. Then, in biha_db on the leader: ALTER \
                 EXTENSION biha UPDATE",
            ));
        }
    };
    let rows = rows.map_err(|error| refused(describe(&error)))?;
    for row in &rows {
        report::record_change();
        ui::result(&format!("acknowledged: {}", row.get::<_, &str>(0)));
    }
    if rows.is_empty() {
        ui::result("there is nothing to acknowledge");
        if args.subject.is_some() {
            ui::note(&format!(
                "no problem that can be acknowledged has that subject. Only incidents, warnings about refused clients and no_backup \
                 can be acknowledged; any other problem ends with its cause. To list the subjects: {}",
                bihactl("status --json")
            ));
        }
    }
    Ok(())
}

fn is_open_task(client: &mut Client, subject: &str) -> Result<bool> {
    let can_read = "SELECT coalesce(has_table_privilege(to_regclass('biha.upgrade_tasks'), 'SELECT'), false)";
    if !client.query_one(can_read, &[])?.get::<_, bool>(0) {
        return Ok(false);
    }
    Ok(client.query_opt(&format!("SELECT FROM biha.upgrade_tasks WHERE {OPEN_TASK}"), &[&subject])?.is_some())
}

/// Unlike an incident, a task is a row in `biha_db`, which only the leader can change.
fn end_task(leader: &mut Client, subject: &str) -> Result<()> {
    let statement = format!("UPDATE biha.upgrade_tasks SET done_at = now() WHERE {OPEN_TASK} RETURNING task");
    let rows = leader.query(&statement, &[&subject]).map_err(|error| refused(describe(&error)))?;
    for row in &rows {
        report::record_change();
        ui::result(&format!("the task is done: {}", row.get::<_, &str>(0)));
    }
    Ok(())
}
