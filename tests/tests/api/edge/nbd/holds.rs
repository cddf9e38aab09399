//! Tests that an open NBD disk outlasts its image and the access to it, and that closing it frees the data.

use glimpse_tests::{Node, Setup, Signal, command, eventually};
use rustix::process::{Pid, kill_process};
use serde_json::json;
use tokio::io::{AsyncBufReadExt as _, BufReader};

use super::{MIB, client::*, connect, edge_setup, sparse_image_data, start_upstream, url};

async fn wait_until_refused(edge: &Node, id: &str, status: u16) {
    eventually("the edge refuses the image", async || {
        (edge.client().range(id, "bytes=0-0").await.status == status).then_some(())
    })
    .await;
}

async fn assert_whole_disk(nbd: &mut NbdClient) {
    let data = sparse_image_data();
    assert!(nbd.read(0, data.len()).await.unwrap() == data);
}

#[tokio::test(flavor = "multi_thread")]
async fn deleted_image_stays_until_its_last_disk_is_closed() {
    let (origin, id) = start_upstream().await;
    let edge = edge_setup(&url(&origin), &[]).set("edge.authorization_ttl", "1s");
    let edge = edge.start().await;
    let first = connect(&edge).await.open(&id).await;
    let mut second = connect(&edge).await.open(&id).await;
    origin.client().remove(&id).await.expect(204);
    wait_until_refused(&edge, &id, 404).await;

    let mut late = connect(&edge).await.handshake(3).await;
    assert_eq!(
        late.final_reply_type(GO, &encode_export_option(&id)).await,
        UNKNOWN
    );
    drop(first);
    assert_whole_disk(&mut second).await;
    assert_eq!(
        second.send_command(STATUS, 0, MIB, MIB).await,
        [ReplyPart::Extents(vec![(1 << 20, 3)])]
    );

    drop(second);
    origin.wait_for_file_count(0).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn open_disk_survives_a_deactivation_until_the_hold_is_ended() {
    // Without authentication the edge is an admin. This rule refuses it like any other login.
    let setup = Setup::new();
    let policy = setup.folder().join("policy.yaml");
    std::fs::write(&policy, "download_image: \"'active':%(status)s\"\n").unwrap();
    let origin = setup
        .set("auth.policy_file", policy.to_str().unwrap())
        .start()
        .await;
    let data = sparse_image_data();
    let id = origin.client().create_active(json!({}), data.clone()).await;
    let edge = edge_setup(&url(&origin), &[]).set("edge.authorization_ttl", "1s");
    let edge = edge.start().await;
    let mut nbd = connect(&edge).await.open(&id).await;

    origin
        .client()
        .post_action(&id, "deactivate")
        .await
        .expect(204);
    wait_until_refused(&edge, &id, 403).await;
    assert!(nbd.read(3 * MIB, 9).await.unwrap() == data[3 * MIB..][..9]);

    origin.command_ok(&["hold", "end", &id]).await;
    assert_eq!(nbd.read(4 * MIB, 9).await, Err(EPERM));
}

#[tokio::test(flavor = "multi_thread")]
async fn export_holds_its_image_until_it_is_stopped() {
    let (origin, id) = start_upstream().await;
    let endpoint = url(&origin);
    let args = [
        "edge",
        "export",
        &id,
        "--socket",
        "export",
        "--endpoint",
        &endpoint,
    ];
    let mut export = command(origin.folder(), &args, &[]).spawn().unwrap();
    let mut lines = BufReader::new(export.stdout.take().unwrap()).lines();
    lines.next_line().await.unwrap().unwrap();
    let path = origin.folder().join("export");
    let mut nbd = NbdClient::connect_unix(&path).await.open("").await;

    origin.client().remove(&id).await.expect(204);
    assert_whole_disk(&mut nbd).await;

    // The client is still connected.
    let pid = Pid::from_raw(export.id().unwrap().cast_signed()).unwrap();
    kill_process(pid, Signal::TERM).unwrap();
    assert!(export.wait().await.unwrap().success());
    origin.wait_for_file_count(0).await;
}
