//! Tests `web-download` against the behavior of real web servers: content codings, frequent disconnects, mirrors, rate
//! limits and redirects.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use glimpse_tests::{Client, Persona, Setup, random_bytes, read_request_head, sha512_hex};
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::{io::AsyncWriteExt, net::TcpListener};

use super::{wait_until_nothing_stored, web_download_request};
use crate::transfer::plugins::gzip;

/// A server that sends the next scripted response on each connection and records the requests.
struct ScriptedServer {
    port: u16,
    requests: Arc<Mutex<Vec<String>>>,
}

impl ScriptedServer {
    /// Starts the server. `{port}` in a response's headers is replaced by the server's own port.
    async fn start(responses: Vec<(String, Vec<u8>)>) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        let requests = Arc::new(Mutex::new(Vec::new()));
        let recorded = Arc::clone(&requests);
        tokio::spawn(async move {
            for (head, body) in responses {
                let (mut socket, _) = listener.accept().await.unwrap();
                let request = read_request_head(&mut socket).await.unwrap();
                recorded.lock().push(request);
                let head = head.replace("{port}", &port.to_string());
                // The node may close the connection as soon as it has read the headers.
                socket
                    .write_all(&[head.into_bytes(), body].concat())
                    .await
                    .ok();
            }
        });
        Self { port, requests }
    }

    fn url(&self) -> String {
        format!("http://127.0.0.1:{}/image", self.port)
    }
}

/// Builds a response that announces the full length of `data` but sends only the first `sent` bytes. Each header in
/// `headers` must end with CRLF.
fn truncated_response(status: u16, headers: &str, data: &[u8], sent: usize) -> (String, Vec<u8>) {
    let length = data.len();
    let head = format!(
        "HTTP/1.1 {status} X\r\nConnection: close\r\nContent-Length: {length}\r\n{headers}\r\n"
    );
    (head, data[..sent.min(length)].to_vec())
}

fn complete_response(headers: &str, data: &[u8]) -> (String, Vec<u8>) {
    truncated_response(200, headers, data, usize::MAX)
}

/// Imports an image from `url` and returns the finished task and the image's data.
async fn import_from(client: &Client, attributes: Value, url: &str) -> (Value, Vec<u8>) {
    let id = client.create_queued(attributes).await;
    client.import_url(&id, url).await.expect(202);
    let task = client.wait_for_task(&id).await;
    (task, client.download(&id).await.body.to_vec())
}

#[tokio::test]
async fn content_encoding_is_decoded_unless_declared_compressed() {
    let node = Setup::new().allowing_loopback().start().await;
    let client = node.client_of(&Persona::member("alpha"));
    let disk = random_bytes(3 << 20, 1).to_vec();
    let packed = gzip(&disk);
    for (container, expected) in [
        ("bare", &disk),
        ("aki", &disk),
        ("compressed", &packed),
        ("ari", &packed),
        ("docker", &packed),
        ("ova", &packed),
    ] {
        let server = ScriptedServer::start(vec![complete_response(
            "Content-Encoding: GZIP\r\n",
            &packed,
        )])
        .await;
        let attributes = json!({"container_format": container});
        let (task, data) = import_from(&client, attributes, &server.url()).await;
        assert!(data == *expected, "{container}: {task}");
    }
}

#[tokio::test]
async fn decompression_ratio_limit_ignores_announced_length() {
    // The attempts to resume outlast the decoding.
    let node = Setup::new()
        .allowing_loopback()
        .set("import.decompression.max_ratio", 100)
        .set("outbound.resumes", 8)
        .start()
        .await;
    let client = node.client_of(&Persona::member("alpha"));
    let member = gzip(&vec![0; 1 << 20]);
    // The source announces enough bytes for 80 MiB to be within the limit.
    let announced = member.repeat(2000);
    let headers = "Content-Encoding: gzip\r\nETag: \"a\"\r\n";
    let cut = truncated_response(200, headers, &announced, 80 * member.len());
    let server = ScriptedServer::start(vec![cut]).await;
    let (task, _) = import_from(&client, json!({}), &server.url()).await;
    let message = task["message"].as_str().unwrap();
    assert!(message.contains("max_ratio"), "{task}");
}

#[tokio::test]
async fn undecodable_web_download_fails_with_reason() {
    let node = Setup::new().allowing_loopback().start().await;
    let client = node.client_of(&Persona::member("alpha"));
    let packed = gzip(&random_bytes(100_000, 1));
    for (response, reason) in [
        (complete_response("", &packed), "import.plugins"),
        (
            complete_response("Content-Encoding: br\r\n", b"data"),
            "br is not supported",
        ),
        (
            complete_response("Content-Encoding: gzip\r\n", &packed[..50_000]),
            "damaged",
        ),
    ] {
        let server = ScriptedServer::start(vec![response]).await;
        let (task, _) = import_from(&client, json!({}), &server.url()).await;
        assert_eq!(task["status"], "failure", "{reason}");
        assert!(task["message"].as_str().unwrap().contains(reason), "{task}");
        wait_until_nothing_stored(&node).await;
    }
}

#[tokio::test]
async fn fetch_resumes_while_making_progress() {
    let node = Setup::new()
        .allowing_loopback()
        .set("outbound.resumes", 1)
        .start()
        .await;
    let client = node.client_of(&Persona::member("alpha"));
    let disk = random_bytes(500_000, 1).to_vec();
    let mut responses = vec![truncated_response(200, "ETag: \"a\"\r\n", &disk, 100_000)];
    for at in [100_000, 200_000, 300_000, 400_000] {
        let headers = format!("ETag: \"a\"\r\nContent-Range: bytes {at}-499999/500000\r\n");
        responses.push(truncated_response(206, &headers, &disk[at..], 100_000));
    }
    let server = ScriptedServer::start(responses).await;
    let (task, data) = import_from(&client, json!({}), &server.url()).await;
    assert!(data == disk, "{task}");
}

#[tokio::test]
async fn tiny_responses_do_not_reset_resume_limit() {
    let node = Setup::new()
        .allowing_loopback()
        .set("outbound.resumes", 2)
        .start()
        .await;
    let client = node.client_of(&Persona::member("alpha"));
    let disk = [1; 10];
    let mut responses = vec![truncated_response(200, "ETag: \"a\"\r\n", &disk, 1)];
    for at in 1..disk.len() {
        let headers = format!("ETag: \"a\"\r\nContent-Range: bytes {at}-9/10\r\n");
        responses.push(truncated_response(206, &headers, &disk[at..], 1));
    }
    let server = ScriptedServer::start(responses).await;
    let (task, _) = import_from(&client, json!({}), &server.url()).await;
    assert_eq!(task["status"], "failure", "{task}");
    assert_eq!(server.requests.lock().len(), 3);
}

#[tokio::test]
async fn fetch_that_cannot_resume_starts_over() {
    let (old, new) = (random_bytes(300_000, 1), random_bytes(200_000, 2));
    let mirror = complete_response("ETag: \"b\"\r\n", &new);
    // With a plugin, the data goes to staging first.
    for plugin in ["no_op", "image_decompression"] {
        let node = Setup::new()
            .allowing_loopback()
            .set("import.plugins", vec![plugin.to_owned()])
            .start()
            .await;
        let client = node.client_of(&Persona::member("alpha"));
        let cut = |headers: &str| truncated_response(200, headers, &old, 100_000);
        for responses in [
            vec![cut("ETag: \"a\"\r\n"), mirror.clone(), mirror.clone()],
            vec![cut(""), mirror.clone()],
        ] {
            let server = ScriptedServer::start(responses).await;
            let (task, data) = import_from(&client, json!({}), &server.url()).await;
            assert!(data == new.to_vec(), "{plugin}: {task}");
        }
    }
}

#[tokio::test]
async fn fetch_honors_retry_after() {
    let node = Setup::new()
        .allowing_loopback()
        .set("outbound.max_retry_after", "100ms")
        .start()
        .await;
    let client = node.client_of(&Persona::member("alpha"));
    let by_date =
        "Date: Sun, 06 Nov 1994 08:49:37 GMT\r\nRetry-After: Sun, 06 Nov 1994 08:49:38 GMT\r\n";
    let responses = vec![
        truncated_response(429, "Retry-After: 1\r\n", b"", 0),
        truncated_response(503, by_date, b"", 0),
        complete_response("", b"disk"),
    ];
    let server = ScriptedServer::start(responses).await;
    let started_at = Instant::now();
    let (task, data) = import_from(&client, json!({}), &server.url()).await;
    assert_eq!(data, b"disk", "{task}");
    assert!(started_at.elapsed() >= Duration::from_secs(2));
}

#[tokio::test]
async fn long_retry_after_is_capped() {
    let node = Setup::new()
        .allowing_loopback()
        .set("outbound.max_retry_after", "100ms")
        .set("import.max_retry_after", "1s")
        .start()
        .await;
    let client = node.client_of(&Persona::member("alpha"));
    let busy = truncated_response(429, "Retry-After: 3600\r\n", b"", 0);
    let server = ScriptedServer::start(vec![busy, complete_response("", b"disk")]).await;
    let started_at = Instant::now();
    let (task, data) = import_from(&client, json!({}), &server.url()).await;
    assert_eq!(data, b"disk", "{task}");
    assert!(started_at.elapsed() >= Duration::from_secs(1));
}

#[tokio::test]
async fn credentials_follow_redirect_to_same_origin_only() {
    let node = Setup::new().allowing_loopback().start().await;
    let client = node.client_of(&Persona::member("alpha"));
    let other = ScriptedServer::start(vec![complete_response("", b"disk")]).await;
    let redirect = |to: &str| truncated_response(302, &format!("Location: {to}\r\n"), b"", 0);
    let responses = vec![
        redirect("/relative"),
        redirect("http://127.0.0.1:{port}/absolute"),
        redirect(&other.url()),
    ];
    let first = ScriptedServer::start(responses).await;
    let url = first.url().replace("//", "//user:secret@");
    let (task, data) = import_from(&client, json!({}), &url).await;
    assert_eq!(data, b"disk", "{task}");
    let authorized = |server: &ScriptedServer| {
        let requests = server.requests.lock();
        requests
            .iter()
            .filter(|request| request.contains("Basic dXNlcjpzZWNyZXQ="))
            .count()
    };
    assert_eq!((authorized(&first), authorized(&other)), (3, 0));
}

#[tokio::test]
async fn checksum_may_be_of_encoded_or_decoded_bytes() {
    let node = Setup::new().allowing_loopback().start().await;
    let client = node.client_of(&Persona::member("alpha"));
    let disk = random_bytes(100_000, 1).to_vec();
    let packed = gzip(&disk);
    let digests = [sha512_hex(&packed), sha512_hex(&disk), "0".repeat(128)];
    for (digest, is_right) in digests.iter().zip([true, true, false]) {
        // The first response breaks off, so the download starts over.
        let headers = "Content-Encoding: gzip\r\n";
        let cut = truncated_response(200, headers, &packed, 50_000);
        let whole = complete_response(headers, &packed);
        let server = ScriptedServer::start(vec![cut, whole.clone(), whole]).await;
        let id = client.create_queued(json!({})).await;
        let mut request = web_download_request(&server.url());
        request["method"]["checksum"] = json!(digest);
        client.import(&id, request).await.expect(202);

        let task = client.wait_for_task(&id).await;
        if is_right {
            assert!(client.download(&id).await.body == disk, "{task}");
        } else {
            let message = task["message"].as_str().unwrap();
            assert!(
                digests.iter().all(|digest| message.contains(digest)),
                "{task}"
            );
        }
    }
}
