//! Tests that the OpenAPI document needs no authentication and describes only what the node is configured to offer.

use glimpse_tests::Setup;
use serde_json::Value;

#[tokio::test]
async fn public_openapi_document_lists_enabled_routes() {
    for legacy in [false, true] {
        let node = Setup::trusted()
            .set("cache.legacy_api", legacy)
            .start()
            .await;
        let client = node.client();
        let document = client.get_json("/openapi.json").await;
        assert_eq!(document["openapi"], "3.1.0");
        let paths = document["paths"].as_object().unwrap();
        assert_eq!(paths.contains_key("/v2/cached_images"), legacy);
        assert_eq!(paths["/v2/images"]["post"]["x-policy-rule"], "add_image");
        for method in ["POST", "PUT", "DELETE", "HEAD"] {
            let response = client.call(method, "/openapi.json").send().await;
            assert_eq!(response.expect(405).header("allow"), Some("GET"));
        }
    }
}

#[tokio::test]
async fn openapi_image_schema_matches_served_schema() {
    let node = Setup::new().start().await;
    let client = node.client();
    let document = client.get_json("/openapi.json").await;
    let shown = client.get_json("/v2/schemas/image").await;
    let described: &Value = &document["components"]["schemas"]["image"];
    assert_eq!(described["properties"], shown["properties"]);
}
