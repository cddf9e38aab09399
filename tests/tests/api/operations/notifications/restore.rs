//! Tests that a backlog of events is part of a backup, and moves with the registry to another backend.

use std::fs;

use glimpse_tests::{Database, Setup, wait_until};

use super::{ACCEPT, REFUSE, create, receiver::Receiver, setup};

fn replicated_setup(receiver: &Receiver) -> Setup {
    setup(receiver).set("registry.type", "replicated")
}

#[tokio::test(flavor = "multi_thread")]
async fn event_ids_stay_unique_after_restore() {
    let receiver = Receiver::start(REFUSE).await;
    let mut node = replicated_setup(&receiver).start().await;
    create(&node, "saved").await;
    let file = node.folder().join("backup");
    let file = file.to_str().unwrap();
    node.command_ok(&["cluster", "snapshot", "save", file])
        .await;
    create(&node, "lost").await;
    receiver.set_reply(ACCEPT);
    receiver.wait_for_events(2).await;

    node.stop().await;
    let delivered = receiver.requests().len();
    fs::rename(node.data_dir(), node.folder().join("old")).unwrap();
    node.command_ok(&["cluster", "snapshot", "restore", file])
        .await;
    node.restart().await;
    // This event has the same sequence number as that of the lost image.
    create(&node, "new").await;
    node.wait_for_worker("notifier", |status| status["activity"] == "paused")
        .await;
    assert_eq!(receiver.requests().len(), delivered);
    node.command_ok(&["restore", "--confirm"]).await;
    assert_eq!(
        receiver.wait_for_events(3).await,
        [
            "image.create saved",
            "image.create lost",
            "image.create new"
        ]
    );
    let requests = receiver.requests();
    let mut again = requests[delivered..].iter();
    assert!(again.any(|request| request.body == requests[0].body));
}

#[tokio::test(flavor = "multi_thread")]
async fn notification_backlog_survives_registry_migration() {
    let receiver = Receiver::start(REFUSE).await;
    let database = Database::sqlite().migrated();
    let old = setup(&receiver).with_database(&database).start().await;
    create(&old, "a").await;
    let first = receiver.wait_for_requests(1).await.remove(0);

    let store = old.store_dir();
    let url = database.url();
    let sharing = replicated_setup(&receiver).set_store_key("path", store.to_str().unwrap());
    let mut new = sharing.prepare();
    new.command_ok(&["registry", "import", "--from", &url, "--cut-over"])
        .await;
    new.restart().await;
    create(&new, "b").await;
    new.command_ok(&["registry", "export", "--to", &url, "--cut-over"])
        .await;
    new.kill();
    wait_until("the database to serve again", async || {
        old.client().list("").await.status == 200
    })
    .await;
    create(&old, "c").await;

    receiver.set_reply(ACCEPT);
    assert_eq!(
        receiver.wait_for_sorted_events(3).await,
        ["image.create a", "image.create b", "image.create c"]
    );
    let mut bodies = Vec::from_iter(receiver.requests().into_iter().map(|request| request.body));
    bodies.dedup();
    assert_eq!((bodies.len(), &bodies[0]), (3, &first.body), "{bodies:?}");
}
