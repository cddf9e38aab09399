//! Tests that an edge names images that are not public only to callers with the admin token.

use std::fs;

use glimpse_tests::{Setup, assert_contains, random_bytes, wait_until};
use serde_json::json;

use super::{Instances, public_attributes, start_upstream, wait_for_state};
use crate::edge::MIB;

const SEED_EVERY_VISIBILITY: &str =
    "{ mode = 'seed', visibility = ['public', 'community', 'shared', 'private'] }";

const SECRET_NAME: &str = "payroll-before-merger";

#[tokio::test(flavor = "multi_thread")]
async fn no_route_of_an_edge_names_a_tenants_image_without_the_token() {
    let (_upstream, client, url) = start_upstream(Setup::new()).await;
    let public = client
        .create_active(public_attributes(), random_bytes(MIB, 1))
        .await;
    let mut hidden = Vec::new();
    for visibility in ["community", "shared", "private"] {
        let attributes = json!({"name": SECRET_NAME, "visibility": visibility});
        hidden.push(client.create_active(attributes, random_bytes(MIB, 2)).await);
    }
    let nova = Instances::new();
    let edge = nova.edge_setup(&url, SEED_EVERY_VISIBILITY).start().await;
    for id in hidden.iter().chain([&public]) {
        wait_for_state(&edge, id, "seeded", "").await;
    }

    for (path, status) in [
        ("/status", 200),
        ("/ready", 200),
        ("/metrics", 200),
        ("/doctor", 200),
        ("/console/api/summary", 200),
        ("/console/api/problems", 200),
        ("/status/all", 401),
        ("/boot-sets", 401),
        ("/console/api/boots", 401),
        ("/console/api/cache", 401),
        ("/console/api/doctor/nova", 401),
    ] {
        let text = edge.anonymous_admin().get(path).await.expect(status).text();
        let has_id = hidden.iter().any(|id| text.contains(id));
        assert!(!has_id && !text.contains(SECRET_NAME), "{path}: {text}");
    }

    // Anyone can still count the images, and see the public one.
    let status = edge.anonymous_admin().get("/status").await.json();
    let images = status["edge"]["nova"]["images"].as_array().unwrap();
    assert_eq!(
        images
            .iter()
            .filter(|image| image["state"] == "seeded")
            .count(),
        4
    );
    assert!(images.iter().any(|image| image["id"] == public));

    let shown = edge.command_ok(&["edge", "status"]).await;
    let has_all = hidden.iter().all(|id| shown.contains(id));
    assert!(has_all && shown.contains(SECRET_NAME), "{shown}");
    edge.command_ok(&["edge", "bootset", "show"]).await;

    // A user who cannot read the token gets the rest, and learns why.
    fs::remove_file(edge.data_dir().join("ADMIN_TOKEN")).unwrap();
    let output = edge.command(&["edge", "status"]).await;
    assert_eq!(output.code, Some(0), "{output:?}");
    assert!(
        output.stdout.contains(&public) && !output.stdout.contains(SECRET_NAME),
        "{output:?}"
    );
    assert_contains(&output.stderr, "ADMIN_TOKEN");
}

#[tokio::test(flavor = "multi_thread")]
async fn image_is_hidden_once_it_is_no_longer_public() {
    let (_upstream, client, url) = start_upstream(Setup::new()).await;
    let id = client
        .create_active(public_attributes(), random_bytes(MIB, 1))
        .await;
    let nova = Instances::new();
    let edge = nova.edge_setup(&url, SEED_EVERY_VISIBILITY).start().await;
    wait_for_state(&edge, &id, "seeded", "").await;
    let is_named = async || {
        edge.anonymous_admin()
            .get("/status")
            .await
            .text()
            .contains(&id)
    };
    assert!(is_named().await);

    let change = json!([{"op": "replace", "path": "/visibility", "value": "private"}]);
    client.patch(&id, change).await.expect(200);
    wait_until("the image is hidden", async || !is_named().await).await;
    wait_for_state(&edge, &id, "seeded", "").await;
}
