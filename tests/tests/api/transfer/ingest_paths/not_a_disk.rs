//! Tests that what a failed download or a wrong command delivers in place of a disk does not become an image.

use bytes::Bytes;
use glimpse_tests::{Setup, random_bytes};
use serde_json::json;

use super::{INGEST_PATHS, IngestPath, assert_nothing_left, start};

const PAGE: &str = "\u{feff}\n<!DOCTYPE HTML>\n<title>Log in to continue</title>\n";

/// Returns the words of each refusal, and the data that gets it.
fn mistakes() -> Vec<(&'static str, Bytes)> {
    let disk = random_bytes(100_000, 1);
    let after = |text: &str| Bytes::from([text.as_bytes(), &disk[..]].concat());
    let mut stripped = disk.to_vec();
    stripped.retain(|byte| !b"\0\r\n".contains(byte));
    let long_page = format!("<!-- index -->\n<html>{}", "<p>a mirror</p>\n".repeat(9000));
    vec![
        ("a web page", PAGE.into()),
        ("a web page", long_page.into()),
        (
            "a web page",
            "<?xml version=\"1.0\"?>\n<Error><Code>NoSuchKey</Code></Error>".into(),
        ),
        ("error message", "404: Not Found".into()),
        (
            "error message",
            "{\n  \"errors\" : [ { \"status\" : 401 } ]\n}".into(),
        ),
        (
            "Git LFS pointer",
            "version https://git-lfs.github.com/spec/v1\nsize 12\n".into(),
        ),
        ("HTTP response", after("HTTP/1.1 200 OK\r\n\r\n")),
        (
            "curl -F",
            after("----x\r\nContent-Disposition: form-data; name=\"a\"\r\n\r\n"),
        ),
        // This is what curl sends once the command also sets the API's media type.
        (
            "curl -F",
            after("----x\r\nContent-Disposition: attachment; name=\"a\"\r\n\r\n"),
        ),
        ("curl -d", stripped.into()),
    ]
}

#[tokio::test]
async fn every_ingest_path_refuses_what_is_plainly_no_disk() {
    let node = start(|setup| setup).await;
    let client = node.client();
    for (words, data) in mistakes() {
        for method in INGEST_PATHS {
            let (id, status, message) = method.send(&client, "raw", data.clone()).await;
            let what = format!("{words} by {method:?}: {message}");
            assert_eq!(status, "queued", "{what}");
            assert!(message.contains(words), "{what}");
            assert_nothing_left(&node, &id, &what).await;
        }
    }
}

#[tokio::test]
async fn web_page_is_refused_in_every_format_unless_both_waivers_are_set() {
    let strict = start(|setup| setup).await;
    let waiving = start(Setup::with_both_waivers).await;
    for (disk_format, container_format) in [("aki", "aki"), ("qcow2", "ovf"), ("raw", "compressed")]
    {
        let formats = json!({"disk_format": disk_format, "container_format": container_format});
        for (node, status) in [(&strict, 415), (&waiving, 204)] {
            let client = node.client();
            let id = client.create_queued(formats.clone()).await;
            client.upload(&id, PAGE).await.expect(status);
        }
    }
}

#[tokio::test]
async fn small_files_and_a_guests_own_page_are_stored() {
    let node = start(|setup| setup).await;
    let client = node.client();
    for text in [
        r#"{"ignition": {"version": "3.4.0"}}"#.to_owned(),
        "#!/bin/sh\ntest -b /dev/vdb || echo not found\n".to_owned(),
        "<?xml version=\"1.0\"?>\n<unattend/>\n".to_owned(),
        "--- \nruncmd: [reboot]\n".to_owned(),
        "*".repeat(100_000),
    ] {
        let (_, status, message) = IngestPath::Upload.send(&client, "raw", text.into()).await;
        assert_eq!(status, "active", "{message}");
    }

    let mut disk = PAGE.repeat(100).into_bytes();
    disk.resize(1 << 20, 0);
    let snapshot = json!({"instance_uuid": "a-server"});
    client.create_active(snapshot, disk).await;
}
