//! Tests that staged data becomes the object of a file store on the same file system without being written again.

use std::{fs, os::unix::fs::MetadataExt as _, path::Path};

use glimpse_tests::{Node, Setup, glimpse, random_bytes, sha512_hex, wait_until};
use serde_json::json;

const SIZE: usize = (8 << 20) + 5;

fn inode(path: &Path) -> u64 {
    path.metadata().unwrap().ino()
}

#[tokio::test]
async fn own_client_makes_the_node_write_once() {
    let node = Node::start().await;
    let (folder, url) = (node.folder(), format!("http://{}", node.address()));
    let data = random_bytes(SIZE, 1);
    fs::write(folder.join("disk.raw"), &data).unwrap();
    let environment = [
        ("OS_AUTH_TYPE", "none"),
        ("OS_ENDPOINT", url.as_str()),
        ("HOME", folder.to_str().unwrap()),
    ];

    let before = node.io_bytes("wchar");
    let arguments = ["image", "upload", "disk.raw", "-o", "json"];
    let output = glimpse(folder, &arguments, &environment).await;
    let written = node.io_bytes("wchar") - before;

    assert_eq!(output.code, Some(0), "{}", output.stderr);
    assert!(written < SIZE * 3 / 2, "{written}");
    let image = output.json();
    let id = image["id"].as_str().unwrap();
    let client = node.client();
    assert_eq!(client.record(id).await["os_hash_value"], sha512_hex(&data));
    assert!(client.download(id).await.expect(200).body == data);
    assert_eq!(node.stored_files().len(), 1);
}

#[tokio::test]
async fn staged_file_becomes_the_object_of_one_store() {
    let node = Setup::new().add_file_store("second").start().await;
    let client = node.client();
    let data = random_bytes(SIZE, 2);
    let id = client.create_queued(json!({})).await;
    client.stage(&id, data.clone()).await.expect(204);
    // An open file keeps its inode from being reused.
    let staged = fs::File::open(node.data_dir().join("staging").join(&id)).unwrap();

    let body = json!({"method": {"name": "glance-direct"}, "all_stores": true});
    client.import(&id, body).await.expect(202);
    let task = client.wait_for_task(&id).await;
    assert_eq!(task["status"], "success", "{task}");
    wait_until("staging is empty", async || node.staged_files().is_empty()).await;

    let second = node.files_in_store("second").remove(0);
    let objects = [node.store_dir().join(&id), second];
    let staged = staged.metadata().unwrap().ino();
    let linked = objects.iter().filter(|path| inode(path) == staged);
    assert_eq!(linked.count(), 1);
    for object in objects {
        assert!(fs::read(object).unwrap() == data);
    }
}

#[tokio::test]
async fn new_upload_does_not_change_a_leftover_file_with_another_name() {
    let node = Node::start().await;
    let client = node.client();
    let id = client.create_queued(json!({})).await;
    let object = node.folder().join("object");
    fs::write(&object, "earlier data").unwrap();
    fs::hard_link(&object, node.data_dir().join("staging/.parts").join(&id)).unwrap();

    let request = client.upload_request(&id).header("upload-complete", "?1");
    request.body(random_bytes(SIZE, 3)).send().await.expect(204);

    assert!(fs::read(object).unwrap() == b"earlier data");
}
