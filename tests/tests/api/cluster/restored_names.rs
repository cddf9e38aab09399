//! Tests that the copies on the disks of an old cluster are kept and recorded after a restore under other node names.

use std::fs;

use glimpse_tests::{Setup, wait_until};

use crate::{
    cluster::{
        membership::{join, named_setup},
        replicas::wait_for_copies,
        start_each, with_long_election_timeout,
    },
    storage::moved_directories::with_fast_orphan_scan,
    workers::repair::with_fast_workers,
};

#[tokio::test(flavor = "multi_thread")]
async fn renamed_nodes_adopt_copies_after_restore() {
    let mut old = start_each(2, || with_long_election_timeout(Setup::new())).await;
    let (id, data) = old[0].client().create_random(100_000, 1).await;
    let images = vec![(id.clone(), data.clone())];
    wait_for_copies(&old, &images, 2).await;
    let file = old[0].folder().join("backup");
    let file = file.to_str().unwrap();
    old[0]
        .command_ok(&["cluster", "snapshot", "save", file])
        .await;
    for node in &mut old {
        node.kill();
    }

    let setup = |name: &str| named_setup(with_fast_workers(with_fast_orphan_scan()), name);
    let (first, address) = setup("first");
    let mut first = first.prepare();
    fs::rename(old[0].store_dir(), first.store_dir()).unwrap();
    first
        .command_ok(&["cluster", "snapshot", "restore", file])
        .await;
    first.restart().await;
    first.command_ok(&["restore", "--confirm"]).await;
    assert!(first.client().download(&id).await.expect(200).body == data);
    wait_until("the copy is recorded under the new name", async || {
        let doctor = first.command(&["doctor"]).await;
        assert!(!doctor.stdout.contains("is an orphan"), "{doctor:?}");
        doctor.code == Some(0) && !doctor.stdout.contains(&id)
    })
    .await;

    // The other disk comes back after its copy was removed from the record.
    let (second, _) = setup("second");
    let directory = second.folder().join("images");
    fs::rename(old[1].store_dir(), &directory).unwrap();
    fs::write(directory.join(".glimpse-store"), "").unwrap();
    let nodes = [first, join(second, &address, &[]).await];
    let has_announced =
        |status: &serde_json::Value| status["report"]["details"]["announced"] == true;
    nodes[1].wait_for_worker("presence", has_announced).await;
    wait_for_copies(&nodes, &images, 2).await;
}
