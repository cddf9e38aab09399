//! Tests for what an operator sees: startup, startup failures, the admin listener, logs and shutdown.

use std::{collections::BTreeSet, io::Read as _};

use glimpse_tests::{
    Node, Origin, Persona, Setup, assert_contains, eventually, random_bytes, wait_until,
};
use serde_json::json;

use crate::storage::integrity::list_files;

const MIB: usize = 1 << 20;

#[tokio::test]
async fn locked_data_directory_reports_holder_pid() {
    let node = Node::start().await;
    let (code, output) = node.start_second().await;
    assert!(code.is_some_and(|code| code != 0), "{code:?}");
    assert!(output.contains(&node.pid().to_string()), "{output}");
    node.client().create_queued(json!({})).await;
}

#[tokio::test]
async fn stale_lock_does_not_block_startup() {
    let mut node = Node::start().await;
    for _ in 0..3 {
        node.kill();
        node.restart().await;
    }
}

#[tokio::test]
async fn unknown_config_key_is_refused_by_name() {
    for (key, value) in [
        ("limits.image_size_capp", 1),
        ("nodes.name", 1),
        ("api.port", 9292),
    ] {
        let refusal = Setup::new().set(key, value).start_expecting_failure().await;
        assert_eq!(refusal.code, Some(2), "{}", refusal.output);
        let name = key.split('.').next_back().unwrap();
        assert!(
            refusal.output.contains(name) || refusal.output.contains("nodes"),
            "{key}: {}",
            refusal.output
        );
        assert!(
            !refusal.node.data_dir().exists(),
            "a refused start left a data directory"
        );
    }
}

#[tokio::test]
async fn invalid_config_value_error_names_its_key() {
    for (key, value) in [
        ("auth.mode", "sometimes"),
        ("cache.size", "much"),
        ("limits.upload_idle_timeout", "soon"),
        ("api.listen", "nowhere"),
        ("api.hashing_algorithm", "crc"),
    ] {
        let refusal = Setup::new().set(key, value).start_expecting_failure().await;
        assert_eq!(refusal.code, Some(2), "{key}: {}", refusal.output);
        let name = key.split('.').next_back().unwrap();
        assert!(refusal.output.contains(name), "{key}: {}", refusal.output);
    }
}

#[tokio::test]
async fn environment_variable_overrides_config_file() {
    let node = Setup::new()
        .env("GLIMPSE_LIMITS__LIMIT_PARAM_DEFAULT", "2")
        .start()
        .await;
    for _ in 0..3 {
        node.client().create_queued(json!({})).await;
    }
    assert_eq!(
        node.client().list("").await.expect(200).ids("images").len(),
        2
    );
    let refusal = Setup::new()
        .env("GLIMPSE_LIMITS__NO_SUCH_KEY", "2")
        .start_expecting_failure()
        .await;
    assert_eq!(refusal.code, Some(2), "{}", refusal.output);
    assert!(
        refusal.output.to_lowercase().contains("no_such_key"),
        "{}",
        refusal.output
    );
}

#[tokio::test]
async fn insecure_modes_are_refused_beyond_loopback() {
    for mode in ["none", "trusted-headers"] {
        let setup = Setup::new()
            .set("auth.mode", mode)
            .set("api.listen", "0.0.0.0:0");
        let refusal = setup.start_expecting_failure().await;
        assert_eq!(refusal.code, Some(2), "{mode}: {}", refusal.output);
        assert!(
            refusal.output.contains("allow_insecure"),
            "{mode}: {}",
            refusal.output
        );
    }
}

#[tokio::test]
async fn unknown_data_directory_format_is_rejected() {
    let mut node = Node::start().await;
    node.client().create_active(json!({}), "data").await;
    node.stop().await;
    let path = node.data_dir().join("FORMAT");
    let text = std::fs::read_to_string(&path).unwrap();
    for name in [
        "version",
        "log",
        "commands",
        "tables",
        "records",
        "pool",
        "manifests",
    ] {
        let changed = |line: &str| match line.split_once(" = ") {
            Some((key, _)) if key == name => format!("{key} = 99\n"),
            _ => format!("{line}\n"),
        };
        let other: String = text.lines().map(changed).collect();
        assert_ne!(text, other, "{name}");
        std::fs::write(&path, &other).unwrap();
        let before = list_file_states(&node.data_dir());
        let (code, output) = node.start_second().await;
        assert!(code.is_some_and(|code| code != 0), "{name}: {code:?}");
        let what = if name == "version" { "layout" } else { name };
        let reported = format!("format version 99 of {what}");
        assert!(output.contains(&reported), "{output}");
        assert_eq!(list_file_states(&node.data_dir()), before, "{name}");
    }
    std::fs::write(&path, &text).unwrap();
    node.restart().await;
    assert_eq!(node.client().list_all("").await.len(), 1);
}

/// Lists every file under `folder` with its size and modification time.
fn list_file_states(folder: &std::path::Path) -> Vec<(String, u64, std::time::SystemTime)> {
    let mut files = Vec::new();
    for path in list_files(folder) {
        let data = path.symlink_metadata().unwrap();
        let name = path.to_string_lossy().into_owned();
        files.push((name, data.len(), data.modified().unwrap()));
    }
    files.sort();
    files
}

#[tokio::test]
async fn sigterm_drains_running_transfers() {
    let mut node = Node::start().await;
    let client = node.client();
    let (id, data) = client.create_random(32 * MIB, 1).await;
    let mut transfer = node
        .send_raw(format!(
            "GET /v2/images/{id}/file HTTP/1.1\r\nhost: a\r\nconnection: close\r\n\r\n"
        ))
        .await;
    assert_eq!(transfer.read_status().await, 200);
    node.terminate();
    wait_until("no new connections", async || {
        client.call("GET", "/v2/images").try_send().await.is_err()
    })
    .await;
    assert!(node.is_running(), "it ended while a transfer ran");
    assert!(
        transfer.read_to_end().await == data,
        "the transfer did not end well"
    );
    let status = node.wait_for_exit().await;
    assert!(status.success(), "{status}");
    node.restart().await;
    assert!(node.client().download(&id).await.expect(200).body == data);
}

#[tokio::test]
async fn drain_timeout_aborts_transfer() {
    let mut node = Setup::new().set("limits.drain_timeout", "1s").start().await;
    let client = node.client();
    let id = client.create_queued(json!({})).await;
    let _upload = node.stalled_upload(&id, MIB).await;
    let status = node.stop().await;
    assert!(status.code().is_some(), "{status}");
    node.restart().await;
    client.wait_for_status(&id, "queued").await;
    client.upload(&id, "data").await.expect(204);
}

#[tokio::test]
async fn stalled_prefetch_does_not_delay_shutdown() {
    let origin = Origin::start().await;
    origin.put("image", random_bytes(MIB, 1));
    let mut node = Setup::new()
        .http_store("web")
        .set("api.show_multiple_locations", true)
        .set("outbound.idle_timeout", "10m")
        .start()
        .await;
    let client = node.client();
    let id = client.create_queued(json!({})).await;
    client
        .add_location(&id, &origin.faulty_url("stall:500000", "image"))
        .await
        .expect(200);
    let before = origin.request_targets().len();
    let path = format!("/v2/cache/{id}");
    client.call("PUT", &path).send().await.expect(202);
    wait_until("a read from the origin", async || {
        origin.request_targets().len() > before
    })
    .await;
    assert!(node.stop().await.success());
    assert!(!node.log().contains("aborted workers"));
}

#[tokio::test]
async fn images_survive_stop_or_kill() {
    let mut node = Setup::trusted().start().await;
    let owner = node.client_of(&Persona::member("alpha"));
    let other = node.client_of(&Persona::member("beta"));
    let data = random_bytes(3 * MIB, 1);
    let id = owner
        .create_active(json!({"color": "red", "tags": ["t"]}), data.clone())
        .await;
    owner.share(&id, "beta").await.expect(200);
    other
        .set_member_status(&id, "beta", "accepted")
        .await
        .expect(200);
    let before = owner.show(&id).await.expect(200);
    for kill in [false, true] {
        if kill {
            node.kill();
        } else {
            assert!(node.stop().await.success());
        }
        node.restart().await;
        let after = owner.show(&id).await.expect(200);
        assert_eq!(after.json(), before.json());
        assert_eq!(after.header("etag"), before.header("etag"));
        assert!(owner.download(&id).await.expect(200).body == data);
        for query in ["color=red", "tag=t", "status=active", "size_min=1"] {
            assert_eq!(
                owner.list_all(query).await,
                std::slice::from_ref(&id),
                "{query}"
            );
        }
        assert_eq!(other.list_all("").await, std::slice::from_ref(&id));
    }
}

#[tokio::test]
async fn admin_listener_serves_only_admin_routes() {
    let node = Node::start().await;
    let admin = node.admin();
    admin.get("/live").await.expect(200);
    admin.get("/ready").await.expect(200);
    let response = admin.get("/metrics").await.expect(200);
    let text = response.text();
    assert!(text.ends_with("# EOF\n"), "{text}");
    admin.get("/nothing").await.expect(404);
    // The admin listener does not serve the API, and the API listener does not serve admin routes.
    admin.get("/v2/images").await.expect(404);
    let api = node.client().get("/metrics").await;
    assert!(!api.text().contains("# HELP"), "metrics on the API's port");
}

#[tokio::test]
async fn admin_compression_follows_accept_encoding() {
    let node = Node::start().await;
    let gzip_client = node.admin().with_header("accept-encoding", "gzip");
    for (path, ending) in [("/metrics", "# EOF\n"), ("/status", "}\n")] {
        let plain = node.admin().get(path).await.expect(200);
        assert_eq!(plain.header("content-encoding"), None, "{path}");
        assert!(plain.header("content-length").is_some(), "{path}");
        assert!(plain.text().ends_with(ending), "{path}");

        let compressed = gzip_client.get(path).await.expect(200);
        assert_eq!(
            compressed.header("content-encoding"),
            Some("gzip"),
            "{path}"
        );
        assert_eq!(
            compressed.header("content-type"),
            plain.header("content-type")
        );
        let mut text = String::new();
        let mut decoder = flate2::read::GzDecoder::new(&compressed.body[..]);
        decoder.read_to_string(&mut text).unwrap();
        assert!(text.ends_with(ending), "{path}: {text}");
    }
    let doctor = gzip_client.get("/doctor").await.expect(200);
    assert_eq!(doctor.header("content-encoding"), None);
}

#[tokio::test]
async fn admin_listener_limits_body_size() {
    let node = Node::start().await;
    for (length, status) in [("65536", 200), ("65537", 413)] {
        // The body is only announced. Closing a socket with unread data would reset it, and could lose the response.
        let request = node.admin().call("POST", "/reload");
        let response = request.header("content-length", length).send().await;
        response.expect(status);
    }
}

/// Returns the metric names that `docs/reference/metrics.md` documents.
fn documented_metrics() -> BTreeSet<String> {
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/reference/metrics.md");
    let text = std::fs::read_to_string(path).unwrap();
    let rows = text.lines().filter_map(|line| line.strip_prefix("| `"));
    rows.filter_map(|row| row.split('`').next().map(str::to_owned))
        .collect()
}

/// Returns the names of the metrics that a node shows.
async fn shown_metrics(node: &Node) -> BTreeSet<String> {
    let text = node.admin().get("/metrics").await.expect(200).text();
    let types = text.lines().filter_map(|line| line.strip_prefix("# TYPE "));
    types
        .filter_map(|line| {
            let (name, kind) = line.split_once(' ')?;
            let suffix = if kind == "counter" { "_total" } else { "" };
            Some(format!("{name}{suffix}"))
        })
        .collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn exported_metrics_match_documentation() {
    // Some metrics exist only for remote stores. The store does not have to be reachable.
    let away = Setup::new()
        .add_file_store("away")
        .last_store("type", "rbd");
    let rbd = toml::toml! { ceph_conf = "/nonexistent" };
    let node = away.last_store("rbd", rbd).start().await;
    // Metrics with a route label appear only after the first request.
    node.client().create_queued(json!({})).await;
    node.admin().get("/usage").await.expect(200);
    let mut shown = shown_metrics(&node).await;
    // Without hours of history, only a store that is already full has a forecast.
    let full = Setup::new().set("node.keep_free", "1024TiB").start().await;
    full.admin().get("/usage").await.expect(200);
    shown.extend(shown_metrics(&full).await);
    // Metrics with a peer label appear only in a cluster, once the peer has answered a probe.
    let (_shared, members) = crate::cluster::start(2).await;
    let of_member = eventually("the lag of a peer is shown", async || {
        let names = shown_metrics(&members[0]).await;
        names.contains("cluster_peer_lag_entries").then_some(names)
    });
    shown.extend(of_member.await);
    // The states of images appear only on an edge that fills Nova's cache.
    let instances = tempfile::tempdir().unwrap();
    let edge = Setup::new().set("edge.upstream", node.url()).set(
        "edge.nova.instances_path",
        instances.path().to_str().unwrap(),
    );
    shown.extend(shown_metrics(&edge.start().await).await);
    // Metrics of notifications appear only with a destination. It does not have to be reachable.
    let mut webhook = toml::toml! { name = "billing" };
    let url = format!("http://127.0.0.1:{}/", glimpse_tests::free_port());
    webhook.insert("url".to_owned(), url.into());
    webhook.insert(
        "secret".to_owned(),
        format!("whsec_{}", "A".repeat(32)).into(),
    );
    let notifying = Setup::new()
        .set("notifications.webhooks", vec![webhook])
        .set("notifications.uri_filter.allowed_hosts", vec!["127.0.0.1"])
        .set("notifications.uri_filter.allowed_ports", Vec::<i64>::new());
    shown.extend(shown_metrics(&notifying.start().await).await);
    assert_eq!(shown, documented_metrics());
}

#[tokio::test]
async fn request_counter_metric_increases_with_downloads() {
    let node = Node::start().await;
    let id = node
        .client()
        .create_active(json!({}), random_bytes(100_000, 1))
        .await;
    let before = node.metric("http_requests_total").await;
    for _ in 0..5 {
        node.client().download(&id).await.expect(200);
    }
    node.wait_for_metric("http_requests_total", |value| value >= before + 5.0)
        .await;
}

/// Returns the log line for the request with the given ID, and asserts that there is exactly one.
async fn request_log_line(node: &Node, id: &str) -> serde_json::Value {
    let of_id = || -> Vec<serde_json::Value> {
        let log = node.log();
        let lines = log.lines().filter(|line| line.contains(id));
        lines
            .map(|line| serde_json::from_str(line).unwrap_or_else(|_| panic!("no JSON: {line}")))
            .collect()
    };
    wait_until(id, async || !of_id().is_empty()).await;
    let lines = of_id();
    assert_eq!(lines.len(), 1, "{lines:?}");
    let line = lines[0].clone();
    assert_eq!(line["request.id"], id);
    line
}

#[tokio::test]
async fn each_request_logs_one_json_line() {
    let mut node = Node::start().await;
    let client = node.client();
    let data = random_bytes(2 * MIB + 5, 1);
    let id = client.create_active(json!({}), data).await;
    node.stop().await;
    std::fs::remove_dir_all(node.data_dir().join("cache")).unwrap();
    node.restart().await;
    let file = format!("/v2/images/{id}/file");
    let image = format!("/v2/images/{id}");
    let whole = 2 * MIB + 5;
    let cases = [
        ("GET", "/v2/images", "/v2/images", 200, None, None),
        ("GET", &image, "/v2/images/{id}", 200, None, None),
        ("DELETE", "/v2/images/x", "/v2/images/{id}", 404, None, None),
        (
            "GET",
            &file,
            "/v2/images/{id}/file",
            200,
            Some(whole),
            Some(("absent", 3)),
        ),
        (
            "GET",
            &file,
            "/v2/images/{id}/file",
            200,
            Some(whole),
            Some(("hit", 0)),
        ),
    ];
    for (number, (method, path, route, status, bytes, cache)) in cases.into_iter().enumerate() {
        let name = format!("req-find-me-{number}-in-the-log");
        let request = client
            .call(method, path)
            .header("x-openstack-request-id", &name);
        let response = request.send().await.expect(status);
        assert_eq!(response.header("x-openstack-request-id"), Some(&*name));
        let line = request_log_line(&node, &name).await;
        assert_eq!(line["message"], "request", "{line}");
        assert_eq!(line["http.method"], method, "{line}");
        assert_eq!(line["http.route"], route, "{line}");
        assert_eq!(line["http.status"], status, "{line}");
        let bytes = bytes.unwrap_or(response.body.len());
        assert_eq!(line["http.bytes"], bytes, "{line}");
        assert!(line["duration_us"].is_u64(), "{line}");
        assert_eq!(line["outcome"], "complete", "{line}");
        match cache {
            Some((from, missed)) => {
                assert_eq!(line["cache"], from, "{line}");
                assert_eq!(line["cache.missed"], missed, "{line}");
            }
            None => assert!(line.get("cache").is_none(), "{line}"),
        }
    }
}

#[tokio::test]
async fn aborted_transfer_is_logged_with_cause() {
    let mut node = Setup::new()
        .set("limits.slow_client_timeout", "1s")
        .set("limits.drain_timeout", "3s")
        .start()
        .await;
    let client = node.client();
    let id = client
        .create_active(json!({}), random_bytes(32 * MIB, 1))
        .await;
    let begin = async |name: &str| {
        let mut download = node
            .send_raw(format!(
                "GET /v2/images/{id}/file HTTP/1.1\r\nhost: a\r\n\
                 x-openstack-request-id: req-{name}\r\n\r\n"
            ))
            .await;
        assert_eq!(download.read_status().await, 200);
        download
    };
    let reported = async |name: &str, outcome: &str| {
        let line = request_log_line(&node, &format!("req-{name}")).await;
        assert_eq!(line["outcome"], outcome, "{line}");
        assert_eq!(line["image.id"], *id, "{line}");
        assert_eq!(line["project.id"], "default", "{line}");
        assert_eq!(line["client.address"], "127.0.0.1", "{line}");
        assert!(line["http.bytes"].as_u64().unwrap() < 32 << 20, "{line}");
    };
    drop(begin("gone").await);
    reported("gone", "left").await;
    // This client stays connected but reads nothing.
    let stalled = begin("stalled").await;
    reported("stalled", "slow").await;
    drop(stalled);
    let mut dripping = begin("dripping").await;
    node.terminate();
    // This client keeps reading slowly, so only the drain timeout can end its download.
    let drip = tokio::spawn(async move { while dripping.read_slowly().await {} });
    reported("dripping", "drained").await;
    drip.await.unwrap();
    assert!(node.wait_for_exit().await.code().is_some());
}

#[tokio::test]
async fn denial_cause_is_logged_at_the_default_level() {
    let node = Setup::trusted().start().await;
    let owner = node.client_of(&Persona::member("alpha"));
    let id = owner
        .create_queued(json!({"visibility": "community"}))
        .await;
    let other = node.client_of(&Persona::member("beta"));
    for (client, name, status, fragments) in [
        (node.client(), "req-nobody", 401, ["not confirmed", ""]),
        (other, "req-other", 403, ["beta", "delete_image"]),
    ] {
        let request = client
            .call("DELETE", &format!("/v2/images/{id}"))
            .header("x-openstack-request-id", name);
        request.send().await.expect(status);
        wait_until("the cause", async || {
            let log = node.log();
            let mut lines = log.lines().filter(|line| line.contains("was refused"));
            lines
                .any(|line| line.contains(name) && fragments.iter().all(|word| line.contains(word)))
        })
        .await;
    }
}

#[tokio::test]
async fn invalid_policy_is_configuration_error() {
    let setup = Setup::new();
    let path = setup.folder().join("policy.yaml");
    std::fs::write(&path, "[").unwrap();
    let path = path.to_string_lossy().into_owned();
    let refusal = setup
        .set("auth.policy_file", path)
        .start_expecting_failure()
        .await;
    assert_eq!(refusal.code, Some(2), "{}", refusal.output);
}

#[tokio::test]
async fn startup_failure_is_logged() {
    let mut node = Setup::new().set("log.format", "json").start().await;
    node.stop().await;
    let log = node.data_dir().join("registry/log");
    std::fs::remove_dir_all(&log).unwrap();
    node.spawn();
    assert_eq!(node.wait_for_exit().await.code(), Some(1));
    let text = node.log();
    let line = text
        .lines()
        .filter_map(|line| serde_json::from_str::<serde_json::Value>(line).ok())
        .find(|line| line["level"] == "ERROR")
        .unwrap();
    let cause = line["cause"].as_str().unwrap();
    assert!(
        cause.contains(&*node.data_dir().to_string_lossy()),
        "{cause}"
    );
    assert!(cause.contains("Damaged files"), "{cause}");
}

#[tokio::test]
async fn startup_logs_configuration_summary() {
    let node = Node::start().await;
    // A separate thread writes the log and may lag behind.
    let line = async |fragments: &[&str]| {
        wait_until(&fragments.join(", "), async || {
            let log = node.log();
            let mut lines = log.lines();
            lines.any(|line| fragments.iter().all(|word| line.contains(word)))
        })
        .await;
    };
    let data = node.data_dir().to_string_lossy().into_owned();
    line(&["serving", &node.address(), &data]).await;
    line(&["WARN", "auth.mode", "admin", "without a password"]).await;
}

#[tokio::test]
async fn data_directory_with_unrelated_files_prevents_startup() {
    let setup = Setup::new();
    let data = setup.folder().join("data");
    std::fs::create_dir_all(&data).unwrap();
    std::fs::write(data.join("thesis.txt"), "years of work").unwrap();
    let refusal = setup.start_expecting_failure().await;
    assert!(refusal.code.is_some_and(|code| code != 0));
    assert_contains(&refusal.output, "thesis.txt");
    let left: Vec<_> = std::fs::read_dir(&data)
        .unwrap()
        .flatten()
        .map(|e| e.file_name())
        .collect();
    assert_eq!(left, ["thesis.txt"]);
}

#[tokio::test]
async fn disk_cache_uses_zero_copy_unless_disabled() {
    for (sendfile, memory) in [
        (true, "0B"),
        (true, "16MiB"),
        (false, "0B"),
        (false, "16MiB"),
    ] {
        let node = Setup::on_disk()
            .set("cache.sendfile", sendfile)
            .set("cache.memory", memory)
            .start()
            .await;
        let client = node.client();
        let (id, data) = client.create_random(4 * MIB, 3).await;
        assert!(client.download(&id).await.expect(200).body == data);
        // `wchar` counts bytes written from the process's memory, but not bytes spliced through a pipe.
        let written = || {
            let io = std::fs::read_to_string(format!("/proc/{}/io", node.pid())).unwrap();
            let count = io.lines().find_map(|line| line.strip_prefix("wchar: "));
            count.unwrap().parse::<u64>().unwrap()
        };
        // Take the minimum of several downloads, because the node may be writing chunks to its disk cache during one
        // of them.
        let mut minimum = u64::MAX;
        for _ in 0..4 {
            let before = written();
            assert!(client.download(&id).await.expect(200).body == data);
            minimum = minimum.min(written() - before);
        }
        // The count is not zero even then: if the socket accepts only part of a piece, a short remainder is copied.
        let by_the_kernel = minimum <= data.len() as u64 / 2;
        assert_eq!(
            by_the_kernel,
            sendfile && memory == "0B",
            "{minimum} bytes written"
        );
    }
}
