//! Tests for resumable uploads (draft-ietf-httpbis-resumable-upload): `Upload-Complete` on `PUT .../file`, and
//! `/v2/images/{id}/uploads/{upload}`.

use bytes::Bytes;
use futures_util::{future::join_all, stream};
use glimpse_tests::{
    Client, Node, Persona, RawConnection, Setup, TestRequest, TestResponse, md5_hex, random_bytes,
    wait_until,
};
use serde_json::json;

const MIB: usize = 1 << 20;

/// Builds the `PUT .../file` request that starts a resumable upload.
fn start_request(client: &Client, id: &str, complete: &str) -> TestRequest {
    client
        .upload_request(id)
        .header("upload-complete", complete)
}

/// Returns the path from the response's `Location` header.
fn upload_path(response: &TestResponse) -> String {
    let location = response.header("location").expect("a Location");
    let path = location.find("/v2/").expect("a path of the API");
    location[path..].to_owned()
}

/// Starts a resumable upload without any data and returns its path.
async fn start_empty_upload(client: &Client, id: &str) -> String {
    upload_path(&start_request(client, id, "?0").send().await.expect(201))
}

fn append_request(client: &Client, path: &str, offset: usize, complete: &str) -> TestRequest {
    client
        .call("PATCH", path)
        .header("content-type", "application/partial-upload")
        .header("upload-offset", &offset.to_string())
        .header("upload-complete", complete)
}

async fn upload_state(client: &Client, path: &str) -> (usize, bool) {
    let response = client.call("HEAD", path).send().await.expect(204);
    assert_eq!(response.header("cache-control"), Some("no-store"));
    assert!(response.header("upload-limit").is_some());
    let offset = response.header("upload-offset").expect("an offset");
    let complete = response.header("upload-complete") == Some("?1");
    (offset.parse().expect("a number"), complete)
}

async fn assert_active(client: &Client, id: &str, data: &Bytes) {
    let image = client.record(id).await;
    assert_eq!(image["status"], "active", "{image}");
    assert_eq!(image["size"], data.len());
    assert_eq!(image["checksum"], md5_hex(data));
    assert!(client.download(id).await.expect(200).body == *data);
}

/// Asserts that the image is `queued` again and that none of the uploaded data remains.
async fn assert_nothing_left(node: &Node, client: &Client, id: &str) {
    client.wait_for_status(id, "queued").await;
    assert_eq!(client.show(id).await.json()["size"], json!(null));
    assert_eq!(
        (node.staged_files().len(), node.stored_files().len()),
        (0, 0)
    );
}

#[tokio::test]
async fn uploaded_parts_form_complete_image() {
    let node = Setup::new().add_file_store("b").start().await;
    let client = node.client();
    let data = random_bytes(3 * MIB + 17, 1);
    let id = client.create_queued(json!({})).await;
    let first = start_request(&client, &id, "?0")
        .header("upload-length", &data.len().to_string())
        .header("x-image-meta-store", "b")
        .body(data.slice(..MIB));
    let first = first.send().await.expect(201);
    assert_eq!(first.header("upload-offset"), Some("1048576"));
    assert_eq!(first.header("upload-complete"), Some("?0"));
    assert_eq!(client.show(&id).await.field("status"), "saving");
    let path = upload_path(&first);
    assert_eq!(upload_state(&client, &path).await, (MIB, false));
    let head = client.get(&path).await.expect(204);
    assert_eq!(head.header("upload-length"), Some("3145745"));
    assert_eq!(head.header("content-location"), Some(&*path));
    let second = append_request(&client, &path, MIB, "?0").body(data.slice(MIB..MIB + 5));
    let second = second.send().await.expect(204);
    assert_eq!(second.header("upload-complete"), Some("?0"));
    assert_eq!(second.header("upload-offset"), Some("1048581"));
    let rest = stream::iter([data.slice(MIB + 5..2 * MIB), data.slice(2 * MIB..)]);
    let last = append_request(&client, &path, MIB + 5, "?1").stream(rest);
    let last = last.send().await.expect(204);
    assert_eq!(last.header("upload-complete"), Some("?1"));
    assert_active(&client, &id, &data).await;
    assert_eq!(client.show(&id).await.field("stores"), "b");
    assert_eq!(node.staged_files().len(), 0);
}

#[tokio::test]
async fn single_request_can_complete_upload() {
    let node = Node::start().await;
    let client = node.client();
    let data = random_bytes(2 * MIB + 1, 2);
    let whole = client.create_queued(json!({})).await;
    let response = start_request(&client, &whole, "?1")
        .body(data.clone())
        .send()
        .await;
    assert_eq!(response.expect(204).header("upload-complete"), Some("?1"));
    assert_active(&client, &whole, &data).await;
    let empty = client.create_queued(json!({})).await;
    let path = start_empty_upload(&client, &empty).await;
    append_request(&client, &path, 0, "?1")
        .send()
        .await
        .expect(204);
    assert_active(&client, &empty, &Bytes::new()).await;
    // A request is a plain upload if `Upload-Complete` is missing or invalid, or if it sends all the data under a
    // different version of the draft.
    for (name, value) in [
        ("upload-complete", "yes"),
        ("upload-draft-interop-version", "3"),
    ] {
        let plain = client.create_queued(json!({})).await;
        let call = client.upload_request(&plain).header(name, value);
        let call = match name {
            "upload-complete" => call,
            _ => call.header("upload-complete", "?1"),
        };
        let response = call.body("data").send().await.expect(204);
        assert_eq!(response.header("upload-complete"), None);
    }
}

#[tokio::test]
async fn resumable_upload_limits_are_advertised_and_enforced() {
    let node = Setup::new()
        .set("limits.image_size_cap", "8MiB")
        .set("limits.resumable_min_append", "1KiB")
        .set("limits.resumable_max_append", "2MiB")
        .set("limits.resumable_max_age", "1h")
        .start()
        .await;
    let client = node.client();
    let id = client.create_queued(json!({})).await;
    let response = client.call("OPTIONS", &format!("/v2/images/{id}/file"));
    assert_eq!(
        response.send().await.expect(200).header("upload-limit"),
        Some("max-size=8388608, min-append-size=1024, max-append-size=2097152, max-age=3600")
    );
    let small = start_request(&client, &id, "?0").body("small").send().await;
    assert!(small.expect(400).header("upload-limit").is_some());
    let large = start_request(&client, &id, "?1").body(random_bytes(2 * MIB + 1, 1));
    assert!(
        large
            .send()
            .await
            .expect(413)
            .header("upload-limit")
            .is_some()
    );
    let path = start_empty_upload(&client, &id).await;
    // When a part is too large, the bytes received before the limit was hit are kept.
    let pieces = (0..48).map(|at| random_bytes(MIB / 16, at));
    let large =
        append_request(&client, &path, 0, "?0").stream(stream::iter(pieces.collect::<Vec<_>>()));
    assert_eq!(
        large.send().await.expect(413).header("upload-complete"),
        Some("?0")
    );
    let (offset, complete) = upload_state(&client, &path).await;
    assert!(offset > MIB && offset <= 2 * MIB && !complete, "{offset}");
    // The last part may be small.
    append_request(&client, &path, offset, "?1")
        .body("x")
        .send()
        .await
        .expect(204);
}

#[tokio::test]
async fn interrupted_upload_resumes_at_offset() {
    let node = Node::start().await;
    let client = node.client();
    let data = random_bytes(2 * MIB, 3);
    let id = client.create_queued(json!({})).await;
    let mut connection = node
        .send_raw(format!(
            "PUT /v2/images/{id}/file HTTP/1.1\r\nhost: a\r\nupload-complete: ?1\r\n\
             content-type: application/octet-stream\r\ncontent-length: {}\r\n\r\n",
            data.len()
        ))
        .await;
    connection.send(&data[..MIB + 3]).await;
    connection.shutdown_write().await;
    assert!(connection.wait_for_close().await);
    // The client never received the upload's URL, so it uses `current`.
    let path = format!("/v2/images/{id}/uploads/current");
    assert_eq!(upload_state(&client, &path).await, (MIB + 3, false));
    let rest = append_request(&client, &path, MIB + 3, "?1").body(data.slice(MIB + 3..));
    rest.send().await.expect(204);
    assert_active(&client, &id, &data).await;
}

#[tokio::test]
async fn interim_response_announces_upload_url() {
    let node = Node::start().await;
    let client = node.client();
    for round in 0..20 {
        let id = client.create_queued(json!({})).await;
        let mut connection = RawConnection::connect(&node.address()).await;
        let head = format!(
            "PUT /v2/images/{id}/file HTTP/1.1\r\nhost: a\r\nupload-complete: ?1\r\n\
             content-type: application/octet-stream\r\ncontent-length: 4\r\n"
        );
        // Pipeline the upload right behind another request, so that the interim response has to follow that request's
        // response.
        connection
            .send("GET /v2/schemas/image HTTP/1.1\r\nhost: a\r\n\r\n")
            .await;
        connection
            .send(format!(
                "{head}upload-draft-interop-version: 8\r\nexpect: 100-continue\r\n\r\n"
            ))
            .await;
        let schema = connection
            .read_head()
            .await
            .expect("an answer")
            .to_lowercase();
        let length = schema.split("content-length: ").nth(1).expect("a length");
        let length = length
            .split("\r\n")
            .next()
            .and_then(|digits| digits.parse().ok());
        connection.read_body(length.expect("a number")).await;
        let interim = connection.read_head().await.expect("an interim answer");
        assert!(interim.starts_with("HTTP/1.1 104 "), "{interim}");
        let place = interim
            .split("/v2/")
            .nth(1)
            .and_then(|rest| rest.split("\r\n").next());
        let path = format!("/v2/{}", place.expect("a place"));
        let go_on = connection.read_head().await.expect("an interim answer");
        assert!(go_on.starts_with("HTTP/1.1 100 "), "{go_on}");
        if round % 2 == 0 {
            connection.send("da").await;
            drop(connection);
            wait_until("the upload to be gone on with", async || {
                let (offset, _) = upload_state(&client, &path).await;
                let rest =
                    append_request(&client, &path, offset, "?1").body("data"[offset..].to_owned());
                rest.send().await.status == 204
            })
            .await;
        } else {
            connection.send("data").await;
            let last = connection.read_head().await.expect("an answer");
            assert!(last.starts_with("HTTP/1.1 204 "), "{last}");
        }
        assert_active(&client, &id, &Bytes::from_static(b"data")).await;
    }
}

#[tokio::test]
async fn upload_offset_query_aborts_stalled_append() {
    let node = Node::start().await;
    let client = node.client();
    let id = client.create_queued(json!({})).await;
    let path = start_empty_upload(&client, &id).await;
    let mut stalled = node
        .send_raw(format!(
            "PATCH {path} HTTP/1.1\r\nhost: a\r\nupload-complete: ?1\r\nupload-offset: 0\r\n\
             content-type: application/partial-upload\r\ncontent-length: 10\r\n\r\nabc"
        ))
        .await;
    let data = Bytes::from_static(b"abcdefghij");
    // Retry like a client whose connection was cut, which cannot know whether its last request has arrived yet.
    wait_until("the upload to be gone on with", async || {
        let (offset, _) = upload_state(&client, &path).await;
        let rest = append_request(&client, &path, offset, "?1").body(data.slice(offset..));
        rest.send().await.status == 204
    })
    .await;
    let head = stalled.read_head().await.unwrap_or_default();
    assert!(head.starts_with("HTTP/1.1 409"), "{head}");
    assert_active(&client, &id, &data).await;
}

#[tokio::test]
async fn one_concurrent_append_wins() {
    let node = Node::start().await;
    let client = node.client();
    for round in 0..5 {
        let data = random_bytes(2 * MIB + 7, round);
        let id = client.create_queued(json!({})).await;
        let path = start_empty_upload(&client, &id).await;
        let all = (0..6).map(|_| {
            append_request(&client, &path, 0, "?1")
                .body(data.clone())
                .send()
        });
        let mut statuses: Vec<u16> = join_all(all).await.iter().map(|a| a.status).collect();
        statuses.sort_unstable();
        assert_eq!(statuses, [204, 409, 409, 409, 409, 409]);
        assert_active(&client, &id, &data).await;
    }
}

#[tokio::test]
async fn inconsistent_append_requests_are_rejected() {
    let node = Node::start().await;
    let client = node.client();
    let data = random_bytes(100, 4);
    let id = client.create_queued(json!({})).await;
    let first = start_request(&client, &id, "?0").header("upload-length", "100");
    let path = upload_path(&first.body(data.slice(..10)).send().await.expect(201));

    let wrong = append_request(&client, &path, 9, "?0")
        .body("x")
        .send()
        .await
        .expect(409);
    assert_eq!(
        wrong.header("content-type"),
        Some("application/problem+json")
    );
    assert_eq!(wrong.header("upload-offset"), Some("10"));
    assert_eq!(wrong.header("upload-complete"), Some("?0"));
    let problem = wrong.json();
    assert_eq!(
        problem["type"],
        "https://iana.org/assignments/http-problem-types#mismatching-upload-offset"
    );
    assert_eq!(
        (&problem["expected-offset"], &problem["provided-offset"]),
        (&json!(10), &json!(9))
    );

    for (complete, length, bytes) in [("?0", "101", 1), ("?1", "100", 89), ("?0", "100", 91)] {
        let call = append_request(&client, &path, 10, complete).header("upload-length", length);
        let refused = call.body(random_bytes(bytes, 1)).send().await.expect(400);
        assert_eq!(
            refused.json()["type"],
            "https://iana.org/assignments/http-problem-types#inconsistent-upload-length"
        );
    }
    let bare = || {
        client
            .call("PATCH", &path)
            .header("content-type", "application/partial-upload")
    };
    bare()
        .header("upload-complete", "?0")
        .body("x")
        .send()
        .await
        .expect(400);
    bare()
        .header("upload-offset", "10")
        .body("x")
        .send()
        .await
        .expect(400);
    let typeless = client.call("PATCH", &path).header("upload-offset", "10");
    let typeless = typeless
        .header("upload-complete", "?0")
        .body("x")
        .send()
        .await;
    assert_eq!(
        typeless.expect(415).header("accept-patch"),
        Some("application/partial-upload")
    );
    let other = format!("/v2/images/{id}/uploads/{:032x}", 7);
    for path in [other, format!("/v2/images/{id}/uploads/x")] {
        client.call("HEAD", &path).send().await.expect(404);
        append_request(&client, &path, 10, "?0")
            .body("x")
            .send()
            .await
            .expect(404);
        client.delete(&path).await.expect(404);
    }
    let stale = append_request(&client, &path, 10, "?0").header("if-match", "\"1\"");
    stale.body("x").send().await.expect(412);
    let stale = client.call("DELETE", &path).header("if-match", "\"1\"");
    stale.send().await.expect(412);
    client.upload(&id, "plain").await.expect(409);
    start_request(&client, &id, "?0").send().await.expect(409);
    let old = client.create_queued(json!({})).await;
    let old = start_request(&client, &old, "?0").header("upload-draft-interop-version", "3");
    old.body("x").send().await.expect(400);

    assert_eq!(upload_state(&client, &path).await, (10, false));
    let rest = append_request(&client, &path, 10, "?1").body(data.slice(10..));
    rest.send().await.expect(204);
    assert_active(&client, &id, &data).await;
    start_request(&client, &id, "?0").send().await.expect(409);
}

#[tokio::test]
async fn exceeding_declared_length_ends_upload() {
    let node = Node::start().await;
    let client = node.client();
    let id = client.create_queued(json!({})).await;
    let first = start_request(&client, &id, "?0")
        .header("upload-length", "10")
        .send();
    let path = upload_path(&first.await.expect(201));
    let pieces = stream::iter([Bytes::from_static(b"12345"), Bytes::from_static(b"678901")]);
    let over = append_request(&client, &path, 0, "?0")
        .stream(pieces)
        .send()
        .await;
    assert_eq!(over.expect(400).header("upload-complete"), Some("?1"));
    assert_nothing_left(&node, &client, &id).await;
}

#[tokio::test]
async fn lost_final_response_is_repeated() {
    let node = Node::start().await;
    let client = node.client();
    let good = client.create_queued(json!({})).await;
    let path = start_empty_upload(&client, &good).await;
    append_request(&client, &path, 0, "?1")
        .body("data")
        .send()
        .await
        .expect(204);
    assert_eq!(upload_state(&client, &path).await, (4, true));
    let again = append_request(&client, &path, 4, "?1")
        .send()
        .await
        .expect(204);
    assert_eq!(again.header("upload-complete"), Some("?1"));
    // The upload is complete, so further changes conflict.
    append_request(&client, &path, 4, "?1")
        .body("more")
        .send()
        .await
        .expect(409);
    append_request(&client, &path, 0, "?1")
        .body("data")
        .send()
        .await
        .expect(409);
    client.delete(&path).await.expect(409);
    assert_active(&client, &good, &Bytes::from_static(b"data")).await;

    let bad = client.create_queued(json!({"disk_format": "qcow2"})).await;
    let path = start_empty_upload(&client, &bad).await;
    let refused = append_request(&client, &path, 0, "?1")
        .body(random_bytes(MIB, 1))
        .send()
        .await;
    assert_eq!(refused.expect(415).header("upload-complete"), Some("?1"));
    assert_eq!(upload_state(&client, &path).await, (MIB, true));
    let again = append_request(&client, &path, MIB, "?1")
        .send()
        .await
        .expect(415);
    assert_eq!(again.header("upload-complete"), Some("?1"));
    client.wait_for_status(&bad, "queued").await;
    client.download(&bad).await.expect(204);
    // There is no `current` upload, so a client without the upload's URL starts over.
    let current = format!("/v2/images/{bad}/uploads/current");
    client.call("HEAD", &current).send().await.expect(404);
    assert_eq!(
        (node.staged_files().len(), node.stored_files().len()),
        (0, 1)
    );
    // A new attempt creates a new upload with a different URL.
    let next = start_empty_upload(&client, &bad).await;
    client.call("HEAD", &path).send().await.expect(404);
    assert_eq!(upload_state(&client, &next).await, (0, false));
}

#[tokio::test]
async fn cancelled_upload_leaves_no_data() {
    let node = Setup::trusted()
        .set("limits.user_storage_quota", "3MiB")
        .set("limits.reserve_step", "1MiB")
        .start()
        .await;
    let client = node.client_of(&Persona::member("alpha"));
    for round in 0..3 {
        let id = client.create_queued(json!({})).await;
        let first = start_request(&client, &id, "?0").header("upload-length", "3145728");
        let first = first
            .body(random_bytes(MIB, round))
            .send()
            .await
            .expect(201);
        // The declared length is reserved against the quota.
        let other = client.create_queued(json!({})).await;
        start_request(&client, &other, "?1")
            .body("x")
            .send()
            .await
            .expect(413);
        client.delete(&upload_path(&first)).await.expect(204);
        assert_nothing_left(&node, &client, &id).await;
        client
            .call("HEAD", &upload_path(&first))
            .send()
            .await
            .expect(404);
        client
            .upload(&id, random_bytes(3 * MIB, round))
            .await
            .expect(204);
        client.remove(&id).await.expect(204);
        node.wait_for_file_count(0).await;
    }
}

/// Covers OSSA-2015-003 for resumable uploads.
#[tokio::test]
async fn deleting_image_discards_resumable_upload() {
    let node = Setup::trusted()
        .set("limits.user_storage_quota", "3MiB")
        .start()
        .await;
    let client = node.client_of(&Persona::member("alpha"));
    for round in 0..4 {
        let id = client.create_queued(json!({})).await;
        let first = start_request(&client, &id, "?0").body(random_bytes(2 * MIB, round));
        let path = upload_path(&first.send().await.expect(201));
        let mut stalled = RawConnection::connect(&node.address()).await;
        if round % 2 == 1 {
            let head = Persona::member("alpha").headers().into_iter();
            let head: String = head
                .map(|(name, value)| format!("{name}: {value}\r\n"))
                .collect();
            stalled
                .send(format!(
                    "PATCH {path} HTTP/1.1\r\nhost: a\r\n{head}upload-complete: ?1\r\n\
                     upload-offset: 2097152\r\ncontent-type: application/partial-upload\r\n\
                     content-length: 10\r\n\r\nabc"
                ))
                .await;
        }
        client.remove(&id).await.expect(204);
        client.call("HEAD", &path).send().await.expect(404);
        node.wait_for_staged_count(0).await;
        // The whole quota becomes available again.
        let next = client.create_queued(json!({})).await;
        wait_until("the quota to be free", async || {
            let whole = client.upload(&next, random_bytes(3 * MIB, 9)).await;
            whole.status == 204
        })
        .await;
        client.remove(&next).await.expect(204);
        node.wait_for_file_count(0).await;
    }
}

#[tokio::test]
async fn abandoned_upload_expires() {
    let node = Setup::new()
        .set("limits.resumable_max_age", "2s")
        .start()
        .await;
    let client = node.client();
    let id = client.create_queued(json!({})).await;
    let path = start_empty_upload(&client, &id).await;
    append_request(&client, &path, 0, "?0")
        .body("data")
        .send()
        .await
        .expect(204);
    assert_nothing_left(&node, &client, &id).await;
    client.call("HEAD", &path).send().await.expect(404);
    client.upload(&id, "data").await.expect(204);
}

#[tokio::test]
async fn resuming_requires_upload_permission() {
    let node = Setup::trusted().start().await;
    let owner = node.client_of(&Persona::member("alpha"));
    let id = owner.create_queued(json!({"visibility": "shared"})).await;
    owner.share(&id, "beta").await.expect(200);
    let path = start_empty_upload(&owner, &id).await;
    let current = format!("/v2/images/{id}/uploads/current");
    for (persona, status) in [
        (Persona::member("gamma"), 404),
        (Persona::member("beta"), 403),
        (Persona::reader("alpha"), 403),
    ] {
        let other = node.client_of(&persona);
        for path in [&path, &current] {
            let head = other.call("HEAD", path).send().await.expect(status);
            assert_eq!(head.header("upload-offset"), None);
            append_request(&other, path, 0, "?1")
                .body("x")
                .send()
                .await
                .expect(status);
            other.delete(path).await.expect(status);
        }
        start_request(&other, &id, "?0")
            .body("x")
            .send()
            .await
            .expect(status);
    }
    // Another authorized caller may continue the upload.
    let colleague = node.client_of(&Persona::member("alpha"));
    append_request(&colleague, &path, 0, "?1")
        .body("data")
        .send()
        .await
        .expect(204);
    assert_active(&owner, &id, &Bytes::from_static(b"data")).await;
}

#[tokio::test]
async fn upload_limits_apply_across_parts() {
    let node = Setup::new()
        .set("limits.image_size_cap", "3MiB")
        .set("limits.reserve_step", "1MiB")
        .set("limits.resumable_uploads", 2)
        .set("import.staging_size", "4MiB")
        .start()
        .await;
    let client = node.client();
    let id = client.create_queued(json!({})).await;
    let long = start_request(&client, &id, "?0").header("upload-length", "3145729");
    long.send().await.expect(413);
    let path = start_empty_upload(&client, &id).await;
    append_request(&client, &path, 0, "?0")
        .body(random_bytes(2 * MIB, 1))
        .send()
        .await
        .expect(204);
    let over = append_request(&client, &path, 2 * MIB, "?1").body(random_bytes(MIB + 1, 1));
    assert_eq!(
        over.send().await.expect(413).header("upload-complete"),
        Some("?1")
    );
    assert_nothing_left(&node, &client, &id).await;
    // The limit on staging space.
    let first = start_request(&client, &id, "?0").header("upload-length", "3145728");
    let first = upload_path(&first.send().await.expect(201));
    let second = client.create_queued(json!({})).await;
    let full = start_request(&client, &second, "?0").header("upload-length", "1048577");
    full.send().await.expect(413);
    client.wait_for_status(&second, "queued").await;
    start_empty_upload(&client, &second).await;
    // The limit on the number of resumable uploads.
    let third = client.create_queued(json!({})).await;
    start_request(&client, &third, "?0")
        .send()
        .await
        .expect(503);
    client.delete(&first).await.expect(204);
    start_empty_upload(&client, &third).await;
}

#[tokio::test]
async fn acknowledged_parts_survive_kill() {
    let mut node = Setup::new()
        .set("limits.reserve_step", "1MiB")
        .start()
        .await;
    let client = node.client();
    let data = random_bytes(5 * MIB + 11, 5);
    let id = client.create_queued(json!({})).await;
    let first = start_request(&client, &id, "?0").body(data.slice(..MIB));
    let path = upload_path(&first.send().await.expect(201));
    // Kill the node between two parts, and then in the middle of a part.
    node.kill();
    node.restart().await;
    let client = node.client();
    assert_eq!(upload_state(&client, &path).await, (MIB, false));
    let mut connection = node
        .send_raw(format!(
            "PATCH {path} HTTP/1.1\r\nhost: a\r\nupload-complete: ?1\r\nupload-offset: {MIB}\r\n\
             content-type: application/partial-upload\r\ncontent-length: {}\r\n\r\n",
            data.len() - MIB
        ))
        .await;
    connection.send(&data[MIB..5 * MIB]).await;
    node.kill();
    node.restart().await;
    let client = node.client();
    assert_eq!(client.show(&id).await.field("status"), "saving");
    let (offset, complete) = upload_state(&client, &path).await;
    assert!((MIB..=5 * MIB).contains(&offset) && !complete, "{offset}");
    let rest = append_request(&client, &path, offset, "?1").body(data.slice(offset..));
    rest.send().await.expect(204);
    assert_active(&client, &id, &data).await;
    // The final result survives a kill too.
    node.kill();
    node.restart().await;
    let client = node.client();
    assert_eq!(upload_state(&client, &path).await, (data.len(), true));
    append_request(&client, &path, data.len(), "?1")
        .send()
        .await
        .expect(204);
}
