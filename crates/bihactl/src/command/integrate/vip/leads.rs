//! `bihactl leads`: whether the server of this machine accepts writes, for programs that ask again and again. Every
//! member has it, while curl may be missing.

use std::time::Duration;

use anyhow::Result;

use super::server::Server;
use super::{OwnHttp, no_server};
use crate::outcome::refused;

/// How long the answer may take.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(1);

/// Exit status 1 if the server accepts no writes, or does not answer.
pub fn run(args: &OwnHttp) -> Result<()> {
    match Server::at(args.http, args.https)?.ask(REQUEST_TIMEOUT) {
        Ok(answer) if answer.lease.is_some() => Ok(()),
        Ok(answer) => Err(refused(answer.text)),
        Err(error) => Err(refused(no_server(args.http, &error))),
    }
}
