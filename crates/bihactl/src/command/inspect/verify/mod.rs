//! `bihactl verify`: a client of `biha.verify()`.

mod output;

use anyhow::{Result, anyhow};
use clap::Args;
use serde_json::json;
use tokio_postgres::error::SqlState;

use crate::connect::{self, Connect};
use crate::hint::{self};
use crate::outcome::{Advice, failed, incomplete, refused};
use crate::sql::verification::{Comparison, Finding, Progress, Request};
use crate::sql::{Client, NodeView, SqlError, can_call, describe, read_view, version};
use crate::terminal::progress_bar::ProgressBar;
use crate::ui;

/// Check that all nodes hold the same data.
///
/// Compares whole databases, or chosen tables, block by block while clients write. It changes no data.
///
/// Exit status: 0 the data is equal; 1 the data differs; 2 the comparison could not run; 4 no difference was found, but some data was
/// not compared.
#[derive(Debug, Args)]
pub struct Verify {
    /// How to reach the cluster.
    #[command(flatten)]
    pub connect: Connect,
    /// Compare only this database; can be repeated [default: all databases].
    #[arg(long, value_name = "NAME")]
    pub database: Vec<String>,
    /// Compare only this table, named as in SQL, with its indexes, TOAST table and partitions; can be repeated.
    #[arg(short = 't', long, value_name = "NAME")]
    pub table: Vec<String>,
    /// Read at most this many bytes per second on each node, such as 50MB; 0 means no limit.
    #[arg(long, value_name = "SIZE", default_value = "0")]
    pub max_rate: String,
    /// Wait at most this long for a follower's replay before its data counts as not compared.
    #[arg(long, value_name = "SECONDS", default_value_t = 30)]
    pub max_lag: u32,
    /// Print one JSON object, whose field "rows" has the rows of biha.verify().
    #[arg(long)]
    pub json: bool,
}

pub fn run(args: &Verify) -> Result<()> {
    let findings = compare(args).map_err(|error| {
        // Only the text is kept, because a refusal would have exit status 1, which means a difference here.
        let text = format!("{error:#}");
        if args.json {
            ui::result(&json!({"result": "error", "error": text}).to_string());
        }
        anyhow!(text)
    })?;
    ui::result(&if args.json { output::json(&findings).to_string() } else { output::text(&findings) });
    match output::verdict(&findings) {
        Comparison::Equal => Ok(()),
        Comparison::NotCompared => {
            Err(incomplete("no difference was found, but the comparison is incomplete"))
        }
        Comparison::Different => Err(refused("the nodes do not hold the same data")),
    }
}

fn compare(args: &Verify) -> Result<Vec<Finding>> {
    let mut client = connect_to_data_node(&args.connect)?;
    check_function(&mut client)?;
    let mut bar = ProgressBar::start();
    client.on_notice(move |notice| {
        if let Some(progress) = Progress::from_notice(notice) {
            bar.draw(progress);
        }
    })?;
    let request = Request {
        databases: &args.database,
        tables: &args.table,
        max_rate: &args.max_rate,
        max_lag_seconds: args.max_lag,
    };
    let findings = request.run(&mut client);
    ProgressBar::erase();
    findings.map_err(|error| match error {
        SqlError::Interrupted => anyhow!("the comparison was interrupted"),
        // The usual hint about locks does not apply.
        error if error.code() == Some(&SqlState::QUERY_CANCELED) => {
            anyhow!("the comparison was canceled on the server")
        }
        error => anyhow!("could not compare the nodes: {}", describe(&error)),
    })
}

/// Prefers the leader, because a long statement on a follower can hold up replay. The user may be able to log in only on the named server.
fn connect_to_data_node(args: &Connect) -> Result<Client> {
    let login = connect::login(args)?;
    let connected = || {
        let mut client = login.connect().map_err(|error| connect::explain(args, error))?;
        let (view, _) = read_view(&mut client)?;
        let own = client.query_one("SELECT current_setting('biha.id')::int", &[])?.get(0);
        match connect::leader(args, &login) {
            Ok((leader, _)) => Ok(leader),
            Err(error) if view.node(own).is_some_and(NodeView::is_referee) => Err(error),
            Err(_) => Ok(client),
        }
    };
    connected().map_err(|error: anyhow::Error| match login.dbname.as_str() {
        "biha_db" => error,
        name => failed(format!("{error:#}")).hint(format!(
            "-d names the database of the connection. To compare a database: --database {}",
            hint::quoted(name)
        )),
    })
}

fn check_function(client: &mut Client) -> Result<()> {
    version::require_supported(client)?;
    if can_call(client, "biha.verify(text[], text[], bigint, interval, boolean)")? {
        return Ok(());
    }
    Err(failed("this user may not compare the nodes")
        .hint("Use -D on a member's machine, or a member of BIHA_CLUSTER_MANAGEMENT_ROLE."))
}
