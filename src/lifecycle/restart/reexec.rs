//! Starts the same server once more in the same process, by execv(3). The process ID stays, so that a service manager
//! notices nothing.

use std::ffi::{CString, OsString};
use std::fs;
use std::io;
use std::os::unix::ffi::OsStringExt;
use std::path::PathBuf;

use super::command_line::{self, Paths};
use crate::lifecycle::server_lock;
use crate::pg::processes::exec::{self, Output};
use crate::pg::processes::postmaster;

/// The environment variable that marks the new image.
const RESTARTED: &str = "BIHA_RESTARTED_IN_PLACE";

/// Whether this server was started by a restart in place, and not by an operator or a service manager.
pub fn has_restarted_in_place() -> bool {
    std::env::var_os(RESTARTED).is_some()
}

/// How this server was started: all that is needed to start it again.
pub struct Image {
    arguments: Vec<CString>,
    pgdata: Option<PathBuf>,
    /// Standard output and error as they were before the first logger process took them. If the new image began with
    /// the old logger's pipe, it would hand that on to its own logger, and the old one would never end.
    output: Option<Output>,
}

impl Image {
    /// Remembers how this server was started. To be called in `_PG_init`.
    pub fn save() -> io::Result<Self> {
        let cmdline = fs::read("/proc/self/cmdline")?;
        let paths = Paths {
            executable: postmaster::executable(),
            data_directory: postmaster::data_directory(),
            config_file: postmaster::config_file(),
            hba_file: postmaster::hba_file(),
            ident_file: postmaster::ident_file(),
        };
        let arguments = command_line::absolute_arguments(&cmdline, &paths)
            .into_iter()
            .map(|argument: OsString| CString::new(argument.into_vec()).map_err(io::Error::other))
            .collect::<io::Result<_>>()?;
        let pgdata = command_line::absolute_pgdata(std::env::var_os("PGDATA").as_deref(), &cmdline, &paths);
        let output = postmaster::collects_log().then(Output::save).transpose()?;
        Ok(Image { arguments, pgdata, output })
    }

    /// Is this process `postgres -C`, which prints a setting and ends?
    pub fn only_shows_a_setting(&self) -> bool {
        self.arguments.iter().any(|argument| argument.to_bytes().starts_with(b"-C"))
    }

    /// Replaces this process by a new start of the server. All signals must be blocked, so that one that comes from now
    /// on stays pending for the new image. Returns only if the exec fails.
    pub fn execute(&self) -> io::Error {
        let logger = match self.output.as_ref().map(Output::put_back).transpose() {
            Ok(logger) => logger,
            Err(error) => return error,
        };
        if let Some(pgdata) = &self.pgdata {
            exec::set_variable("PGDATA", Some(pgdata.as_os_str()));
        }
        exec::set_variable("PG_GRANDPARENT_PID", None);
        exec::set_variable(RESTARTED, Some("1".as_ref()));
        let error = match exec::close_others_on_exec().and_then(|()| server_lock::keep_on_exec()) {
            Ok(()) => exec::execute(&self.arguments),
            Err(error) => error,
        };
        if let Some(logger) = logger {
            // This process still has to log the error. If the logger's pipe cannot be put back, the error goes to
            // the old output.
            let _ = logger.put_back();
        }
        error
    }
}
