//! libpq's TLS parameters, and the files that they name.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::{env, fs};

use anyhow::{Context, Result, anyhow, bail, ensure};
use biha_core::failure;
use openssl::pkey::{PKey, Private};
use openssl::ssl::{SslContext, SslContextBuilder, SslFiletype, SslMethod, SslVerifyMode, SslVersion};
use openssl::x509::X509;
use openssl::x509::store::X509Lookup;
use openssl::x509::verify::X509VerifyFlags;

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

const VERSIONS: [(&str, SslVersion); 4] = [
    ("TLSv1", SslVersion::TLS1),
    ("TLSv1.1", SslVersion::TLS1_1),
    ("TLSv1.2", SslVersion::TLS1_2),
    ("TLSv1.3", SslVersion::TLS1_3),
];

/// A client's certificate, followed by those of its issuers, and its key.
pub(super) struct Identity {
    chain: Vec<X509>,
    key: PKey<Private>,
}

/// How a connection is protected. The default is for the members' role: TLS if the server demands it, and no file of the user's.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TlsOptions {
    pub mode: SslMode,
    pub requires_channel_binding: bool,
    pub(super) omits_sni: bool,
    min_version: Option<SslVersion>,
    max_version: Option<SslVersion>,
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
        let bindings = [("disable", false), ("prefer", false), ("require", true)];
        let sends_certificate = choice(parameters, "sslcertmode", &[("disable", false), ("allow", true)])?;
        Ok(TlsOptions {
            mode,
            requires_channel_binding: choice(parameters, "channel_binding", &bindings)? == Some(true),
            omits_sni: parameters.get("sslsni").is_some_and(|value| !value.starts_with('1')),
            min_version: choice(parameters, "ssl_min_protocol_version", &VERSIONS)?,
            max_version: choice(parameters, "ssl_max_protocol_version", &VERSIONS)?,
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

    /// Sets OpenSSL up as `initialize_SSL` in fe-secure-openssl.c does. `SslConnector` would read and trust the system's certificates.
    pub(super) fn context(&self, identity: Option<Identity>) -> Result<SslContext> {
        let mut context = SslContext::builder(SslMethod::tls_client())?;
        context.set_min_proto_version(Some(self.min_version.unwrap_or(SslVersion::TLS1_2)))?;
        context.set_max_proto_version(self.max_version)?;
        // Asynchronous writes are repeated with another buffer.
        context.set_mode(
            openssl::ssl::SslMode::ACCEPT_MOVING_WRITE_BUFFER | openssl::ssl::SslMode::ENABLE_PARTIAL_WRITE,
        );
        self.add_trust(&mut context)?;
        if let Some(Identity { mut chain, key }) = identity {
            context.set_certificate(&chain.remove(0))?;
            chain.into_iter().try_for_each(|issuer| context.add_extra_chain_cert(issuer))?;
            context.set_private_key(&key)?;
        }
        Ok(context.build())
    }

    /// As in libpq, the server's certificate is verified in every mode if the root file exists.
    fn add_trust(&self, context: &mut SslContextBuilder) -> Result<()> {
        match existing(&self.root_file) {
            _ if self.uses_system_roots => context.set_default_verify_paths()?,
            Some(file) => {
                let file = in_utf8(file)?;
                context
                    .set_ca_file(file)
                    .map_err(|_| anyhow!("could not read \"{file}\" as certificates"))?;
            }
            None if self.mode >= SslMode::VerifyCa => {
                return Err(failed(format!(
                    "root certificate file \"{}\" does not exist",
                    self.root_file.as_deref().unwrap_or(Path::new("root.crt")).display()
                ))
                .hint("Name the file with sslrootcert or PGSSLROOTCERT."));
            }
            None => return Ok(()),
        }
        context.set_verify(SslVerifyMode::PEER);
        if let Some(file) = existing(&self.crl_file).map(in_utf8).transpose()? {
            let store = context.cert_store_mut();
            let loaded = store.add_lookup(X509Lookup::file())?.load_crl_file(file, SslFiletype::PEM);
            loaded.map_err(|_| anyhow!("could not read \"{file}\" as certificate revocation lists"))?;
            store.set_flags(X509VerifyFlags::CRL_CHECK | X509VerifyFlags::CRL_CHECK_ALL)?;
        }
        Ok(())
    }

    /// The client's certificate with its key. As in libpq, a missing certificate file is no error.
    pub(super) fn identity(&self) -> Result<Option<Identity>> {
        let Some(file) = existing(&self.certificate_file) else { return Ok(None) };
        let chain = read_chain(file).with_context(|| format!("could not read \"{}\"", file.display()))?;
        let key_file = self.key_file.as_deref().context("sslcert is set, but sslkey is not")?;
        let key = read_key(key_file, &chain[0])
            .with_context(|| format!("could not load private key file \"{}\"", key_file.display()))?;
        Ok(Some(Identity { chain, key }))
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

/// The functions of the crate openssl panic for other paths.
fn in_utf8(file: &Path) -> Result<&str> {
    file.to_str().with_context(|| format!("the name of \"{}\" is not in UTF-8", file.display()))
}

/// The certificates in a PEM file; there is at least one.
fn read_chain(file: &Path) -> Result<Vec<X509>> {
    let chain = X509::stack_from_pem(&biha_io::read_user_file(file)?)?;
    ensure!(!chain.is_empty(), "it has no PEM section of the expected type");
    Ok(chain)
}

fn read_key(file: &Path, certificate: &X509) -> Result<PKey<Private>> {
    let metadata = fs::metadata(file)?;
    if !metadata.is_file() {
        bail!("it is not a regular file");
    }
    if metadata.mode() & if metadata.uid() == 0 { 0o037 } else { 0o077 } != 0 {
        return Err(failed("it has group or world access")
            .hint("Its mode must be 0600, or 0640 if it belongs to root."));
    }
    let content = biha_io::read_user_file(file)?;
    // Without a passphrase OpenSSL would ask for one at the terminal.
    let key = PKey::private_key_from_pem_passphrase(&content, b"")
        .or_else(|_| PKey::private_key_from_der(&content));
    let key = key.ok().context("it has no unencrypted key in PEM or DER format")?;
    ensure!(certificate.public_key()?.public_eq(&key), "it does not match the certificate");
    Ok(key)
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
}
