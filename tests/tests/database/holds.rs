//! Tests holds on a registry in an SQL database.

use glimpse_tests::Database;
use serde_json::json;

use crate::{migrate_and_start, on_both};

async fn hold_keeps_deleted_image_until_ended(database: Database) {
    let (mut node, _database) = migrate_and_start(database).await;
    let client = node.client();
    let held = client.create_active(json!({}), "held").await;
    let without_hold = client.create_active(json!({}), "unheld").await;
    let path = format!("/v2/images/{held}/glimpse/v1/hold");
    let token = client
        .call("POST", &path)
        .send()
        .await
        .expect(200)
        .field("token");
    client.remove(&held).await.expect(204);
    client.remove(&without_hold).await.expect(204);
    node.wait_for_file_count(1).await;
    node.kill();
    node.restart().await;
    let holder = client.with_header("glimpse-hold", &token);
    let chunk = format!("{path}/chunks?at=0");
    assert!(holder.get(&chunk).await.expect(200).body.ends_with(b"held"));
    assert!(node.command(&["hold", "list"]).await.stdout.contains(&held));
    assert_eq!(node.command(&["hold", "end", &held]).await.code, Some(0));
    holder.get(&chunk).await.expect(403);
    node.wait_for_file_count(0).await;
}

on_both!(hold_keeps_deleted_image_until_ended);
