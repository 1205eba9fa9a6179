//! Whether a server's configuration and certificate are usable.
//!
//! The status page shows problems without a login, and an error in a configuration file may quote a password. So the details here name
//! only the place of an error.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;

use super::server::{Answer, Skipped, Subject};
use crate::Severity::{Error, Warning};
use crate::{Code, Problem};

/// How many days before its expiry a certificate is to be replaced.
const CERTIFICATE_DAYS: i64 = 30;
const CERTIFICATE: &str = "\
CASE WHEN current_setting('biha.use_ssl', true)::bool THEN encode(pg_read_binary_file(current_setting('biha.ssl_certificate')), 'base64') END";

pub fn certificate(subject: &mut Subject<'_>) -> Answer<String> {
    subject.require("pg_read_binary_file(text)")?;
    let Some(file) = subject.value::<Option<String>>(CERTIFICATE)? else {
        return Ok("the control channel uses no certificate".to_owned());
    };
    let end =
        STANDARD.decode(file.replace('\n', "")).ok().and_then(|pem| biha_io::certificate_end(&pem).ok()?);
    let end = end.ok_or_else(|| Skipped::Failed("biha.ssl_certificate names no valid certificate".into()))?;
    let days: i64 = subject.value(&format!("floor(({end} - extract(epoch FROM now())) / 86400)::bigint"))?;
    if days < CERTIFICATE_DAYS {
        let (severity, state) = if days < 0 {
            (Error, "has expired".to_owned())
        } else {
            (Warning, format!("expires in {days} days"))
        };
        let remedy = "The other nodes refuse connections with an expired certificate. Replace the file that biha.ssl_certificate names, as \
                      docs/configure/security.md shows (\"Replacing a certificate\"); then, as superuser on the node: SELECT pg_reload_conf()";
        subject.report(
            Code::CertificateExpiring,
            severity,
            format!("the certificate for the control channel {state}"),
            remedy,
        );
    }
    Ok(format!("the certificate for the control channel is valid for {days} days"))
}

pub fn files(subject: &mut Subject<'_>) -> Answer<String> {
    subject.require("biha.configuration_errors()")?;
    let places = "SELECT string_agg(concat(file, ', line ' || nullif(line, 0)), '; ') FROM biha.configuration_errors()";
    let places: Option<String> = subject.value(places)?;
    if !subject.server.would_start(places.as_deref()).map_err(Skipped::Failed)? {
        let places = places.as_deref().unwrap_or("a trial start has failed");
        let remedy = "A failover restarts the old leader, and a server does not start with this error. Correct it, and reload the \
                      configuration. To see the error";
        let detail = format!("the configuration has an error: {places}");
        subject.add(
            Problem::new(Code::ConfigurationError, Error, detail, remedy).with_command("bihactl doctor"),
        );
    }
    Ok("no errors".to_owned())
}

pub fn cluster_parameters(subject: &mut Subject<'_>) -> Answer<String> {
    subject.require("biha.parameter_status()")?;
    if let Some(version) =
        subject.value::<Option<i32>>("SELECT refused_version FROM biha.parameter_status()")?
    {
        let detail = format!("version {version} of the cluster parameters is not applied");
        let remedy = "This node keeps earlier parameters. Correct the parameters, or roll them back. To see the reason";
        subject.add(
            Problem::new(Code::ParametersRefused, Warning, detail, remedy)
                .with_command("bihactl settings show"),
        );
    }
    Ok("no version is refused".to_owned())
}
