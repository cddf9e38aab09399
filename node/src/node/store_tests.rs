//! Tests a whole node with store directories that are missing, shared, foreign or renamed.

use std::{
    fs,
    net::SocketAddr,
    path::Path,
    time::{Duration, SystemTime},
};

use glimpse_config::{Config, StoreCache, StoreConfig};
use glimpse_store::file::MARKER;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
};

use crate::node::Node;

fn config(root: &Path) -> Config {
    let mut config = Config::for_tests(root);
    config.stores[0].path = root.join("images");
    config
}

async fn call(address: SocketAddr, method: &str, path: &str, body: &str) -> String {
    let mut stream = TcpStream::connect(address).await.unwrap();
    let kind = if body.starts_with('{') {
        "application/json"
    } else {
        "application/octet-stream"
    };
    let request = format!(
        "{method} {path} HTTP/1.1\r\nHost: x\r\nConnection: close\r\nContent-Type: {kind}\r\n\
         Content-Length: {}\r\n\r\n{body}",
        body.len()
    );
    stream.write_all(request.as_bytes()).await.unwrap();
    let mut answer = Vec::new();
    // Ignore read errors: a node that closes the connection early has already responded.
    let _ = stream.read_to_end(&mut answer).await;
    String::from_utf8_lossy(&answer).into_owned()
}

fn assert_status(answer: &str, status: u16) {
    assert!(
        answer.starts_with(&format!("HTTP/1.1 {status} ")),
        "{answer}"
    );
}

/// Runs a node until `work` completes, then stops it.
pub(super) async fn with_node<T>(
    config: &Config,
    work: impl AsyncFnOnce(SocketAddr, SocketAddr) -> T,
) -> T {
    let node = Node::start(config.clone()).await.unwrap();
    let (api, admin) = (node.api_address(), node.admin_address().unwrap());
    let (stop, stopped) = tokio::sync::oneshot::channel::<()>();
    let running = tokio::spawn(node.run(async {
        let _ = stopped.await;
    }));
    let done = work(api, admin).await;
    stop.send(()).unwrap();
    running.await.unwrap().unwrap();
    done
}

async fn start_error(config: &Config) -> String {
    match Node::start(config.clone()).await {
        Ok(_) => panic!("it started"),
        Err(error) => error.to_string(),
    }
}

async fn create_image(api: SocketAddr) -> String {
    let image = r#"{"disk_format": "raw", "container_format": "bare"}"#;
    let made = call(api, "POST", "/v2/images", image).await;
    assert_status(&made, 201);
    let (_, body) = made.split_once("\r\n\r\n").unwrap();
    let image: serde_json::Value = serde_json::from_str(body).unwrap();
    image["id"].as_str().unwrap().to_owned()
}

async fn upload(api: SocketAddr, id: &str, data: &str) -> String {
    call(api, "PUT", &format!("/v2/images/{id}/file"), data).await
}

pub(super) async fn wait_until(what: &str, mut holds: impl AsyncFnMut() -> bool) {
    let deadline = std::time::Instant::now() + Duration::from_secs(30);
    while !holds().await {
        assert!(std::time::Instant::now() < deadline, "never: {what}");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn unmounted_store_serves_only_cached_data() {
    let temp = tempfile::tempdir().unwrap();
    let mut config = config(temp.path());
    // Force caching, because otherwise a single download would not put a local image in the disk cache.
    config.stores[0].cache = StoreCache::Pool;
    let images = config.stores[0].path.clone();
    let aside = temp.path().join("aside");
    let (kept, queued) = with_node(&config, async |api, admin| {
        assert_status(&call(admin, "GET", "/ready", "").await, 200);
        let (kept, queued) = (create_image(api).await, create_image(api).await);
        assert_status(&upload(api, &kept, "data").await, 204);
        let file = format!("/v2/images/{kept}/file");
        assert_status(&call(api, "GET", &file, "").await, 200);
        (kept, queued)
    })
    .await;
    fs::rename(&images, &aside).unwrap();
    for empty in [false, true] {
        if empty {
            fs::create_dir(&images).unwrap();
        }
        with_node(&config, async |api, admin| {
            let ready = call(admin, "GET", "/ready", "").await;
            assert_status(&ready, 503);
            let path = images.to_str().unwrap();
            assert!(ready.contains(path) && ready.contains("mount"), "{ready}");
            assert_status(&upload(api, &queued, "data").await, 503);
            let file = format!("/v2/images/{kept}/file");
            let got = call(api, "GET", &file, "").await;
            assert!(got.ends_with("\r\n\r\ndata"), "{got}");
            if !empty {
                assert!(!images.exists(), "it was made anew");
                return;
            }
            assert_eq!(fs::read_dir(&images).unwrap().count(), 0);
            // The store opens as soon as it is mounted, without a restart.
            fs::remove_dir(&images).unwrap();
            fs::rename(&aside, &images).unwrap();
            wait_until("the node is ready", async || {
                let ready = call(admin, "GET", "/ready", "").await;
                ready.starts_with("HTTP/1.1 200 ")
            })
            .await;
            assert_status(&upload(api, &queued, "data").await, 204);
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn empty_marker_file_lets_node_claim_store_directory() {
    let temp = tempfile::tempdir().unwrap();
    let config = config(temp.path());
    let images = config.stores[0].path.clone();
    with_node(&config, async |_, _| {}).await;
    fs::remove_dir_all(&images).unwrap();
    fs::create_dir(&images).unwrap();
    fs::write(images.join(MARKER), "").unwrap();
    with_node(&config, async |api, admin| {
        assert_status(&call(admin, "GET", "/ready", "").await, 200);
        let id = create_image(api).await;
        assert_status(&upload(api, &id, "data").await, 204);
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn foreign_store_directory_is_rejected() {
    let temp = tempfile::tempdir().unwrap();
    let (mine, theirs) = (temp.path().join("mine"), temp.path().join("theirs"));
    fs::create_dir(&mine).unwrap();
    fs::create_dir(&theirs).unwrap();
    let theirs = config(&theirs);
    with_node(&theirs, async |_, _| {}).await;
    let mut config = config(&mine);
    with_node(&config, async |_, _| {}).await;
    let own = config.stores[0].path.clone();
    config.stores[0].path = theirs.stores[0].path.clone();
    let text = start_error(&config).await;
    assert!(text.contains("of cluster"), "{text}");
    // Two stores in one directory.
    config.stores[0].path = own.clone();
    config.stores.push(StoreConfig {
        name: "second".to_owned(),
        path: own,
        ..StoreConfig::default()
    });
    config.stores[0].default = true;
    let text = start_error(&config).await;
    assert!(
        text.starts_with("store \"second\"") && text.contains("belongs to store \"local\""),
        "{text}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn preexisting_store_files_are_never_reaped() {
    let temp = tempfile::tempdir().unwrap();
    let mut config = config(temp.path());
    config.workers.reaper.interval = Duration::from_millis(5);
    config.workers.reaper.sweep_interval = Duration::from_millis(5);
    config.workers.reaper.orphan_grace = Duration::ZERO;
    let images = config.stores[0].path.clone();
    fs::create_dir(&images).unwrap();
    let (taken, deleted) = (uuid(1), uuid(2));
    let old = SystemTime::now() - Duration::from_secs(3600);
    for id in [&taken, &deleted] {
        fs::write(images.join(id), "of another service").unwrap();
        let file = fs::File::options().write(true).open(images.join(id));
        file.unwrap().set_modified(old).unwrap();
    }
    let text = start_error(&config).await;
    assert!(
        text.contains(images.to_str().unwrap()) && text.contains(MARKER),
        "{text}"
    );
    fs::write(images.join(MARKER), "").unwrap();
    with_node(&config, async |api, _| {
        for id in [&taken, &deleted] {
            let body =
                format!(r#"{{"id": "{id}", "disk_format": "raw", "container_format": "bare"}}"#);
            assert_status(&call(api, "POST", "/v2/images", &body).await, 201);
        }
        assert_status(&upload(api, &taken, "data").await, 409);
        let path = format!("/v2/images/{deleted}");
        assert_status(&call(api, "DELETE", &path, "").await, 204);
        // The reaper does remove this cluster's own orphans. Waiting for two removals guarantees a full scan in
        // between.
        let own = create_image(api).await;
        let path = format!("/v2/images/{own}");
        assert_status(&call(api, "DELETE", &path, "").await, 204);
        for _ in 0..2 {
            fs::write(images.join(&own), "left").unwrap();
            wait_until("the orphan goes", async || !images.join(&own).exists()).await;
        }
        assert_status(&upload(api, &taken, "data").await, 409);
    })
    .await;
    for id in [&taken, &deleted] {
        assert_eq!(
            fs::read_to_string(images.join(id)).unwrap(),
            "of another service"
        );
    }
}

fn uuid(number: u8) -> String {
    format!("00000000-0000-4000-8000-0000000000{number:02}")
}

#[tokio::test(flavor = "multi_thread")]
async fn renamed_store_keeps_its_data() {
    let temp = tempfile::tempdir().unwrap();
    let mut config = config(temp.path());
    let id = with_node(&config, async |api, _| {
        let id = create_image(api).await;
        assert_status(&upload(api, &id, "data").await, 204);
        id
    })
    .await;
    let file = format!("/v2/images/{id}/file");
    for name in ["renamed", "local"] {
        fs::remove_dir_all(temp.path().join("data/cache")).unwrap();
        fs::create_dir(temp.path().join("data/cache")).unwrap();
        config.stores[0].name = name.to_owned();
        with_node(&config, async |api, admin| {
            assert_status(&call(admin, "GET", "/ready", "").await, 200);
            assert_status(&call(api, "GET", &file, "").await, 200);
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn only_first_start_creates_store_parent_directories() {
    let temp = tempfile::tempdir().unwrap();
    let mut config = config(temp.path());
    let disk = temp.path().join("disk");
    config.stores[0].path = disk.join("glance/images");
    with_node(&config, async |api, _| {
        assert_status(&upload(api, &create_image(api).await, "data").await, 204);
    })
    .await;

    fs::remove_dir_all(&disk).unwrap();
    with_node(&config, async |api, _| {
        assert_status(&upload(api, &create_image(api).await, "data").await, 503);
    })
    .await;
    config.stores[0].name = "renamed".to_owned();
    let refusal = start_error(&config).await;
    assert!(refusal.contains("mount its disk"), "{refusal}");
    assert!(!disk.exists());
}
