//! What a bug report takes from one node.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Result;
use biha_health::Problem;
use biha_health::text::utc;
use biha_pgdata::paths;
use serde_json::{Value, json};

use super::filter::{Filter, HIDDEN};
use super::templates::Templates;
use crate::conf;
use crate::host::datadir::{self, DataDir};
use crate::host::tools::{self, Show, Tools};
use crate::local_server::LocalServer;
use crate::sql::responsive::Dialer;
use crate::sql::{Client, Login, LossyText, health, read_view};
use crate::terminal::render;

pub const SERVER_LOG: &str = "server.log";
const REPAIR_LOGS: [&str; 3] = [paths::REWIND_LOG, paths::RECLONE_LOG, paths::RECEIVE_LOG];
/// How many bytes are taken from the end of each log.
const LOG_BYTES: u32 = 2 << 20;
/// A program's messages precede its debugging information, which can be far larger than this. GNU ld puts the messages after the code,
/// which has 11 MB in a release build and 26 MB in a debug build.
const PROGRAM_BYTES: u64 = 40 << 20;
const QUERY_TIMEOUT: Duration = Duration::from_secs(10);
/// The string settings that cannot contain a secret. All other strings are hidden.
const PUBLIC_STRINGS: [&str; 14] = [
    "DateStyle",
    "TimeZone",
    "biha.host",
    "biha.http_listen",
    "biha.keep_slots",
    "biha.site",
    "cluster_name",
    "lc_messages",
    "listen_addresses",
    "log_destination",
    "log_timezone",
    "primary_slot_name",
    "shared_preload_libraries",
    "synchronous_standby_names",
];

const VERSIONS: &str = "\
SELECT version() AS postgresql, installed_version AS sql_objects, default_version AS biha, pg_postmaster_start_time() AS started
FROM pg_available_extensions WHERE name = 'biha'";
const SETTINGS: &str = "SELECT name, setting, unit, vartype, source, pending_restart FROM pg_settings WHERE source NOT IN ('default', 'session', 'user')";
const HISTORY: &str = r#"
SELECT to_char(at AT TIME ZONE 'UTC', 'YYYY-MM-DD"T"HH24:MI:SS.MS"Z"') AS at, node_id, term, event, leader_id, position, cause, steps
FROM biha.history()"#;

/// Nothing here is filtered yet.
#[derive(Default)]
pub struct Collected {
    documents: BTreeMap<&'static str, Value>,
    pub logs: BTreeMap<String, String>,
    pub events: Vec<Value>,
    /// Texts that must not appear anywhere in the archive.
    pub secrets: Vec<String>,
    /// What could not be read, and why.
    pub missing: Vec<String>,
}

impl Collected {
    pub fn add(&mut self, name: &'static str, document: Result<Value>) {
        if let Some(document) = self.unless_missing(name, document) {
            self.documents.insert(name, document);
        }
    }

    fn unless_missing<T>(&mut self, name: &str, result: Result<T>) -> Option<T> {
        result.inspect_err(|error| self.missing.push(format!("{name}: {error:#}"))).ok()
    }

    pub fn from_server(login: &Login) -> Collected {
        let mut node = Collected::default();
        let Some(client) =
            &mut node.unless_missing("queries", Dialer::default().connect(login, QUERY_TIMEOUT))
        else {
            return node;
        };
        node.add("versions", rows(client, VERSIONS).map(Value::from));
        let settings = rows(client, SETTINGS)
            .map(|settings| settings.into_iter().map(|setting| node.hide(setting)).collect());
        node.add("settings", settings);
        if let Some((view, _)) = node.unless_missing("status", read_view(client)) {
            node.add("status", Ok(render::json(&view)));
            node.add(
                "problems",
                health::listed(client).map(|problems| problems.iter().map(Problem::json).collect()),
            );
        }
        node.events = node.unless_missing("history", rows(client, HISTORY)).unwrap_or_default();
        node.add_logs(|path| remote_tail(client, path).ok()?);
        node
    }

    fn hide(&mut self, mut setting: Value) -> Value {
        if setting["vartype"] == "string"
            && setting["setting"] != ""
            && !PUBLIC_STRINGS.iter().any(|name| setting["name"] == *name)
        {
            self.note_value(
                setting["name"].as_str().unwrap_or_default(),
                setting["setting"].as_str().unwrap_or_default(),
            );
            setting["setting"] = HIDDEN.into();
        }
        setting
    }

    /// The server logs a command that fails.
    fn note_value(&mut self, name: &str, value: &str) {
        self.secrets.extend(name.ends_with("_command").then(|| value.to_owned()));
    }

    /// `read` takes a path that is relative to the data directory.
    fn add_logs(&mut self, mut read: impl FnMut(&str) -> Option<String>) {
        let current = read("current_logfiles")
            .and_then(|list| Some(list.lines().next()?.split_once(' ')?.1.to_owned()));
        let logs = REPAIR_LOGS
            .map(|path| (paths::name(path), path.to_owned()))
            .into_iter()
            .chain(current.map(|path| (SERVER_LOG, path)));
        self.logs.extend(logs.filter_map(|(name, path)| Some((name.to_owned(), read(&path)?))));
    }

    /// Adds what can be read while the server is down.
    pub fn add_local_files(&mut self, pgdata: &Path) {
        self.add_logs(|path| tail(&pgdata.join(path)).ok());
        let server = DataDir::probe(pgdata).and_then(|dir| LocalServer::probe(&dir, None, None)).ok();
        let logs = [
            datadir::running(pgdata)
                .ok()
                .flatten()
                .map(|server| PathBuf::from(format!("/proc/{}/fd/2", server.pid))),
            server.as_ref().and_then(LocalServer::debian).map(|cluster| cluster.log()),
            Some(pgdata.components().as_path().with_added_extension("log")),
        ];
        if let Some(log) = logs.iter().flatten().filter(|log| log.is_file()).find_map(|log| tail(log).ok()) {
            self.logs.entry(SERVER_LOG.to_owned()).or_insert(log);
        }
        for source in server.iter().flat_map(|server| conf::sources(&server.config_file, pgdata)) {
            self.note_value(&source.name, &source.value);
        }
        if self.events.is_empty() {
            self.events.extend(biha_io::History::read(&pgdata.join(paths::HISTORY)).into_iter().flatten().map(|record| {
                let event = record.event;
                json!({ "at": utc(record.at), "node_id": record.node, "term": event.term, "event": event.kind.name(), "cause": event.cause })
            }));
        }
    }

    /// The names and the filtered contents of the files. With `templates`, the servers' logs are only summarized.
    pub fn into_files(
        self,
        filter: &Filter,
        templates: Option<&Templates<'_>>,
    ) -> impl Iterator<Item = (String, String)> {
        let missing = (!self.missing.is_empty())
            .then(|| ("missing.txt".to_owned(), filter.text(&self.missing.join("\n")) + "\n"));
        let logs = self.logs.into_iter().map(move |(name, text)| match templates {
            Some(templates) if !REPAIR_LOGS.contains(&name.as_str()) => (name, templates.summarize(&text)),
            _ => (name, filter.text(&text) + "\n"),
        });
        let documents = self
            .documents
            .into_iter()
            .map(|(name, document)| (format!("{name}.json"), format!("{:#}\n", filter.json(document))));
        documents.chain(logs).chain(missing)
    }
}

fn rows(client: &mut Client, query: &str) -> Result<Vec<Value>> {
    let rows = client.query(&format!("SELECT to_json(answer)::text FROM ({query}) answer"), &[])?;
    rows.iter().map(|row| Ok(serde_json::from_str(&row.try_get::<_, LossyText>(0)?.0)?)).collect()
}

fn remote_tail(client: &mut Client, path: &str) -> Result<Option<String>> {
    let query =
        "SELECT pg_read_binary_file($1, greatest(size - $2, 0), $2, true) FROM pg_stat_file($1, true)";
    Ok(client.query_one(query, &[&path, &i64::from(LOG_BYTES)])?.get::<_, Option<&[u8]>>(0).map(whole_lines))
}

/// The end of a file.
pub fn tail(path: &Path) -> io::Result<String> {
    Ok(whole_lines(&crate::files::read_end(path, LOG_BYTES.into())?))
}

/// A line that begins within a quoted value could not be filtered.
fn whole_lines(bytes: &[u8]) -> String {
    let text = String::from_utf8_lossy(bytes);
    if bytes.len() < LOG_BYTES as usize { &text } else { text.split_once('\n').unwrap_or_default().1 }
        .to_owned()
}

/// The contents of the programs whose messages the report contains, as far as they are installed here.
pub fn programs() -> impl Iterator<Item = Vec<u8>> {
    let installed = Tools::find(None, None).into_iter().flat_map(|tools| {
        let libraries = tools::run(tools.command("pg_config").arg("--pkglibdir"), Show::Failure);
        let libraries = libraries.map_or_else(|_| tools.bindir.join("../lib"), |path| path.trim().into());
        let programs = ["postgres", "pg_rewind", "pg_basebackup"].map(|name| tools.bindir.join(name));
        programs.into_iter().chain([libraries.join("biha.so")])
    });
    installed.chain(std::env::current_exe()).filter_map(|program| {
        let mut bytes = Vec::new();
        File::open(program).ok()?.take(PROGRAM_BYTES).read_to_end(&mut bytes).ok().map(|_| bytes)
    })
}
