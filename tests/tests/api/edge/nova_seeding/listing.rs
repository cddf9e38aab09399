//! Tests how an edge learns of new images, and which it keeps beyond its limit.

use glimpse_tests::Setup;
use serde_json::json;

use super::{
    Instances, SEED_ALL, image_status, public_attributes, start_upstream, status, wait_for_state,
};

#[tokio::test]
async fn new_image_is_offered_without_a_poll() {
    let (_upstream, client, url) = start_upstream(Setup::new()).await;
    let nova = Instances::new();
    let setup = nova.edge_setup(&url, SEED_ALL);
    let edge = setup.set("edge.nova.poll_interval", "1h").start().await;
    // The start and the subscription each cause a listing, so only the third image needs an event.
    for _ in 0..3 {
        let id = client.create_active(public_attributes(), "data").await;
        wait_for_state(&edge, &id, "seeded", "").await;
    }
}

#[tokio::test]
async fn most_useful_images_stay_beyond_the_limit() {
    let (_upstream, client, url) = start_upstream(Setup::new()).await;
    let public = client.create_active(public_attributes(), "data").await;
    for _ in 0..17 {
        client
            .create_active(json!({"visibility": "private"}), "data")
            .await;
    }
    let queued = client.create_queued(public_attributes()).await;
    let nova = Instances::new();
    let setup = nova.edge_setup(&url, "{ visibility = ['public', 'private'] }");
    let edge = setup.set("edge.max_images", 1).start().await;

    wait_for_state(&edge, &public, "skipped", "not mounted").await;
    assert_eq!(image_status(&edge, &queued).await, None);
    let shown = status(&edge).await["nova"].take();
    assert_eq!(shown["images"].as_array().unwrap().len(), 16);
    assert!(shown["problems"].to_string().contains("too many images"));
}

#[tokio::test]
async fn tenants_records_do_not_affect_public_images() {
    let (_upstream, client, url) = start_upstream(Setup::new()).await;
    let public = client.create_active(public_attributes(), "data").await;
    let mut attributes = json!({"visibility": "private", "owner": "tenant"});
    let own = client.create_active(attributes.clone(), "data").await;
    attributes["kernel_id"] = json!(public);
    attributes["ramdisk_id"] = json!(own);
    for key in ["a", "b"] {
        attributes[key] = json!("x".repeat(60_000));
    }
    client.create_active(attributes, "data").await;

    let nova = Instances::new();
    let setup = nova.edge_setup(&url, "{ visibility = ['public', 'private'] }");
    let edge = setup.set("limits.page_size", "64KiB").start().await;
    wait_for_state(&edge, &own, "skipped", "kernels").await;
    wait_for_state(&edge, &public, "skipped", "not mounted").await;
}
