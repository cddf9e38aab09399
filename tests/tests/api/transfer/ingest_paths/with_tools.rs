//! Tests that the output of the usual tools is accepted whole and refused when it has lost its end.

use std::process::Command;

use bytes::Bytes;
use futures_util::future::join_all;
use glimpse_tests::{Client, Origin, Random, random_bytes};
use serde_json::json;

use super::{INGEST_PATHS, IngestPath, start};
use crate::transfer::{glance_download::import_prefixes, plugins::gzip};

const CUTS: usize = 200;
/// Cuts leave at least this much, because less may not be recognizable as any format.
const MIN_LENGTH: usize = 512;
/// Nine cuts in ten leave at most this much, because even the smallest VHDX has 9 MiB.
const SHORT_LENGTH: usize = 512 << 10;

/// Runs a shell script in a directory that has the raw disk `disk`, and returns the file `out` that it writes.
pub(crate) fn build_with_script(script: &str, disk: &[u8]) -> Bytes {
    let folder = tempfile::tempdir().expect("a directory");
    std::fs::write(folder.path().join("disk"), disk).expect("the disk");
    let output = Command::new("sh")
        .args(["-ec", &format!("PATH=$PATH:/usr/sbin; {script}")])
        .current_dir(folder.path())
        .output()
        .expect("a shell");
    assert!(output.status.success(), "{script}: {output:?}");
    std::fs::read(folder.path().join("out"))
        .expect("the output")
        .into()
}

async fn assert_accepted(
    client: &Client,
    method: IngestPath,
    format: &str,
    data: Bytes,
    script: &str,
) {
    let (id, status, message) = method.send(client, format, data).await;
    assert_eq!(status, "active", "{script} by {method:?}: {message}");
    client.remove(&id).await.expect(204);
}

/// Sends the output of `script` whole and cut at random lengths, by every way in and through both plugins. Its last
/// `padding` bytes may be unused, so every cut removes more than those.
async fn assert_cuts_are_refused(format: &str, script: &str, padding: usize) {
    let file = build_with_script(script, &random_bytes(64 << 10, 1));
    let mut random = Random::new(66_001);
    let needed = file.len() - padding;
    let mut lengths = vec![needed - 1];
    for number in 1..CUTS {
        let bound = if number.is_multiple_of(10) {
            needed
        } else {
            needed.min(SHORT_LENGTH)
        };
        lengths.push(MIN_LENGTH + random.below(bound - MIN_LENGTH));
    }
    let plain = start_with_locations().await;
    let expanding = start(|setup| setup.set("import.plugins", vec!["image_decompression"])).await;
    let converting = start(|setup| setup.set("import.plugins", vec!["image_conversion"])).await;
    let mut methods = Vec::from(INGEST_PATHS.map(|method| (plain.client(), method, false)));
    methods.push((expanding.client(), IngestPath::Staged, true));
    // The conversion plugin does not read these formats.
    if !["-O parallels", "-O qcow ", "-O luks"]
        .iter()
        .any(|option| script.contains(option))
    {
        methods.push((converting.client(), IngestPath::Staged, false));
    }
    let file = &file;
    let lengths = lengths.as_slice();
    // These two cuts remove what identifies the format.
    let is_unrecognizable =
        move |length: usize| script.contains("fixed") || (format == "iso" && length < 32_900);
    let assert_refused = move |method: &str, length: usize, status: &str, message: &str| {
        let what = format!("{script}, cut at {length}, by {method}: {message}");
        assert_eq!(status, "queued", "{what}");
        let reason = if is_unrecognizable(length) {
            "does not match"
        } else {
            "bytes are missing"
        };
        assert!(message.contains(reason), "{what}");
    };
    join_all(
        methods
            .into_iter()
            .map(|(client, method, is_compressed)| async move {
                let pack = |data: Bytes| {
                    if is_compressed {
                        Bytes::from(gzip(&data))
                    } else {
                        data
                    }
                };
                assert_accepted(&client, method, format, pack(file.clone()), script).await;
                for &length in lengths {
                    let (_, status, message) = method
                        .send(&client, format, pack(file.slice(..length)))
                        .await;
                    assert_refused(&format!("{method:?}"), length, &status, &message);
                }
            }),
    )
    .await;
    let outcomes = import_prefixes(format, file, &[&[file.len()][..], lengths].concat()).await;
    assert_eq!(outcomes[0].0, "active", "{script}: {}", outcomes[0].1);
    for (&length, (status, message)) in lengths.iter().zip(&outcomes[1..]) {
        assert_refused("glance-download", length, status, message);
    }
    let origin = Origin::start().await;
    let client = plain.client();
    let (status, message) = add_location(&client, &origin, format, file).await;
    assert_eq!(status, "active", "{script}: {message}");
    for &length in lengths {
        let (status, message) = add_location(&client, &origin, format, &file[..length]).await;
        assert_refused("location", length, &status, &message);
    }
}

/// Adds `data` to a new image as a location, and deletes the image. Returns the status that it had, and the response.
async fn add_location(
    client: &Client,
    origin: &Origin,
    format: &str,
    data: &[u8],
) -> (String, String) {
    let id = client.create_queued(json!({"disk_format": format})).await;
    origin.put(&id, data);
    let message = client.add_location(&id, &origin.url(&id)).await.text();
    let status = client.show(&id).await.field("status");
    client.remove(&id).await.expect(204);
    origin.remove(&id);
    (status, message)
}

async fn start_with_locations() -> glimpse_tests::Node {
    start(|setup| {
        setup
            .http_store("web")
            .set("api.show_multiple_locations", true)
    })
    .await
}

#[tokio::test]
#[ignore = "needs qemu-img: cargo xtask test --stage tools"]
async fn truncated_virtual_disks_are_rejected() {
    for (format, options, padding) in [
        ("qcow2", "qcow2 -o cluster_size=4k", 0),
        ("raw", "qcow", 0),
        // LUKS does not record the length of its payload.
        (
            "raw",
            "luks --object secret,id=key,data=test -o key-secret=key,iter-time=10",
            64 << 10,
        ),
        ("vmdk", "vmdk", 0),
        ("vmdk", "vmdk -o subformat=streamOptimized", 512),
        ("vhd", "vpc", 0),
        ("vhd", "vpc -o subformat=fixed", 0),
        ("vhdx", "vhdx -o block_size=1M", 960 << 10),
        ("vdi", "vdi", 960 << 10),
        ("ploop", "parallels -o cluster_size=64k", 0),
    ] {
        let script = format!("qemu-img convert -O {options} disk out");
        assert_cuts_are_refused(format, &script, padding).await;
    }
}

#[tokio::test]
#[ignore = "needs genisoimage, sfdisk and qemu-img: cargo xtask test --stage tools"]
async fn truncated_iso_or_partitioned_disk_is_rejected() {
    assert_cuts_are_refused("iso", "genisoimage -no-pad -o out disk", 2047).await;
    for (label, padding) in [("dos", 0), ("gpt", 34 * 512)] {
        let script =
            format!("truncate -s 128K out; echo , | sfdisk --no-tell-kernel -X {label} out");
        assert_cuts_are_refused("raw", &script, padding).await;
    }
}

#[tokio::test]
#[ignore = "needs qemu-img, genisoimage and xorriso: cargo xtask test --stage tools"]
async fn valid_output_of_disk_tools_is_accepted() {
    let node = start_with_locations().await;
    let origin = Origin::start().await;
    let client = node.client();
    // The disk has a hole and compressible data, and ends within a block.
    let disk = [
        random_bytes(70_000, 1).to_vec(),
        vec![0; 200_000],
        vec![7; 100_176],
    ]
    .concat();
    let mut scripts = Vec::new();
    for (format, options) in [
        ("raw", "qcow"),
        ("qcow2", "qcow2"),
        ("qcow2", "qcow2 -o compat=0.10"),
        ("qcow2", "qcow2 -o cluster_size=512"),
        ("qcow2", "qcow2 -o extended_l2=on"),
        ("qcow2", "qcow2 -o extended_l2=on,preallocation=metadata"),
        ("qcow2", "qcow2 -o preallocation=metadata"),
        ("qcow2", "qcow2 -o preallocation=full"),
        ("qcow2", "qcow2 -o refcount_bits=1,lazy_refcounts=on"),
        ("vhd", "vpc"),
        ("vhd", "vpc -o force_size=on"),
        ("vhd", "vpc -o subformat=fixed"),
        ("vhdx", "vhdx"),
        ("vhdx", "vhdx -o subformat=fixed"),
        ("vhdx", "vhdx -o subformat=fixed,block_state_zero=off"),
        ("vdi", "vdi"),
        ("vdi", "vdi -o static=on"),
        ("vmdk", "vmdk"),
        ("vmdk", "vmdk -o zeroed_grain=on"),
        ("vmdk", "vmdk -o subformat=streamOptimized"),
        ("ploop", "parallels"),
    ] {
        scripts.push((format, format!("qemu-img convert -O {options} disk out")));
        scripts.push((format, format!("qemu-img create -f {options} out 1234k")));
    }
    for (format, script) in [
        ("qcow2", "qemu-img convert -c -O qcow2 disk out"),
        (
            "qcow2",
            "qemu-img convert -c -O qcow2 -o compression_type=zstd disk out",
        ),
        (
            "qcow2",
            "qemu-img convert -O qcow2 disk out; qemu-img snapshot -c a out",
        ),
        (
            "qcow2",
            "qemu-img convert -O qcow2 disk out; qemu-img resize out 20G",
        ),
        ("iso", "genisoimage -J -R -o out disk"),
        ("iso", "genisoimage -udf -o out disk"),
        ("iso", "xorriso -outdev out -add disk"),
        (
            "iso",
            "xorriso -as mkisofs -append_partition 2 0xef disk -o out disk",
        ),
    ] {
        scripts.push((format, script.to_owned()));
    }
    for (format, script) in scripts {
        let file = build_with_script(&script, &disk);
        let (status, message) = add_location(&client, &origin, format, &file).await;
        assert_eq!(status, "active", "{script}: {message}");
        assert_accepted(&client, IngestPath::Upload, format, file, &script).await;
    }
}

#[tokio::test]
#[ignore = "needs qemu-img and tar: cargo xtask test --stage tools"]
async fn truncated_qcow2_variants_or_ova_are_rejected() {
    let node = start(|setup| setup).await;
    let client = node.client();
    let resized = "qemu-img convert -O qcow2 disk out; qemu-img resize out 20G; qemu-io -c 'write 1M 512k' out";
    for (container, script, lost) in [
        ("bare", "qemu-img convert -c -O qcow2 disk out", 512),
        ("bare", resized, 65_536),
        ("ova", "echo x > a.ovf; tar cf out a.ovf disk", 20_000),
    ] {
        let file = build_with_script(script, &vec![7; 64 << 10]);
        let formats = json!({"disk_format": "qcow2", "container_format": container});
        let id = client.create_queued(formats).await;
        let refused = client.upload(&id, file.slice(..file.len() - lost)).await;
        assert!(refused.expect(415).text().contains("bytes are missing"));
        client.upload(&id, file).await.expect(204);
    }
}
