//! `bihactl history`.

use anyhow::Result;
use clap::Args;
use serde_json::{Value, json};
use tokio_postgres::Row;

use crate::connect::{self, Connect};
use crate::sql::server_error;
use crate::terminal::render::{self, aligned};
use crate::ui;

/// The selected events in the function's order, each as JSON and as the columns of the table.
const QUERY: &str = "\
SELECT (to_jsonb(h) - 'ordinality')::text, to_char(h.at, 'YYYY-MM-DD HH24:MI:SS.MSOF'), node_id::text, term::text, event,
       leader_id::text, total_ms, cause
FROM (SELECT * FROM biha.history() WITH ORDINALITY
      WHERE cardinality($1::text[]) = 0 OR event = ANY ($1)
      ORDER BY ordinality DESC LIMIT $2) h
ORDER BY ordinality";

/// Show the cluster's events, oldest first, as the queried node knows them.
///
/// These are elections, failovers, switchovers, rewinds, and changes of members and settings.
#[derive(Debug, Args)]
pub struct History {
    /// How to reach the cluster.
    #[command(flatten)]
    pub connect: Connect,
    /// Show only these events, such as FAILOVER,SWITCHOVER.
    #[arg(long, value_name = "NAME", value_delimiter = ',')]
    pub event: Vec<String>,
    /// Show only the newest N events.
    #[arg(long, value_name = "N")]
    pub last: Option<u32>,
    /// Print one JSON object, whose field "events" has the rows of biha.history().
    #[arg(long)]
    pub json: bool,
}

pub fn run(args: &History) -> Result<()> {
    let login = connect::login(&args.connect)?;
    let mut client = login.connect().map_err(|e| connect::explain(&args.connect, e))?;
    let events: Vec<String> = args.event.iter().map(|name| name.trim().to_uppercase()).collect();
    let rows = client.query(QUERY, &[&events, &args.last.map(i64::from)]).map_err(|e| server_error(&e))?;
    if args.json {
        let events = rows.iter().map(|row| serde_json::from_str(row.get(0)));
        ui::result(&json!({ "events": events.collect::<Result<Vec<Value>, _>>()? }).to_string());
    } else {
        let header = ["TIME", "NODE", "TERM", "EVENT", "LEADER", "DURATION", "CAUSE"].map(str::to_owned);
        ui::result(&aligned(std::iter::once(header.to_vec()).chain(rows.iter().map(cells)).collect()));
    }
    Ok(())
}

fn cells(row: &Row) -> Vec<String> {
    // A cause can quote an operator's text, which must neither break the table nor control the terminal.
    let text =
        |column: usize| row.get::<_, Option<&str>>(column).unwrap_or("-").replace(char::is_control, " ");
    let duration = row.get::<_, Option<i64>>(6).map_or_else(|| "-".to_owned(), |ms| render::time(ms as f64));
    vec![text(1), text(2), text(3), text(4), text(5), duration, text(7)]
}
