//! Chains that the scenario with real servers does not present.

use rcgen::{
    BasicConstraints, CertificateParams, CertificateRevocationListParams, DnType, IsCa, Issuer, KeyIdMethod,
    KeyPair, RevokedCertParams, date_time_ymd,
};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{ClientConfig, ClientConnection, ServerConfig, ServerConnection};

use super::*;

struct Made {
    der: CertificateDer<'static>,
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
    Made { der: certificate.expect("signed").der().clone(), issuer: Issuer::new(params, key) }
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

fn ders(certificates: &[&Made]) -> Vec<CertificateDer<'static>> {
    certificates.iter().map(|made| made.der.clone()).collect()
}

fn verify(roots: &[&Made], crls: Option<String>, chain: &[&Made], host: &str) -> Result<()> {
    let directory = tempfile::tempdir()?;
    let write = |name, text: &[u8]| {
        std::fs::write(directory.path().join(name), text).map(|()| directory.path().join(name)).ok()
    };
    let roots: Vec<_> =
        roots.iter().map(|root| X509::from_der(&root.der)?.to_pem()).collect::<Result<_, _>>()?;
    let trust = Trust {
        root_file: write("roots", &roots.concat()),
        crl_file: crls.and_then(|crls| write("crls", crls.as_bytes())),
    };
    trust.verify(&chain[0].der, &ders(&chain[1..]), Some(host))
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
fn a_server_must_have_the_key_of_its_certificate() {
    let leaf = make("db", None, |_| ());
    let handshake = |key: &KeyPair, version| -> Result<()> {
        let provider = biha_io::crypto_provider();
        let key = provider.key_provider.load_private_key(key.serialize_der().try_into().expect("a key"))?;
        let identity = SingleCertAndKey::from(CertifiedKey::new(ders(&[&leaf]), key));
        let server =
            ServerConfig::builder_with_provider(provider.clone()).with_protocol_versions(&[version])?;
        let server = server.with_no_client_auth().with_cert_resolver(Arc::new(identity));
        let verifier =
            Verifier { trust: None, host: None, algorithms: provider.signature_verification_algorithms };
        let client = ClientConfig::builder_with_provider(provider).with_protocol_versions(&[version])?;
        let client = client.dangerous().with_custom_certificate_verifier(Arc::new(verifier));
        let mut client = ClientConnection::new(Arc::new(client.with_no_client_auth()), "db".try_into()?)?;
        let mut server = ServerConnection::new(Arc::new(server))?;
        while client.is_handshaking() {
            let (mut request, mut reply) = (Vec::new(), Vec::new());
            client.write_tls(&mut request)?;
            server.read_tls(&mut &request[..])?;
            server.process_new_packets()?;
            server.write_tls(&mut reply)?;
            ensure!(client.read_tls(&mut &reply[..])? > 0, "the handshake is stuck");
            client.process_new_packets()?;
        }
        Ok(())
    };
    for version in rustls::ALL_VERSIONS {
        handshake(leaf.issuer.key(), version).expect("its own key");
        let error = handshake(&KeyPair::generate().expect("key"), version).expect_err("another key");
        assert_eq!(error.downcast_ref(), Some(&Error::from(CertificateError::BadSignature)));
    }
}
