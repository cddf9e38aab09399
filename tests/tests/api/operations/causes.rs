//! Tests that the operator finds the cause of a refusal and its remedy, in the response or in the log.

use base64::{Engine as _, engine::general_purpose::STANDARD};
use glimpse_tests::{
    Node, Persona, Setup, TestCertificate, WebPage, WebServer, assert_contains, random_bytes,
};
use serde_json::json;

#[tokio::test]
async fn refused_import_logs_the_setting_once_and_hides_it_from_the_tenant() {
    let mirror = WebServer::serve(WebPage::new("data")).await;
    let url = format!("{}?signature=secret", mirror.url());
    for (ports, setting) in [(vec![80], "allowed_ports"), (vec![], "internal_hosts")] {
        let setup = Setup::trusted().set("import.uri_filter.allowed_ports", ports);
        let node = setup.start().await;
        let tenant = node.client_of(&Persona::member("alpha"));
        let id = tenant.create_queued(json!({})).await;
        for _ in 0..20 {
            let refused = tenant.import_url(&id, &url).await.expect(400);
            assert!(!refused.text().contains(setting), "{refused:?}");
        }

        // The requests may span two intervals of the limit.
        let log = node.complete_log().await;
        let lines = Vec::from_iter(log.lines().filter(|line| line.contains(setting)));
        assert!(matches!(lines.len(), 1..=2), "{log}");
        assert_contains(lines[0], "127.0.0.1");
        assert!(!log.contains("signature"), "{log}");
    }
    assert_eq!(mirror.connection_count(), 0);
}

#[tokio::test]
async fn documented_log_level_logs_every_error_response() {
    let setup = Setup::new().set("log.level", "info,glimpse_api=debug");
    let node = setup.start().await;
    node.client().get("/v2/images/unknown").await.expect(404);
    assert_contains(&node.complete_log().await, "was refused or has failed");
}

#[tokio::test]
async fn refusal_of_a_compressed_disk_names_the_compression() {
    let node = Node::start().await;
    let client = node.client();
    let starts: [(&str, &[u8]); 3] = [
        ("gzip", b"\x1f\x8b\x08"),
        ("xz", b"\xfd7zXZ\0"),
        ("zip", b"PK\x03\x04"),
    ];
    for (name, start) in starts {
        // The inspection refuses a short file only at its end.
        for (format, length) in [("qcow2", 100), ("qcow2", 1 << 20), ("iso", 1 << 20)] {
            let id = client.create_queued(json!({"disk_format": format})).await;
            let data = [start, &random_bytes(length, 1)[..]].concat();
            let message = client.upload(&id, data).await.expect(415).text();
            assert_contains(&message, &format!("format {name}; unpack"));
            assert!(!message.contains("require_image_format_match"), "{message}");
        }
    }
}

/// Returns the certificate with X.509 version 1 in its version field.
fn with_version_1(pem: &str) -> String {
    let encoded: String = pem.lines().filter(|line| !line.starts_with('-')).collect();
    let mut der = STANDARD.decode(encoded).unwrap();
    let field = der.windows(5).position(|bytes| bytes == [0xa0, 3, 2, 1, 2]);
    der[field.unwrap() + 4] = 0;
    let encoded = STANDARD.encode(der);
    format!("-----BEGIN CERTIFICATE-----\n{encoded}\n-----END CERTIFICATE-----\n")
}

#[tokio::test]
async fn unusable_certificate_is_explained_for_servers_and_clients() {
    let mut old = TestCertificate::generate();
    old.cert = with_version_1(&old.cert);
    let mut mismatched = TestCertificate::generate();
    mismatched.key = TestCertificate::generate().key;

    for (certificate, cause) in [
        (old, "X.509 version 1"),
        (mismatched, "belongs to another certificate"),
    ] {
        let node = Setup::new().with_tls(&certificate).prepare();
        let checked = node.command(&["check"]).await;
        assert_contains(&format!("{}{}", checked.stdout, checked.stderr), cause);

        let cloud = format!(
            "clouds: {{mine: {{auth_type: none, endpoint: 'https://{}', cacert: cert.pem, cert: cert.pem, key: key.pem}}}}",
            node.address()
        );
        std::fs::write(node.folder().join("clouds.yaml"), cloud).unwrap();
        let list = ["image", "list", "--os-cloud", "mine"];
        let listed = glimpse_tests::glimpse(node.folder(), &list, &[]).await;
        assert_contains(&listed.stderr, cause);
    }
}

#[tokio::test]
async fn disabled_cache_api_names_its_setting() {
    let node = Setup::new().set("cache.api", false).start().await;
    let listed = node.command(&["cache", "list"]).await;
    listed.assert_stderr(1, "cache.api = true");
}
