//! Tests for fetching through HTTP proxies (Glance's `http_proxy_information`), using host names that only the proxy
//! can resolve.

use glimpse_tests::{Client, Setup, TestCertificate, WebPage, WebServer, read_request_head};
use serde_json::json;
use tokio::{
    io::{AsyncWriteExt as _, copy_bidirectional},
    net::{TcpListener, TcpStream},
};

use crate::http::outbound_tls::Source;

/// Starts a proxy that routes every host name to `address`, and returns its URL. It forwards plain requests unchanged
/// and supports `CONNECT` tunnels.
async fn proxy_to(address: String) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = listener.local_addr().unwrap().port();
    tokio::spawn(async move {
        while let Ok((mut client, _)) = listener.accept().await {
            let mut server = TcpStream::connect(&address).await.unwrap();
            tokio::spawn(async move {
                let head = read_request_head(&mut client).await?;
                if head.starts_with("CONNECT images.invalid:") {
                    client.write_all(b"HTTP/1.1 200 OK\r\n\r\n").await?
                } else {
                    server.write_all(head.as_bytes()).await?
                }
                copy_bidirectional(&mut client, &mut server).await
            });
        }
    });
    format!("http://127.0.0.1:{port}")
}

fn setup() -> Setup {
    Setup::new()
        .http_store("web")
        .set("api.show_multiple_locations", true)
        .set("import.uri_filter.allowed_hosts", vec!["images.invalid"])
        .last_store("https_insecure", true)
}

/// Adds `url` as the location of a new image. Returns the response status and, on success, the downloaded data.
async fn try_location(client: &Client, url: &str) -> (u16, Option<String>) {
    let id = client.create_queued(json!({})).await;
    let added = client.add_location(&id, url).await.status;
    let data = match added {
        200 => Some(client.download(&id).await.expect(200).text()),
        _ => None,
    };
    (added, data)
}

#[tokio::test]
async fn outbound_requests_use_proxy_for_scheme() {
    let web = WebServer::serve(WebPage::new("plain")).await;
    let source = Source::start(&TestCertificate::generate()).await;
    let plain = "http://images.invalid/image";
    let secure = source.url("images.invalid");
    let http_proxy = proxy_to(format!("127.0.0.1:{}", web.port)).await;
    let https_proxy = proxy_to(source.address()).await;

    let node = setup().start().await;
    assert_eq!(try_location(&node.client(), plain).await, (400, None));
    let node = setup().set("outbound.http_proxy", http_proxy);
    let node = node.start().await;
    let client = node.client();
    assert_eq!(
        try_location(&client, plain).await,
        (200, Some("plain".into()))
    );
    let fetched = client.create_queued(json!({})).await;
    client.import_url(&fetched, plain).await.expect(202);
    client.wait_for_status(&fetched, "active").await;
    assert_eq!(try_location(&client, &secure).await, (400, None));
    let node = setup().set("outbound.https_proxy", https_proxy);
    let node = node.start().await;
    let client = node.client();
    assert_eq!(
        try_location(&client, &secure).await,
        (200, Some("data".into()))
    );
    // A URL that the filter rejects is not sent to the proxy either.
    let other = secure.replace("images.invalid", "other.invalid");
    assert_eq!(try_location(&client, &other).await, (400, None));
}
