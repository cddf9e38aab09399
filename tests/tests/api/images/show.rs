//! Tests for `GET /v2/images/{id}` and the fields of an image.

use std::io::Read as _;

use glimpse_tests::{Node, Persona, Setup, md5_hex, sha512_hex};
use serde_json::{Value, json};

#[tokio::test]
async fn active_image_shows_size_hashes_and_stores() {
    let node = Node::start().await;
    let (id, data) = node.client().create_random(100_000, 1).await;
    let image = node.client().record(&id).await;
    assert_eq!(image["status"], "active");
    assert_eq!(image["size"], 100_000);
    assert_eq!(image["virtual_size"], 100_000);
    assert_eq!(image["checksum"], md5_hex(&data));
    assert_eq!(image["os_hash_algo"], "sha512");
    assert_eq!(image["os_hash_value"], sha512_hex(&data));
    assert_eq!(image["stores"], "local");
    assert!(image.get("locations").is_none() && image.get("direct_url").is_none());
}

#[tokio::test]
async fn locations_are_shown_only_when_configured() {
    let node = Setup::new()
        .set("api.show_image_direct_url", true)
        .set("api.show_multiple_locations", true)
        .start()
        .await;
    let id = node.client().create_active(json!({}), "bytes").await;
    let image = node.client().record(&id).await;
    let url = image["direct_url"].as_str().unwrap();
    assert!(url.starts_with("file:///") && url.ends_with(&id), "{url}");
    let locations = image["locations"].as_array().unwrap();
    assert_eq!(locations.len(), 1);
    assert_eq!(locations[0]["url"], url);
    let queued = node.client().create_queued(json!({})).await;
    let image = node.client().record(&queued).await;
    assert_eq!(image["locations"], json!([]));
    assert_eq!(image.get("direct_url"), None);
}

fn showing_locations() -> Setup {
    Setup::trusted()
        .set("api.show_image_direct_url", true)
        .set("api.show_multiple_locations", true)
}

#[tokio::test]
async fn every_project_that_sees_image_sees_its_locations() {
    let node = showing_locations().start().await;
    let admin = node.client_of(&Persona::admin());
    for visibility in ["public", "community", "shared"] {
        let attributes = json!({"visibility": visibility, "owner": "alpha"});
        let id = admin.create_active(attributes, "data").await;
        if visibility == "shared" {
            admin.share(&id, "beta").await.expect(200);
            admin
                .set_member_status(&id, "beta", "accepted")
                .await
                .expect(200);
        }
        let expected = admin.record(&id).await;
        assert_eq!(expected["locations"][0]["url"], expected["direct_url"]);
        assert!(expected["direct_url"].is_string());
        for persona in [Persona::member("beta"), Persona::reader("beta")] {
            let client = node.client_of(&persona);
            assert_eq!(client.record(&id).await, expected);
            let list = client.list(&format!("visibility={visibility}")).await;
            assert_eq!(list.expect(200).json()["images"][0], expected);
        }
        admin.post_action(&id, "deactivate").await.expect(204);
        let client = node.client_of(&Persona::member("beta"));
        let deactivated = client.record(&id).await;
        assert_eq!(deactivated["locations"], json!([]));
        assert_eq!(deactivated.get("direct_url"), None);
    }
}

#[tokio::test]
async fn anonymous_caller_sees_no_locations() {
    let setup = showing_locations().set("auth.allow_anonymous", true);
    let node = setup.start().await;
    let admin = node.client_of(&Persona::admin());
    let id = admin
        .create_active(json!({"visibility": "public"}), "data")
        .await;
    let anonymous = node.client();
    let shown = anonymous.record(&id).await;
    let listed = anonymous.list("").await.expect(200).json();
    for image in [&shown, &listed["images"][0]] {
        assert_eq!(image["locations"], json!([]));
        assert_eq!(image.get("direct_url"), None);
    }
}

#[tokio::test]
async fn policy_override_controls_location_visibility() {
    let setup = showing_locations().with_policy("get_image_location: role:storage\n");
    let node = setup.start().await;
    let owner = node.client_of(&Persona::member("alpha"));
    let id = owner
        .create_active(json!({"visibility": "community"}), "data")
        .await;
    for (persona, is_shown) in [
        (Persona::member("alpha"), false),
        (Persona::member("beta"), false),
        (Persona::new("beta", &["reader", "storage"]), true),
    ] {
        let image = node.client_of(&persona).record(&id).await;
        assert_eq!(image.get("direct_url").is_some(), is_shown);
        assert_eq!(image["locations"] != json!([]), is_shown);
    }
}

#[tokio::test]
async fn service_login_lists_the_locations_of_a_private_image_and_nothing_else() {
    let node = Setup::trusted().start().await;
    let owner = node.client_of(&Persona::member("alpha"));
    let id = owner
        .create_active(json!({"visibility": "private"}), "data")
        .await;
    let path = format!("/v2/images/{id}/locations");

    let cinder = node.client_of(&Persona::new("service", &["service"]));
    let locations = cinder.get_json(&path).await;
    assert!(locations[0]["url"].as_str().unwrap().ends_with(&id));
    cinder.show(&id).await.expect(404);
    cinder.download(&id).await.expect(404);

    owner.get(&path).await.expect(403);
    let stranger = node.client_of(&Persona::member("beta"));
    stranger.get(&path).await.expect(404);
    let for_stranger = stranger.with_header("x-service-roles", "service");
    for_stranger.get(&path).await.expect(404);

    owner.remove(&id).await.expect(204);
    cinder.get(&path).await.expect(404);
}

#[tokio::test]
async fn configured_hash_algorithm_is_used() {
    let node = Setup::new()
        .set("api.hashing_algorithm", "sha256")
        .start()
        .await;
    let id = node.client().create_active(json!({}), "hello").await;
    let image = node.client().record(&id).await;
    assert_eq!(image["os_hash_algo"], "sha256");
    assert_eq!(
        image["os_hash_value"],
        "2cf24dba5fb0a30e26e83b2ac5b9e29e1b161e5c1fa7425e73043362938b9824"
    );
    assert_eq!(image["checksum"], "5d41402abc4b2a76b9719d911017c592");
}

#[tokio::test]
async fn response_has_json_content_type() {
    let node = Node::start().await;
    let id = node
        .client()
        .create_queued(json!({"name": "quo\"te \\ <b>\u{7}"}))
        .await;
    let response = node.client().show(&id).await.expect(200);
    assert!(
        response
            .header("content-type")
            .unwrap()
            .starts_with("application/json")
    );
    assert_eq!(response.field("name"), "quo\"te \\ <b>\u{7}");
    assert_eq!(response.json()["checksum"], Value::Null);
}

#[tokio::test]
async fn json_is_compressed_when_enabled() {
    let node = Setup::new().set("api.gzip", true).start().await;
    let client = node.client();
    let id = client.create_active(json!({}), "data").await;
    // Make the page larger than 64 KiB, so that it is compressed on another thread.
    for _ in 0..3 {
        client
            .create_queued(json!({"text": "x".repeat(30_000)}))
            .await;
    }
    for path in [format!("/v2/images/{id}"), "/v2/images".to_owned()] {
        let plain = client.get(&path).await.expect(200);
        assert_eq!(plain.header("content-encoding"), None);
        for accepted in ["gzip", "deflate, GZIP;q=0.5", "*"] {
            let client = client.with_header("accept-encoding", accepted);
            let response = client.get(&path).await.expect(200);
            assert_eq!(response.header("content-encoding"), Some("gzip"));
            assert_eq!(response.header("vary"), Some("Accept-Encoding"));
            assert_eq!(response.header("etag"), plain.header("etag"));
            let mut text = String::new();
            let mut decoder = flate2::read::GzDecoder::new(&response.body[..]);
            decoder.read_to_string(&mut text).unwrap();
            assert_eq!(text, plain.text());
        }
        for refused in ["identity", "br", "gzip;q=0", "*, gzip; q=0.0", "gzip;q=x"] {
            let client = client.with_header("accept-encoding", refused);
            assert_eq!(client.get(&path).await.body, plain.body, "{refused}");
        }
    }
    let download = client
        .with_header("accept-encoding", "gzip")
        .download(&id)
        .await;
    assert_eq!(download.expect(200).text(), "data");
}

#[tokio::test]
async fn json_is_not_compressed_by_default() {
    let node = Node::start().await;
    let client = node.client().with_header("accept-encoding", "gzip");
    let response = client.list("").await.expect(200);
    assert_eq!(response.header("content-encoding"), None);
    assert_eq!(response.json()["images"], json!([]));
}
