//! Tests for `glimpse store`, using file stores and remote stores whose servers are unreachable.

use std::{fs, path::Path};

use glimpse_tests::{Node, Origin, Output, Setup, glimpse};
use serde_json::{Value, json};
use tempfile::TempDir;

/// Configuration for remote stores that are unreachable, because nothing listens on port 1.
const UNREACHABLE_STORES: &str = r#"
[[stores]]
name = "bucket"
type = "s3"
retries = 0
weight = 5
s3 = { endpoint = "http://127.0.0.1:1", bucket = "b", access_key = "hunter2", secret_key = "hunter2" }
[[stores]]
name = "container"
type = "swift"
retries = 0
swift = { auth_url = "http://127.0.0.1:1/v3", user = "p:u", key = "hunter2" }
[[stores]]
name = "pool"
type = "rbd"
retries = 0
rbd = { ceph_conf = "/nonexistent" }
[[stores]]
name = "web"
type = "http"
"#;

/// Creates the directory of a node that has never run, with an empty `images` directory. `local` holds extra keys for
/// the default store.
fn folder_with(local: &str) -> TempDir {
    let folder = tempfile::tempdir().unwrap();
    fs::create_dir(folder.path().join("images")).unwrap();
    let text = format!("[[stores]]\ndefault = true\n{local}{UNREACHABLE_STORES}");
    fs::write(folder.path().join("glimpse.toml"), text).unwrap();
    folder
}

#[tokio::test]
async fn check_fails_unless_the_s3_credentials_file_has_keys() {
    let folder = tempfile::tempdir().unwrap();
    let config = "[[stores]]\nname = 'bucket'\ntype = 's3'\n\
                  s3 = { endpoint = 'http://127.0.0.1:1', bucket = 'b', credentials_file = 'keys' }\n";
    fs::write(folder.path().join("glimpse.toml"), config).unwrap();
    let keys = "  aws_access_key_id = hunter2\n  aws_secret_access_key = hunter2\n";
    for (header, code, words) in [
        ("[default]\n", 0, "ok\n"),
        ("[default]\n[DEFAULT]\n", 0, "ok\n"),
        ("[other]\n", 2, "s3.credentials_file: must set"),
        ("", 2, "s3.credentials_file: is malformed"),
    ] {
        fs::write(folder.path().join("keys"), format!("{header}{keys}")).unwrap();
        let output = glimpse(folder.path(), &["check", "-c", "glimpse.toml"], &[]).await;
        output.assert_stdout(code, words);
        assert!(!output.stdout.contains("hunter2"), "{output:?}");
    }
}

/// Runs `glimpse store` in `folder`. Asserts the exit code and that no secret appears in the output.
async fn run_store_command(folder: &TempDir, args: &[&str], code: i32) -> Output {
    let args = [&["store"], args, &["--config", "glimpse.toml"]].concat();
    let output = glimpse(folder.path(), &args, &[]).await;
    let all = format!("{}{}", output.stdout, output.stderr);
    assert_eq!(output.code, Some(code), "{all}");
    assert!(!all.contains("hunter2"), "{all}");
    output
}

/// Returns the given field of every item in a JSON array.
fn field_of_each(list: &Value, field: &str) -> Value {
    list.as_array()
        .unwrap()
        .iter()
        .map(|one| one[field].clone())
        .collect()
}

fn count_entries(directory: &Path) -> usize {
    fs::read_dir(directory).unwrap().count()
}

#[tokio::test]
async fn store_list_shows_availability_in_weight_order() {
    let folder = folder_with("path = 'images'");
    let list = run_store_command(&folder, &["list", "-o", "json"], 0)
        .await
        .json();
    assert_eq!(
        field_of_each(&list, "name"),
        json!(["bucket", "local", "container", "pool", "web"])
    );
    assert_eq!(
        field_of_each(&list, "answers"),
        json!([false, true, false, false, null])
    );
    assert_eq!(
        field_of_each(&list, "default"),
        json!([false, true, false, false, false])
    );
    assert_eq!(list[0]["where"], "bucket b at http://127.0.0.1:1");
    assert_eq!(list[4]["capabilities"], json!(["read", "range"]));
    let table = run_store_command(&folder, &["list"], 0).await.stdout;
    assert!(table.contains("no: the store is unavailable"), "{table}");
}

#[tokio::test]
async fn offline_store_check_leaves_no_files() {
    let folder = folder_with("path = 'images'");
    let checks = run_store_command(&folder, &["check", "local", "-o", "json"], 0)
        .await
        .json();
    let steps = "reach write write-parts stat read range list abort delete";
    assert_eq!(
        field_of_each(&checks[0]["steps"], "step"),
        Value::from_iter(steps.split(' '))
    );
    assert_eq!(count_entries(&folder.path().join("images")), 0);
    assert_eq!(count_entries(folder.path()), 2);
}

#[tokio::test]
async fn check_leaves_live_store_unchanged() {
    let node = Node::start().await;
    node.client().create_active(json!({}), "data").await;
    let state = || {
        (
            count_entries(&node.store_dir()),
            fs::read(node.store_dir().join(".glimpse-store")).unwrap(),
        )
    };
    let before = state();
    let output = node.command(&["store", "check"]).await;
    assert_eq!(output.code, Some(0), "{}{}", output.stdout, output.stderr);
    assert!(output.stdout.ends_with("ok      delete\n"));
    assert_eq!(state(), before);
}

#[tokio::test]
async fn check_continues_after_unreachable_store() {
    let folder = folder_with("path = 'images'");
    let checks = run_store_command(&folder, &["check", "-o", "json"], 1)
        .await
        .json();
    assert_eq!(
        field_of_each(&checks, "ok"),
        json!([false, true, false, false, true])
    );
    assert_eq!(field_of_each(&checks[0]["steps"], "step"), json!(["reach"]));
    assert_eq!(checks[0]["steps"][0]["needs"], Value::Null);
    assert_eq!(checks[4]["steps"], json!([]));
    run_store_command(&folder, &["check", "no-such-store"], 2).await;
}

#[tokio::test]
async fn store_check_never_writes_missing_or_foreign_directories() {
    let other = Node::start().await;
    let folder = folder_with(&format!(
        "directories = [{{ path = 'images' }}, {{ path = 'absent' }}, {{ path = {:?} }}]",
        other.store_dir()
    ));
    let checks = run_store_command(&folder, &["check", "local", "-o", "json"], 1)
        .await
        .json();
    assert_eq!(field_of_each(&checks, "ok"), json!([true, false, false]));
    assert!(!folder.path().join("absent").exists());
    let first = checks[2]["steps"][0].to_string();
    assert!(first.contains("belongs to store"), "{first}");
}

#[tokio::test]
async fn full_store_fails_write_check() {
    let folder = folder_with("path = 'images'\n[node]\nkeep_free = '9999TiB'");
    let reported = run_store_command(&folder, &["check", "local"], 1)
        .await
        .stdout;
    assert!(
        reported.contains("failed  write: the store is full"),
        "{reported}"
    );
    assert_eq!(count_entries(&folder.path().join("images")), 0);
}

#[tokio::test]
async fn stat_resolves_location_to_store_object() {
    let origin = Origin::start().await;
    origin.put("disk", "remote");
    let node = Setup::new().http_store("web").start().await;
    let id = node.client().create_active(json!({}), "data").await;
    let file = format!("file://{}/{id}", node.store_dir().display());
    for (url, name, size) in [(file, "local", 4), (origin.url("disk"), "web", 6)] {
        let found = node
            .command(&["store", "stat", &url, "-o", "json"])
            .await
            .json();
        assert_eq!(
            json!([found["store"], found["size"], found["clones"]]),
            json!([name, size, false])
        );
    }
}

#[tokio::test]
async fn store_stat_errors_omit_credentials() {
    let folder = folder_with("path = 'images'");
    let missing = format!("file://{}/images/x", folder.path().display());
    for (url, expected_text) in [
        (missing.as_str(), "\"local\": the store has no such object"),
        ("s3://a:hunter2@127.0.0.1:1/b/x", "\"bucket\""),
        (
            "swift://p%3Au:hunter2@127.0.0.1:1/v3/glance/x",
            "\"container\"",
        ),
        (
            "s3://a:hunter2@elsewhere/b/x",
            "belongs to no configured store",
        ),
        ("file:///etc/passwd", "belongs to no configured store"),
    ] {
        let reported = run_store_command(&folder, &["stat", url], 1).await.stderr;
        assert!(reported.contains(expected_text), "{url}: {reported}");
    }
}
