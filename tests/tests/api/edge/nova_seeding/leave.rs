//! Leaving with seeded images. Stage `nova-mount` covers lazy ones.

use std::{fs, os::unix::fs::symlink};

use glimpse_tests::{Setup, assert_contains, wait_until};

use super::{
    Instances, SEED_ALL, public_attributes, start_upstream, wait_for_state, wait_for_updates,
};

#[tokio::test]
async fn leaving_gives_used_files_to_nova_until_undone() {
    let (_upstream, client, url) = start_upstream(Setup::new()).await;
    let nova = Instances::new();
    let used = client.create_active(public_attributes(), "used").await;
    let unused = client.create_active(public_attributes(), "unused").await;
    let mut edge = nova.edge_setup(&url, SEED_ALL).start().await;
    for id in [&used, &unused] {
        wait_for_state(&edge, id, "seeded", "").await;
    }
    nova.add_disk(&used, "raw");

    edge.command_ok(&["edge", "leave"]).await;
    wait_until("the edge has no files", async || nova.own_files() == 0).await;
    edge.stop().await;
    edge.restart().await;
    wait_for_updates(&edge).await;
    assert_eq!(fs::read(nova.entry(&used)).unwrap(), b"used");
    assert!(!nova.entry(&unused).exists());
    let shown = edge.command_ok(&["doctor", "configuration", "nova"]).await;
    assert!(shown.contains("leave --undo"), "{shown}");

    edge.command_ok(&["edge", "leave", "--undo"]).await;
    wait_for_state(&edge, &unused, "seeded", "").await;
    wait_for_state(&edge, &used, "foreign", "").await;
}

#[tokio::test]
async fn leaving_without_edge_removes_only_unused_links() {
    let id = "0a1b2c3d-0000-4000-8000-00000000000f";
    let nova = Instances::new();
    let edge = nova.edge_setup("http://127.0.0.1:1", SEED_ALL).prepare();
    assert_eq!(edge.command(&["edge", "leave"]).await.code, Some(2));

    let name = format!("{id}.00112233445566ff");
    let backing = nova.path(&format!(".glimpse/images/{name}"));
    fs::write(&backing, "incomplete").unwrap();
    symlink(format!("../.glimpse/view/{name}"), nova.entry(id)).unwrap();
    let disk = nova.add_disk(id, "raw");
    let refused = edge.command(&["edge", "leave"]).await;
    refused.assert_stderr(1, "not running");
    assert_contains(&refused.stderr, &format!("instance-{id}"));
    assert!(nova.entry(id).is_symlink() && backing.exists());
    assert!(!nova.path(".glimpse/left").exists());

    fs::remove_file(disk).unwrap();
    edge.command_ok(&["edge", "leave"]).await;
    assert!(!nova.entry(id).is_symlink() && !backing.exists());
}

#[tokio::test]
async fn stored_marker_ends_offers() {
    let (_upstream, client, url) = start_upstream(Setup::new()).await;
    let nova = Instances::new();
    let id = client.create_active(public_attributes(), "data").await;
    let edge = nova.edge_setup(&url, SEED_ALL).start().await;
    wait_for_state(&edge, &id, "seeded", "").await;
    fs::write(nova.path(".glimpse/left"), "").unwrap();
    nova.wait_until_removed(&id).await;
}

#[tokio::test]
async fn leaving_needs_incomplete_image_without_entry() {
    let id = "0a1b2c3d-0000-4000-8000-00000000000f";
    let nova = Instances::new();
    let edge = nova.edge_setup("http://127.0.0.1:1", SEED_ALL).prepare();
    let backing = format!(".glimpse/images/{id}.1652711e44da7e59");
    let state = include_bytes!("../../../../../node/nova/fixtures/state-1/image.state");
    fs::write(nova.path(&format!("{backing}.state")), state).unwrap();
    let file = fs::File::create(nova.path(&backing)).unwrap();
    file.set_len(12 << 20).unwrap();
    nova.add_disk(id, "raw");

    let refused = edge.command(&["edge", "leave"]).await;
    refused.assert_stderr(1, &format!("instance-{id}"));
}
