//! Plugins of imports (image-api 3.4): injected properties, decompression, conversion.

mod with_tools;

use std::io::Write;

use bytes::Bytes;
use flate2::{Compression, write::GzEncoder};
use glimpse_tests::{Client, Node, Persona, Setup, eventually};
use serde_json::{Value, json};

const MIB: usize = 1 << 20;

fn with(plugins: &[&str]) -> Setup {
    let plugins: Vec<String> = plugins.iter().map(|&plugin| plugin.to_owned()).collect();
    Setup::trusted().set("import.plugins", plugins)
}

/// Imports data and gives the ended task and the image.
async fn imported(client: &Client, attributes: Value, data: impl Into<Bytes>) -> (Value, Value) {
    let id = client.created(attributes).await;
    client.stage(&id, data).await.expect(204);
    let body = json!({"method": {"name": "glance-direct"}});
    client.import(&id, body).await.expect(202);
    let task = client.task_ends(&id).await;
    (task, client.show(&id).await.expect(200).json())
}

pub(crate) fn gzip(data: &[u8]) -> Vec<u8> {
    let mut encoder = GzEncoder::new(Vec::new(), Compression::default());
    encoder.write_all(data).expect("a write to memory");
    encoder.finish().expect("a write to memory")
}

async fn nothing_staged(node: &Node) {
    eventually("an empty staging", async || {
        node.staged_files().is_empty().then_some(())
    })
    .await;
}

#[tokio::test]
async fn properties_are_injected_but_for_exempt_roles_and_not_those_of_the_service() {
    let properties = ["team=one", "os_glance_x=y", "url=a=b"]
        .map(str::to_owned)
        .to_vec();
    let setup = with(&["no_op", "inject_image_metadata"]);
    let node = setup
        .set("import.inject.properties", properties)
        .start()
        .await;
    let owner = node.client_of(&Persona::member("alpha"));
    let (task, image) = imported(&owner, json!({"team": "two", "kept": "x"}), "data").await;
    assert_eq!(task["status"], "success");
    assert_eq!(
        (&image["team"], &image["url"], &image["kept"]),
        (&json!("one"), &json!("a=b"), &json!("x"))
    );
    assert!(image.get("os_glance_x").is_none());
    let admin = node.client_of(&Persona::admin());
    let (_, image) = imported(&admin, json!({}), "data").await;
    assert!(image.get("team").is_none());
}

#[tokio::test]
async fn what_expands_too_far_fails_within_its_bounds() {
    let bomb = gzip(&vec![0; 100 * MIB]);
    for (key, value) in [
        ("limits.image_size_cap", "64MiB"),
        ("import.staging_size", "64MiB"),
        ("limits.user_storage_quota", "64MiB"),
        ("import.decompression.max_ratio", "2"),
    ] {
        let setup = with(&["image_decompression"]);
        let setup = match value.parse::<i64>() {
            Ok(number) => setup.set(key, number),
            Err(_) => setup.set(key, value),
        };
        let node = setup.start().await;
        let client = node.client_of(&Persona::member("alpha"));
        let (task, image) = imported(&client, json!({}), bomb.clone()).await;
        assert_eq!(
            (&task["status"], &image["status"]),
            (&json!("failure"), &json!("queued")),
            "{key}"
        );
        nothing_staged(&node).await;
        node.keeps(0).await;
        client
            .upload(image["id"].as_str().unwrap(), "data")
            .await
            .expect(204);
    }
}
