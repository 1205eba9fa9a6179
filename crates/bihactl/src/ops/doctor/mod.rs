//! Queries every member, and passes the answers to the checks of `bihactl doctor`.

mod checks;
mod endpoints;
mod local;

use std::collections::BTreeMap;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Result, anyhow};

use self::checks::{Answers, Silence};
pub use self::checks::{DoctorVerdict, between as differences, examine, json, text};
use crate::connect::{self, Connect};
use crate::interrupt;
use crate::node_files::NodeFiles;
use crate::outcome::{Advice, failed};
use crate::sql::{Client, Login, NoAnswer, NodeView, Refusal, ServerFacts, read_view};

/// How long a member may take to connect, and for each answer.
const QUERY_TIMEOUT: Duration = Duration::from_secs(10);

/// A standby that needs longer to accept connections is held up by something, and its log says by what.
const STANDBY_STARTUP_TIMEOUT: Duration = Duration::from_secs(7);

const OWN_NUMBER: &str = "SELECT current_setting('biha.id')::int";

/// The findings as `--json` prints them.
pub fn findings(args: &Connect) -> Result<serde_json::Value> {
    Ok(json(&examine(&ask_any(args)?)))
}

/// Asks the cluster through the server that the options name. If that is the one of a data directory, and it is down or has
/// lost biha, the other members are tried that its files name.
pub fn ask_any(args: &Connect) -> Result<Answers> {
    let error = match connect::login(args).and_then(|login| ask(&login)) {
        Ok(cluster) => return Ok(cluster),
        Err(error) => connect::explain(args, error),
    };
    interrupt::check()?;
    let is_named = args.host.is_some() || args.username.is_some();
    let pgdata = args.pgdata.as_deref().filter(|_| !is_named);
    let Some((pgdata, files)) = pgdata.and_then(|pgdata| Some((pgdata, NodeFiles::read(pgdata)?))) else {
        return Err(error);
    };
    let fault = local::fault(pgdata);
    match (files.others().map(|others| ask(&others)), fault) {
        (Some(Ok(cluster)), fault) => {
            let id = i32::try_from(files.id.0)?;
            Ok(Answers { local_fault: fault.map(|fault| (id, fault)), ..cluster })
        }
        (_, Some(fault)) => Err(failed("no member of the cluster could be queried")
            .detail(format!("Node {}: {}", files.id, fault.text))
            .hint(fault.advice.to_string())),
        (Some(Err(_)), None) => Err(error.context("no member of the cluster could be queried")),
        (None, None) => Err(error),
    }
}

/// Asks all members at the same time. The first that answers is asked over that connection: the user may not be able to log in
/// to it in another way.
fn ask(login: &Login) -> Result<Answers> {
    let mut client = login.connect()?;
    client.set_timeout(QUERY_TIMEOUT)?;
    let (view, _) = read_view(&mut client)?;
    let own: i32 = client.query_one(OWN_NUMBER, &[])?.get(0);
    client.show_progress_of(own)?;
    let servers = thread::scope(|scope| {
        let others = view.nodes.iter().filter(|node| node.id != own);
        let asked: Vec<_> = others.map(|node| (node.id, scope.spawn(|| ask_at(login, node)))).collect();
        let mut servers = BTreeMap::from([(own, Ok(ServerFacts::read(&mut client, QUERY_TIMEOUT)))]);
        for (id, thread) in asked {
            servers.insert(
                id,
                thread.join().unwrap_or_else(|_| {
                    Err(Silence { text: "it could not be queried".to_owned(), refusal: None })
                }),
            );
        }
        servers
    });
    Ok(Answers {
        endpoints: endpoints::try_all(&view, &servers),
        view,
        servers,
        local_fault: None,
        user: login.user.clone(),
    })
}

fn ask_at(login: &Login, node: &NodeView) -> Result<ServerFacts, Silence> {
    let connected = || -> Result<Client> {
        let mut client = connect_when_open(&login.at(&node.host, node.port))?;
        client.set_timeout(QUERY_TIMEOUT)?;
        client.show_progress_of(node.id)?;
        match client.query_one(OWN_NUMBER, &[])?.try_get::<_, i32>(0)? {
            id if id == node.id => Ok(client),
            other => Err(anyhow!("node {other} answers at its address, {}:{}", node.host, node.port)),
        }
    };
    connected().map(|mut client| ServerFacts::read(&mut client, QUERY_TIMEOUT)).map_err(|error| Silence {
        text: format!("{error:#}"),
        refusal: NoAnswer::refusals(&error).first().copied(),
    })
}

/// Gives a standby that has just started the time to accept connections.
fn connect_when_open(login: &Login) -> Result<Client> {
    let start = Instant::now();
    loop {
        match login.connect_within(QUERY_TIMEOUT) {
            Err(error)
                if start.elapsed() < STANDBY_STARTUP_TIMEOUT
                    && NoAnswer::refusals(&error).contains(&Refusal::ClosedStandby) =>
            {
                interrupt::pause(Duration::from_secs(1))?;
            }
            done => return done,
        }
    }
}
