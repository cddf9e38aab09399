//! Kills a node with `kill -9` at random points during imports.
//!
//! The workload imports staged and web data into two stores, imports web data straight into one store, and copies
//! images. Some images are deleted and some tasks are cancelled along the way.
//!
//! After the restart, every task must finish on its own. Each image must either be active with correct data in all its
//! stores, or be ready for another attempt. Neither staging nor the stores may hold orphaned files.

use std::{collections::BTreeMap, time::Duration};

use bytes::Bytes;
use glimpse_tests::{Client, Node, Random, Setup, WebPage, WebServer, eventually};
use serde_json::{Value, json};

/// The number of images per round.
const IMAGES: usize = 8;
/// The maximum size of an image, in bytes.
const MAX_IMAGE_BYTES: usize = 6 << 20;

/// The kind of import to run for an image.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ImportKind {
    Direct,
    Web,
    /// A `web-download` into a single store, which bypasses staging.
    Straight,
    Copy,
}

#[tokio::test(flavor = "multi_thread")]
async fn killed_imports_resume_or_roll_back() {
    let mut random = Random::from_env("GLIMPSE_CRASH_SEED");
    // Run one round per twenty kills of the main crash test, because a round here takes about twenty times as long.
    let kills = std::env::var("GLIMPSE_KILL_ROUNDS").ok();
    let kills = kills.and_then(|kills| kills.parse().ok()).unwrap_or(200);
    let rounds = (kills / 20).max(1);
    let mut node = Setup::new()
        .add_file_store("b")
        .set("import.max_parallel_stores", 2)
        .set(
            "import.uri_filter.allowed_hosts",
            vec!["127.0.0.1".to_owned()],
        )
        .set("import.uri_filter.allowed_ports", Vec::<i64>::new())
        .start()
        .await;
    let mut data = BTreeMap::new();
    let mut resumed = 0;
    for round in 0..rounds {
        let client = node.client();
        let mut started = Vec::new();
        let mut sources = Vec::new();
        for _ in 0..IMAGES {
            let length = random.below(MAX_IMAGE_BYTES);
            let bytes = random.bytes(length);
            let method = *random.pick(&[
                ImportKind::Direct,
                ImportKind::Web,
                ImportKind::Straight,
                ImportKind::Copy,
            ]);
            let id = prepare_image(&client, method, &bytes).await;
            let web = WebServer::serve(WebPage::new(bytes.clone())).await;
            data.insert(id.clone(), bytes);
            started.push((id, method, web.url()));
            sources.push(web);
        }
        for (id, method, url) in &started {
            start(&client, id, *method, url).await;
        }
        let waited = Duration::from_micros(random.below(300_000) as u64);
        tokio::time::sleep(waited).await;
        if random.one_in(2) {
            let (id, ..) = random.pick(&started);
            client.remove(id).await.expect(204);
        }
        if random.one_in(2) {
            let (id, ..) = random.pick(&started);
            cancel(&client, id).await;
        }
        node.kill();
        node.restart().await;
        let client = node.client();
        resumed += open_tasks(&client).await;
        eventually("the end of all tasks", async || {
            (open_tasks(&client).await == 0).then_some(())
        })
        .await;
        verify_images(&node, &client, &data, round).await;
        drop(sources);
    }
    assert!(resumed > 0, "no task was ever under way");
}

/// Creates an image that is ready for the given kind of import.
async fn prepare_image(client: &Client, method: ImportKind, data: &Bytes) -> String {
    let attributes = json!({"disk_format": "ami"});
    let id = client.create_queued(attributes).await;
    match method {
        ImportKind::Direct => drop(client.stage(&id, data.clone()).await.expect(204)),
        ImportKind::Copy => drop(client.upload(&id, data.clone()).await.expect(204)),
        ImportKind::Web | ImportKind::Straight => {}
    }
    id
}

async fn start(client: &Client, id: &str, method: ImportKind, url: &str) {
    let body = match method {
        ImportKind::Direct => json!({"method": {"name": "glance-direct"}, "all_stores": true}),
        ImportKind::Web => json!({
            "method": {"name": "web-download", "uri": url},
            "stores": ["b", "local"],
            "all_stores_must_succeed": false,
        }),
        ImportKind::Straight => {
            json!({"method": {"name": "web-download", "uri": url}, "stores": ["b"]})
        }
        ImportKind::Copy => json!({"method": {"name": "copy-image"}, "all_stores": true}),
    };
    client.import(id, body).await.expect(202);
}

async fn cancel(client: &Client, id: &str) {
    let path = format!("/v2/images/{id}/tasks");
    let tasks = client.get(&path).await;
    // The image may have been deleted.
    if tasks.status != 200 {
        return;
    }
    let tasks = tasks.json();
    let Some(task) = tasks["tasks"].as_array().and_then(|tasks| tasks.last()) else {
        return;
    };
    let task = task["id"].as_str().expect("an id");
    let path = format!("/v2/tasks/{task}/actions/cancel");
    let response = client.call("POST", &path).send().await;
    assert!(matches!(response.status, 204 | 409), "{}", response.status);
}

async fn open_tasks(client: &Client) -> usize {
    let mut open = 0;
    for status in ["pending", "processing"] {
        let list = client
            .get(&format!("/v2/tasks?status={status}&limit=1000"))
            .await;
        open += list.expect(200).ids("tasks").len();
    }
    open
}

async fn verify_images(node: &Node, client: &Client, data: &BTreeMap<String, Bytes>, round: usize) {
    let list = client.list("limit=1000").await.expect(200).json();
    let images = list["images"].as_array().expect("images").clone();
    let mut wanted = [0, 0];
    for image in &images {
        let id = image["id"].as_str().expect("an id");
        assert!(image.get("os_glance_import_task").is_none(), "{image}");
        assert_eq!(
            image
                .get("os_glance_importing_to_stores")
                .unwrap_or(&json!("")),
            ""
        );
        match image["status"].as_str() {
            Some("active") => {
                let known = &data[id];
                let stores = image["stores"].as_str().expect("stores");
                for store in stores.split(',') {
                    let (place, count) = match store {
                        "local" => (node.store_dir(), 0),
                        other => (node.folder().join(other), 1),
                    };
                    wanted[count] += 1;
                    let file = std::fs::read(place.join(id)).expect("its file");
                    assert!(
                        file == known[..],
                        "round {round}: {id} has other bytes in {store}"
                    );
                }
                let read = client.download(id).await.expect(200);
                assert!(read.body == *known, "round {round}: {id} has other bytes");
            }
            Some("queued") => {
                assert_eq!((&image["size"], image.get("stores")), (&Value::Null, None))
            }
            _ => panic!("round {round}: {image}"),
        }
    }
    eventually("nothing that no image owns", async || {
        let found = [node.stored_files().len(), node.files_in_store("b").len()];
        (found == wanted && node.staged_files().is_empty()).then_some(())
    })
    .await;
}
