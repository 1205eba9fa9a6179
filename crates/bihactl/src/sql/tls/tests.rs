//! Chains that the scenario with real servers does not present.

use openssl::pkey::PKey;
use openssl::ssl::SslMethod;
use openssl::x509::X509;
use rcgen::{
    BasicConstraints, CertificateParams, CertificateRevocationListParams, DnType, IsCa, Issuer, KeyIdMethod,
    KeyPair, RevokedCertParams, date_time_ymd,
};

use super::*;
use crate::sql::Parameters;

struct Made {
    certificate: X509,
    issuer: Issuer<'static, KeyPair>,
}

/// A certificate with this Common Name, which is self-signed unless `parent` is given.
fn make(name: &str, parent: Option<&Made>, change: impl FnOnce(&mut CertificateParams)) -> Made {
    let mut params = CertificateParams::default();
    params.distinguished_name.push(DnType::CommonName, name);
    change(&mut params);
    let key = KeyPair::generate().expect("key");
    let certificate = match parent {
        Some(parent) => params.signed_by(&key, &parent.issuer),
        None => params.self_signed(&key),
    };
    Made {
        certificate: X509::from_der(certificate.expect("signed").der()).expect("valid"),
        issuer: Issuer::new(params, key),
    }
}

fn authority(params: &mut CertificateParams) {
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
}

fn expired(params: &mut CertificateParams) {
    params.not_after = date_time_ymd(2001, 1, 1);
}

fn named(names: &[&str]) -> impl FnOnce(&mut CertificateParams) {
    let names: Vec<String> = names.iter().map(|name| (*name).to_owned()).collect();
    |params| params.subject_alt_names = CertificateParams::new(names).expect("names").subject_alt_names
}

/// Makes a handshake with a server that sends this chain.
fn verify(roots: &[&Made], crls: Option<String>, chain: &[&Made], host: &str) -> Result<()> {
    let directory = tempfile::tempdir()?;
    let roots: Vec<_> = roots.iter().map(|root| root.certificate.to_pem()).collect::<Result<_, _>>()?;
    std::fs::write(directory.path().join("roots"), roots.concat())?;
    if let Some(crls) = crls {
        std::fs::write(directory.path().join("crls"), crls)?;
    }
    let path = directory.path().display();
    let conninfo =
        format!("sslmode=verify-full sslcertmode=disable sslrootcert={path}/roots sslcrl={path}/crls");
    let client = Tls::attempts(&TlsOptions::new(&Parameters::parse(&conninfo)?)?, host)?.remove(0);

    let mut server = SslContext::builder(SslMethod::tls_server())?;
    server.set_certificate(&chain[0].certificate)?;
    server.set_private_key(&*PKey::private_key_from_der(&chain[0].issuer.key().serialize_der())?)?;
    for made in &chain[1..] {
        server.add_extra_chain_cert(made.certificate.clone())?;
    }
    let (near, far) = tokio::io::duplex(1 << 16);
    let mut server = SslStream::new(Ssl::new(&server.build())?, far)?;
    let (connected, _) = crate::http::runtime()?
        .block_on(async { tokio::join!(client.connect(near), Pin::new(&mut server).accept()) });
    Ok(connected.map(drop)?)
}

fn accepts(file: &[&Made], chain: &[&Made], host: &str) -> bool {
    verify(file, None, chain, host).is_ok()
}

#[test]
fn the_restrictions_of_a_root_apply() {
    let restrictions: [(fn(&mut CertificateParams), _); 5] = [
        (|_| (), true),
        (expired, false),
        (|root| root.is_ca = IsCa::Ca(BasicConstraints::Constrained(0)), false),
        (|root| root.key_usages = vec![rcgen::KeyUsagePurpose::DigitalSignature], false),
        (|root| root.extended_key_usages = vec![rcgen::ExtendedKeyUsagePurpose::ClientAuth], false),
    ];
    for (index, (restrict, expected)) in restrictions.into_iter().enumerate() {
        let root = make("root", None, |root| {
            authority(root);
            restrict(root);
        });
        let middle = make("middle", Some(&root), authority);
        let leaf = make("db", Some(&middle), |_| ());
        assert_eq!(accepts(&[&root], &[&leaf, &middle], "db"), expected, "{index}");
        assert!(!accepts(&[&root], &[&leaf], "db") && !accepts(&[&middle], &[&leaf], "db"));
    }
}

#[test]
fn the_newest_revocation_list_counts() {
    let root = make("root", None, authority);
    let list = |year, serial: u64| {
        let at = date_time_ymd(year, 1, 1);
        let revoked = RevokedCertParams {
            serial_number: serial.into(),
            revocation_time: at,
            reason_code: None,
            invalidity_date: None,
        };
        let list = CertificateRevocationListParams {
            this_update: at,
            next_update: date_time_ymd(2999, 1, 1),
            crl_number: serial.into(),
            issuing_distribution_point: None,
            revoked_certs: vec![revoked],
            key_identifier_method: KeyIdMethod::Sha256,
        };
        list.signed_by(&root.issuer).expect("signed").pem().expect("PEM")
    };
    let leaf = make("db", Some(&root), |leaf| leaf.serial_number = Some(7.into()));
    assert!(verify(&[&root], Some(list(2001, 6)), &[&leaf], "db").is_ok());
    assert!(verify(&[&root], Some(list(2001, 6) + &list(2002, 7)), &[&leaf], "db").is_err());
}

#[test]
fn the_common_name_counts_without_an_alternative_name_of_the_hosts_type() {
    for (common_name, names, host, expected) in [
        ("db", &[][..], "DB", true),
        ("db", &["other"], "db", false),
        ("db", &["10.0.0.1"], "db", true),
        ("10.0.0.2", &["other"], "10.0.0.2", true),
        ("10.0.0.2", &["10.0.0.1"], "10.0.0.2", false),
        ("x", &["other", "::1"], "0::1", true),
        ("x", &["*.example.org"], "db.example.org", true),
        ("x", &["*.example.org"], "a.db.example.org", false),
        ("x", &["*.example.org"], "example.org", false),
    ] {
        let leaf = make(common_name, None, named(names));
        assert_eq!(accepts(&[&leaf], &[&leaf], host), expected, "{common_name} {names:?} {host}");
    }
}

#[test]
fn a_server_that_closes_the_connection_has_refused_nothing() {
    let client = Tls::attempts(&TlsOptions::verified_by_password(), "db").expect("configured").remove(0);
    let closed = tokio::io::join(tokio::io::empty(), tokio::io::sink());
    let error = crate::http::runtime()
        .expect("a runtime")
        .block_on(client.connect(closed))
        .err()
        .expect("no handshake");
    assert!(!is_tls_error(&error), "{error}");
}

#[test]
fn an_rsa_pss_signature_names_the_hash_for_channel_binding() {
    let certificate = X509::from_pem(include_bytes!("rsa-pss-sha384.crt")).expect("valid");
    let expected = certificate.digest(openssl::hash::MessageDigest::sha384()).expect("hashed");
    assert_eq!(end_point_hash(&certificate), Some(expected.to_vec()));
}

#[test]
fn an_unreadable_root_file_is_an_error_only_if_tls_is_required() {
    let file = tempfile::NamedTempFile::new().expect("created");
    let attempts = |mode: &str| {
        let parameters = Parameters::parse(&format!("sslmode={mode} sslrootcert={}", file.path().display()))?;
        Tls::attempts(&TlsOptions::new(&parameters)?, "db1")
    };
    assert!(attempts("require").is_err());
    assert!(matches!(attempts("prefer").as_deref(), Ok([Tls { context: None, .. }])));
}
