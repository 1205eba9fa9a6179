//! `bihactl acknowledge`.

use anyhow::Result;
use clap::Args;

use crate::connect::{self, Connect};
use crate::hint::bihactl;
use crate::outcome::refused;
use crate::sql::{Client, describe, version};
use crate::{report, ui};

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
    version::require_supported(&mut client)?;
    if let Some(subject) = &args.subject
        && is_open_task(&mut client, subject)?
    {
        return end_task(&mut connect::leader(&args.connect, &login)?.0, subject);
    }
    let rows = client.query("SELECT detail FROM biha.acknowledge($1)", &[&args.subject]);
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
    let can_read = "SELECT has_table_privilege('biha.upgrade_tasks', 'SELECT')";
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
