//! The options `--at` and `--cancel` of `bihactl switchover` and `bihactl restart`.

use anyhow::Result;
use biha_core::{Operation, Task};
use clap::Args;
use tokio_postgres::error::SqlState;

use crate::connect::{self, Connect};
use crate::hint::bihactl;
use crate::outcome::{Advice, failed, refused};
use crate::sql::{Client, Scheduled, SqlError, describe, is_loss, server_error};
use crate::{report, ui};

/// A time as ISO 8601, for people, and as the wait until then. PostgreSQL parses it once, because it may be relative.
const PARSE: &str = "\
SELECT to_json(at) #>> '{}', coalesce(to_char(at, 'YYYY-MM-DD HH24:MI:SSOF'), at::text),
       CASE WHEN isfinite(at) THEN date_trunc('second', at - now())::text END
FROM CAST($1::text AS timestamptz) at";

/// When an operation is to happen.
#[derive(Debug, Default, Args)]
#[group(id = "when", multiple = false, conflicts_with_all = ["dry_run", "timeout"])]
pub struct When {
    /// Return at once, and let the cluster do this at TIME, such as "2030-01-31 03:00+01". A time without a zone is in the
    /// leader's time zone.
    #[arg(long, value_name = "TIME", help_heading = "Scheduling options")]
    pub at: Option<String>,
    /// Cancel what was scheduled with --at.
    #[arg(long, help_heading = "Scheduling options")]
    pub cancel: bool,
}

impl When {
    /// Schedules the task, or cancels the one of its kind. `None` if the task is to be carried out now.
    pub fn run(&self, connect: &Connect, task: Task) -> Option<Result<()>> {
        match &self.at {
            Some(at) => Some(schedule(connect, task, at)),
            None => self.cancel.then(|| cancel(connect, task.operation())),
        }
    }
}

/// Only the leader is sure to know the present schedule, and its time zone applies.
fn leader(connect: &Connect) -> Result<Client> {
    Ok(connect::leader(connect, &connect::login(connect)?)?.0)
}

fn schedule(connect: &Connect, task: Task, time: &str) -> Result<()> {
    let node = task.node().map(|id| i32::try_from(id.0)).transpose();
    let node = node.map_err(|_| refused("that node is not a member of the cluster"))?;
    let mut client = leader(connect)?;
    client.batch_execute("SET intervalstyle = postgres")?;
    let row = client.query_one(PARSE, &[&time]).map_err(|error| match error.as_db_error() {
        Some(db) if db.code().code().starts_with("22") => failed(db.message().to_string())
            .hint("Give a date and a time, such as --at '2030-01-31 03:00+01'."),
        _ => server_error(&error),
    })?;
    let (at_iso, at, wait): (String, String, Option<String>) = (row.get(0), row.get(1), row.get(2));
    let wanted = Scheduled { task, at, at_iso, is_running: false, current_node: None };
    // The call is made even if it should change nothing, because only its success confirms the schedule.
    let call = if Scheduled::read(&mut client)?.contains(&wanted) { Client::execute } else { Client::change };
    let answer = match task {
        Task::Switchover { .. } => call(
            &mut client,
            "SELECT biha.schedule_switchover($1::text::timestamptz, $2)",
            &[&wanted.at_iso, &node],
        ),
        Task::Restart { if_pending, .. } => call(
            &mut client,
            "SELECT biha.schedule_restart($1::text::timestamptz, $2, $3)",
            &[&wanted.at_iso, &if_pending, &node],
        ),
    };
    answer.map_err(|error| refused(describe(&error)))?;
    report::set("scheduled", wanted.json());
    ui::result(&format!(
        "{}, in {}. To cancel it: {}",
        wanted.describe(),
        wait.unwrap_or_default(),
        bihactl(task.operation().name()).words("--cancel")
    ));
    Ok(())
}

fn cancel(connect: &Connect, operation: Operation) -> Result<()> {
    let name = operation.name();
    let answer = leader(connect)?.query_one("SELECT biha.cancel_scheduled($1)", &[&name]);
    if answer.as_ref().map_or_else(is_in_doubt, |row| row.get(0)) {
        report::record_change();
    }
    ui::result(&match answer.map_err(|error| refused(describe(&error)))?.get(0) {
        true => format!("the scheduled {name} was canceled"),
        false => format!("no {name} is scheduled"),
    });
    Ok(())
}

/// May the change have been made in spite of this error?
fn is_in_doubt(error: &SqlError) -> bool {
    is_loss(error) || error.code().is_none_or(|code| *code == SqlState::QUERY_CANCELED)
}
