//! Tests for orphaned and quarantined objects: the recovery that `glimpse doctor` prints, and the end of a quarantine.

use std::{fs, path::PathBuf};

use glimpse_tests::{Node, Setup, wait_until};
use serde_json::json;

use crate::storage::moved_directories::{wait_for_orphan_scan, with_fast_orphan_scan};

const UNKNOWN: &str = "aaaaaaaa-0000-4000-8000-000000000001";

fn quarantine_key(id: &str) -> String {
    format!("{id}-quarantine-2020-01-01-0123456789abcdef")
}

/// Returns the ID of a new image in `state`.
async fn image_in_state(node: &Node, state: &str) -> String {
    let client = node.client();
    let id = match state {
        "unknown" => return UNKNOWN.to_owned(),
        "without formats" => return client.create(json!({})).await.expect(201).field("id"),
        "active" | "deactivated" | "retained" => client.create_active(json!({}), "other").await,
        _ => client.create_queued(json!({})).await,
    };
    let response = match state {
        "staged" | "staged data lost" => client.stage(&id, id.clone()).await,
        "saving" => {
            let request = client.upload_request(&id).header("upload-complete", "?0");
            request.body("part").send().await
        }
        "deactivated" => client.post_action(&id, "deactivate").await,
        "deleted" | "retained" => client.remove(&id).await,
        _ => return id,
    };
    assert!(response.status < 300, "{response:?}");
    if state == "staged data lost" {
        fs::remove_file(node.data_dir().join("staging").join(&id)).unwrap();
    }
    id
}

/// Follows the steps that `glimpse doctor` prints for `object`, and returns the ID of the image that got the data.
async fn recover(node: &Node, object: PathBuf) -> String {
    let report = node.command(&["doctor", "orphans"]).await.stdout;
    let start = format!("`glimpse store get file://{} ", object.display());
    let line = report.lines().find(|line| line.contains(&start));
    let line = line.unwrap_or_else(|| panic!("{report}"));
    let file = format!("{}.saved", object.file_name().unwrap().display());

    for step in line[line.find(&start).unwrap()..].split('`') {
        if step.contains("move the object out of the store") {
            fs::remove_file(&object).unwrap();
        }
        let Some(command) = step.strip_prefix("glimpse ") else {
            continue;
        };
        // `Node::command` adds this option to every command.
        let command = command.replace(" --config glimpse.toml", "");
        let command = command.replace("FILE", &file).replace("FORMAT", "raw") + " -o json";
        let output = node.command(&Vec::from_iter(command.split(' '))).await;
        if output.code != Some(0) {
            assert!(command.starts_with("image import"), "{line}: {output:?}");
            continue;
        }
        let image: serde_json::Value = output.stdout.parse().unwrap();
        if image["status"] == "active" {
            return image["id"].as_str().unwrap().to_owned();
        }
    }
    panic!("no image got the data: {line}");
}

/// Plants an object for an image in each of `states`, and recovers it. `key` makes its key from the image's ID.
async fn assert_recoverable(states: &[(&str, bool)], key: fn(&str) -> String) {
    let node = Setup::new()
        .add_file_store("second")
        .set("workers.reaper.keep_deleted", "1h")
        .start()
        .await;
    for &(state, keeps_id) in states {
        let id = image_in_state(&node, state).await;
        let object = node.folder().join("second").join(key(&id));
        fs::write(&object, &id).unwrap();

        let recovered = recover(&node, object).await;

        assert_eq!(recovered == id, keeps_id, "{state}");
        let data = node.client().download(&recovered).await.expect(200).text();
        assert_eq!(data, id, "{state}");
    }
}

#[tokio::test]
async fn printed_recovery_of_an_orphan_works_in_each_state() {
    let states = [
        ("queued", true),
        ("without formats", true),
        ("staged", true),
        ("staged data lost", true),
        ("deleted", false),
    ];
    assert_recoverable(&states, str::to_owned).await;
}

#[tokio::test]
async fn printed_recovery_from_quarantine_works_in_each_state() {
    let states = [
        ("queued", true),
        ("without formats", true),
        ("staged", true),
        ("staged data lost", true),
        ("saving", false),
        ("active", false),
        ("deactivated", false),
        ("retained", false),
        ("unknown", false),
    ];
    assert_recoverable(&states, quarantine_key).await;
}

#[tokio::test]
async fn quarantine_ends_only_once_its_image_is_deleted_for_good() {
    let mut node = with_fast_orphan_scan()
        .set("workers.reaper.keep_deleted", "1h")
        .start()
        .await;
    let mut objects = Vec::new();
    for state in ["deleted", "retained", "queued", "active", "unknown"] {
        let key = quarantine_key(&image_in_state(&node, state).await);
        let files = [node.store_dir(), node.data_dir().join("staging")].map(|dir| dir.join(&key));
        for file in &files {
            fs::write(file, "data").unwrap();
        }
        objects.push(files);
    }
    let assert_only_first_are_gone = async |node: &Node, count: usize| {
        let (gone, kept) = objects.split_at(count);
        wait_until("the objects are deleted", async || {
            let is_any_left = gone.iter().flatten().any(|file| file.exists());
            !is_any_left
        })
        .await;
        wait_for_orphan_scan(&node.client(), &node.store_dir()).await;
        assert!(kept.iter().flatten().all(|file| file.exists()));
    };
    assert_only_first_are_gone(&node, 1).await;

    node.stop().await;
    node.configure("workers.reaper.keep_deleted", "1ms");
    node.restart().await;
    assert_only_first_are_gone(&node, 2).await;
}
