//! Tests for the commands that search, change, share and move images. `tests/differential/client.py` runs them against
//! Glance.

use std::fs;

use futures_util::future::join_all;
use glimpse_tests::{Fault, FaultProxy, Output, Setup, assert_contains, random_bytes, wait_until};
use serde_json::{Value, json};

use super::{ImageCli, image_names, json_output};
use crate::operations::usage::last_use;

impl ImageCli {
    /// Runs `glimpse image` with the words of `line`.
    async fn image(&self, line: &str) -> Output {
        self.run(&Vec::from_iter(
            ["image"].into_iter().chain(line.split(' ')),
        ))
        .await
    }

    async fn image_json(&self, line: &str) -> Value {
        json_output(&self.image(&format!("{line} -o json")).await)
    }
}

fn small_pages() -> Setup {
    Setup::new()
        .set("limits.api_limit_max", 2)
        .set("limits.limit_param_default", 2)
}

#[tokio::test]
async fn image_set_and_unset_commands_are_atomic() {
    let cli = ImageCli::new().await;
    cli.node
        .client()
        .create_queued(json!({"name": "old", "tags": ["kept"], "k": "1"}))
        .await;
    let image = cli.image_json("set old --name new --min-ram 5 --protected --property k=2 --property a/~b=c=d --tag ..").await;
    let fields = |image: &Value| {
        Value::from_iter(
            ["name", "min_ram", "protected", "k", "a/~b"].map(|key| image[key].clone()),
        )
    };
    assert_eq!(fields(&image), json!(["new", 5, true, "2", "c=d"]));
    assert_eq!(image["tags"].as_array().unwrap().len(), 2);
    for (line, code, message) in [
        ("set new", 2, "nothing to change"),
        ("set new --name other --visibility x", 1, "400"),
        ("unset new --protected --property absent", 1, "409"),
        ("unset new --protected --tag absent", 1, "no tag absent"),
    ] {
        cli.image(line).await.assert_printed(code, message);
    }
    assert_eq!(fields(&cli.image_json("show new").await), fields(&image));
    let image = cli
        .image_json("unset new --name --min-ram --protected --property a/~b --tag ..")
        .await;
    assert_eq!(fields(&image), json!([null, 0, false, "2", null]));
    assert_eq!(image["tags"], json!(["kept"]));
}

#[tokio::test(flavor = "multi_thread")]
async fn simultaneous_changes_of_tags_are_all_kept() {
    let cli = ImageCli::new().await;
    let old = Vec::from_iter((0..6).map(|number| format!("old-{number}")));
    let new = Vec::from_iter((0..6).map(|number| format!("new-{number}")));
    let attributes = json!({"name": "disk", "tags": old});
    cli.node.client().create_queued(attributes).await;

    let additions = new.iter().map(|tag| format!("set disk --tag {tag}"));
    let removals = old.iter().map(|tag| format!("unset disk --tag {tag}"));
    let lines: Vec<String> = additions.chain(removals).collect();
    join_all(lines.iter().map(|line| cli.image_json(line))).await;

    let image = cli.image_json("show disk").await;
    let mut tags: Vec<String> = serde_json::from_value(image["tags"].clone()).unwrap();
    tags.sort();
    assert_eq!(tags, new);
}

#[tokio::test]
async fn image_state_commands_continue_past_missing_image() {
    let cli = ImageCli::new().await;
    cli.node
        .client()
        .create_active(json!({"name": "one"}), "x")
        .await;
    for (verb, key, expected) in [
        ("publish", "visibility", json!("public")),
        ("hide", "os_hidden", json!(true)),
        ("unhide", "os_hidden", json!(false)),
        ("deactivate", "status", json!("deactivated")),
        ("reactivate", "status", json!("active")),
    ] {
        cli.image(&format!("{verb} absent one"))
            .await
            .assert_printed(1, "no image absent");
        assert_eq!(cli.image_json("show one").await[key], expected);
    }
}

#[tokio::test]
async fn shared_image_is_accepted_and_unshared() {
    let cli = ImageCli::new().await;
    cli.node
        .client()
        .create_queued(json!({"name": "one", "visibility": "private"}))
        .await;
    cli.image("share one p1")
        .await
        .assert_printed(1, "--visibility shared");
    cli.image_json("set one --visibility shared").await;
    cli.image("accept one")
        .await
        .assert_printed(1, "not shared with any");
    cli.image_json("share one p1 p2").await;
    cli.image("accept one").await.assert_printed(2, "--project");
    cli.image("unshare one ..")
        .await
        .assert_printed(2, "expected a project ID");
    cli.image_json("reject one --project p2").await;
    cli.image_json("unshare one p1").await;
    assert_eq!(cli.image_json("members one").await[0]["status"], "rejected");
    cli.image_json("accept one").await;
    assert!(cli.image("members one").await.stdout.contains("accepted"));
}

#[tokio::test]
async fn unique_id_prefix_selects_image() {
    let cli = ImageCli::from_setup(small_pages()).await;
    let client = cli.node.client();
    let starts = [
        "abcdef01", "abcdef02", "11111111", "ffffffff", "33333333", "22222222", "eeeeeeee",
    ];
    let full = |start: &str| format!("{start}-0000-4000-8000-000000000000");
    for start in starts {
        client
            .create_queued(json!({"id": full(start), "os_hidden": start == "abcdef02"}))
            .await;
    }
    for start in starts {
        let found = cli
            .image_json(&format!("show {}", start.to_uppercase()))
            .await;
        assert_eq!(found["id"], full(start));
    }

    // The node selects the matches, so that the command reads no other record.
    for (prefix, count) in [
        ("3", 1),
        ("FFFFFFFF-", 1),
        ("4", 0),
        ("3x", 0),
        ("333333330", 0),
    ] {
        let request = client.call("GET", "/v2/images");
        let page = request.header("glimpse-id-prefix", prefix).send().await;
        let page = page.expect(200).json();
        assert_eq!(page["images"].as_array().unwrap().len(), count, "{prefix}");
    }

    cli.image("delete abcdef")
        .await
        .assert_printed(1, "several images");
    cli.image("delete 1111")
        .await
        .assert_printed(1, "at least 6");
    cli.image("delete 444444")
        .await
        .assert_printed(1, "no image");
    let named = client.create_queued(json!({"name": "111111"})).await;
    assert_eq!(cli.image_json("show 111111").await["id"], named);
    cli.image_json("delete 111111").await;
    cli.image("delete 111111")
        .await
        .assert_printed(1, "at least 12");
    cli.image_json("delete 11111111-000").await;
    cli.image("show 111111").await.assert_printed(1, "no image");
}

#[tokio::test]
async fn list_matches_patterns_across_pages() {
    let cli = ImageCli::from_setup(small_pages()).await;
    for (name, data) in [
        ("Debian-12", "xxx"),
        ("debian-13", "x"),
        ("old-debian", "xx"),
        ("other", "x"),
    ] {
        cli.node
            .client()
            .create_active(json!({"name": name, "tags": ["a\u{1b}[31m\nb"]}), data)
            .await;
    }
    for (line, expected) in [
        (
            "list debian --sort size",
            &["Debian-12", "old-debian", "debian-13"][..],
        ),
        ("list debian-1?", &["debian-13", "Debian-12"]),
        ("list debian* --limit 1", &["debian-13"]),
    ] {
        assert_eq!(image_names(&cli.image_json(line).await), expected);
    }
    let long = cli.image("list debian --long").await;
    assert_eq!(long.stdout.lines().count(), 4, "{long:?}");
    assert!(
        long.stdout.contains(" local ") && !long.stdout.contains('\u{1b}'),
        "{long:?}"
    );
    assert_contains(&long.stderr, "3 images, 6 B in total");
}

#[tokio::test]
async fn list_with_pattern_does_not_transfer_other_images() {
    let cli = ImageCli::new().await;
    let client = cli.node.client();
    client
        .create_queued(json!({"name": "other", "notes": "x".repeat(20_000)}))
        .await;
    client
        .create_queued(json!({"name": "Über 100% sure"}))
        .await;

    let proxy = FaultProxy::start(cli.node.address(), Fault::Cut, 0, 0).await;
    for (pattern, count) in [("üBER 100%", 1), ("?ber*SURE", 1), ("missing", 0)] {
        let args = ["image", "list", pattern, "-o", "json"];
        let listed = json_output(&cli.run_at(&proxy.url(), &args).await);
        assert_eq!(image_names(&listed).len(), count, "{pattern}");
    }
    assert!(proxy.bytes_forwarded() < 20_000);
}

#[tokio::test]
async fn list_reports_last_use_and_its_limits() {
    let cli = ImageCli::new().await;
    let client = cli.node.client();
    client.create_active(json!({"name": "idle"}), "x").await;
    let used = client.create_active(json!({"name": "busy"}), "x").await;
    wait_until("both images are unused", async || {
        let table = cli.image("list --unused-for 2s").await.stdout;
        table.matches("not seen").count() == 2
    })
    .await;
    client.download(&used).await.expect(200);
    wait_until("the download counts", async || {
        let table = cli.image("list --sort last_use --limit 1").await.stdout;
        table.contains("busy") && !table.contains("not seen")
    })
    .await;
    let oldest = cli.image("list --sort last_use:asc --limit 1").await;
    assert_contains(&oldest.stdout, "idle");
    let none = cli.image("list --unused-for 90d").await;
    for note in ["listed 0 images", "unused for that long", "own image cache"] {
        assert_contains(&none.stderr, note);
    }
    assert_eq!(cli.image_json("list --short-of-copies").await, json!([]));
}

#[tokio::test]
async fn image_moves_between_stores() {
    let cli = ImageCli::from_setup(Setup::new().add_file_store("b").add_file_store("c")).await;
    let client = cli.node.client();
    let data = random_bytes(100_000, 1);
    let id = client
        .create_active(json!({"name": "one"}), data.clone())
        .await;
    for _ in 0..2 {
        assert_eq!(cli.image_json("move one --to b").await["stores"], "b");
    }
    cli.image_json("copy one --to c").await;
    for (line, code, message) in [
        ("move one --to local", 2, "--from"),
        ("move one --from b --to b", 2, "same store"),
        ("move one --from local --to c", 1, "not in store local"),
        ("move one --from b --to absent", 1, "absent"),
        ("move one --to c", 1, "--use-existing"),
    ] {
        cli.image(line).await.assert_printed(code, message);
    }
    assert_eq!(
        cli.image_json("move one --to c --use-existing").await["stores"],
        "c"
    );
    assert!(client.download(&id).await.expect(200).body == data);
}

#[tokio::test]
async fn image_moves_back_while_its_old_copy_is_retained() {
    let setup = Setup::new()
        .add_file_store("b")
        .set("workers.reaper.keep_deleted", "1h");
    let cli = ImageCli::from_setup(setup).await;
    let client = cli.node.client();
    let id = client.create_active(json!({"name": "one"}), "data").await;

    for store in ["b", "local"] {
        let moved = cli.image_json(&format!("move one --to {store}")).await;
        assert_eq!(moved["stores"], store);
    }

    assert_eq!(client.download(&id).await.expect(200).text(), "data");
}

#[tokio::test]
async fn move_keeps_source_when_destination_copy_is_missing() {
    let cli = ImageCli::from_setup(Setup::new().add_file_store("b")).await;
    cli.node
        .client()
        .create_active(json!({"name": "one"}), "data")
        .await;
    cli.image_json("copy one --to b").await;
    // Otherwise the node could repair the copy before the move looks at it.
    cli.node
        .command_ok(&["worker", "pause", "replicator"])
        .await;
    fs::remove_file(&cli.node.files_in_store("b")[0]).unwrap();
    cli.image("move one --to b --use-existing")
        .await
        .assert_printed(1, "409");
    assert_eq!(fs::read(&cli.node.stored_files()[0]).unwrap(), b"data");
}

#[tokio::test]
async fn mislabeled_image_search_does_not_update_last_use() {
    let cli = ImageCli::new().await;
    let id = cli
        .node
        .client()
        .create_active(json!({"disk_format": "raw"}), vec![1_u8; 1024])
        .await;
    assert_eq!(cli.image_json("list --mislabeled").await, json!([]));
    let output = cli.image("list --long -o json").await;
    let images = output.json();
    assert_eq!(images[0]["id"], id);
    assert_eq!(images[0].get("os_glance_last_used_at"), Some(&Value::Null));
}

#[tokio::test]
async fn blocked_import_url_error_names_filter_setting() {
    let cli = ImageCli::new().await;
    let record = json!({"name": "one", "disk_format": "raw", "container_format": "bare"});
    cli.node.client().create_queued(record).await;
    let line = format!("import one --uri http://{}/versions", cli.node.address());
    cli.image(&line)
        .await
        .assert_printed(1, "[import.uri_filter]");
}

#[tokio::test]
async fn list_of_unused_images_covers_all_pages() {
    let cli = ImageCli::new().await;
    let client = cli.node.client();
    for _ in 0..143 {
        join_all((0..7).map(|_| client.create_queued(json!({})))).await;
    }
    wait_until("all images are unused", async || {
        let notes = cli.image("list --unused-for 1s").await.stderr;
        notes.contains("listed 1001 images")
    })
    .await;
}

#[tokio::test]
async fn only_download_command_updates_image_last_use() {
    let setup = Setup::new()
        .add_file_store("b")
        .set("api.show_image_direct_url", true);
    let cli = ImageCli::from_setup(setup).await;
    let client = cli.node.client().with_header("glimpse-use", "?0");
    let id = client.create_active(json!({}), "data").await;
    for verb in [
        "show",
        "set --min-ram 1",
        "members",
        "hide",
        "unhide",
        "deactivate",
        "reactivate",
        "publish",
        "move --to b",
    ] {
        let output = cli.image(&format!("{verb} {id}")).await;
        assert_eq!(output.code, Some(0), "{output:?}");
    }
    assert!(last_use(&cli.node, &id).await.is_null());
    assert_eq!(cli.image(&format!("download {id} -")).await.stdout, "data");
    assert!(last_use(&cli.node, &id).await.is_string());
}
