//! `bihactl lost`: the rows that a failover has lost.
//!
//! A private server recovers a copy to the fork, and then to the end of the lost WAL. The lost rows are the difference between these two
//! states, so PostgreSQL itself decides what is visible and how a value is written. pg_waldump narrows the comparison to the changed
//! blocks, and tells which transactions have changed each row.
//!
//! **Architecture invariant:** nothing here writes outside of the output directory, and no transaction on the cluster commits.

mod branch;
mod compare;
mod conflicts;
mod copy;
mod dependencies;
mod output;
mod plan;
mod privileges;
mod quote;
mod records;
mod row_history;
mod script;
mod sequences;
mod session;
mod statement;
mod table;

use std::collections::BTreeMap;
use std::fs::{self, DirBuilder};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use biha_io::replaced::{MANIFEST, Set};
use biha_io::secret_text::SecretText;
use clap::Args;

use self::branch::Branch;
use self::compare::Before;
use self::copy::WorkingCopy;
use self::dependencies::Losses;
use self::output::Summary;
use self::sequences::Sequence;
use crate::checks::{self, Findings};
use crate::connect::{self, Connect};
use crate::hint::bihactl;
use crate::host::datadir::DataDir;
use crate::local_server::LocalServer;
use crate::outcome::{Advice, failed, incomplete, refused};
use crate::secret;
use crate::sql::{Login, MEMBER_USER, os_user};
use crate::terminal::prompt;
use crate::undo::Undo;
use crate::{files, interrupt, ui};

/// Show the rows that a failover has lost, as CSV and as SQL for review.
///
/// Run it on the machine of the former leader. Once that node has been rewound, a base backup from before the failover is
/// needed. The command uses a temporary copy of the database in the output directory, and never writes to the cluster.
/// -U names a superuser.
///
/// Exit status 4 if something could not be recovered, or could not be compared with the cluster.
#[derive(Debug, Args)]
pub struct Lost {
    /// How to reach the cluster.
    #[command(flatten)]
    pub connect: Connect,
    /// Directory for the results, which must be missing or empty.
    #[arg(short = 'o', long, value_name = "DIR")]
    pub output: PathBuf,
    /// A shell command that restores a base backup into the directory %d.
    #[arg(long, value_name = "COMMAND", value_parser = secret::command)]
    pub from_backup: Option<SecretText>,
    /// Command that fetches a WAL file %f from the archive to %p [default: the node's restore_command].
    #[arg(long, value_name = "COMMAND", value_parser = secret::command, requires = "from_backup")]
    pub restore_command: Option<SecretText>,
    /// Directory of the saved WAL, as biha.lost_transactions() names it [default: the newest].
    #[arg(long, value_name = "DIR", requires = "from_backup")]
    pub wal: Option<PathBuf>,
    /// shared_preload_libraries of the temporary server, if the tables need any.
    #[arg(long, value_name = "LIST", default_value = "", hide_default_value = true)]
    pub libraries: String,
    /// Directory of PostgreSQL's programs [default: found through PATH, pg_config or the standard locations].
    #[arg(long, value_name = "DIR")]
    pub bindir: Option<PathBuf>,
    /// Do not ask whether the backup's command relocates the tablespaces.
    #[arg(short = 'y', long)]
    pub yes: bool,
    /// Print the summary as JSON.
    #[arg(long)]
    pub json: bool,
}

pub fn run(args: &Lost) -> Result<()> {
    let pgdata = args
        .connect
        .pgdata
        .as_deref()
        .ok_or_else(|| failed("the former leader's data directory is needed").hint("Name it with -D."))?;
    let mut findings = Findings::default();
    checks::user(&mut findings, pgdata);
    findings.report()?;
    let node = LocalServer::probe(&DataDir::probe(pgdata)?, None, args.bindir.as_deref())?;
    let output = std::path::absolute(&args.output)?;
    check_output(&output, &node)?;
    let branch = Branch::find(&node, args.wal.as_deref())?;
    if branch.is_saved && args.from_backup.is_none() {
        return Err(refusal_without_backup(&node.pgdata, &branch));
    }
    if args.from_backup.is_some() && !copy::tablespaces(&node.pgdata).is_empty() && !args.yes {
        ui::warn(
            "this node has tablespaces, which the backup's command would overwrite unless it relocates them",
            "",
        );
        prompt::confirm("nothing was changed")?;
    }

    let mut undo = Undo::default();
    let (is_new, directory) = (!output.exists(), output.clone());
    DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(&output)
        .with_context(|| format!("could not create \"{}\"", output.display()))?;
    undo.push("remove the incomplete results", move || files::empty(&directory, is_new));
    let summary = recover(args, &node, &branch, &output)?;
    files::replace_secret(&output.join("summary.json"), format!("{:#}\n", summary.json()).as_bytes())?;
    undo.disarm();
    ui::result(&if args.json { summary.json().to_string() } else { summary.text() });
    if summary.gaps.is_empty() { Ok(()) } else { Err(incomplete("the result is incomplete")) }
}

fn refusal_without_backup(pgdata: &Path, branch: &Branch) -> anyhow::Error {
    let refusal = refused("this node has been rewound, so a base backup from before the failover is needed")
        .hint("Add --from-backup with a command that restores it, such as: --from-backup 'cp -a /backups/monday/. %d'");
    let has_branch = |set: &Set| {
        let manifest = MANIFEST.within(&set.path).read().ok().flatten();
        manifest.is_some_and(|manifest| {
            (manifest.fork, manifest.end.timeline) == (branch.fork.lsn, branch.timeline)
        })
    };
    match Set::all(pgdata).unwrap_or_default().into_iter().rfind(has_branch) {
        Some(set) => refusal.hint(format!(
            "Without a backup, read the lost rows on a separate server: {}",
            bihactl("restore --from-replaced").arg(&set.path).option("-p", "5999").elsewhere()
        )),
        None => refusal,
    }
}

fn check_output(output: &Path, node: &LocalServer) -> Result<()> {
    let existing = output.ancestors().find_map(|path| fs::canonicalize(path).ok()).unwrap_or_default();
    let mut of_node = copy::tablespaces(&node.pgdata).into_iter().chain(fs::canonicalize(&node.pgdata));
    let fault = if of_node.any(|directory| existing.starts_with(directory)) {
        "is within the node's directories"
    } else if output.exists() && !fs::read_dir(output).is_ok_and(|mut entries| entries.next().is_none()) {
        "is not an empty directory"
    } else {
        return Ok(());
    };
    Err(refused(format!("\"{}\" {fault}", output.display())).hint("Name another directory with --output."))
}

fn recover(args: &Lost, node: &LocalServer, branch: &Branch, output: &Path) -> Result<Summary> {
    let mut login = connect::login(&args.connect)?;
    if login.user == MEMBER_USER {
        login = login.for_user(os_user());
    }
    // A diverged node does not have the cluster's rows.
    login.hosts.retain(|_| branch.is_saved && branch.leader.is_some() || args.connect.host.is_some());
    login.hosts.splice(..0, branch.leader.clone());

    let mut copy = match &args.from_backup {
        Some(command) => {
            WorkingCopy::of_backup(node, branch, output, command, args.restore_command.as_ref())?
        }
        None => WorkingCopy::of_node(node, branch, output)?,
    };
    let mut summary = Summary::new(branch, copy.records.commits);
    summary.gaps.extend(
        copy.records.stop.map(|at| format!("everything from {at} on, where a tablespace is created")),
    );
    summary.gaps.extend(
        copy.records
            .prepared
            .iter()
            .map(|xid| format!("transaction {xid}, which was prepared but not committed")),
    );
    if summary.commits == 0 {
        return Ok(summary);
    }

    ui::say(&format!("recovering the copy to the fork at {}", branch.fork));
    let private = copy.start_at_fork(&args.libraries, &login.user)?;
    let mut before = BTreeMap::new();
    for (oid, name) in ui::with_progress(
        "saving the rows at the fork",
        "databases",
        compare::databases(&private, &copy.records)?,
    ) {
        before.insert(oid, Before::save(&Login { dbname: name, ..private.clone() }, oid, &copy));
        interrupt::check()?;
    }
    ui::say("replaying the lost WAL");
    let private = copy.start_at_end(&login.user)?;
    summary.gaps.extend(compare::shared_catalogs(&private, &copy.records)?);
    for (oid, name) in
        ui::with_progress("comparing the rows", "databases", compare::databases(&private, &copy.records)?)
    {
        let mut gaps = Vec::new();
        let compared = before.remove(&oid).unwrap_or_else(|| Ok(Before::default())).and_then(|before| {
            let login = Login { dbname: name.clone(), ..private.clone() };
            let mut session = session::session(&login)?;
            Ok((before.tables(), before.compare(&mut session, &login, oid, &copy, &mut gaps)?, session))
        });
        match compared {
            Ok((_, (tables, _), _)) if tables.is_empty() => {}
            Ok((at_fork, (mut tables, recovered), mut session)) => {
                let mut cluster = conflicts::session(&Login { dbname: name.clone(), ..login.clone() });
                conflicts::mark(&mut session, &mut cluster, &mut tables, &at_fork, &mut gaps)?;
                let sequences = match &mut cluster {
                    Ok(cluster) => Sequence::read(&mut session, cluster, &copy.records, oid, &mut gaps)?,
                    Err(_) => Vec::new(),
                };
                let losses = Losses::read(&mut session, &copy, oid, &tables, &recovered)?;
                table::sort_parents_first(&mut tables);
                summary.write_database(&mut session, &name, (&tables, &sequences, &losses), output)?;
            }
            Err(error) => gaps.push(format!("all rows: {error:#}")),
        }
        interrupt::check()?;
        summary.gaps.extend(gaps.iter().map(|gap| format!("database {}: {gap}", quote::identifier(&name))));
    }
    Ok(summary)
}
