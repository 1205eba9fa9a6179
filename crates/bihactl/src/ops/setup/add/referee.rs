//! What is different for a referee: it is a new server of its own, which votes and has none of the cluster's data.

use std::path::Path;

use anyhow::Result;
use biha_core::Mode;

use super::AddOptions;
use crate::outcome::{Advice, refused};
use crate::sql::{Login, os_user};

/// Refuses options that make no sense for a referee.
pub fn check_options(args: &AddOptions) -> Result<()> {
    match args.mode {
        Mode::Regular => Ok(()),
        _ if args.convert_standby
            || args.backup_options.is_some()
            || args.from.is_some()
            || args.backup.from_backup.is_some() =>
        {
            Err(refused(
                "a referee holds no data: it cannot be used with --convert-standby, --from, \
                 --from-backup or --backup-options",
            )
            .hint("Specify a new data directory."))
        }
        Mode::Referee | Mode::RefereeWithWal => Ok(()),
    }
}

/// Arguments of initdb. The databases hold a few names only, so any locale does.
pub fn initdb_args(pgdata: &Path) -> Vec<String> {
    let (pgdata, user) = (pgdata.display().to_string(), os_user());
    let own = ["-D", &pgdata, "-U", &user, "--auth-local=peer", "--auth-host=scram-sha-256"];
    let small = ["--data-checksums", "--encoding=UTF8", "--no-locale", "--wal-segsize=1"];
    own.into_iter().chain(small).map(str::to_owned).collect()
}

/// The superuser of the new server, which does not run yet.
pub fn superuser() -> Login {
    Login::of_user(os_user())
}
