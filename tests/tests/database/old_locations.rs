//! Tests the locations and odd rows that years of Glance leave, and sites that have only some of the stores.

use std::{
    fs,
    os::unix::fs::symlink,
    sync::{Arc, Mutex},
};

use glimpse_tests::{
    Client, Database, Node, Setup, command, eventually, free_port, glimpse, md5_hex, mock_server,
};
use serde_json::json;

use crate::{id, new_image, on_both};

on_both!(
    s3_locations_with_keys_are_served_audited_and_deleted,
    check_names_what_a_single_store_node_cannot_serve,
    images_are_copied_and_moved_without_enabled_backends,
    site_without_the_lease_deletes_from_its_own_store,
    site_does_not_mark_another_sites_copy_as_missing,
    longer_object_is_audited_up_to_the_images_size,
);

const CREATED: &str = "2020-01-01 00:00:00";
const SECRET: &str = "hunter2/+x";
const DATA: &str = "data";

/// Inserts an active image with [`DATA`]. Each location is a URL and its metadata.
fn add_image(database: &Database, number: u32, locations: &[(&str, &str)]) {
    let (id, md5) = (id(number), md5_hex(DATA.as_bytes()));
    let mut sql = new_image(&id, "active", CREATED);
    sql += &format!(
        "UPDATE images SET size = 4, checksum = '{md5}', disk_format = 'raw', container_format = 'bare', \
         updated_at = '{CREATED}' WHERE id = '{id}';"
    );
    for (url, metadata) in locations {
        sql += &format!(
            "INSERT INTO image_locations (image_id, value, meta_data, status, created_at, deleted) \
             VALUES ('{id}', '{url}', '{metadata}', 'active', '{CREATED}', 0);"
        );
    }
    database.sql(&sql);
}

fn site(database: &Database) -> Setup {
    Setup::new()
        .with_database(database)
        .set("workers.reaper.interval", "100ms")
        .set("workers.store_auditor.recheck_delay", "50ms")
}

async fn s3_locations_with_keys_are_served_audited_and_deleted(database: Database) {
    let deleted = Arc::new(Mutex::new(Vec::new()));
    let requests = Arc::clone(&deleted);
    let endpoint = mock_server("server: mock", move |method, target| {
        if method == "DELETE" {
            requests.lock().unwrap().push(target.to_owned());
        }
        match target.strip_prefix("/b/") {
            Some(name) if name.starts_with("aaaaaaaa") => (200, DATA.to_owned()),
            Some(name) if !name.is_empty() && !name.contains('?') => (404, String::new()),
            Some(_) | None => (200, String::new()),
        }
    })
    .await;
    let host = endpoint.trim_start_matches("http://");
    let other_spelling = host.replace("127.0.0.1", "localhost");

    let database = database.migrated();
    let named = r#"{"store": "s3"}"#;
    let served = [
        (1, "s3", host, named),
        (2, "s3+http", host, r#"{"store": "renamed"}"#),
        (3, "s3", host, r#"{"backend": "s3"}"#),
        (4, "s3+https", other_spelling.as_str(), named),
        (5, "s3", other_spelling.as_str(), r#"{"store": null}"#),
    ];
    for (number, scheme, host, metadata) in served {
        let url = format!("{scheme}://earlier:{SECRET}@{host}/b/{}", id(number));
        add_image(
            &database,
            number,
            &[("file:///gone/file", "{}"), (&url, metadata)],
        );
    }
    // With Glance, a user can register any URL that their own keys can read.
    let foreign = format!("s3://user:{SECRET}@{other_spelling}/b/{}", id(1));
    add_image(&database, 6, &[(&foreign, named)]);
    let shared = format!("s3://{host}/b/{}", id(4));
    add_image(&database, 7, &[(&shared, named)]);
    let urls = "SELECT value FROM image_locations ORDER BY id";
    let before = database.sql(urls);

    let bucket = format!(
        "name = 's3'\ntype = 's3'\nretries = 0\n\
         s3 = {{endpoint = '{endpoint}', bucket = 'b', access_key = 'a', secret_key = 's'}}"
    );
    let node = site(&database)
        .with_store(bucket.parse().unwrap())
        .set("api.show_multiple_locations", true)
        .set("import.methods", vec!["copy-image"])
        .start()
        .await;
    let client = node.client();
    for (number, ..) in served {
        assert_eq!(client.download(&id(number)).await.expect(200).text(), DATA);
        assert!(!client.show(&id(number)).await.text().contains("hunter2"));
    }
    client.download(&id(6)).await.expect(503);
    assert_eq!(node.audit().await, json!({}));
    let auditor = node.wait_for_worker("store-auditor", |_| true).await;
    assert_eq!(
        auditor["report"]["details"]["last_pass"]["sound"], 6,
        "{auditor}"
    );

    // A copy to the store from which the image is served would replace its only object.
    let copy = json!({"method": {"name": "copy-image"}, "stores": ["s3"]});
    client.import(&id(5), copy).await.expect(400);
    assert_eq!(database.sql(urls), before);

    client.remove(&id(7)).await.expect(204);
    node.wait_for_log("another image also uses it").await;
    let shared_object = format!("/b/{}", id(4));
    assert!(!deleted.lock().unwrap().contains(&shared_object));

    for (number, ..) in served {
        client.remove(&id(number)).await.expect(204);
        let object = format!("/b/{}", id(number));
        eventually("the object is deleted", async || {
            deleted.lock().unwrap().contains(&object).then_some(())
        })
        .await;
    }
    assert!(!node.complete_log().await.contains("hunter2"));
}

async fn check_names_what_a_single_store_node_cannot_serve(database: Database) {
    let folder = tempfile::tempdir().unwrap();
    let images = folder.path().join("images");
    let (port, admin) = (free_port(), free_port());
    let text = format!(
        "[DEFAULT]\nbind_host = 127.0.0.1\nbind_port = {port}\nshow_multiple_locations = True\n\
         [glance_store]\nstores = file\nfilesystem_store_datadir = {}\n[database]\nconnection = {}\n\
         [glimpse]\nnode.data_dir = data\nadmin.listen = 127.0.0.1:{admin}\ncache.size = 32MiB\n\
         locations.do_secure_hash = false\n",
        images.display(),
        database.url()
    );
    fs::write(folder.path().join("glance-api.conf"), text).unwrap();
    let environment = [("GLIMPSE_CONFIG", "glance-api.conf")];
    let sync = glimpse(folder.path(), &["glance-manage", "db_sync"], &environment).await;
    assert_eq!(sync.code, Some(0), "{sync:?}");

    fs::create_dir(&images).unwrap();
    for number in [1, 2, 4] {
        fs::write(images.join(id(number)), DATA).unwrap();
    }
    fs::write(folder.path().join("moved"), DATA).unwrap();
    symlink(folder.path().join("moved"), images.join(id(3))).unwrap();
    fs::write(images.join(id(6)), "da").unwrap();

    let file = |number| format!("file://{}/{}", images.display(), id(number));
    let old_form = format!("filesystem://{}//{}", images.display(), id(2));
    let in_s3 = format!("s3://key:{SECRET}@127.0.0.1:1/b/x");
    add_image(&database, 1, &[(&file(1), "{}")]);
    add_image(&database, 2, &[(&old_form, r#"{"store": "stale"}"#)]);
    add_image(&database, 3, &[(&file(3), "{}")]);
    add_image(&database, 4, &[(&in_s3, "{}"), (&file(4), "{oops")]);
    add_image(&database, 5, &[(&file(5), "{}")]);
    add_image(&database, 6, &[(&file(6), "{}")]);
    add_image(&database, 7, &[]);
    add_image(&database, 8, &[("garbled", r#"{"store": "gone"}"#)]);
    database.sql(&format!(
        "INSERT INTO image_properties (image_id, name, value, created_at, deleted) \
         VALUES ('{0}', 'size', 'large', '{CREATED}', 0), ('{0}', 'note', NULL, '{CREATED}', 0)",
        id(1)
    ));

    let check = glimpse(folder.path(), &["check"], &environment).await;
    assert_eq!(check.code, Some(0), "{check:?}");
    for (number, text) in [
        (4, "is served, but"),
        (5, "cannot be served"),
        (6, "cannot be served"),
        (7, "has no location"),
        (8, "cannot be served"),
    ] {
        let line = format!("{}: {text}", id(number));
        assert!(check.stdout.contains(&line), "{line}: {check:?}");
    }
    for absent in [id(1), id(2), id(3), "hunter2".to_owned()] {
        assert!(!check.stdout.contains(&absent), "{absent}: {check:?}");
    }
    assert!(check.stdout.contains("not a JSON object"), "{check:?}");
    assert_eq!(images.read_dir().unwrap().count(), 5);

    let _node = command(folder.path(), &["serve"], &environment)
        .spawn()
        .unwrap();
    let client = Client::new(&format!("http://127.0.0.1:{port}"));
    eventually("the node serves", async || {
        let response = client.call("GET", "/v2/images").try_send().await.ok()?;
        (response.status == 200).then_some(())
    })
    .await;
    for number in 1..=4 {
        assert_eq!(client.download(&id(number)).await.expect(200).text(), DATA);
    }
    let record = client.show(&id(1)).await.json();
    assert_eq!(record["stores"], json!(null));
    assert_eq!(record["locations"][0]["metadata"], json!({}));
    assert_eq!(record["updated_at"], "2020-01-01T00:00:00Z");
    assert_eq!((&record["size"], &record["note"]), (&json!(4), &json!("")));

    // A missing or stale name of a store is no fault if the location is served.
    let orphans = glimpse(folder.path(), &["doctor", "orphans"], &environment).await;
    assert!(orphans.stdout.contains("orphans:"), "{orphans:?}");
    assert!(!orphans.stdout.contains("other stores"), "{orphans:?}");
    let registry = glimpse(folder.path(), &["doctor", "registry"], &environment).await;
    assert!(registry.stdout.contains(r#"store "gone""#), "{registry:?}");
    for served in [r#"store """#, r#"store "stale""#] {
        assert!(!registry.stdout.contains(served), "{registry:?}");
    }

    // Only the links that Glance followed are followed.
    symlink(folder.path().join("moved"), images.join(id(5))).unwrap();
    client.download(&id(5)).await.expect(503);

    client.remove(&id(2)).await.expect(204);
    eventually("the file is deleted", async || {
        (!images.join(id(2)).exists()).then_some(())
    })
    .await;
}

async fn images_are_copied_and_moved_without_enabled_backends(database: Database) {
    let folder = tempfile::tempdir().unwrap();
    let (images, archive) = (folder.path().join("images"), folder.path().join("archive"));
    let (port, admin) = (free_port(), free_port());
    let text = format!(
        "[DEFAULT]\nbind_host = 127.0.0.1\nbind_port = {port}\n\
         [glance_store]\nstores = file\nfilesystem_store_datadir = {}\n[database]\nconnection = {}\n\
         [glimpse]\nnode.data_dir = data\nadmin.listen = 127.0.0.1:{admin}\ncache.size = 32MiB\n",
        images.display(),
        database.url()
    );
    fs::write(folder.path().join("glance-api.conf"), text).unwrap();
    let stores = format!(
        "[{{name = 'file', type = 'file', path = '{}', default = true}}, \
         {{name = 'archive', type = 'file', path = '{}', default = false}}]",
        images.display(),
        archive.display()
    );
    let environment = [
        ("GLIMPSE_CONFIG", "glance-api.conf"),
        ("GLIMPSE_STORES", stores.as_str()),
    ];
    let sync = glimpse(folder.path(), &["glance-manage", "db_sync"], &environment).await;
    assert_eq!(sync.code, Some(0), "{sync:?}");

    // Such a Glance records no store in a location.
    fs::create_dir(&images).unwrap();
    for (number, name) in [(1, "copied"), (2, "moved")] {
        let file = images.join(id(number));
        fs::write(&file, DATA).unwrap();
        add_image(
            &database,
            number,
            &[(&format!("file://{}", file.display()), "{}")],
        );
        database.sql(&format!(
            "UPDATE images SET name = '{name}' WHERE id = '{}'",
            id(number)
        ));
    }

    let _node = command(folder.path(), &["serve"], &environment)
        .spawn()
        .unwrap();
    let url = format!("http://127.0.0.1:{port}");
    let client = Client::new(&url);
    eventually("the node serves", async || {
        let response = client.call("GET", "/v2/images").try_send().await.ok()?;
        (response.status == 200).then_some(())
    })
    .await;

    for (number, verb, name, stores) in [
        (1, "copy", "copied", "file,archive"),
        (2, "move", "moved", "archive"),
    ] {
        let args = [
            "image",
            verb,
            name,
            "--to",
            "archive",
            "--endpoint",
            url.as_str(),
        ];
        let output = glimpse(folder.path(), &args, &[]).await;
        assert_eq!(output.code, Some(0), "{output:?}");
        assert_eq!(client.show(&id(number)).await.json()["stores"], stores);
        assert_eq!(fs::read_to_string(archive.join(id(number))).unwrap(), DATA);
    }
}

async fn longer_object_is_audited_up_to_the_images_size(database: Database) {
    let database = database.migrated();
    let node = site(&database).start().await;
    // The replicator would repair the wrong object from the cache.
    node.command_ok(&["worker", "pause", "replicator"]).await;
    node.wait_for_worker("replicator", |status| status["activity"] == "paused")
        .await;
    let client = node.client();
    let padded = client.create_active(json!({}), DATA).await;
    let wrong = client.create_active(json!({}), DATA).await;
    fs::write(node.store_dir().join(&padded), "data and padding").unwrap();
    fs::write(node.store_dir().join(&wrong), "date and padding").unwrap();

    assert_eq!(node.audit().await, json!({&wrong: "corrupt"}));
}

/// Uploads an image at one site and deletes it at another, and waits until its file is gone.
async fn upload_and_delete(uploader: &Node, deleter: &Node) {
    let id = uploader.client().create_active(json!({}), DATA).await;
    deleter.client().remove(&id).await.expect(204);
    uploader.wait_for_file_count(0).await;
}

async fn site_without_the_lease_deletes_from_its_own_store(database: Database) {
    let database = database.migrated();
    let mut west = site(&database).set_store_key("name", "west").start().await;
    // This deletion shows that the first site holds the lease.
    upload_and_delete(&west, &west).await;
    let east = site(&database).set_store_key("name", "east").start().await;
    upload_and_delete(&east, &west).await;

    // Neither site takes the other's store for one that is missing.
    let mut images = Vec::new();
    for node in [&west, &east] {
        images.push(node.client().create_active(json!({}), DATA).await);
    }
    for node in [&west, &east] {
        let doctor = node.command(&["doctor", "registry"]).await;
        assert!(doctor.stdout.contains("registry"), "{doctor:?}");
        assert!(!doctor.stdout.contains("not configured"), "{doctor:?}");
    }
    for id in images {
        west.client().remove(&id).await.expect(204);
    }
    for node in [&west, &east] {
        node.wait_for_file_count(0).await;
    }

    // The sites change roles.
    west.stop().await;
    upload_and_delete(&east, &east).await;
    west.restart().await;
    upload_and_delete(&west, &east).await;
    upload_and_delete(&east, &west).await;
}

async fn site_does_not_mark_another_sites_copy_as_missing(database: Database) {
    let database = database.migrated();
    // Both stores have the same name, but different directories.
    let west = site(&database).start().await;
    let east = site(&database).start().await;
    let theirs = east.client().create_active(json!({}), DATA).await;
    west.client().show(&theirs).await.expect(200);

    assert_eq!(west.audit().await, json!({}));
    let auditor = west.wait_for_worker("store-auditor", |_| true).await;
    assert_eq!(
        auditor["report"]["details"]["last_pass"]["unchecked"], 1,
        "{auditor}"
    );
    west.client().download(&theirs).await.expect(503);
    assert_eq!(
        east.client().download(&theirs).await.expect(200).text(),
        DATA
    );
}
