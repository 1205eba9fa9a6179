//! A superuser's session. With `-D` alone bihactl logs in as the members' role, which is no superuser.

use std::env;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;

use anyhow::{Result, ensure};

use super::Cluster;
use crate::connect::{Connect, suggest_owner};
use crate::hint;
use crate::node_files::NodeFiles;
use crate::outcome::{Advice, refused};
use crate::sql::{Client, Login, MEMBER_USER, find_leader, no_leader, os_user};

pub const HINT: &str = "Only a superuser may change cluster parameters. Name a superuser with -U, and set PGPASSWORD \
                        if pg_hba.conf asks for a password.";

/// Opens a session with `connect`, and also returns its login. In place of the members' role this tries the users that psql
/// would use: PGUSER, and then the operating system user, because PGUSER may have been set for an application.
pub fn open(
    args: &Connect,
    login: &Login,
    hint: &str,
    connect: impl Fn(&Login) -> Result<Client>,
) -> Result<(Client, Login)> {
    let attempt = |login: Login| -> Result<(Client, Login)> {
        let mut session = connect(&login)?;
        let row =
            session.query_one("SELECT current_setting('is_superuser')::bool, current_user::text", &[])?;
        ensure!(row.get::<_, bool>(0), "\"{}\" is not a superuser", row.get::<_, &str>(1));
        Ok((session, login))
    };
    let as_user = |user| attempt(login.for_user(user));
    let opened = match env::var("PGUSER").ok().filter(|user| !user.is_empty() && *user != os_user()) {
        _ if args.username.is_some() || login.user != MEMBER_USER => attempt(login.clone()),
        Some(user) => as_user(user).or_else(|first| as_user(os_user()).map_err(|_| first)),
        None => as_user(os_user()),
    };
    opened.map_err(|error| suggest_owner(args, refused(format!("{error:#}")).hint(hint.to_string())))
}

pub fn on_leader(args: &Connect, cluster: &mut Cluster) -> Result<(Client, Login)> {
    let opened = open(args, &cluster.login, HINT, |login| Ok(find_leader(login)?.ok_or_else(no_leader)?.0));
    opened.map_err(|error| match command_on_leaders_host(args, cluster) {
        Some(hint) => error.hint(hint),
        None => error,
    })
}

/// On the leader's host, the owner of the data directory usually needs no password. `None` if the command runs there already.
fn command_on_leaders_host(args: &Connect, cluster: &mut Cluster) -> Option<String> {
    let leader = cluster.view.leader()?;
    let local = args.pgdata.as_deref().and_then(NodeFiles::read);
    if args.host.is_none() && local.is_some_and(|node| node.id == leader.node_id()) {
        return None;
    }
    let command = match data_directory(&mut cluster.leader) {
        Some(pgdata) => hint::same_command()?.on(pgdata),
        None => hint::same_command()?.elsewhere(),
    };
    Some(format!(
        "Or run this on the leader's host {}, as the server's user and with a copy of any file that it names: {command}",
        leader.host
    ))
}

/// The members' role may read the server's files, but not the parameter `data_directory`.
fn data_directory(server: &mut Client) -> Option<PathBuf> {
    let row = server.query_one("SELECT pg_read_binary_file('postmaster.pid')", &[]).ok()?;
    let second_line = row.get::<_, &[u8]>(0).split(|byte| *byte == b'\n').nth(1)?;
    Some(OsStr::from_bytes(second_line).into())
}
