//! Tests that a raw disk is saved whatever its guest wrote to it, unless it could refer to another file.

use bytes::Bytes;
use glimpse_tests::{Origin, samples};
use serde_json::{Value, json};

use super::{INGEST_PATHS, IngestPath, MIB, start};
use crate::transfer::plugins::gzip;

fn with(mut data: Vec<u8>, offset: usize, bytes: &[u8]) -> Vec<u8> {
    data[offset..offset + bytes.len()].copy_from_slice(bytes);
    data
}

/// Returns a disk of `length` bytes that begins with as much of `start` as fits.
fn disk(mut start: Vec<u8>, length: usize) -> Vec<u8> {
    start.resize(length, 0);
    start
}

fn empty_table() -> Vec<u8> {
    with(vec![0; 65_536], 510, &[0x55, 0xaa])
}

/// Returns a partition table entry.
fn partition(first_sector: u32, sectors: u32) -> Vec<u8> {
    let start = [0, 0, 0, 0, 0x83, 0, 0, 0];
    [
        &start[..],
        &first_sector.to_le_bytes(),
        &sectors.to_le_bytes(),
    ]
    .concat()
}

fn snapshot() -> Value {
    json!({"disk_format": "raw", "container_format": "bare", "instance_uuid": "a-server", "image_type": "snapshot"})
}

/// Returns the starts of disks that are accepted only as a whole disk, at 128 KiB.
fn misleading_starts() -> Vec<(&'static str, Vec<u8>)> {
    let descriptor = &samples::iso()[32_768..34_816];
    vec![
        (
            "large partition",
            with(empty_table(), 446, &partition(1, 1 << 20)),
        ),
        ("large ISO", with(samples::iso(), 32_848, &[0xff; 4])),
        ("damaged LUKS", with(samples::luks(1), 104, &[0xff; 4])),
        ("part of a qcow2", samples::qcow2(1 << 20)),
        (
            "VDI and ISO",
            with(disk(samples::vdi(), 65_536), 32_768, descriptor),
        ),
        ("QED", samples::qed()),
        ("gzip", gzip(b"a backup")),
    ]
}

#[tokio::test]
async fn any_partition_table_or_luks_header_is_saved() {
    let node = start(|setup| setup).await;
    let client = node.client();
    let overlapping = [partition(1, 100), partition(50, 60)].concat();
    let vhd_footer = with(disk(samples::vhd(), 512), 63, &[2]);
    for (what, data) in [
        ("LUKS2", samples::luks(2)),
        ("unknown LUKS", samples::luks(77)),
        (
            "LUKS and a table",
            with(samples::luks(2), 510, &[0x55, 0xaa]),
        ),
        (
            "LUKS over an ISO",
            with(samples::iso(), 0, &samples::luks(1)),
        ),
        ("empty table", empty_table()),
        ("boot code", with(empty_table(), 0, &[0xf4; 510])),
        ("odd boot flag", samples::gpt(0x13, 1)),
        ("odd protective partition", samples::gpt(0, 9)),
        (
            "hybrid table",
            with(samples::gpt(0, 1), 462, &partition(34, 60)),
        ),
        (
            "overlapping partitions",
            with(empty_table(), 446, &overlapping),
        ),
        ("no backup GPT", samples::gpt(0, 1)),
        ("VHD footer", [empty_table(), vhd_footer].concat()),
    ] {
        for method in INGEST_PATHS {
            let (id, status, message) = method.send(&client, "raw", data.clone().into()).await;
            assert_eq!(status, "active", "{what} by {method:?}: {message}");
            assert!(
                client.download(&id).await.body == data,
                "{what} by {method:?}"
            );
        }
    }
}

#[tokio::test]
async fn snapshot_is_saved_where_a_file_is_refused() {
    let node = start(|setup| setup).await;
    let client = node.client();
    for (what, start) in misleading_starts() {
        let data = Bytes::from(disk(start, 128 << 10));
        for method in INGEST_PATHS {
            let (id, status, message) = method
                .send_to_new_image(&client, snapshot(), data.clone())
                .await;
            assert_eq!(status, "active", "{what} by {method:?}: {message}");
            assert!(
                client.download(&id).await.body == data,
                "{what} by {method:?}"
            );
        }

        let (_, status, _) = IngestPath::Staged.send(&client, "raw", data.clone()).await;
        assert_eq!(status, "queued", "{what} without properties");
        let (_, status, _) = IngestPath::Staged
            .send_to_new_image(&client, snapshot(), data.slice(..data.len() - 1))
            .await;
        assert_eq!(status, "queued", "{what} that ends within a sector");
    }
}

#[tokio::test]
async fn snapshot_that_could_refer_to_another_file_is_refused() {
    let node = start(|setup| setup).await;
    let client = node.client();
    let flat = samples::vmdk_descriptor("monolithicFlat", "RW 1 FLAT \"/other\" 0");
    for (what, start) in [
        ("backing file", samples::qcow2_with_backing_file()),
        ("data file", samples::qcow2_with_data_file(true)),
        (
            "backing file and a table",
            with(samples::qcow2_with_backing_file(), 510, &[0x55, 0xaa]),
        ),
        ("QED backing file", with(samples::qed(), 16, &[1])),
        ("VHD parent", with(samples::vhd(), 63, &[4])),
        ("VMDK extent", samples::vmdk(&flat)),
        ("VMDK descriptor", flat.clone().into_bytes()),
    ] {
        let data = Bytes::from(disk(start, 128 << 10));
        for method in INGEST_PATHS {
            let (_, status, message) = method
                .send_to_new_image(&client, snapshot(), data.clone())
                .await;
            assert_eq!(status, "queued", "{what} by {method:?}");
            assert!(
                message.contains("safety checks"),
                "{what} by {method:?}: {message}"
            );
        }
    }
}

#[tokio::test]
async fn plugins_keep_a_snapshot_and_expand_its_compressed_file() {
    let node = start(|setup| {
        setup
            .set(
                "import.plugins",
                vec!["image_decompression", "image_conversion"],
            )
            .set("import.conversion.output_format", "raw")
            .set("import.conversion.program", "/bin/true")
    })
    .await;
    let client = node.client();
    let mut files = vec![(gzip(&empty_table()), empty_table())];
    for start in [samples::luks(2), samples::qcow2(1 << 20), gzip(b"a backup")] {
        let data = disk(start, MIB);
        files.push((data.clone(), data));
    }

    for (sent, stored) in files {
        let (id, status, message) = IngestPath::Staged
            .send_to_new_image(&client, snapshot(), sent.into())
            .await;
        assert_eq!(status, "active", "{message}");
        assert!(client.download(&id).await.body == stored);
    }
}

/// Nova adds a snapshot on Ceph as a location.
#[tokio::test]
async fn location_with_guest_data_is_served() {
    let node = start(|setup| {
        setup
            .http_store("web")
            .set("api.show_multiple_locations", true)
    })
    .await;
    let origin = Origin::start().await;
    let client = node.client();
    for data in [samples::luks(2), empty_table()] {
        let id = client.create_queued(json!({})).await;
        origin.put(&id, &data);
        client.add_location(&id, &origin.url(&id)).await.expect(200);
        assert!(client.download(&id).await.expect(200).body == data);
    }
}
