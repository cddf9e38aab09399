//! Tests with files as publishers offer them: compressed, or with a checksum.

use std::fs;

use glimpse_tests::{Setup, WebPage, WebServer, random_bytes, sha512_hex};
use serde_json::json;

use super::ImageCli;

#[tokio::test]
async fn compressed_disk_uploaded_as_raw_is_flagged() {
    let cli = ImageCli::new().await;
    let formats: [(&str, &[u8]); 5] = [
        ("xz", b"\xfd7zXZ\0"),
        ("gzip", b"\x1f\x8b\x08"),
        ("zstd", b"\x28\xb5\x2f\xfd"),
        ("bzip2", b"BZh91AY"),
        ("zip", b"PK\x03\x04"),
    ];
    for (format, magic) in formats {
        fs::write(cli.path("disk.img"), magic.repeat(100)).unwrap();
        let output = cli
            .run(&["image", "upload", "disk.img", "--name", format])
            .await;
        output.assert_stderr(0, &format!("({format})"));
    }
    for flag in ["--container-format=compressed", "--disk-format=ari"] {
        cli.json_output(&["image", "upload", "disk.img", flag])
            .await;
    }

    let listed = cli.json_output(&["image", "list", "--mislabeled"]).await;
    assert_eq!(listed.as_array().unwrap().len(), formats.len(), "{listed}");
    for image in listed.as_array().unwrap() {
        assert_eq!(image["detected_format"], image["name"]);
    }
}

#[tokio::test]
async fn import_verifies_checksum() {
    let setup = Setup::new().allowing_loopback();
    let cli = ImageCli::from_setup(setup).await;
    let data = random_bytes(10_000, 1);
    let right = sha512_hex(&data);
    let wrong = "0".repeat(128);
    let web = WebServer::serve(WebPage::new(data)).await;
    let uri = format!("--uri={}", web.url());
    let id = cli.node.client().create_queued(json!({})).await;
    let import = async |source: &str, digest: &str| {
        cli.run(&["image", "import", &id, source, "--checksum", digest])
            .await
    };

    import(&uri, "abc")
        .await
        .assert_printed(2, "SHA-256 or SHA-512");
    import("--file=disk", &right)
        .await
        .assert_printed(2, "--checksum");
    let mismatch = import(&uri, &wrong).await;
    mismatch.assert_printed(1, &wrong);
    mismatch.assert_printed(1, &right);
    assert_eq!(import(&uri, &right).await.code, Some(0));
    assert_eq!(cli.node.client().show(&id).await.field("status"), "active");
}
