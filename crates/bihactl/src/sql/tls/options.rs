//! libpq's TLS parameters, and the files that they name.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::{env, fs};

use anyhow::{Context, Result, bail};
use biha_core::failure;
use rustls::SupportedProtocolVersion;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::sign::CertifiedKey;
use rustls::version::{TLS12, TLS13};

use super::verify::Trust;
use crate::outcome::{Advice, failed};
use crate::sql::Parameters;

/// The values of `sslmode`, from the weakest to the strongest.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum SslMode {
    Disable,
    #[default]
    Allow,
    Prefer,
    Require,
    VerifyCa,
    VerifyFull,
}

const MODES: [(&str, SslMode); 6] = [
    ("disable", SslMode::Disable),
    ("allow", SslMode::Allow),
    ("prefer", SslMode::Prefer),
    ("require", SslMode::Require),
    ("verify-ca", SslMode::VerifyCa),
    ("verify-full", SslMode::VerifyFull),
];

/// The protocol versions by libpq's names, with the minor number of each.
const VERSIONS: [(&str, u8); 4] = [("TLSv1", 0), ("TLSv1.1", 1), ("TLSv1.2", 2), ("TLSv1.3", 3)];

/// How a connection is protected. The default is for the members' role: TLS if the server demands it, and no file of the user's.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TlsOptions {
    pub mode: SslMode,
    pub requires_channel_binding: bool,
    pub(super) omits_sni: bool,
    /// The protocol versions that must not be used.
    pub(super) excluded_versions: Vec<&'static SupportedProtocolVersion>,
    uses_system_roots: bool,
    root_file: Option<PathBuf>,
    crl_file: Option<PathBuf>,
    certificate_file: Option<PathBuf>,
    key_file: Option<PathBuf>,
}

impl TlsOptions {
    /// The options with libpq's defaults. The files are read for each connection, because a Unix socket needs none of them.
    pub fn new(parameters: &Parameters) -> Result<TlsOptions> {
        let file = |keyword, default| {
            let at_home = || Some(env::home_dir()?.join(".postgresql").join(default));
            parameters.get(keyword).map(PathBuf::from).or_else(at_home)
        };
        let uses_system_roots = parameters.get("sslrootcert") == Some("system");
        let mode = match choice(parameters, "sslmode", &MODES)? {
            None | Some(SslMode::VerifyFull) if uses_system_roots => SslMode::VerifyFull,
            Some(_) if uses_system_roots => bail!("sslrootcert=system requires sslmode=verify-full"),
            mode => mode.unwrap_or(SslMode::Prefer),
        };
        let least = choice(parameters, "ssl_min_protocol_version", &VERSIONS)?.unwrap_or(u8::MIN);
        let most = choice(parameters, "ssl_max_protocol_version", &VERSIONS)?.unwrap_or(u8::MAX);
        let excluded = [(2, &TLS12), (3, &TLS13)].into_iter().filter(|(n, _)| !(least..=most).contains(n));
        let bindings = [("disable", false), ("prefer", false), ("require", true)];
        let sends_certificate = choice(parameters, "sslcertmode", &[("disable", false), ("allow", true)])?;
        Ok(TlsOptions {
            mode,
            requires_channel_binding: choice(parameters, "channel_binding", &bindings)? == Some(true),
            omits_sni: parameters.get("sslsni").is_some_and(|value| !value.starts_with('1')),
            excluded_versions: excluded.map(|(_, version)| version).collect(),
            uses_system_roots,
            root_file: file("sslrootcert", "root.crt"),
            crl_file: file("sslcrl", "root.crl"),
            certificate_file: file("sslcert", "postgresql.crt").filter(|_| sends_certificate != Some(false)),
            key_file: file("sslkey", "postgresql.key"),
        })
    }

    /// TLS if the server offers it, and no file of the user's.
    pub fn preferred() -> TlsOptions {
        TlsOptions { mode: SslMode::Prefer, ..TlsOptions::default() }
    }

    /// What [`biha_core::ENCRYPTED_CONNINFO`] is for libpq.
    pub fn verified_by_password() -> TlsOptions {
        TlsOptions { mode: SslMode::Require, requires_channel_binding: true, ..TlsOptions::default() }
    }

    /// What the server's certificate is verified against. As in libpq, it is verified in every mode if the root file exists.
    pub(super) fn trust(&self) -> Result<Option<Trust>> {
        let root_file = match existing(&self.root_file) {
            _ if self.uses_system_roots => None,
            Some(file) => Some(file.to_owned()),
            None if self.mode >= SslMode::VerifyCa => {
                return Err(failed(format!(
                    "root certificate file \"{}\" does not exist",
                    self.root_file.as_deref().unwrap_or(Path::new("root.crt")).display()
                ))
                .hint("Name the file with sslrootcert or PGSSLROOTCERT."));
            }
            None => return Ok(None),
        };
        Ok(Some(Trust { root_file, crl_file: existing(&self.crl_file).map(Path::to_owned) }))
    }

    /// The client's certificate with its key. As in libpq, a missing certificate file is no error.
    pub(super) fn identity(&self) -> Result<Option<CertifiedKey>> {
        let Some(file) = existing(&self.certificate_file) else { return Ok(None) };
        let chain: Vec<CertificateDer<'static>> = read_pem(file)?;
        let key_file = self.key_file.as_deref().context("sslcert is set, but sslkey is not")?;
        let key = read_key(key_file)
            .and_then(|key| Ok(rustls::crypto::ring::sign::any_supported_type(&key)?))
            .with_context(|| format!("could not load private key file \"{}\"", key_file.display()))?;
        // The checked constructor rejects certificates of version 1, and the server checks the pair anyway.
        Ok(Some(CertifiedKey::new(chain, key)))
    }
}

/// The meaning of a parameter that has a fixed set of values.
fn choice<T: Copy>(parameters: &Parameters, keyword: &str, choices: &[(&str, T)]) -> Result<Option<T>> {
    let Some(value) = parameters.get(keyword) else { return Ok(None) };
    let found = choices.iter().find(|(name, _)| name.eq_ignore_ascii_case(value));
    found.map(|(_, meaning)| Some(*meaning)).with_context(|| {
        let names: Vec<_> = choices.iter().map(|(name, _)| *name).collect();
        failure!("invalid {keyword} value \"{value}\"")
            .hint(format!("Valid values are {}.", names.join(", ")))
    })
}

fn existing(file: &Option<PathBuf>) -> Option<&Path> {
    file.as_deref().filter(|file| file.exists())
}

/// The objects of one type in a PEM file; there is at least one.
fn read_pem<T: PemObject>(file: &Path) -> Result<Vec<T>> {
    let read = || {
        let content = biha_io::read_user_file(file)?;
        let content = content.strip_prefix("\u{feff}".as_bytes()).unwrap_or(&content);
        let objects = T::pem_slice_iter(content).collect::<Result<Vec<_>, _>>()?;
        if objects.is_empty() {
            bail!("it has no PEM section of the expected type");
        }
        Ok(objects)
    };
    read().with_context(|| format!("could not read \"{}\"", file.display()))
}

fn read_key(file: &Path) -> Result<PrivateKeyDer<'static>> {
    let metadata = fs::metadata(file)?;
    if !metadata.is_file() {
        bail!("it is not a regular file");
    }
    if metadata.mode() & if metadata.uid() == 0 { 0o037 } else { 0o077 } != 0 {
        return Err(failed("it has group or world access")
            .hint("Its mode must be 0600, or 0640 if it belongs to root."));
    }
    let content = biha_io::read_user_file(file)?;
    let key = PrivateKeyDer::from_pem_slice(&content).ok().or_else(|| content.try_into().ok());
    key.context("it has no unencrypted key in PEM or DER format")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn options(conninfo: &str) -> Result<TlsOptions> {
        TlsOptions::new(&Parameters::parse(conninfo)?)
    }

    #[test]
    fn the_systems_roots_imply_full_verification() {
        assert_eq!(options("").expect("valid").mode, SslMode::Prefer);
        assert_eq!(options("sslrootcert=system").expect("valid").mode, SslMode::VerifyFull);
        assert!(options("sslrootcert=system sslmode=verify-ca").is_err());
        assert!(options("sslmode=verify").is_err());
    }

    #[test]
    fn versions_outside_of_the_range_are_excluded() {
        let excluded = |conninfo| options(conninfo).expect("valid").excluded_versions;
        assert!(excluded("ssl_min_protocol_version=TLSv1").is_empty());
        assert_eq!(excluded("ssl_min_protocol_version=TLSv1.3"), [&TLS12]);
        assert_eq!(excluded("ssl_max_protocol_version=tlsv1.2"), [&TLS13]);
    }
}
