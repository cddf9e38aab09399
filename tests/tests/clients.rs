//! Tests real clients against a real node.
//!
//! The Python clients and a browser are driven by the scripts in `tests/clients`. This file runs QEMU's tools, and
//! `clients/terraform.rs` replays Terraform's requests. The `clients` stage installs the clients and sets
//! `GLIMPSE_CLIENTS` (the directory of the programs) and `GLIMPSE_CLIENT_SCRIPTS`.

#[path = "clients/browser.rs"]
mod browser;
#[path = "clients/terraform.rs"]
mod terraform;

use std::{
    ffi::OsStr,
    path::{Path, PathBuf},
    process::Command,
};

use glimpse_tests::{Node, Origin, Setup, random_bytes, samples, sparse_disk};
use serde_json::{Value, json};

fn path_from_env(variable: &str) -> PathBuf {
    let Some(path) = std::env::var_os(variable) else {
        panic!("{variable} is not set: run `cargo xtask test --stage clients`");
    };
    PathBuf::from(path)
}

/// Builds a command that is killed if it hangs, so that `run` always returns. The timeout is generous because only
/// failing tests reach it.
fn command_with_timeout(path: impl AsRef<OsStr>) -> Command {
    let mut command = Command::new("timeout");
    command.arg("900").arg(path);
    command
}

/// Runs a program to completion and returns its standard output.
#[track_caller]
fn run(command: &mut Command) -> String {
    let output = command
        .output()
        .unwrap_or_else(|error| panic!("{command:?}: {error}"));
    let out = String::from_utf8_lossy(&output.stdout).into_owned();
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(
        output.status.success(),
        "{command:?} ended with {}\n{out}{errors}",
        output.status
    );
    out
}

/// Runs a script against a node with two file stores and an HTTP store.
async fn run_scenario(name: &str, setup: Setup) {
    run_with_http_store(name, setup.add_file_store("second"), &[]).await;
}

/// Adds an HTTP store to the node, and runs a script. The script gets the URL of a file at an HTTP origin, and `args`.
async fn run_with_http_store(name: &str, setup: Setup, args: &[&str]) {
    let node = setup
        .set("cache.size", "1GiB")
        .http_store("web")
        .set("api.show_multiple_locations", true)
        .start()
        .await;
    let origin = Origin::start().await;
    let data = random_bytes((3 << 20) + 5, 1);
    origin.put("image", &data);
    let url = origin.url("image");
    run_script(&node, name, &[&[url.as_str()], args].concat(), &data).await;
}

/// Runs a client script. Its arguments are the node's URL, a directory that holds the data in a file named `source`,
/// and `args`.
async fn run_script(node: &Node, name: &str, args: &[&str], source: &[u8]) {
    let files = node.folder().join("files");
    std::fs::create_dir(&files).unwrap();
    std::fs::write(files.join("source"), source).unwrap();
    let python = path_from_env("GLIMPSE_CLIENTS").join("python");
    let script = path_from_env("GLIMPSE_CLIENT_SCRIPTS").join(name);
    let base = format!("http://{}", node.address());
    let mut command = command_with_timeout(python);
    command
        .arg(script)
        .arg(base)
        .arg(&files)
        .args(args)
        .env("PYTHONDONTWRITEBYTECODE", "1");
    let done = tokio::task::spawn_blocking(move || run(&mut command)).await;
    match done {
        Ok(text) => print!("{text}"),
        Err(failure) => std::panic::resume_unwind(failure.into_panic()),
    }
}

#[tokio::test]
#[ignore = "needs the openstack command: cargo xtask test --stage clients"]
async fn openstack_cli_manages_image_lifecycle() {
    run_scenario("openstack_cli.py", Setup::new()).await;
}

#[tokio::test]
#[ignore = "needs the glance command: cargo xtask test --stage clients"]
async fn glance_cli_manages_image_lifecycle() {
    run_scenario("glance_cli.py", Setup::new()).await;
}

#[tokio::test]
#[ignore = "needs openstacksdk: cargo xtask test --stage clients"]
async fn openstacksdk_manages_image_lifecycle() {
    run_scenario("sdk.py", Setup::new()).await;
}

#[tokio::test]
#[ignore = "needs openstacksdk and Ceph: cargo xtask test --stage stores"]
async fn openstacksdk_sees_no_change_with_raw_copies() {
    let [conf, user, pool] = ["CEPH_CONF", "USER", "POOL"]
        .map(|name| std::env::var(format!("RBD_STORE_{name}")).unwrap());
    let store = json!({"name": "second", "type": "rbd", "rbd": {"ceph_conf": conf, "user": user, "pool": pool}});
    let setup = Setup::new().with_store(toml::Table::try_from(&store).unwrap());
    let qcow2 = setup.folder().join("disk.qcow2").display().to_string();
    std::fs::write(&qcow2, samples::qcow2_of_disk(&sparse_disk(1))).unwrap();
    run_with_http_store("sdk.py", setup, &[&qcow2]).await;
}

#[tokio::test]
#[ignore = "needs openstacksdk and glanceclient: cargo xtask test --stage clients"]
async fn clients_share_image_between_projects() {
    run_scenario("sharing.py", Setup::trusted()).await;
}

/// Uses QEMU to create a 64 MiB qcow2 with byte patterns at known offsets.
fn make_qcow2(path: &Path) {
    let path = path.to_string_lossy().into_owned();
    run(command_with_timeout("qemu-img").args(["create", "-q", "-f", "qcow2", &path, "64M"]));
    run(command_with_timeout("qemu-io").args([
        "-f",
        "qcow2",
        "-c",
        "write -P 0xab 0 1M",
        "-c",
        "write -P 0xcd 33M 5M",
        "-c",
        "write -P 0xef 63M 1M",
        &path,
    ]));
}

async fn upload_image(node: &Node, path: &Path, format: &str) -> String {
    let data = std::fs::read(path).unwrap();
    let attributes = json!({"disk_format": format});
    let id = node.client().create_active(attributes, data).await;
    format!("http://{}/v2/images/{id}/file", node.address())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs qemu-img: cargo xtask test --stage clients"]
async fn qemu_reads_image_straight_from_url() {
    let node = Node::start().await;
    let qcow2 = node.folder().join("disk.qcow2");
    let raw = node.folder().join("disk.raw");
    make_qcow2(&qcow2);
    let convert = ["convert", "-f", "qcow2", "-O", "raw"];
    run(command_with_timeout("qemu-img")
        .args(convert)
        .arg(&qcow2)
        .arg(&raw));
    let raw_url = upload_image(&node, &raw, "raw").await;
    let qcow2_url = upload_image(&node, &qcow2, "qcow2").await;

    let info = run(command_with_timeout("qemu-img").args(["info", "--output=json", &qcow2_url]));
    let info: Value = serde_json::from_str(&info).unwrap();
    assert_eq!(info["format"], "qcow2");
    assert_eq!(info["virtual-size"], 64 << 20);

    for (url, format) in [(&raw_url, "raw"), (&qcow2_url, "qcow2")] {
        let out = node.folder().join("out.raw");
        // Send one request at a time. With several, QEMU 7.2 loses responses from any server and hangs.
        run(command_with_timeout("qemu-img")
            .args(["convert", "-m", "1", "-f", format, "-O", "raw", url])
            .arg(&out));
        assert!(
            std::fs::read(&out).unwrap() == std::fs::read(&raw).unwrap(),
            "{format}"
        );
        let compare = ["compare", "-f", format, "-F", "raw", url];
        run(command_with_timeout("qemu-img").args(compare).arg(&raw));
        let source = json!({"driver": format, "file": {"driver": "http", "url": url}});
        let out = run(command_with_timeout("qemu-io")
            .args([
                "-r",
                "-c",
                "read -P 0xab 0 1M",
                "-c",
                "read -P 0xcd 34M 100k",
                "-c",
                "read -P 0 10M 64k",
                "-c",
                "read -P 0xef 67108352 512",
            ])
            .arg(format!("json:{source}")));
        assert!(!out.contains("verification failed"), "{out}");
        assert_eq!(out.matches("read ").count(), 4, "{out}");
    }
}
