//! Tests for the limits that follow the size of a disk. A tmpfs of any size takes no memory while it is empty.

use glimpse_tests::{Node, Setup, SmallDisk, TestResponse, assert_contains, wait_until};
use serde_json::json;

/// Mounts the staging area and the store on file systems of the given sizes.
fn with_disks(staging: &str, store: &str) -> (Setup, [SmallDisk; 2]) {
    let setup = Setup::new();
    let staging_dir = setup.folder().join("staging");
    let disks = [
        SmallDisk::mount(staging_dir.clone(), staging),
        SmallDisk::mount(setup.folder().join("images"), store),
    ];
    let setup = setup.set("import.staging_dir", staging_dir.to_str().unwrap());
    (setup, disks)
}

/// Begins a resumable upload, which reserves staging space for its whole size without sending data.
async fn declare(node: &Node, gib: u64) -> TestResponse {
    let client = node.client();
    let id = client.create_queued(json!({})).await;
    let request = client.upload_request(&id).header("upload-complete", "?0");
    let length = (gib << 30).to_string();
    request.header("upload-length", &length).send().await
}

#[tokio::test]
#[ignore = "needs root: cargo xtask test --servers"]
async fn staging_takes_half_of_a_large_disk() {
    let (setup, _disks) = with_disks("400g", "16m");
    let node = setup.start().await;
    declare(&node, 150).await.expect(201);

    // The first reservation has no data yet, and must not count as room for the second.
    let refused = declare(&node, 51).await.expect(413);
    assert_contains(&refused.text(), "import.staging_size");
    wait_until("the log names the limit", async || {
        node.log().contains("beyond import.staging_size")
    })
    .await;
    declare(&node, 49).await.expect(201);
}

#[tokio::test]
#[ignore = "needs root: cargo xtask test --servers"]
async fn limits_that_are_set_do_not_follow_the_disk() {
    let (setup, _disks) = with_disks("20t", "20t");
    let setup = setup
        .set("import.staging_size", "100GiB")
        .set("limits.image_size_cap", "1TiB");
    let node = setup.start().await;
    for (gib, key) in [
        (101, "import.staging_size"),
        (1025, "limits.image_size_cap"),
    ] {
        assert_contains(&declare(&node, gib).await.expect(413).text(), key);
    }
    declare(&node, 100).await.expect(201);
}

#[tokio::test]
#[ignore = "needs root: cargo xtask test --servers"]
async fn image_size_cap_follows_the_store_within_its_bounds() {
    for (store, allowed_gib, refused_gib) in
        [("1g", 1024, 1025), ("6t", 3071, 3073), ("40t", 8192, 8193)]
    {
        let (setup, _disks) = with_disks("40t", store);
        let node = setup.start().await;
        wait_until("the node has measured its store", async || {
            declare(&node, allowed_gib).await.status == 201
        })
        .await;
        let refused = declare(&node, refused_gib).await.expect(413);
        assert_contains(&refused.text(), "limits.image_size_cap");
    }
}
