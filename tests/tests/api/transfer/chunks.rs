//! Tests for `/v2/images/{id}/glimpse/v1/`: manifests, and delta uploads that refer to chunks of other images.

use glimpse_tests::{
    Client, Persona, Setup, TestResponse, assert_contains, md5_hex, random_bytes, rebuilt_image,
    sha512_hex, sites::begin_resumable_upload,
};
use serde_json::json;
use uuid::Uuid;

const MIB: usize = 1 << 20;

async fn manifest(client: &Client, id: &str) -> TestResponse {
    client
        .get(&format!("/v2/images/{id}/glimpse/v1/manifest"))
        .await
}

/// Returns the digest of a single-chunk image's chunk, which is the last 32 bytes of its manifest.
async fn chunk_digest(client: &Client, id: &str) -> Vec<u8> {
    let body = manifest(client, id).await.expect(200).body;
    body[body.len() - 32..].to_vec()
}

fn reference_entry(name: &[u8], image: &str, index: u32) -> Vec<u8> {
    let image = Uuid::parse_str(image).unwrap();
    [&[2], name, image.as_bytes(), &index.to_le_bytes()].concat()
}

pub(crate) fn data_entry(name: &[u8], data: &[u8]) -> Vec<u8> {
    [&[1], name, data].concat()
}

pub(crate) async fn upload_delta(
    client: &Client,
    id: &str,
    size: usize,
    entries: Vec<u8>,
) -> TestResponse {
    client
        .call("PUT", &format!("/v2/images/{id}/glimpse/v1/delta"))
        .header("content-type", "application/octet-stream")
        .header("x-openstack-image-size", &size.to_string())
        .body(entries)
        .send()
        .await
}

fn raw_data_entry(data: &[u8]) -> Vec<u8> {
    [&[3], &(data.len() as u64).to_le_bytes()[..], data].concat()
}

/// Sends the final part of a resumable upload as a delta. `from` is the part's offset and `size` is the total length.
async fn send_final_delta(
    client: &Client,
    id: &str,
    (from, size): (usize, usize),
    hashes: &str,
    entries: Vec<u8>,
) -> TestResponse {
    client
        .call("PATCH", &format!("/v2/images/{id}/uploads/current"))
        .header("content-type", "application/vnd.glimpse.delta")
        .header("upload-offset", &from.to_string())
        .header("upload-length", &size.to_string())
        .header("upload-complete", "?1")
        .header("x-glimpse-hashes", hashes)
        .body(entries)
        .send()
        .await
}

#[tokio::test]
async fn block_delta_requires_access_to_base() {
    let node = Setup::trusted().start().await;
    let owner = node.client_of(&Persona::member("owner"));
    let stranger = node.client_of(&Persona::member("stranger"));
    let old = random_bytes(5 * MIB, 1);
    let new = rebuilt_image(&old, 2);
    let base = owner.create_active(json!({}), old).await;
    let source = owner.create_active(json!({}), new.clone()).await;
    let path = format!("/v2/images/{source}/glimpse/v1/chunks?base={base}");
    owner.get(&path).await.expect(204);
    let frame = owner.get(&format!("{path}&at=0")).await.expect(200).body;
    assert!(frame.len() < MIB / 2);
    let digest = blake3::hash(&new[..MIB]);
    let missing = Uuid::new_v4().to_string();
    for (client, base, status) in [
        (&owner, &base, 204),
        (&stranger, &base, 409),
        (&stranger, &missing, 409),
    ] {
        let image = Uuid::parse_str(base).unwrap();
        let entry = [&[4_u8][..], digest.as_bytes(), image.as_bytes(), &frame].concat();
        let id = client.create_queued(json!({})).await;
        let response = upload_delta(client, &id, MIB, entry).await.expect(status);
        match status {
            204 => assert!(client.download(&id).await.body == new[..MIB]),
            _ => assert_contains(&response.text(), "has no such chunk 0"),
        }
    }
}

#[tokio::test]
async fn delta_upload_behaves_like_plain_upload() {
    let node = Setup::trusted().start().await;
    let client = node.client_of(&Persona::member("a"));
    let (first, last) = (random_bytes(MIB, 1), random_bytes(77, 2));
    let holder = client.create_active(json!({}), first.clone()).await;
    let other = client.create_active(json!({}), last.clone()).await;
    let entries = [
        reference_entry(&chunk_digest(&client, &holder).await, &holder, 0),
        vec![0],
        data_entry(&chunk_digest(&client, &other).await, &last),
    ];
    let id = client.create_queued(json!({})).await;
    let data = [&first[..], &vec![0; MIB], &last].concat();
    manifest(&client, &id).await.expect(204);
    upload_delta(&client, &id, data.len(), entries.concat())
        .await
        .expect(204);
    client.remove(&holder).await.expect(204);
    assert_eq!(
        client.show(&id).await.field("os_hash_value"),
        sha512_hex(&data)
    );
    let download = client.download(&id).await.expect(200);
    assert!(download.body == data);
    assert_eq!(
        manifest(&client, &id).await.header("etag"),
        download.header("etag")
    );
    upload_delta(&client, &id, 1, vec![0]).await.expect(409);

    // Format inspection covers referenced chunks as well as uploaded chunks.
    let id = client.create_queued(json!({"disk_format": "qcow2"})).await;
    let entry = reference_entry(&chunk_digest(&client, &other).await, &other, 0);
    upload_delta(&client, &id, last.len(), entry)
        .await
        .expect(415);
}

#[tokio::test]
async fn chunk_digest_grants_no_access() {
    let node = Setup::trusted().start().await;
    let [owner, stranger] = ["a", "b"].map(|project| node.client_of(&Persona::member(project)));
    let admin = node.client_of(&Persona::admin());
    let private = owner.create_active(json!({}), "secret").await;
    let withheld = owner
        .create_active(json!({"visibility": "community"}), "secret")
        .await;
    admin.post_action(&withheld, "deactivate").await.expect(204);
    let own = stranger.create_active(json!({}), "public").await;
    let secret = chunk_digest(&owner, &private).await;
    let absent = Uuid::new_v4().to_string();
    manifest(&stranger, &private).await.expect(404);
    manifest(&stranger, &withheld).await.expect(403);
    manifest(&node.client(), &private).await.expect(401);

    let id = stranger.create_queued(json!({})).await;
    let mut responses = Vec::new();
    for image in [&private, &withheld, &absent, &own] {
        let response = upload_delta(&stranger, &id, 6, reference_entry(&secret, image, 0)).await;
        responses.push(response.expect(409).text().replace(image, ""));
        stranger.wait_for_status(&id, "queued").await;
    }
    responses.dedup();
    assert_eq!(responses.len(), 1, "{responses:?}");
    upload_delta(&owner, &id, 6, reference_entry(&secret, &private, 0))
        .await
        .expect(404);
    let reader = node.client_of(&Persona::reader("b"));
    upload_delta(&reader, &id, 6, vec![0]).await.expect(403);

    owner.share(&private, "b").await.expect(200);
    upload_delta(&stranger, &id, 6, reference_entry(&secret, &private, 0))
        .await
        .expect(204);
}

#[tokio::test]
async fn invalid_delta_leaves_image_queued() {
    let node = Setup::new().start().await;
    let client = node.client();
    let holder = client.create_active(json!({}), "abc").await;
    let name = chunk_digest(&client, &holder).await;
    let id = client.create_queued(json!({})).await;
    for (size, entries, status) in [
        (3, data_entry(&name, b"abd"), 400),
        (3, data_entry(&name, b"ab"), 400),
        (3, data_entry(&name, b"abc\0"), 400),
        (3, data_entry(&name[..9], b""), 400),
        (3, vec![4], 400),
        (3, vec![5], 400),
        (3, raw_data_entry(b""), 400),
        (3, raw_data_entry(b"abcd"), 400),
        (3, [raw_data_entry(b"a"), vec![0]].concat(), 400),
        (3, vec![], 400),
        (MIB + 1, vec![0], 400),
        (4, reference_entry(&name, &holder, 0), 409),
        (3, reference_entry(&name, &holder, 1), 409),
        (3, reference_entry(&name, &holder, u32::MAX), 409),
        (3, reference_entry(&name, &id, 0), 409),
        (1 << 50, vec![0], 413),
    ] {
        upload_delta(&client, &id, size, entries)
            .await
            .expect(status);
        client.wait_for_status(&id, "queued").await;
    }
    let without_size = client.call("PUT", &format!("/v2/images/{id}/glimpse/v1/delta"));
    let without_size = without_size.header("content-type", "application/octet-stream");
    without_size.body(vec![0]).send().await.expect(400);
    node.wait_for_file_count(1).await;
}

#[tokio::test]
async fn resumed_delta_upload_verifies_declared_hashes() {
    let node = Setup::trusted().start().await;
    let [client, stranger] = ["a", "b"].map(|project| node.client_of(&Persona::member(project)));
    let holder = client.create_active(json!({}), "end").await;
    let private = stranger.create_active(json!({}), "end").await;
    let first = random_bytes(MIB, 1);
    let name = chunk_digest(&client, &holder).await;
    let data = [&first[..], &vec![0; MIB], b"end"].concat();
    let entries = |holder: &str| {
        [
            raw_data_entry(&first[7..]),
            vec![0],
            reference_entry(&name, holder, 0),
        ]
        .concat()
    };
    let md5 = md5_hex(&data);
    let sha512 = sha512_hex(&data);
    let range = (7, data.len());
    let id = client.create_queued(json!({})).await;
    let right = format!("md5={md5}, sha512={sha512}");
    for wrong in [
        format!("md5={}, sha256=00", md5_hex(b"")),
        format!("md5={md5}, sha512={}", sha512_hex(b"")),
    ] {
        begin_resumable_upload(&client, &id, &first[..7]).await;
        let refusal = send_final_delta(&client, &id, range, &wrong, entries(&holder)).await;
        assert!(
            refusal
                .expect(400)
                .text()
                .contains("does not match the supplied hashes")
        );
        client.wait_for_status(&id, "queued").await;
    }

    begin_resumable_upload(&client, &id, &first[..7]).await;
    let vacuous = send_final_delta(&client, &id, range, "sha256=00", vec![0]).await;
    assert!(vacuous.expect(400).text().contains("must be md5"));
    let refusal = send_final_delta(&client, &id, range, &right, entries(&private)).await;
    assert!(refusal.expect(409).text().contains(&private));
    let range = (2 * MIB, data.len());
    let last = reference_entry(&name, &holder, 0);
    send_final_delta(&client, &id, range, &right, last)
        .await
        .expect(204);
    assert!(client.download(&id).await.body == data);
}

#[tokio::test]
async fn resumed_delta_upload_rejects_corrupt_partial_chunk() {
    let mut node = Setup::new().start().await;
    let client = node.client();
    let name = chunk_digest(&client, &client.create_active(json!({}), "abc").await).await;
    let id = client.create_queued(json!({})).await;
    let part = async |client: &Client, kind: &str, from: &str, complete: &str, body: Vec<u8>| {
        client
            .call("PATCH", &format!("/v2/images/{id}/uploads/current"))
            .header("content-type", &format!("application/{kind}"))
            .header("upload-offset", from)
            .header("upload-length", "3")
            .header("upload-complete", complete)
            .body(body)
            .send()
            .await
    };
    let wants_hashes =
        |response: TestResponse| response.expect(400).text().contains("x-glimpse-hashes");
    let delta = "vnd.glimpse.delta";
    begin_resumable_upload(&client, &id, b"").await;
    assert!(wants_hashes(
        part(&client, delta, "0", "?1", data_entry(&name, b"abc")).await
    ));
    part(&client, delta, "0", "?0", data_entry(&name, b"x"))
        .await
        .expect(400);

    node.kill();
    node.restart().await;
    let client = node.client();
    for (kind, body) in [
        (delta, raw_data_entry(b"bc")),
        ("partial-upload", b"bc".to_vec()),
    ] {
        assert!(wants_hashes(part(&client, kind, "1", "?1", body).await));
    }
    let hashes = format!("md5={}", md5_hex(b"abc"));
    let refusal = send_final_delta(&client, &id, (1, 3), &hashes, raw_data_entry(b"bc")).await;
    assert!(
        refusal
            .expect(400)
            .text()
            .contains("does not match the supplied hashes")
    );
    client.wait_for_status(&id, "queued").await;
}

#[tokio::test]
async fn zero_chunks_count_against_size_limits() {
    let node = Setup::trusted()
        .set("limits.image_size_cap", "3MiB")
        .set("limits.user_storage_quota", "4MiB")
        .start()
        .await;
    let client = node.client_of(&Persona::member("a"));
    let first = client.create_queued(json!({})).await;
    let id = client.create_queued(json!({})).await;
    let is_refused = async |output: usize, sent: usize, status: u16| {
        upload_delta(&client, &id, output * MIB, vec![0; sent])
            .await
            .expect(status);
        client.wait_for_status(&id, "queued").await;
        // This upload does not declare its length up front, so no quota is reserved.
        begin_resumable_upload(&client, &id, b"").await;
        let hashes = format!("md5={}", md5_hex(&vec![0; output * MIB]));
        send_final_delta(&client, &id, (0, output * MIB), &hashes, vec![0; sent])
            .await
            .expect(status);
        let upload = format!("/v2/images/{id}/uploads/current");
        client.delete(&upload).await;
        client.wait_for_status(&id, "queued").await;
    };
    // Three cases: over the size cap but within the quota, more data than declared, and within the cap but over the
    // quota.
    is_refused(4, 4, 413).await;
    is_refused(1, 1000, 400).await;
    upload_delta(&client, &first, 3 * MIB, vec![0; 3])
        .await
        .expect(204);
    is_refused(2, 2, 413).await;
    node.wait_for_file_count(1).await;
    upload_delta(&client, &id, MIB, vec![0]).await.expect(204);
}
