//! The text for each driver. docs/configure/drivers.md shows it, and `make test EXTRA=drivers` runs it.

use biha_core::quote_conninfo_value;

use super::Driver;
use super::quote::{literal, url_component};
use crate::command::integrate::generate::members::Member;
use crate::command::integrate::generate::ports::WRITE_PORT;
use crate::hint::bihactl;
use crate::terminal::render;

/// With these options libpq finds the leader, skips a silent host after 2 s, and closes a connection to it after 8 s.
const LIBPQ_OPTIONS: [(&str, &str); 5] = [
    ("target_session_attrs", "read-write"),
    ("connect_timeout", "2"),
    ("keepalives_idle", "4"),
    ("keepalives_interval", "2"),
    ("tcp_user_timeout", "8000"),
];

/// A server or a proxy.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Server {
    /// A name or an address, IPv6 without brackets.
    pub host: String,
    pub port: u16,
}

/// How the application reaches the leader.
#[derive(Debug)]
pub enum Route {
    /// It tries these servers. A driver that needs a proxy gets exactly one.
    Direct(Vec<Server>),
    /// Through a `bihactl proxy` for these members, which is yet to be started on the application's host.
    LocalProxy(Vec<Member>),
}

/// What the application connects to.
#[derive(Debug)]
pub struct Target {
    pub route: Route,
    pub database: String,
    pub role: String,
    /// Whether the servers offer TLS. Only the JavaScript drivers must be told to use it.
    pub tls: bool,
}

impl Target {
    fn servers(&self) -> Vec<Server> {
        match &self.route {
            Route::Direct(servers) => servers.clone(),
            Route::LocalProxy(_) => vec![Server { host: "127.0.0.1".to_owned(), port: WRITE_PORT }],
        }
    }

    fn list(&self, item: impl Fn(&Server) -> String) -> String {
        self.servers().iter().map(item).collect::<Vec<_>>().join(",")
    }

    fn hosts(&self) -> String {
        self.list(|server| server.host.clone())
    }

    /// A single port counts for all hosts.
    fn ports(&self) -> String {
        match self.servers().as_slice() {
            [first, rest @ ..] if rest.iter().all(|server| server.port == first.port) => {
                first.port.to_string()
            }
            _ => self.list(|server| server.port.to_string()),
        }
    }

    /// A comment line with the command that starts the proxy, if one is to be started.
    fn proxy_comment(&self, marker: &str) -> String {
        let Route::LocalProxy(members) = &self.route else { return String::new() };
        let nodes = members.iter().map(Member::http).collect::<Vec<_>>().join(",");
        format!("{marker} Run on the application's host: {}\n", bihactl("proxy --nodes").arg(nodes))
    }
}

/// The text for this driver.
pub fn of(driver: Driver, target: &Target) -> String {
    let (database, role) = (literal(&target.database), literal(&target.role));
    let (hosts, ports) = (literal(&target.hosts()), target.ports());
    let options = |indent: &str| -> String {
        LIBPQ_OPTIONS.iter().map(|(name, value)| format!("{indent}\"{name}\": \"{value}\",\n")).collect()
    };
    let psycopg_arguments = format!(
        "{{\n    \"host\": {hosts}, \"port\": \"{ports}\", \"dbname\": {database}, \"user\": {role},\n{}}}",
        options("    ")
    );
    let if_tls = |line| if target.tls { line } else { "" };
    match driver {
        Driver::Psycopg => format!(
            "\
from psycopg_pool import ConnectionPool

pool = ConnectionPool(open=True, kwargs={psycopg_arguments})
"
        ),
        Driver::Sqlalchemy => format!(
            "\
from sqlalchemy import create_engine

engine = create_engine(\"postgresql+psycopg://\", pool_pre_ping=True, connect_args={psycopg_arguments})
"
        ),
        Driver::Django => format!(
            r#"DATABASES = {{"default": {{
    "ENGINE": "django.db.backends.postgresql",
    "HOST": {hosts}, "PORT": "{ports}", "NAME": {database}, "USER": {role},
    "CONN_MAX_AGE": 600, "CONN_HEALTH_CHECKS": True,
    "OPTIONS": {{
{options}    }},
}}}}
"#,
            options = options("        ")
        ),
        Driver::Asyncpg => format!(
            "\
{comment}import asyncpg

async def create_pool():
    return await asyncpg.create_pool(host={hosts}, port={ports}, database={database}, user={role})
",
            comment = target.proxy_comment("#")
        ),
        Driver::NodePostgres => format!(
            r#"{comment}import pg from "pg";

export const pool = new pg.Pool({{
  host: {hosts}, port: {ports}, database: {database}, user: {role},
{ssl}}});
// Without these handlers, the loss of an idle or a checked-out connection ends the process.
pool.on("error", (error) => console.error(error.message));
pool.on("connect", (client) => client.on("error", (error) => console.error(error.message)));
"#,
            comment = target.proxy_comment("//"),
            ssl = if_tls("  ssl: { rejectUnauthorized: false }, // encrypts, but does not verify the server\n"),
        ),
        Driver::PostgresJs => format!(
            r#"{comment}import postgres from "postgres";

export const sql = postgres({{
  {address}, database: {database}, user: {role},
{ssl}}});
"#,
            comment = target.proxy_comment("//"),
            // It splits a host at the first colon, except in an array.
            address = match hosts.contains(':') {
                true => format!("host: [{hosts}], port: [{ports}]"),
                false => format!("host: {hosts}, port: {ports}"),
            },
            ssl = if_tls("  ssl: \"prefer\",\n"),
        ),
        Driver::Rails => format!(
            "\
{comment}production:
  adapter: postgresql
  host: {hosts}
  port: {ports}
  database: {database}
  username: {role}
",
            comment = target.proxy_comment("#")
        ),
        // pgx sends libpq's TCP options to the server, where they are rejected or do not protect the client.
        Driver::Pgx => format!(
            "\
// Give every call a context with a deadline. Without one, a call to a silent host hangs.
func poolConfig() (*pgxpool.Config, error) {{
\treturn pgxpool.ParseConfig({conninfo})
}}
",
            conninfo = literal(&format!(
                "host={} port={ports} dbname={} user={} target_session_attrs=read-write connect_timeout=2",
                target.hosts(),
                quote_conninfo_value(&target.database),
                quote_conninfo_value(&target.role),
            ))
        ),
        // HikariCP tests its idle connections to a silent host one after the other, by default for 5 s each.
        Driver::Jdbc => format!(
            "\
# Properties for HikariCP. socketTimeout, in seconds, must exceed your longest statement.
jdbcUrl=jdbc:postgresql://{servers}/{database}?user={role}&targetServerType=primary&connectTimeout=2&socketTimeout=10&tcpKeepAlive=true
validationTimeout=500
",
            servers = target.list(|server| render::address(&server.host, server.port)),
            database = url_component(&target.database),
            role = url_component(&target.role),
        ),
    }
}

#[cfg(test)]
mod tests {
    use clap::ValueEnum;

    use super::*;
    use crate::command::integrate::generate::members::tests::cluster;

    fn text(driver: Driver, members: &[Member], tls: bool) -> String {
        let servers = members.iter().map(|member| Server { host: member.host.clone(), port: member.port });
        let route = if driver.needs_proxy() {
            Route::LocalProxy(members.to_vec())
        } else {
            Route::Direct(servers.collect())
        };
        of(driver, &Target { route, database: "shop".into(), role: "app".into(), tls })
    }

    #[test]
    fn the_manual_has_the_row_and_the_text_of_every_driver() {
        let page = include_str!("../../../../../../../docs/configure/drivers.md");
        let first = cluster().members.remove(0);
        let members = [1, 2, 3].map(|id| Member { id, host: format!("db{id}"), ..first.clone() });
        for &driver in Driver::value_variants() {
            let name = driver.to_possible_value().unwrap().get_name().to_owned();
            let route = if driver.needs_proxy() { "**proxy**" } else { "host list" };
            assert!(
                page.contains(&format!("| [`{name}`](#{}) | {route} |", name.replace('.', ""))),
                "{name}"
            );
            let mut sections = page.split("\n### ");
            let section = sections.find(|section| section.to_lowercase().starts_with(&format!("{name}\n")));
            let block = section.and_then(|section| section.split("```").nth(1)?.split_once('\n'));
            assert_eq!(block.map(|(_language, code)| code), Some(text(driver, &members, true).as_str()));
        }
    }

    #[test]
    fn every_member_has_its_own_address_and_port() {
        for (driver, expected) in [
            (Driver::Psycopg, r#""host": "db1,192.0.2.2,2001:db8::3", "port": "5432,5432,5433","#),
            (Driver::Pgx, "host=db1,192.0.2.2,2001:db8::3 port=5432,5432,5433 "),
            (Driver::Jdbc, "//db1:5432,192.0.2.2:5432,[2001:db8::3]:5433/shop?"),
            (Driver::Rails, " --nodes 'db1:8008,198.51.100.2:8008,[2001:db8::3]:8008'\n"),
        ] {
            let text = text(driver, &cluster().members, true);
            assert!(text.contains(expected), "{text}");
        }
    }

    #[test]
    fn servers_without_tls_are_not_asked_for_it() {
        for &driver in Driver::value_variants() {
            assert!(!text(driver, &cluster().members, false).contains("ssl"), "{driver:?}");
        }
    }
}
