//! The connection strings with which this node reaches the other members' servers.

use std::fs::File;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::{env, io};

use biha_core::{
    ClusterConfig, Diagnostic, ENCRYPTED_CONNINFO, Member, Mode, NodeId, conninfo_of_servers, failure,
    quote_conninfo_value,
};

use crate::board;
use crate::files::{paths, secrets};
use crate::pg::compat;
use crate::pg::processes::postmaster;
use crate::settings::guc;

/// For the WAL receiver. Its keepalives and `tcp_user_timeout` limit how long it waits for a leader that has gone
/// silent.
pub fn for_streaming(leader: NodeId) -> Result<String, Diagnostic> {
    let name = guc::node_id().server_name();
    // The worker that copies the leader's logical slots connects to a database. The WAL receiver needs none.
    let database = if compat::HAS_FAILOVER_SLOTS { " dbname=biha_db" } else { "" };
    Ok(format!("{} application_name={name}{database}", of_member(leader)?))
}

/// For pg_rewind and for a base backup.
pub fn for_repair(source: NodeId) -> Result<String, Diagnostic> {
    Ok(format!("{} dbname=biha_db", of_member(source)?))
}

/// As [`for_repair`], where nothing is known but the configuration.
pub fn for_repair_by_member(config: &ClusterConfig, source: NodeId) -> Result<String, Diagnostic> {
    let member = config
        .members
        .get(&source)
        .or(config.given_up.get(&source))
        .ok_or_else(|| failure!("node {source} is not a member"))?;
    Ok(format!("{} dbname=biha_db", of_servers(config, [member])))
}

/// For a base backup of whichever other member leads, where nothing is known but the configuration. libpq finds the
/// leader: `session` is its `target_session_attrs`.
pub fn for_repair_by_any_leader(config: &ClusterConfig, session: &str) -> String {
    let can_lead = |(id, member): &(&NodeId, &Member)| **id != guc::node_id() && member.mode == Mode::Regular;
    let servers = of_servers(config, config.members.iter().filter(can_lead).map(|(_, member)| member));
    format!("{servers} dbname=biha_db target_session_attrs={session}")
}

/// `conninfo` with a name that pg_stat_activity shows.
pub fn named(conninfo: &str, application_name: &str) -> String {
    format!("application_name={application_name} {conninfo}")
}

/// `conninfo` for a transfer that is expensive to repeat, and must therefore outlast a short network outage. libpq uses the last value
/// of each keyword.
pub fn for_transfer(conninfo: &str) -> String {
    format!("{conninfo} keepalives_idle=10 keepalives_interval=5 keepalives_count=3 tcp_user_timeout=20000")
}

/// `conninfo` as it would be if the cluster required encryption.
pub fn encrypted(conninfo: &str) -> String {
    format!("{conninfo} {ENCRYPTED_CONNINFO}")
}

/// `conninfo` with the password file that an operator may edit, instead of the one that the controller keeps current.
pub fn with_edited_password(conninfo: &str) -> String {
    let passfile = postmaster::data_directory().join(paths::PASSFILE);
    format!("{conninfo} passfile={}", quote_conninfo_value(&passfile.to_string_lossy()))
}

fn of_member(node: NodeId) -> Result<String, Diagnostic> {
    let status = board::status().ok_or("no configuration has been published")?;
    let member = status.config.members.get(&node).ok_or_else(|| failure!("node {node} is not a member"))?;
    Ok(of_servers(&status.config, [member]))
}

/// libpq's parameters for the files that it would find in the home directory of the server's user (~/.postgresql).
///
/// With sslmode=prefer or require nobody's certificate is verified, unless there is the certificate of an authority. It may be there for other
/// servers, and then no member that asks for TLS could be reached. A client's certificate is used if it can be: where HOME is
/// another user's, or others may read the key, libpq would give TLS up. A file that does not exist is no error.
fn files_at_home(home: Option<&Path>) -> String {
    let usable = home.is_none_or(|home| can_use_certificate(&home.join(".postgresql")));
    let certificate = if usable { "" } else { " sslcert=/nonexistent/postgresql.crt" };
    format!("sslrootcert=/nonexistent/root.crt{certificate}")
}

/// Whether libpq finds a certificate and its key here, or no certificate.
fn can_use_certificate(directory: &Path) -> bool {
    match File::open(directory.join("postgresql.crt")) {
        Err(error) => matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory),
        Ok(_) => File::open(directory.join("postgresql.key"))
            .and_then(|key| key.metadata())
            .is_ok_and(|key| key.mode() & if key.uid() == 0 { 0o037 } else { 0o077 } == 0),
    }
}

fn of_servers<'a>(config: &ClusterConfig, members: impl IntoIterator<Item = &'a Member>) -> String {
    let passfile = postmaster::data_directory().join(secrets::login_file());
    // Optional channel binding protects nothing, and fails with a certificate whose signature has no hash, such as Ed25519.
    let protection = match config.settings.encryption.is_required() {
        true => ENCRYPTED_CONNINFO,
        false => "sslmode=prefer channel_binding=disable",
    };
    format!(
        "{} user=biha_replication_user passfile={} {protection} {} ssl_min_protocol_version=TLSv1.2 gssencmode=disable{} \
         connect_timeout=5 keepalives_idle=2 keepalives_interval=1 keepalives_count=3 tcp_user_timeout=5000",
        conninfo_of_servers(members),
        quote_conninfo_value(&passfile.to_string_lossy()),
        files_at_home(env::var_os("HOME").as_deref().map(Path::new)),
        compat::PASSWORD_IS_SECRET,
    )
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use std::fs::{self, Permissions};
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[test]
    fn a_key_that_others_may_read_is_left_alone() {
        let home = tempfile::tempdir().unwrap();
        let without = files_at_home(Some(home.path()));
        let files = home.path().join(".postgresql");
        fs::create_dir(&files).unwrap();
        assert_eq!(files_at_home(Some(home.path())), without, "there is none");
        for name in ["postgresql.crt", "postgresql.key"] {
            fs::write(files.join(name), "").unwrap();
        }
        fs::set_permissions(files.join("postgresql.key"), Permissions::from_mode(0o600)).unwrap();
        assert_eq!(files_at_home(Some(home.path())), without, "libpq uses it");
        fs::set_permissions(files.join("postgresql.key"), Permissions::from_mode(0o644)).unwrap();
        assert!(files_at_home(Some(home.path())).contains("sslcert=/nonexistent/"));
    }
}
