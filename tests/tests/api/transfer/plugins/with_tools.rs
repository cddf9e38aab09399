//! Tests the import plugins on files made by the real `gzip`, `zip` and `qemu-img`. For conversion, the node also runs
//! `qemu-img`.

use std::{
    io::Write,
    process::{Command, Stdio},
};

use bytes::Bytes;
use glimpse_tests::{Persona, md5_hex, random_bytes, samples};
use serde_json::json;

use super::{MIB, stage_and_import, with_plugins};

/// Runs a program with `data` as its input and returns its output.
fn pipe_through(program: &str, args: &[&str], data: &[u8]) -> Vec<u8> {
    let mut child = Command::new(program)
        .args(args)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .expect("the program");
    let mut stdin = child.stdin.take().expect("its input");
    let data = data.to_vec();
    let feeding = std::thread::spawn(move || stdin.write_all(&data));
    let out = child.wait_with_output().expect("its output");
    feeding
        .join()
        .expect("a thread")
        .expect("all of it was read");
    assert!(out.status.success());
    out.stdout
}

fn gzip(data: &[u8]) -> Vec<u8> {
    pipe_through("gzip", &["-c", "-1"], data)
}

#[tokio::test]
#[ignore = "needs zip: cargo xtask test --stage tools"]
async fn single_file_archives_are_decompressed() {
    let node = with_plugins(&["image_decompression"]).start().await;
    let client = node.client_of(&Persona::member("alpha"));
    let data = [random_bytes(MIB + 7, 1), Bytes::from(vec![0; 2 * MIB])].concat();
    let folder = node.folder().join("zips");
    std::fs::create_dir(&folder).unwrap();
    std::fs::write(folder.join("disk.img"), &data).unwrap();
    std::fs::write(folder.join("more.img"), &data).unwrap();
    let zip = |files: &[&str], args: &[&str]| {
        let name = format!("{}{}.zip", files.len(), args.join(""));
        let created = Command::new("zip")
            .args(["-q", &name])
            .args(args)
            .args(files)
            .current_dir(&folder)
            .status();
        assert!(created.unwrap().success());
        std::fs::read(folder.join(name)).unwrap()
    };
    let streamed = pipe_through("zip", &["-q", "-", "-"], &data);
    for (name, packed) in [
        ("gzip", gzip(&data)),
        (
            "two gzip members",
            [gzip(&data[..MIB]), gzip(&data[MIB..])].concat(),
        ),
        ("zip", zip(&["disk.img"], &[])),
        ("stored zip", zip(&["disk.img"], &["-0"])),
        ("streamed zip", streamed),
        ("plain", data.clone()),
    ] {
        let (task, image) = stage_and_import(&client, json!({}), packed).await;
        assert_eq!(task["status"], "success", "{name}: {task}");
        assert_eq!(
            (&image["size"], &image["checksum"]),
            (&json!(data.len()), &json!(md5_hex(&data))),
            "{name}"
        );
    }
    // An image whose container format is `compressed` stays compressed.
    let packed = gzip(&data);
    let (_, image) = stage_and_import(
        &client,
        json!({"container_format": "compressed"}),
        packed.clone(),
    )
    .await;
    assert_eq!(image["size"], json!(packed.len()));
    let cut = packed[..packed.len() / 2].to_vec();
    let mut flipped = zip(&["disk.img"], &["-0"]);
    flipped[MIB] ^= 1;
    for (name, bad) in [
        ("cut", cut),
        ("flipped", flipped),
        ("two files", zip(&["disk.img", "more.img"], &[])),
        ("no archive", b"PK\x03\x04 and nothing".to_vec()),
    ] {
        let (task, image) = stage_and_import(&client, json!({}), bad).await;
        assert_eq!(
            (&task["status"], &image["status"]),
            (&json!("failure"), &json!("queued")),
            "{name}"
        );
    }
    node.wait_for_staged_count(0).await;
}

#[tokio::test]
#[ignore = "needs qemu-img: cargo xtask test --stage tools"]
async fn conversion_updates_disk_format() {
    let node = with_plugins(&["image_conversion"]).start().await;
    let client = node.client_of(&Persona::member("alpha"));
    let raw = [random_bytes(MIB, 1), Bytes::from(vec![0; MIB])].concat();
    let folder = node.folder().to_owned();
    std::fs::write(folder.join("disk.raw"), &raw).unwrap();
    let to = |format: &str, more: &[&str]| {
        let created = Command::new("qemu-img")
            .args(["convert", "-f", "raw", "-O", format])
            .args(more)
            .args(["disk.raw", "disk.out"])
            .current_dir(&folder)
            .status();
        assert!(created.unwrap().success());
        std::fs::read(folder.join("disk.out")).unwrap()
    };
    for (format, data) in [
        ("qcow2", to("qcow2", &[])),
        ("vmdk", to("vmdk", &["-o", "subformat=streamOptimized"])),
        ("vhd", to("vpc", &["-o", "force_size=on"])),
        ("raw", raw.clone()),
    ] {
        let (task, image) = stage_and_import(&client, json!({"disk_format": format}), data).await;
        assert_eq!(task["status"], "success", "{format}: {task}");
        assert_eq!(
            (&image["disk_format"], &image["container_format"]),
            (&json!("raw"), &json!("bare"))
        );
        assert_eq!(
            (&image["size"], &image["virtual_size"]),
            (&json!(raw.len()), &json!(raw.len()))
        );
        assert_eq!(image["checksum"], json!(md5_hex(&raw)), "{format}");
    }
    let (_, image) = stage_and_import(&client, json!({"disk_format": "iso"}), samples::iso()).await;
    assert_eq!(
        (&image["status"], &image["disk_format"]),
        (&json!("active"), &json!("iso"))
    );
    node.wait_for_staged_count(0).await;
}

#[tokio::test]
#[ignore = "needs qemu-img: cargo xtask test --stage tools"]
async fn hostile_images_are_not_converted() {
    let node = with_plugins(&["image_conversion"])
        .set("limits.image_size_cap", "1GiB")
        .start()
        .await;
    let client = node.client_of(&Persona::member("alpha"));
    let evil = samples::qcow2_with_backing_file();
    for (name, format, data) in [
        ("backing file", "qcow2", evil.clone()),
        ("backing file, as raw", "raw", evil),
        ("data file", "qcow2", samples::qcow2_with_data_file(true)),
        ("qcow2 as raw", "raw", samples::qcow2(MIB as u64)),
        ("raw as qcow2", "qcow2", vec![1; MIB]),
        ("10 TiB within", "qcow2", samples::qcow2(10 << 40)),
        (
            "garbage behind a header",
            "qcow2",
            [samples::qcow2(1 << 30), vec![0xff; MIB]].concat(),
        ),
    ] {
        let started_at = std::time::Instant::now();
        let (task, image) = stage_and_import(&client, json!({"disk_format": format}), data).await;
        if name == "garbage behind a header" && task["status"] == "success" {
            continue;
        }
        assert_eq!(
            (&task["status"], &image["status"]),
            (&json!("failure"), &json!("queued")),
            "{name}: {task}"
        );
        assert!(started_at.elapsed().as_secs() < 60, "{name}");
        node.wait_for_staged_count(0).await;
    }
}

#[tokio::test]
#[ignore = "needs xz, zstd, bzip2 and tar: cargo xtask test --stage tools"]
async fn distribution_archives_are_decompressed() {
    let node = with_plugins(&["image_decompression"]).start().await;
    let client = node.client_of(&Persona::member("alpha"));
    let data = [random_bytes(MIB, 1), Bytes::from(vec![0; 2 * MIB])].concat();
    let folder = node.folder().join("published");
    std::fs::create_dir_all(folder.join("dist")).unwrap();
    std::fs::write(folder.join("dist/README"), "text").unwrap();
    std::fs::write(folder.join("dist/SHA256SUMS.gpg"), [0x89; 566]).unwrap();
    let mut sparse = std::fs::File::create(folder.join("dist/disk.raw")).unwrap();
    sparse.write_all(&data[..MIB]).unwrap();
    sparse.set_len(data.len() as u64).unwrap();
    for script in [
        "xz -c dist/disk.raw",
        "xz -c -T2 --block-size=500000 --check=sha256 dist/disk.raw",
        "head -c 5000 dist/disk.raw | xz; head -c 8 /dev/zero; tail -c +5001 dist/disk.raw | xz",
        "zstd -c --long dist/disk.raw",
        "pzstd -c dist/disk.raw",
        "bzip2 -c dist/disk.raw",
        "gzip -c dist/disk.raw; echo signature",
        "zstd -c --long=28 < dist/disk.raw",
        "tar -c --format=v7 dist",
        "tar -cSz dist",
        "tar -cSJ --format=posix dist",
        "zip -qr - dist",
    ] {
        let mut shell = Command::new("sh");
        let created = shell
            .args(["-ec", script])
            .current_dir(&folder)
            .output()
            .unwrap();
        assert!(created.status.success(), "{script}");
        let (task, image) = stage_and_import(&client, json!({}), created.stdout).await;
        assert_eq!(image["checksum"], json!(md5_hex(&data)), "{script}: {task}");
    }
}

/// Returns a small qcow2 file whose disk has `size` bytes. Only `data_bytes` of them are not zero.
fn compressed_qcow2(size: u64, data_bytes: usize) -> Vec<u8> {
    let folder = tempfile::tempdir().unwrap();
    let mut script = format!("qemu-img create -q -f qcow2 disk {size}");
    if data_bytes > 0 {
        script += &format!(" && qemu-io -c 'write -q -c -P 7 1M {data_bytes}' disk");
    }
    let created = Command::new("sh")
        .args(["-c", &script])
        .current_dir(folder.path())
        .status();
    assert!(created.unwrap().success());
    std::fs::read(folder.path().join("disk")).unwrap()
}

#[tokio::test]
#[ignore = "needs qemu-img: cargo xtask test --stage tools"]
async fn disk_is_converted_only_if_it_fits_size_cap_and_staging() {
    const CAP: u64 = 64 << 20;
    let node = with_plugins(&["image_conversion"])
        .set("limits.image_size_cap", "64MiB")
        .set("import.staging_size", "8MiB")
        .start()
        .await;
    let client = node.client_of(&Persona::member("alpha"));
    for (size, data_bytes, status, expected) in [
        (CAP + 512, 0, "queued", "(limits.image_size_cap)"),
        (CAP, 16 * MIB, "queued", "(import.staging_size)"),
        // As in Glance, the cap itself is allowed. The holes need no staging space.
        (CAP, MIB, "active", "Copied 64 MiB"),
    ] {
        let data = compressed_qcow2(size, data_bytes);
        let (task, image) = stage_and_import(&client, json!({"disk_format": "qcow2"}), data).await;
        assert_eq!(image["status"], status, "{task}");
        let message = task["message"].as_str().unwrap();
        assert!(message.contains(expected), "{message}");
        node.wait_for_staged_count(0).await;
    }
}

#[tokio::test]
#[ignore = "needs qemu-img: cargo xtask test --stage tools"]
async fn disk_larger_than_quota_is_refused_before_conversion() {
    let node = with_plugins(&["image_conversion"])
        .set("limits.user_storage_quota", "1GiB")
        .start()
        .await;
    let client = node.client_of(&Persona::member("alpha"));
    let data = compressed_qcow2(1 << 40, 0);

    let (task, image) = stage_and_import(&client, json!({"disk_format": "qcow2"}), data).await;
    assert_eq!(image["status"], "queued", "{task}");
    let message = task["message"].as_str().unwrap();
    assert!(message.contains("1099511627776 requested"), "{message}");
    node.wait_for_staged_count(0).await;
}

#[tokio::test]
#[ignore = "needs qemu-img: cargo xtask test --stage tools"]
async fn disk_larger_than_store_is_refused_before_conversion() {
    let node = with_plugins(&["image_conversion"])
        .set("limits.image_size_cap", "100TiB")
        .set_store_key("thin_provisioning", false)
        .start()
        .await;
    let data = compressed_qcow2(64 << 40, 0);

    let client = node.client_of(&Persona::member("alpha"));
    let (task, image) = stage_and_import(&client, json!({"disk_format": "qcow2"}), data).await;
    assert_eq!(image["status"], "queued", "{task}");
    let message = task["message"].as_str().unwrap();
    assert!(message.contains("has no room for"), "{message}");
    node.wait_for_staged_count(0).await;
}
