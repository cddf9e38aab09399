//! Tests pipelining, framing, timeouts and the drain on a connection that is kept open.

use glimpse_tests::{Client, Node, Setup, TestCertificate};

use super::reader::{MIB, RANGE, Reader, any_image, wait_for_no_connection};

#[tokio::test]
async fn pipelined_requests_get_their_responses_in_order() {
    let node = Node::start().await;
    let (id, data) = any_image(&node).await;
    let mut reader = Reader::for_download(&node, &id, "").await;
    // More than one read's worth of requests, among them others and some with a body.
    let other = "POST /v2/images HTTP/1.1\r\nhost: a\r\ncontent-type: application/json\r\n\
                 content-length: 2\r\n\r\n{}";
    let is_other = |number: usize| number % 100 == 7;
    let requests = (0..300).map(|number| {
        if is_other(number) {
            other.to_owned()
        } else {
            reader.request(&format!("bytes={number}-{}", number + 9))
        }
    });
    let requests: String = requests.collect();
    assert!(reader.connection.send(requests).await);
    for number in 0..300 {
        let response = reader.receive().await;
        if is_other(number) {
            assert_eq!(response.status, 201)
        } else {
            assert_eq!(response.body, data[number..number + 10])
        }
    }
}

#[tokio::test]
async fn request_may_be_split_across_writes() {
    let node = Node::start().await;
    let (id, data) = any_image(&node).await;
    let mut reader = Reader::for_download(&node, &id, "").await;
    let request = reader.request(RANGE);
    for at in [
        1,
        20,
        request.len() - 6,
        request.len() - 2,
        request.len() - 1,
    ] {
        reader.get_ok().await;
        let received = node.metric("http_received_bytes_total").await;
        assert!(reader.connection.send(&request[..at]).await);
        node.wait_for_metric("http_received_bytes_total", |value| value > received)
            .await;
        assert!(reader.exchange(&request[at..]).await.body == data[100..4196]);
        let total = node.metric("http_received_bytes_total").await;
        assert_eq!(total, received + request.len() as f64);
    }
}

#[tokio::test]
async fn repeated_requests_respect_http_framing() {
    let node = Node::start().await;
    let (id, _) = any_image(&node).await;
    let mut reader = Reader::for_download(&node, &id, "").await;
    reader.get_ok().await;
    let body = reader.request(RANGE);
    reader.headers = format!("Content-Length: {}\r\nConnection: close\r\n", body.len());
    let request = reader.request(RANGE) + &body;
    assert_eq!(reader.exchange(&request).await.status, 400);
    assert!(reader.connection.read_to_end().await.is_empty());

    for (from, to) in [
        ("Host: a", "Host: a\r\nConnection: close"),
        ("HTTP/1.1", "HTTP/1.0"),
    ] {
        let mut reader = Reader::for_download(&node, &id, "").await;
        reader.get().await;
        let request = reader.request(RANGE).replace(from, to);
        assert_eq!(reader.exchange(&request.repeat(2)).await.status, 206);
        assert!(reader.connection.read_to_end().await.is_empty());
    }
}

#[tokio::test]
async fn ranges_are_repeated_over_tls() {
    let setup = Setup::on_disk();
    let certificate = TestCertificate::generate();
    let setup = setup.set("cache.memory", 0).with_tls(&certificate);
    let node = setup.start().await;
    let client = Client::with_tls(&format!("https://{}", node.address()), &certificate, None);
    let (id, data) = client.create_random(2 * MIB, 3).await;
    for start in (0..MIB).step_by(MIB / 32) {
        let response = client
            .range(&id, &format!("bytes={start}-{}", start + MIB - 1))
            .await;
        assert!(response.expect(206).body == data[start..start + MIB]);
    }
    client.show(&id).await.expect(200);
}

#[tokio::test]
async fn only_idle_connections_time_out() {
    let node = Setup::new()
        .set("limits.header_timeout", "2s")
        .start()
        .await;
    let (id, _) = any_image(&node).await;
    let mut busy = Reader::for_download(&node, &id, "").await;
    busy.get_ok().await;
    let mut idle = Reader::for_download(&node, &id, "").await;
    idle.get_ok().await;
    tokio::select! {
        unread = idle.connection.read_to_end() => assert!(unread.is_empty()),
        () = async { while busy.get().await.status == 206 {} } => panic!("a request of the busy connection failed"),
    }
}

#[tokio::test]
async fn idle_connection_timeout_counts_as_failure() {
    const FAILED: &str = "http_failed_connections_total";
    let setup = Setup::new().set("limits.header_timeout", "2s");
    let node = setup.start().await;
    let (id, _) = any_image(&node).await;
    wait_for_no_connection(&node).await;
    let failed = node.metric(FAILED).await;
    let mut usual = Reader::for_download(&node, &id, "").await;
    usual.get().await;
    let mut repeating = Reader::for_download(&node, &id, "").await;
    repeating.get_ok().await;
    let requests = node.metric("http_requests_total").await;
    assert!(usual.connection.read_to_end().await.is_empty());
    assert!(repeating.connection.read_to_end().await.is_empty());
    node.wait_for_metric(FAILED, |value| value == failed + 2.0)
        .await;
    assert_eq!(node.metric("http_requests_total").await, requests);
}

#[tokio::test]
async fn client_disconnect_is_not_counted_as_failure() {
    let node = Node::start().await;
    let (id, _) = any_image(&node).await;
    let mut reader = Reader::for_download(&node, &id, "").await;
    reader.get_ok().await;
    drop(reader);
    wait_for_no_connection(&node).await;
    assert_eq!(node.metric("http_failed_connections_total").await, 0.0);
}

#[tokio::test]
async fn drain_closes_connections_gracefully() {
    let setup = Setup::new()
        .set("limits.header_timeout", "10m")
        .set("limits.idle_grace", "2s");
    let mut node = setup.start().await;
    let (id, _) = any_image(&node).await;
    let mut idle = Reader::for_download(&node, &id, "").await;
    let mut busy = Reader::for_download(&node, &id, "").await;
    idle.get_ok().await;
    busy.get_ok().await;
    node.terminate();
    loop {
        let response = busy.get().await;
        assert_eq!(response.status, 206);
        if response.header("connection") == Some("close") {
            break;
        }
    }
    assert!(idle.connection.read_to_end().await.is_empty());
    assert!(node.wait_for_exit().await.success());
}

#[tokio::test]
async fn only_fully_stalled_reader_is_disconnected() {
    // Far more than the socket buffers hold.
    const COUNT: usize = 48;
    let setup = Setup::new()
        .set("limits.header_timeout", "10m")
        .set("limits.slow_client_timeout", "2s");
    let node = setup.start().await;
    let (id, data) = any_image(&node).await;
    let mut reader = Reader::for_download(&node, &id, "").await;
    let requests = reader
        .request(&format!("bytes=5-{}", MIB + 4))
        .repeat(COUNT);
    reader.get_ok().await;
    assert!(reader.connection.send(&requests).await);
    assert!(reader.connection.read_slowly().await);
    for _ in 0..COUNT {
        assert!(reader.receive().await.body == data[5..MIB + 5]);
    }
    assert!(reader.connection.send(&requests).await);
    wait_for_no_connection(&node).await;
}
