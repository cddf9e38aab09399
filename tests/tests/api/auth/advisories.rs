//! Negative security tests, each named after the advisory or security note (OSSA, OSSN, CVE) that describes the
//! vulnerability.

use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::stream;
use glimpse_tests::{
    Client, Node, Persona, Setup, WebPage, WebServer, random_bytes, samples, wait_until,
};
use serde_json::json;

const MIB: usize = 1 << 20;

async fn upload_as(client: &Client, format: &str, data: Vec<u8>) -> u16 {
    let id = client.create_queued(json!({"disk_format": format})).await;
    client.upload(&id, data).await.status
}

#[tokio::test]
async fn ossa_2012_017_unauthorized_delete_keeps_data() {
    let node = Setup::trusted().start().await;
    let admin = node.client_of(&Persona::admin());
    let owner = node.client_of(&Persona::member("alpha"));
    let other = node.client_of(&Persona::member("beta"));
    let public = admin
        .create_active(json!({"visibility": "public", "owner": "alpha"}), "bytes")
        .await;
    let community = owner
        .create_active(json!({"visibility": "community"}), "bytes")
        .await;
    let shared = owner
        .create_active(json!({"visibility": "shared"}), "bytes")
        .await;
    owner.share(&shared, "beta").await.expect(200);
    let private = owner
        .create_active(json!({"visibility": "private"}), "bytes")
        .await;
    for (id, status) in [
        (&public, 403),
        (&community, 403),
        (&shared, 403),
        (&private, 404),
    ] {
        other.remove(id).await.expect(status);
        assert_eq!(owner.download(id).await.expect(200).text(), "bytes");
    }
    assert_eq!(node.stored_files().len(), 4);
}

#[tokio::test]
async fn ossa_2013_007_cached_download_hides_location() {
    let node = Setup::trusted().start().await;
    let owner = node.client_of(&Persona::member("alpha"));
    let id = owner.create_active(json!({}), "bytes").await;
    for _ in 0..2 {
        let response = owner.download(&id).await.expect(200);
        for (name, value) in &response.headers {
            let value = String::from_utf8_lossy(value.as_bytes()).into_owned();
            assert!(!name.as_str().contains("location"), "{name}: {value}");
            assert!(
                !value.contains("file://") && !value.contains("/images/"),
                "{name}: {value}"
            );
        }
    }
}

#[tokio::test]
async fn ossa_2013_027_policy_covers_cached_downloads() {
    let node = Setup::trusted()
        .with_policy("\"download_image\": \"role:admin or role:trusted\"\n")
        .start()
        .await;
    let member = node.client_of(&Persona::member("alpha"));
    let trusted = node.client_of(&Persona::new("alpha", &["member", "reader", "trusted"]));
    let id = member.create_active(json!({}), "bytes").await;
    for _ in 0..2 {
        assert_eq!(trusted.download(&id).await.expect(200).text(), "bytes");
        member.download(&id).await.expect(403);
        member.range(&id, "bytes=0-1").await.expect(403);
        let path = format!("/v2/images/{id}/file");
        member.call("HEAD", &path).send().await.expect(403);
        let etag = trusted
            .download(&id)
            .await
            .header("etag")
            .unwrap()
            .to_owned();
        member
            .call("GET", &path)
            .header("if-none-match", &etag)
            .send()
            .await
            .expect(403);
    }
}

#[tokio::test]
async fn ossa_2014_012_location_is_never_executed() {
    for shown in [false, true] {
        let setup = Setup::new().set("api.show_multiple_locations", shown);
        let marker = setup.folder().join("executed");
        let node = setup.start().await;
        let client = node.client();
        let queued = client.create_queued(json!({})).await;
        let active = client.create_active(json!({}), "bytes").await;
        let touch = format!("touch {}", marker.display());
        for url in [
            format!("sheepdog://127.0.0.1:7000;{touch};image"),
            format!("sheepdog://image;{touch}"),
            format!("sheepdog://$({touch})"),
            format!("file:///tmp/x;{touch}"),
            format!("file:///tmp/`{touch}`"),
            format!("file:///tmp/$({touch})"),
            format!("rbd://a/b/c/d|{touch}"),
            format!("http://127.0.0.1/&& {touch} &&"),
            format!("{touch}\n{touch}"),
        ] {
            let location = json!({"url": url, "metadata": {}});
            for id in [&queued, &active] {
                for document in [
                    json!([{"op": "add", "path": "/locations/-", "value": location}]),
                    json!([{"op": "add", "path": "/locations/0", "value": location}]),
                    json!([{"op": "replace", "path": "/locations", "value": [location]}]),
                ] {
                    let response = client.patch(id, document).await;
                    let refused = matches!(response.status, 400 | 403);
                    assert!(refused, "{url}: {} {}", response.status, response.text());
                }
                let path = format!("/v2/images/{id}/locations");
                let response = client.post(&path, json!({"url": url})).await;
                let refused = (400..500).contains(&response.status);
                assert!(refused, "{url}: {} {}", response.status, response.text());
            }
            for body in [
                json!({"name": "evil", "locations": [location]}),
                json!({"name": "evil", "direct_url": url}),
            ] {
                let response = client.create(body).await;
                let refused = matches!(response.status, 400 | 403);
                assert!(refused, "{url}: {} {}", response.status, response.text());
            }
        }
        assert!(!marker.exists(), "a location was executed");
        client.download(&queued).await.expect(204);
        assert_eq!(client.download(&active).await.expect(200).text(), "bytes");
        assert_eq!(client.list_all("").await.len(), 2);
    }
}

#[tokio::test]
async fn ossa_2014_028_oversized_upload_is_discarded() {
    let node = Setup::new()
        .set("limits.image_size_cap", "2MiB")
        .start()
        .await;
    let client = node.client();
    let id = client.create_queued(json!({})).await;
    let pieces: Vec<Bytes> = (0..64).map(|seed| random_bytes(MIB, seed)).collect();
    let call = client.upload_request(&id).stream(stream::iter(pieces));
    // The node rejects the upload while the client is still sending, so the client may see only a broken connection.
    if let Ok(answer) = call.try_send().await {
        assert_eq!(answer.status, 413);
    }
    client.wait_for_status(&id, "queued").await;
    node.wait_for_file_count(0).await;
}

#[tokio::test]
async fn ossa_2014_041_file_locations_are_rejected() {
    for shown in [false, true] {
        let node = Setup::new()
            .set("api.show_multiple_locations", shown)
            .start()
            .await;
        let client = node.client();
        let queued = client.create_queued(json!({})).await;
        let active = client.create_active(json!({}), "bytes").await;
        for url in [
            "file:///etc/passwd",
            "FILE:///etc/passwd",
            "filesystem:///etc/passwd",
            "FileSystem:///etc/passwd",
            "swift+config://x/y/z",
            "file:///etc/passwd;ls",
            "file:///tmp/`id`",
            "file:///../../etc/passwd",
        ] {
            let location = json!({"url": url, "metadata": {}});
            for id in [&queued, &active] {
                for document in [
                    json!([{"op": "add", "path": "/locations/-", "value": location}]),
                    json!([{"op": "replace", "path": "/locations", "value": [location]}]),
                ] {
                    let response = client.patch(id, document).await;
                    assert!(
                        matches!(response.status, 400 | 403),
                        "{url}: {} {}",
                        response.status,
                        response.text()
                    );
                }
                let path = format!("/v2/images/{id}/locations");
                let response = client.post(&path, json!({"url": url})).await;
                assert!(
                    (400..500).contains(&response.status),
                    "{url}: {}",
                    response.status
                );
            }
        }
        client.download(&queued).await.expect(204);
        assert_eq!(client.download(&active).await.expect(200).text(), "bytes");
        assert_eq!(client.show(&queued).await.field("status"), "queued");
    }
}

#[tokio::test]
async fn ossa_2015_003_deleted_upload_frees_storage() {
    let node = Setup::trusted()
        .set("limits.user_storage_quota", "4MiB")
        .start()
        .await;
    let client = node.client_of(&Persona::member("alpha"));
    for _ in 0..10 {
        let id = client.create_queued(json!({})).await;
        let upload = tokio::spawn({
            let client = client.clone();
            let id = id.clone();
            async move {
                let pieces: Vec<Bytes> = (0..24).map(|seed| random_bytes(MIB / 8, seed)).collect();
                client
                    .upload_request(&id)
                    .stream(stream::iter(pieces))
                    .try_send()
                    .await
                    .map(|a| a.status)
            }
        });
        wait_until("saving", async || {
            let status = client.show(&id).await.expect(200).field("status");
            status != "queued" || upload.is_finished()
        })
        .await;
        client.remove(&id).await.expect(204);
        let _ = upload.await.unwrap();
        client.show(&id).await.expect(404);
    }
    node.wait_for_file_count(0).await;
    client
        .create_active(json!({}), random_bytes(4 * MIB, 1))
        .await;
}

#[tokio::test]
async fn ossa_2015_014_backing_file_is_rejected() {
    let node = Node::start().await;
    for format in ["qcow2", "raw", "ami"] {
        let status = upload_as(&node.client(), format, samples::qcow2_with_backing_file()).await;
        assert_eq!(status, 415, "as {format}");
    }
}

#[tokio::test]
async fn ossa_2015_019_status_is_read_only() {
    let node = Node::start().await;
    let client = node.client();
    let id = client.create_active(json!({}), "bytes").await;
    let evil = client
        .with_header("x-image-meta-status", "queued")
        .with_header("x-image-meta-name", "evil")
        .with_header("x-image-meta-owner", "evil")
        .with_header("x-image-meta-checksum", "evil");
    evil.upload(&id, "other").await.expect(409);
    evil.replace(&id, "min_ram", json!(1)).await.expect(200);
    evil.patch(
        &id,
        json!([{"op": "replace", "path": "/status", "value": "queued"}]),
    )
    .await
    .expect(403);
    let image = client.record(&id).await;
    assert_eq!(image["status"], "active");
    assert_eq!(image["name"], "image");
    assert_eq!(image["owner"], "default");
    assert_eq!(client.download(&id).await.expect(200).text(), "bytes");
}

#[tokio::test]
async fn ossa_2016_006_active_data_is_immutable() {
    let node = Setup::new()
        .set("api.show_multiple_locations", true)
        .start()
        .await;
    let client = node.client();
    let id = client.create_active(json!({}), "bytes").await;
    for document in [
        json!([{"op": "remove", "path": "/locations/0"}]),
        json!([{"op": "replace", "path": "/locations", "value": []}]),
    ] {
        client.patch(&id, document).await.expect(403);
    }
    let response = client.delete(&format!("/v2/stores/local/{id}")).await;
    assert!((400..500).contains(&response.status), "{}", response.status);
    client.upload(&id, "other").await.expect(409);
    assert_eq!(client.download(&id).await.expect(200).text(), "bytes");
}

/// Returns disk images crafted to make a naive parser read, loop or allocate without limit.
fn costly_images() -> Vec<(&'static str, &'static str, Vec<u8>)> {
    const LENGTH: usize = 2 * MIB;
    let patched = |mut image: Vec<u8>, patches: &[(usize, &[u8])]| {
        image.resize(LENGTH, 0);
        for (at, bytes) in patches {
            image[*at..at + bytes.len()].copy_from_slice(bytes);
        }
        image
    };
    let qcow2 = |patches: &[(usize, &[u8])]| patched(samples::qcow2(1 << 40), patches);
    let vmdk = |patches: &[(usize, &[u8])]| patched(samples::good_vmdk(), patches);
    let most32 = [0xff; 4];
    let most64 = [0xff; 8];
    // Zero-length header extensions, back to back, up to the end of the file.
    let mut extensions = samples::qcow2(1 << 30);
    extensions.resize(LENGTH, 0);
    for at in (104..LENGTH - 8).step_by(8) {
        extensions[at..at + 8].copy_from_slice(&[0xe2, 0x79, 0x2a, 0xca, 0, 0, 0, 0]);
    }
    // One descriptor that consists only of extents, and one that is a single huge line.
    let extents = "RW 2048 SPARSE \"disk.vmdk\"\n".repeat(LENGTH / 28);
    let mut many_extents = vmdk(&[(36, &4000_u64.to_le_bytes())]);
    many_extents[512..512 + extents.len().min(LENGTH - 512)]
        .copy_from_slice(&extents.as_bytes()[..extents.len().min(LENGTH - 512)]);
    let mut one_line = vmdk(&[(36, &4000_u64.to_le_bytes())]);
    one_line[512..].fill(b'=');
    let mut vhdx = vec![0; LENGTH];
    vhdx[..8].copy_from_slice(b"vhdxfile");
    vhdx[196_608..196_612].copy_from_slice(b"regi");
    // The maximum region count, where every entry is a metadata region that points back at the region table.
    let metadata_region = [
        0x06, 0xa2, 0x7c, 0x8b, 0x90, 0x47, 0x9a, 0x4b, 0xb8, 0xfe, 0x57, 0x5f, 0x05, 0x0f, 0x88,
        0x6e,
    ];
    let mut many_regions = vhdx.clone();
    many_regions[196_616..196_620].copy_from_slice(&most32);
    for at in (196_624..262_144 - 32).step_by(32) {
        many_regions[at..at + 16].copy_from_slice(&metadata_region);
        many_regions[at + 16..at + 24].copy_from_slice(&196_608_u64.to_le_bytes());
        many_regions[at + 24..at + 28].copy_from_slice(&most32);
    }
    // One metadata region with the maximum item count, where every item lies past the end of the file.
    let mut many_items = vhdx.clone();
    many_items[196_616..196_620].copy_from_slice(&1_u32.to_le_bytes());
    many_items[196_624..196_640].copy_from_slice(&metadata_region);
    many_items[196_640..196_648].copy_from_slice(&1_048_576_u64.to_le_bytes());
    many_items[196_648..196_652].copy_from_slice(&most32);
    many_items[1_048_576..1_048_584].copy_from_slice(b"metadata");
    many_items[1_048_586..1_048_588].copy_from_slice(&[0xff; 2]);
    many_items[1_048_608..].fill(0xff);
    // A region whose offset is far beyond the end of any upload.
    let mut far_region = many_items.clone();
    far_region[196_640..196_648].copy_from_slice(&(u64::MAX / 2).to_le_bytes());
    vec![
        ("qcow2", "first table", qcow2(&[(36, &most32)])),
        ("qcow2", "first table's place", qcow2(&[(40, &most64)])),
        (
            "qcow2",
            "reference counts",
            qcow2(&[(48, &most64), (56, &most32)]),
        ),
        ("qcow2", "snapshots", qcow2(&[(60, &most32), (64, &most64)])),
        ("qcow2", "header length", qcow2(&[(100, &most32)])),
        ("qcow2", "no clusters", qcow2(&[(20, &[0; 4])])),
        ("qcow2", "huge clusters", qcow2(&[(20, &most32)])),
        (
            "qcow2",
            "one extension",
            qcow2(&[(104, &[1, 2, 3, 4]), (108, &most32)]),
        ),
        ("qcow2", "extensions", extensions),
        ("vmdk", "descriptor's size", vmdk(&[(36, &most64)])),
        ("vmdk", "descriptor's place", vmdk(&[(28, &most64)])),
        (
            "vmdk",
            "capacity",
            vmdk(&[(12, &most64), (20, &[1, 0, 0, 0, 0, 0, 0, 0])]),
        ),
        ("vmdk", "no grains", vmdk(&[(20, &[0; 8]), (44, &[0; 4])])),
        ("vmdk", "grain tables", vmdk(&[(44, &most32)])),
        ("vmdk", "footer for ever", vmdk(&[(56, &most64)])),
        ("vmdk", "extents", many_extents),
        ("vmdk", "one line", one_line),
        ("vhdx", "nothing", vhdx),
        ("vhdx", "regions", many_regions),
        ("vhdx", "items", many_items),
        ("vhdx", "far region", far_region),
    ]
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ossa_2016_012_inspection_resources_are_bounded() {
    let node = Node::start().await;
    let client = node.client();
    // Warm up with plain data of the same size, so that normal upload memory is not attributed to the crafted images.
    for seed in 0..8 {
        let id = client
            .create_active(json!({}), random_bytes(2 * MIB, seed))
            .await;
        client.remove(&id).await.expect(204);
    }
    let before = node.anonymous_memory();
    let mut peak = before;
    for (format, what, data) in costly_images() {
        for declared in [format, "raw"] {
            let mut uploads = Vec::new();
            for _ in 0..4 {
                let client = client.clone();
                let data = data.clone();
                let id = client.create_queued(json!({"disk_format": declared})).await;
                uploads.push(tokio::spawn(async move {
                    let response = client.upload(&id, data).await;
                    client.remove(&id).await.expect(204);
                    response.status
                }));
            }
            for upload in uploads {
                let mut upload = upload;
                // This is far longer than the slowest machine needs, but far shorter than looping over the counts that
                // the headers claim.
                let deadline = Instant::now() + Duration::from_secs(30);
                let status = loop {
                    peak = peak.max(node.anonymous_memory());
                    let tick = Duration::from_millis(2);
                    if let Ok(status) = tokio::time::timeout(tick, &mut upload).await {
                        break status.unwrap();
                    }
                    assert!(Instant::now() < deadline, "{format} {what} takes for ever");
                };
                assert!(matches!(status, 204 | 415), "{format} {what}: {status}");
            }
        }
    }
    let grown = peak - before;
    assert!(grown < 64 << 20, "{grown} bytes more than before");
    client
        .create_active(json!({"disk_format": "qcow2"}), samples::qcow2(1 << 20))
        .await;
}

#[tokio::test]
async fn ossa_2023_002_unsafe_vmdk_is_rejected() {
    let node = Node::start().await;
    let client = node.client();
    let sparse = "RW 2048 SPARSE \"disk.vmdk\"";
    let descriptor = samples::vmdk_descriptor;
    let mut wrong_footer = samples::vmdk(&descriptor(
        "streamOptimized",
        "RW 2048 SPARSE \"disk.vmdk\"",
    ));
    wrong_footer[56..64].copy_from_slice(&u64::MAX.to_le_bytes());
    let at = wrong_footer.len() - 1024;
    wrong_footer[at..at + 4].copy_from_slice(b"KDMV");
    wrong_footer[at + 28..at + 36].copy_from_slice(&7_u64.to_le_bytes());
    for (what, data) in [
        (
            "flat",
            samples::vmdk(&descriptor(
                "monolithicFlat",
                "RW 2048 FLAT \"/etc/passwd\" 0",
            )),
        ),
        (
            "two GiB",
            samples::vmdk(&descriptor("twoGbMaxExtentFlat", "RW 1 FLAT \"a-f001\" 0")),
        ),
        (
            "vmfs",
            samples::vmdk(&descriptor("vmfs", "RW 2048 VMFS \"disk-flat.vmdk\"")),
        ),
        ("custom", samples::vmdk(&descriptor("custom", sparse))),
        (
            "slash",
            samples::vmdk(&descriptor("monolithicSparse", "RW 1 SPARSE \"/etc/x\"")),
        ),
        (
            "no extent",
            samples::vmdk(&descriptor("monolithicSparse", "")),
        ),
        (
            "text",
            descriptor("monolithicFlat", "RW 2048 FLAT \"/etc/passwd\" 0").into_bytes(),
        ),
        ("footer", wrong_footer),
    ] {
        for format in ["vmdk", "raw", "ami"] {
            assert_eq!(
                upload_as(&client, format, data.clone()).await,
                415,
                "{what} as {format}"
            );
        }
    }
    assert_eq!(upload_as(&client, "vmdk", samples::good_vmdk()).await, 204);
}

/// QEMU accepts some VMDK descriptors that are not well-formed text, so these must be rejected too.
#[tokio::test]
async fn cve_2022_47951_malformed_descriptor_is_rejected() {
    let node = Node::start().await;
    let client = node.client();
    let flat = samples::vmdk_descriptor("monolithicFlat", "RW 2048 FLAT \"/etc/passwd\" 0");
    let behind = |start: &[u8]| [start, flat.as_bytes()].concat();
    let comments = "# a comment\n".repeat(1000);
    for (what, data) in [
        ("a byte in a comment", behind(b"# \xe9\n")),
        (
            "a byte after the word",
            [flat.as_bytes(), b"# \xe9\n"].concat(),
        ),
        (
            "an equals sign for the quote",
            flat.replace("=\"mono", "==mono").into_bytes(),
        ),
        ("spaces", behind(b"   \n  \r\n")),
        ("tabs", behind(b"\t\t\n")),
        ("a byte order mark", behind(b"\xef\xbb\xbf")),
        ("10 KB of comments", behind(comments.as_bytes())),
        ("binary", behind(&[0xff; 4000])),
        ("Windows", flat.replace('\n', "\r\n").into_bytes()),
        ("zeros", [flat.as_bytes(), &[0; 4096]].concat()),
        ("a long tail", [flat.as_bytes(), &[0xe9; 4096]].concat()),
        ("a sparse file of ESX", {
            let mut data = vec![0; 4096];
            data[..4].copy_from_slice(b"COWD");
            data[512..546].copy_from_slice(b"parentFileNameHint=\"/etc/passwd\"\nx");
            data
        }),
    ] {
        for format in ["vmdk", "raw", "ami"] {
            let id = client.create_queued(json!({"disk_format": format})).await;
            let status = client.upload(&id, data.clone()).await.status;
            assert_eq!(status, 415, "{what} as {format}");
            client.download(&id).await.expect(204);
        }
    }
    node.wait_for_file_count(0).await;
}

#[tokio::test]
async fn ossa_2024_001_qcow2_data_files_are_refused() {
    let node = Node::start().await;
    for named in [false, true] {
        for format in ["qcow2", "raw"] {
            let data = samples::qcow2_with_data_file(named);
            assert_eq!(
                upload_as(&node.client(), format, data).await,
                415,
                "{named} as {format}"
            );
        }
    }
}

#[tokio::test]
async fn ossa_2024_002_unsafe_raw_is_rejected() {
    let node = Node::start().await;
    assert_eq!(upload_as(&node.client(), "raw", samples::qed()).await, 415);
    assert_eq!(
        upload_as(&node.client(), "raw", samples::qcow2_with_feature(9)).await,
        415
    );
}

#[tokio::test]
async fn ossa_2013_012_huge_disk_is_not_expanded() {
    let node = Node::start().await;
    let data = samples::qcow2(10 << 40);
    let id = node
        .client()
        .create_active(json!({"disk_format": "qcow2"}), data.clone())
        .await;
    let image = node.client().record(&id).await;
    assert_eq!(image["virtual_size"], 10_u64 << 40);
    assert_eq!(image["size"], data.len());
    let file = node.stored_files().remove(0);
    assert_eq!(file.metadata().unwrap().len(), data.len() as u64);
}

#[tokio::test]
async fn ossa_2015_009_metadata_scripts_are_inert() {
    let node = Node::start().await;
    let client = node.client();
    let script = "<script>alert(1)</script>";
    let id = client
        .create_queued(json!({"name": script, "color": script}))
        .await;
    let response = client.show(&id).await.expect(200);
    assert!(
        response
            .header("content-type")
            .unwrap()
            .starts_with("application/json")
    );
    let html = client.with_header("accept", "text/html");
    for response in [
        html.list("visibility=%3Cscript%3Ealert(1)%3C%2Fscript%3E")
            .await,
        html.create(json!({"visibility": script})).await,
        html.replace(&id, "disk_format", json!(script)).await,
        html.get("/v2/images/%3Cscript%3Ealert(1)%3C%2Fscript%3E")
            .await,
        html.delete(&format!(
            "/v2/images/{id}/tags/%3Cscript%3Ealert(1)%3C%2Fscript%3E"
        ))
        .await,
    ] {
        assert!(response.status >= 400);
        assert!(!response.text().contains("<script>"), "{}", response.text());
    }
}

#[tokio::test]
async fn ossa_2024_003_upload_always_sets_checksums() {
    let node = Node::start().await;
    let client = node.client();
    for container in ["bare", "ovf"] {
        let id = client
            .create_active(json!({"container_format": container}), "bytes")
            .await;
        let image = client.show(&id).await.expect(200);
        assert_eq!(image.field("checksum").len(), 32);
        assert_eq!(image.field("os_hash_value").len(), 128);
        assert!(image.json().get("direct_url").is_none());
    }
}

#[tokio::test]
async fn ossn_0005_unaccepted_share_is_not_listed() {
    let node = Setup::trusted().start().await;
    let owner = node.client_of(&Persona::member("alpha"));
    let victim = node.client_of(&Persona::member("victim"));
    let id = owner
        .create_active(json!({"name": "ubuntu", "visibility": "shared"}), "evil")
        .await;
    owner.share(&id, "victim").await.expect(200);
    assert!(victim.list_all("").await.is_empty());
    assert!(victim.list_all("name=ubuntu").await.is_empty());
    owner
        .replace(&id, "visibility", json!("community"))
        .await
        .expect(200);
    assert!(victim.list_all("").await.is_empty());
}

#[tokio::test]
async fn ossn_0015_only_admins_publish() {
    let node = Setup::trusted().start().await;
    let member = node.client_of(&Persona::member("alpha"));
    member
        .create(json!({"visibility": "public"}))
        .await
        .expect(403);
    let id = member.create_queued(json!({})).await;
    member
        .replace(&id, "visibility", json!("public"))
        .await
        .expect(403);
    let raised = member
        .patch(
            &id,
            json!([{"op": "replace", "path": "/visibility", "value": "public"},
                   {"op": "replace", "path": "/visibility", "value": "private"}]),
        )
        .await;
    assert!(matches!(raised.status, 200 | 403));
    assert_ne!(member.show(&id).await.field("visibility"), "public");
}

#[tokio::test]
async fn ossn_0075_deleted_id_is_not_reusable() {
    let node = Setup::trusted().start().await;
    let owner = node.client_of(&Persona::member("alpha"));
    let other = node.client_of(&Persona::member("beta"));
    let id = owner.create_active(json!({}), "bytes").await;
    owner.remove(&id).await.expect(204);
    for case in [id.clone(), id.to_uppercase()] {
        other.create(json!({"id": case})).await.expect(409);
        owner.create(json!({"id": case})).await.expect(409);
    }
}

#[tokio::test]
async fn refused_upload_cannot_be_downloaded() {
    let node = Node::start().await;
    let client = node.client();
    let id = client.create_queued(json!({"disk_format": "qcow2"})).await;
    client.upload(&id, "not a qcow2 at all").await.expect(415);
    client.download(&id).await.expect(204);
    assert!(client.show(&id).await.json()["os_hash_value"].is_null());
    client
        .upload(&id, samples::qcow2(1 << 20))
        .await
        .expect(204);
}

#[tokio::test]
async fn ossa_2026_060_swift_login_never_goes_to_the_host_of_a_location() {
    let keystone = WebServer::serve(WebPage::new("{}")).await;
    let other = WebServer::serve(WebPage::new("{}")).await;
    let auth_url = format!("http://127.0.0.1:{}/v3", keystone.port);
    let store = toml::toml! {
        name = "swift"
        type = "swift"
        retries = 0
        swift = { auth_url = auth_url, application_credential_id = "id", key = "secret" }
    };
    // The filter for URLs allows both servers, so only the store can refuse the location.
    let node = Setup::new()
        .http_store("web")
        .with_store(store)
        .set("api.show_multiple_locations", true)
        .start()
        .await;
    let client = node.client();
    let id = client.create_queued(json!({})).await;

    for start in [
        "swift+http://",
        "swift+https://",
        "swift://",
        "swift+http://p:u:key@",
    ] {
        let url = format!("{start}127.0.0.1:{}/v3/glance/{id}", other.port);
        let location = json!({"url": url, "metadata": {"store": "swift"}});
        let add = json!([{"op": "add", "path": "/locations/-", "value": location}]);
        client.patch(&id, add).await.expect(400);
        let path = format!("/v2/images/{id}/locations");
        client.post(&path, json!({"url": url})).await.expect(403);
    }
    assert_eq!(other.connection_count(), 0);
}

#[tokio::test]
async fn ossa_2026_061_only_admin_changes_owner() {
    let node = Setup::trusted().start().await;
    let owner = node.client_of(&Persona::member("alpha"));
    let id = owner.create_queued(json!({})).await;
    let rename = json!({"op": "add", "path": "/name", "value": "new"});
    let add = json!({"op": "add", "path": "/owner", "value": "beta"});
    let replace = json!({"op": "replace", "path": "/owner", "value": "beta"});
    let disown = json!({"op": "add", "path": "/owner", "value": null});

    for patch in [
        json!([add]),
        json!([replace]),
        json!([rename, add]),
        json!([disown]),
    ] {
        owner.patch(&id, patch).await.expect(403);
    }
    let old_media_type = "application/openstack-images-v2.0-json-patch";
    let patch = json!([{"add": "/owner", "value": "beta"}]);
    owner.patch_as(old_media_type, &id, patch).await.expect(403);
    assert_eq!(owner.record(&id).await["owner"], "alpha");

    let admin = node.client_of(&Persona::admin());
    let changed = admin.patch(&id, json!([add])).await.expect(200);
    assert_eq!(changed.json()["owner"], "beta");
}
