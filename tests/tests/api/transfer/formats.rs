//! Tests for disk format inspection during uploads.

use glimpse_tests::{Client, Node, Setup, samples};
use serde_json::{Value, json};

async fn upload_as(client: &Client, format: &str, data: Vec<u8>) -> (String, u16) {
    let id = client.create_queued(json!({"disk_format": format})).await;
    let status = client.upload(&id, data).await.status;
    (id, status)
}

#[tokio::test]
async fn matching_format_sets_virtual_size() {
    let node = Node::start().await;
    let client = node.client();
    for (format, data, virtual_size) in [
        ("qcow2", samples::qcow2(10 << 40), Some(10_u64 << 40)),
        ("qcow2", samples::qcow2_with_feature(4), Some(1 << 20)),
        ("vmdk", samples::good_vmdk(), Some(1 << 20)),
        ("vhd", samples::vhd(), Some(1 << 20)),
        ("vdi", samples::vdi(), Some(1 << 20)),
        ("iso", samples::iso(), None),
        ("raw", b"just bytes".to_vec(), Some(10)),
        ("ami", b"a kernel or so".to_vec(), None),
        ("ploop", b"whatever".to_vec(), None),
    ] {
        let (id, status) = upload_as(&client, format, data.clone()).await;
        assert_eq!(status, 204, "{format}");
        let image = client.record(&id).await;
        assert_eq!(image["size"], data.len(), "{format}");
        if let Some(size) = virtual_size {
            assert_eq!(image["virtual_size"], size, "{format}");
        }
        assert!(
            client.download(&id).await.expect(200).body == data,
            "{format}"
        );
    }
}

#[tokio::test]
async fn empty_upload_requires_headerless_format_or_snapshot() {
    let node = Node::start().await;
    let client = node.client();
    for format in ["qcow2", "vhd", "vhdx", "vmdk", "vdi", "iso"] {
        let (id, status) = upload_as(&client, format, Vec::new()).await;
        assert_eq!(status, 415, "{format}");
        assert_eq!(client.show(&id).await.field("status"), "queued");
    }
    for attributes in [
        json!({"disk_format": "raw"}),
        json!({"disk_format": "ami"}),
        json!({"disk_format": "qcow2", "block_device_mapping": r#"[{"source_type": "snapshot"}]"#}),
    ] {
        let id = client.create_active(attributes, "").await;
        let image = client.record(&id).await;
        assert_eq!(
            (&image["status"], &image["size"]),
            (&json!("active"), &json!(0))
        );
    }
}

#[tokio::test]
async fn format_mismatch_returns_415() {
    let node = Node::start().await;
    let client = node.client();
    for (format, wrong) in [
        ("qcow2", b"not a qcow2".to_vec()),
        ("qcow2", samples::vdi()),
        ("iso", samples::qcow2(1 << 20)),
        ("vmdk", vec![0; 100_000]),
        ("vdi", samples::iso()),
        ("ami", samples::qcow2(1 << 20)),
    ] {
        let (id, status) = upload_as(&client, format, wrong).await;
        assert_eq!(status, 415, "{format}");
        let image = client.record(&id).await;
        assert_eq!(image["status"], "queued", "{format}");
        for key in [
            "size",
            "virtual_size",
            "checksum",
            "os_hash_algo",
            "os_hash_value",
        ] {
            assert_eq!(image[key], Value::Null, "{format} {key}");
        }
        client.download(&id).await.expect(204);
        node.wait_for_file_count(0).await;
        if format == "qcow2" {
            client
                .upload(&id, samples::qcow2(1 << 20))
                .await
                .expect(204);
            client.remove(&id).await.expect(204);
        }
    }
}

#[tokio::test]
async fn polyglots_are_rejected_except_hybrid_iso() {
    let node = Node::start().await;
    let client = node.client();
    let with_iso = |mut data: Vec<u8>| {
        data.resize(data.len().max(samples::iso().len()), 0);
        data[32_768..34_816].copy_from_slice(&samples::iso()[32_768..34_816]);
        data
    };
    let with_partitions = |mut data: Vec<u8>| {
        data[446..512].copy_from_slice(&samples::gpt(0, 1)[446..512]);
        data
    };
    let hybrid = with_iso(samples::gpt(0, 1));
    for (declared, status) in [("iso", 204), ("raw", 204), ("qcow2", 415), ("vmdk", 415)] {
        let found = upload_as(&client, declared, hybrid.clone()).await.1;
        assert_eq!(found, status, "iso and gpt as {declared}");
    }
    for (what, data) in [
        ("qcow2 and iso", with_iso(samples::qcow2(1 << 20))),
        ("vdi and iso", with_iso(samples::vdi())),
        ("qcow2 and gpt", with_partitions(samples::qcow2(1 << 20))),
        (
            "qcow2, iso and gpt",
            with_partitions(with_iso(samples::qcow2(1 << 20))),
        ),
    ] {
        for declared in ["raw", "iso", "qcow2", "vdi", "ami"] {
            let (id, status) = upload_as(&client, declared, data.clone()).await;
            assert_eq!(status, 415, "{what} as {declared}");
            client.download(&id).await.expect(204);
        }
    }
}

#[tokio::test]
async fn uninspectable_formats_accept_only_plain_data() {
    let node = Node::start().await;
    let client = node.client();
    for declared in ["ami", "aki", "ari", "ploop"] {
        let plain = upload_as(&client, declared, vec![7; 70_000]).await.1;
        assert_eq!(plain, 204, "{declared}");
        for (what, data) in [
            ("qcow2", samples::qcow2(1 << 20)),
            ("vmdk", samples::good_vmdk()),
            ("vhd", samples::vhd()),
            ("iso", samples::iso()),
        ] {
            let status = upload_as(&client, declared, data).await.1;
            assert_eq!(status, 415, "{what} as {declared}");
        }
    }
}

#[tokio::test]
async fn gpt_checks_can_be_waived_by_name() {
    let checks = vec![toml::Value::from("mbr")];
    let node = Setup::new()
        .set("image_format.gpt_safety_checks_nonfatal", checks)
        .set("image_format.disk_formats", vec!["raw", "gpt"])
        .start()
        .await;
    let client = node.client();
    assert_eq!(
        upload_as(&client, "gpt", samples::gpt(0x13, 1)).await.1,
        204
    );
    assert_eq!(
        upload_as(&client, "raw", samples::qcow2_with_backing_file())
            .await
            .1,
        415
    );
}

#[tokio::test]
async fn safe_image_may_be_declared_raw() {
    let node = Node::start().await;
    let client = node.client();
    let data = samples::qcow2(1 << 40);
    let (id, status) = upload_as(&client, "raw", data.clone()).await;
    assert_eq!(status, 204);
    assert_eq!(client.record(&id).await["virtual_size"], data.len());
}

#[tokio::test]
async fn unsafe_images_are_rejected_even_as_raw() {
    let node = Node::start().await;
    let client = node.client();
    let flat = samples::vmdk_descriptor("monolithicFlat", "RW 2048 FLAT \"/etc/passwd\" 0");
    for (format, what, data) in [
        ("qcow2", "backing file", samples::qcow2_with_backing_file()),
        ("qcow2", "data file", samples::qcow2_with_data_file(true)),
        (
            "qcow2",
            "unnamed data file",
            samples::qcow2_with_data_file(false),
        ),
        ("qcow2", "unknown feature", samples::qcow2_with_feature(17)),
        (
            "qcow2",
            "first unknown feature",
            samples::qcow2_with_feature(5),
        ),
        ("qcow2", "version 4", samples::qcow2_of_version(4)),
        ("qcow2", "version 1", samples::qcow2_of_version(1)),
        ("vmdk", "flat extent", samples::vmdk(&flat)),
        ("vmdk", "descriptor alone", flat.clone().into_bytes()),
        (
            "vmdk",
            "descriptor that is not quite text",
            [b"#\xe9\n", flat.as_bytes()].concat(),
        ),
        ("raw", "qed", samples::qed()),
    ] {
        for declared in [format, "raw"] {
            let (id, status) = upload_as(&client, declared, data.clone()).await;
            assert_eq!(status, 415, "{what} as {declared}");
            client.download(&id).await.expect(204);
        }
    }
    node.wait_for_file_count(0).await;
}

#[tokio::test]
async fn invalid_partition_table_is_rejected_if_declared_as_gpt() {
    let formats = vec!["raw", "gpt", "aki"];
    let setup = Setup::new().set("image_format.disk_formats", formats);
    let node = setup.start().await;
    let client = node.client();
    for (declared, boot_flag, start, expected) in [
        ("gpt", 0, 1, 204),
        ("gpt", 0x80, 1, 204),
        ("gpt", 0x13, 1, 415),
        ("gpt", 0, 9, 415),
        ("raw", 0x13, 1, 204),
        ("aki", 0x13, 1, 204),
    ] {
        let (_, status) = upload_as(&client, declared, samples::gpt(boot_flag, start)).await;
        assert_eq!(status, expected, "{declared} {boot_flag} {start}");
    }
}

#[tokio::test]
async fn luks_is_inspected_when_enabled() {
    let formats = ["raw", "luks"].map(toml::Value::from).to_vec();
    let node = Setup::new()
        .set("image_format.disk_formats", formats)
        .start()
        .await;
    let client = node.client();
    assert_eq!(upload_as(&client, "luks", samples::luks(1)).await.1, 204);
    assert_eq!(upload_as(&client, "luks", samples::luks(2)).await.1, 415);
}

#[tokio::test]
async fn container_formats_skip_only_format_match_check() {
    let node = Node::start().await;
    let client = node.client();
    for container in ["ovf", "ova", "docker", "compressed"] {
        let id = client
            .create_queued(json!({"disk_format": "qcow2", "container_format": container}))
            .await;
        let truncated = samples::qcow2(1 << 20)[..100_000].to_vec();
        for data in [samples::qcow2_with_backing_file(), truncated] {
            client.upload(&id, data).await.expect(415);
        }
        client.upload(&id, "anything").await.expect(204);
    }
}

#[tokio::test]
async fn waiving_format_match_keeps_safety_checks() {
    let node = Setup::new()
        .set("image_format.require_image_format_match", false)
        .start()
        .await;
    let client = node.client();
    assert_eq!(upload_as(&client, "qcow2", b"plain".to_vec()).await.1, 204);
    assert_eq!(
        upload_as(&client, "qcow2", samples::qcow2_with_backing_file())
            .await
            .1,
        415
    );
}

#[tokio::test]
async fn inspecting_huge_declared_tables_uses_bounded_memory() {
    let node = Node::start().await;
    let client = node.client();
    let before = node.anonymous_memory();
    let mut huge_descriptor = samples::good_vmdk();
    huge_descriptor[36..44].copy_from_slice(&u64::MAX.to_le_bytes());
    let mut huge_tables = samples::qcow2(u64::MAX / 2);
    huge_tables[36..40].copy_from_slice(&u32::MAX.to_be_bytes());
    huge_tables[56..60].copy_from_slice(&u32::MAX.to_be_bytes());
    let mut vhdx = vec![0xff; 400_000];
    vhdx[..8].copy_from_slice(b"vhdxfile");
    vhdx[196_608..196_612].copy_from_slice(b"regi");
    for (format, data) in [
        ("vmdk", huge_descriptor),
        ("qcow2", huge_tables),
        ("vhdx", vhdx),
    ] {
        for _ in 0..3 {
            let status = upload_as(&client, format, data.clone()).await.1;
            assert!(matches!(status, 204 | 415), "{format}: {status}");
        }
    }
    let grown = node.anonymous_memory().saturating_sub(before);
    assert!(grown < 64 << 20, "{grown} bytes more than before");
}

/// A container need not match its disk format. Changing `container_format` to `bare` just as the upload starts must not
/// let the data bypass that check.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn container_format_race_cannot_skip_inspection() {
    let node = Node::start().await;
    let client = node.client();
    let data = bytes::Bytes::from(vec![7_u8; 256 << 10]);
    let mut active = 0;
    let mut changed = 0;
    for round in 0..300_u32 {
        let container = ["ovf", "ova", "docker"][round as usize % 3];
        let id = client
            .create_queued(json!({"disk_format": "qcow2", "container_format": container}))
            .await;
        let upload = tokio::spawn({
            let client = client.clone();
            let id = id.clone();
            let data = data.clone();
            async move { client.upload(&id, data).await }
        });
        // Vary the timing from round to round, so that the change lands at every stage of the upload.
        for _ in 0..round % 60 {
            tokio::task::yield_now().await;
        }
        let patched = client.replace(&id, "container_format", json!("bare")).await;
        let uploaded = upload.await.unwrap();
        assert!(
            matches!(patched.status, 200 | 403 | 409),
            "{} {}",
            patched.status,
            patched.text()
        );
        assert!(
            matches!(uploaded.status, 204 | 409 | 415),
            "{} {}",
            uploaded.status,
            uploaded.text()
        );
        let image = client.record(&id).await;
        if image["status"] == "active" {
            assert_ne!(image["container_format"], "bare", "round {round}: {image}");
            active += 1;
        }
        changed += usize::from(patched.status == 200);
        client.remove(&id).await.expect(204);
    }
    assert!(active > 0 && changed > 0, "no race: {active}, {changed}");
}
