//! Tests the states that `glimpse cache explain` reports for the chunks of an image.

use glimpse_tests::Setup;

use crate::cluster::{durable_uploads::nodes_with_copy, start_each, with_long_election_timeout};

#[tokio::test(flavor = "multi_thread")]
async fn local_copy_is_not_reported_as_cached() {
    let setup = || with_long_election_timeout(Setup::new().set_store_key("cache", "pool"));
    let nodes = start_each(3, setup).await;
    let client = nodes[0].client();
    let (id, data) = client.create_random(1000, 1).await;
    assert!(nodes_with_copy(&nodes, &id, &data).contains(&0));
    client.download(&id).await.expect(200);
    client.delete("/v2/cache").await.expect(204);
    let response = client.get(&format!("/v2/cache/explain/{id}")).await;
    let state = &response.expect(200).json()["explained"][0]["chunks"][0]["state"];
    assert!(state == "absent" || state == "evicted", "{state}");
}
