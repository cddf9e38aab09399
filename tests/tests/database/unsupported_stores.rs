//! Tests how the commands count images whose only copies are in Glance's Cinder or VMware stores.

use glimpse_tests::{Database, Node, Setup, glimpse};
use serde_json::{Value, json};

use crate::{id, migration::run_registry_command, new_image, on_both, run_registry_check};

on_both!(only_images_without_another_copy_count_as_lost);
on_both!(image_in_cinder_prevents_start_from_glance_files);

const CREATED: &str = "2020-01-01 00:00:00";

/// A location that Glance has encrypted.
const ENCRYPTED: &str = "okpBSgNM9DLAJKeCtUcCnl5ez5tM_nk1ooLnxcNZ-pg=";

fn add_location(database: &Database, image: u32, url: &str) {
    database.sql(&format!(
        "INSERT INTO image_locations (image_id, value, meta_data, status, created_at, deleted) \
         VALUES ('{}', '{url}', '{{}}', 'active', '{CREATED}', 0)",
        id(image)
    ));
}

/// Converts a configuration that enables the Cinder store, and returns the report's `lost` entries.
async fn reported_losses(node: &Node, database: &Database, flags: &[&str]) -> Value {
    let text = format!(
        "[DEFAULT]\nbind_host = 127.0.0.1\nenabled_backends = file:file, cinder:cinder\n\
         [glance_store]\ndefault_backend = file\n[cinder]\ncinder_store_project_name = service\n\
         [database]\nconnection = {}\n",
        database.url()
    );
    std::fs::write(node.folder().join("glance-api.conf"), text).unwrap();
    let mut args = vec!["config", "from-glance", "glance-api.conf", "-o", "json"];
    args.extend_from_slice(flags);
    let output = glimpse(node.folder(), &args, &[]).await;
    let report: Value = output.stdout.parse().expect(&output.stderr);
    report["lost"].clone()
}

async fn only_images_without_another_copy_count_as_lost(database: Database) {
    let database = database.migrated();
    for image in 1..=4 {
        database.sql(&new_image(&id(image), "active", CREATED));
        add_location(&database, image, "cinder://cinder/volume");
    }
    add_location(&database, 2, "file:///deleted");
    database.sql(&format!(
        "UPDATE image_locations SET deleted = 1, status = 'deleted' WHERE value = 'file:///deleted'; \
         UPDATE images SET deleted = 1, status = 'deleted', deleted_at = '{CREATED}' WHERE id = '{}'",
        id(4)
    ));
    add_location(&database, 3, "rbd://f/images/3/snap");
    let node = Setup::new().with_database(&database).start().await;

    let importer = Setup::new().prepare();
    let dry_run = run_registry_command(
        &importer,
        &["import", "--from", &database.url(), "--dry-run"],
    )
    .await;
    let lost = reported_losses(&node, &database, &["--with-database"]).await;
    for report in [
        run_registry_check(&node).await,
        dry_run["flaws"].to_string(),
        lost.to_string(),
    ] {
        for expected_text in [
            "2 images have their only copy",
            "copy-image",
            &id(1),
            &id(2),
        ] {
            assert!(report.contains(expected_text), "{expected_text}: {report}");
        }
    }
    let lost = reported_losses(&node, &database, &[]).await.to_string();
    assert!(lost.contains("not counted: add --with-database"), "{lost}");

    for image in [1, 2] {
        add_location(&database, image, &format!("rbd://f/images/{image}/snap"));
        node.client().show(&id(image)).await.expect(200);
    }
    assert_eq!(
        reported_losses(&node, &database, &["--with-database"]).await,
        json!([])
    );
    assert!(!run_registry_check(&node).await.contains("only copy"));

    add_location(&database, 1, ENCRYPTED);
    let lost = reported_losses(&node, &database, &["--with-database"])
        .await
        .to_string();
    assert!(lost.contains("not counted: a location"), "{lost}");
}

async fn image_in_cinder_prevents_start_from_glance_files(database: Database) {
    let folder = tempfile::tempdir().unwrap();
    let text = format!(
        "[DEFAULT]\nbind_host = 127.0.0.1\nenabled_backends = file:file, volumes:cinder\n\
         [file]\nfilesystem_store_datadir = images\n[glimpse]\nnode.data_dir = data\n\
         [database]\nconnection = {}\n",
        database.url()
    );
    std::fs::write(folder.path().join("glance-api.conf"), text).unwrap();
    let run = async |args: &[&str], code: i32| {
        let output = glimpse(
            folder.path(),
            args,
            &[("GLIMPSE_CONFIG", "glance-api.conf")],
        )
        .await;
        assert_eq!(output.code, Some(code), "{output:?}");
        output.stdout + &output.stderr
    };

    let sync = ["glance-manage", "db_sync"];
    tokio::join!(run(&sync, 0), run(&sync, 0), run(&sync, 0));
    run(&["check"], 0).await;

    database.sql(&new_image(&id(1), "active", CREATED));
    add_location(&database, 1, "cinder://volumes/volume");
    for command in ["check", "serve"] {
        let text = run(&[command], 2).await;
        assert!(
            text.contains("[volumes]") && text.contains(&id(1)),
            "{text}"
        );
    }

    // Glance has no store for this location either.
    add_location(&database, 1, "rbd://f/old/1/snap");
    let text = run(&["check"], 0).await;
    assert!(
        text.contains(&format!("{}: cannot be served", id(1))),
        "{text}"
    );

    add_location(&database, 1, ENCRYPTED);
    let text = run(&["check"], 2).await;
    assert!(text.contains("is not a URL"), "{text}");
}
