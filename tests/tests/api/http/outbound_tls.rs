//! Tests for outbound TLS. However the data is fetched, the server must present a valid certificate for the host in the
//! URL.

use glimpse_tests::{Client, Node, Setup, TestCertificate};
use serde_json::json;

/// A node that serves an image over TLS, with a certificate that is valid only for 127.0.0.1.
pub(crate) struct Source {
    node: Node,
    image: String,
}

impl Source {
    pub(crate) async fn start(certificate: &TestCertificate) -> Self {
        let setup = Setup::new().with_tls(certificate);
        let node = setup.start().await;
        let client = Client::with_tls(&format!("https://{}", node.address()), certificate, None);
        let image = client.create_active(json!({}), "data").await;
        Self { node, image }
    }

    pub(crate) fn address(&self) -> String {
        self.node.address()
    }

    pub(crate) fn url(&self, host: &str) -> String {
        let address = self.address();
        let (_, port) = address.split_once(':').unwrap();
        format!("https://{host}:{port}/v2/images/{}/file", self.image)
    }
}

fn setup() -> Setup {
    Setup::new()
        .http_store("web")
        .set("api.show_multiple_locations", true)
        .set(
            "import.uri_filter.allowed_hosts",
            vec!["127.0.0.1", "localhost"],
        )
}

/// Returns whether the URL is accepted by each of `web-download`, a `PATCH` of the locations, and a `POST` of a
/// location.
async fn accepted_by_each_method(client: &Client, url: &str) -> [bool; 3] {
    let fetched = client.create_queued(json!({})).await;
    client.import_url(&fetched, url).await.expect(202);
    let task = client.wait_for_task(&fetched).await;
    let is_fetched = task["status"] == "success";
    if !is_fetched {
        // The message is the same as for a closed port, so it cannot be used for port scanning (OSSN-0078).
        assert_eq!(task["message"], "The source cannot be reached.");
    }
    let patched = client.create_queued(json!({})).await;
    let patch = client.add_location(&patched, url).await;
    let posted = client.create_queued(json!({})).await;
    let path = format!("/v2/images/{posted}/locations");
    let post = client.post(&path, json!({"url": url})).await;
    for refused in [&patch, &post] {
        assert!(matches!(refused.status, 200 | 202 | 400), "{refused:?}");
        assert!(!refused.text().contains("ertificate"), "{}", refused.text());
    }
    if patch.status == 200 {
        assert_eq!(client.download(&patched).await.expect(200).text(), "data");
    }
    let is_added = post.status == 202 && client.wait_for_task(&posted).await["status"] == "success";
    [is_fetched, patch.status == 200, is_added]
}

#[tokio::test]
async fn ossa_2013_018_source_certificates_are_verified() {
    let certificate = TestCertificate::generate();
    let source = Source::start(&certificate).await;
    let (right, wrong) = (source.url("127.0.0.1"), source.url("localhost"));
    let file = source.node.folder().join("cert.pem");
    let file = file.to_str().unwrap();

    // The system trust store contains the certificate.
    let node = setup().env("SSL_CERT_FILE", file).start().await;
    assert_eq!(
        accepted_by_each_method(&node.client(), &right).await,
        [true; 3]
    );
    assert_eq!(
        accepted_by_each_method(&node.client(), &wrong).await,
        [false; 3]
    );

    // The system does not trust the certificate. Then only the store is configured to trust it.
    let node = setup().start().await;
    assert_eq!(
        accepted_by_each_method(&node.client(), &right).await,
        [false; 3]
    );
    let log = node.complete_log().await;
    assert!(!log.contains("https_insecure"), "{log}");
    let trusting = setup().last_store("https_ca_certificates_file", file);
    let node = trusting.start().await;
    assert_eq!(
        accepted_by_each_method(&node.client(), &right).await,
        [false, true, true]
    );
    assert_eq!(
        accepted_by_each_method(&node.client(), &wrong).await,
        [false; 3]
    );

    // A store that skips verification is logged at startup, and the setting affects only that store.
    let node = setup().last_store("https_insecure", true).start().await;
    node.wait_for_log("https_insecure").await;
    assert_eq!(
        accepted_by_each_method(&node.client(), &wrong).await,
        [false, true, true]
    );
}
