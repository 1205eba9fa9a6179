//! The files with the secrets, in biha's directory.

use std::fs;
use std::io::{self, ErrorKind};
use std::path::Path;

use biha_core::{ClusterId, NodeId};
use biha_pgdata::paths;

use super::record::{Authorities, Stage, State};
use crate::certs::{self, Certificate};
use crate::record::{Class, Record};
use crate::{TlsConfig, durable_write};

/// The password that each member's server accepts, in libpq's format. The last line is for the local server.
pub const LOGIN_FILE: &str = paths::name(paths::LOGINS);
/// A new certificate and its key, until both are in their own files. Two files cannot be replaced atomically.
pub const STAGED_FILE: &str = paths::name(paths::STAGED_CERTIFICATE);
/// The cluster's password, which an operator may edit.
pub(super) const PASSFILE: &str = paths::name(paths::PASSFILE);
/// A missing or corrupt file counts as empty, because the other members send its content again.
const STATE: Record<State> = Record::json(paths::name(paths::SECRETS), Class::Cache);
const CA: &str = paths::name(paths::CA);
const CA_KEY: &str = paths::name(paths::CA_KEY);
const CERTIFICATE: &str = paths::name(paths::CERTIFICATE);
const KEY: &str = paths::name(paths::KEY);
/// Ends the certificate in the staged file.
const CERTIFICATE_END: &str = "-----END CERTIFICATE-----\n";

pub(super) fn read(directory: &Path, name: &str) -> io::Result<String> {
    let path = directory.join(name);
    let bytes = fs::read(&path).map_err(|error| failure("read", &path, &error))?;
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}

/// Replaces a file durably, unless it has this content.
pub(super) fn write(directory: &Path, name: &str, content: &str) -> io::Result<()> {
    if read(directory, name).is_ok_and(|old| old == content) {
        return Ok(());
    }
    let path = directory.join(name);
    durable_write(&path, content.as_bytes()).map_err(|error| failure("write", &path, &error))
}

fn failure(verb: &str, path: &Path, error: &io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("could not {verb} file \"{}\": {error}", path.display()))
}

pub(super) fn read_state(directory: &Path) -> State {
    STATE.within(directory).load_or_set_aside().ok().flatten().unwrap_or_default()
}

pub(super) fn write_state(directory: &Path, state: &State) -> io::Result<()> {
    let record = STATE.within(directory);
    record.store_if_changed(state).map_err(|error| failure("write", &record.path(), &error))
}

pub(super) fn read_authority(directory: &Path) -> io::Result<Certificate> {
    Ok(Certificate { certificate: read(directory, CA)?, key: read(directory, CA_KEY)? })
}

/// The CA for a new node, followed by the others that it must trust. During a rotation the two files may not match for a moment.
pub fn signing_authority(directory: &Path) -> io::Result<Certificate> {
    let rotation = read_state(directory).rotation.filter(|rotation| rotation.stage != Stage::TrustNewCa);
    match rotation.and_then(|rotation| Some((rotation.stage, rotation.authorities?))) {
        Some((stage, authorities)) => {
            Ok(Certificate { certificate: trusted(stage, &authorities), key: authorities.signer.key })
        }
        None => read_authority(directory),
    }
}

/// The content of `ca.crt` in a stage. The CA whose key is in `ca.key` comes first.
fn trusted(stage: Stage, Authorities { signer, former }: &Authorities) -> String {
    match stage {
        Stage::TrustNewCa => format!("{}\n{}", former.trim_end(), signer.certificate),
        Stage::IssueCertificates => format!("{}{former}", signer.certificate),
        _ => signer.certificate.clone(),
    }
}

/// Brings the certificate files to a stage. After a crash at any point they are usable, and this can be repeated.
pub(super) fn install(
    directory: &Path,
    (cluster, node): (ClusterId, NodeId),
    stage: Stage,
    authorities: &Authorities,
) -> io::Result<TlsConfig> {
    finish_install(directory)?;
    let (trusted, signer) = (trusted(stage, authorities), &authorities.signer);
    let present = Certificate { certificate: read(directory, CERTIFICATE)?, key: read(directory, KEY)? };
    // A node that has joined late may have missed the stage in which certificates are issued.
    let issues = stage == Stage::IssueCertificates
        || (stage == Stage::DropOldCa && !certs::is_issued_by(&present.certificate, &trusted));
    let own = if issues { certs::node(signer, cluster, node).map_err(io::Error::other)? } else { present };
    if issues && !certs::is_issued_by(&own.certificate, &trusted) {
        return Err(io::Error::other("the new certificate is not valid under the certificate authority"));
    }
    let tls = TlsConfig::from_pem(trusted.as_bytes(), own.certificate.as_bytes(), own.key.as_bytes())
        .map_err(io::Error::other)?;
    if stage != Stage::TrustNewCa {
        write(directory, CA_KEY, &signer.key)?;
    }
    if issues {
        write(directory, STAGED_FILE, &format!("{}{}", own.certificate, own.key))?;
        finish_install(directory)?;
    }
    write(directory, CA, &trusted)?;
    Ok(tls)
}

/// Moves a staged certificate and key into their files, if there are any.
pub fn finish_install(directory: &Path) -> io::Result<()> {
    let staged = match read(directory, STAGED_FILE) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
        staged => staged?,
    };
    if let Some((certificate, key)) = staged.split_once(CERTIFICATE_END) {
        write(directory, KEY, key)?;
        write(directory, CERTIFICATE, &format!("{certificate}{CERTIFICATE_END}"))?;
    }
    fs::remove_file(directory.join(STAGED_FILE))
}
