//! Tests for nodes with several stores: where uploads go, where data is read from, and how copies are removed.

use glimpse_tests::{Client, Node, Origin, Persona, Setup, wait_until};
use serde_json::{Value, json};

/// Creates an image, uploads `data` to the named store and returns the image ID.
async fn upload_to(client: &Client, store: &str, data: &'static str) -> String {
    let id = client.create_queued(json!({})).await;
    let call = client
        .upload_request(&id)
        .header("x-image-meta-store", store);
    call.body(data).send().await.expect(204);
    id
}

fn count_files(node: &Node, folder: &str) -> usize {
    let entries = std::fs::read_dir(node.folder().join(folder)).unwrap();
    entries
        .filter(|entry| {
            !entry
                .as_ref()
                .unwrap()
                .file_name()
                .to_string_lossy()
                .starts_with('.')
        })
        .count()
}

/// Creates an image with one copy in `local` and one in the HTTP store `web`.
async fn image_in_two_stores(client: &Client, origin: &Origin, data: &'static str) -> String {
    image_in_two_stores_ordered(client, origin, data, "local,web").await
}

/// Makes an image with a copy in `local` and one in `web`, and checks the order of its `stores`.
async fn image_in_two_stores_ordered(
    client: &Client,
    origin: &Origin,
    data: &'static str,
    stores: &str,
) -> String {
    let id = client.create_active(json!({}), data).await;
    origin.put(&id, data);
    let image = client
        .add_location(&id, &origin.url(&id))
        .await
        .expect(200)
        .json();
    assert_eq!(image["stores"], stores);
    id
}

fn with_web() -> Setup {
    Setup::new()
        .http_store("web")
        .set("api.show_multiple_locations", true)
}

#[tokio::test]
async fn upload_uses_requested_store() {
    let node = Setup::new()
        .add_file_store("second")
        .add_file_store("third")
        .start()
        .await;
    let client = node.client();
    let created = client.create(json!({})).await.expect(201);
    assert_eq!(
        created.header("openstack-image-store-ids"),
        Some("local,second,third")
    );
    let second = upload_to(&client, "second", "two").await;
    let third = upload_to(&client, "third", "three").await;
    let first = client.create_active(json!({}), "one").await;
    assert_eq!(
        ["images", "second", "third"].map(|folder| count_files(&node, folder)),
        [1, 1, 1]
    );
    for (id, store, data) in [
        (&first, "local", "one"),
        (&second, "second", "two"),
        (&third, "third", "three"),
    ] {
        assert_eq!(client.show(id).await.field("stores"), store);
        assert_eq!(client.download(id).await.expect(200).text(), data);
    }
    let id = client.create_queued(json!({})).await;
    let call = client
        .upload_request(&id)
        .header("x-image-meta-store", "nowhere");
    call.body("data").send().await.expect(400);
    for id in [&first, &second, &third] {
        client.remove(id).await.expect(204);
    }
    wait_until("empty stores", async || {
        let left = ["images", "second", "third"].map(|folder| count_files(&node, folder));
        left == [0, 0, 0]
    })
    .await;
}

#[tokio::test]
async fn download_falls_back_to_next_store() {
    let origin = Origin::start().await;
    for (weight, stores) in [(-1, "local,web"), (1, "web,local")] {
        let mut node = with_web().last_store("weight", weight).start().await;
        let client = node.client();
        let id = image_in_two_stores_ordered(&client, &origin, "data", stores).await;
        // Restart with an empty disk cache, so that the data has to come from a store.
        node.stop().await;
        std::fs::remove_dir_all(node.data_dir().join("cache")).unwrap();
        if weight < 0 {
            std::fs::remove_file(node.store_dir().join(&id)).unwrap();
        } else {
            origin.remove(&id);
        }
        node.restart().await;
        assert_eq!(
            node.client().download(&id).await.expect(200).text(),
            "data",
            "{weight}"
        );
    }
}

#[tokio::test]
async fn prefer_parameter_requires_existing_stores() {
    let node = Setup::trusted().add_file_store("second").start().await;
    let client = node.client_of(&Persona::member("alpha"));
    let id = client.create_active(json!({}), "data").await;
    let with = |query: &str| format!("/v2/images/{id}/file?prefer={query}");
    for _ in 0..2 {
        client.get(&with("nowhere")).await.expect(400);
        client.get(&with("second,nowhere")).await.expect(400);
        // Preferring a store that lacks the image still works. The second round is served from the cache.
        assert_eq!(
            client.get(&with("second,local")).await.expect(200).text(),
            "data"
        );
    }
}

#[tokio::test]
async fn prefer_parameter_has_own_policy_rule() {
    let node = Setup::trusted()
        .with_policy("download_from_store: role:admin\n")
        .start()
        .await;
    let client = node.client_of(&Persona::member("alpha"));
    let id = client.create_active(json!({}), "data").await;
    client.download(&id).await.expect(200);
    let path = format!("/v2/images/{id}/file?prefer=local");
    client.get(&path).await.expect(403);
    node.client_of(&Persona::admin())
        .get(&path)
        .await
        .expect(200);
}

#[tokio::test]
async fn copies_are_removable_except_last() {
    let node = with_web().start().await;
    let origin = Origin::start().await;
    let client = node.client();
    let id = image_in_two_stores(&client, &origin, "data").await;
    let path = |store: &str| format!("/v2/stores/{store}/{id}");
    client.delete(&path("nowhere")).await.expect(409);
    client.delete(&path("local")).await.expect(204);
    node.wait_for_file_count(0).await;
    assert_eq!(client.show(&id).await.field("stores"), "web");
    // OSSA-2016-006: the last location cannot be removed by any route.
    client.delete(&path("web")).await.expect(403);
    client.delete(&path("local")).await.expect(403);
    let remove = json!([{"op": "remove", "path": "/locations/0"}]);
    client.patch(&id, remove).await.expect(403);
    client.upload(&id, "other").await.expect(409);
    assert_eq!(client.download(&id).await.expect(200).text(), "data");
}

#[tokio::test]
async fn deleting_image_from_store_without_it_returns_404() {
    let setup = with_web().add_file_store("second");
    let node = setup.start().await;
    let origin = Origin::start().await;
    let client = node.client();
    let id = image_in_two_stores(&client, &origin, "data").await;
    client
        .delete(&format!("/v2/stores/second/{id}"))
        .await
        .expect(404);
    let image = client.show(&id).await.json();
    assert_eq!(image["stores"], Value::from("local,web"));
}

#[tokio::test]
async fn direct_url_uses_highest_weight_store() {
    let origin = Origin::start().await;
    let setup = with_web().last_store("weight", 5);
    let node = setup.set("api.show_image_direct_url", true).start().await;
    let client = node.client();
    let id = image_in_two_stores_ordered(&client, &origin, "data", "web,local").await;
    assert_eq!(client.show(&id).await.field("direct_url"), origin.url(&id));
}

#[tokio::test]
async fn locations_are_ordered_by_store_weight() {
    let origin = Origin::start().await;
    let node = with_web().last_store("weight", 5).start().await;
    let client = node.client();
    let id = image_in_two_stores_ordered(&client, &origin, "data", "web,local").await;
    let shown = client.record(&id).await;
    assert_eq!(shown["locations"][0]["url"], origin.url(&id));
    let listed = client.get(&format!("/v2/images/{id}/locations")).await;
    assert_eq!(listed.expect(200).json(), shown["locations"]);
    let remove = json!([{"op": "remove", "path": "/locations/0"}]);
    let image = client.patch(&id, remove).await.expect(200);
    assert_eq!(image.field("stores"), "local");
}

#[tokio::test]
async fn stores_are_listed_in_order_of_configuration() {
    let setup = Setup::new().add_file_store("zeta").add_file_store("alpha");
    let node = setup.start().await;
    let client = node.client();
    for path in ["/v2/info/stores", "/v2/info/stores/detail"] {
        let stores = client.get(path).await.expect(200).ids("stores");
        assert_eq!(stores, ["local", "zeta", "alpha"]);
    }
    let created = client.create(json!({})).await.expect(201);
    assert_eq!(
        created.header("openstack-image-store-ids"),
        Some("local,zeta,alpha")
    );
}

#[tokio::test]
async fn store_can_span_several_directories() {
    let setup = Setup::new()
        .add_file_store("spread")
        .last_store("path", "")
        .set("api.show_multiple_locations", true);
    let root = setup.folder().to_owned();
    let directory = |name: &str, weight: i64| {
        let path = root.join(name).display().to_string();
        let table = [
            ("path", path.into()),
            ("weight", toml::Value::Integer(weight)),
        ];
        toml::Value::Table(
            table
                .map(|(key, value)| (key.to_owned(), value))
                .into_iter()
                .collect(),
        )
    };
    let both = [("low", 1), ("high", 2)].map(|(name, weight)| directory(name, weight));
    let metadata = root.join("shares.json");
    let shares = [("low", "a"), ("high", "b")]
        .map(|(name, id)| json!({"id": id, "mountpoint": root.join(name)}));
    std::fs::write(&metadata, json!(shares).to_string()).unwrap();
    let mut node = setup
        .last_store("directories", both.to_vec())
        .last_store("metadata_file", metadata.to_str().unwrap())
        .start()
        .await;
    let client = node.client();
    let first = upload_to(&client, "spread", "one").await;
    assert_eq!(
        (count_files(&node, "high"), count_files(&node, "low")),
        (1, 0)
    );
    let image = client.record(&first).await;
    let location = &image["locations"][0];
    assert!(
        location["url"]
            .as_str()
            .unwrap()
            .ends_with(&format!("/high/{first}"))
    );
    assert_eq!(location["metadata"]["id"], "b");
    // While the higher-priority directory is missing, uploads go to the other one. Its data is intact when it returns.
    node.stop().await;
    let away = root.join("away");
    std::fs::rename(root.join("high"), &away).unwrap();
    node.restart_until(503).await;
    let client = node.client();
    let second = upload_to(&client, "spread", "two").await;
    assert_eq!(count_files(&node, "low"), 1);
    std::fs::rename(&away, root.join("high")).unwrap();
    wait_until("the node is ready", async || {
        node.admin().get("/ready").await.status == 200
    })
    .await;
    for (id, data) in [(&first, "one"), (&second, "two")] {
        assert_eq!(client.download(id).await.expect(200).text(), data);
        client.remove(id).await.expect(204);
    }
    wait_until("both directories are empty", async || {
        count_files(&node, "high") + count_files(&node, "low") == 0
    })
    .await;
}

#[tokio::test]
async fn reserved_stores_are_hidden() {
    let node = Setup::new().start().await;
    let client = node.client();
    let active = client.create_active(json!({}), "data").await;
    let queued = client.create_queued(json!({})).await;
    for name in ["os_glance_staging_store", "os_glance_tasks_store"] {
        for path in ["/v2/info/stores", "/v2/info/stores/detail"] {
            assert!(!client.get(path).await.expect(200).text().contains(name));
        }
        let there = client.with_header("x-image-meta-store", name);
        there.upload(&queued, "data").await.expect(400);
        let copy = json!({"method": {"name": "copy-image"}, "stores": [name]});
        client.import(&active, copy).await.expect(409);
        client
            .get(&format!("/v2/images/{active}/file?prefer={name}"))
            .await
            .expect(400);
        client
            .delete(&format!("/v2/stores/{name}/{active}"))
            .await
            .expect(409);
    }
    assert_eq!(node.staged_files().len(), 0);
}
