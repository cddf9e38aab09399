//! Tests downloads of images that Glance has stored, which have no manifest yet.

use std::{
    ops::Range,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::SeqCst},
    },
    time::Duration,
};

use async_trait::async_trait;
use futures_util::{StreamExt as _, TryFutureExt as _, future::join_all};
use glimpse_base::ImageId;
use glimpse_data::manifests::paced::PacedPass;
use glimpse_model::{image::Location, status::Status};
use glimpse_protocol::hashes::Algorithm;
use glimpse_registry::command::ImageData;
use glimpse_store::{
    Pieces, Result,
    file::FileStore,
    layers::{Layer, Open, around},
};
use http::Method;
use http_body_util::BodyExt as _;
use tokio::sync::Semaphore;

use super::harness::{
    MIB, TestNode, expect_error, member_context, named_store, random_bytes, read_body,
};

const LENGTH: usize = 3 * MIB + 77;
const HELD_FROM: u64 = 2 * MIB as u64;

/// Counts the reads of a whole object of [`LENGTH`] bytes, and holds back their end until it is released.
struct HeldEnd {
    passes: AtomicUsize,
    /// Has no permits. Closing it releases all who wait.
    gate: Semaphore,
}

#[async_trait]
impl Layer for HeldEnd {
    async fn read(self: Arc<Self>, range: Range<u64>, open: Open) -> Result<Pieces> {
        if range != (0..LENGTH as u64) {
            return open(range).await;
        }
        self.passes.fetch_add(1, SeqCst);
        let start = open(0..HELD_FROM).await?;
        let opening = open(HELD_FROM..range.end);
        let end = async move {
            drop(self.gate.acquire().await);
            opening.await
        };
        Ok(start.chain(end.try_flatten_stream()).boxed())
    }
}

/// Starts a node with one permit for passes, which retries a failed pass at once.
fn start_with_held_end() -> (TestNode, Arc<HeldEnd>) {
    let held = Arc::new(HeldEnd {
        passes: AtomicUsize::new(0),
        gate: Semaphore::new(0),
    });
    let rig = TestNode::with_wrapped_store(
        |store| around(store, Arc::clone(&held)),
        |config| {
            config.cache.concurrent_manifest_builds = 1;
            config.cache.manifest_retry_delay = Duration::ZERO;
        },
    );
    (rig, held)
}

fn hex_digest(algorithm: Algorithm, data: &[u8]) -> Option<String> {
    let mut digest = algorithm.start();
    digest.update(data);
    Some(hex::encode(digest.finalize()))
}

/// Stores `data` as an active qcow2 image with the record that Glance writes, after `change` has edited that record.
async fn old_image(rig: &TestNode, data: &[u8], change: impl FnOnce(&mut ImageData)) -> ImageId {
    let image = rig.record(rig.image().await);
    let name = image.id.to_string();
    std::fs::write(rig.dir.path().join("images").join(&name), data).unwrap();
    let location = Location {
        url: rig.store().urls(&name).unwrap().remove(0),
        store: "local".to_owned(),
        metadata: [].into(),
    };
    let mut record = ImageData {
        status: Status::Active,
        size: Some(data.len() as u64),
        checksum: hex_digest(Algorithm::Md5, data),
        os_hash_algo: Some("sha512".to_owned()),
        os_hash_value: hex_digest(Algorithm::Sha512, data),
        locations: vec![location],
        manifest: None,
    };
    change(&mut record);

    let mut attributes = image.attributes.clone();
    attributes.disk_format = Some("qcow2".to_owned());
    attributes.container_format = Some("bare".to_owned());
    let registry = &rig.app.registry;
    let set = registry.set_data(image.id, image.version, attributes, record, None);
    set.await.unwrap();
    image.id
}

fn flip_first_bit(rig: &TestNode, id: ImageId) {
    let file = rig.dir.path().join("images").join(id.to_string());
    let mut data = std::fs::read(&file).unwrap();
    data[0] ^= 1;
    std::fs::write(file, data).unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn downloads_start_before_the_end_is_read_and_share_a_pass() {
    let (rig, held) = start_with_held_end();
    let data = random_bytes(1, LENGTH);
    // There are more images than permits for passes.
    let first = old_image(&rig, &data, |_| {}).await;
    let second = old_image(&rig, &data, |_| {}).await;
    let requests = [first, second, first, first].map(|id| rig.get(id, &[]));

    let mut downloads = Vec::new();
    for response in join_all(requests).await {
        let mut body = response.unwrap().into_body();
        let start = body.frame().await.unwrap().unwrap().into_data().unwrap();
        assert!(!start.is_empty() && data.starts_with(&start));
        downloads.push((start.len(), body));
    }
    assert_eq!(rig.record(first).manifest, None);

    held.gate.close();
    for (received, body) in downloads {
        assert!(body.collect().await.unwrap().to_bytes() == data[received..]);
    }
    assert_eq!(held.passes.load(SeqCst), 2);
    assert!(rig.record(first).manifest.is_some());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn downloads_wait_for_room_in_a_full_queue_of_passes() {
    let rig = TestNode::with_wrapped_store(
        |store| store,
        |config| config.cache.manifest_rebuild_queue = 1,
    );
    let mut images = Vec::new();
    for seed in 0..4 {
        let data = random_bytes(seed, LENGTH);
        images.push((old_image(&rig, &data, |_| {}).await, data));
    }

    join_all(images.iter().map(async |(id, data)| {
        let response = rig.get(*id, &[]).await.unwrap();
        assert!(read_body(response).await == *data);
    }))
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ranges_without_a_hash_are_served_at_once_and_fill_no_cache() {
    let (rig, held) = start_with_held_end();
    let data = random_bytes(2, LENGTH);
    let id = old_image(&rig, &data, |record| {
        (record.checksum, record.os_hash_algo, record.os_hash_value) = (None, None, None);
    })
    .await;
    let context = member_context("p");
    let head = rig.read_as(&context, Method::HEAD, id, "/", &[]).await;
    let length = LENGTH.to_string();
    assert_eq!(head.unwrap().headers()["content-length"], length);

    for (range, start) in [("bytes=3000000-", 3_000_000), ("bytes=1-", 1)] {
        let response = rig.get(id, &[("range", range)]).await.unwrap();
        assert_eq!(response.status(), 206);
        assert!(read_body(response).await == data[start..]);
    }
    assert_eq!(rig.record(id).manifest, None);

    held.gate.close();
    rig.wait_until("a manifest", async || rig.record(id).manifest.is_some())
        .await;
    assert_eq!(held.passes.load(SeqCst), 1);
    assert_eq!(rig.app.cache.stats().fill_bytes, 0);
}

#[tokio::test]
async fn range_gives_up_after_five_minutes_while_the_pass_continues() {
    let (rig, held) = start_with_held_end();
    let data = random_bytes(6, LENGTH);
    let id = old_image(&rig, &data, |_| {}).await;
    let first_bytes = [("range", "bytes=0-9")];
    let let_time_pass = async {
        rig.wait_until("the pass", async || held.passes.load(SeqCst) == 1)
            .await;
        tokio::time::pause();
        tokio::time::advance(Duration::from_secs(301)).await;
        tokio::time::resume();
    };
    let (refused, ()) = tokio::join!(rig.get(id, &first_bytes), let_time_pass);
    assert_eq!(expect_error(refused).0, 503);

    held.gate.close();
    assert!(read_body(rig.get(id, &first_bytes).await.unwrap()).await == data[..10]);
    assert_eq!(held.passes.load(SeqCst), 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn wrong_data_fails_before_its_end_and_is_then_refused() {
    for headers in [&[][..], &[("range", "bytes=0-")][..]] {
        let (rig, held) = start_with_held_end();
        let id = old_image(&rig, &random_bytes(3, LENGTH), |_| {}).await;
        flip_first_bit(&rig, id);
        let body = rig.get(id, headers).await.unwrap().into_body();
        held.gate.close();
        assert!(body.collect().await.is_err());

        assert_eq!(expect_error(rig.get(id, &[]).await).0, 503);
        let range = rig.get(id, &[("range", "bytes=0-9")]).await;
        assert_eq!(expect_error(range).0, 503);
        assert_eq!(rig.record(id).manifest, None);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn wrong_data_is_replaced_from_another_location() {
    let (rig, held) = start_with_held_end();
    let directory = rig.dir.path().join("second");
    let second = FileStore::open(glimpse_store::file::Config::new(directory.clone())).unwrap();
    let second = named_store("second", Arc::new(second));
    let other = Location {
        url: second.store.urls("copy").unwrap().remove(0),
        store: "second".to_owned(),
        metadata: [].into(),
    };
    let rig = rig.add_store(second);
    let data = random_bytes(4, LENGTH);
    std::fs::write(directory.join("copy"), &data).unwrap();
    let id = old_image(&rig, &data, |record| record.locations.push(other)).await;
    flip_first_bit(&rig, id);

    let body = rig.get(id, &[]).await.unwrap().into_body();
    held.gate.close();
    assert!(body.collect().await.is_err());
    let range = rig.get(id, &[("range", "bytes=0-9")]).await.unwrap();
    assert!(read_body(range).await == data[..10]);
    assert!(read_body(rig.get(id, &[]).await.unwrap()).await == data);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_added_locations_are_inspected() {
    let rig = TestNode::new();
    // A qcow2 file with a backing file.
    let mut data = vec![0; 1024];
    data[..8].copy_from_slice(b"QFI\xfb\0\0\0\x03");
    data[14] = 2;
    let old = old_image(&rig, &data, |_| {}).await;
    assert!(read_body(rig.get(old, &[]).await.unwrap()).await == data);

    let added = old_image(&rig, &data, |record| {
        record.locations[0] = record.locations[0].clone().added_by_client();
    });
    assert_eq!(expect_error(rig.get(added.await, &[]).await).0, 503);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn strongest_recorded_hash_decides() {
    let rig = TestNode::new();
    let data = b"data";
    let wrong = || Some("0".repeat(32));
    let md5 = || hex_digest(Algorithm::Md5, data);
    let sha256 = || hex_digest(Algorithm::Sha256, data);
    for (checksum, algorithm, hash, is_served) in [
        (None, None, None, true),
        (
            Some(String::new()),
            Some("sha512"),
            Some(String::new()),
            true,
        ),
        (md5(), None, None, true),
        (wrong(), None, None, false),
        (md5(), Some("sha512"), None, true),
        (md5(), Some("whirlpool"), wrong(), true),
        (wrong(), Some("whirlpool"), wrong(), false),
        (wrong(), Some("sha256"), sha256(), true),
        (md5(), Some("sha256"), wrong(), false),
    ] {
        let what = format!("{checksum:?}, {algorithm:?}, {hash:?}");
        let id = old_image(&rig, data, |record| {
            record.checksum = checksum;
            record.os_hash_algo = algorithm.map(str::to_owned);
            record.os_hash_value = hash;
        });
        let response = rig.get(id.await, &[]).await;
        assert_eq!(response.is_ok(), is_served, "{what}");
        // Clients would compare the data with an empty header too.
        if let Ok(response) = response {
            let md5 = response.headers().get("content-md5");
            assert!(md5.is_none_or(|md5| !md5.is_empty()), "{what}");
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn updater_reads_odd_sizes_as_downloads_do() {
    let rig = TestNode::new();
    for (object, size) in [(&b"data"[..], 0), (&b"data and padding"[..], 4)] {
        let id = old_image(&rig, object, |record| {
            record.size = Some(size);
            record.checksum = None;
            record.os_hash_value = hex_digest(Algorithm::Sha512, b"data");
        })
        .await;
        let mut pass = PacedPass::new(&rig.app.plane, &rig.record(id));
        let slice = pass
            .read(MIB as u64, Duration::from_secs(600))
            .await
            .unwrap();
        assert_eq!((slice.bytes, slice.is_last), (4, true));
        assert_eq!(rig.record(id).manifest.unwrap().length, 4);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn odd_sizes_are_served_if_the_hash_matches() {
    let rig = TestNode::new();
    let data = random_bytes(5, MIB + 7);
    for size in [None, Some(0)] {
        let id = old_image(&rig, &data, |record| record.size = size).await;
        // The second download uses the recorded manifest.
        for _ in 0..2 {
            assert!(read_body(rig.get(id, &[]).await.unwrap()).await == data);
        }
        let record = rig.record(id);
        assert_eq!((record.size, record.manifest.is_some()), (size, true));
    }

    let padded = old_image(&rig, b"data and padding", |record| {
        record.size = Some(4);
        record.os_hash_value = hex_digest(Algorithm::Sha512, b"data");
    });
    let response = rig.get(padded.await, &[]).await.unwrap();
    assert_eq!(read_body(response).await, "data");

    for size in [3, 5] {
        let id = old_image(&rig, b"data", |record| record.size = Some(size)).await;
        assert_eq!(expect_error(rig.get(id, &[]).await).0, 503, "{size}");
    }
}
