//! Fuzzes a real node with hostile requests. The node must respond to each with a deliberate status and never a 500,
//! must not crash, and must not keep growing in memory.
//!
//! `GLIMPSE_FUZZ_SECONDS` sets the duration of each test, and `GLIMPSE_FUZZ_SEED` reproduces a run.

use std::time::{Duration, Instant};

use glimpse_tests::{
    Client, Node, PATCH_V20, PATCH_V21, Random, RawConnection, random_bytes, samples,
};
use serde_json::{Value, json};

/// The maximum growth of anonymous memory during a fuzz run, in bytes.
const MAX_MEMORY_GROWTH_BYTES: u64 = 128 << 20;

struct Budget {
    until: Instant,
    random: Random,
}

impl Budget {
    fn new() -> Self {
        let seconds: u64 =
            std::env::var("GLIMPSE_FUZZ_SECONDS").map_or(2, |text| text.parse().expect("a number"));
        Self {
            until: Instant::now() + Duration::from_secs(seconds),
            random: Random::from_env("GLIMPSE_FUZZ_SEED"),
        }
    }

    fn is_left(&self) -> bool {
        Instant::now() < self.until
    }
}

/// Builds a string from meaningful fragments, mixed with random numbers and characters.
fn random_text(random: &mut Random, pieces: &[&str]) -> String {
    let mut text = String::new();
    for _ in 0..=random.below(6) {
        match random.below(12) {
            0 => text.push_str(&random.below(usize::MAX).to_string()),
            1 => text.push_str(&"9".repeat(1 + random.below(40))),
            2 => text.push(char::from(
                b' ' + u8::try_from(random.below(95)).unwrap_or(0),
            )),
            _ => text.push_str(pieces[random.below(pieces.len())]),
        }
    }
    text
}

/// Percent-encodes text for use in a query or path.
fn percent_encode_text(text: &str) -> String {
    percent_encoding::utf8_percent_encode(text, percent_encoding::NON_ALPHANUMERIC).to_string()
}

#[tokio::test]
async fn node_survives_fuzzed_download_headers() {
    let mut node = Node::start().await;
    let client = node.client();
    let size = 3_000_000;
    let data = random_bytes(size, 1);
    let id = client.create_active(json!({}), data.clone()).await;
    let path = format!("/v2/images/{id}/file");
    let etag = client
        .download(&id)
        .await
        .header("etag")
        .unwrap()
        .to_owned();
    let pieces = [
        "bytes",
        "=",
        "-",
        "0",
        "1",
        "2999999",
        "3000000",
        ",",
        " ",
        "*",
        "/",
        "\"",
        "W/",
        "abc",
        etag.as_str(),
        "bytes=0-1",
        "bytes=-5",
        "bytes 0-1/*",
        "18446744073709551615",
    ];
    let mut budget = Budget::new();
    while budget.is_left() {
        let mut request = client.call("GET", &path);
        for name in [
            "range",
            "if-range",
            "if-none-match",
            "if-match",
            "content-range",
        ] {
            if budget.random.one_in(2) {
                request = request.header(name, &random_text(&mut budget.random, &pieces));
            }
        }
        let response = request.send().await;
        match response.status {
            200 => assert!(response.body == data),
            206 => {
                let shown = response.header("content-range").unwrap();
                let (from, to) = shown["bytes ".len()..].split_once('-').unwrap();
                let from: usize = from.parse().unwrap();
                let to: usize = to.split_once('/').unwrap().0.parse().unwrap();
                assert!(response.body == data.slice(from..=to), "{shown}");
            }
            304 | 400 | 412 | 416 => {}
            other => panic!("{other}: {}", response.text()),
        }
    }
    assert!(node.is_running());
}

#[tokio::test]
async fn node_survives_fuzzed_list_queries() {
    let mut node = Node::start().await;
    let client = node.client();
    let mut ids = Vec::new();
    for number in 0..30 {
        let name = ["a", "b,c", "d\"e", "in:f", "ü"][number % 5];
        let body = json!({"name": name, "tags": ["t", "u"], "color": "red", "min_ram": number});
        ids.push(client.create_queued(body).await);
    }
    let keys = [
        "name",
        "status",
        "owner",
        "visibility",
        "member_status",
        "limit",
        "marker",
        "sort",
        "sort_key",
        "sort_dir",
        "tag",
        "size_min",
        "size_max",
        "min_ram_max",
        "created_at",
        "updated_at",
        "protected",
        "os_hidden",
        "id",
        "color",
        "disk_format",
        "container_format",
        "checksum",
        "changes-since",
        "foo_min",
        "",
        "is_public",
        "deleted",
    ];
    let values = [
        "a",
        "in:",
        "eq:",
        "neq:",
        "gt:",
        "gte:",
        "lt:",
        "lte:",
        ",",
        "\"",
        "b,c",
        "asc",
        "desc",
        ":",
        "name",
        "created_at",
        "size",
        "true",
        "false",
        "2024-02-30T25:61:61Z",
        "2024-01-01T00:00:00Z",
        "9999-12-31T23:59:59+14:00",
        "all",
        "shared",
        "accepted",
        "-1",
        "0",
        "1",
        "25",
        "\u{0}",
        "\u{1f600}",
        "ü",
        ids[3].as_str(),
    ];
    let mut budget = Budget::new();
    let before = node.anonymous_memory();
    while budget.is_left() {
        let mut query = Vec::new();
        for _ in 0..=budget.random.below(5) {
            let key = percent_encode_text(keys[budget.random.below(keys.len())]);
            let value = random_text(&mut budget.random, &values);
            query.push(match budget.random.below(20) {
                0 => key,
                1 => format!("{key}=%zz%"),
                2 => format!("{key}=%ff%fe"),
                _ => format!("{key}={}", percent_encode_text(&value)),
            });
        }
        let query = query.join("&");
        let response = client.list(&query).await;
        assert!(
            matches!(response.status, 200 | 400),
            "{query}: {} {}",
            response.status,
            response.text()
        );
        if response.status == 200 {
            let next = response.json();
            let Some(next) = next.get("next").and_then(Value::as_str) else {
                continue;
            };
            let response = client.get(next).await;
            assert_eq!(
                response.status,
                200,
                "the next page of {query}: {}",
                response.text()
            );
        }
    }
    assert!(node.is_running());
    assert!(node.anonymous_memory() < before + MAX_MEMORY_GROWTH_BYTES);
}

fn random_value(random: &mut Random, depth: usize) -> Value {
    match random.below(if depth == 0 { 7 } else { 9 }) {
        0 => Value::Null,
        1 => json!(random.one_in(2)),
        2 => json!(random.below(usize::MAX)),
        3 => json!(-1.5e300),
        4 => json!("x".repeat(random.below(600))),
        5 => json!(random_text(
            random,
            &[
                "raw",
                "bare",
                "shared",
                "\u{1f600}",
                "\u{0}",
                "ü",
                "/",
                "~1"
            ]
        )),
        6 => json!(-5),
        7 => (0..random.below(5))
            .map(|_| random_value(random, depth - 1))
            .collect(),
        _ => {
            let mut object = serde_json::Map::new();
            for _ in 0..random.below(5) {
                let key = random_text(random, &["name", "op", "path", "value", "id", "tags", ""]);
                object.insert(key, random_value(random, depth - 1));
            }
            Value::Object(object)
        }
    }
}

#[tokio::test]
async fn node_survives_fuzzed_json_writes() {
    let mut node = Node::start().await;
    let client = node.client();
    let mut id = client
        .create_queued(json!({"color": "red", "tags": ["t"]}))
        .await;
    let paths = [
        "/name",
        "/color",
        "/tags",
        "/tags/-",
        "/locations",
        "/locations/0",
        "/locations/-",
        "/",
        "//",
        "/~0",
        "/~1",
        "/~2",
        "/~",
        "/status",
        "/visibility",
        "/owner",
        "/min_ram",
        "/protected",
        "/os_glance_x",
        "/id",
        "/a/b",
        "",
        "name",
        "/\u{1f600}",
        "/ü",
    ];
    let ops = [
        "add", "replace", "remove", "test", "move", "copy", "", "ADD",
    ];
    let mut budget = Budget::new();
    let before = node.anonymous_memory();
    while budget.is_left() {
        let random = &mut budget.random;
        let old = random.one_in(3);
        let document: Vec<Value> = (0..random.below(5))
            .map(|_| {
                let (op, path) = (*random.pick(&ops), *random.pick(&paths));
                let value = random_value(random, 3);
                match random.below(8) {
                    0 => value,
                    1 => json!({"op": op, "path": path}),
                    _ if old => json!({op: path, "value": value}),
                    _ => json!({"op": op, "path": path, "value": value}),
                }
            })
            .collect();
        let mut text = Value::Array(document).to_string();
        if random.one_in(10) {
            let at = random.below(text.len() + 1);
            text.truncate(text.floor_char_boundary(at));
        }
        let media_type = if old { PATCH_V20 } else { PATCH_V21 };
        let response = client
            .call("PATCH", &format!("/v2/images/{id}"))
            .header("content-type", media_type)
            .body(text.clone())
            .send()
            .await;
        let expected = [200, 400, 403, 409, 413];
        assert!(
            expected.contains(&response.status),
            "{text}: {} {}",
            response.status,
            response.text()
        );

        let body = random_value(&mut budget.random, 4);
        let response = client.create(body.clone()).await;
        let expected = [201, 400, 403, 409, 413];
        assert!(
            expected.contains(&response.status),
            "{body}: {} {}",
            response.status,
            response.text()
        );
        if response.status == 201 {
            let created = response.field("id");
            let gone = std::mem::replace(&mut id, created);
            client.replace(&gone, "protected", json!(false)).await;
            client.remove(&gone).await;
        }
    }
    assert!(node.is_running());
    assert!(node.anonymous_memory() < before + MAX_MEMORY_GROWTH_BYTES);
}

#[tokio::test]
async fn node_survives_fuzzed_disk_images() {
    let mut node = Node::start().await;
    let client = node.client();
    let mut vhdx = random_bytes(400_000, 1).to_vec();
    vhdx[..8].copy_from_slice(b"vhdxfile");
    vhdx[65_536..65_540].copy_from_slice(b"head");
    vhdx[196_608..196_612].copy_from_slice(b"regi");
    let originals: [(&str, Vec<u8>); 9] = [
        ("qcow2", samples::qcow2(1 << 30)),
        ("vmdk", samples::good_vmdk()),
        ("vhdx", vhdx),
        ("vhd", samples::vhd()),
        ("vdi", samples::vdi()),
        ("iso", samples::iso()),
        ("raw", samples::gpt(0, 1)),
        ("raw", samples::luks(1)),
        ("raw", samples::qed()),
    ];
    let mut budget = Budget::new();
    let before = node.anonymous_memory();
    while budget.is_left() {
        let (format, original) = originals[budget.random.below(originals.len())].clone();
        let data = mutate_image(&mut budget.random, original);
        let id = client.create_queued(json!({"disk_format": format})).await;
        let response = client.upload(&id, data.clone()).await;
        assert!(
            matches!(response.status, 204 | 415),
            "{}: {}",
            response.status,
            response.text()
        );
        let stored = client.download(&id).await;
        if response.status == 204 {
            assert!(stored.expect(200).body == data);
        } else {
            stored.expect(204);
        }
        client.remove(&id).await.expect(204);
    }
    assert!(node.is_running());
    let grown = node.anonymous_memory().saturating_sub(before);
    assert!(
        grown < MAX_MEMORY_GROWTH_BYTES,
        "{grown} bytes more than before"
    );
}

/// Randomly corrupts bytes or fields of a disk image or truncates it, mostly within its first sectors.
fn mutate_image(random: &mut Random, mut data: Vec<u8>) -> Vec<u8> {
    for _ in 0..=random.below(8) {
        if data.is_empty() {
            break;
        }
        let reach = if random.one_in(3) {
            data.len()
        } else {
            data.len().min(1024)
        };
        let at = random.below(reach);
        let width = [1, 2, 4, 8][random.below(4)].min(data.len() - at);
        let fill = [0, 0xff, 0x7f, 1][random.below(4)];
        match random.below(6) {
            0 => data.truncate(at),
            1 => data[at..at + width].fill(fill),
            2 => data[at] ^= 1 << random.below(8),
            3 => {
                let piece = random.bytes(width);
                data[at..at + width].copy_from_slice(&piece);
            }
            4 => data.extend_from_slice(&random_bytes(random.below(5000), 3)),
            _ => data[at] = data[at].wrapping_add(1),
        }
    }
    data
}

#[tokio::test]
async fn node_survives_fuzzed_http_framing() {
    let mut node = Node::start().await;
    let client = node.client();
    let id = client.create_active(json!({}), "data").await;
    let pieces = [
        "GET ",
        "PUT ",
        "POST ",
        "HEAD ",
        "/v2/images",
        "/",
        " HTTP/1.1",
        "\r\n",
        "\r\n\r\n",
        "host: a\r\n",
        "content-length: 5\r\n",
        "content-length: 99999999999999999999\r\n",
        "transfer-encoding: chunked\r\n",
        "range: bytes=0-\r\n",
        "5\r\nhello\r\n",
        "0\r\n\r\n",
        "expect: 100-continue\r\n",
        "connection: close\r\n",
        "\0",
        "ffffffffffffffff\r\n",
        id.as_str(),
        "/file",
        "x: y\r\n",
        "%00",
        "%2F",
        "?limit=",
        "content-type: application/octet-stream\r\n",
    ];
    let mut budget = Budget::new();
    let mut heard = 0;
    while budget.is_left() {
        let mut connection = RawConnection::connect(&node.address()).await;
        let mut request = if budget.random.one_in(2) {
            format!("GET /v2/images/{id} HTTP/1.1\r\nhost: a\r\n")
        } else {
            String::new()
        };
        for _ in 0..budget.random.below(12) {
            request.push_str(pieces[budget.random.below(pieces.len())]);
        }
        connection.send(&request).await;
        // Some clients disconnect immediately, and the rest read the node's response.
        if budget.random.one_in(4) {
            continue;
        }
        connection.shutdown_write().await;
        let responses = connection.read_to_end().await;
        let text = String::from_utf8_lossy(&responses);
        assert!(
            responses.is_empty() || text.starts_with("HTTP/1."),
            "{request:?}: {text:?}"
        );
        // Search the whole text, because no line break separates one response's body from the next status line.
        let failed = text.contains("HTTP/1.1 5") || text.contains("HTTP/1.0 5");
        assert!(!failed, "{request:?}: {text:?}");
        heard += usize::from(!responses.is_empty());
    }
    assert_healthy(&client, &id).await;
    assert!(node.is_running());
    assert!(heard > 10, "hardly any request was answered");
}

async fn assert_healthy(client: &Client, id: &str) {
    assert_eq!(client.download(id).await.expect(200).text(), "data");
    client.list("").await.expect(200);
}
