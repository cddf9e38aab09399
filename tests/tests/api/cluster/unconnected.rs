//! Tests nodes that share a database but have no connection to each other, as after a switch from Glance.

use std::{fs, path::Path};

use glimpse_tests::{Database, Node, Setup, random_bytes};
use serde_json::json;

const MIB: usize = 1 << 20;

async fn start_on(database: &Database, directory: &Path) -> Node {
    let setup = Setup::new().set_store_key("path", directory.to_str().unwrap());
    setup.with_database(database).start().await
}

/// Changes the byte at 2 MiB of a file.
fn damage(file: &Path) {
    let mut data = fs::read(file).unwrap();
    data[2 * MIB] ^= 1;
    fs::write(file, data).unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn ranges_of_another_nodes_images_are_verified() {
    let database = Database::sqlite().migrated();
    let store = tempfile::tempdir().unwrap();
    let mut first = start_on(&database, store.path()).await;
    let client = first.client();
    let (uploaded, imported) = (random_bytes(9 * MIB, 1), random_bytes(9 * MIB, 2));
    let upload = client.create_active(json!({}), uploaded.clone()).await;
    let import = client.create_queued(json!({})).await;
    client.stage(&import, imported.clone()).await.expect(204);
    let request = json!({"method": {"name": "glance-direct"}});
    client.import(&import, request).await.expect(202);
    client.wait_for_status(&import, "active").await;
    // The database does not get the manifest of so small an image.
    let small = random_bytes(3 * MIB, 3);
    let small = client.create_active(json!({}), small).await;
    first.stop().await;
    for id in [&upload, &import, &small] {
        damage(&store.path().join(id));
    }

    let second = start_on(&database, store.path()).await;
    let client = second.client();
    for id in [&upload, &import, &small] {
        client.range(id, "bytes=2097152-2097161").await.expect(503);
    }
    // No manifest can be computed from the damaged files, so the node has got these from the database.
    for (id, data) in [(&upload, &uploaded), (&import, &imported)] {
        let intact = client.range(id, "bytes=0-9").await.expect(206);
        assert_eq!(intact.body, data[..10]);
    }
}
