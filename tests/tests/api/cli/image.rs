//! Tests for `glimpse image` and `glimpse task` against a node without authentication. `tests/keystone/commands.rs`
//! covers logging in.

mod connections;
mod daily;
mod foreign_files;
mod lost_response;
mod names;
mod other_servers;

use std::fs;

use glimpse_tests::{
    Fault, FaultProxy, Node, Output, Setup, WebPage, WebServer, command, glimpse, random_bytes,
    samples, sha512_hex, wait_until,
};
use serde_json::{Value, json};
use tempfile::TempDir;

const MIB: usize = 1 << 20;

/// A node, together with the working and home directories in which an operator runs commands.
struct ImageCli {
    node: Node,
    folder: TempDir,
    home: TempDir,
}

impl ImageCli {
    async fn new() -> Self {
        Self::from_setup(Setup::new()).await
    }

    async fn from_setup(setup: Setup) -> Self {
        Self {
            node: setup.start().await,
            folder: tempfile::tempdir().unwrap(),
            home: tempfile::tempdir().unwrap(),
        }
    }

    fn path(&self, name: &str) -> std::path::PathBuf {
        self.folder.path().join(name)
    }

    async fn run(&self, args: &[&str]) -> Output {
        let url = self.node.url();
        self.run_at(&url, args).await
    }

    /// Runs a command against the API at `url`.
    async fn run_at(&self, url: &str, args: &[&str]) -> Output {
        glimpse(self.folder.path(), args, &self.environment(url)).await
    }

    fn environment<'a>(&'a self, url: &'a str) -> [(&'a str, &'a str); 3] {
        // Use a private home directory to hide the developer's own clouds and saved uploads.
        let home = self.home.path().to_str().unwrap();
        [
            ("OS_AUTH_TYPE", "none"),
            ("OS_ENDPOINT", url),
            ("HOME", home),
        ]
    }

    /// Runs a command that must succeed and returns its JSON output.
    async fn json_output(&self, args: &[&str]) -> Value {
        json_output(&self.run(&[args, &["-o", "json"]].concat()).await)
    }
}

fn json_output(output: &Output) -> Value {
    assert_eq!(output.code, Some(0), "{}{}", output.stdout, output.stderr);
    let is_wait_notice = |line: &str| line.starts_with("glimpse: waiting for ");
    assert!(
        output.stderr.lines().all(is_wait_notice),
        "{}",
        output.stderr
    );
    output.json()
}

fn image_names(list: &Value) -> Vec<&str> {
    let list = list.as_array().unwrap().iter();
    list.map(|image| image["name"].as_str().unwrap()).collect()
}

#[tokio::test]
async fn uploaded_file_downloads_unchanged() {
    let cli = ImageCli::new().await;
    let data = random_bytes(5 * MIB + 7, 1);
    fs::write(cli.path("debian-13.raw"), &data).unwrap();
    let image = cli
        .json_output(&[
            "image",
            "upload",
            "debian-13.raw",
            "--property",
            "os_distro=debian",
            "--tag",
            "a",
            "--tag",
            "b",
            "--visibility",
            "private",
            "--min-disk",
            "3",
        ])
        .await;
    assert_eq!(image["name"], "debian-13");
    assert_eq!(image["status"], "active");
    assert_eq!(image["disk_format"], "raw");
    assert_eq!(image["container_format"], "bare");
    assert_eq!(image["os_distro"], "debian");
    assert_eq!(image["visibility"], "private");
    assert_eq!(image["min_disk"], 3);
    assert_eq!(image["os_hash_value"], sha512_hex(&data));
    let id = image["id"].as_str().unwrap();
    assert_eq!(
        cli.json_output(&["image", "show", "debian-13"]).await["id"],
        id
    );

    let reported = cli
        .json_output(&["image", "download", "debian-13", "copy"])
        .await;
    assert_eq!(
        reported,
        json!({"image": id, "file": "copy", "size": data.len()})
    );
    assert!(fs::read(cli.path("copy")).unwrap() == data);
    fs::write(cli.path("copy"), "mine").unwrap();
    cli.run(&["image", "download", id, "copy"])
        .await
        .assert_printed(1, "--force");
    assert_eq!(fs::read(cli.path("copy")).unwrap(), b"mine");
    cli.run(&["image", "download", id, "/dev/null", "--force"])
        .await
        .assert_printed(2, "not a regular file");
    cli.json_output(&["image", "download", id, "copy", "--force"])
        .await;
    assert!(fs::read(cli.path("copy")).unwrap() == data);
    let piped = fs::File::create(cli.path("piped")).unwrap();
    let url = cli.node.url();
    let args = ["image", "download", id, "-", "--endpoint", &url];
    let mut piping = command(cli.folder.path(), &args, &[]);
    assert!(piping.stdout(piped).status().await.unwrap().success());
    assert!(fs::read(cli.path("piped")).unwrap() == data);
    // No partial files are left behind.
    assert_eq!(fs::read_dir(cli.folder.path()).unwrap().count(), 3);
}

#[tokio::test]
async fn stdin_uploads_to_existing_image() {
    let cli = ImageCli::from_setup(Setup::new().add_file_store("b")).await;
    let created = cli
        .json_output(&["image", "create", "--name", "later", "--disk-format", "raw"])
        .await;
    assert_eq!(created["status"], "queued");
    let data = random_bytes(3 * MIB, 2);
    fs::write(cli.path("data"), &data).unwrap();
    let url = cli.node.url();
    let args = [
        "image",
        "upload",
        "-",
        "--image",
        "later",
        "--store",
        "b",
        "-o",
        "json",
        "--endpoint",
        &url,
    ];
    let run = async || {
        let input = fs::File::open(cli.path("data")).unwrap();
        let mut upload = command(cli.folder.path(), &args, &[]);
        upload.stdin(input).output().await.unwrap()
    };
    let output = run().await;
    assert!(output.status.success(), "{output:?}");
    let image: Value = serde_json::from_slice(&output.stdout).unwrap();
    assert_eq!(
        (&image["id"], &image["stores"]),
        (&created["id"], &json!("b"))
    );
    assert_eq!(image["os_hash_value"], sha512_hex(&data));
    // A second upload is refused, and the failed attempt does not delete the image.
    let again = run().await;
    assert_eq!(again.status.code(), Some(1));
    assert!(
        String::from_utf8_lossy(&again.stderr).contains("409 Conflict"),
        "{again:?}"
    );
    assert_eq!(
        cli.json_output(&["image", "show", "later"]).await["status"],
        "active"
    );
}

#[tokio::test]
async fn rejected_upload_leaves_no_image() {
    let cli = ImageCli::new().await;
    fs::write(cli.path("bad.qcow2"), samples::qcow2_with_backing_file()).unwrap();
    cli.run(&["image", "upload", "bad.qcow2"])
        .await
        .assert_printed(1, "415 Unsupported Media Type: ");
    cli.run(&["image", "upload", "absent.raw"])
        .await
        .assert_printed(1, "absent.raw: No such file");
    fs::write(cli.path("disk"), "data").unwrap();
    cli.run(&["image", "upload", "disk"])
        .await
        .assert_printed(2, "--disk-format");
    let args = [
        "image",
        "upload",
        "disk",
        "--disk-format",
        "raw",
        "--store",
        "nowhere",
    ];
    cli.run(&args).await.assert_printed(1, "nowhere");
    // The file is larger than the socket buffers, so the rejection arrives while data is still being sent.
    let mut large = samples::qcow2_with_backing_file();
    large.resize(64 * MIB, 0);
    fs::write(cli.path("large.qcow2"), large).unwrap();
    cli.run(&["image", "upload", "large.qcow2"])
        .await
        .assert_printed(1, "415 Unsupported Media Type: ");
    assert_eq!(cli.json_output(&["image", "list"]).await, json!([]));
}

#[tokio::test]
async fn list_applies_filters_across_pages() {
    let cli = ImageCli::from_setup(
        Setup::new()
            .set("limits.api_limit_max", 2)
            .set("limits.limit_param_default", 2),
    )
    .await;
    let client = cli.node.client();
    for n in 0..5 {
        let tags = if n % 2 == 0 {
            json!(["even", "n"])
        } else {
            json!(["n"])
        };
        let body = json!({"name": format!("i{n}"), "tags": tags, "kind": format!("k {}", n / 2)});
        client.create_queued(body).await;
    }
    client
        .create_active(json!({"name": "eq:odd, name", "visibility": "public"}), "x")
        .await;
    let list = async |args: &[&str]| cli.json_output(&[&["image", "list"], args].concat()).await;
    let all = list(&[]).await;
    assert_eq!(
        image_names(&all),
        ["eq:odd, name", "i4", "i3", "i2", "i1", "i0"]
    );
    assert_eq!(
        image_names(&list(&["--limit", "3"]).await),
        ["eq:odd, name", "i4", "i3"]
    );
    assert_eq!(
        image_names(&list(&["--tag", "even", "--tag", "n"]).await),
        ["i4", "i2", "i0"]
    );
    assert_eq!(
        image_names(&list(&["--property", "kind=k 1"]).await),
        ["i3", "i2"]
    );
    assert_eq!(
        image_names(&list(&["--status", "active"]).await),
        ["eq:odd, name"]
    );
    assert_eq!(
        image_names(&list(&["--visibility", "public"]).await),
        ["eq:odd, name"]
    );
    assert_eq!(
        image_names(&list(&["--name", "eq:odd, name"]).await),
        ["eq:odd, name"]
    );
    assert_eq!(image_names(&list(&["--owner", "nobody"]).await), [""; 0]);
    assert_eq!(
        image_names(&list(&["--sort", "name:asc", "--limit", "2"]).await),
        ["eq:odd, name", "i0"]
    );
    cli.run(&["image", "list", "--visibility", "x"])
        .await
        .assert_printed(1, "400 Bad Request: ");
    cli.run(&["image", "list", "--property", "x"])
        .await
        .assert_printed(2, "NAME=VALUE");
    let table = cli.run(&["image", "list", "--limit", "1"]).await;
    let rows: Vec<&str> = table.stdout.lines().collect();
    assert!(rows[0].starts_with("ID ") && rows.len() == 2, "{rows:?}");
    assert!(rows[1].contains("eq:odd, name  active"), "{rows:?}");
}

#[tokio::test]
async fn image_commands_accept_only_unambiguous_names() {
    let cli = ImageCli::new().await;
    let client = cli.node.client();
    let one = client.create_queued(json!({"name": "twin"})).await;
    let two = client.create_queued(json!({"name": "twin"})).await;
    client
        .create_queued(json!({"name": "hidden", "os_hidden": true}))
        .await;
    // An image name chosen by another user must not send escape sequences to the operator's terminal.
    client.create_queued(json!({"name": "\u{1b}[31mred"})).await;
    let listed = cli.run(&["image", "list"]).await;
    assert!(!listed.stdout.contains('\u{1b}'), "{listed:?}");
    assert_eq!(
        cli.json_output(&["image", "show", "hidden"]).await["os_hidden"],
        true
    );
    let reported = cli.run(&["image", "show", "twin"]).await;
    reported.assert_printed(1, &one);
    reported.assert_printed(1, &two);
    cli.run(&["image", "show", "nobody"])
        .await
        .assert_printed(1, "no image nobody");
    let output = cli
        .run(&["image", "delete", "twin", &one, "nobody", "-o", "json"])
        .await;
    assert_eq!(output.code, Some(1));
    let lines = output.json();
    let results: Vec<_> = lines
        .as_array()
        .unwrap()
        .iter()
        .map(|line| &line["result"])
        .collect();
    assert_eq!(results, ["failed", "deleted", "failed"]);
    let reported = cli.json_output(&["image", "delete", "twin"]).await;
    assert_eq!(reported, json!([{"asked": "twin", "result": "deleted"}]));
    client.show(&two).await.expect(404);
}

#[tokio::test]
async fn interrupted_download_resumes() {
    let cli = ImageCli::new().await;
    let (id, data) = cli.node.client().create_random(24 * MIB, 3).await;
    let after = 5 * MIB as u64;
    let proxy = FaultProxy::start(cli.node.address(), Fault::Cut, after, 3).await;
    let args = ["image", "download", &id, "copy"];
    let output = cli.run_at(&proxy.url(), &args).await;
    assert_eq!(output.code, Some(0), "{}", output.stderr);
    assert!(fs::read(cli.path("copy")).unwrap() == data);
    assert_eq!(proxy.faults_remaining(), 0);
    // Restarting from the beginning after each cut would have transferred 39 MiB.
    assert!(
        proxy.bytes_forwarded() < 30 * MIB as u64,
        "{}",
        proxy.bytes_forwarded()
    );

    // Kill a stalled download. The next run resumes it.
    let proxy = FaultProxy::start(cli.node.address(), Fault::Stall, 16 * MIB as u64, 1).await;
    let url = proxy.url();
    let args = ["image", "download", &id, "second", "--endpoint", &url];
    let mut first = command(cli.folder.path(), &args, &[]).spawn().unwrap();
    let part = cli.path(&format!("second.{id}.part"));
    wait_until("most of it is there", async || {
        let there = fs::metadata(&part).map_or(0, |part| part.len());
        there > 12 * MIB as u64
    })
    .await;
    glimpse(cli.folder.path(), &args, &[])
        .await
        .assert_printed(1, "another command");
    first.kill().await.unwrap();
    let before = proxy.bytes_forwarded();
    let output = glimpse(cli.folder.path(), &args, &[]).await;
    assert_eq!(output.code, Some(0), "{}", output.stderr);
    assert!(fs::read(cli.path("second")).unwrap() == data);
    assert!(proxy.bytes_forwarded() - before < 13 * MIB as u64);
}

#[tokio::test]
async fn download_and_dump_do_not_transfer_long_runs_of_zeros() {
    let cli = ImageCli::new().await;
    let mut data = vec![0; 15 * MIB + 7];
    for at in [0, 7] {
        data[at * MIB..][..2 * MIB].copy_from_slice(&random_bytes(2 * MIB, at as u64));
    }
    let id = cli
        .node
        .client()
        .create_active(json!({}), data.clone())
        .await;

    let proxy = FaultProxy::start(cli.node.address(), Fault::Cut, 0, 0).await;
    let url = proxy.url();
    for (args, file) in [
        (["image", "download", &id, "copy"], "copy".to_owned()),
        (
            ["replicate", "dump", &url, "dump"],
            format!("dump/{id}.data"),
        ),
    ] {
        let before = proxy.bytes_forwarded();
        let output = cli.run_at(&url, &args).await;
        assert_eq!(output.code, Some(0), "{output:?}");
        assert!(fs::read(cli.path(&file)).unwrap() == data);
        assert_eq!((proxy.bytes_forwarded() - before) / MIB as u64, 4);
    }

    // A given token could expire between two requests, so there must be only one.
    let before = proxy.bytes_forwarded();
    let mut environment = cli.environment(&url).to_vec();
    environment.retain(|(name, _)| *name != "OS_AUTH_TYPE");
    environment.extend([("OS_AUTH_TYPE", "admin_token"), ("OS_TOKEN", "given")]);
    let args = ["image", "download", &id, "whole"];
    let output = glimpse(cli.folder.path(), &args, &environment).await;
    assert_eq!(output.code, Some(0), "{output:?}");
    assert_eq!((proxy.bytes_forwarded() - before) / MIB as u64, 15);

    // An edge does not take the short ranges for a boot.
    let edge = Setup::new()
        .set("edge.upstream", url.as_str())
        .start()
        .await;
    let edge_url = edge.url();
    let args = ["image", "download", &id, "through-edge"];
    let output = cli.run_at(&edge_url, &args).await;
    assert_eq!(output.code, Some(0), "{output:?}");
    let learned = edge.admin().post("/boot-sets/learn", json!({})).await;
    learned.expect(200);
    let sets = edge.admin().get_json("/boot-sets").await;
    assert_eq!(sets["boot_sets"], json!([]));
}

#[tokio::test]
async fn interrupted_upload_resumes() {
    let mut cli = ImageCli::new().await;
    let data = random_bytes(24 * MIB, 7);
    fs::write(cli.path("disk.raw"), &data).unwrap();
    let proxy = FaultProxy::start(cli.node.address(), Fault::Cut, 5 * MIB as u64, 3).await;
    let args = ["image", "upload", "disk.raw", "-o", "json"];
    let image = json_output(&cli.run_at(&proxy.url(), &args).await);
    assert_eq!(image["os_hash_value"], sha512_hex(&data));
    assert_eq!(proxy.faults_remaining(), 0);
    // Restarting from the beginning after each cut would have transferred 39 MiB.
    assert!(
        proxy.bytes_forwarded() < 30 * MIB as u64,
        "{}",
        proxy.bytes_forwarded()
    );
    cli.json_output(&["image", "delete", "disk"]).await;

    // Kill a stalled upload. The next run resumes it with the same image.
    let proxy = FaultProxy::start(cli.node.address(), Fault::Stall, 16 * MIB as u64, 1).await;
    let url = proxy.url();
    let mut first = command(cli.folder.path(), &args, &cli.environment(&url));
    let mut first = first.spawn().unwrap();
    wait_until("nothing more comes through", async || {
        proxy.faults_remaining() == 0
    })
    .await;
    first.kill().await.unwrap();
    let before = proxy.bytes_forwarded();
    let image = json_output(&cli.run_at(&url, &args).await);
    assert_eq!(image["os_hash_value"], sha512_hex(&data));
    assert!(proxy.bytes_forwarded() - before < 16 * MIB as u64);
    assert_eq!(cli.node.client().list_all("").await.len(), 1);
    // Once the upload has finished, the same command creates a new image.
    let again = json_output(&cli.run_at(&url, &args).await);
    assert_ne!(again["id"], image["id"]);

    // If the node is killed during the upload, it accepts the rest after restarting.
    let proxy = FaultProxy::start(cli.node.address(), Fault::Stall, 16 * MIB as u64, 1).await;
    let url = proxy.url();
    let mut third = command(cli.folder.path(), &args, &cli.environment(&url));
    let third = third.spawn().unwrap();
    wait_until("nothing more comes through", async || {
        proxy.faults_remaining() == 0
    })
    .await;
    cli.node.kill();
    cli.node.restart().await;
    let output = third.wait_with_output().await.unwrap();
    assert!(output.status.success(), "{output:?}");
    let image: Value = serde_json::from_slice(&output.stdout).unwrap();
    assert_eq!(image["os_hash_value"], sha512_hex(&data));
}

#[tokio::test]
async fn upload_falls_back_without_resumable_support() {
    let cli = ImageCli::new().await;
    let data = random_bytes(3 * MIB, 8);
    fs::write(cli.path("disk.raw"), &data).unwrap();
    let proxy = FaultProxy::start(cli.node.address(), Fault::NoOptions, 0, 0).await;
    let args = ["image", "upload", "disk.raw", "-o", "json"];
    let image = json_output(&cli.run_at(&proxy.url(), &args).await);
    assert_eq!(image["os_hash_value"], sha512_hex(&data));
    let id = image["id"].as_str().unwrap();
    let parts = format!("/v2/images/{id}/uploads/current");
    cli.node.client().get(&parts).await.expect(404);
}

#[tokio::test]
async fn corruption_in_transit_fails_transfer() {
    let cli = ImageCli::new().await;
    let (id, data) = cli.node.client().create_random(4 * MIB, 4).await;
    let flipping = || FaultProxy::start(cli.node.address(), Fault::Flip, MIB as u64, 1);
    let line = flipping().await;
    let output = cli
        .run_at(&line.url(), &["image", "download", &id, "copy"])
        .await;
    output.assert_printed(1, &sha512_hex(&data));
    assert_eq!(fs::read_dir(cli.folder.path()).unwrap().count(), 0);
    fs::write(cli.path("disk.raw"), &data).unwrap();
    let line = flipping().await;
    let output = cli
        .run_at(&line.url(), &["image", "upload", "disk.raw"])
        .await;
    output.assert_printed(1, &sha512_hex(&data));
    assert_eq!(cli.node.client().list_all("").await, [id]);
}

#[tokio::test]
async fn import_command_supports_each_source() {
    let cli = ImageCli::from_setup(Setup::new().http_store("web").add_file_store("b")).await;
    let data = random_bytes(3 * MIB, 5);
    let web = WebServer::serve(WebPage::new(data.clone())).await;
    for name in ["web", "file"] {
        cli.json_output(&["image", "create", "--name", name, "--disk-format", "raw"])
            .await;
    }
    let uri = web.url();
    let image = cli
        .json_output(&["image", "import", "web", "--uri", &uri, "--wait"])
        .await;
    assert_eq!(
        (&image["status"], &image["stores"]),
        (&json!("active"), &json!("local"))
    );
    assert_eq!(image["os_hash_value"], sha512_hex(&data));
    let image = cli
        .json_output(&["image", "import", "web", "--stores", "b", "--wait"])
        .await;
    assert_eq!(image["stores"], "local,b");
    fs::write(cli.path("data"), &data).unwrap();
    let args = [
        "image", "import", "file", "--file", "data", "--stores", "b,local", "--wait",
    ];
    let image = cli.json_output(&args).await;
    assert_eq!(image["status"], "active");
    assert_eq!(image["os_hash_value"], sha512_hex(&data));
    let tasks = cli.json_output(&["task", "list", "--image", "web"]).await;
    assert_eq!(tasks.as_array().unwrap().len(), 2);

    cli.json_output(&["image", "create", "--name", "gone", "--disk-format", "raw"])
        .await;
    let gone = WebPage {
        status: Some(404),
        ..WebPage::new("")
    };
    let gone = WebServer::serve(gone).await;
    let uri = gone.url();
    let args = ["image", "import", "gone", "--uri", &uri, "--wait"];
    cli.run(&args).await.assert_printed(1, "404");
    let args = ["image", "import", "gone", "--uri", "ftp://127.0.0.1/x"];
    cli.run(&args).await.assert_printed(1, "400 Bad Request: ");
}

#[tokio::test]
async fn task_commands_manage_import_tasks() {
    let cli = ImageCli::from_setup(Setup::new().http_store("web")).await;
    let web = WebServer::serve(WebPage::new(random_bytes(4 * MIB, 6))).await;
    let address = format!("127.0.0.1:{}", web.port);
    let proxy = FaultProxy::start(address, Fault::Stall, MIB as u64, 1).await;
    let created = cli
        .json_output(&["image", "create", "--name", "slow", "--disk-format", "raw"])
        .await;
    let uri = format!("{}/image", proxy.url());
    let task = cli
        .json_output(&["image", "import", "slow", "--uri", &uri])
        .await;
    let id = task["id"].as_str().unwrap();
    assert_eq!(
        cli.json_output(&["task", "show", id]).await["image_id"],
        created["id"]
    );
    let listed = cli.json_output(&["task", "list"]).await;
    assert_eq!(
        (listed.as_array().unwrap().len(), &listed[0]["id"]),
        (1, &task["id"])
    );
    assert_eq!(
        cli.json_output(&["task", "list", "--status", "success"])
            .await,
        json!([])
    );
    let reported = cli.json_output(&["task", "cancel", id]).await;
    assert_eq!(reported, json!([{"asked": id, "result": "cancelled"}]));
    let ended = cli
        .node
        .client()
        .wait_for_task(created["id"].as_str().unwrap())
        .await;
    assert_eq!(ended["status"], "failure");
    cli.run(&["task", "cancel", id])
        .await
        .assert_printed(1, "409 Conflict: ");
    cli.run(&["task", "show", "nobody"])
        .await
        .assert_printed(1, "404 Not Found");
}

#[tokio::test]
async fn endpoint_resolution_matches_openstack_clients() {
    let cli = ImageCli::new().await;
    let folder = cli.folder.path();
    let home = folder.to_string_lossy().into_owned();
    let url = format!("http://{}/v2/", cli.node.address());
    let clouds = json!({"clouds": {
        "here": {"auth_type": "none", "auth": {"endpoint": url}},
        "away": {"auth_type": "none", "image_endpoint_override": "http://127.0.0.1:1"},
        "odd": {"auth_type": "v3kerberos"},
        "unplaced": {"auth_type": "none"},
        "untrusting": {"endpoint": "https://127.0.0.1:1", "verify": "absent.pem"},
        "short": {"auth": {"auth_url": "http://127.0.0.1:1", "username": "me"}},
    }});
    fs::write(folder.join("clouds.yaml"), clouds.to_string()).unwrap();
    let run = async |args: &[&str], environment: &[(&str, &str)]| {
        let environment = [environment, &[("HOME", home.as_str())]].concat();
        glimpse(
            folder,
            &[&["image", "list", "-o", "json"], args].concat(),
            &environment,
        )
        .await
    };
    assert_eq!(
        json_output(&run(&["--os-cloud", "here"], &[]).await),
        json!([])
    );
    assert_eq!(
        json_output(&run(&[], &[("OS_CLOUD", "here")]).await),
        json!([])
    );
    let config = cli.node.folder().join("glimpse.toml");
    let config = config.to_string_lossy();
    assert_eq!(
        json_output(&run(&["--config", &config], &[]).await),
        json!([])
    );
    for (args, code, reported) in [
        (&[][..], 2, "away, here, odd, short"),
        (&["--os-cloud", "none"], 2, "no cloud none"),
        (&["--os-cloud", "odd"], 2, "v3kerberos"),
        (&["--os-cloud", "unplaced"], 2, "has no Image API address"),
        (&["--os-cloud", "untrusting"], 2, "verify: "),
        (&["--os-cloud", "short"], 2, "password is not set"),
        (&["--os-cloud", "away"], 1, "http://127.0.0.1:1: "),
        (
            &[
                "--os-cloud",
                "here",
                "--cafile",
                "absent",
                "--endpoint",
                "https://127.0.0.1:1",
            ],
            2,
            "absent",
        ),
    ] {
        run(args, &[]).await.assert_printed(code, reported);
    }
}

#[tokio::test]
async fn restore_command_recovers_deleted_image() {
    let cli = ImageCli::from_setup(Setup::new().set("workers.reaper.keep_deleted", "1h")).await;
    let client = cli.node.client();
    let id = client.create_active(json!({}), "data").await;
    cli.run(&["image", "restore", &id])
        .await
        .assert_printed(1, "failed");
    client.remove(&id).await.expect(204);
    let reported = cli.json_output(&["image", "restore", &id]).await;
    assert_eq!(reported, json!([{"asked": id, "result": "restored"}]));
    assert_eq!(client.download(&id).await.expect(200).text(), "data");
}

#[tokio::test]
async fn restorable_images_are_listed_with_expiry() {
    let setup = Setup::new().set("workers.reaper.keep_deleted", "24h");
    let setup = setup.set("limits.limit_param_default", 2);
    let cli = ImageCli::from_setup(setup.set("limits.api_limit_max", 2)).await;
    let client = cli.node.client();
    let mut ids = Vec::new();
    for _ in 0..4 {
        let id = client.create_active(json!({"name": "old"}), "data").await;
        client.remove(&id).await.expect(204);
        ids.push(id);
    }
    client
        .post_action(&ids.remove(1), "restore")
        .await
        .expect(204);
    let reported = cli.json_output(&["image", "deleted"]).await;
    let column = |key: &str| {
        let images = reported.as_array().unwrap().iter();
        Vec::from_iter(images.map(|image| image[key].as_str().unwrap().to_owned()))
    };
    assert_eq!(column("id"), ids);
    let (deleted, until) = (&column("deleted_at")[0], &column("kept_until")[0]);
    assert!(
        deleted[..10] < until[..10] && deleted[10..] == until[10..],
        "{reported}"
    );
    let table = cli.run(&["image", "deleted"]).await.stdout;
    let row = table.lines().nth(1).unwrap_or_default();
    assert!(
        row.starts_with(&ids[0]) && row.contains("old") && row.ends_with(until),
        "{table}"
    );
}

#[tokio::test]
async fn qcow2_uploaded_as_raw_is_flagged() {
    let cli = ImageCli::new().await;
    fs::write(cli.path("wrong.raw"), samples::qcow2(1 << 20)).unwrap();
    let output = cli.run(&["image", "upload", "wrong.raw"]).await;
    output.assert_stderr(0, "warning: the data is qcow2");
    for (name, data) in [
        ("right.qcow2", samples::qcow2(1 << 20)),
        ("disk.raw", samples::gpt(0, 1)),
    ] {
        fs::write(cli.path(name), data).unwrap();
        cli.json_output(&["image", "upload", name]).await;
    }
    let listed = cli.json_output(&["image", "list", "--mislabeled"]).await;
    assert_eq!(listed.as_array().unwrap().len(), 1, "{listed}");
    assert_eq!(listed[0]["name"], "wrong");
    assert_eq!(listed[0]["detected_format"], "qcow2");
}
