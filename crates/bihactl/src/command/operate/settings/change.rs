//! Stores a new version of the cluster parameters, and waits until the nodes have applied it.

use std::io::Write;
use std::time::Duration;

use anyhow::Result;
use serde_json::Value;

use super::nodes::{self, Report};
use super::{Changing, Cluster, input, logins, show};
use crate::conf::{Change, LOWERED_LIMITS, Parameters};
use crate::outcome::refused;
use crate::sql::parameters::{self, Version};
use crate::sql::{Client, Login, MEMBER_USER, find_leader, no_leader, os_user};
use crate::{connect, report, ui};

pub const SUPERUSER_HINT: &str = "Only a superuser may change cluster parameters. Run this command with -D on the leader's \
                              machine, or name a superuser with -U.";

/// Stores what `make` makes of the current version. It gets the session on the leader, in which other changes are locked out.
pub fn run(args: &Changing, make: impl FnOnce(&mut Client, Version) -> Result<Parameters>) -> Result<()> {
    let (mut cluster, superuser) = reach_as_superuser(args)?;
    let current = parameters::begin(&mut cluster.leader)?;
    let wanted = make(&mut cluster.leader, current.clone())?;
    if args.dry_run {
        // The server then puts nothing in force.
        cluster.leader.batch_execute("SET LOCAL bihactl.dry_run = on")?;
    }
    let changed = parameters::apply(&mut cluster.leader, &wanted)?;
    let is_stored = changed && !args.dry_run;
    let changes = current.parameters.changes_to(&wanted);
    if is_stored && changes.iter().any(|change| matches!(change, Change::Rules { .. })) {
        let tried = logins::require_unbroken(&mut cluster, (!args.force).then_some(&superuser));
        // The end of the session would take the rules back too, but perhaps only after this command has ended.
        tried.inspect_err(|_| drop(parameters::roll_back(&mut cluster.leader)))?;
    }
    if is_stored {
        // The commit may take effect even if it is not acknowledged.
        report::record_change();
        parameters::commit(&mut cluster.leader)?;
    } else {
        parameters::roll_back(&mut cluster.leader)?;
    }
    let version = current.number + i32::from(is_stored);
    let timeout = if args.dry_run { Duration::ZERO } else { Duration::from_secs(args.timeout) };
    let reports = nodes::ask(&cluster.login, &cluster.view, version, timeout);
    report::set("dry_run", args.dry_run);
    report::set("version", version);
    report::set("changes", show::changes_json(&changes));
    report::set("nodes", reports.iter().map(Report::json).collect::<Value>());
    let is_superseded = is_stored && reports.iter().any(|report| report.version > Some(version));
    if is_superseded
        && parameters::numbered(&mut cluster.leader, version + 1)
            .is_ok_and(|next| next.parameters == current.parameters)
    {
        return Err(refused(format!(
            "version {version} has been rolled back\nHINT:  If the leader has failed the service test with it, the leader's log gives the reason."
        )));
    }
    show::print_changes(&changes);
    reports.iter().flat_map(Report::deviations).for_each(|line| ui::warn(&line, ""));
    if reports.iter().any(|report| report.has_lowered_limit) {
        ui::note(LOWERED_LIMITS);
    }
    if reports.iter().any(|report| !report.pending_restart.is_empty()) {
        let options = connect::typed(&args.connect);
        ui::note(&format!("to apply the pending settings: bihactl restart --rolling --if-pending{options}"));
    }
    ui::result(&match (changed, args.dry_run) {
        (false, _) => format!("the cluster parameters remain at version {version}"),
        (true, false) => format!("the cluster parameters are now at version {version}"),
        (true, true) => "would be changed: no node has refused the parameters".to_owned(),
    });
    Ok(())
}

/// No session stays open while the operator edits. The file is kept if its content cannot be applied.
pub fn edit(args: &Changing) -> Result<()> {
    let edited = parameters::current(&mut reach_as_superuser(args)?.0.leader)?;
    let mut file = tempfile::Builder::new().prefix("biha-settings-").suffix(".conf").tempfile()?;
    write!(
        file,
        "# The syntax is that of postgresql.conf. A line [leader] or [follower] begins the values for that role,\n\
         # and [pg_hba] or [pg_ident] the lines for that file.\n{}",
        edited.parameters.text()
    )?;
    input::run_editor(file.path())?;
    let result = input::read(file.path()).and_then(|wanted| {
        run(args, |_, current| match current == edited {
            true => Ok(wanted),
            false => Err(refused(format!(
                "{} has changed the cluster parameters meanwhile\nHINT:  \"bihactl settings history\" shows the change.",
                current.author
            ))),
        })
    });
    if result.is_err() {
        ui::note(&format!("the edited file is kept as \"{}\"", file.keep()?.1.display()));
    }
    result
}

/// With `-D` alone bihactl logs in as the members' role, which is no superuser. The session on the leader is then opened as the
/// operating system user, as psql would open it. Also returns the login of that session.
fn reach_as_superuser(args: &Changing) -> Result<(Cluster, Login)> {
    let mut cluster = Cluster::reach(&args.connect)?;
    let mut login = cluster.login.clone();
    if args.connect.username.is_none() && login.user == MEMBER_USER {
        (login.user, login.password) = (os_user(), None);
        let found =
            find_leader(&login).map_err(|error| refused(format!("{error:#}\nHINT:  {SUPERUSER_HINT}")))?;
        (cluster.leader, _) = found.ok_or_else(no_leader)?;
    }
    let row =
        cluster.leader.query_one("SELECT current_setting('is_superuser')::bool, current_user::text", &[])?;
    match row.get(0) {
        true => Ok((cluster, login)),
        false => {
            Err(refused(format!("\"{}\" is not a superuser\nHINT:  {SUPERUSER_HINT}", row.get::<_, &str>(1))))
        }
    }
}
