//! Tests for the import plugins: property injection, decompression and conversion.

mod with_tools;

use std::io::Write;

use bytes::Bytes;
use flate2::{Compression, write::GzEncoder};
use glimpse_tests::{Client, Persona, Setup, samples};
use serde_json::{Value, json};

const MIB: usize = 1 << 20;

fn with_plugins(plugins: &[&str]) -> Setup {
    let plugins: Vec<String> = plugins.iter().map(|&plugin| plugin.to_owned()).collect();
    Setup::trusted().set("import.plugins", plugins)
}

/// Stages and imports `data`, then returns the finished task and the image.
async fn stage_and_import(
    client: &Client,
    attributes: Value,
    data: impl Into<Bytes>,
) -> (Value, Value) {
    let id = client.create_queued(attributes).await;
    client.stage(&id, data).await.expect(204);
    client.import_staged(&id).await.expect(202);
    let task = client.wait_for_task(&id).await;
    (task, client.record(&id).await)
}

pub(crate) fn gzip(data: &[u8]) -> Vec<u8> {
    let mut encoder = GzEncoder::new(Vec::new(), Compression::default());
    encoder.write_all(data).expect("a write to memory");
    encoder.finish().expect("a write to memory")
}

#[tokio::test]
async fn properties_are_injected_unless_role_is_exempt() {
    let properties = ["team=one", "os_glance_x=y", "url=a=b"]
        .map(str::to_owned)
        .to_vec();
    let setup = with_plugins(&["no_op", "inject_image_metadata"]);
    let node = setup
        .set("import.inject.properties", properties)
        .start()
        .await;
    let owner = node.client_of(&Persona::member("alpha"));
    let (task, image) = stage_and_import(&owner, json!({"team": "two", "kept": "x"}), "data").await;
    assert_eq!(task["status"], "success");
    assert_eq!(
        (&image["team"], &image["url"], &image["kept"]),
        (&json!("one"), &json!("a=b"), &json!("x"))
    );
    assert!(image.get("os_glance_x").is_none());
    let admin = node.client_of(&Persona::admin());
    let (_, image) = stage_and_import(&admin, json!({}), "data").await;
    assert!(image.get("team").is_none());
}

#[tokio::test]
async fn decompression_respects_size_limits() {
    // Zeros would take no staging space.
    let bomb = gzip(&vec![1; 100 * MIB]);
    for (key, value) in [
        ("limits.image_size_cap", "64MiB"),
        ("import.staging_size", "64MiB"),
        ("limits.user_storage_quota", "64MiB"),
        ("import.decompression.max_ratio", "2"),
    ] {
        let setup = with_plugins(&["image_decompression"]);
        let setup = match value.parse::<i64>() {
            Ok(number) => setup.set(key, number),
            Err(_) => setup.set(key, value),
        };
        let node = setup.start().await;
        let client = node.client_of(&Persona::member("alpha"));
        let (task, image) = stage_and_import(&client, json!({}), bomb.clone()).await;
        assert_eq!(
            (&task["status"], &image["status"]),
            (&json!("failure"), &json!("queued")),
            "{key}"
        );
        node.wait_for_staged_count(0).await;
        node.wait_for_file_count(0).await;
        client
            .upload(image["id"].as_str().unwrap(), "data")
            .await
            .expect(204);
    }
}

#[tokio::test]
async fn compressed_import_requires_decompression_plugin() {
    let packed = gzip(b"a disk");
    for plugins in [
        ["no_op", "no_op"],
        ["image_conversion", "image_decompression"],
    ] {
        // The data is rejected before the conversion program would run, so a dummy program is enough.
        let node = with_plugins(&plugins)
            .set("import.conversion.program", "/bin/true")
            .start()
            .await;
        let client = node.client_of(&Persona::member("alpha"));
        for format in ["raw", "qcow2"] {
            let (task, image) =
                stage_and_import(&client, json!({"disk_format": format}), packed.clone()).await;
            assert_eq!(image["status"], "queued", "{task}");
            let message = task["message"].as_str().unwrap();
            assert!(
                message.contains("gzip") && message.contains("import.plugins"),
                "{message}"
            );
        }
        node.wait_for_staged_count(0).await;
        let id = client.create_queued(json!({})).await;
        client.upload(&id, packed.clone()).await.expect(204);
    }
}

#[tokio::test]
async fn plugins_skip_non_disk_images() {
    let setup = with_plugins(&["image_decompression", "image_conversion"])
        .set("import.conversion.output_format", "qcow2");
    let node = setup
        .set("import.conversion.program", "/bin/true")
        .start()
        .await;
    let client = node.client_of(&Persona::member("alpha"));
    let kernel = [
        vec![0xff; 510],
        b"\x55\xaa\xeb\x6aHdrS".to_vec(),
        vec![1; 5000],
    ]
    .concat();
    for (format, container, data) in [
        ("ari", "ari", gzip(b"a ramdisk")),
        ("aki", "bare", gzip(b"a kernel")),
        ("raw", "docker", gzip(b"layers")),
        ("vmdk", "ova", gzip(b"an appliance")),
        ("qcow2", "compressed", gzip(b"a disk")),
        ("raw", "bare", gzip(b"070701 begins a cpio archive")),
        ("raw", "bare", kernel),
        ("raw", "bare", Vec::new()),
    ] {
        let attributes = json!({"disk_format": format, "container_format": container});
        let (task, image) = stage_and_import(&client, attributes, data.clone()).await;
        assert_eq!(task["status"], "success", "{format} {container}: {task}");
        assert_eq!(
            (&image["disk_format"], &image["size"]),
            (&json!(format), &json!(data.len()))
        );
    }
}

#[tokio::test]
async fn encrypted_images_are_never_converted() {
    const KEY: &str = "3f0e1f2a-7b1c-4d5e-8f90-123456789abc";
    let standard = |disk_format: &str, container_format: &str| {
        json!({
            "disk_format": disk_format, "container_format": container_format, "visibility": "private",
            "os_encrypt_key_id": KEY, "os_encrypt_format": "LUKSv1",
        })
    };
    let headerless = json!({"cinder_encryption_key_id": KEY});
    let qcow2 = samples::qcow2(1 << 20);
    for (target, attributes, data, refusal) in [
        ("qcow2", standard("raw", "luks"), samples::luks(1), None),
        (
            "qcow2",
            standard("raw", "luks"),
            vec![7; 4096],
            Some("not luks as declared"),
        ),
        ("qcow2", headerless, vec![7; 4096], None),
        ("qcow2", standard("qcow2", "bare"), qcow2.clone(), None),
        (
            "raw",
            standard("qcow2", "bare"),
            qcow2,
            Some("cannot be converted to raw"),
        ),
    ] {
        let node = with_plugins(&["image_conversion"])
            .set("import.conversion.program", "/bin/true")
            .set("import.conversion.output_format", target)
            .start()
            .await;
        let client = node.client_of(&Persona::member("alpha"));
        let (task, image) = stage_and_import(&client, attributes, data.clone()).await;
        if let Some(refusal) = refusal {
            assert!(
                task["message"].as_str().unwrap().contains(refusal),
                "{task}"
            );
            assert_eq!(image["status"], "queued");
        } else {
            assert_eq!(task["status"], "success", "{task}");
            let stored = client
                .download(image["id"].as_str().unwrap())
                .await
                .expect(200);
            assert!(stored.body == data, "{image}");
        }
    }
}

#[tokio::test]
async fn conversion_always_rejects_backing_files() {
    let node = with_plugins(&["image_conversion"])
        .set("import.conversion.program", "/bin/true")
        .start()
        .await;
    let client = node.client_of(&Persona::member("alpha"));
    for (format, container) in [
        ("qcow2", "ova"),
        ("qcow2", "docker"),
        ("qcow2", "aki"),
        ("qcow2", "compressed"),
        ("ami", "ami"),
        ("raw", "ari"),
    ] {
        let attributes = json!({"disk_format": format, "container_format": container});
        let (task, image) =
            stage_and_import(&client, attributes, samples::qcow2_with_backing_file()).await;
        assert_eq!(image["status"], "queued", "{format} {container}: {task}");
        let message = task["message"].as_str().unwrap();
        assert!(message.contains("safety checks"), "{message}");
    }
}

#[tokio::test]
async fn conversion_advises_no_setting_that_it_ignores() {
    let setup = with_plugins(&["image_conversion"]).with_both_waivers();
    let node = setup.start().await;
    let client = node.client_of(&Persona::member("alpha"));
    let cut = samples::qcow2(1 << 20)[..100_000].to_vec();
    for (data, cause) in [(cut, "is truncated"), (samples::vdi(), "does not match")] {
        let (task, _) = stage_and_import(&client, json!({"disk_format": "qcow2"}), data).await;
        let message = task["message"].as_str().unwrap();
        assert!(message.contains(cause), "{message}");
        assert!(!message.contains("image_format."), "{message}");
    }
}
