//! Tests Glance and a node serving side by side from one database and one store.
//!
//! `GLIMPSE_REFERENCE` is Glance's Python environment. `GLIMPSE_BESIDE_SECONDS` sets how long the random changes run.

use std::{
    path::{Path, PathBuf},
    process::Command,
    time::{Duration, Instant},
};

use futures_util::future::join_all;
use glimpse_tests::{Client, Database, Node, Persona, Script, Setup, TestResponse, eventually};
use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};
use serde_json::{Value, json};

use crate::{assert_consistent, migrate_and_start, on_both};

on_both!(glance_accepts_schema_created_by_glimpse);
on_both!(image_staged_by_replaced_glance_is_refused_with_advice);

const KEY: &str = "a key of 24 bytes, as is";

pub(crate) struct Glance {
    _script: Script,
    pub(crate) client: Client,
    folder: PathBuf,
}

fn venv() -> PathBuf {
    std::env::var("GLIMPSE_REFERENCE")
        .expect("GLIMPSE_REFERENCE is set")
        .into()
}

impl Glance {
    pub(crate) async fn start(folder: &Path, database: &Database) -> Self {
        let more = format!(
            "[DEFAULT]\nmetadata_encryption_key = {}\n[database]\nconnection = {}\n",
            KEY,
            database.url()
        );
        let mut serve = Command::new("python3");
        serve.arg(Path::new(env!("CARGO_MANIFEST_DIR")).join("differential/serve.py"));
        let (script, url) = Script::start(serve.arg(venv()).arg(folder).arg(more)).await;
        Self {
            _script: script,
            client: Client::new(&url).as_persona(&Persona::admin()),
            folder: folder.join("reference"),
        }
    }

    /// Runs `glance-manage db ...` and returns its output.
    pub(crate) async fn manage(&self, args: &[&str]) -> String {
        let mut manage = tokio::process::Command::new(venv().join("bin/glance-manage"));
        manage
            .arg("--config-file")
            .arg(self.folder.join("etc/glance-api.conf"));
        let output = manage.arg("db").args(args).output().await.unwrap();
        assert!(output.status.success(), "{args:?}: {output:?}");
        String::from_utf8_lossy(&output.stdout).into_owned()
    }

    /// Returns the configuration for a node that shares Glance's first store and its encryption key.
    pub(crate) fn setup(&self) -> Setup {
        Setup::trusted()
            .set_store_key("name", "store1")
            .set_store_key("path", self.folder.join("store1").to_str().unwrap())
            .set("api.show_image_direct_url", true)
            .set("api.show_multiple_locations", true)
            .set("registry.timeout", "60s")
            .set(
                "registry.encryption_key_file",
                self.folder.join("key").to_str().unwrap(),
            )
    }

    /// Starts a node that shares Glance's database and first store.
    pub(crate) async fn start_node_alongside(&self, database: &Database) -> Node {
        let key = self.folder.join("key");
        let mut node = self.setup().with_database(database).prepare();
        node.configure("registry.worker_self_reference_url", "http://node");
        std::fs::write(&key, "not the same key").unwrap();
        let refused = node.command(&["registry", "migrate"]).await;
        assert!(
            refused.stderr.contains("encryption_key_file"),
            "{refused:?}"
        );
        std::fs::write(&key, KEY).unwrap();
        node.command_ok(&["registry", "migrate"]).await;
        std::fs::write(self.folder.join("store1").join(glimpse_tests::MARKER), "").unwrap();
        node.restart().await;
        node
    }
}

/// Makes one random change to an image through Glance or the node. Both respond alike, so the possible rejections are
/// known.
async fn apply_random_change(client: &Client, id: &str, random: &mut StdRng) -> TestResponse {
    let word = ["a", "b", "\u{e4}"][random.random_range(0..3)];
    let path = format!("/v2/images/{id}");
    let plain = ["a", "b"][random.random_range(0..2)];
    match random.random_range(0..14) {
        0 => client.replace(id, "name", json!(word)).await,
        1 | 2 => {
            client
                .patch(
                    id,
                    json!([{"op": "add", "path": format!("/{plain}"), "value": word}]),
                )
                .await
        }
        3 => {
            client
                .patch(id, json!([{"op": "remove", "path": format!("/{plain}")}]))
                .await
        }
        4 => client.tag(id, plain).await,
        5 => client.delete(&format!("{path}/tags/{plain}")).await,
        6 | 7 => client.share(id, plain).await,
        8 => client.set_member_status(id, plain, "accepted").await,
        9 => client.delete(&format!("{path}/members/{plain}")).await,
        10 | 11 => client.upload(id, id.to_owned()).await,
        12 => {
            client
                .post_action(id, ["deactivate", "reactivate"][random.random_range(0..2)])
                .await
        }
        _ => {
            client
                .replace(id, "os_hidden", json!(random.random_bool(0.3)))
                .await
        }
    }
}

/// Creates and changes images through either service at random, and checks after each change that both agree. Returns
/// the image IDs and the number of successful changes.
async fn run_mixed_changes(both: &[Client; 2], seed: u64, until: Instant) -> (Vec<String>, usize) {
    let mut random = StdRng::seed_from_u64(seed);
    let mut ids = Vec::new();
    let mut changes = 0;
    while Instant::now() < until || ids.len() < 4 {
        let id = both[random.random_range(0..2)]
            .create_queued(json!({"a": "0"}))
            .await;
        for _ in 0..8 {
            let response =
                apply_random_change(&both[random.random_range(0..2)], &id, &mut random).await;
            assert!(
                matches!(response.status, 200 | 204 | 403 | 404 | 409),
                "{}",
                response.text()
            );
            changes += usize::from(response.status < 300);
            assert_same_image(both, &id).await;
        }
        if random.random_bool(0.3) {
            both[random.random_range(0..2)]
                .remove(&id)
                .await
                .expect(204);
        }
        ids.push(id);
    }
    (ids, changes)
}

/// Normalizes a JSON value for comparison by sorting its arrays and removing property defaults.
fn normalize_json(mut value: Value) -> Value {
    match &mut value {
        Value::Array(items) => {
            for item in items.iter_mut() {
                *item = normalize_json(item.take());
            }
            items.sort_by_key(Value::to_string);
        }
        Value::Object(members) => {
            // Glance converts defaults to strings, whatever their type in the file.
            members.remove("default");
            for member in members.values_mut() {
                *member = normalize_json(member.take());
            }
        }
        _ => {}
    }
    value
}

async fn assert_same(both: &[Client; 2], path: &str) -> Value {
    let mut seen = Vec::new();
    for client in both {
        let response = client.get(path).await;
        seen.push(if response.status == 200 {
            normalize_json(response.json())
        } else {
            json!(response.status)
        });
    }
    assert_eq!(seen[0], seen[1], "{path}");
    seen.remove(0)
}

async fn assert_same_image(both: &[Client; 2], id: &str) -> Value {
    assert_same(both, &format!("/v2/images/{id}/members")).await;
    assert_same(both, &format!("/v2/images/{id}")).await
}

#[tokio::test]
#[ignore = "needs MariaDB and the reference: cargo xtask test --servers --stage database"]
async fn glance_sees_same_data_as_node() {
    let database = Database::mysql();
    let folder = tempfile::tempdir().unwrap();
    let reference = Glance::start(folder.path(), &database).await;
    let old = reference
        .client
        .create_active(json!({"tags": ["old"]}), "old data")
        .await;
    let node = reference.start_node_alongside(&database).await;
    let both = [reference.client.clone(), node.client_of(&Persona::admin())];
    assert_eq!(both[1].download(&old).await.expect(200).text(), "old data");

    let number = |name| {
        std::env::var(name)
            .ok()
            .and_then(|value| value.parse().ok())
    };
    let seed: u64 = number("GLIMPSE_BESIDE_SEED").unwrap_or_else(rand::random);
    let until =
        Instant::now() + Duration::from_secs(number("GLIMPSE_BESIDE_SECONDS").unwrap_or(10));
    println!("GLIMPSE_BESIDE_SEED={seed}");
    let mixed = join_all((0..3).map(|client| run_mixed_changes(&both, seed ^ client, until))).await;
    println!(
        "{} changes",
        mixed.iter().map(|outcome| outcome.1).sum::<usize>()
    );
    let ids = Vec::from_iter(mixed.into_iter().flat_map(|outcome| outcome.0));
    for id in &ids {
        if assert_same_image(&both, id).await["status"] == "active" {
            for client in &both {
                assert_eq!(client.download(id).await.expect(200).text(), *id);
            }
        }
    }
    assert_eq!(
        database.sql("SELECT COUNT(*) FROM image_locations WHERE value LIKE '%://%'"),
        "0"
    );
    // The hex string is `file://`.
    assert_eq!(
        database.sql("SELECT COUNT(*) FROM glimpse_records WHERE INSTR(record, X'66696c653a2f2f')"),
        "0"
    );

    check_imports(&both).await;
    check_staging(&reference, &both, &database).await;
    check_metadefs(&reference, &both).await;
    assert_consistent(&node).await;

    both[1].remove(&old).await.expect(204);
    assert!(reference.manage(&["check"]).await.contains("up to date"));
    let tables = [
        "images",
        "image_properties",
        "image_tags",
        "image_members",
        "image_locations",
    ];
    let older = tables.map(|table| {
        format!("UPDATE {table} SET deleted_at = '2020-01-01 00:00:00' WHERE deleted = 1;")
    });
    database.sql(&older.concat());
    for purge in ["purge", "purge_images_table"] {
        reference
            .manage(&[purge, "--age_in_days", "1", "--max_rows", "1000000"])
            .await;
    }
    for table in tables {
        assert_eq!(
            database.sql(&format!("SELECT COUNT(*) FROM {table} WHERE deleted = 1")),
            "0"
        );
    }
    both[1].create(json!({"id": old})).await.expect(201);
    let [mut theirs, mut ours] = [both[0].list_all("").await, both[1].list_all("").await];
    theirs.sort();
    ours.sort();
    assert_eq!(theirs, ours);
    assert_consistent(&node).await;
}

/// On SQLite the two services must take turns, because Glance aborts a transaction if another process has written to
/// the file since the transaction began.
#[tokio::test]
#[ignore = "needs the reference: cargo xtask test --servers --stage database"]
async fn glance_alternates_with_node_on_sqlite() {
    let folder = tempfile::tempdir().unwrap();
    let database = Database::sqlite();
    let reference = Glance::start(folder.path(), &database).await;
    let theirs = reference
        .client
        .create_active(json!({"tags": ["t"]}), "theirs")
        .await;
    let mut node = reference.start_node_alongside(&database).await;
    let both = [reference.client.clone(), node.client_of(&Persona::admin())];
    let ours = both[1].create_active(json!({"os": "a"}), "ours").await;
    assert_same(&both, "/v2/images").await;

    node.stop().await;
    assert_eq!(both[0].download(&ours).await.expect(200).text(), "ours");
    both[0].tag(&ours, "t").await.expect(204);
    both[0].remove(&theirs).await.expect(204);
    node.restart().await;
    assert_same(&both, "/v2/images").await;
    assert_consistent(&node).await;
}

/// Imports an image through each service and checks that both show the same task.
async fn check_imports(both: &[Client; 2]) {
    for client in both {
        let id = client.create_queued(json!({})).await;
        client.stage(&id, "imported").await.expect(204);
        client
            .import(&id, json!({"method": {"name": "glance-direct"}}))
            .await
            .expect(202);
        let task = eventually("the import", async || {
            let task = client.tasks_of(&id).await.pop()?;
            let is_free = client
                .show(&id)
                .await
                .json()
                .get("os_glance_import_task")
                .is_none();
            (task["status"] == "success" && is_free).then_some(task)
        })
        .await;
        assert_same_image(both, &id).await;
        assert_same(both, &format!("/v2/tasks/{}", task["id"].as_str().unwrap())).await;
    }
}

/// Checks that a node forwards requests about data that Glance has staged, and records itself as the host of its own
/// staged data. Forwarding by Glance needs a token, so Tempest covers that direction.
async fn check_staging(reference: &Glance, [theirs, ours]: &[Client; 2], database: &Database) {
    let staged = async |client: &Client| {
        let id = client.create_queued(json!({})).await;
        client.stage(&id, "staged").await.expect(204);
        id
    };
    let host = |id: &str| {
        database.sql(&format!(
            "SELECT value FROM image_properties WHERE image_id = '{id}' AND name = 'os_glance_stage_host' AND deleted = 0"
        ))
    };
    let direct = || json!({"method": {"name": "glance-direct"}});
    let imported = staged(theirs).await;
    let deleted = staged(theirs).await;
    let lost = staged(theirs).await;
    let own = staged(ours).await;
    assert_eq!(host(&own), "http://node");
    theirs.tag(&own, "meanwhile").await.expect(204);

    for id in [&imported, &own] {
        ours.import(id, direct()).await.expect(202);
        assert_eq!(ours.wait_for_task(id).await["status"], "success");
        assert_eq!(theirs.download(id).await.expect(200).text(), "staged");
    }
    assert_eq!(host(&own), "");
    let file = reference.folder.join("staging").join(&deleted);
    assert!(file.exists());
    ours.remove(&deleted).await.expect(204);
    assert!(!file.exists());
    database.sql(&format!(
        "UPDATE image_properties SET value = 'http://127.0.0.1:1' WHERE image_id = '{lost}'"
    ));
    ours.import(&lost, direct()).await.expect(504);
    ours.remove(&lost).await.expect(204);
}

async fn check_metadefs(reference: &Glance, both: &[Client; 2]) {
    const NAMESPACES: &str = "/v2/metadefs/namespaces";
    let stock = venv().join("etc/glance/metadefs");
    reference
        .manage(&["load_metadefs", "--path", stock.to_str().unwrap()])
        .await;
    for (number, (one, other)) in [(&both[0], &both[1]), (&both[1], &both[0])]
        .into_iter()
        .enumerate()
    {
        let property = json!({"type": "string", "title": "\u{e4}"});
        let namespace = json!({
            "namespace": format!("N{number}"), "visibility": "public", "properties": {"p": property}, "tags": [{"name": "t"}],
            "objects": [{"name": "o", "description": "d", "required": ["p"], "properties": {"p": property}}],
            "resource_type_associations": [{"name": format!("OS::{number}"), "prefix": "x_"}],
        });
        one.post(NAMESPACES, namespace).await.expect(201);
        let path = format!("{NAMESPACES}/N{number}");
        assert_same(both, &path).await;
        other
            .put(&format!("{path}/objects/o"), json!({"name": "renamed"}))
            .await
            .expect(200);
        other.delete(&format!("{path}/tags/t")).await.expect(204);
        assert_same(both, &path).await;
        other.delete(&path).await.expect(204);
        assert_eq!(assert_same(both, &path).await, 404);
    }
    let all = both[0]
        .get(&format!("{NAMESPACES}?limit=1000"))
        .await
        .json()["namespaces"]
        .take();
    assert!(all.as_array().unwrap().len() > 30);
    for namespace in all.as_array().unwrap() {
        assert_same(both, namespace["self"].as_str().unwrap()).await;
    }
}

/// Returns the columns, keys and indexes of Glance's tables, as the database reports them.
fn schema_dump(database: &Database) -> String {
    database.sql(match database.kind() {
        "mysql" => {
            "SELECT table_name, column_name, column_type, is_nullable, column_default, extra, collation_name \
             FROM information_schema.columns WHERE table_schema = DATABASE() AND table_name NOT LIKE 'glimpse%' \
             AND table_name <> 'alembic_version' ORDER BY 1, ordinal_position; \
             SELECT table_name, index_name, non_unique, column_name FROM information_schema.statistics \
             WHERE table_schema = DATABASE() AND table_name NOT LIKE 'glimpse%' ORDER BY 1, 2, seq_in_index; \
             SELECT table_name, referenced_table_name FROM information_schema.referential_constraints \
             WHERE constraint_schema = DATABASE() ORDER BY 1, 2"
        }
        _ => {
            "SELECT t.name, c.name, replace(c.type, 'BIGINT', 'INTEGER'), c.\"notnull\", c.dflt_value, c.pk \
             FROM sqlite_master t, pragma_table_info(t.name) c WHERE t.type = 'table' AND t.name NOT LIKE 'glimpse%' ORDER BY 1, c.cid; \
             SELECT tbl_name, name FROM sqlite_master WHERE type = 'index' AND tbl_name NOT LIKE 'glimpse%' ORDER BY 1, 2"
        }
    })
}

async fn glance_accepts_schema_created_by_glimpse(database: Database) {
    let ours = if database.kind() == "mysql" {
        Database::mysql()
    } else {
        Database::sqlite()
    }
    .migrated();
    let folder = tempfile::tempdir().unwrap();
    for (database, action, expected_text) in [
        (&database, "sync", "synced successfully"),
        (&ours, "check", "up to date"),
    ] {
        let config = folder.path().join("glance.conf");
        std::fs::write(
            &config,
            format!("[database]\nconnection = {}\n", database.url()),
        )
        .unwrap();
        let mut manage = tokio::process::Command::new(venv().join("bin/glance-manage"));
        let output = manage
            .arg("--config-file")
            .arg(config)
            .args(["db", action])
            .output()
            .await
            .unwrap();
        assert!(
            String::from_utf8_lossy(&output.stdout).contains(expected_text),
            "{output:?}"
        );
    }
    let (theirs, ours) = (schema_dump(&database), schema_dump(&ours));
    let differs = theirs
        .lines()
        .zip(ours.lines())
        .find(|(theirs, ours)| theirs != ours);
    assert_eq!((differs, theirs.len()), (None, ours.len()));
}

async fn image_staged_by_replaced_glance_is_refused_with_advice(database: Database) {
    let (node, database) = migrate_and_start(database).await;
    let client = node.client();
    let id = client.create_queued(json!({})).await;
    database.sql(&format!(
        "UPDATE images SET status = 'uploading', size = 4 WHERE id = '{id}'; \
         INSERT INTO image_properties (image_id, name, value, created_at, deleted) \
         VALUES ('{id}', 'os_glance_stage_host', 'http://{}', '2020-01-01 00:00:00', 0)",
        node.address()
    ));

    let refused = client
        .import(&id, json!({"method": {"name": "glance-direct"}}))
        .await;
    assert!(refused.expect(409).text().contains("create it again"));
    client.remove(&id).await.expect(204);
}
