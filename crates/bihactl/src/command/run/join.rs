//! Brings a node without data into a cluster: into the one that exists, or into a new one.

use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, bail};
use biha_core::{Diagnostic, failure};

use super::discovery::find_cluster;
use super::environment::Environment;
use super::no_data::{Key, NoData, has_no_data};
use super::{first_node, volume};
use crate::host::tools::Tools;
use crate::local_server::arguments::Arguments;
use crate::ops::setup::add;
use crate::outcome::refused;
use crate::sql::{Client, ClusterView, Login, NoAnswer, Refusal, server_error};
use crate::steps::staging;
use crate::{interrupt, ui};

/// Interval at which the other nodes are polled.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The interval while a node rejects the login. Each attempt leaves lines in its log.
const REJECTED_INTERVAL: Duration = Duration::from_secs(3);
/// Delay before the reason for a wait is reported. Other nodes may be starting, too.
const REPORT_DELAY: Duration = Duration::from_secs(5);
/// After this time the reason is reported again, if it has changed.
const REPORT_INTERVAL: Duration = Duration::from_secs(30);

/// Makes this node, however long it has to wait for others.
pub fn join(environment: &Environment, arguments: &Arguments, tools: &Tools) -> Result<()> {
    let environment = &mut environment.clone();
    environment.needed_password()?;
    volume::prepare(environment, tools)?;
    let may_make = environment.id == 1 && !volume::was_removed(&environment.pgdata);
    let mut waiting = Waiting::default();
    'attempts: loop {
        let key = Arc::new(Key::new(environment.needed_password()?));
        let told = match volume::was_removed(&environment.pgdata) {
            true => None,
            false => Some(NoData::tell(environment.id, environment.own().control_port(), &key)?),
        };
        let why = loop {
            interrupt::check()?;
            if environment.reread_password() {
                ui::say("the file that POSTGRES_PASSWORD_FILE names has changed: using the new password");
                continue 'attempts;
            }
            let why = match find_cluster(&login(environment)) {
                Ok((client, view)) => match is_free(environment, client, &view) {
                    Ok(client) => {
                        drop(told);
                        break enter(environment, tools, client);
                    }
                    Err(why) => why,
                },
                Err(why) if may_make => match nobody_has_data(environment, &key) {
                    Ok(()) => {
                        drop(told);
                        ui::say("no node has data: creating a new cluster");
                        return first_node::make(environment, arguments, tools);
                    }
                    Err(doubt) => why.context(doubt),
                },
                Err(why) => why,
            };
            if NoAnswer::refusals(&why).iter().any(Refusal::is_denial) {
                waiting.tell(failure!("{why:#}").hint(login_hint(&environment.user)).to_string());
                interrupt::pause(REJECTED_INTERVAL)?;
            } else {
                waiting.tell(format!("{why:#}"));
                interrupt::pause(POLL_INTERVAL)?;
            }
        };
        interrupt::heed();
        match why {
            Ok(()) => return Ok(()),
            Err(_) if interrupt::requested() => bail!("interrupted"),
            Err(why) => ui::say(&format!("could not join the cluster, and will try again: {why:#}")),
        }
        interrupt::pause(REPORT_DELAY)?;
    }
}

fn login_hint(user: &str) -> String {
    format!(
        "A node joins as \"{user}\", in database biha_db. POSTGRES_PASSWORD must be the present password of that role; a file that \
         POSTGRES_PASSWORD_FILE names is read again at each attempt. The other nodes' pg_hba.conf or hba_file must allow this login."
    )
}

/// The superuser's login at the other nodes.
fn login(environment: &Environment) -> Login {
    Login {
        hosts: environment.others().map(|(_, place)| (place.host.clone(), place.port)).collect(),
        user: environment.user.clone(),
        dbname: "biha_db".to_owned(),
        password: environment.password.clone(),
        ..Login::default()
    }
    .preferring_tls()
}

/// An error names the first node that may have data.
fn nobody_has_data(environment: &Environment, key: &Key) -> Result<(), Diagnostic> {
    let doubts = thread::scope(|scope| {
        let asked: Vec<_> = environment
            .others()
            .map(|(id, place)| (id, place, scope.spawn(move || has_no_data(id, place, key))))
            .collect();
        asked
            .into_iter()
            .filter_map(|(id, place, thread)| {
                let answer = thread.join().unwrap_or_else(|_| Err(anyhow!("a thread has panicked")));
                Some(format!(
                    "node {id} ({}) has not confirmed that it has no data: {:#}",
                    place.host,
                    answer.err()?
                ))
            })
            .collect::<Vec<_>>()
    });
    if doubts.is_empty() {
        Ok(())
    } else {
        Err(failure!("a new cluster is created only if no node has data\n{}", doubts.join("\n")))
    }
}

/// Makes sure that no member has this node's number. One that has lost its data is removed first: the votes that it has given
/// were lost, too.
fn is_free(environment: &Environment, mut client: Client, view: &ClusterView) -> Result<Client> {
    let id = i32::try_from(environment.id)?;
    let Some(member) = view.node(id) else { return Ok(client) };
    if member.online || view.leader == Some(id) {
        // It may be this very node, which has just lost its data.
        return Err(refused(format!(
            "node {id} is a member and runs, at {}:{}: is there another container with its number?",
            member.host, member.port
        )));
    }
    if member.joining && member.host == environment.own().host && member.port == environment.own().port {
        return Ok(client);
    }
    ui::say(&format!("node {id} is a member and has lost its data: removing it, to join again"));
    client.execute("SELECT biha.remove_node($1)", &[&id]).map_err(|error| server_error(&error))?;
    Ok(client)
}

fn enter(environment: &Environment, tools: &Tools, mut client: Client) -> Result<()> {
    let magic = client.query_one("SELECT biha.get_magic_string()", &[]);
    let magic: String = magic.map_err(|error| server_error(&error))?.try_get(0)?;
    drop(client);
    volume::prepare(environment, tools)?;
    ui::say(&format!("joining the cluster as node {}", environment.id));
    let mut words = super::node_words("add", environment);
    words.push(format!("--magic-string={magic}"));
    words.extend(environment.wal_option().map(|option| format!("--backup-options={option}")));
    let mut args: add::AddOptions = super::parse(&words)?;
    args.node.by_run = true;
    add::run(&args)?;
    staging::finish(&environment.pgdata).context("the copy of the leader is complete")
}

/// Logs why a node waits, except for transient causes.
struct Waiting {
    since: Instant,
    told: Option<(String, Instant)>,
}

impl Default for Waiting {
    fn default() -> Waiting {
        Waiting { since: Instant::now(), told: None }
    }
}

impl Waiting {
    fn tell(&mut self, text: String) {
        let is_due = match &self.told {
            None => self.since.elapsed() > REPORT_DELAY,
            Some((told, at)) => *told != text && at.elapsed() > REPORT_INTERVAL,
        };
        if is_due {
            ui::say(&format!("waiting: {text}"));
            self.told = Some((text, Instant::now()));
        }
    }
}
