//! A superuser's session. With `-D` alone bihactl logs in as the members' role, which is no superuser.

use std::env;

use anyhow::{Result, ensure};

use crate::connect::Connect;
use crate::outcome::{Advice, refused};
use crate::sql::{Client, Login, MEMBER_USER, find_leader, no_leader, os_user};

pub const HINT: &str = "Only a superuser may change cluster parameters. Run this command with -D on the leader's \
                        machine, or name a superuser with -U.";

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
    let as_user = |user| attempt(Login { user, password: None, ..login.clone() });
    let opened = match env::var("PGUSER").ok().filter(|user| !user.is_empty() && *user != os_user()) {
        _ if args.username.is_some() || login.user != MEMBER_USER => attempt(login.clone()),
        Some(user) => as_user(user).or_else(|first| as_user(os_user()).map_err(|_| first)),
        None => as_user(os_user()),
    };
    opened.map_err(|error| refused(format!("{error:#}")).hint(hint.to_string()))
}

pub fn on_leader(args: &Connect, login: &Login) -> Result<(Client, Login)> {
    open(args, login, HINT, |login| Ok(find_leader(login)?.ok_or_else(no_leader)?.0))
}
