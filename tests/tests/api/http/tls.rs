//! Tests for TLS on the API listener, including certificate renewal.

use std::{
    net::TcpStream,
    sync::Arc,
    time::{Duration, UNIX_EPOCH},
};

use glimpse_tests::{
    Client, Node, RawConnection, Setup, TestCertificate, TlsVersion, assert_contains,
    crypto_provider, glimpse, random_bytes, wait_until,
};
use rustls::{
    CipherSuite, ClientConfig, ClientConnection, RootCertStore,
    pki_types::{CertificateDer, pem::PemObject},
};
use serde_json::json;

const MIB: usize = 1 << 20;

/// Writes the certificate into the node's directory and enables TLS with it.
fn with_tls(setup: Setup, certificate: &TestCertificate) -> Setup {
    setup
        .with_tls(certificate)
        .set("api.tls.reload_interval", "50ms")
}

/// A client that trusts this certificate and no other.
fn client(node: &Node, certificate: &TestCertificate) -> Client {
    Client::with_tls(&format!("https://{}", node.address()), certificate, None)
}

#[tokio::test]
async fn both_tls_versions_serve_https_links() {
    let certificate = TestCertificate::generate();
    let node = with_tls(Setup::new(), &certificate).start().await;
    let base = format!("https://{}", node.address());
    for version in [TlsVersion::V12, TlsVersion::V13] {
        let client = Client::with_tls(&base, &certificate, Some(version));
        let versions = client.get_json("/versions").await;
        assert_eq!(
            versions["versions"][0]["links"][0]["href"],
            format!("{base}/v2/")
        );
    }
    let created = client(&node, &certificate).create(json!({})).await;
    let location = created.header("location").unwrap();
    assert!(location.starts_with(&base), "{location}");
}

#[tokio::test]
async fn status_warns_about_expiring_certificate() {
    let setup = with_tls(Setup::new(), &TestCertificate::generate());
    let folder = setup.folder().to_owned();
    let node = setup.start().await;

    let now = UNIX_EPOCH.elapsed().unwrap();
    let day = Duration::from_hours(24);
    for (expiry, expected) in [
        (
            now + 29 * day,
            Some("the certificate expires within 30 days; renew it"),
        ),
        (
            now - day,
            Some("the certificate has expired, so clients reject it; renew it"),
        ),
        (now + 31 * day, None),
    ] {
        let mut params = rcgen::CertificateParams::default();
        params.not_after = rcgen::date_time_ymd(1970, 1, 1) + expiry;
        let key = rcgen::KeyPair::generate().unwrap();
        let certificate = TestCertificate {
            cert: params.self_signed(&key).unwrap().pem(),
            key: key.serialize_pem(),
        };
        certificate.write(&folder);

        let status = node.admin().get_json("/status").await;
        let mut warnings = status["warnings"].as_array().unwrap().iter();
        let warning = warnings.find(|warning| warning["key"] == "api.tls.cert");
        assert_eq!(
            warning.and_then(|warning| warning["message"].as_str()),
            expected
        );
    }
}

#[tokio::test]
async fn pem_comments_may_use_any_encoding() {
    let certificate = TestCertificate::generate();
    let setup = with_tls(Setup::new(), &certificate);
    let (cert, key) = certificate.write(setup.folder());
    for (path, pem) in [(cert, &certificate.cert), (key, &certificate.key)] {
        let comment: &[u8] = b"Bag Attributes\n    friendlyName: M\xfcller\n";
        std::fs::write(path, [comment, pem.as_bytes()].concat()).unwrap();
    }
    let node = setup.start().await;
    client(&node, &certificate)
        .get("/versions")
        .await
        .expect(200);
}

#[tokio::test]
async fn failed_tls_handshake_serves_nothing() {
    let certificate = TestCertificate::generate();
    let node = with_tls(Setup::new(), &certificate).start().await;
    let plain = node.client().call("GET", "/versions").try_send().await;
    assert!(plain.is_err());
    node.wait_for_log("does not use TLS").await;
    let stranger = client(&node, &TestCertificate::generate());
    assert!(stranger.call("GET", "/versions").try_send().await.is_err());
    client(&node, &certificate)
        .get("/versions")
        .await
        .expect(200);
}

/// Covers cold reads from the store and warm reads from the disk cache, which on plain connections would use
/// `sendfile`.
#[tokio::test]
async fn data_round_trips_over_tls() {
    let certificate = TestCertificate::generate();
    let node = with_tls(Setup::on_disk(), &certificate).start().await;
    let client = client(&node, &certificate);
    let (id, data) = client.create_random(5 * MIB + 4321, 7).await;
    for _ in 0..3 {
        assert!(client.download(&id).await.expect(200).body == data);
    }
    let range = client.range(&id, "bytes=1048000-3145999").await.expect(206);
    assert!(range.body == data[1_048_000..3_146_000]);
}

/// Each download is larger than the socket's buffers, so the node's writes block while the client reads the others.
#[tokio::test]
async fn stalled_tls_downloads_continue_intact() {
    let certificate = TestCertificate::generate();
    let setup = with_tls(Setup::on_disk(), &certificate);
    let node = setup.set("cache.memory", 0).start().await;
    let client = client(&node, &certificate);
    let (id, data) = client.create_random(16 * MIB + 4321, 9).await;
    assert!(client.download(&id).await.expect(200).body == data);
    let mut stalled = Vec::new();
    for _ in 0..3 {
        let download = client.call("GET", &format!("/v2/images/{id}/file"));
        stalled.push(download.open().await);
    }
    for download in stalled {
        assert!(download.bytes().await.unwrap() == data);
    }
}

/// Offers `suites` in this order, and returns the one that the node selects.
fn negotiate(address: &str, certificate: &TestCertificate, suites: &[CipherSuite]) -> CipherSuite {
    let mut provider = crypto_provider();
    let position = |suite| suites.iter().position(|offered| *offered == suite);
    provider
        .cipher_suites
        .retain(|suite| position(suite.suite()).is_some());
    provider
        .cipher_suites
        .sort_by_key(|suite| position(suite.suite()));
    let mut roots = RootCertStore::empty();
    let root = CertificateDer::from_pem_slice(certificate.cert.as_bytes());
    roots.add(root.unwrap()).unwrap();
    let config = ClientConfig::builder_with_provider(Arc::new(provider))
        .with_protocol_versions(&[&rustls::version::TLS13])
        .unwrap()
        .with_root_certificates(roots)
        .with_no_client_auth();
    let name = "127.0.0.1".try_into().unwrap();
    let mut connection = ClientConnection::new(Arc::new(config), name).unwrap();
    let mut socket = TcpStream::connect(address).unwrap();
    socket
        .set_read_timeout(Some(Duration::from_secs(60)))
        .unwrap();
    connection.complete_io(&mut socket).unwrap();
    connection.negotiated_cipher_suite().unwrap().suite()
}

#[tokio::test]
async fn aes_128_is_preferred_but_optional() {
    let certificate = TestCertificate::generate();
    let node = with_tls(Setup::new(), &certificate).start().await;
    let suites = [
        CipherSuite::TLS13_CHACHA20_POLY1305_SHA256,
        CipherSuite::TLS13_AES_256_GCM_SHA384,
        CipherSuite::TLS13_AES_128_GCM_SHA256,
    ];
    for last in 0..suites.len() {
        let selected = negotiate(&node.address(), &certificate, &suites[..=last]);
        assert_eq!(selected, suites[last]);
    }
}

mod with_tools {
    use super::*;

    #[tokio::test]
    #[ignore = "needs curl: cargo xtask test --stage tools"]
    async fn curl_downloads_over_tls() {
        let certificate = TestCertificate::generate();
        let node = with_tls(Setup::on_disk(), &certificate).start().await;
        let data = random_bytes(5 * MIB + 4321, 7);
        let id = (client(&node, &certificate).create_active(json!({}), data.clone())).await;
        for _ in 0..4 {
            let curl = tokio::process::Command::new("curl")
                .args(["--silent", "--show-error", "--fail", "--noproxy", "*"])
                .arg("--cacert")
                .arg(node.folder().join("cert.pem"))
                .arg(format!("https://{}/v2/images/{id}/file", node.address()))
                .output();
            let output = curl.await.expect("curl");
            let errors = String::from_utf8_lossy(&output.stderr);
            assert!(output.status.success(), "{errors}");
            assert!(output.stdout == data);
        }
    }
}

#[tokio::test]
async fn certificate_renewal_keeps_open_connections() {
    let old = TestCertificate::generate();
    let node = with_tls(Setup::new(), &old).start().await;
    let before = client(&node, &old);
    let (id, data) = before.create_random(24 * MIB, 3).await;
    let running = before.call("GET", &format!("/v2/images/{id}/file"));
    let running = running.open().await;
    let new = TestCertificate::generate();
    new.write(node.folder());
    wait_until("the new certificate", async || {
        let fresh = client(&node, &new);
        let response = fresh.call("GET", "/versions").try_send().await;
        response.is_ok()
    })
    .await;
    assert!(running.bytes().await.unwrap() == data);
    // An existing connection keeps working.
    before.get("/versions").await.expect(200);
    let stranger = client(&node, &old)
        .call("GET", "/versions")
        .try_send()
        .await;
    assert!(stranger.is_err());
}

#[tokio::test]
async fn invalid_renewal_keeps_old_certificate() {
    let certificate = TestCertificate::generate();
    let node = with_tls(Setup::new(), &certificate).start().await;
    std::fs::write(node.folder().join("cert.pem"), "nonsense").unwrap();
    node.wait_for_log("cannot load the new certificate").await;
    let client = client(&node, &certificate);
    client.get("/versions").await.expect(200);
    assert!(!node.log().contains("PRIVATE KEY"));
}

#[tokio::test]
async fn reload_applies_valid_certificate_immediately() {
    let old = TestCertificate::generate();
    let setup = with_tls(Setup::new(), &old);
    let node = setup.set("api.tls.reload_interval", "1h").start().await;
    let new = TestCertificate::generate();
    new.write(node.folder());
    let args = ["reload", "--config", "glimpse.toml", "-o", "json"];
    let output = glimpse(node.folder(), &args, &[]).await;
    assert_eq!(output.code, Some(0), "{}", output.stderr);
    client(&node, &new).get("/versions").await.expect(200);
    std::fs::write(node.folder().join("key.pem"), &old.key).unwrap();
    let output = glimpse(node.folder(), &args, &[]).await;
    assert_ne!(output.code, Some(0), "{output:?}");
    assert!(
        format!("{}{}", output.stdout, output.stderr).contains("api.tls"),
        "{output:?}"
    );
    client(&node, &new).get("/versions").await.expect(200);
}

#[tokio::test]
async fn stalled_handshake_times_out() {
    let certificate = TestCertificate::generate();
    let setup = with_tls(Setup::new(), &certificate);
    let node = setup
        .set("api.tls.handshake_timeout", "200ms")
        .start()
        .await;
    let mut silent = RawConnection::connect(&node.address()).await;
    let end = tokio::time::timeout(Duration::from_secs(30), silent.read_to_end());
    assert_eq!(end.await.expect("the end of the connection").len(), 0);
}

#[tokio::test]
async fn stalled_handshake_does_not_delay_shutdown() {
    let certificate = TestCertificate::generate();
    let mut node = with_tls(Setup::new(), &certificate).start().await;
    let _silent = RawConnection::connect(&node.address()).await;
    node.wait_for_metric("http_connections", |value| value == 1.0)
        .await;
    assert!(node.stop().await.success());
    assert!(!node.log().contains("closed active connections"));
}

#[tokio::test]
async fn invalid_key_pair_prevents_startup() {
    let one = TestCertificate::generate();
    let two = TestCertificate::generate();
    for (certificate, expected_text) in [
        (
            TestCertificate {
                key: two.key.clone(),
                ..one.clone()
            },
            "api.tls: ",
        ),
        (
            TestCertificate {
                key: one.cert.clone(),
                ..one.clone()
            },
            "no private key in PEM format",
        ),
    ] {
        let refusal = with_tls(Setup::new(), &certificate)
            .start_expecting_failure()
            .await;
        assert_eq!(refusal.code, Some(2), "{}", refusal.output);
        assert_contains(&refusal.output, expected_text);
    }
    let setup = Setup::new();
    let (cert, _) = one.write(setup.folder());
    let refusal = setup
        .set("api.tls.cert", cert.to_str().unwrap())
        .start_expecting_failure()
        .await;
    assert_eq!(refusal.code, Some(2), "{}", refusal.output);
    assert_contains(&refusal.output, "api.tls.key");
}
