//! Tests the route with which an edge learns whether all clusters of a qcow2 image can be decompressed.

use std::io::Write as _;

use flate2::{Compression, write::DeflateEncoder};
use glimpse_tests::{
    Client, Database, Persona, Setup, TestResponse, eventually, samples, wait_until,
};
use serde_json::{Value, json};

const CLUSTER: usize = 65_536;

/// Returns a qcow2 image whose only cluster is compressed.
fn compressed_image(is_damaged: bool) -> Vec<u8> {
    let mut encoder = DeflateEncoder::new(Vec::new(), Compression::best());
    encoder.write_all(&vec![7; CLUSTER]).unwrap();
    let mut stream = encoder.finish().unwrap();
    if is_damaged {
        stream[0] = 0xff;
    }

    let mut image = samples::qcow2(1 << 20);
    image.resize(6 * CLUSTER, 0);
    let [l1_table, l2_table, data] = [3_usize, 4, 5].map(|number| number * CLUSTER);
    image[l1_table..][..8].copy_from_slice(&((1_u64 << 63) | l2_table as u64).to_be_bytes());
    image[l2_table..][..8].copy_from_slice(&((1_u64 << 62) | data as u64).to_be_bytes());
    image[data..][..stream.len()].copy_from_slice(&stream);
    image
}

async fn upload(client: &Client, is_damaged: bool) -> String {
    let attributes = json!({"disk_format": "qcow2"});
    client
        .create_active(attributes, compressed_image(is_damaged))
        .await
}

async fn request_check(client: &Client, id: &str) -> TestResponse {
    client
        .get(&format!("/v2/images/{id}/glimpse/v1/qcow2"))
        .await
}

async fn wait_for_result(client: &Client, id: &str) -> Value {
    eventually("the check ends", async || {
        let check = request_check(client, id).await.expect(200).json();
        (check["state"] != "running").then_some(check)
    })
    .await
}

#[tokio::test]
async fn check_finds_a_damaged_cluster_and_needs_access_to_the_data() {
    let node = Setup::trusted().start().await;
    let owner = node.client_of(&Persona::member("alpha"));
    let (intact, damaged) = (upload(&owner, false).await, upload(&owner, true).await);
    assert_eq!(
        wait_for_result(&owner, &intact).await,
        json!({"state": "passed"})
    );
    let check = wait_for_result(&owner, &damaged).await;
    assert_eq!(check["state"], "failed");
    assert!(
        check["reason"]
            .as_str()
            .unwrap()
            .contains("compressed cluster"),
        "{check}"
    );

    let stranger = node.client_of(&Persona::member("beta"));
    request_check(&stranger, &intact).await.expect(404);
    request_check(&node.client(), &intact).await.expect(401);
    let queued = owner.create_queued(json!({})).await;
    request_check(&owner, &queued).await.expect(409);
}

mod with_tools {
    use glimpse_tests::hex;

    use super::*;

    #[tokio::test]
    #[ignore = "needs sqlite3: cargo xtask test --stage tools"]
    async fn upload_is_checked_unasked_once_hosts_boot_lazily() {
        let database = Database::sqlite().migrated();
        let node = Setup::new().with_database(&database).start().await;
        let client = node.client();
        let earlier = upload(&client, false).await;
        let boots = format!("/v2/images/{earlier}/glimpse/v1/bootset");
        client
            .post(&boots, json!({"chunks": [0]}))
            .await
            .expect(200);

        let id = upload(&client, false).await;
        let query = format!(
            "SELECT HEX(record) FROM glimpse_records WHERE CAST(name AS TEXT) = 'note/raw-view/{id}'"
        );
        let is_intact = hex(br#""is_intact":true"#).to_uppercase();
        wait_until("the clusters have been decompressed", async || {
            database.sql(&query).contains(&is_intact)
        })
        .await;
    }

    #[tokio::test]
    #[ignore = "needs sqlite3: cargo xtask test --stage tools"]
    async fn result_of_a_check_is_stored_until_the_image_is_deleted() {
        let database = Database::sqlite().migrated();
        let node = Setup::new().with_database(&database).start().await;
        let client = node.client();
        let id = upload(&client, false).await;
        wait_for_result(&client, &id).await;
        let query = format!(
            "SELECT COUNT(*) FROM glimpse_records WHERE CAST(name AS TEXT) = 'note/raw-view/{id}' AND record IS NOT NULL"
        );
        assert_eq!(database.sql(&query), "1");

        client.remove(&id).await.expect(204);
        wait_until("the record is removed", async || {
            database.sql(&query) == "0"
        })
        .await;
    }
}
