//! Tests for failing locations. Clients immediately get an error with the cause, the store is not flooded with retries,
//! and another copy is used if there is one.

use bytes::Bytes;
use glimpse_tests::{Client, Origin, Setup, random_bytes, wait_until};

use crate::storage::http_store::start_with_long_timeout;

const MIB: usize = 1 << 20;

/// Requests 100 ranges in the second chunk and asserts that each fails with a 503 that mentions `cause`.
async fn assert_ranges_fail(client: &Client, id: &str, cause: &str) {
    for number in 0..100 {
        let from = MIB + 1000 * number;
        let range = format!("bytes={from}-{}", from + 9);
        let text = client.range(id, &range).await.expect(503).text();
        assert!(text.contains(cause), "{number}: {text}");
    }
}

#[tokio::test]
async fn failing_origin_is_not_flooded() {
    let node = start_with_long_timeout(Setup::new()).await;
    let origin = Origin::start().await;
    let client = node.client();
    let data = random_bytes(2 * MIB + 7, 1);
    for (name, cause, left) in [
        ("gone", "no such object", None),
        ("short", "damaged", Some(data.slice(..MIB))),
        ("other", "damaged", Some(random_bytes(2 * MIB + 7, 2))),
    ] {
        origin.put(name, &data);
        let id = client
            .create_with_location(&origin.faulty_url("ok", name))
            .await;
        assert!(client.download(&id).await.expect(200).body == data);
        client.delete("/v2/cache").await.expect(204);
        match &left {
            Some(left) => origin.put(name, left),
            None => origin.remove(name),
        }
        let before = origin.request_targets().len();
        assert_ranges_fail(&client, &id, cause).await;
        let requests = origin.request_targets().len() - before;
        // Corrupt data is read three times per attempt.
        let most = if name == "other" { 60 } else { 30 };
        assert!(
            (1..=most).contains(&requests),
            "{name}: {requests} requests"
        );
        origin.put(name, &data);
        wait_until("the image is served again", async || {
            let response = client.range(&id, "bytes=1048576-1048585").await;
            response.status == 206 && response.body == data[MIB..MIB + 10]
        })
        .await;
    }
}

#[tokio::test]
async fn intact_copy_is_preferred_after_corruption() {
    let node = start_with_long_timeout(Setup::new()).await;
    let origin = Origin::start().await;
    let client = node.client();
    let data: Bytes = random_bytes(24 * MIB, 3);
    origin.put("bad", &data);
    origin.put("good", &data);
    let id = client
        .create_with_location(&origin.faulty_url("ok", "bad"))
        .await;
    assert!(client.download(&id).await.expect(200).body == data);
    client
        .add_location(&id, &origin.faulty_url("ok", "good"))
        .await
        .expect(200);
    origin.put("bad", random_bytes(24 * MIB, 4));
    client.delete("/v2/cache").await.expect(204);
    let before = origin.request_targets().len();
    assert!(client.download(&id).await.expect(200).body == data);
    let seen = origin.request_targets().split_off(before);
    let bad = seen.iter().filter(|url| url.ends_with("bad")).count();
    assert!((1..=18).contains(&bad), "{bad} of 24 chunks");
}
