//! The worker "biha callbacks": it reads `biha.callbacks`, or calls one function.

use std::time::{Duration, Instant};

use pgrx::bgworkers::BackgroundWorker;
use pgrx::{Spi, log, pg_sys, spi, warning};

use super::output;
use crate::board::callbacks::{self, Callback, CallbackTask, Event, Server};
use crate::board::{self};
use crate::pg::sessions::database_worker;
use crate::pg::task::Task;
use crate::pg::text::{self, Text};

/// The database with the extension and its table.
const BIHA_DB: &str = "biha_db";
/// The role that calls the functions.
const USER: &str = "biha_callbacks_user";

/// The worker's main function.
pub fn main() {
    match callbacks::get() {
        Some(CallbackTask::Read) => {
            database_worker::connect(BIHA_DB, None, Task::ReadCallbacks.timeout());
            let found = BackgroundWorker::transaction(read);
            let mut found = found.unwrap_or_else(|error| {
                log!("could not read biha.callbacks: {error}");
                Vec::new()
            });
            // A single row with a very long name must not keep the other callbacks from being called.
            while !callbacks::put(&CallbackTask::Found(found.clone())) {
                let Some(longest) = (0..found.len()).max_by_key(|index| size(&found[*index])) else { break };
                warning!(
                    "callback {} is not called because the names in biha.callbacks are too long",
                    found.remove(longest).id
                );
            }
        }
        Some(CallbackTask::Call(callback, event, limit)) => {
            let started = Instant::now();
            if let Err(error) = output::redirect() {
                log!("could not redirect the output of callback {}: {error}", callback.id);
            }
            database_worker::connect(&callback.database, Some(USER), Duration::from_millis(limit));
            let owners = BackgroundWorker::transaction(|| ordinary_owners(&callback.function));
            let called = match owners.as_deref() {
                Ok([]) => BackgroundWorker::transaction(|| call(&callback, &event))
                    .map_err(|error| error.to_string()),
                Ok([owner]) => database_worker::transaction_as(*owner, || call(&callback, &event))
                    .map_err(|error| error.to_string()),
                Ok(_) => Err("several roles own a function or a type of that name".to_owned()),
                Err(error) => Err(error.to_string()),
            };
            let (id, name, ms) = (callback.id, event.name(), started.elapsed().as_millis());
            match called {
                Ok(()) => log!("callback {id} was called for {name}, and took {ms} ms"),
                Err(error) => log!("callback {id} could not be called for {name}: {error}"),
            }
            callbacks::put(&CallbackTask::Called);
        }
        _ => return,
    }
    board::latches().wake_agent();
}

fn size(callback: &Callback) -> usize {
    callback.event.len() + callback.function.len() + callback.database.len()
}

/// What is in the table. An extension of version 0.1.0 has none.
fn read() -> spi::Result<Vec<Callback>> {
    let exists = "SELECT pg_catalog.to_regclass('biha.callbacks') IS NOT NULL";
    let rows = "SELECT id, type, func, database FROM biha.callbacks ORDER BY id";
    Spi::connect(|client| {
        if client.select(exists, None, &[])?.first().get_one()? != Some(true) {
            return Ok(Vec::new());
        }
        let mut found = Vec::new();
        for row in client.select(rows, None, &[])? {
            let text = |column| row.get::<Text>(column).map(|text| text.unwrap_or_default().0);
            let id = row.get(1)?.unwrap_or_default();
            found.push(Callback { id, event: text(2)?, function: text(3)?, database: text(4)? });
        }
        Ok(found)
    })
}

/// The roles without the privileges of [`USER`] whose code this name could call. A call with one argument can also be a cast. The
/// database's owner chooses the search path, so everything in the query is qualified.
fn ordinary_owners(function: &str) -> spi::Result<Vec<pg_sys::Oid>> {
    let query = format!(
        "SELECT DISTINCT owner
         FROM pg_catalog.parse_ident($1) parts, pg_catalog.cardinality(parts) length, pg_catalog.pg_namespace n,
              (SELECT proname, pronamespace, proowner FROM pg_catalog.pg_proc
               UNION ALL SELECT typname, typnamespace, typowner FROM pg_catalog.pg_type WHERE typtype OPERATOR(pg_catalog.=) 'd'
              ) named (name, schema, owner)
         WHERE name OPERATOR(pg_catalog.=) parts[length]::pg_catalog.name AND schema OPERATOR(pg_catalog.=) n.oid
           AND CASE WHEN length OPERATOR(pg_catalog.=) 1 THEN nspname OPERATOR(pg_catalog.=) ANY (pg_catalog.current_schemas(true))
                    ELSE nspname OPERATOR(pg_catalog.=) parts[length OPERATOR(pg_catalog.-) 1]::pg_catalog.name END
           AND NOT pg_catalog.pg_has_role(owner, '{USER}'::pg_catalog.name, 'USAGE'::pg_catalog.text)"
    );
    Spi::connect(|client| {
        let rows = client.select(query.as_str(), None, &[Text(function.to_owned()).into()])?;
        rows.filter_map(|row| row.get(1).transpose()).collect()
    })
}

fn call(callback: &Callback, event: &Event) -> spi::Result<()> {
    let function = &callback.function;
    let number = |number: u32| i32::try_from(number).unwrap_or(i32::MAX);
    let run = |parameters: &str, values: &[_]| {
        // A SELECT, so that it is allowed on a follower, too.
        let query = text::to_server(&format!("SELECT {function}({parameters})"));
        Spi::connect(|client| client.select(query.as_c_str(), None, values).map(|_| ()))
    };
    match event {
        Event::CandidateToLeader | Event::LeaderToFollower | Event::OfferedToFollower => run("", &[]),
        Event::LeaderChanged(server) | Event::LeaderStateIsRw(server) | Event::NodeAdded(server) => {
            let Server { id, host, port } = server;
            run("$1, $2, $3", &[number(id.0).into(), host.as_str().into(), i32::from(*port).into()])
        }
        Event::TermChanged(term) => run("$1", &[number(term.0).into()]),
        Event::NodeRemoved(id) => run("$1", &[number(id.0).into()]),
    }
}
