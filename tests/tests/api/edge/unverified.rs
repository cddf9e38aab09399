//! Tests how an edge answers a range of an unverified image when its upstream fails.

use std::time::Duration;

use glimpse_tests::random_bytes;
use serde_json::json;
use tokio::io::AsyncWriteExt as _;

use super::{
    edge_setup,
    mock_upstream::{
        MockUpstream, build_response, correct_response, image_record, requested_range,
    },
};

const ID: &str = "11111111-1111-1111-1111-111111111111";

/// The shortest time after which an edge takes a 503 or 504 for a timeout.
const PROXY_TIMEOUT: Duration = Duration::from_secs(10);

/// Requests a range while the upstream is still verifying the image. A proxy ends the first wait with `status`.
async fn range_survives_a_timeout_with(status: u16) {
    let data = random_bytes(1000, 1);
    let record = image_record(&data);
    let (mock, mut requests) = MockUpstream::start_manual().await;
    let edge = edge_setup(&mock.url).start().await;
    let client = edge.client();

    let mut waits = 0;
    let upstream = async {
        while let Some((head, mut stream)) = requests.recv().await {
            let is_verified = waits > 1;
            let response = if is_verified || !head.contains("/file ") {
                correct_response(&head, &record, &data)
            } else if head.starts_with("HEAD ") {
                let mut response = build_response(200, "accept-ranges: bytes\r\n", &data);
                response.truncate(response.len() - data.len());
                response
            } else if head.contains("glimpse-ticket") {
                // This is the edge's authorization check, which does not wait.
                build_response(400, "accept-ranges: none\r\n", b"")
            } else {
                assert_eq!(requested_range(&head), Some((0, 0)), "{head}");
                waits += 1;
                if waits == 1 {
                    tokio::time::sleep(PROXY_TIMEOUT).await;
                    build_response(status, "", b"")
                } else {
                    correct_response(&head, &record, &data)
                }
            };
            stream.write_all(&response).await.unwrap();
        }
    };
    let response = tokio::select! {
        response = client.range(ID, "bytes=100-199") => response.expect(206),
        () = upstream => panic!("the mock has stopped"),
    };

    assert_eq!(response.body, data[100..200]);
    assert_eq!(response.header("glimpse-verified"), Some("hash"));
    assert_eq!(waits, 2);
}

#[tokio::test]
async fn range_keeps_waiting_after_the_timeout_of_a_proxy() {
    tokio::join!(
        range_survives_a_timeout_with(503),
        range_survives_a_timeout_with(504)
    );
}

#[tokio::test]
async fn proxied_range_is_refused_if_the_unavailable_record_may_have_a_hash() {
    // The record has no hash, but the edge learns that only from a 200. A client that may not see it cannot check one.
    for (record_status, range_status) in [(500, 502), (429, 502), (403, 206), (200, 206)] {
        let data = random_bytes(1000, 2);
        let sent = data.clone();
        let mock = MockUpstream::start(move |head| {
            if record_status == 200 || head.contains("/file ") {
                correct_response(head, &json!({"size": 1000}), &sent)
            } else {
                build_response(record_status, "", b"")
            }
        })
        .await;
        let edge = edge_setup(&mock.url).start().await;

        let range = edge
            .client()
            .range(ID, "bytes=100-199")
            .await
            .expect(range_status);
        if range_status == 206 {
            assert_eq!(range.body, data[100..200]);
            assert_eq!(range.header("glimpse-verified"), Some("no"));
        } else {
            assert!(range.text().contains("edge.unverified"), "{record_status}");
        }

        // The client can verify a whole download itself.
        assert_eq!(edge.client().download(ID).await.expect(200).body, data);
    }
}
