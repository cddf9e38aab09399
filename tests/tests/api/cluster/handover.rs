//! Tests that a sick member does no work that a healthy one could do, on Raft and on a database.

use std::{
    fs,
    os::unix::fs::symlink,
    sync::{Arc, Mutex},
};

use futures_util::future::join_all;
use glimpse_tests::{
    Database, Node, Setup, WebPage, WebServer, free_port, mock_s3_with_filter, mock_server,
    wait_until,
};
use serde_json::json;
use toml::Table;

use crate::cluster::{wait_for_announcements, with_long_election_timeout};

#[derive(Clone, Copy, PartialEq)]
enum Backend {
    Raft,
    Database,
    /// The nodes share a database, but do not know of each other.
    DatabaseWithoutPeers,
}

/// Runs a test on each of the backends.
macro_rules! on_backends {
    ($test:ident: $($name:ident = $backend:ident),*) => {
        mod $test {
            $(#[tokio::test(flavor = "multi_thread")]
            async fn $name() {
                super::$test(super::Backend::$backend).await;
            })*
        }
    };
}

on_backends!(imports_avoid_sick_member: raft = Raft, database = Database);
on_backends!(reaper_leaves_member_without_store: raft = Raft, database = Database, no_peers = DatabaseWithoutPeers);
on_backends!(reaper_leaves_member_that_cannot_delete: raft = Raft, database = Database);
on_backends!(shared_fault_does_not_stop_reaper: raft = Raft, no_peers = DatabaseWithoutPeers);
on_backends!(notifier_leaves_member_that_cannot_deliver: raft = Raft, database = Database);
on_backends!(lost_mount_stops_no_upload_on_peer: raft = Raft, database = Database);
on_backends!(doctor_names_import_that_nobody_runs: raft = Raft, database = Database);

/// Starts nodes with short leases. `configure` gets each node's number.
async fn start(
    backend: Backend,
    count: usize,
    configure: impl Fn(Setup, usize) -> Setup,
) -> (Option<Database>, Vec<Node>) {
    let database = (backend != Backend::Raft).then(|| Database::sqlite().migrated());
    let ports = Vec::from_iter((0..count).map(|_| free_port()));
    let mut setups = Vec::new();
    for (number, port) in ports.iter().enumerate() {
        let mut setup = with_long_election_timeout(Setup::new())
            .set("workers.singleton_lease", "4s")
            .set("workers.first_backoff", "50ms")
            .set("workers.max_backoff", "200ms")
            .set("workers.reaper.first_backoff", "50ms")
            .set("workers.reaper.max_backoff", "200ms");
        setup = match &database {
            None => setup.member(&ports, number),
            Some(database) => setup
                .with_database(database)
                .unset_store_key("cache")
                .set("node.name", format!("node-{number}")),
        };
        if backend == Backend::Database {
            setup = setup.set("cluster.listen", format!("127.0.0.1:{port}"));
        }
        setups.push(configure(setup, number));
    }

    let nodes = join_all(setups.into_iter().map(Setup::start)).await;
    if backend != Backend::DatabaseWithoutPeers {
        wait_for_announcements(&nodes).await;
    }
    (database, nodes)
}

async fn imports_avoid_sick_member(backend: Backend) {
    let source = WebServer::serve(WebPage::new("data")).await;
    let (_database, nodes) = start(backend, 2, |setup, _| {
        setup
            .set("cluster.copies", 1)
            .set("workers.singleton_lease", "1h")
            .allowing_loopback()
    })
    .await;
    let sick = &nodes[1];
    fs::rename(sick.store_dir(), sick.folder().join("aside")).unwrap();
    sick.wait_for_output(&["doctor", "node"], "is closed").await;

    // The member that accepts an import is the first to see it.
    for node in [sick, sick, &nodes[0]] {
        let id = node.client().create_queued(json!({})).await;
        node.client()
            .import_url(&id, &source.url())
            .await
            .expect(202);
        nodes[0].client().wait_for_status(&id, "active").await;
        assert_eq!(fs::read(nodes[0].store_dir().join(&id)).unwrap(), b"data");
    }
}

/// What the S3 server has seen, and what it refuses. Each node's access key is its number.
#[derive(Default)]
struct Access {
    last_deleter: Option<String>,
    refused_keys: Vec<String>,
    refuses_only_deletes: bool,
}

/// Nodes with the S3 store `bucket` beside their file store.
struct WithBucket {
    nodes: Vec<Node>,
    access: Arc<Mutex<Access>>,
    count_objects: Box<dyn Fn() -> usize + Send + Sync>,
    _database: Option<Database>,
}

impl WithBucket {
    async fn start(backend: Backend, count: usize) -> Self {
        let access = Arc::new(Mutex::new(Access::default()));
        let shared = Arc::clone(&access);
        let (url, objects) = mock_s3_with_filter(move |method, key| {
            let mut access = shared.lock().unwrap();
            let is_delete = method == "DELETE";
            if is_delete {
                access.last_deleter = Some(key.to_owned());
            }
            !access.refused_keys.iter().any(|refused| refused == key)
                || access.refuses_only_deletes && !is_delete
        })
        .await;
        let (database, nodes) = start(backend, count, |setup, number| {
            let bucket = format!(
                "name = 'bucket'\ntype = 's3'\nretries = 0\nprobe_interval = '200ms'\n\
                 s3 = {{endpoint = '{url}', bucket = 'b', access_key = '{number}', secret_key = 's'}}"
            );
            setup.set("cluster.copies", 1).with_store(bucket.parse().unwrap())
        })
        .await;
        Self {
            nodes,
            access,
            count_objects: Box::new(move || {
                let objects = objects.lock().unwrap();
                objects.values().filter(|(_, data)| data == "data").count()
            }),
            _database: database,
        }
    }

    async fn upload(&self, node: usize) -> String {
        let client = self.nodes[node]
            .client()
            .with_header("x-image-meta-store", "bucket");
        client.create_active(json!({}), "data").await
    }

    async fn delete_and_wait(&self, node: usize, id: &str) {
        assert_eq!((self.count_objects)(), 1);
        self.nodes[node].client().remove(id).await.expect(204);
        wait_until("the object is removed", async || {
            (self.count_objects)() == 0
        })
        .await;
    }
}

async fn assert_reaper_moves(backend: Backend, refuses_only_deletes: bool) {
    let site = WithBucket::start(backend, 2).await;
    site.delete_and_wait(0, &site.upload(0).await).await;
    let holder = site.access.lock().unwrap().last_deleter.clone().unwrap();
    let healthy = usize::from(holder == "0");

    let id = site.upload(healthy).await;
    *site.access.lock().unwrap() = Access {
        last_deleter: None,
        refused_keys: vec![holder],
        refuses_only_deletes,
    };
    site.delete_and_wait(healthy, &id).await;
}

async fn reaper_leaves_member_without_store(backend: Backend) {
    assert_reaper_moves(backend, false).await;
}

async fn reaper_leaves_member_that_cannot_delete(backend: Backend) {
    assert_reaper_moves(backend, true).await;
}

async fn shared_fault_does_not_stop_reaper(backend: Backend) {
    let count = if backend == Backend::Raft { 2 } else { 1 };
    let site = WithBucket::start(backend, count).await;
    let in_bucket = site.upload(0).await;
    for node in &site.nodes {
        node.wait_for_metric("store_up", |up| up == 1.0).await;
    }
    site.access.lock().unwrap().refused_keys = vec!["0".to_owned(), "1".to_owned()];
    let node = &site.nodes[0];
    for node in &site.nodes {
        node.wait_for_metric("store_up", |up| up == 0.0).await;
    }

    let id = node.client().create_active(json!({}), "local").await;
    node.client().remove(&id).await.expect(204);
    for node in &site.nodes {
        node.wait_for_file_count(0).await;
    }

    site.access.lock().unwrap().refused_keys.clear();
    site.delete_and_wait(0, &in_bucket).await;
}

/// Starts `count` nodes on a database. The first has the store `second`, which the others lack, and the store `bucket`,
/// which is down. It must copy an image to `second` without waiting for them.
async fn assert_first_node_copies(count: usize, stores: &[&str]) {
    let (_database, nodes) = start(Backend::DatabaseWithoutPeers, count, |setup, number| {
        let setup = setup.set("workers.singleton_lease", "1h");
        if number > 0 {
            return setup;
        }
        let bucket = format!(
            "name = 'bucket'\ntype = 's3'\nretries = 0\nprobe_interval = '200ms'\n\
             s3 = {{endpoint = 'http://127.0.0.1:{}', bucket = 'b', access_key = 'a', secret_key = 's'}}",
            free_port()
        );
        setup.add_file_store("second").with_store(bucket.parse().unwrap())
    })
    .await;
    let node = &nodes[0];
    wait_until("the store has a fault", async || {
        node.metric_with_labels("node_faults", &["store"]).await > 0.0
    })
    .await;

    let client = node.client();
    let id = client.create_active(json!({}), "data").await;
    let copy = json!({"method": {"name": "copy-image"}, "stores": stores, "all_stores_must_succeed": false});
    client.import(&id, copy).await.expect(202);
    wait_until("the image is copied", async || {
        let stores = client.show(&id).await.json()["stores"].to_string();
        stores.contains("second")
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn only_node_on_database_leaves_no_import_to_others() {
    assert_first_node_copies(1, &["second", "bucket"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn fault_of_unrelated_store_delays_no_copy() {
    assert_first_node_copies(2, &["second"]).await;
}

async fn notifier_leaves_member_that_cannot_deliver(backend: Backend) {
    // Each node posts to a path of its own. The first that does is refused for good.
    let paths: Arc<Mutex<Vec<String>>> = Arc::default();
    let seen = Arc::clone(&paths);
    let url = mock_server("server: mock", move |_, path| {
        let mut seen = seen.lock().unwrap();
        seen.push(path.to_owned());
        (if seen[0] == path { 503 } else { 200 }, String::new())
    })
    .await;
    let (_database, nodes) = start(backend, 2, |setup, number| {
        let webhook = format!(
            "name = 'billing'\nurl = '{url}/{number}'\nsecret = 'whsec_{}'",
            "A".repeat(44)
        );
        setup
            .set(
                "notifications.webhooks",
                vec![webhook.parse::<Table>().unwrap()],
            )
            .set("notifications.uri_filter.allowed_hosts", vec!["127.0.0.1"])
            .set("notifications.uri_filter.allowed_ports", Vec::<i64>::new())
    })
    .await;

    nodes[0].client().create_queued(json!({})).await;
    wait_until("the other member delivers the event", async || {
        let paths = paths.lock().unwrap();
        paths.iter().any(|path| *path != paths[0])
    })
    .await;
}

async fn lost_mount_stops_no_upload_on_peer(backend: Backend) {
    let share = tempfile::tempdir().unwrap();
    let (_database, mut nodes) = start(backend, 2, |setup, _| {
        let mount = setup.folder().join("mount");
        symlink(share.path(), &mount).unwrap();
        setup
            .set_store_key("path", mount.join("images").to_str().unwrap())
            .set("workers.node_down_timeout", "4s")
    })
    .await;
    nodes[0].client().create_active(json!({}), "before").await;

    fs::remove_file(nodes[1].folder().join("mount")).unwrap();
    let before = nodes[1].wait_for_worker("presence", |_| true).await["steps"]
        .as_u64()
        .unwrap();
    nodes[1]
        .wait_for_worker("presence", |status| {
            status["steps"].as_u64() > Some(before + 1)
        })
        .await;
    nodes[0].client().create_active(json!({}), "during").await;

    // Two members of a Raft cluster have no quorum without each other.
    if backend == Backend::Database {
        nodes[1].kill();
        nodes[0].client().create_active(json!({}), "after").await;
    }
}

async fn doctor_names_import_that_nobody_runs(backend: Backend) {
    let (_database, mut nodes) = start(backend, 3, |setup, _| setup).await;
    let client = nodes[2].client();
    nodes[2].command_ok(&["worker", "pause", "importer"]).await;
    nodes[2]
        .wait_for_worker("importer", |status| status["activity"] == "paused")
        .await;
    let id = client.create_staged("data").await;
    client.import_staged(&id).await.expect(202);

    // Only the node that has the staged data can run this import.
    nodes[2].kill();
    nodes[0]
        .wait_for_success(&["worker", "resume", "importer"])
        .await;
    for node in &nodes[..2] {
        node.wait_for_output(
            &["doctor", "workers"],
            "has an import that no node is running",
        )
        .await;
    }

    nodes[2].restart().await;
    nodes[0].client().wait_for_status(&id, "active").await;
    let doctor = nodes[0].command(&["doctor", "workers"]).await;
    assert!(!doctor.stdout.contains("no node is running"), "{doctor:?}");
}
