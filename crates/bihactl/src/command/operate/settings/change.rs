//! Stores a new version of the cluster parameters, waits until the nodes have applied it, and changes the cluster settings.

use std::io::Write;
use std::time::Duration;

use anyhow::{Error, Result};
use biha_health::Code;
use serde_json::Value;

use super::cluster_settings::{Difference, Setters, Shown, Wanted, read_config};
use super::nodes::{self, NodeSettings};
use super::{Changing, Cluster, input, logins, removed_rules, show, superuser};
use crate::conf::{Change, LOWERED_LIMITS, Parameters};
use crate::hint::bihactl;
use crate::outcome::{Advice, failed, is_refusal, refused};
use crate::sql::parameters::{self, Version};
use crate::sql::{Client, Login, health};
use crate::{report, ui};

/// Changes only the parameters; see [`store`].
pub fn run(args: &Changing, make: impl FnOnce(&mut Client, Version) -> Result<Parameters>) -> Result<()> {
    store(args, false, make).map(drop)
}

/// Stores an earlier version again.
pub fn roll_back(args: &Changing, version: i32) -> Result<()> {
    store(args, true, |leader, _| Ok(parameters::numbered(leader, version)?.parameters)).map(drop)
}

/// Checks the settings, changes the parameters if there is a `make`, and then changes the settings. The parameters come first,
/// because their change is tested on all nodes, and is a transaction.
pub fn with_settings(
    args: &Changing,
    settings: &Wanted,
    make: Option<impl FnOnce(&mut Client, Version) -> Result<Parameters>>,
) -> Result<()> {
    let setters = (!settings.is_empty()).then(|| Setters::prepare(&args.connect, settings)).transpose()?;
    let stored = make.map(|make| store(args, false, make)).transpose();
    let Some(mut setters) = setters else { return stored.map(drop) };
    let parameters =
        stored.inspect_err(|_| ui::note("the cluster settings were not changed"))?.unwrap_or_default();
    let result = if args.dry_run { Ok(()) } else { setters.run(Duration::from_secs(args.timeout)) };
    let changes = if args.dry_run { setters.plan.differences() } else { setters.applied() };
    report::set("dry_run", args.dry_run);
    report::set("changes", show::all_changes_json(&parameters, &changes));
    changes.iter().for_each(|change| ui::result(&change.to_string()));
    result.map_err(|error| with_progress(&error, !parameters.is_empty(), &setters))?;
    ui::result(match (changes.is_empty(), args.dry_run) {
        (true, _) => "the cluster settings remain as they are",
        (false, false) => "the cluster settings are changed",
        (false, true) => {
            "the cluster settings would be changed, unless the leader refuses that in the cluster's present state"
        }
    });
    Ok(())
}

/// Adds to the error of a setting how far the command has come.
fn with_progress(error: &Error, has_new_parameters: bool, setters: &Setters) -> Error {
    let list = |items: Vec<String>| if items.is_empty() { "nothing".to_owned() } else { items.join(", ") };
    let parameters = has_new_parameters.then(|| "the cluster parameters".to_owned());
    let applied =
        list(parameters.into_iter().chain(setters.applied().iter().map(Difference::assignment)).collect());
    let remaining = list(setters.remaining().iter().map(Difference::assignment).collect());
    let text = format!("{error:#}\nApplied before this error: {applied}.\nStill to be applied: {remaining}.");
    let error = if is_refusal(error) { refused(text) } else { failed(text) };
    error.hint(format!(
        "The command can be repeated. To show the present values: {}",
        bihactl("settings show --all")
    ))
}

/// Stores what `make` makes of the current version, and returns the changes. `make` gets the session on the leader, in which other
/// changes are locked out.
fn store(
    args: &Changing,
    is_undo: bool,
    make: impl FnOnce(&mut Client, Version) -> Result<Parameters>,
) -> Result<Vec<Change>> {
    let (mut cluster, superuser) = reach_as_superuser(args)?;
    if !args.dry_run {
        warn_if_commits_wait(&mut cluster);
    }
    let current = parameters::begin(&mut cluster.leader)?;
    let wanted = make(&mut cluster.leader, current.clone())?;
    let changes = current.parameters.changes_to(&wanted);
    removed_rules::check(&cluster, &changes, is_undo)?;
    if args.dry_run {
        // The server then puts nothing in force.
        cluster.leader.batch_execute("SET LOCAL bihactl.dry_run = on")?;
    }
    let changed = parameters::apply(&mut cluster.leader, &wanted)?;
    let is_stored = changed && !args.dry_run;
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
    report::set("nodes", reports.iter().map(NodeSettings::json).collect::<Value>());
    let is_superseded = is_stored && reports.iter().any(|report| report.version > Some(version));
    if is_superseded
        && parameters::numbered(&mut cluster.leader, version + 1)
            .is_ok_and(|next| next.parameters == current.parameters)
    {
        return Err(refused(format!("version {version} has been rolled back"))
            .hint("If the leader has failed the service test with it, the leader's log gives the reason."));
    }
    show::print_changes(&changes);
    reports.iter().flat_map(NodeSettings::deviations).for_each(|line| ui::warn(&line, ""));
    if reports.iter().any(|report| report.waits_for_stop(&cluster.view)) {
        ui::note(LOWERED_LIMITS);
    }
    if reports.iter().any(NodeSettings::waits_for_restart) {
        ui::note(&format!("to apply the pending settings: {}", bihactl("restart --rolling --if-pending")));
    }
    ui::result(&match (changed, args.dry_run) {
        (false, _) => format!("the cluster parameters remain at version {version}"),
        (true, false) => format!("the cluster parameters are now at version {version}"),
        (true, true) => "would be changed: no node has refused the parameters".to_owned(),
    });
    Ok(changes)
}

/// Says why the command is about to wait. That is no reason for a refusal, because a parameter may be the cause. Neither is a list of
/// problems that cannot be read.
fn warn_if_commits_wait(cluster: &mut Cluster) {
    let problems = health::listed(&mut cluster.leader).unwrap_or_default();
    if let Some(problem) = problems.iter().find(|problem| problem.is(Code::CommitsWaiting)) {
        let text = format!("a change of the cluster parameters is a commit, and {}", problem.detail);
        ui::warn(&text, &health::remedy(problem));
    }
}

/// No session stays open while the operator edits. The file is kept if its content cannot be applied.
pub fn edit(args: &Changing) -> Result<()> {
    let (edited, shown) = read_all(args)?;
    let mut file = tempfile::Builder::new().prefix("biha-settings-").suffix(".conf").tempfile()?;
    // The parameters come last, so that a line at the end of the file is not in a node's section.
    write!(
        file,
        "# The syntax is that of postgresql.conf. A line [all], [leader] or [follower] begins the values for that role,\n\
         # and [pg_hba] or [pg_ident] the lines for that file. A cluster setting keeps its value if you delete its line.\n{}{}\n[all]\n{}",
        shown.text(None),
        shown.text_of_nodes(),
        edited.parameters.text()
    )?;
    input::run_editor(file.path())?;
    let result = input::read(file.path()).and_then(|(wanted, settings)| {
        input::confirm_if_empty(&wanted, || Ok(edited.parameters.clone()), args.dry_run)?;
        // The file's unchanged lines would undo another operator's change.
        if read_all(args)?.1 != shown {
            return Err(refused("the cluster settings or the members have changed meanwhile")
                .hint(format!("To show the present values: {}", bihactl("settings show --all"))));
        }
        let make = |_: &mut Client, current: Version| match current == edited {
            true => Ok(wanted),
            false => Err(refused(format!("{} has changed the cluster parameters meanwhile", current.author))
                .hint(format!("To show the change: {}", bihactl("settings history")))),
        };
        with_settings(args, &settings, Some(make))
    });
    if result.is_err() {
        ui::note(&format!("the edited file is kept as \"{}\"", file.keep()?.1.display()));
    }
    result
}

fn read_all(args: &Changing) -> Result<(Version, Shown)> {
    let (mut cluster, _) = reach_as_superuser(args)?;
    let settings = Shown::of(&read_config(&mut cluster.leader)?);
    Ok((parameters::current(&mut cluster.leader)?, settings))
}

/// The cluster with a superuser's session on its leader, and the login of that session.
fn reach_as_superuser(args: &Changing) -> Result<(Cluster, Login)> {
    let mut cluster = Cluster::reach(&args.connect)?;
    let (leader, login) = superuser::on_leader(&args.connect, &mut cluster)?;
    Ok((Cluster { leader, ..cluster }, login))
}
