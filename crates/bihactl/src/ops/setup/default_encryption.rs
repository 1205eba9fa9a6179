//! Whether a new cluster begins with encryption. It does unless that could fail, or would overrule what the operator has configured.

use std::path::Path;

use biha_core::Encryption;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;

use crate::conf::{Source, is_true};
use crate::hint::bihactl;
use crate::local_server::LocalServer;
use crate::sql::supports_channel_binding;
use crate::ui;

/// Decides for a first node with these lines in its configuration, and says why if encryption stays off.
pub fn choose(server: &LocalServer, settings: &[Source], hba_file: Option<&Path>) -> Encryption {
    let rules = hba_file.and_then(|file| biha_io::read_user_file(file).ok()).unwrap_or_default();
    let obstacle = obstacle(&server.pgdata, settings, &String::from_utf8_lossy(&rules));
    unless(server, obstacle, Encryption::Require)
}

/// The encryption of a restored cluster. Its rules and settings were in force with the `former` encryption, so they are no obstacle.
pub fn restore(server: &LocalServer, settings: &[Source], former: Encryption) -> Encryption {
    if former.is_offered() {
        unless(server, unusable_certificate(&server.pgdata, settings), former)
    } else {
        former
    }
}

fn unless(server: &LocalServer, obstacle: Option<String>, wanted: Encryption) -> Encryption {
    let lacking = lacks_tls(server).then(|| "PostgreSQL was built without TLS".to_owned());
    let Some(why) = lacking.or(obstacle) else { return wanted };
    ui::note(&format!(
        "replication will not be encrypted, because {why}. To turn encryption on later: {}",
        bihactl("encryption on").on(&server.pgdata)
    ));
    Encryption::Off
}

fn last_value<'a>(settings: &'a [Source], name: &str) -> Option<&'a str> {
    settings.iter().rfind(|line| line.name == name).map(|line| line.value.as_str())
}

fn has_own_tls(settings: &[Source]) -> bool {
    last_value(settings, "ssl").is_some_and(is_true)
}

fn unusable_certificate(pgdata: &Path, settings: &[Source]) -> Option<String> {
    let file = pgdata.join(last_value(settings, "ssl_cert_file").unwrap_or("server.crt"));
    let is_usable = || CertificateDer::from_pem_file(&file).is_ok_and(|der| supports_channel_binding(&der));
    (has_own_tls(settings) && !is_usable())
        .then(|| format!("the certificate \"{}\" does not support channel binding", file.display()))
}

/// Tells the operator of an existing server without TLS that its applications will begin to use TLS.
pub fn announce_cost(server: &LocalServer, settings: &[Source]) {
    if !has_own_tls(settings) {
        ui::note(&format!(
            "encrypting replication also offers TLS to applications, and most drivers then use it, which can cost a quarter of the throughput of \
             short queries. To avoid that, give the applications sslmode=disable. On a trusted network, --no-encryption turns TLS off for \
             replication too, as does later: {}",
            bihactl("encryption off").on(&server.pgdata)
        ));
    }
}

/// Such a build has the ciphers "none" (guc_tables.c). The question needs no data directory.
fn lacks_tls(server: &LocalServer) -> bool {
    let described = server.tools.command("postgres").arg("--describe-config").output();
    described.is_ok_and(|described| {
        let has_no_ciphers =
            |line: &str| line.starts_with("ssl_ciphers\t") && line.split('\t').nth(4) == Some("none");
        String::from_utf8_lossy(&described.stdout).lines().any(has_no_ciphers)
    })
}

fn obstacle(pgdata: &Path, settings: &[Source], rules: &str) -> Option<String> {
    if has_own_tls(settings) {
        return unusable_certificate(pgdata, settings);
    }
    if let Some(line) = settings.iter().rfind(|line| line.name == "ssl" || line.name.starts_with("ssl_")) {
        return Some(format!("ssl is off, and the server's configuration sets {}", line.name));
    }
    let mut kinds = rules.lines().filter_map(|line| line.split_whitespace().next());
    let kind = kinds.find(|kind| ["hostssl", "hostnossl"].contains(kind))?;
    Some(format!("TLS would change which clients the {kind} lines of pg_hba.conf match"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn obstacle_of(directory: &Path, settings: &[(&str, &str)], rules: &str) -> Option<String> {
        let line = |(name, value): &(&str, &str)| Source {
            name: (*name).into(),
            value: (*value).into(),
            file: "f".into(),
            line: 1,
        };
        obstacle(directory, &settings.iter().map(line).collect::<Vec<_>>(), rules)
    }

    #[test]
    fn a_decision_against_tls_is_respected() {
        let of =
            |settings, rules| obstacle_of(Path::new("/nonexistent"), settings, rules).unwrap_or_default();
        assert_eq!(of(&[("port", "1")], "# hostssl all all all cert\r\nhost all all all md5\r\n"), "");
        assert!(of(&[("ssl", "on"), ("ssl", "OFF")], "").contains("sets ssl"));
        assert!(of(&[("ssl_ca_file", "gone.crt")], "").contains("sets ssl_ca_file"));
        assert!(of(&[], " hostssl all all all trust\n").contains("hostssl lines"));
    }

    #[test]
    fn the_servers_own_certificate_must_support_channel_binding() {
        let directory = tempfile::tempdir().expect("directory");
        for (algorithm, is_usable) in [(&rcgen::PKCS_ECDSA_P384_SHA384, true), (&rcgen::PKCS_ED25519, false)]
        {
            let key = rcgen::KeyPair::generate_for(algorithm).expect("key");
            let certificate = rcgen::CertificateParams::default().self_signed(&key).expect("certificate");
            std::fs::write(directory.path().join("server.crt"), certificate.pem()).expect("written");
            let found = obstacle_of(directory.path(), &[("ssl", "True")], "hostssl all all all md5\n");
            assert_eq!(found.is_none(), is_usable, "{found:?}");
        }
    }
}
