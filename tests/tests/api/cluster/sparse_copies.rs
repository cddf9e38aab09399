//! Tests that the copy of an upload reaches a peer with a thin store without its zeros.

use glimpse_tests::{Fault, FaultProxy, Setup, free_address};
use serde_json::{Value, json};

use super::membership::{join, named_setup};
use crate::transfer::sparse::{MAX_BYTES, assert_is_sparse_disk, disk};

#[tokio::test(flavor = "multi_thread")]
async fn zeros_are_not_sent_to_thin_peer() {
    let (first, address) = named_setup(Setup::new(), "one");
    let first = first.start().await;
    let listen = free_address();
    let proxy = FaultProxy::start(listen.clone(), Fault::Cut, 0, 0).await;
    let second = Setup::new()
        .set("node.name", "two")
        .set("cluster.listen", listen)
        .set("cluster.advertise", proxy.url().replace("http://", ""));
    let second = join(second, &address, &[]).await;
    for node in [&first, &second] {
        let has_announced = |status: &Value| status["report"]["details"]["announced"] == true;
        node.wait_for_worker("presence", has_announced).await;
    }

    let client = first.client();
    let id = client.create_queued(json!({})).await;
    let before = proxy.bytes_forwarded();
    client.upload(&id, disk()).await.expect(204);
    let sent = proxy.bytes_forwarded() - before;
    assert!((MAX_BYTES / 2..=MAX_BYTES).contains(&sent), "{sent} bytes");
    assert_is_sparse_disk(&second.store_dir().join(&id));
}
