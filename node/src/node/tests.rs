//! Tests of a whole node from startup to shutdown, over real sockets.

use std::{net::SocketAddr, path::Path, time::Duration};

use glimpse_base::data_dir::DataDirError;
use glimpse_config::Config;
use glimpse_replication::Beginning;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
    sync::oneshot,
};

use super::{
    Node, StartError,
    store_tests::{wait_until, with_node},
};

async fn get(address: SocketAddr, path: &str) -> String {
    call(address, "GET", path, "", "").await
}

async fn call(address: SocketAddr, method: &str, path: &str, kind: &str, body: &str) -> String {
    let request = format!(
        "{method} {path} HTTP/1.1\r\nHost: x\r\nConnection: close\r\nContent-Type: {kind}\r\n\
         Content-Length: {}\r\n\r\n{body}",
        body.len()
    );
    send_raw_request(address, &request).await
}

#[tokio::test(flavor = "multi_thread")]
async fn node_serves_again_after_restart() {
    let temp = tempfile::tempdir().unwrap();
    let mut cluster = None;
    for _ in 0..2 {
        let node = Node::start(Config::for_tests(temp.path())).await.unwrap();
        let admin = node.admin_address().unwrap();
        assert!(
            get(node.api_address(), "/healthcheck")
                .await
                .contains(" 200 OK\r\n")
        );
        assert!(get(admin, "/live").await.contains(" 200 OK\r\n"));
        assert!(
            get(admin, "/metrics")
                .await
                .contains("\nhttp_accepted_connections_total 1\n")
        );
        let ask =
            move || glimpse_cli::admin::exchange(admin, "GET /status", Duration::from_secs(5));
        let (code, status) = tokio::task::spawn_blocking(ask).await.unwrap().unwrap();
        assert_eq!(code, 200);
        assert_eq!(status["name"], "node-1");
        assert_eq!(status["api"], node.api_address().to_string());
        assert_eq!(status["warnings"][0]["key"], "auth.mode");
        let id = status["cluster_id"].clone();
        assert_eq!(*cluster.get_or_insert(id.clone()), id);

        let second = Node::start(Config::for_tests(temp.path())).await;
        let Err(StartError::DataDir(DataDirError::Locked { pid, .. })) = second else {
            panic!("two nodes on one directory");
        };
        assert_eq!(pid, Some(std::process::id()));

        let api = node.api_address();
        let (stop, stopped) = oneshot::channel::<()>();
        let running = tokio::spawn(node.run(async {
            let _ = stopped.await;
        }));
        stop.send(()).unwrap();
        let _ = running.await.unwrap();
        assert!(TcpStream::connect(api).await.is_err());
        assert!(TcpStream::connect(admin).await.is_err());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn address_in_use_error_names_key() {
    let temp = tempfile::tempdir().unwrap();
    let taken = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let mut config = Config::for_tests(temp.path());
    config.admin.listen = taken.local_addr().unwrap().to_string();
    let Err(error) = Node::start(config).await else {
        panic!("two listeners on one address");
    };
    assert!(
        error.to_string().starts_with("admin.listen (127.0.0.1:"),
        "{error}"
    );
}

/// Creates an image with the given data through the API, and returns its ID.
async fn upload(api: SocketAddr, data: &str) -> String {
    let (id, put) = try_upload(api, data).await;
    assert!(put.starts_with("HTTP/1.1 204"), "{put}");
    id
}

/// Creates an image and uploads data to it. Returns the image ID and the raw response to the upload.
async fn try_upload(api: SocketAddr, data: &str) -> (String, String) {
    let image = r#"{"disk_format": "raw", "container_format": "bare"}"#;
    let made = call(api, "POST", "/v2/images", "application/json", image).await;
    let (_, body) = made.split_once("\r\n\r\n").unwrap();
    let image: serde_json::Value = serde_json::from_str(body).unwrap();
    let id = image["id"].as_str().unwrap().to_owned();
    let file = format!("/v2/images/{id}/file");
    let put = call(api, "PUT", &file, "application/octet-stream", data).await;
    (id, put)
}

#[tokio::test(flavor = "multi_thread")]
async fn moved_data_directory_keeps_working() {
    let temp = tempfile::tempdir().unwrap();
    let (old, new) = (temp.path().join("old"), temp.path().join("new"));
    std::fs::create_dir(&old).unwrap();
    let id = with_node(&Config::for_tests(&old), async |api, _| {
        upload(api, "data").await
    })
    .await;
    std::fs::rename(&old, &new).unwrap();
    // Clear the disk cache, which would otherwise hide a failure to find the data in the store.
    std::fs::remove_dir_all(new.join("data/cache")).unwrap();
    std::fs::create_dir(new.join("data/cache")).unwrap();
    let object = new.join("data/images").join(&id);
    with_node(&Config::for_tests(&new), async |api, _| {
        let got = get(api, &format!("/v2/images/{id}/file")).await;
        assert!(got.ends_with("\r\n\r\ndata"), "{got}");
        assert!(object.exists());
        let gone = call(api, "DELETE", &format!("/v2/images/{id}"), "", "").await;
        assert!(gone.starts_with("HTTP/1.1 204"), "{gone}");
        wait_until("the data goes", async || !object.exists()).await;
    })
    .await;
}

/// Returns the content and modification time of every file and directory under `root`.
fn snapshot_files(
    root: &Path,
) -> std::collections::BTreeMap<std::path::PathBuf, (Vec<u8>, std::time::SystemTime)> {
    let mut found = std::collections::BTreeMap::new();
    let mut folders = vec![root.to_owned()];
    while let Some(folder) = folders.pop() {
        for entry in std::fs::read_dir(folder).unwrap() {
            let path = entry.unwrap().path();
            let data = if path.is_dir() {
                folders.push(path.clone());
                Vec::new()
            } else {
                std::fs::read(&path).unwrap()
            };
            let changed = path.metadata().unwrap().modified().unwrap();
            found.insert(path, (data, changed));
        }
    }
    found
}

#[tokio::test(flavor = "multi_thread")]
async fn unknown_data_directory_format_prevents_start() {
    let temp = tempfile::tempdir().unwrap();
    let mut config = Config::for_tests(temp.path());
    config.registry.segment_size = 1 << 20;
    config.cache.size = 4 << 20;
    with_node(&config, async |api, _| upload(api, "data").await).await;
    let data = temp.path().join("data");
    // Set up things that a successful start would change, to show that a rejected start leaves them alone.
    std::fs::write(data.join("manifests/tmp-9"), "x").unwrap();
    config.stores[0].path = temp.path().join("other");
    let format = data.join("FORMAT");
    let log = data.join("registry/log/0000000000000001.log");
    let text = std::fs::read(&format).unwrap();
    let frames = std::fs::read(&log).unwrap();
    for name in [
        "log",
        "commands",
        "tables",
        "records",
        "pool",
        "manifests",
        "in the log",
    ] {
        if name == "in the log" {
            let mut other = frames.clone();
            other[4] = 99;
            let crc = crc32fast::hash(&other[..36]);
            other[36..40].copy_from_slice(&crc.to_le_bytes());
            std::fs::write(&log, other).unwrap();
        } else {
            let text = String::from_utf8(text.clone()).unwrap();
            let other: String = text
                .lines()
                .map(|line| match line.split_once(" = ") {
                    Some((key, _)) if key == name => format!("{key} = 99\n"),
                    _ => format!("{line}\n"),
                })
                .collect();
            std::fs::write(&format, other).unwrap();
        }
        let before = snapshot_files(temp.path());
        let Err(error) = Node::start(config.clone()).await else {
            panic!("{name}: it serves");
        };
        let told = format!("format version 99 of {}", name.rsplit(' ').next().unwrap());
        assert!(error.to_string().contains(&told), "{error}");
        assert_eq!(snapshot_files(temp.path()), before, "{name}");
        std::fs::write(&format, &text).unwrap();
        std::fs::write(&log, &frames).unwrap();
    }
    // The disk cache has its own `FORMAT` file. Rejecting it must leave the log untouched.
    let pool = data.join("cache/FORMAT");
    let text = std::fs::read(&pool).unwrap();
    std::fs::write(&pool, "glimpse cache pool 99\n").unwrap();
    let registry = data.join("registry");
    let before = snapshot_files(&registry);
    let refused = Node::start(config.clone()).await.map(drop);
    assert!(matches!(refused, Err(StartError::Cache(_))));
    assert!(before.len() > 2 && snapshot_files(&registry) == before);
    std::fs::write(&pool, text).unwrap();
    with_node(&config, async |api, _| {
        let list = get(api, "/v2/images").await;
        assert!(
            list.contains("\"status\":\"active\"") || list.contains("\"status\": \"active\""),
            "{list}"
        );
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn start_fails_if_registry_directory_is_missing() {
    for kept in ["STORES", "manifests"] {
        let temp = tempfile::tempdir().unwrap();
        with_node(&Config::for_tests(temp.path()), async |api, _| {
            upload(api, "data").await
        })
        .await;
        let data = temp.path().join("data");
        std::fs::remove_dir_all(data.join("registry")).unwrap();
        for name in ["REGISTRY", "STORES"] {
            if name != kept {
                std::fs::remove_file(data.join(name)).unwrap();
            }
        }
        if kept != "manifests" {
            std::fs::remove_dir_all(data.join("manifests")).unwrap();
        }
        for _ in 0..2 {
            let started = Node::start(Config::for_tests(temp.path())).await;
            assert!(
                matches!(
                    started,
                    Err(StartError::DataDir(DataDirError::RegistryGone { .. }))
                ),
                "{kept}"
            );
            assert!(!data.join("registry").exists(), "{kept}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn uploaded_file_gets_configured_file_mode() {
    use std::os::unix::fs::PermissionsExt as _;
    let temp = tempfile::tempdir().unwrap();
    let mut config = Config::for_tests(temp.path());
    config.stores[0].file_mode = Some(0o604);
    let id = with_node(&config, async |api, _| upload(api, "data").await).await;
    let object = temp.path().join("data/images").join(id);
    let mode = object.metadata().unwrap().permissions().mode();
    assert_eq!(mode & 0o777, 0o604);
}

#[tokio::test(flavor = "multi_thread")]
async fn uploads_leave_space_for_raft_log() {
    let temp = tempfile::tempdir().unwrap();
    let mut config = Config::for_tests(temp.path());
    config.node.keep_free = 1 << 60;
    let (_, put) = with_node(&config, async |api, _| try_upload(api, "data").await).await;
    assert!(put.starts_with("HTTP/1.1 413"), "{put}");
    assert!(put.contains("node.keep_free"), "{put}");

    // A store on another file system, here a tmpfs, cannot fill the log's disk.
    let other = tempfile::tempdir_in("/dev/shm").unwrap();
    // Use a new store name, because the node expects the existing store at its old path.
    config.stores[0].name = "other".to_owned();
    config.stores[0].path = other.path().join("images");
    with_node(&config, async |api, _| upload(api, "data").await).await;
}

/// Sends a raw request and reads the response until the connection closes.
async fn send_raw_request(address: SocketAddr, request: &str) -> String {
    let mut stream = TcpStream::connect(address).await.unwrap();
    stream.write_all(request.as_bytes()).await.unwrap();
    let mut answer = String::new();
    stream.read_to_string(&mut answer).await.unwrap();
    answer
}

#[tokio::test(flavor = "multi_thread")]
async fn oversized_image_page_ends_early() {
    let temp = tempfile::tempdir().unwrap();
    let mut config = Config::for_tests(temp.path());
    config.limits.page_size = 8 << 10;
    with_node(&config, async |api, _| {
        let large = format!("{{\"p\": \"{}\"}}", "x".repeat(3000));
        for _ in 0..10 {
            let made = call(api, "POST", "/v2/images", "application/json", &large).await;
            assert!(made.starts_with("HTTP/1.1 201"), "{made}");
        }
        // Cover both ways of building a page of the image list: on the thread that serves the request, and on another.
        for order in ["", "&sort_key=name"] {
            let mut path = format!("/v2/images?limit=1000{order}");
            let mut seen = std::collections::BTreeSet::new();
            let mut pages = 0;
            loop {
                let answer = get(api, &path).await;
                let (_, body) = answer.split_once("\r\n\r\n").unwrap();
                assert!(body.len() < 16 << 10, "{}", body.len());
                let page: serde_json::Value = serde_json::from_str(body).unwrap();
                let images = page["images"].as_array().unwrap();
                assert!(!images.is_empty());
                seen.extend(images.iter().map(|image| image["id"].to_string()));
                pages += 1;
                match page["next"].as_str() {
                    Some(next) => path = next.to_owned(),
                    None => break,
                }
            }
            assert_eq!(seen.len(), 10);
            assert!(pages > 3, "{pages}");
        }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn malformed_request_framing_returns_400() {
    let temp = tempfile::tempdir().unwrap();
    let json = "Host: a\r\nContent-Type: application/json\r\nConnection: close\r\n";
    with_node(&Config::for_tests(temp.path()), async |api, _| {
        for (request, status) in [
            ("GET /v2/images HTTP/1.1\r\n\r\n".to_owned(), 400),
            (
                "GET /v2/images HTTP/1.1\r\nHost: a\r\nHost: b\r\n\r\n".to_owned(),
                400,
            ),
            (
                "GET /v2/images HTTP/1.1\r\nHost: a\r\nConnection: close\r\n\r\n".to_owned(),
                200,
            ),
            (
                format!(
                    "POST /v2/images HTTP/1.1\r\n{json}Transfer-Encoding: gzip, chunked\r\n\r\n\
                     2\r\n{{}}\r\n0\r\n\r\n"
                ),
                400,
            ),
            (
                format!(
                    "POST /v2/images HTTP/1.1\r\n{json}Transfer-Encoding: chunked\r\n\
                     Transfer-Encoding: chunked\r\n\r\n2\r\n{{}}\r\n0\r\n\r\n"
                ),
                400,
            ),
            (
                format!(
                    "POST /v2/images HTTP/1.1\r\n{json}Transfer-Encoding: chunked\r\n\r\nno\r\n"
                ),
                400,
            ),
            (
                format!(
                    "POST /v2/images HTTP/1.1\r\n{json}Transfer-Encoding: chunked\r\n\r\n\
                     2\r\n{{}}\r\n0\r\n\r\n"
                ),
                201,
            ),
        ] {
            let answer = send_raw_request(api, &request).await;
            let wanted = format!("HTTP/1.1 {status} ");
            assert!(answer.starts_with(&wanted), "{request}\n{answer}");
        }
    })
    .await;
}

/// A clock that is an hour ahead.
struct FastClock;

impl glimpse_base::clock::Clock for FastClock {
    fn monotonic(&self) -> Duration {
        glimpse_base::clock::Clock::monotonic(&glimpse_base::clock::SystemClock::default())
    }
    fn wall(&self) -> Duration {
        let now = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH);
        now.unwrap() + Duration::from_secs(3600)
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn clock_lag_behind_log_is_reported() {
    let temp = tempfile::tempdir().unwrap();
    let config = Config::for_tests(temp.path());
    let behind = async || {
        let node = Node::start(config.clone()).await.unwrap();
        let metrics = get(node.admin_address().unwrap(), "/metrics").await;
        node.run(async {}).await.unwrap();
        let mut lines = metrics.lines();
        let value = lines.find_map(|line| line.strip_prefix("registry_clock_behind_seconds "));
        value.unwrap().parse::<u64>().unwrap()
    };
    assert_eq!(behind().await, 0);
    {
        let now = glimpse_base::clock::Clock::wall(&FastClock);
        let data_dir = glimpse_base::data_dir::DataDir::open(&config.node.data_dir, now).unwrap();
        let settings = super::backend::build_registry_config(&config, &data_dir, Beginning::Over);
        let registry = glimpse_registry::Registry::open(settings, std::sync::Arc::new(FastClock));
        let registry = registry.unwrap();
        registry.data_reaped(Vec::new()).await.unwrap();
        registry.stop().await.unwrap();
    }
    let behind = behind().await;
    assert!((3000..=3600).contains(&behind), "{behind}");
}

#[test]
fn logged_paths_are_absolute() {
    let shown = super::format_absolute_path(Path::new("./glimpse-data"));
    assert!(
        shown.starts_with('/') && shown.ends_with("/glimpse-data"),
        "{shown}"
    );
}
