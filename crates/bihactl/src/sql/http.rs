//! Where the members answer HTTP. Each knows only its own `biha.http_listen`, so all of them are asked.

use std::collections::BTreeMap;
use std::thread;
use std::time::Duration;

use anyhow::{Result, anyhow};
use biha_core::{Diagnostic, failure};

use super::{Client, ClusterView, Login, server_error};

/// Timeout for querying each member.
const QUERY_TIMEOUT: Duration = Duration::from_secs(5);

/// The server's own number, too, because the member that is asked first is asked over the connection that there is.
const QUERY: &str = "\
SELECT current_setting('biha.id')::int, s.setting::text, coalesce(s.pending_restart, false),
       coalesce(current_setting('biha.http_ssl', true), 'off') = 'on'
FROM (SELECT) one LEFT JOIN pg_settings s ON s.name = 'biha.http_listen'";

/// `biha.http_listen` of a running member.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HttpSetting {
    /// The value in force; empty is off. `None` if the member's biha is older than the setting.
    pub value: Option<String>,
    /// Is there another value in its files, which waits for a restart?
    pub waits: bool,
    pub tls: bool,
}

/// Each member's answer, or why there is none.
pub type HttpSettings = BTreeMap<i32, Result<HttpSetting, Diagnostic>>;

/// Asks all members at the same time. The one behind `client` is asked there: the user may not be able to log in to it
/// in another way.
pub fn read_http_settings(client: &mut Client, view: &ClusterView, login: &Login) -> Result<HttpSettings> {
    let (own, setting) = ask(client)?;
    let mut settings = thread::scope(|scope| {
        let others = view.nodes.iter().filter(|node| node.id != own);
        let asked: Vec<_> = others
            .map(|node| {
                let login = login.at(&node.host, node.port);
                (node.id, scope.spawn(move || ask_at(&login, node.id).map_err(|e| failure!("{e:#}"))))
            })
            .collect();
        let answer = |(id, thread): (i32, thread::ScopedJoinHandle<'_, _>)| {
            (id, thread.join().unwrap_or_else(|_| Err("it could not be queried".into())))
        };
        asked.into_iter().map(answer).collect::<HttpSettings>()
    });
    settings.insert(own, Ok(setting));
    Ok(settings)
}

fn ask_at(login: &Login, id: i32) -> Result<HttpSetting> {
    let mut client = login.connect_within(QUERY_TIMEOUT)?;
    client.set_timeout(QUERY_TIMEOUT)?;
    match ask(&mut client)? {
        (found, setting) if found == id => Ok(setting),
        (found, _) => Err(anyhow!("node {found} answers at its address")),
    }
}

fn ask(client: &mut Client) -> Result<(i32, HttpSetting)> {
    let row = client.query_one(QUERY, &[]).map_err(|e| server_error(&e))?;
    let setting = HttpSetting { value: row.try_get(1)?, waits: row.try_get(2)?, tls: row.try_get(3)? };
    Ok((row.try_get(0)?, setting))
}
