//! Tests which server certificates a client accepts, using in-memory handshakes with TLS 1.2 and 1.3.

// Clippy allows `unwrap` only in `#[test]` functions, and the helper functions here use it too.
#![allow(clippy::unwrap_used)]

use std::{fs, sync::Arc};

use glimpse_base::tls::{Error, Trust, client_config, provider};
use rcgen::{
    BasicConstraints, CertificateParams, CustomExtension, DnType, ExtendedKeyUsagePurpose,
    GeneralSubtree, IsCa, Issuer, KeyPair, NameConstraints, SigningKey as _, date_time_ymd,
};
use rustls::{
    ClientConnection, Connection, ServerConfig, ServerConnection,
    pki_types::{PrivatePkcs8KeyDer, ServerName},
    sign::{CertifiedKey, SingleCertAndKey},
    version::{TLS12, TLS13},
};
use x509_cert::der::{Any, Decode as _, Encode as _, Tagged as _, asn1::BitString};

const HOST: &str = "s3.example.org";

/// A certificate with its key.
struct Pair {
    der: Vec<u8>,
    pem: String,
    params: CertificateParams,
    key: KeyPair,
}

impl Pair {
    /// Makes a certificate for [`HOST`]. Without an issuer it is self-signed.
    fn new(issuer: Option<&Self>, change: impl FnOnce(&mut CertificateParams)) -> Self {
        let mut params = CertificateParams::new(vec![HOST.to_owned()]).unwrap();
        params.distinguished_name.push(DnType::CommonName, HOST);
        change(&mut params);
        let key = KeyPair::generate().unwrap();
        let made = match issuer {
            Some(issuer) => {
                params.signed_by(&key, &Issuer::from_params(&issuer.params, &issuer.key))
            }
            None => params.self_signed(&key),
        };
        let made = made.unwrap();
        Self {
            der: made.der().to_vec(),
            pem: made.pem(),
            params,
            key,
        }
    }

    fn authority() -> Self {
        Self::new(None, |params| {
            mark_as_ca(params);
            params.distinguished_name.push(DnType::CommonName, "CA");
        })
    }

    /// Makes a version 1 certificate: it has neither a version field nor extensions.
    fn version_1(issuer: &Self) -> Self {
        let mut pair = Self::new(Some(issuer), |_| ());
        let mut parts = Vec::<Any>::from_der(&pair.der).unwrap();
        let mut fields: Vec<Any> = parts[0].decode_as().unwrap();
        fields.retain(|field| !field.tag().is_context_specific());
        let signature = issuer.key.sign(&fields.to_der().unwrap()).unwrap();
        parts[0] = Any::encode_from(&fields).unwrap();
        parts[2] = Any::encode_from(&BitString::from_bytes(&signature).unwrap()).unwrap();
        pair.der = parts.to_der().unwrap();
        pair
    }
}

fn mark_as_ca(params: &mut CertificateParams) {
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
}

fn drop_alt_names(params: &mut CertificateParams) {
    params.subject_alt_names.clear();
}

fn transfer(from: &mut Connection, to: &mut Connection) -> Result<(), rustls::Error> {
    let mut bytes = Vec::new();
    while from.wants_write() {
        from.write_tls(&mut bytes).unwrap();
    }
    let mut rest = bytes.as_slice();
    while !rest.is_empty() {
        to.read_tls(&mut rest).unwrap();
        to.process_new_packets()?;
    }
    Ok(())
}

/// Returns "ok" or the error of the client. Both versions of TLS must succeed or fail alike.
fn connect(trust: Trust<'_>, server: &Pair, host: &'static str) -> String {
    let [old, new] = [&TLS12, &TLS13].map(|version| {
        let provider = provider();
        let key = PrivatePkcs8KeyDer::from(server.key.serialize_der());
        let key = provider.key_provider.load_private_key(key.into()).unwrap();
        let certified = CertifiedKey::new(vec![server.der.clone().into()], key);
        let config = ServerConfig::builder_with_provider(provider)
            .with_protocol_versions(&[version])
            .unwrap()
            .with_no_client_auth()
            .with_cert_resolver(Arc::new(SingleCertAndKey::from(certified)));
        let mut server = Connection::from(ServerConnection::new(Arc::new(config)).unwrap());
        let config = Arc::new(client_config(trust, None).unwrap());
        let name = ServerName::try_from(host).unwrap();
        let mut client = Connection::from(ClientConnection::new(config, name).unwrap());
        for _ in 0..3 {
            transfer(&mut client, &mut server).unwrap();
            if let Err(error) = transfer(&mut server, &mut client) {
                return error.to_string();
            }
        }
        assert!(!client.is_handshaking());
        "ok".to_owned()
    });
    assert_eq!(old == "ok", new == "ok", "{old}; {new}");
    new
}

/// Connects with a CA file that holds `trusted`, saved with a byte-order mark and CRLF.
fn trusting(trusted: &Pair, server: &Pair, host: &'static str) -> String {
    let file = tempfile::NamedTempFile::new().unwrap();
    let text = format!("\u{feff}{}", trusted.pem.replace('\n', "\r\n"));
    fs::write(&file, text).unwrap();
    connect(Trust::File(file.path()), server, host)
}

#[test]
fn trusted_certificate_must_match_host() {
    let authority = Pair::authority();
    for server in [
        Pair::new(None, |_| ()),
        Pair::new(None, mark_as_ca),
        Pair::new(None, drop_alt_names),
        Pair::new(Some(&authority), |_| ()),
    ] {
        assert_eq!(trusting(&server, &server, HOST), "ok");
        assert_ne!(trusting(&server, &server, "other.example.org"), "ok");
        assert_ne!(trusting(&Pair::new(None, mark_as_ca), &server, HOST), "ok");
        assert_ne!(connect(Trust::Nothing, &server, HOST), "ok");
    }
}

#[test]
fn openssl_default_certificates_need_trusted_ca() {
    let (authority, impostor) = (Pair::authority(), Pair::authority());
    for (mut server, words) in [
        (Pair::version_1(&authority), "version 1"),
        (Pair::new(Some(&authority), mark_as_ca), "marked as a CA"),
        (
            Pair::new(Some(&authority), drop_alt_names),
            "subjectAltName",
        ),
    ] {
        assert_eq!(trusting(&authority, &server, HOST), "ok", "{words}");
        assert_ne!(trusting(&authority, &server, "example.org"), "ok");
        let error = trusting(&impostor, &server, HOST);
        assert!(error.contains(words), "{error}");
        assert_eq!(connect(Trust::Anything, &server, "example.org"), "ok");
        // A copy of the certificate is useless without its key.
        server.key = KeyPair::generate().unwrap();
        let file = tempfile::NamedTempFile::new().unwrap();
        fs::write(&file, &authority.pem).unwrap();
        assert_ne!(connect(Trust::File(file.path()), &server, HOST), "ok");
    }
}

#[test]
fn trusted_but_expired_or_invalid_certificate_is_rejected() {
    let changes: [fn(&mut CertificateParams); 5] = [
        |params| params.not_after = date_time_ymd(2001, 1, 1),
        |params| params.not_before = date_time_ymd(4000, 1, 1),
        |params| params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth],
        |params| {
            let mut unknown = CustomExtension::from_oid_content(&[1, 2, 3, 4], vec![5, 0]);
            unknown.set_criticality(true);
            params.custom_extensions.push(unknown);
        },
        // The common name is ignored where there is a subjectAltName.
        |params| {
            let other = CertificateParams::new(vec!["other.example.org".to_owned()]);
            params.subject_alt_names = other.unwrap().subject_alt_names;
        },
    ];
    for (index, change) in changes.into_iter().enumerate() {
        let server = Pair::new(None, |params| {
            mark_as_ca(params);
            change(params);
        });
        assert_ne!(trusting(&server, &server, HOST), "ok", "{index}");
    }
}

#[test]
fn ca_name_constraints_are_enforced() {
    let authority = Pair::new(None, |params| {
        mark_as_ca(params);
        params.name_constraints = Some(NameConstraints {
            permitted_subtrees: vec![GeneralSubtree::DnsName("example.net".to_owned())],
            excluded_subtrees: Vec::new(),
        });
    });
    for server in [
        Pair::version_1(&authority),
        Pair::new(Some(&authority), mark_as_ca),
    ] {
        assert_ne!(trusting(&authority, &server, HOST), "ok");
    }
}

#[test]
fn common_name_wildcard_matches_one_label() {
    for (common_name, host, is_accepted) in [
        ("*.Example.org", HOST, true),
        ("*.example.org", "a.s3.example.org", false),
        ("*.org", "example.org", false),
        ("*.0.0.1", "127.0.0.1", false),
        ("127.0.0.1", "127.0.0.1", true),
    ] {
        let server = Pair::new(None, |params| {
            drop_alt_names(params);
            let subject = &mut params.distinguished_name;
            subject.push(DnType::CommonName, common_name);
        });
        let outcome = trusting(&server, &server, host);
        assert_eq!(outcome == "ok", is_accepted, "{common_name}: {outcome}");
    }
}

#[test]
fn certificate_directory_is_trusted() {
    let directory = tempfile::tempdir().unwrap();
    let pair = Pair::new(None, mark_as_ca);
    let trust = Trust::File(directory.path());
    assert!(matches!(client_config(trust, None), Err(Error::Trust(_))));
    let [certificate, key] = ["0a1b2c3d.0", "key"].map(|name| directory.path().join(name));
    fs::write(&certificate, &pair.pem).unwrap();
    assert_eq!(connect(trust, &pair, HOST), "ok");

    fs::write(&key, pair.key.serialize_pem()).unwrap();
    let certificate = certificate.as_path();
    let key = key.as_path();
    client_config(trust, Some((certificate, key))).unwrap();
    let no_certificate = client_config(trust, Some((key, key)));
    assert!(matches!(no_certificate, Err(Error::Certificate(_))));
    let no_key = client_config(trust, Some((certificate, certificate)));
    assert!(matches!(no_key, Err(Error::Key(_))));
}
