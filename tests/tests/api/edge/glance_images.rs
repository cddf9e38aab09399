//! Tests that neither a node nor its edge serves a range of an image from Glance before its data is verified.

use std::path::PathBuf;

use bytes::Bytes;
use glimpse_tests::{
    Client, Database, Fault, FaultProxy, Node, Origin, Setup, eventually, md5_hex, random_bytes,
    sha512_hex, wait_until,
};
use serde_json::json;

use super::{
    MIB, chunk_start_range, chunks_fetched,
    nbd::{connect, edge_setup},
};

const CHUNKS: usize = 9;

/// A node on Glance's database. It verifies images in the background only on request.
struct Cloud {
    node: Node,
    database: Database,
    data: Bytes,
}

impl Cloud {
    async fn start() -> Self {
        let database = Database::sqlite().migrated();
        let setup = Setup::new()
            .http_store("web")
            .set("workers.updater.interval", "0s")
            .set("cache.manifest_retry_delay", "1ms");
        Self {
            node: setup.with_database(&database).start().await,
            database,
            data: random_bytes(CHUNKS * MIB, 1),
        }
    }

    /// Adds an image as Glance stores it. The record loses its manifest when its size changes.
    async fn add_image(&self) -> String {
        let id = self.node.client().create_active(json!({}), "data").await;
        std::fs::write(self.file(&id), &self.data).unwrap();
        let (size, md5, hash) = (self.data.len(), md5_hex(&self.data), sha512_hex(&self.data));
        let columns = format!("size = {size}, checksum = '{md5}', os_hash_value = '{hash}'");
        self.update(&id, &columns);
        id
    }

    /// Moves an image's data to a web server, behind a link that pauses after the first chunks.
    async fn slow_down(&self, id: &str) -> (Origin, FaultProxy) {
        let origin = Origin::start().await;
        origin.put("disk", &self.data);
        // This answer is correct, but does not offer ranges, so the node reads the data in order.
        let direct = origin.faulty_url("longer:0", "disk");
        let (address, path) = direct["http://".len()..].split_once('/').unwrap();
        let link = FaultProxy::start(address.to_owned(), Fault::Cut, 0, 0).await;
        link.pause_after(4 * MIB as u64);
        self.database.sql(&format!(
            r#"UPDATE image_locations SET value = '{}/{path}', meta_data = '{{"store": "web"}}'
               WHERE image_id = '{id}'"#,
            link.url()
        ));
        (origin, link)
    }

    fn update(&self, id: &str, columns: &str) {
        let statement = format!("UPDATE images SET {columns} WHERE id = '{id}'");
        self.database.sql(&statement);
    }

    fn file(&self, id: &str) -> PathBuf {
        self.node.store_dir().join(id)
    }

    /// Damages the first byte of the image's second chunk.
    fn damage(&self, id: &str) {
        let mut data = self.data.to_vec();
        data[MIB] ^= 1;
        std::fs::write(self.file(id), data).unwrap();
    }

    fn edge_setup(&self) -> Setup {
        edge_setup(&self.node.url(), &[])
    }

    /// Returns whether the image has a manifest. `HEAD` starts no verification, and does not count as a use.
    async fn is_verified(&self, id: &str) -> bool {
        let path = format!("/v2/images/{id}/file");
        let head = self.node.client().call("HEAD", &path).send().await;
        head.expect(200).header("etag").is_some()
    }

    /// Waits until the start of the second chunk is served. No earlier answer may have other data.
    async fn wait_for_right_range(&self, client: &Client, id: &str) {
        let served = eventually("the range is served", async || {
            let response = client.range(id, &chunk_start_range(1)).await;
            (response.status == 206).then_some(response.body)
        });
        assert_eq!(served.await, self.data[MIB..][..100]);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn damaged_range_is_refused_until_its_repair() {
    let cloud = Cloud::start().await;
    let client = cloud.node.client();
    for columns in ["checksum = NULL", "os_hash_value = NULL", "size = 0"] {
        let id = cloud.add_image().await;
        cloud.update(&id, columns);
        cloud.damage(&id);
        for _ in 0..2 {
            let refused = client.range(&id, &chunk_start_range(1)).await.expect(503);
            assert!(refused.header("retry-after").is_some(), "{columns}");
        }

        std::fs::write(cloud.file(&id), &cloud.data).unwrap();
        cloud.wait_for_right_range(&client, &id).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn range_of_an_image_without_a_hash_does_not_wait() {
    let cloud = Cloud::start().await;
    let id = cloud.add_image().await;
    cloud.update(&id, "checksum = NULL, os_hash_value = NULL");
    let _source = cloud.slow_down(&id).await;
    let client = cloud.node.client();
    let range = client.range(&id, &chunk_start_range(1)).await.expect(206);
    assert_eq!(range.body, cloud.data[MIB..][..100]);
    assert!(!cloud.is_verified(&id).await);
}

#[tokio::test(flavor = "multi_thread")]
async fn whole_download_starts_while_a_range_waits() {
    let cloud = Cloud::start().await;
    let edge = cloud.edge_setup().start().await;
    let small_edge = cloud.edge_setup().set("cache.size", "16MiB").start().await;
    for server in [&cloud.node, &edge, &small_edge] {
        let id = cloud.add_image().await;
        let (_origin, link) = cloud.slow_down(&id).await;
        let client = server.client();
        let range = tokio::spawn({
            let (client, id) = (server.client(), id.clone());
            async move { client.range(&id, "bytes=0-9").await }
        });

        let path = format!("/v2/images/{id}/file");
        let mut download = client.call("GET", &path).open().await;
        assert_eq!(download.status(), 200);
        let mut received = Vec::new();
        while received.len() < 2 * MIB {
            received.extend(download.chunk().await.unwrap().unwrap());
        }
        assert!(!range.is_finished());

        link.pause_after(u64::MAX);
        received.extend(download.bytes().await.unwrap());
        assert!(received == cloud.data);
        let range = range.await.unwrap().expect(206);
        assert_eq!(range.body, cloud.data[..10]);
        assert!(range.header("etag").is_some());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn edge_gets_the_manifest_instead_of_the_whole_image() {
    let cloud = Cloud::start().await;
    let id = cloud.add_image().await;
    let edge = cloud.edge_setup().start().await;
    let mut nbd = connect(&edge).await.open(&id).await;
    assert_eq!(nbd.read(MIB, 9).await.unwrap(), cloud.data[MIB..][..9]);
    assert!(chunks_fetched(&edge).await < CHUNKS);

    // The disk has had its hold since before its first read was answered.
    cloud.node.client().remove(&id).await.expect(204);
    let last = (CHUNKS - 1) * MIB;
    assert_eq!(nbd.read(last, 9).await.unwrap(), cloud.data[last..][..9]);
    assert!(cloud.node.command_ok(&["hold", "list"]).await.contains(&id));
}

#[tokio::test(flavor = "multi_thread")]
async fn damage_does_not_outlive_its_repair_on_an_edge() {
    let cloud = Cloud::start().await;
    let edge = cloud.edge_setup().set("edge.authorization_ttl", "1ms");
    let edge = edge.start().await;
    let client = edge.client();
    let id = cloud.add_image().await;
    cloud.damage(&id);

    // This download leaves the damaged chunk on the edge.
    let mut nbd = connect(&edge).await.open(&id).await;
    let path = format!("/v2/images/{id}/file");
    let download = client.call("GET", &path).try_send().await;
    assert!(!download.is_ok_and(|response| response.status == 200));
    client.range(&id, &chunk_start_range(1)).await.expect(503);

    std::fs::write(cloud.file(&id), &cloud.data).unwrap();
    cloud.wait_for_right_range(&client, &id).await;
    assert!(client.download(&id).await.expect(200).body == cloud.data);
    if let Ok(read) = nbd.read(MIB, 9).await {
        assert_eq!(read, cloud.data[MIB..][..9]);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn updater_accepts_what_a_download_accepts() {
    let cloud = Cloud::start().await;
    let wrong_checksum = cloud.add_image().await;
    cloud.update(
        &wrong_checksum,
        &format!("checksum = '{}'", md5_hex(b"other")),
    );

    let padded = cloud.add_image().await;
    std::fs::write(cloud.file(&padded), [&cloud.data[..], b"padding"].concat()).unwrap();
    cloud.update(
        &padded,
        "checksum = NULL, os_hash_value = NULL, updated_at = '2020-01-01 00:00:00'",
    );

    let one_good_location = cloud.add_image().await;
    cloud.damage(&one_good_location);
    let origin = Origin::start().await;
    origin.put("disk", &cloud.data);
    cloud.database.sql(&format!(
        r#"INSERT INTO image_locations (image_id, value, created_at, deleted, meta_data, status)
           VALUES ('{one_good_location}', '{}', '2020-01-01 00:00:00', 0, '{{"store": "web"}}', 'active')"#,
        origin.url("disk")
    ));

    // A request makes the node read the changed rows.
    let (node, client) = (&cloud.node, cloud.node.client());
    client.show(&one_good_location).await.expect(200);
    node.admin()
        .call("POST", "/workers/updater/run")
        .send()
        .await
        .expect(200);
    let status = node
        .wait_for_worker("updater", |status| status["report"]["passes"] == 1)
        .await;
    assert_eq!(status["report"]["findings"], json!([]));

    for id in [&wrong_checksum, &padded, &one_good_location] {
        assert!(cloud.is_verified(id).await);
        assert!(client.download(id).await.expect(200).body == cloud.data);
    }
    let record = client.record(&padded).await;
    assert_eq!(record["os_hash_value"], sha512_hex(&cloud.data));
}

#[tokio::test(flavor = "multi_thread")]
async fn node_verifies_used_images_first_after_its_start() {
    let mut cloud = Cloud::start().await;
    let mut ids = Vec::new();
    for _ in 0..3 {
        ids.push(cloud.add_image().await);
    }
    let used = &ids[1];
    let (_origin, link) = cloud.slow_down(used).await;
    let client = cloud.node.client().with_header("glimpse-use", "?1");
    let path = format!("/v2/images/{used}/file");
    client.call("HEAD", &path).send().await.expect(200);

    cloud.node.stop().await;
    cloud.node.configure("workers.updater.interval", "1d");
    cloud.node.restart().await;
    wait_until("the used image is being read", async || {
        link.bytes_forwarded() > MIB as u64
    })
    .await;
    for id in &ids {
        assert!(!cloud.is_verified(id).await);
    }

    link.pause_after(u64::MAX);
    for id in &ids {
        wait_until("the image is verified", async || {
            cloud.is_verified(id).await
        })
        .await;
    }
}
