//! Tests an edge against upstreams that have no manifests, including upstreams that send bad responses.

use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::join_all;
use glimpse_tests::{Client, Node, Random, eventually, random_bytes, wait_until};
use parking_lot::Mutex;
use serde_json::Value;

use super::{
    MIB, chunk_start_range, edge_setup,
    mock_upstream::{
        MockUpstream, build_response, correct_response, image_record, requested_range,
    },
};

const ID: &str = "11111111-1111-1111-1111-111111111111";

/// Downloads the whole image. Returns `None` if the edge refused the request or aborted the transfer.
async fn try_download(client: &Client, id: &str) -> Option<Bytes> {
    let response = client
        .call("GET", &format!("/v2/images/{id}/file"))
        .try_send()
        .await
        .ok()?;
    (response.status == 200).then_some(response.body)
}

/// Starts a mock upstream that serves `record` and `data`. Also returns a handle for replacing the data that it sends.
async fn start_serving(record: Value, data: &Bytes) -> (MockUpstream, Arc<Mutex<Bytes>>) {
    let sent = Arc::new(Mutex::new(data.clone()));
    let now = Arc::clone(&sent);
    (
        MockUpstream::start(move |head| correct_response(head, &record, &now.lock())).await,
        sent,
    )
}

fn corrupt_at(data: &Bytes, at: usize) -> Bytes {
    let mut data = data.to_vec();
    data[at] ^= 1;
    data.into()
}

async fn verification_header(edge: &Node, chunk: usize) -> String {
    let response = edge
        .client()
        .range(ID, &chunk_start_range(chunk))
        .await
        .expect(206);
    response.header("glimpse-verified").unwrap().to_owned()
}

#[tokio::test]
async fn responses_report_verification_level() {
    let data = random_bytes(3 * MIB, 1);
    for (proof, without) in [("hash", "checksum"), ("checksum", "os_hash_value")] {
        let mut record = image_record(&data);
        record[without] = Value::Null;
        let (mock, _) = start_serving(record, &data).await;
        let edge = edge_setup(&mock.url).set("edge.unverified", "serve");
        let edge = edge.start().await;
        assert_eq!(
            [
                verification_header(&edge, 2).await,
                verification_header(&edge, 0).await
            ],
            ["no", "no"]
        );
        verification_header(&edge, 1).await;
        wait_until("the proof", || async {
            verification_header(&edge, 0).await == proof
        })
        .await;
        let chunks = mock
            .requests()
            .into_iter()
            .filter_map(|head| requested_range(&head))
            .filter(|(_, last)| *last > 0);
        assert_eq!(chunks.count(), 3);
    }
}

#[tokio::test]
async fn hash_mismatch_discards_data_with_backoff() {
    let data = random_bytes(3 * MIB, 2);
    let (mock, sent) = start_serving(image_record(&data), &corrupt_at(&data, MIB)).await;
    let mut edge = edge_setup(&mock.url)
        .set("edge.mismatch_backoff", "1h")
        .start()
        .await;
    assert_eq!(try_download(&edge.client(), ID).await, None);
    let requests = mock.requests().len();
    let refused = edge
        .client()
        .range(ID, &chunk_start_range(1))
        .await
        .expect(502);
    assert!(
        refused
            .header("retry-after")
            .unwrap()
            .parse::<u32>()
            .unwrap()
            > 3000
    );
    assert_eq!(
        (
            mock.requests().len(),
            edge.metric("edge_mismatches_total").await
        ),
        (requests, 1.0)
    );
    edge.wait_for_metric("cache_used_memory_slots", |value| value == 0.0)
        .await;
    edge.stop().await;
    edge.configure("edge.mismatch_backoff", "1ms");
    edge.restart().await;
    assert_eq!(try_download(&edge.client(), ID).await, None);
    *sent.lock() = data.clone();
    let client = edge.client();
    assert!(eventually("the right data", || try_download(&client, ID)).await == data);
}

#[tokio::test]
async fn hash_mismatch_aborts_image_larger_than_cache() {
    let data = random_bytes(9 * MIB, 9);
    let (mock, _) = start_serving(image_record(&data), &corrupt_at(&data, 5)).await;
    let edge = edge_setup(&mock.url)
        .set("cache.size", "8MiB")
        .start()
        .await;
    assert_eq!(try_download(&edge.client(), ID).await, None);
    assert_eq!(edge.metric("edge_mismatches_total").await, 1.0);
}

#[tokio::test]
async fn unverified_chunks_do_not_outlive_a_restart() {
    let data = random_bytes(3 * MIB, 11);
    let (mock, sent) = start_serving(image_record(&data), &corrupt_at(&data, MIB)).await;
    let edge = edge_setup(&mock.url).set("edge.unverified", "serve");
    let mut edge = edge.start().await;
    assert_eq!(verification_header(&edge, 1).await, "no");

    edge.stop().await;
    *sent.lock() = data.clone();
    edge.restart().await;
    let range = edge.client().range(ID, &chunk_start_range(1)).await;
    assert_eq!(range.expect(206).body, data[MIB..][..100]);
}

#[tokio::test]
async fn range_that_bypasses_the_cache_needs_an_image_without_a_hash() {
    let data = random_bytes(1000, 12);
    for (record, status) in [
        (image_record(&data), 502),
        (serde_json::json!({"size": 1000}), 206),
    ] {
        let sent = data.clone();
        let mock = MockUpstream::start(move |head| {
            correct_response(&head.replace("/file?any ", "/file "), &record, &sent)
        })
        .await;
        let edge = edge_setup(&mock.url).start().await;
        let path = format!("/v2/images/{ID}/file?any");
        for (range, status) in [("bytes=1-9", status), ("bytes=0-999", 206)] {
            let request = edge.client().call("GET", &path).header("range", range);
            request.send().await.expect(status);
        }
        assert_eq!(edge.client().get(&path).await.expect(200).body, data);
    }
}

#[tokio::test]
async fn second_edge_caches_an_image_that_the_first_has_not_verified() {
    let data = random_bytes(3 * MIB, 13);
    let (mock, _) = start_serving(image_record(&data), &data).await;
    let first = edge_setup(&mock.url).start().await;
    let second = edge_setup(&first.url()).start().await;
    assert!(try_download(&second.client(), ID).await.unwrap() == data);
    assert_eq!(verification_header(&second, 1).await, "hash");

    let other = uuid::Uuid::new_v4().to_string();
    let range = second.client().range(&other, &chunk_start_range(1)).await;
    assert_eq!(range.expect(206).body, data[MIB..][..100]);
}

#[tokio::test]
async fn range_waits_for_the_verification() {
    let data = random_bytes(3 * MIB, 3);
    let (mock, sent) = start_serving(image_record(&data), &corrupt_at(&data, 3 * MIB - 1)).await;
    let setup = edge_setup(&mock.url).set("edge.mismatch_backoff", "1ms");
    let edge = setup.start().await;
    edge.client()
        .range(ID, &chunk_start_range(0))
        .await
        .expect(502);
    *sent.lock() = data;
    let client = edge.client();
    let first = eventually("an answer", || async {
        Some(client.range(ID, &chunk_start_range(0)).await).filter(|one| one.status == 206)
    });
    assert_eq!(first.await.header("glimpse-verified"), Some("hash"));
}

#[tokio::test]
async fn data_changed_after_verification_is_never_served() {
    let data = random_bytes(2 * MIB, 4);
    let (mock, sent) = start_serving(image_record(&data), &data).await;
    let mut edge = edge_setup(&mock.url).start().await;
    assert!(try_download(&edge.client(), ID).await.unwrap() == data);
    *sent.lock() = corrupt_at(&data, MIB + 1);
    assert!(try_download(&edge.client(), ID).await.unwrap() == data);
    edge.stop().await;
    std::fs::remove_dir_all(edge.data_dir().join("cache")).unwrap();
    edge.restart().await;
    edge.client()
        .range(ID, &chunk_start_range(0))
        .await
        .expect(206);
    edge.client()
        .range(ID, &chunk_start_range(1))
        .await
        .expect(502);
}

#[tokio::test]
async fn edge_serves_ranges_without_upstream_support() {
    let data = random_bytes(5 * MIB + 3, 5);
    for refuses in [true, false] {
        let record = image_record(&data);
        let sent = data.clone();
        let mock = MockUpstream::start(move |head| match requested_range(head) {
            Some(_) if refuses => build_response(400, "", b"no random access"),
            Some(_) => build_response(200, "", &sent),
            None => correct_response(head, &record, &sent),
        })
        .await;
        let edge = edge_setup(&mock.url).start().await;
        let client = edge.client();
        let ranges = [4, 1, 3, 1].map(chunk_start_range);
        let parts = join_all(ranges.iter().map(|range| client.range(ID, range))).await;
        for (part, chunk) in parts.into_iter().zip([4, 1, 3, 1]) {
            assert_eq!(part.expect(206).body, data[chunk * MIB..][..100]);
        }
        assert!(try_download(&client, ID).await.unwrap() == data);
        let seen = mock.requests();
        let passes = seen
            .iter()
            .filter(|head| head.contains("/file ") && !head.contains("glimpse-ticket"));
        assert_eq!(passes.count(), 1, "{seen:#?}");
    }
}

#[tokio::test]
async fn unverifiable_image_bypasses_cache() {
    let data = random_bytes(1000, 6);
    let (mock, _) = start_serving(serde_json::json!({"size": 1000}), &data).await;
    let edge = edge_setup(&mock.url).start().await;
    let response = edge.client().download(ID).await.expect(200);
    assert_eq!(
        (response.header("cache-status"), &response.body),
        (Some("edge; fwd=bypass"), &data)
    );
    assert_eq!(response.header("glimpse-verified"), Some("no"));
    assert_eq!(super::status(&edge).await["images"], 0);
}

#[tokio::test]
async fn strict_edge_never_proxies_image_data() {
    let (mock, _) = start_serving(serde_json::json!({"size": 1000}), &random_bytes(1000, 6)).await;
    let edge = edge_setup(&mock.url)
        .set("edge.unverified", "hold")
        .start()
        .await;
    let file = format!("/v2/images/{ID}/file");
    for (client, path) in [
        (edge.client(), file.clone()),
        (edge.client(), format!("{file}?any")),
        (edge.client(), format!("/v2//images/{ID}/%66ile")),
        (
            edge.client().with_header("origin", "https://example.org"),
            file,
        ),
    ] {
        assert!(
            client
                .get(&path)
                .await
                .expect(502)
                .text()
                .contains("edge.unverified")
        );
    }
    edge.client().show(ID).await.expect(200);
}

#[tokio::test]
async fn edge_resumes_range_requests_after_one_upstream_refusal() {
    let data = random_bytes(9 * MIB, 10);
    let record = image_record(&data);
    let sent = data.clone();
    let strays = Mutex::new(true);
    let mock = MockUpstream::start(move |head| match requested_range(head) {
        Some((MIB, _)) if std::mem::take(&mut *strays.lock()) => build_response(400, "", b""),
        Some(_) | None => correct_response(head, &record, &sent),
    })
    .await;
    let edge = edge_setup(&mock.url)
        .set("cache.size", "8MiB")
        .set("edge.authorization_ttl", "1ms")
        .set("edge.unverified", "serve");
    let edge = edge.start().await;
    let status = async || {
        let part = edge
            .client()
            .range(ID, &chunk_start_range(1))
            .await
            .expect(206);
        assert_eq!(part.body, data[MIB..][..100]);
        part.header("cache-status").map(str::to_owned)
    };
    assert_eq!(status().await.unwrap(), "edge; fwd=bypass");
    wait_until("ranges again", || async {
        status().await;
        edge.metric("edge_hit_bytes_total").await > 0.0
    })
    .await;
}

/// Corrupts a response in a randomly chosen way.
fn corrupt_response(mut response: Vec<u8>, random: &mut Random) -> Vec<u8> {
    let head = response
        .windows(4)
        .position(|four| four == b"\r\n\r\n")
        .unwrap();
    let in_field = |name: &[u8], response: &[u8]| {
        response[..head]
            .windows(name.len())
            .position(|part| part == name)
            .map(|at| at + name.len())
    };
    match random.below(9) {
        0 => response.truncate(random.below(response.len())),
        1 => {
            let at = random.below(response.len());
            response[at] ^= 1 << random.below(8);
        }
        2 => response[random.below(head)] = random.below(256) as u8,
        3 => response[9..12].copy_from_slice(
            random
                .pick(&[
                    "101", "200", "204", "206", "302", "401", "403", "404", "500", "503",
                ])
                .as_bytes(),
        ),
        4 | 5 => {
            let name: &[u8] = if random.one_in(2) {
                b"content-length: "
            } else {
                b"bytes "
            };
            if let Some(at) = in_field(name, &response) {
                response.splice(
                    at..=at,
                    random
                        .pick(&["0", "2", "9", "99999999999999999999"])
                        .bytes(),
                );
            }
        }
        6 => {
            let field = [
                "\r\ntransfer-encoding: chunked",
                "\r\ncontent-encoding: gzip",
                "\r\nage: 18446744073709551615",
                "\r\nglimpse-ticket: a",
            ];
            response.splice(head..head, random.pick(&field).bytes());
        }
        7 => response[head + 4..].reverse(),
        _ => response = random.bytes(200).to_vec(),
    }
    response
}

#[tokio::test]
async fn corrupt_responses_are_never_marked_verified() {
    let data = random_bytes(MIB + 1000, 7);
    let random = Arc::new(Mutex::new(Some(Random::from_env("GLIMPSE_EDGE_SEED"))));
    let lies = Arc::clone(&random);
    let record = image_record(&data);
    let sent = data.clone();
    let mock = MockUpstream::start(move |head| {
        let response = correct_response(head, &record, &sent);
        // Corrupt only responses to the edge's own requests. Proxied responses are passed through unchecked.
        if let Some(random) = lies.lock().as_mut()
            && head.contains("glimpse-edge")
            && random.one_in(3)
        {
            corrupt_response(response, random)
        } else {
            response
        }
    })
    .await;
    let setup = edge_setup(&mock.url)
        .set("edge.mismatch_backoff", "1ms")
        .set("edge.authorization_ttl", "200ms");
    let edge = setup.set("edge.link.retry_timeout", "0s").start().await;
    let client = edge.client();
    let ids: Vec<_> = (0..120).map(|_| uuid::Uuid::new_v4().to_string()).collect();
    let mut served = 0;
    for some in ids.chunks(8) {
        for got in join_all(some.iter().map(|id| try_download(&client, id)))
            .await
            .into_iter()
            .flatten()
        {
            assert!(got == data);
            served += 1;
        }
    }
    assert!((20..ids.len()).contains(&served), "{served}");
    *random.lock() = None;
    for id in &ids {
        assert!(
            eventually("an honest upstream is believed", || try_download(
                &client, id
            ))
            .await
                == data
        );
    }
    assert!(!edge.log().contains("panicked"));
}

#[tokio::test]
async fn only_permanent_upstream_errors_abort_transfer() {
    let data = random_bytes(4 * MIB, 8);
    for (status, times) in [
        (401, usize::MAX),
        (403, usize::MAX),
        (404, usize::MAX),
        (500, 4),
        (503, 4),
    ] {
        let record = image_record(&data);
        let sent = data.clone();
        let left = Mutex::new(times);
        let mock = MockUpstream::start(move |head| {
            let mut left = left.lock();
            if *left > 0 && requested_range(head).is_some_and(|(first, _)| first == 2 * MIB) {
                *left -= 1;
                return build_response(status, "", b"no");
            }
            correct_response(head, &record, &sent)
        })
        .await;
        let edge = edge_setup(&mock.url).start().await;
        assert!(
            try_download(&edge.client(), ID).await == (status >= 500).then(|| data.clone()),
            "{status}"
        );
    }
}

#[tokio::test]
async fn upstream_response_timeout_returns_504() {
    let (mock, _unanswered) = MockUpstream::start_manual().await;
    let edge = edge_setup(&mock.url)
        .set("edge.response_timeout", "2s")
        .start()
        .await;
    let client = edge.client();
    let (download, list) = tokio::join!(client.download(ID), client.list(""));
    assert_eq!([download.status, list.status], [504, 504]);
}

#[tokio::test]
async fn corrupt_chunk_api_never_yields_wrong_data() {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    let node = Node::start().await;
    let (mock, mut connections) = MockUpstream::start_manual().await;
    let address = node.address();
    let mut random = Random::from_env("GLIMPSE_EDGE_SEED");
    let mut images = Vec::new();
    for seed in 0..40 {
        // Alternate between incompressible and compressible data.
        let data = random_bytes(5000, seed).repeat(1 + seed as usize % 2 * 50);
        images.push((
            node.client()
                .create_active(serde_json::json!({}), data.clone())
                .await,
            data,
        ));
    }
    let garbling = tokio::spawn(async move {
        while let Some((head, mut edge)) = connections.recv().await {
            let mut output = build_response(200, "", &random.bytes(300));
            if !head.starts_with("POST") {
                let mut real = tokio::net::TcpStream::connect(&address).await.unwrap();
                let head = head.replacen("\r\n", "\r\nconnection: close\r\n", 1);
                real.write_all(head.as_bytes()).await.unwrap();
                output.clear();
                real.read_to_end(&mut output).await.unwrap();
            }
            if head.contains("/glimpse/v1/") && random.one_in(2) {
                output = corrupt_response(output, &mut random);
            }
            tokio::spawn(async move {
                edge.write_all(&output).await?;
                edge.shutdown().await?;
                edge.read_to_end(&mut Vec::new()).await
            });
        }
    });
    let edge = edge_setup(&mock.url)
        .set("edge.link.retry_timeout", "0s")
        .start()
        .await;
    let client = edge.client();
    for some in images.chunks(8) {
        join_all(some.iter().map(async |(id, data)| {
            assert!(
                eventually("a try that gets through", || try_download(&client, id)).await == data
            );
        }))
        .await;
    }
    assert!(!garbling.is_finished() && !edge.log().contains("panicked"));
    assert!(
        mock.requests()
            .iter()
            .filter(|head| head.contains("/chunks?"))
            .count()
            > images.len() / 2
    );
    garbling.abort();
}
