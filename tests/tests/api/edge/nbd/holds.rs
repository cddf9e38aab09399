//! Tests that an open NBD disk outlasts its image and the access to it, and that closing it frees the data.

use glimpse_tests::{Node, Setup, Signal, command, eventually, glimpse, wait_until};
use rustix::process::{Pid, kill_process};
use serde_json::json;
use tokio::{
    io::{AsyncBufReadExt as _, BufReader},
    process::Child,
    sync::Mutex,
};

use super::{MIB, client::*, connect, edge_setup, sparse_image_data, start_upstream};

async fn wait_until_refused(edge: &Node, id: &str, status: u16) {
    wait_until("the edge refuses the image", async || {
        edge.client().range(id, "bytes=0-0").await.status == status
    })
    .await;
}

async fn assert_whole_disk(nbd: &mut NbdClient) {
    let data = sparse_image_data();
    assert!(nbd.read(0, data.len()).await.unwrap() == data);
}

fn export_args<'a>(id: &'a str, endpoint: &'a str) -> [&'a str; 7] {
    [
        "edge",
        "export",
        id,
        "--socket",
        "export",
        "--endpoint",
        endpoint,
    ]
}

/// Runs `glimpse edge export` in front of `server`, and connects to it.
async fn start_export(server: &Node, id: &str) -> (Child, NbdClient) {
    let endpoint = server.url();
    let args = export_args(id, &endpoint);
    let mut export = command(server.folder(), &args, &[]).spawn().unwrap();
    let mut lines = BufReader::new(export.stdout.take().unwrap()).lines();
    lines.next_line().await.unwrap().unwrap();
    let path = server.folder().join("export");
    (export, NbdClient::connect_unix(&path).await.open("").await)
}

async fn is_held(node: &Node, id: &str) -> bool {
    node.command_ok(&["hold", "list"]).await.contains(id)
}

#[tokio::test(flavor = "multi_thread")]
async fn deleted_image_stays_until_its_last_disk_is_closed() {
    let (origin, id) = start_upstream().await;
    let edge = edge_setup(&origin.url(), &[]).set("edge.authorization_ttl", "1s");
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
    let origin = Setup::new()
        .with_policy("download_image: \"'active':%(status)s\"\n")
        .start()
        .await;
    let data = sparse_image_data();
    let id = origin.client().create_active(json!({}), data.clone()).await;
    let edge = edge_setup(&origin.url(), &[]).set("edge.authorization_ttl", "1s");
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
    let (mut export, mut nbd) = start_export(&origin, &id).await;

    origin.client().remove(&id).await.expect(204);
    assert_whole_disk(&mut nbd).await;

    // The client is still connected.
    let pid = Pid::from_raw(export.id().unwrap().cast_signed()).unwrap();
    kill_process(pid, Signal::TERM).unwrap();
    assert!(export.wait().await.unwrap().success());
    origin.wait_for_file_count(0).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn export_that_fails_to_start_leaves_no_hold() {
    let (origin, id) = start_upstream().await;
    std::fs::remove_file(origin.store_dir().join(&id)).unwrap();

    let endpoint = origin.url();
    let args = [&export_args(&id, &endpoint)[..], &["--retry-for", "0"]].concat();
    let output = glimpse(origin.folder(), &args, &[]).await;
    assert_eq!(output.code, Some(1), "{output:?}");
    assert!(!is_held(&origin, &id).await);
}

#[tokio::test(flavor = "multi_thread")]
async fn open_disk_gets_its_hold_once_the_upstream_has_a_manifest() {
    for (is_export, is_cached) in [(false, false), (false, true), (true, false)] {
        let mut origin = Setup::new().set("api.chunks", false).start().await;
        let (id, data) = origin.client().create_random(32 * MIB, 1).await;
        let edge = edge_setup(&origin.url(), &[])
            .set("edge.authorization_ttl", "1s")
            .set("edge.health_interval", "100ms");
        let edge = edge.start().await;
        if is_cached {
            edge.client().download(&id).await.expect(200);
        }
        let (_export, nbd) = if is_export {
            let (export, nbd) = start_export(&edge, &id).await;
            (Some(export), nbd)
        } else {
            (None, connect(&edge).await.open(&id).await)
        };

        origin.stop().await;
        origin.configure("api.chunks", true);
        origin.restart().await;
        let nbd = Mutex::new(nbd);
        eventually("a read takes the hold", async || {
            nbd.lock().await.read(0, 9).await.ok()?;
            is_held(&origin, &id).await.then_some(())
        })
        .await;

        origin.client().remove(&id).await.expect(204);
        wait_until_refused(&edge, &id, 404).await;
        let read = nbd.into_inner().read(30 * MIB, 9).await;
        assert!(read.unwrap() == data[30 * MIB..][..9]);
    }
}
