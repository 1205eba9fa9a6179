//! Whether a server's configuration and certificate are usable.
//!
//! The status page shows problems without a login, and an error in a configuration file may quote a password. So the details here name
//! only the place of an error.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;

use super::server::{Answer, Skipped, Subject};
use crate::Severity::{Error, Warning};
use crate::text::counted;
use crate::{Code, Problem};

/// How many days before its expiry a certificate is to be replaced.
const CERTIFICATE_DAYS: i64 = 30;

/// A certificate that a server may use.
struct Certificate {
    /// The setting that turns its use on.
    switch: &'static str,
    /// The setting that names its file.
    file: &'static str,
    /// The peers to which it is shown.
    purpose: &'static str,
    remedy: &'static str,
}

const CERTIFICATES: [Certificate; 2] = [
    Certificate {
        switch: "biha.use_ssl",
        file: "biha.ssl_certificate",
        purpose: "the control channel",
        remedy: "The other nodes refuse connections with an expired certificate. Replace the file that biha.ssl_certificate names, as \
                 docs/configure/security.md shows (\"Replacing a certificate\"); then, as superuser on the node: SELECT pg_reload_conf()",
    },
    Certificate {
        switch: "ssl",
        file: "ssl_cert_file",
        purpose: "clients",
        remedy: "Clients that verify the certificate refuse an expired one. Replace the files that ssl_cert_file and ssl_key_file name; \
                 then, as superuser on the node: SELECT pg_reload_conf()",
    },
];

pub fn certificate(subject: &mut Subject<'_>) -> Answer<String> {
    let (mut results, mut files) = (Vec::new(), Vec::new());
    for Certificate { switch, file, purpose, remedy } in CERTIFICATES {
        let content = format!(
            "CASE WHEN current_setting('{switch}', true)::bool THEN encode(pg_read_binary_file(current_setting('{file}')), 'base64') END"
        );
        // By default the clients get the certificate of the control channel.
        let Some(content) = subject.value::<Option<String>>(&content)?.filter(|text| !files.contains(text))
        else {
            continue;
        };
        let end = STANDARD
            .decode(content.replace('\n', ""))
            .ok()
            .and_then(|pem| biha_io::certificate_end(&pem).ok()?);
        let end = end.ok_or_else(|| Skipped::Failed(format!("{file} names no valid certificate").into()))?;
        files.push(content);
        let days: i64 =
            subject.value(&format!("floor(({end} - extract(epoch FROM now())) / 86400)::bigint"))?;
        results.push(format!("the certificate for {purpose} is valid for {days} days"));
        let (severity, state) = match days {
            ..0 => (Error, "has expired".to_owned()),
            0..CERTIFICATE_DAYS => (Warning, format!("expires in {}", counted(days.unsigned_abs(), "day"))),
            _ => continue,
        };
        let detail = format!("the certificate for {purpose} {state}");
        subject.add(Problem::new(Code::CertificateExpiring, severity, detail, remedy).about(file));
    }
    Ok(if results.is_empty() { "no certificate is used".to_owned() } else { results.join("; ") })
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
