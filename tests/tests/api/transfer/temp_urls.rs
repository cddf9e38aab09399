//! Tests for temporary URLs on nodes and edges, and for `glimpse image url`.

use std::{sync::atomic::Ordering, time::UNIX_EPOCH};

use aws_lc_rs::hmac::{self, HMAC_SHA1_FOR_LEGACY_USE_ONLY as SHA1, HMAC_SHA256 as SHA256};
use glimpse_tests::{
    Fault, FaultProxy, Node, Persona, Setup, TestResponse, eventually, glimpse, random_bytes,
    wait_until,
};
use serde_json::json;

use crate::{
    edge::{edge_setup, nbd::access::start_mock_keystone},
    operations::traces::Collector,
};

const KEY: &str = "the-first-key-of-the-tests";
const OTHER_KEY: &str = "the-second-key-of-the-tests";
const ROUTE: &str = "/v1/{account}/{container}/{id}";
const KEY_FILES: &str = "api.temp_urls.key_files";

/// Signs `path` as Swift's clients do, for `seconds` from now.
fn sign(algorithm: hmac::Algorithm, key: &str, method: &str, path: &str, seconds: i64) -> String {
    let expires = UNIX_EPOCH.elapsed().unwrap().as_secs().cast_signed() + seconds;
    let key = hmac::Key::new(algorithm, key.as_bytes());
    let tag = hmac::sign(&key, format!("{method}\n{expires}\n{path}").as_bytes());
    let signature = String::from_iter(tag.as_ref().iter().map(|byte| format!("{byte:02x}")));
    format!("{path}?temp_url_sig={signature}&temp_url_expires={expires}")
}

/// Returns a URL like Ironic's.
fn link(key: &str, id: &str) -> String {
    sign(SHA1, key, "GET", &format!("/v1/AUTH_a/glance/{id}"), 1200)
}

/// Writes the keys to the files `key0`, `key1` and so on, and configures those files.
fn with_keys(setup: Setup, keys: &[&str]) -> Setup {
    let mut files = Vec::new();
    for (index, key) in keys.iter().enumerate() {
        let file = setup.folder().join(format!("key{index}"));
        std::fs::write(&file, format!("{key}\n")).unwrap();
        files.push(file.to_str().unwrap().to_owned());
    }
    setup.set(KEY_FILES, files)
}

/// Starts a node and its edge. Both serve URLs as an admin.
async fn start_servers(configure: impl Fn(Setup) -> Setup) -> [Node; 2] {
    let node = with_keys(Setup::new(), &[KEY, KEY]).set("api.temp_urls.roles", vec!["Admin"]);
    let node = configure(node).start().await;
    let edge = configure(with_keys(edge_setup(&node.url()), &[KEY, KEY]));
    [node, edge.start().await]
}

async fn upload(node: &Node) -> String {
    node.client().create_active(json!({}), "image data").await
}

#[tokio::test]
async fn temp_url_serves_data_ranges_and_head() {
    let servers = start_servers(|setup| setup).await;
    let (id, data) = servers[0].client().create_random(3 << 20, 1).await;
    let escaped = sign(SHA256, KEY, "GET", &format!("/v1/a/any name/{id}"), 1200);
    let links = [link(KEY, &id), escaped + "&filename=disk&prefer=nowhere"];
    for server in &servers {
        let client = server.client().with_header("x-forwarded-prefix", "/image");
        for path in &links {
            let whole = client.get(path).await.expect(200);
            assert!(whole.body == data);
            assert_eq!(whole.header("cache-control"), Some("private"));
            let head = client.call("HEAD", path).send().await.expect(200);
            assert_eq!(head.header("content-length"), Some("3145728"));
            let get = |name: &str, value: &str| client.call("GET", path).header(name, value).send();
            assert_eq!(
                get("range", "bytes=5-9").await.expect(206).body,
                data[5..10]
            );
            get("range", "bytes=9999999-").await.expect(416);
            get("if-none-match", head.header("etag").unwrap())
                .await
                .expect(304);
            for name in ["glimpse-ticket", "glimpse-continuation"] {
                assert_eq!(get(name, "?1").await.expect(200).header(name), None);
            }
        }
    }
}

#[tokio::test]
async fn expired_or_altered_temp_url_is_refused() {
    let servers = start_servers(|setup| setup).await;
    let id = upload(&servers[0]).await;
    let other = upload(&servers[0]).await;
    let path = format!("/v1/a/c/{id}");
    let good = link(KEY, &id);
    let head_only = sign(SHA1, KEY, "HEAD", &path, 1200);
    for server in &servers {
        let client = server.client();
        for (bad, reason) in [
            (sign(SHA1, KEY, "GET", &path, -1), "has expired"),
            (sign(SHA1, KEY, "GET", &path, 200_000), "must expire within"),
            (link(OTHER_KEY, &id), "no valid"),
            (good.replace(&id, &other), "no valid"),
            (good.replace("glance", "other"), "no valid"),
            (good.replace("sig=", "sig=0"), "no valid"),
            (good.replace("sig=", "sig=&x="), "no valid"),
            (format!("{good}0"), "no valid"),
            (format!("{good}99999999999999999999"), "no valid"),
            (head_only.clone(), "no valid"),
            (path.clone(), "no valid"),
        ] {
            let text = client.get(&bad).await.expect(401).text();
            assert!(text.contains(reason), "{bad}: {text}");
        }
        client.call("HEAD", &head_only).send().await.expect(200);
        client
            .delete(&sign(SHA1, KEY, "DELETE", &path, 1200))
            .await
            .expect(405);
        client.get("/v1/images").await.expect(300);
    }
}

#[tokio::test]
async fn temp_urls_are_off_by_default() {
    let node = Node::start().await;
    let edge = edge_setup(&node.url()).start().await;
    let path = link(KEY, &upload(&node).await);
    for client in [node.client(), edge.client()] {
        let versions = client.get("/v1/images").await.expect(300);
        assert_eq!(client.get(&path).await.expect(300).body, versions.body);
    }
}

#[tokio::test]
async fn temp_urls_serve_only_active_images() {
    // Without the chunk API, the edge learns of changes only by asking, as with Glance.
    for has_chunk_api in [true, false] {
        let servers = start_servers(|setup| {
            setup
                .set("api.chunks", has_chunk_api)
                .set("edge.authorization_ttl", "1s")
        })
        .await;
        let wait_for_status = async |id: &str, status: u16| {
            let path = link(KEY, id);
            for server in &servers {
                let client = server.client();
                wait_until("the URL's status", || async {
                    client.get(&path).await.status == status
                })
                .await;
            }
        };
        let admin = servers[0].client();
        let id = admin.create_queued(json!({})).await;
        wait_for_status(&id, 404).await;
        admin.upload(&id, "image data").await.expect(204);
        wait_for_status(&id, 200).await;
        admin.post_action(&id, "deactivate").await.expect(204);
        wait_for_status(&id, 403).await;
        // An admin's own download does not open the URL.
        let edge = servers[1].client();
        edge.download(&id).await.expect(200);
        edge.get(&link(KEY, &id)).await.expect(403);
        admin.post_action(&id, "reactivate").await.expect(204);
        edge.get(&link(KEY, &id)).await.expect(200);
        admin.remove(&id).await.expect(204);
        wait_for_status(&id, 404).await;
    }
}

#[tokio::test]
async fn reload_rotates_temp_url_keys_on_open_connections() {
    let servers = start_servers(|setup| setup).await;
    let id = upload(&servers[0]).await;
    let old = link(KEY, &id);
    let new = link(OTHER_KEY, &id);
    let saved = format!("\u{feff} {OTHER_KEY} \r\n\r\n");
    let utf16 = Vec::from_iter(saved.encode_utf16().flat_map(u16::to_le_bytes));
    for server in &servers {
        let client = server.client().with_header("range", "bytes=0-3");
        client.get(&new).await.expect(401);
        std::fs::write(server.folder().join("key1"), &utf16).unwrap();
        assert!(server.command_ok(&["reload"]).await.contains(KEY_FILES));
        client.get(&new).await.expect(206);

        std::fs::write(server.folder().join("key0"), "").unwrap();
        server.signal(glimpse_tests::Signal::HUP);
        server
            .wait_for_metric("config_stale", |stale| stale == 1.0)
            .await;
        client.get(&old).await.expect(206);

        std::fs::write(server.folder().join("key0"), &saved).unwrap();
        server.command_ok(&["reload"]).await;
        client.get(&old).await.expect(401);
        client.get(&new).await.expect(206);
    }
}

#[tokio::test]
async fn unusable_temp_url_settings_are_reported() {
    let edge = || edge_setup("http://127.0.0.1:1");
    let login = |setup: Setup| {
        setup
            .set("api.temp_urls.credentials", "absent.yaml")
            .set("api.temp_urls.cloud", "c")
    };
    for (setup, message) in [
        (with_keys(Setup::new(), &["short"]), "at least 16"),
        (
            with_keys(Setup::new(), &[&format!("{KEY}\n{KEY}")]),
            "one line",
        ),
        (with_keys(Setup::new(), &[KEY; 3]), "at most two"),
        (
            Setup::new().set(KEY_FILES, vec!["absent.key"]),
            "absent.key",
        ),
        (login(Setup::new()), "only for edges"),
        (login(edge()), "api.temp_urls.credentials"),
        (
            edge().set("api.temp_urls.project_id", "p"),
            "only for nodes",
        ),
    ] {
        let output = setup.start_expecting_failure().await.output;
        assert!(
            output.contains(message) && !output.contains(KEY),
            "{output}"
        );
    }
}

#[tokio::test]
async fn temp_urls_use_project_rights_and_limits() {
    let node =
        with_keys(Setup::trusted(), &[KEY]).set("limits.concurrent_downloads_per_project", 1);
    let mut node = node.start().await;
    let admin = node.client_of(&Persona::admin());
    let owner = node.client_of(&Persona::member("metal"));
    let public = admin
        .create_active(json!({"visibility": "public"}), "image data")
        .await;
    let id = owner
        .create_active(json!({}), random_bytes(32 << 20, 1))
        .await;
    let path = link(KEY, &id);
    node.client().get(&link(KEY, &public)).await.expect(200);
    // The client's own identity adds nothing.
    admin.get(&path).await.expect(404);

    node.configure("api.temp_urls.project_id", "metal");
    node.command_ok(&["reload"]).await;
    let mut stalled = node
        .send_raw(format!("GET {path} HTTP/1.1\r\nhost: a\r\n\r\n"))
        .await;
    assert_eq!(stalled.read_status().await, 200);
    let anonymous = node.client();
    let (by_url, by_owner, ()) =
        tokio::join!(anonymous.get(&path), owner.range(&id, "bytes=0-0"), async {
            node.wait_for_queue("download_limit", 2).await;
            admin.download(&public).await.expect(200);
            drop(stalled);
        });
    assert_eq!([by_url.status, by_owner.status], [200, 206]);
}

#[tokio::test(flavor = "multi_thread")]
async fn edge_temp_urls_survive_login_expiry_and_outage() {
    let (keystone, valid_from) = start_mock_keystone().await;
    let node = Setup::new()
        .set("auth.mode", "keystone")
        .set("auth.keystone.auth_url", keystone.as_str())
        .set("auth.keystone.password", "secret")
        .set("auth.keystone.token_cache_time", "0s");
    let node = node.start().await;
    let private_link = async |token: &str| {
        let client = node.client().with_header("x-auth-token", token);
        link(KEY, &client.create_active(json!({}), "image data").await)
    };
    let clouds = node.folder().join("clouds.yaml");
    let auth = format!("auth_url: '{keystone}', username: u, password: w, project_name: p");
    std::fs::write(&clouds, format!("clouds:\n  c:\n    auth: {{{auth}}}\n")).unwrap();
    let wan = FaultProxy::start(node.address(), Fault::Cut, 0, 0).await;
    let edge = with_keys(edge_setup(&wan.url()), &[KEY])
        .set("api.temp_urls.credentials", clouds.to_str().unwrap())
        .set("api.temp_urls.cloud", "c");
    let edge = edge.start().await;
    let client = edge.client().with_header("x-auth-token", "stranger");
    client.get(&private_link("0").await).await.expect(200);
    client
        .get(&private_link("stranger").await)
        .await
        .expect(404);

    valid_from.store(1, Ordering::SeqCst);
    let path = private_link("1").await;
    client.get(&path).await.expect(200);
    wan.fail_after(Fault::Cut, 0);
    crate::edge::wait_for_offline_state(&edge, true).await;
    assert_eq!(client.get(&path).await.expect(200).text(), "image data");
}

#[tokio::test(flavor = "multi_thread")]
async fn temp_url_signature_never_appears_in_telemetry() {
    let collector = Collector::start().await;
    let observed = |setup: Setup| {
        collector
            .attach(setup, 1.0)
            .set("log.level", "debug")
            .set("log.access", true)
    };
    let [node, edge] = start_servers(observed).await;
    // An edge without keys forwards the URL.
    let proxy = observed(edge_setup(&node.url())).start().await;
    let path = link(KEY, &upload(&node).await);
    let signature = path.split(['=', '&']).nth(1).unwrap();
    let mut recorded = String::new();
    for server in [&proxy, &edge, &node] {
        for (path, status) in [(path.clone(), 200), (format!("{path}0"), 401)] {
            let response = server.client().get(&path).await.expect(status);
            let request_id = response.header("x-openstack-request-id").unwrap();
            server.wait_for_log(request_id).await;
        }
        recorded += &server.log();
        recorded += &server.admin().get("/metrics").await.expect(200).text();
    }
    // The edge has answered two requests, and the node four.
    let name = format!("GET {ROUTE}");
    let spans = eventually("all requests are traced", || async {
        Some(format!("{:?}", collector.spans())).filter(|spans| spans.matches(&name).count() >= 6)
    })
    .await;
    for text in [recorded, spans] {
        assert!(text.contains(ROUTE) && !text.contains(signature) && !text.contains(KEY));
    }
}

#[tokio::test]
async fn temp_url_command_prints_only_working_urls() {
    let public = "https://images.example.org/image";
    let [node, edge] = start_servers(|setup| setup.set("api.public_endpoint", public)).await;
    let client = node.client();
    let id = client
        .create_active(json!({"name": "debian"}), "image data")
        .await;
    // A proxy removes the prefix.
    let printed = node.command_ok(&["image", "url", "debian"]).await;
    let path = printed.trim_end().strip_prefix(public).unwrap();
    assert_eq!(client.get(path).await.expect(200).text(), "image data");

    let endpoint = edge.url();
    let run = async |options: &str| {
        let line = format!("image url debian --endpoint {endpoint} {options}");
        glimpse(edge.folder(), &Vec::from_iter(line.split_whitespace()), &[]).await
    };
    let printed = run("--key-file key0 --expires 24h -o json").await;
    let printed = printed.json();
    let path = printed["url"].as_str().unwrap().strip_prefix(&endpoint);
    edge.client().get(path.unwrap()).await.expect(200);

    std::fs::write(edge.folder().join("other"), OTHER_KEY).unwrap();
    for (options, code, message) in [
        ("", 2, "--key-file"),
        ("--key-file absent", 2, "absent"),
        ("--key-file other", 1, "another key"),
        ("--key-file key0 --expires 2d", 1, "max_lifetime"),
    ] {
        let output = run(options).await;
        assert_eq!(output.code, Some(code), "{output:?}");
        assert!(
            output.stdout.is_empty() && output.stderr.contains(message),
            "{output:?}"
        );
    }
    client.post_action(&id, "deactivate").await.expect(204);
    assert!(run("--key-file key0").await.stderr.contains("deactivated"));
}

#[tokio::test]
async fn edge_refuses_deactivated_image_that_it_cannot_cache() {
    let node = Node::start().await;
    let edge = with_keys(edge_setup(&node.url()), &[KEY]).set("limits.image_size_cap", "1MiB");
    let edge = edge.start().await;
    let admin = node.client();
    let id = admin
        .create_active(json!({}), random_bytes(2 << 20, 1))
        .await;
    let path = link(KEY, &id);
    edge.client().get(&path).await.expect(200);
    admin.post_action(&id, "deactivate").await.expect(204);
    edge.client().get(&path).await.expect(403);
}

/// Starts a node whose store `local` allows issued URLs, and returns it with a private image of the project `alpha`.
async fn start_issuing_node(setup: Setup) -> (Node, String) {
    let node = setup.set_store_key("temp_url_enabled", true).start().await;
    let owner = node.client_of(&Persona::member("alpha"));
    let id = owner
        .create_active(json!({"visibility": "private"}), "image data")
        .await;
    (node, id)
}

/// Asks for a URL as a service does on behalf of a member of `project`.
async fn request_url(node: &Node, project: &str, store: &str, id: &str) -> TestResponse {
    let client = node
        .client_of(&Persona::member(project))
        .with_header("x-service-roles", "service");
    client
        .get(&format!("/v2/stores/{store}/{id}/tempurl"))
        .await
}

/// Returns the path and query of a new URL.
async fn issue_url(node: &Node, id: &str) -> String {
    let issued = request_url(node, "alpha", "local", id).await.expect(200);
    assert_eq!(issued.header("cache-control"), Some("no-store"));
    assert_eq!(
        [issued.field("image_id"), issued.field("store_id")],
        [id, "local"]
    );
    issued
        .field("temp_url")
        .strip_prefix(&node.url())
        .unwrap()
        .to_owned()
}

#[tokio::test]
async fn issued_url_serves_a_private_image_on_nodes_and_edges() {
    let (node, id) =
        start_issuing_node(Setup::trusted().set_store_key("temp_url_expiry", "5m")).await;
    let edge = with_keys(edge_setup(&node.url()), &[KEY]).start().await;
    let path = issue_url(&node, &id).await;
    for server in [&node, &edge] {
        let client = server.client();
        assert_eq!(client.get(&path).await.expect(200).text(), "image data");
        let range = client.call("GET", &path).header("range", "bytes=6-9");
        assert_eq!(range.send().await.expect(206).text(), "data");
    }

    let admin = node.client_of(&Persona::admin());
    admin.post_action(&id, "deactivate").await.expect(204);
    node.client().get(&path).await.expect(403);
    admin.remove(&id).await.expect(204);
    node.client().get(&path).await.expect(404);
}

#[tokio::test]
async fn url_is_issued_only_if_the_policy_and_the_store_allow_it() {
    let (node, id) = start_issuing_node(Setup::trusted().add_file_store("other")).await;
    let owner = node.client_of(&Persona::member("alpha"));
    owner
        .get(&format!("/v2/stores/local/{id}/tempurl"))
        .await
        .expect(403);

    let queued = owner.create_queued(json!({})).await;
    let elsewhere = owner.with_header("x-image-meta-store", "other");
    let elsewhere = elsewhere.create_active(json!({}), "data").await;
    for (project, store, image, status) in [
        ("beta", "local", &id, 404),
        ("alpha", "unknown", &id, 400),
        ("alpha", "other", &id, 404),
        ("alpha", "local", &queued, 409),
        ("alpha", "other", &elsewhere, 409),
    ] {
        request_url(&node, project, store, image)
            .await
            .expect(status);
    }
}

#[tokio::test]
async fn issued_url_opens_only_its_image_and_only_while_it_is_allowed() {
    let setup = with_keys(Setup::trusted(), &[KEY]).set_store_key("temp_url_expiry", "5m");
    let (mut node, id) = start_issuing_node(setup).await;
    let other = node
        .client_of(&Persona::member("beta"))
        .create_active(json!({}), "other")
        .await;
    let path = issue_url(&node, &id).await;
    let unsigned = path.split_once('?').unwrap().0;
    for wrong in [
        unsigned.to_owned(),
        path.replace(&id, &other),
        sign(SHA256, KEY, "GET", unsigned, 60),
    ] {
        node.client().get(&wrong).await.expect(401);
    }
    node.client().get(&path).await.expect(200);

    node.stop().await;
    node.configure_store("temp_url_enabled", false);
    node.restart().await;
    node.client().get(&path).await.expect(401);
}

#[tokio::test]
async fn issued_url_expires() {
    let (node, id) =
        start_issuing_node(Setup::trusted().set_store_key("temp_url_expiry", "1s")).await;
    let path = issue_url(&node, &id).await;
    wait_until("the URL has expired", async || {
        let response = node.client().get(&path).await;
        response.status == 401 && response.text().contains("has expired")
    })
    .await;
}
