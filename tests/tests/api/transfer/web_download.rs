//! Tests for the `web-download` import method: fetching, resuming, limits and rejected sources.

mod servers;

use glimpse_tests::{
    Node, Origin, Persona, Setup, WebPage, WebServer, random_bytes, samples, sha512_hex, wait_until,
};
use serde_json::{Value, json};

const MIB: usize = 1 << 20;

fn web_download_request(uri: &str) -> Value {
    json!({"method": {"name": "web-download", "uri": uri}})
}

/// Waits until staging and the store are empty.
async fn wait_until_nothing_stored(node: &Node) {
    wait_until("nothing left", async || {
        node.staged_files().is_empty() && node.stored_files().is_empty()
    })
    .await;
}

#[tokio::test]
async fn web_download_must_match_expected_checksum() {
    let node = Setup::new().allowing_loopback().start().await;
    let client = node.client_of(&Persona::member("alpha"));
    let data = random_bytes(MIB + 3, 1);
    let digest = sha512_hex(&data);
    let web = WebServer::serve(WebPage {
        cuts: 1,
        ..WebPage::new(data)
    })
    .await;
    let request = |checksum: Value| json!({"method": {"name": "web-download", "uri": web.url(), "checksum": checksum}});
    for (checksum, status, verified) in [
        (digest.clone(), "active", json!(digest)),
        (
            format!("sha512:{digest}").to_uppercase(),
            "active",
            json!(digest),
        ),
        ("0".repeat(64), "queued", Value::Null),
        ("0".repeat(128), "queued", Value::Null),
    ] {
        let id = client.create_queued(json!({})).await;
        client
            .import(&id, request(json!(checksum)))
            .await
            .expect(202);
        let task = client.wait_for_task(&id).await;
        let image = client.show(&id).await.json();
        assert_eq!(image["status"], status, "{task}");
        assert_eq!(image["os_glance_verified_checksum"], verified);
        client.remove(&id).await.expect(204);
        wait_until_nothing_stored(&node).await;
    }
    let id = client.create_queued(json!({})).await;
    for invalid in [
        json!(""),
        json!(5),
        json!("0".repeat(33)),
        json!("g".repeat(64)),
        json!(format!("sha256:{digest}")),
    ] {
        client.import(&id, request(invalid)).await.expect(400);
    }
    client
        .create(json!({"os_glance_verified_checksum": digest}))
        .await
        .expect(403);
}

#[tokio::test]
async fn interrupted_web_download_resumes() {
    let node = Setup::new()
        .allowing_loopback()
        .add_file_store("b")
        .start()
        .await;
    let client = node.client_of(&Persona::member("alpha"));
    let data = random_bytes(5 * MIB + 3, 1);
    for (length, cuts) in [(true, 0), (false, 0), (true, 2), (false, 1)] {
        let page = WebPage {
            sends_length: length,
            cuts,
            ..WebPage::new(data.clone())
        };
        let web = WebServer::serve(page).await;
        let id = client.create_queued(json!({})).await;
        let mut body = web_download_request(&web.url());
        body["all_stores"] = json!(true);
        client.import(&id, body).await.expect(202);
        let task = client.wait_for_task(&id).await;
        assert_eq!(task["status"], "success", "{length} {cuts}: {task}");
        assert_eq!(web.connection_count(), 1 + cuts);
        let image = client.record(&id).await;
        assert_eq!(
            (&image["status"], &image["stores"]),
            (&json!("active"), &json!("b,local"))
        );
        assert_eq!(client.download(&id).await.expect(200).body, data);
        client.remove(&id).await.expect(204);
        wait_until_nothing_stored(&node).await;
    }
}

#[tokio::test]
async fn forbidden_url_is_rejected_without_fetch() {
    let web = WebServer::serve(WebPage::new("secret")).await;
    let other_port = WebServer::serve(WebPage::new("secret")).await;
    let forbidden = WebServer::forbidden().await;
    let ports = vec![i64::from(web.port), i64::from(forbidden.port)];
    let node = Setup::new()
        .allowing_loopback()
        .set("import.uri_filter.allowed_ports", ports)
        .start()
        .await;
    let client = node.client_of(&Persona::member("alpha"));
    let id = client.create_queued(json!({})).await;
    for uri in [
        forbidden.url(),
        other_port.url(),
        web.url().replace("http:", "ftp:"),
        "file:///etc/passwd".to_owned(),
        format!("http://2130706433:{}/", web.port),
        format!("http://[::ffff:127.0.0.1]:{}/", web.port),
        "http://".to_owned(),
        String::new(),
    ] {
        let refused = client.import_url(&id, &uri).await.expect(400);
        assert!(!refused.text().contains("127.0.0."), "{}", refused.text());
    }
    let without = json!({"method": {"name": "web-download"}});
    client.import(&id, without).await.expect(400);
    let long = web_download_request(&format!("{}{}", web.url(), "x".repeat(16 << 10)));
    client.import(&id, long).await.expect(400);
    for server in [web, other_port, forbidden] {
        assert_eq!(server.connection_count(), 0, "{}", server.url());
    }
    assert_eq!(client.show(&id).await.field("status"), "queued");
    assert_eq!(client.tasks_of(&id).await, Vec::<Value>::new());
}

#[tokio::test]
async fn local_address_is_rejected_by_default() {
    let forbidden = WebServer::forbidden().await;
    let node = Setup::new()
        .set("import.uri_filter.allowed_ports", Vec::<i64>::new())
        .start()
        .await;
    let client = node.client();
    let id = client.create_queued(json!({})).await;
    let request = web_download_request(&forbidden.url());
    client.import(&id, request).await.expect(400);
    assert_eq!(forbidden.connection_count(), 0);
}

#[tokio::test]
async fn failed_fetch_leaks_no_details() {
    let node = Setup::new()
        .allowing_loopback()
        .set("limits.image_size_cap", "2MiB")
        .set("outbound.connect_timeout", "2s")
        .start()
        .await;
    let client = node.client_of(&Persona::member("alpha"));
    let forbidden = WebServer::forbidden().await;
    let big = |length| WebPage {
        sends_length: length,
        ..WebPage::new(random_bytes(2 * MIB + 1, 1))
    };
    let closed = {
        let web = WebServer::serve(WebPage::new("gone")).await;
        web.url()
    };
    let mut output = Vec::new();
    for page in [
        Some(big(true)),
        Some(big(false)),
        Some(WebPage {
            status: Some(404),
            ..WebPage::new("")
        }),
        Some(WebPage {
            redirect: Some(forbidden.url()),
            ..WebPage::new("")
        }),
        Some(WebPage {
            cuts: usize::MAX,
            ..WebPage::new(random_bytes(MIB, 1))
        }),
        None,
    ] {
        let web = match page {
            Some(page) => Some(WebServer::serve(page).await),
            None => None,
        };
        let uri = web.as_ref().map_or_else(|| closed.clone(), WebServer::url);
        let id = client.create_queued(json!({})).await;
        client.import_url(&id, &uri).await.expect(202);
        let task = client.wait_for_task(&id).await;
        assert_eq!(task["status"], "failure");
        let message = task["message"].as_str().unwrap().to_owned();
        assert!(!message.contains("127.0.0."), "{message}");
        let image = client.record(&id).await;
        assert_eq!(
            (&image["status"], &image["size"]),
            (&json!("queued"), &Value::Null)
        );
        assert_eq!(image["os_glance_last_import_error"], json!(message));
        assert_eq!(image["os_glance_failed_import"], "local");
        output.push(message);
        wait_until_nothing_stored(&node).await;
    }
    assert_eq!(output[0], output[1]);
    assert_eq!(forbidden.connection_count(), 0);
}

#[tokio::test]
async fn trickling_source_times_out() {
    let setup = Setup::new()
        .allowing_loopback()
        .set("outbound.idle_timeout", "1s");
    let node = setup.set("outbound.resumes", 1).start().await;
    let client = node.client_of(&Persona::member("alpha"));
    let origin = Origin::start().await;
    origin.put("image", random_bytes(MIB, 1));
    let id = client.create_queued(json!({})).await;
    let body = web_download_request(&origin.faulty_url("drip:50", "image"));
    client.import(&id, body).await.expect(202);
    assert_eq!(client.wait_for_task(&id).await["status"], "failure");
    client.wait_for_status(&id, "queued").await;
    wait_until_nothing_stored(&node).await;
}

#[tokio::test]
async fn web_download_enforces_format_and_quota_checks() {
    let node = Setup::new()
        .allowing_loopback()
        .set("limits.user_storage_quota", "1MiB")
        .start()
        .await;
    let client = node.client_of(&Persona::member("alpha"));
    for (format, data) in [
        (
            "qcow2",
            bytes::Bytes::from(samples::qcow2_with_backing_file()),
        ),
        ("qcow2", random_bytes(MIB, 1)),
        ("raw", random_bytes(MIB + 1, 1)),
    ] {
        let web = WebServer::serve(WebPage::new(data)).await;
        let id = client.create_queued(json!({"disk_format": format})).await;
        client.import_url(&id, &web.url()).await.expect(202);
        assert_eq!(client.wait_for_task(&id).await["status"], "failure");
        client.wait_for_status(&id, "queued").await;
        wait_until_nothing_stored(&node).await;
    }
    let web = WebServer::serve(WebPage::new(random_bytes(MIB, 1))).await;
    let id = client.create_queued(json!({})).await;
    client.import_url(&id, &web.url()).await.expect(202);
    client.wait_for_status(&id, "active").await;
    // Only a `queued` image can be imported into.
    client.import_url(&id, &web.url()).await.expect(409);
}

#[tokio::test]
async fn ossa_2026_038_names_of_internal_addresses_are_rejected() {
    let web = WebServer::serve(WebPage::new("secret")).await;
    // Only the port is allowed, so the default rules for addresses decide.
    let node = Setup::new()
        .http_store("web")
        .set("api.show_multiple_locations", true)
        .set("import.uri_filter.allowed_hosts", Vec::<String>::new())
        .set("import.uri_filter.allowed_ports", vec![i64::from(web.port)])
        .start()
        .await;
    let client = node.client();
    let id = client.create_queued(json!({})).await;

    for url in [web.url(), web.url().replace("127.0.0.1", "localhost")] {
        client.import_url(&id, &url).await.expect(400);
        let locations = json!([{"url": url, "metadata": {}}]);
        client
            .replace(&id, "locations", locations)
            .await
            .expect(400);
        let path = format!("/v2/images/{id}/locations");
        client.post(&path, json!({"url": url})).await.expect(400);
    }
    assert_eq!(web.connection_count(), 0);
    assert_eq!(client.show(&id).await.field("status"), "queued");
}
