//! Migrates to the replicated registry and back while Glance and nodes keep writing, and kills the migration commands
//! repeatedly.
//!
//! `GLIMPSE_FIRE_IMAGES` sets the initial number of images. `GLIMPSE_FIRE_SEED` determines when the commands are
//! killed.

use std::{cell::RefCell, time::Duration};

use glimpse_tests::{Client, Database, Node, Persona, command, eventually};
use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};
use serde_json::json;

use crate::{
    alongside_glance::Glance,
    assert_consistent,
    migration::{assert_equal, run_registry_command},
};

/// The acknowledged writes, as pairs of an image ID and the lowest `min_ram` that the image may have.
type Acknowledged = RefCell<Vec<(String, u64)>>;

/// Creates and changes images through whichever service responds, until the future is dropped.
async fn write_continuously(sides: &[&Client], acknowledged: &Acknowledged) {
    let ask = async |method: &str, path: &str, kind: &str, body: serde_json::Value| loop {
        for side in sides {
            let request = side
                .call(method, path)
                .header("content-type", kind)
                .body(body.to_string());
            match request.try_send().await {
                Ok(answer) if answer.status < 300 => return answer,
                Ok(answer) => drop(answer.expect(503)),
                Err(_) => {}
            }
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    };
    loop {
        let created = ask(
            "POST",
            "/v2/images",
            "application/json",
            json!({"os": "a", "tags": ["t"]}),
        )
        .await;
        let id = created.json()["id"].as_str().unwrap().to_owned();
        acknowledged.borrow_mut().push((id.clone(), 0));
        let change = json!([{"op": "replace", "path": "/min_ram", "value": 1}, {"op": "replace", "path": "/tags", "value": []}]);
        ask(
            "PATCH",
            &format!("/v2/images/{id}"),
            glimpse_tests::PATCH_V21,
            change,
        )
        .await;
        acknowledged.borrow_mut().push((id, 1));
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

/// Runs `work` to completion while `writing` runs concurrently.
async fn while_writing<T>(writing: impl Future<Output = ()>, work: impl Future<Output = T>) -> T {
    tokio::select! {
        () = writing => unreachable!("it never ends"),
        done = work => done,
    }
}

/// Runs a `glimpse registry` command repeatedly, killing it a little later each time, until it succeeds or `is_done`
/// returns true. Returns the number of kills.
async fn run_with_kills(
    node: &Node,
    args: &[&str],
    random: &mut StdRng,
    is_done: impl Fn() -> bool,
) -> usize {
    node.write_config_file();
    let args = [&["registry", "--config", "glimpse.toml"], args].concat();
    let mut patience = Duration::from_millis(20);
    let mut kills = 0;
    while !is_done() {
        let mut child = command(node.folder(), &args, &[]).spawn().unwrap();
        if tokio::time::timeout(patience, child.wait()).await.is_ok() {
            let output = child.wait_with_output().await.unwrap();
            // The node may still be handling a request from the command that was killed.
            if String::from_utf8_lossy(&output.stderr).contains("another export is in progress") {
                continue;
            }
            assert!(output.status.success(), "{args:?}: {output:?}");
            break;
        }
        child.kill().await.unwrap();
        (patience, kills) = (patience.mul_f64(random.random_range(1.1..1.9)), kills + 1);
    }
    kills
}

async fn assert_kept(client: &Client, acknowledged: &Acknowledged, every: usize) {
    for (id, minimum) in acknowledged
        .clone()
        .into_inner()
        .into_iter()
        .rev()
        .step_by(every)
    {
        assert!(
            client.show(&id).await.expect(200).json()["min_ram"].as_u64() >= Some(minimum),
            "{id}"
        );
    }
}

fn deleted_rows(database: &Database) -> u64 {
    let tables = [
        "images",
        "image_properties",
        "image_tags",
        "image_members",
        "image_locations",
    ];
    let counts = tables.map(|table| format!("(SELECT COUNT(*) FROM {table} WHERE deleted = 1)"));
    database
        .sql(&format!("SELECT {}", counts.join(" + ")))
        .parse()
        .unwrap()
}

#[tokio::test]
#[ignore = "needs MariaDB and the reference: cargo xtask test --servers --stage database"]
async fn round_trip_migration_loses_no_write() {
    let number = |name| {
        std::env::var(name)
            .ok()
            .and_then(|value| value.parse::<u64>().ok())
    };
    let count = number("GLIMPSE_FIRE_IMAGES").unwrap_or(2000);
    let seed = number("GLIMPSE_FIRE_SEED").unwrap_or_else(rand::random);
    println!("GLIMPSE_FIRE_SEED={seed}");
    let database = Database::mysql();
    let folder = tempfile::tempdir().unwrap();
    let reference = Glance::start(folder.path(), &database).await;
    let url = database.url();
    let with_data = reference.client.create_active(json!({}), "old data").await;
    database.sql(&format!(
        "INSERT INTO images (id, name, status, created_at, updated_at, deleted_at, deleted, min_disk, min_ram, visibility, owner) \
         SELECT UUID(), 'old', IF(seq % 10, 'queued', 'deleted'), '2024-01-01' + INTERVAL seq MINUTE, '2025-01-01', \
         IF(seq % 10, NULL, '2025-01-01'), seq % 10 = 0, 0, 0, 'shared', 'p' FROM seq_1_to_{count}; \
         INSERT INTO image_properties (image_id, name, value, created_at, deleted) \
         SELECT id, CONCAT('p', seq), 'v', created_at, deleted FROM images, seq_1_to_3; \
         INSERT INTO image_members (image_id, `member`, can_share, created_at, deleted) SELECT id, 'm', 0, created_at, deleted FROM images"
    ));
    let mut old = reference.start_node_alongside(&database).await;
    let mut new = reference.setup().prepare();
    let ours = [&old, &new].map(|node| node.client_of(&Persona::admin()));
    let acknowledged = Acknowledged::default();
    let mut random = StdRng::seed_from_u64(seed);
    let theirs = [&reference.client];
    let nodes = [&ours[0], &ours[1]];

    let import = ["import", "--from", &url];
    // Do not write to the new node yet, so that the two registries can be compared afterwards.
    while_writing(write_continuously(&nodes[..1], &acknowledged), async {
        let kills = while_writing(
            write_continuously(&theirs, &acknowledged),
            run_with_kills(&new, &import, &mut random, || false),
        )
        .await;
        new.spawn();
        let has_ended = || !new.data_dir().join("IMPORT").exists();
        let more = run_with_kills(
            &new,
            &[&import[..], &["--cut-over"]].concat(),
            &mut random,
            has_ended,
        )
        .await;
        println!("the import was killed {kills} and {more} times");
        assert!(kills > 0 && more > 0);
    })
    .await;
    let responses = async || {
        ours[1]
            .call("GET", "/v2/images")
            .try_send()
            .await
            .ok()
            .filter(|response| response.status == 200)
    };
    eventually("the new node", responses).await;

    assert_equal(&new, "this", &url).await;
    let deleted = deleted_rows(&database);
    assert_eq!(
        run_registry_command(&new, &["stats"]).await["deleted_rows"],
        deleted
    );
    assert!(reference.client.create(json!({})).await.status >= 500);
    assert_kept(&ours[1], &acknowledged, 1).await;
    assert_consistent(&new).await;

    let export = ["export", "--to", &url];
    let kills = while_writing(
        write_continuously(&nodes[1..], &acknowledged),
        run_with_kills(&new, &export, &mut random, || false),
    )
    .await;
    let cut_over = [&export[..], &["--cut-over"]].concat();
    let more = while_writing(
        write_continuously(&nodes[1..], &acknowledged),
        run_with_kills(&new, &cut_over, &mut random, || false),
    )
    .await;
    println!(
        "the export was killed {kills} and {more} times; {} writes",
        acknowledged.borrow().len()
    );

    assert!(kills > 0 && more > 0);
    assert_equal(&new, "this", &url).await;
    assert_eq!(
        run_registry_command(&old, &["check"]).await,
        json!({"findings": []})
    );
    assert_kept(&ours[0], &acknowledged, 1).await;
    let serves_all = async |every| {
        assert_kept(&reference.client, &acknowledged, every).await;
        let data = reference.client.download(&with_data).await;
        assert_eq!(data.expect(200).text(), "old data");
        reference.client.create_queued(json!({})).await
    };
    let late = serves_all(7).await;

    // Export again into an empty database, and then replace Glance's tables with the result.
    old.stop().await;
    run_registry_command(&new, &["reopen", "--yes"]).await;
    let empty = Database::mysql();
    run_registry_command(&new, &["export", "--to", &empty.url(), "--cut-over"]).await;
    assert_eq!(deleted_rows(&empty), deleted);
    database.sql(&empty.dump());
    reference.client.show(&late).await.expect(404);
    serves_all(11).await;
    assert!(reference.manage(&["check"]).await.contains("up to date"));
}
