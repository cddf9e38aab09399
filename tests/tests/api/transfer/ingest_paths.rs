//! Tests that the security checks on image data apply to every way in which data can enter an image.

mod guest_data;
mod locations;
mod not_a_disk;
pub(super) mod with_tools;

use bytes::Bytes;
use glimpse_tests::{Client, Node, Setup, WebPage, WebServer, random_bytes, samples, wait_until};
use serde_json::{Value, json};

use crate::transfer::chunks;

const MIB: usize = 1 << 20;

/// A way in which data can enter an image.
#[derive(Debug, Clone, Copy)]
enum IngestPath {
    /// `PUT /file`
    Upload,
    /// `PUT /file` as a resumable upload.
    Parts,
    /// `PUT /glimpse/v1/delta`
    Delta,
    /// `PUT /stage`, then `glance-direct`.
    Staged,
    /// `web-download`
    Web,
    /// `POST /v2/tasks`, which also creates the image.
    Task,
}

const INGEST_PATHS: [IngestPath; 6] = [
    IngestPath::Upload,
    IngestPath::Parts,
    IngestPath::Delta,
    IngestPath::Staged,
    IngestPath::Web,
    IngestPath::Task,
];

impl IngestPath {
    /// Sends data with the given disk format. Returns the image's ID, its final status and any error message.
    async fn send(self, client: &Client, format: &str, data: Bytes) -> (String, String, String) {
        let attributes = json!({"disk_format": format, "container_format": "bare"});
        self.send_to_new_image(client, attributes, data).await
    }

    /// Like [`Self::send`], for an image with these attributes, which must include both formats.
    async fn send_to_new_image(
        self,
        client: &Client,
        attributes: Value,
        data: Bytes,
    ) -> (String, String, String) {
        let mut message = String::new();
        let web = WebServer::serve(WebPage::new(data.clone())).await;
        let id = match self {
            Self::Task => {
                let input = json!({
                    "import_from": web.url(),
                    "import_from_format": attributes["disk_format"],
                    "image_properties": attributes,
                });
                let body = json!({"type": "import", "input": input});
                let task = client.post("/v2/tasks", body).await.expect(201);
                task.field("image_id")
            }
            _ => client.create_queued(attributes).await,
        };
        let import = match self {
            Self::Upload => {
                message = client.upload(&id, data).await.text();
                None
            }
            Self::Parts => {
                let half = data.len() / 2;
                let first = client.upload_request(&id).header("upload-complete", "?0");
                let first = first.body(data.slice(..half)).send().await;
                let second = format!("/v2/images/{id}/uploads/current");
                let second = client
                    .call("PATCH", &second)
                    .header("content-type", "application/partial-upload")
                    .header("upload-offset", &half.to_string())
                    .header("upload-complete", "?1");
                message = match first.status {
                    201 => second.body(data.slice(half..)).send().await.text(),
                    _ => first.text(),
                };
                None
            }
            Self::Delta => {
                let entries = data.chunks(MIB).map(|chunk| {
                    if chunk.iter().all(|byte| *byte == 0) {
                        vec![0]
                    } else {
                        chunks::data_entry(blake3::hash(chunk).as_bytes(), chunk)
                    }
                });
                let entries = Vec::from_iter(entries).concat();
                message = chunks::upload_delta(client, &id, data.len(), entries)
                    .await
                    .text();
                None
            }
            Self::Staged => {
                let staged = client.stage(&id, data).await;
                message = staged.text();
                (staged.status == 204).then(|| json!({"name": "glance-direct"}))
            }
            Self::Web => Some(json!({"name": "web-download", "uri": web.url()})),
            Self::Task => None,
        };
        if let Some(method) = import {
            let asked = client.import(&id, json!({"method": method})).await;
            message = match asked.status {
                202 => client.wait_for_task(&id).await["message"].to_string(),
                _ => asked.text(),
            };
        } else if matches!(self, Self::Task) {
            message = client.wait_for_task(&id).await["message"].to_string();
        }
        let status = client.show(&id).await.expect(200).field("status");
        (id, status, message)
    }
}

async fn start(more: impl FnOnce(Setup) -> Setup) -> Node {
    let setup = Setup::new().allowing_loopback();
    more(setup).start().await
}

/// Asserts that no data of the image remains in the stores or in staging, and that it has no size, hash or downloadable
/// data.
async fn assert_nothing_left(node: &Node, id: &str, what: &str) {
    let client = node.client();
    let image = client.record(id).await;
    for unknown in ["size", "checksum", "os_hash_value", "virtual_size"] {
        assert_eq!(image[unknown], Value::Null, "{what}: {unknown}");
    }
    client.download(id).await.expect(204);
    node.wait_for_file_count(0).await;
    node.wait_for_staged_count(0).await;
}

#[tokio::test]
async fn every_ingest_path_rejects_unsafe_data() {
    let node = start(|setup| setup).await;
    let client = node.client();
    let flat = samples::vmdk_descriptor("monolithicFlat", "RW 1 FLAT \"/etc/passwd\" 0");
    for (what, format, data) in [
        ("ossa_2015_014", "qcow2", samples::qcow2_with_backing_file()),
        (
            "ossa_2024_001",
            "qcow2",
            samples::qcow2_with_data_file(true),
        ),
        ("ossa_2023_002", "vmdk", samples::vmdk(&flat)),
        ("qed", "raw", samples::qed()),
    ] {
        for declared in [format, "raw"] {
            for method in INGEST_PATHS {
                let sent = method.send(&client, declared, data.clone().into()).await;
                let (id, status, message) = sent;
                let what = format!("{what} as {declared} by {method:?}");
                assert!(
                    message.contains("failed safety checks"),
                    "{what}: {message}"
                );
                assert_eq!(status, "queued", "{what}");
                assert_nothing_left(&node, &id, &what).await;
                // The image still accepts valid data afterwards.
                if matches!(method, IngestPath::Upload) {
                    client.replace(&id, "disk_format", json!("raw")).await;
                    client.upload(&id, "good").await.expect(204);
                }
                client.remove(&id).await.expect(204);
                node.wait_for_file_count(0).await;
            }
        }
    }
}

#[tokio::test]
async fn ossa_2014_028_size_cap_always_applies() {
    let node = start(|setup| setup.set("limits.image_size_cap", "1MiB")).await;
    let client = node.client();
    for method in INGEST_PATHS {
        let (id, status, message) = method.send(&client, "raw", random_bytes(MIB + 1, 1)).await;
        assert_eq!(status, "queued", "{method:?}: {message}");
        assert_nothing_left(&node, &id, &format!("{method:?}")).await;
        let (id, status, message) = method.send(&client, "raw", random_bytes(MIB, 1)).await;
        assert_eq!(status, "active", "{method:?}: {message}");
        client.remove(&id).await.expect(204);
        node.wait_for_file_count(0).await;
    }
}

#[tokio::test]
async fn format_that_may_not_be_uploaded_can_only_be_imported() {
    let node = start(|setup| setup.set("image_format.allowed_upload_formats", vec!["raw"])).await;
    let client = node.client();
    for method in INGEST_PATHS {
        let (id, status, message) = method.send(&client, "ami", random_bytes(MIB, 1)).await;
        if let IngestPath::Upload | IngestPath::Parts | IngestPath::Delta = method {
            assert_eq!(status, "queued", "{method:?}");
            assert!(message.contains("must be imported"), "{message}");
            client.upload(&id, "data").await.expect(400);
        } else {
            assert_eq!(status, "active", "{method:?}: {message}");
        }

        let (_, status, message) = method.send(&client, "raw", random_bytes(MIB, 2)).await;
        assert_eq!(status, "active", "{method:?}: {message}");
    }
}

#[tokio::test]
async fn every_ingest_path_enforces_quota() {
    let node = start(|setup| setup.set("limits.user_storage_quota", "1MiB")).await;
    let client = node.client();
    for method in INGEST_PATHS {
        for _ in 0..2 {
            let (id, status, message) = method.send(&client, "raw", random_bytes(MIB + 1, 1)).await;
            assert_eq!(status, "queued", "{method:?}: {message}");
            assert_nothing_left(&node, &id, &format!("{method:?}")).await;
            client.remove(&id).await.expect(204);
        }
        let (id, status, message) = method.send(&client, "raw", random_bytes(MIB, 1)).await;
        assert_eq!(status, "active", "{method:?}: {message}");
        client.remove(&id).await.expect(204);
        node.wait_for_file_count(0).await;
    }
}

#[tokio::test]
async fn ossa_2024_003_checksums_always_match_data() {
    let node = start(|setup| setup.add_file_store("second")).await;
    let client = node.client();
    let data = random_bytes(2 * MIB + 7, 3);
    let hashes = |image: Value| (image["checksum"].clone(), image["os_hash_value"].clone());
    let expected = (
        json!(glimpse_tests::md5_hex(&data)),
        json!(glimpse_tests::sha512_hex(&data)),
    );
    for method in INGEST_PATHS {
        let (id, status, message) = method.send(&client, "raw", data.clone()).await;
        assert_eq!(status, "active", "{method:?}: {message}");
        // Copying the image to a second store does not change its hashes.
        let copy = json!({"method": {"name": "copy-image"}, "stores": ["second"]});
        client.import(&id, copy).await.expect(202);
        wait_until("a second store", async || {
            let image = client.show(&id).await.expect(200);
            image.field("stores").split(',').count() == 2
        })
        .await;
        let image = client.record(&id).await;
        assert_eq!(hashes(image), expected, "{method:?}");
        assert_eq!(
            client.download(&id).await.expect(200).body,
            data,
            "{method:?}"
        );
    }
}

#[tokio::test]
async fn every_ingest_path_rejects_truncated_files() {
    let node = start(|setup| setup).await;
    let client = node.client();
    let iso = Bytes::from(samples::iso());
    for method in INGEST_PATHS {
        let (id, status, message) = method.send(&client, "iso", iso.slice(..60_000)).await;
        assert_eq!(status, "queued", "{method:?}");
        assert!(
            message.contains("3489 bytes are missing"),
            "{method:?}: {message}"
        );
        assert_nothing_left(&node, &id, &format!("{method:?}")).await;
        let (_, status, message) = method.send(&client, "qcow2", Bytes::new()).await;
        assert_eq!(status, "queued", "{method:?}: {message}");
    }
}

#[tokio::test]
async fn every_ingest_path_accepts_an_iso_without_padding() {
    let node = start(|setup| setup).await;
    let client = node.client();
    let iso = Bytes::from(samples::iso()).slice(..31 * 2048 + 10);
    for method in INGEST_PATHS {
        let (_, status, message) = method.send(&client, "iso", iso.clone()).await;
        assert_eq!(status, "active", "{method:?}: {message}");
    }
}

#[tokio::test]
async fn every_ingest_path_accepts_a_disk_that_is_padded_as_advised() {
    let node = start(|setup| setup).await;
    let client = node.client();
    // The only partition has the sectors 2 to 101.
    let mut disk = vec![0; 4096];
    disk[450] = 0x83;
    disk[454] = 2;
    disk[458] = 100;
    disk[510..512].copy_from_slice(&[0x55, 0xaa]);
    for method in INGEST_PATHS {
        let (_, status, message) = method.send(&client, "raw", disk.clone().into()).await;
        assert_eq!(status, "queued", "{method:?}: {message}");

        let (_, advice) = message.split_once("`truncate -s ").expect(&message);
        let mut padded = disk.clone();
        padded.resize(advice.split(' ').next().unwrap().parse().unwrap(), 0);
        let (_, status, message) = method.send(&client, "raw", padded.into()).await;
        assert_eq!(status, "active", "{method:?}: {message}");
    }
}

#[tokio::test]
async fn both_waivers_admit_truncated_files_but_no_backing_file() {
    let node = start(Setup::with_both_waivers).await;
    let check = node.command_ok(&["check"]).await;
    assert!(check.contains("accepts truncated disks"), "{check}");
    let client = node.client();
    let cut = Bytes::from(samples::iso()).slice(..60_000);
    for method in INGEST_PATHS {
        let (_, status, message) = method.send(&client, "iso", cut.clone()).await;
        assert_eq!(status, "active", "{method:?}: {message}");
        let data = Bytes::from(samples::qcow2_with_backing_file());
        let (_, status, message) = method.send(&client, "qcow2", data).await;
        assert_eq!(status, "queued", "{method:?}: {message}");
    }

    let id = client
        .create_queued(json!({"container_format": "ovf"}))
        .await;
    let refused = client.upload(&id, samples::qcow2_with_backing_file()).await;
    assert!(refused.expect(415).text().contains("backing_file"));
}

#[tokio::test]
async fn one_waiver_keeps_checks_of_length_and_containers() {
    for setup in [
        Setup::new().set("image_format.require_image_format_match", false),
        Setup::new().set("image_format.gpt_safety_checks_nonfatal", vec!["mbr"]),
    ] {
        let node = setup.start().await;
        let client = node.client();
        for data in [samples::iso()[..60_000].to_vec(), samples::luks(2)] {
            let id = client
                .create_queued(json!({"disk_format": "qcow2", "container_format": "ovf"}))
                .await;
            let message = client.upload(&id, data).await.expect(415).text();
            for key in ["require_image_format_match", "gpt_safety_checks_nonfatal"] {
                assert!(message.contains(key), "{message}");
            }
        }
    }
}

#[tokio::test]
async fn every_ingest_path_logs_mislabeled_qcow2() {
    let node = start(|setup| setup.set("log.level", "warn")).await;
    let client = node.client();
    for method in INGEST_PATHS {
        let data = Bytes::from(samples::qcow2(1 << 20));
        let (id, status, message) = method.send(&client, "raw", data).await;
        assert_eq!(status, "active", "{method:?}: {message}");
        wait_until("the warning", async || {
            let is_warning = |line: &str| line.contains(&id) && line.contains("qcow2");
            node.log().lines().any(is_warning)
        })
        .await;
    }
}
