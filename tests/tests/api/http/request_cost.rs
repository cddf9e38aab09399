//! Tests for requests whose cost would be the product of two sizes that a tenant chooses.

use glimpse_tests::{Origin, Setup};
use serde_json::json;

#[tokio::test]
async fn location_operations_per_patch_are_limited() {
    let origin = Origin::start().await;
    origin.put("image", "data");
    let setup = Setup::new().http_store("web");
    let node = setup.set("api.show_multiple_locations", true).start().await;
    let client = node.client();
    let id = client.create_queued(json!({})).await;
    let location = json!({"url": origin.faulty_url("ok", "image"), "metadata": {}});
    let replace = json!({"op": "replace", "path": "/locations", "value": [location]});

    let refused = client
        .patch(&id, json!(vec![&replace; 257]))
        .await
        .expect(400);
    assert!(refused.text().contains("at most 256"), "{}", refused.text());
    assert_eq!(origin.request_targets().len(), 0);

    let image = client
        .patch(&id, json!(vec![&replace; 256]))
        .await
        .expect(200);
    assert_eq!(image.field("status"), "active");
}
