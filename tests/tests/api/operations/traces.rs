//! Tests for OpenTelemetry traces: what is sampled, how the context travels, and what a failing collector costs.

mod servers;

use glimpse_tests::{
    Client, Node, Persona, Setup, TestCertificate, eventually, free_port, random_bytes,
};
use serde_json::{Value, json};
use tokio::net::TcpListener;

pub(crate) use self::servers::Collector;
use self::servers::Server;
use crate::cluster::{durable_uploads::nodes_with_copy, start_each, with_long_election_timeout};

const MIB: usize = 1 << 20;

/// The trace and span of the test's client.
const TRACE: &str = "0bf92f3577b34da6a3ce929d0e0e4736";
const PARENT: &str = "00f067aa0ba902b7";

const DOWNLOAD: &str = "GET /v2/images/{id}/file";
const UPLOAD: &str = "PUT /v2/images/{id}/file";

/// Returns a client that sends a `traceparent` with these flags.
fn in_trace(client: &Client, flags: &str) -> Client {
    client.with_header("traceparent", &format!("00-{TRACE}-{PARENT}-{flags}"))
}

fn admin(node: &Node) -> Client {
    node.client_of(&Persona::admin())
}

/// Starts three nodes with their own directories. They sample only what a client asks for, and only uploads make
/// copies.
async fn start_cluster(collector: &Collector) -> Vec<Node> {
    let setup =
        || with_long_election_timeout(Setup::trusted()).set("workers.replicator.poll", "1d");
    start_each(3, || collector.attach(setup(), 0.0)).await
}

fn edge_setup(upstream: &Node) -> Setup {
    Setup::trusted()
        .set("node.name", "edge")
        .set("edge.upstream", upstream.url())
        .set("edge.health_timeout", "1m")
}

#[tokio::test(flavor = "multi_thread")]
async fn download_trace_spans_every_hop() {
    let collector = Collector::start().await;
    let nodes = start_cluster(&collector).await;
    let data = random_bytes(3 * MIB, 1);
    let id = admin(&nodes[0])
        .create_active(json!({}), data.clone())
        .await;
    for node in &nodes {
        admin(node).delete("/v2/cache").await.expect(204);
    }
    let holders = nodes_with_copy(&nodes, &id, &data);
    let upstream = (0..3).find(|number| !holders.contains(number)).unwrap();
    let edge = collector
        .attach(edge_setup(&nodes[upstream]), 1.0)
        .start()
        .await;
    assert_eq!(admin(&edge).download(&id).await.expect(200).body, data);

    let chunks = "GET /v2/images/{id}/glimpse/v1/chunks";
    let first = [DOWNLOAD, "cache fill", "upstream GET", chunks, "cache fill"];
    let path = collector
        .path(&[&first[..], &["store read"][..]].concat())
        .await;
    let node = format!("node-{upstream}");
    for ((span, name), instance) in
        path.iter()
            .zip(first)
            .zip(["edge", "edge", "edge", node.as_str(), node.as_str()])
    {
        assert_eq!((span.name.as_str(), span.instance()), (name, instance));
    }
    assert_eq!(path[0].parent, "");
    let (request, served, read) = (&path[5], &path[6], path.last().unwrap());
    assert!(request.name.starts_with("peer GET /"), "{path:#?}");
    assert_eq!(
        (request.instance(), &request.name),
        (node.as_str(), &served.name)
    );
    assert_eq!(request.attributes["peer.name"], served.instance());
    assert!(
        holders
            .iter()
            .any(|number| read.instance() == format!("node-{number}"))
    );
    assert_eq!(read.attributes["store.name"], "local");
}

#[tokio::test(flavor = "multi_thread")]
async fn upload_trace_includes_every_write() {
    let collector = Collector::start().await;
    let nodes = start_cluster(&collector).await;
    let id = admin(&nodes[0]).create_queued(json!({})).await;
    let client = in_trace(&admin(&nodes[0]), "01");
    client.upload(&id, random_bytes(MIB, 2)).await.expect(204);

    let write = collector.path(&[UPLOAD, "registry write"]).await;
    assert_eq!((&*write[0].trace, &*write[0].parent), (TRACE, PARENT));
    assert!(
        write[1].attributes["registry.command"].contains("Upload"),
        "{write:#?}"
    );
    let copy = collector
        .path(&[
            UPLOAD,
            "peer PUT /copies",
            "peer PUT /copies",
            "store write",
        ])
        .await;
    assert_ne!(copy[3].instance(), "node-0");
    eventually("the write to the local store", async || {
        let mut spans = collector.spans().into_iter();
        spans.find(|span| span.name == "store write" && span.parent == copy[0].id)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn store_requests_carry_trace_headers_outside_signature() {
    for kind in ["s3", "swift"] {
        let collector = Collector::start().await;
        let server = Server::object_store().await;
        let url = &server.url;
        let keys = match kind {
            "s3" => {
                format!("endpoint = '{url}'\nbucket = 'images'\naccess_key = 'a'\nsecret_key = 's'")
            }
            _ => format!(
                "auth_url = '{url}/auth/v1.0'\nauth_version = 1\nuser = 'a:u'\nkey = 'k'\ncontainer = 'images'"
            ),
        };
        let setup = Setup::new()
            .set_store_key("type", kind)
            .unset_store_key("path");
        let setup = setup.set_store_key(kind, keys.parse::<toml::Table>().unwrap());
        let node = collector.attach(setup, 0.0).start().await;
        let client = in_trace(&node.client(), "01").with_header("tracestate", "a=1");
        let id = client.create_active(json!({}), "data").await;
        node.client().delete("/v2/cache").await.expect(204);
        assert_eq!(client.download(&id).await.expect(200).text(), "data");

        for (method, names) in [
            ("PUT", [UPLOAD, "store write"]),
            ("GET", [DOWNLOAD, "store read"]),
        ] {
            let span = collector.path(&names).await.pop().unwrap();
            assert_eq!(span.attributes["store.type"], kind);
            let expected = format!("00-{TRACE}-{}-01", span.id);
            let mut requests = server.requests().into_iter();
            let request = requests.find(|request| {
                request.method == method && request.headers.get("traceparent") == Some(&expected)
            });
            let headers = request
                .expect("a request with the span as its parent")
                .headers;
            assert_eq!(headers["tracestate"], "a=1");
            assert!(
                headers
                    .get("authorization")
                    .is_none_or(|value| !value.contains("trace"))
            );
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn user_supplied_url_receives_no_trace_headers() {
    let collector = Collector::start().await;
    let server = Server::object_store().await;
    let setup = Setup::new()
        .http_store("web")
        .set("api.show_multiple_locations", true);
    let node = collector.attach(setup, 1.0).start().await;
    let url = format!("{}/image", server.url);
    Client::new(&server.url)
        .call("PUT", "/image")
        .body("data")
        .send()
        .await
        .expect(201);
    let client = in_trace(&node.client(), "01");
    let id = client.create_queued(json!({})).await;
    client.add_location(&id, &url).await.expect(200);
    assert_eq!(client.download(&id).await.expect(200).text(), "data");
    collector.path(&[DOWNLOAD]).await;
    assert!(
        server
            .requests()
            .iter()
            .all(|request| !request.headers.contains_key("traceparent"))
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn server_span_describes_response_without_secrets() {
    for access_log in [true, false] {
        let collector = Collector::start().await;
        let setup = Setup::new()
            .set("log.access", access_log)
            .set("tracing.service_name", "images");
        let headers = setup.folder().join("headers");
        std::fs::write(
            &headers,
            "# The collector's key\nAuthorization: Bearer hidden-key\n",
        )
        .unwrap();
        let setup = setup.set("tracing.headers_file", headers.to_str().unwrap());
        let node = collector.attach(setup, 1.0).start().await;
        let client = node.client().with_header("x-auth-token", "hidden-token");
        let id = client
            .create_active(json!({}), random_bytes(3 * MIB, 3))
            .await;
        client.list("name=hidden-query").await.expect(200);
        let response = client.download(&id).await.expect(200);
        let request_id = response.header("x-openstack-request-id").unwrap();

        let span = collector.path(&[DOWNLOAD]).await.remove(0);
        for (key, value) in [
            ("service.name", "images"),
            ("http.request.method", "GET"),
            ("http.route", "/v2/images/{id}/file"),
            ("http.response.status_code", "200"),
            ("http.response.body.size", "3145728"),
            ("url.scheme", "http"),
            ("client.address", "127.0.0.1"),
            ("request.id", request_id),
            ("image.id", id.as_str()),
            ("outcome", "complete"),
        ] {
            assert_eq!(span.attributes[key], value, "{key}");
        }
        assert!(!span.is_error);
        collector.path(&["GET /v2/images"]).await;
        assert!(!format!("{:?}", collector.spans()).contains("hidden"));
        assert_eq!(
            collector.0.requests()[0].headers["authorization"],
            "Bearer hidden-key"
        );
        if access_log {
            node.wait_for_log(&span.trace).await;
            let log = node.log();
            let line = log.lines().find(|line| line.contains(&span.trace)).unwrap();
            let line: Value = serde_json::from_str(line).unwrap();
            assert_eq!(line["trace.id"], span.trace);
            assert_eq!(line["request.id"], request_id);
            assert!(!log.contains("hidden-key"));
        }
        wait_for_count(&node, "trace_exported_spans_total").await;
    }
}

async fn wait_for_count(node: &Node, metric: &str) {
    node.wait_for_metric(metric, |value| value > 0.0).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn sampling_follows_ratio_or_trusted_flag() {
    let no_trust = Some(("tracing.trust_sampled_flag", toml::Value::from(false)));
    for (ratio, flags, setting, is_traced) in [
        (
            1.0,
            Some("01"),
            Some(("tracing.endpoint", toml::Value::from(""))),
            false,
        ),
        (0.0, None, None, false),
        (1.0, None, None, true),
        (0.0, Some("01"), None, true),
        (1.0, Some("00"), None, false),
        (0.0, Some("01"), no_trust.clone(), false),
        (1.0, Some("00"), no_trust, true),
        (
            0.0,
            Some("01"),
            Some(("tracing.max_trusted_per_second", toml::Value::from(0))),
            false,
        ),
    ] {
        let case = format!("{ratio} {flags:?} {setting:?}");
        let collector = Collector::start().await;
        // Only the export at shutdown runs.
        let mut setup = collector
            .attach(Setup::new(), 0.5)
            .env("GLIMPSE_TRACING__SAMPLE_RATIO", &format!("{ratio}"))
            .set("tracing.export_interval", "1d")
            .set("tracing.shutdown_timeout", "1m");
        if let Some((key, value)) = setting {
            setup = setup.set(key, value);
        }
        let mut node = setup.start().await;
        let client = flags.map_or(node.client(), |flags| in_trace(&node.client(), flags));
        client.create_active(json!({}), "data").await;
        assert!(node.stop().await.success());
        assert_eq!(!collector.0.requests().is_empty(), is_traced, "{case}");
        assert_eq!(node.log().contains("trace.id"), is_traced, "{case}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn untrusted_sampled_flag_is_not_forwarded() {
    let collector = Collector::start().await;
    let mut node = collector.attach(Setup::trusted(), 0.0).start().await;
    let setup = edge_setup(&node).set("tracing.trust_sampled_flag", false);
    let edge = collector.attach(setup, 0.0).start().await;
    in_trace(&admin(&edge), "01").list("").await.expect(200);
    assert!(node.stop().await.success());
    assert!(collector.spans().is_empty());
}

#[tokio::test(flavor = "multi_thread")]
async fn malformed_trace_context_is_ignored() {
    let collector = Collector::start().await;
    let node = collector.attach(Setup::new(), 1.0).start().await;
    let valid = format!("00-{TRACE}-{PARENT}-01");
    let long = "0".repeat(4000);
    let malformed = [
        valid[1..].to_owned(),
        valid.to_uppercase(),
        format!("{valid}-1"),
        long,
    ];
    for text in &malformed {
        let client = node.client().with_header("traceparent", text);
        client
            .with_header("tracestate", "a=1")
            .list("")
            .await
            .expect(200);
    }
    let client = in_trace(&node.client(), "01").with_header("tracestate", "=,\"");
    client.list("").await.expect(200);
    let spans = eventually("a span for each request", async || {
        Some(collector.spans()).filter(|spans| spans.len() > malformed.len())
    })
    .await;
    let (joined, roots): (Vec<_>, Vec<_>) = spans.iter().partition(|span| span.trace == TRACE);
    assert!(
        joined.len() == 1 && joined[0].parent == PARENT,
        "{spans:#?}"
    );
    assert!(
        roots.iter().all(|span| span.parent.is_empty()),
        "{spans:#?}"
    );
    assert!(spans.iter().all(|span| span.state.is_empty()), "{spans:#?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn hung_trace_collector_blocks_neither_requests_nor_shutdown() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let mut node = Setup::new()
        .set(
            "tracing.endpoint",
            format!("http://{}", listener.local_addr().unwrap()),
        )
        .set("tracing.sample_ratio", 1)
        .set("tracing.export_interval", "20ms")
        .set("tracing.max_queued_spans", 4)
        .set("tracing.timeout", "1h")
        .set("tracing.shutdown_timeout", "50ms")
        .start()
        .await;
    node.client().list("").await.expect(200);
    let _connection = eventually("an export", async || {
        futures_util::FutureExt::now_or_never(listener.accept())
    })
    .await;
    for _ in 0..10 {
        node.client().list("").await.expect(200);
    }
    wait_for_count(&node, "trace_dropped_spans_total").await;
    assert!(node.stop().await.success());
    assert!(node.log().contains("tracing.shutdown_timeout"));
}

#[tokio::test(flavor = "multi_thread")]
async fn batch_is_sent_again_if_collector_is_busy() {
    let collector = Collector::start_busy().await;
    let node = collector.attach(Setup::new(), 1.0).start().await;
    node.client().list("").await.expect(200);
    wait_for_count(&node, "trace_exported_spans_total").await;
    let requests = collector.0.requests();
    assert_eq!(requests[0].body, requests[1].body);
    assert_eq!(node.metric("trace_dropped_spans_total").await, 0.0);
    node.wait_for_log("the collector accepts spans again").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn failed_span_export_is_reported() {
    // This node stands in for a collector with TLS that rejects spans.
    let setup = Setup::new();
    let (cert, key) = TestCertificate::generate().write(setup.folder());
    let cert = cert.to_str().unwrap();
    let key = key.to_str().unwrap();
    let other = setup
        .set("api.tls.cert", cert)
        .set("api.tls.key", key)
        .start()
        .await;
    let secure = format!("https://{}", other.address());
    for (endpoint, ca_file, cause) in [
        (
            format!("http://127.0.0.1:{}", free_port()),
            "",
            "Connection refused",
        ),
        (secure.clone(), "", "certificate"),
        (secure, cert, "the collector returned"),
    ] {
        let node = Setup::new()
            .set("tracing.endpoint", endpoint)
            .set("tracing.ca_file", ca_file)
            .set("tracing.sample_ratio", 1.0)
            .set("tracing.export_interval", "20ms")
            .start()
            .await;
        node.client().list("").await.expect(200);
        wait_for_count(&node, "trace_dropped_spans_total").await;
        node.wait_for_log(cause).await;
        node.wait_for_log("cannot export spans").await;
        assert_eq!(node.log().matches("cannot export spans").count(), 1);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn invalid_tracing_settings_prevent_startup() {
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("headers");
    std::fs::write(&file, "Bearer hidden\n").unwrap();
    let file = file.to_str().unwrap();
    for (key, value) in [
        ("tracing.endpoint", toml::Value::from("collector:4318")),
        (
            "tracing.endpoint",
            "http://user:hidden@127.0.0.1:4318".into(),
        ),
        ("tracing.sample_ratio", toml::Value::Float(1.5)),
        ("tracing.sample_ratio", f64::NAN.into()),
        ("tracing.max_queued_spans", toml::Value::Integer(0)),
        ("tracing.headers_file", file.into()),
        ("tracing.ca_file", file.into()),
    ] {
        let setup = Setup::new().set(
            "tracing.endpoint",
            format!("https://127.0.0.1:{}", free_port()),
        );
        let failure = setup.set(key, value).start_expecting_failure().await;
        assert_eq!(failure.code, Some(2), "{}", failure.output);
        assert!(
            failure.output.contains(key) && !failure.output.contains("hidden"),
            "{}",
            failure.output
        );
    }
}
