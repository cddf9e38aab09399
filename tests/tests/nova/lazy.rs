//! Lazy images with a real node, edge and mount. The tests read Nova's entry as QEMU would, and pause the link to keep
//! the edge from completing an image too early.

use std::{
    fs::{self, File},
    io,
    os::unix::fs::{FileExt as _, MetadataExt as _},
    path::{Path, PathBuf},
    sync::Arc,
    time::{Duration, Instant},
};

use bytes::Bytes;
use glimpse_tests::{Fault, FaultProxy, eventually, random_bytes, samples};
use tokio::task::{JoinHandle, spawn_blocking};

use crate::host::{Host, MIB};

/// Where a chunk map has the kernel's boot ID.
const BOOT_ID_OFFSET: u64 = 16;

/// Returns 8 chunks of data, 8 of zeros, 8 of data and a short one.
fn sparse_disk_data() -> Bytes {
    let parts = [
        random_bytes(8 * MIB, 1),
        Bytes::from(vec![0_u8; 8 * MIB]),
        random_bytes(8 * MIB + 512, 2),
    ];
    Bytes::from(parts.concat())
}

/// Opens on another thread, because the link's proxy runs on the test's thread.
pub(crate) async fn open(path: PathBuf) -> io::Result<Arc<File>> {
    spawn_blocking(move || File::open(path).map(Arc::new))
        .await
        .unwrap()
}

pub(crate) fn read(
    file: &Arc<File>,
    offset: usize,
    length: usize,
) -> JoinHandle<io::Result<Vec<u8>>> {
    let file = Arc::clone(file);
    spawn_blocking(move || {
        let mut bytes = vec![0; length];
        file.read_exact_at(&mut bytes, offset as u64)
            .map(|()| bytes)
    })
}

pub(crate) async fn assert_block(file: &Arc<File>, data: &Bytes, offset: usize) {
    let found = read(file, offset, 4096).await.unwrap().unwrap();
    assert!(
        found == data[offset..offset + 4096],
        "wrong data at {offset}"
    );
}

/// Opens an offered image and reads its start, over a link that pauses in the middle of the second chunk.
async fn begin_boot(host: &Host, id: &str, data: &Bytes) -> Arc<File> {
    host.link.pause_after(3 * MIB as u64 / 2);
    let file = open(host.nova.entry(id)).await.unwrap();
    assert_block(&file, data, 0).await;
    file
}

pub(crate) fn overwrite(path: &Path, offset: u64, bytes: &[u8]) {
    let file = File::options().write(true).open(path).unwrap();
    file.write_all_at(bytes, offset).unwrap();
}

/// Makes the chunk map of a backing file look as if it was written before the host's last boot.
pub(crate) fn simulate_reboot(backing_file: &Path) {
    let map = format!("{}.map", backing_file.display());
    overwrite(Path::new(&map), BOOT_ID_OFFSET, b"other boot");
}

pub(crate) async fn chunks_fetched(host: &Host) -> usize {
    host.edge.metric("edge_link_bytes_total").await as usize / MIB
}

/// Waits for the rest of a chunk that follows a small read, and checks that no more has been fetched.
async fn wait_for_chunks_fetched(host: &Host, count: usize) {
    let fetched = eventually("the rest of the chunk arrives", async || {
        Some(chunks_fetched(host).await).filter(|fetched| *fetched >= count)
    });
    assert_eq!(fetched.await, count);
}

pub(crate) async fn reconfigure_edge(host: &mut Host, key: &str, value: impl Into<toml::Value>) {
    host.edge.stop().await;
    host.edge.configure(key, value);
    host.edge.restart().await;
}

/// Restarts the edge with other rules, which are given as a TOML array.
pub(crate) async fn set_rules(host: &mut Host, rules: &str) {
    let table: toml::Table = format!("rules = {rules}").parse().unwrap();
    reconfigure_edge(host, "edge.nova.images", table["rules"].clone()).await;
}

/// Starts a host that fetches only what is read, until its edge restarts.
pub(crate) async fn host_without_completion() -> Host {
    let mut host = Host::start(true).await;
    reconfigure_edge(&mut host, "edge.nova.completion_delay", "1h").await;
    host
}

/// Starts a host whose upstream has no manifests, like Glance. Its edge accepts the risk, and has a cache of 16 MiB.
pub(crate) async fn host_without_manifests() -> Host {
    let mut host = Host::start(true).await;
    reconfigure_upstream(&mut host, "api.chunks", false).await;
    host.edge.configure("edge.nova.allow_guest_data_loss", true);
    host.edge.configure("cache.memory", "8MiB");
    reconfigure_edge(&mut host, "cache.size", "16MiB").await;
    host
}

/// Starts a host whose upstream grants no holds, like Glance, and whose edge accepts the risk.
async fn host_without_holds() -> Host {
    let mut host = Host::start(true).await;
    reconfigure_upstream(&mut host, "api.hold_ttl", "0s").await;
    reconfigure_edge(&mut host, "edge.nova.allow_guest_data_loss", true).await;
    host
}

pub(crate) async fn reconfigure_upstream(
    host: &mut Host,
    key: &str,
    value: impl Into<toml::Value>,
) {
    host.upstream.stop().await;
    host.upstream.configure(key, value);
    host.upstream.restart().await;
}

/// Waits until `glimpse edge status` shows `text` for the image.
pub(crate) async fn wait_for_reason(host: &Host, id: &str, text: &str) {
    eventually(text, async || {
        let shown = host.edge.command(&["edge", "status"]).await.stdout;
        let has_text = |line: &str| line.contains(id) && line.contains(text);
        shown.lines().any(has_text).then_some(())
    })
    .await;
}

/// Waits until Nova's cache has no entry for the image, and checks that the edge's next updates make none.
pub(crate) async fn assert_not_offered(host: &Host, id: &str) {
    let is_absent = || host.nova.entry(id).symlink_metadata().is_err();
    eventually("the link is removed", async || is_absent().then_some(())).await;
    host.check_during_updates(4, async || assert!(is_absent(), "the image is offered"))
        .await;
}

#[tokio::test]
#[ignore = "needs FUSE and root"]
async fn unread_lazy_image_fetches_no_data() {
    let host = Host::start(true).await;
    let id = host
        .upload_to_nova_cache("lazy", "raw", &sparse_disk_data())
        .await;
    assert_eq!(chunks_fetched(&host).await, 0);
    assert!(!host.backing_file(&id).exists());

    // A lookup fetches only the chunk for the format check, and reserves nothing.
    assert!(host.nova_finds(&id).await);
    assert_eq!(chunks_fetched(&host).await, 1);
    assert!(fs::metadata(host.backing_file(&id)).unwrap().blocks() < 64);
}

#[tokio::test]
#[ignore = "needs FUSE and root"]
async fn lazy_image_becomes_sparse_file_after_reading() {
    let mut host = Host::start(true).await;
    let data = sparse_disk_data();
    reconfigure_edge(&mut host, "edge.link.prefetch_window", "0 0 29 2 *").await;
    let id = host.upload_to_nova_cache("lazy", "raw", &data).await;
    let backing = host.backing_file(&id);
    let file = begin_boot(&host, &id, &data).await;
    assert_block(&file, &data, 12 * MIB).await;
    assert_eq!(chunks_fetched(&host).await, 1);
    let waited = host.edge.metric("edge_nova_read_wait_bytes_total").await;
    assert!(waited >= MIB as f64, "the first chunk is not counted");
    let used_mib = || fs::metadata(&backing).unwrap().blocks() as usize * 512 / MIB;
    assert_eq!(used_mib(), 16, "the space for the data is reserved");

    host.complete(&id, &data).await;
    assert_eq!(
        fs::metadata(host.nova.entry(&id)).unwrap().ino(),
        fs::metadata(&backing).unwrap().ino()
    );
    assert_eq!((used_mib(), chunks_fetched(&host).await), (16, 16));
    assert_block(&file, &data, 20 * MIB).await;
    assert_eq!(host.edge.metric("edge_nova_boots_total").await, 1.0);
    assert!(host.edge.metric("edge_nova_read_wait_seconds_total").await > 0.0);
}

#[tokio::test]
#[ignore = "needs FUSE and root"]
async fn background_fill_waits_for_completion_delay() {
    let mut host = host_without_completion().await;
    let data = sparse_disk_data();
    let id = host.upload_to_nova_cache("lazy", "raw", &data).await;
    let file = open(host.nova.entry(&id)).await.unwrap();
    assert_block(&file, &data, 20 * MIB).await;
    wait_for_chunks_fetched(&host, 2).await;
    host.check_during_updates(6, async || {
        assert_eq!(chunks_fetched(&host).await, 2);
    })
    .await;

    host.edge.stop().await;
    host.edge.restart().await;
    host.complete(&id, &data).await;
}

#[tokio::test]
#[ignore = "needs FUSE and root"]
async fn fast_link_fills_image_without_delay() {
    let mut host = Host::start(true).await;
    let data = random_bytes(8 * MIB, 6);
    reconfigure_edge(&mut host, "edge.nova.completion_delay", "").await;
    let id = host.upload_to_nova_cache("lazy", "raw", &data).await;
    let file = open(host.nova.entry(&id)).await.unwrap();
    let began = Instant::now();
    // These reads let the edge measure the link.
    for chunk in [2, 5, 7] {
        assert_block(&file, &data, chunk * MIB).await;
    }
    host.complete(&id, &data).await;
    assert!(
        began.elapsed() < Duration::from_secs(14),
        "the edge kept the delay of 15 s"
    );
}

#[tokio::test]
#[ignore = "needs FUSE and root"]
async fn qcow2_file_that_needs_more_than_five_seconds_keeps_the_delay() {
    let mut host = Host::start(false).await;
    let data = Bytes::from(samples::qcow2_of_disk(&random_bytes(7 * MIB, 7)));
    host.edge.configure("edge.link.rate", "1MiB");
    reconfigure_edge(&mut host, "edge.nova.completion_delay", "").await;
    let id = host.upload_to_nova_cache("lazy", "qcow2", &data).await;
    let file = open(host.nova.entry(&id)).await.unwrap();
    assert_block(&file, &data, 5 * MIB).await;

    host.check_during_updates(8, async || {
        assert!(chunks_fetched(&host).await < 3);
    })
    .await;
}

#[tokio::test]
#[ignore = "needs FUSE and root"]
async fn sequential_reads_prefetch_only_nearby_chunks() {
    let host = host_without_completion().await;
    let data = random_bytes(32 * MIB, 3);
    let id = host.upload_to_nova_cache("lazy", "raw", &data).await;
    let file = open(host.nova.entry(&id)).await.unwrap();
    let image = host.lazy_image(&id, &data);
    // Only the start of each chunk is read, so the kernel's own read-ahead does not reach the next one.
    for chunk in 0..=8 {
        assert_block(&file, &data, chunk * MIB).await;
    }
    eventually("the next four chunks arrive", async || {
        (9..13).all(|chunk| image.has_chunk(chunk)).then_some(())
    })
    .await;
    host.check_during_updates(3, async || {
        assert_eq!((16..32).find(|chunk| image.has_chunk(*chunk)), None);
    })
    .await;
}

#[tokio::test]
#[ignore = "needs FUSE and root"]
async fn status_shows_read_waits_per_boot() {
    let host = host_without_completion().await;
    let mut newest_first = Vec::new();
    for (seed, chunks) in [(3, &[0_usize][..]), (4, &[0, 4][..])] {
        let data = random_bytes(8 * MIB, seed);
        let id = host.upload_to_nova_cache("lazy", "raw", &data).await;
        let file = open(host.nova.entry(&id)).await.unwrap();
        for chunk in chunks {
            assert_block(&file, &data, chunk * MIB).await;
        }
        // The open waits for the first chunk, and a small read for one block.
        newest_first.insert(0, (id, MIB + (chunks.len() - 1) * (64 << 10)));
    }
    // Poll, because `open` can return before the edge has added the waiting time to its status.
    let boots = eventually("each boot has waited", async || {
        let status = host.edge.admin().get("/status").await.json();
        let boots = status["edge"]["nova"]["boots"].as_array()?.clone();
        let is_recorded = boots.iter().all(|boot| boot["waited_bytes"] != 0);
        is_recorded.then_some(boots)
    })
    .await;
    assert_eq!(boots.len(), 2, "{boots:?}");
    let shown = host.edge.command(&["edge", "status"]).await.stdout;
    for (boot, (id, bytes)) in boots.iter().zip(newest_first) {
        assert_eq!(boot["image"], id);
        assert_eq!(boot["waited_bytes"], bytes);
        let seconds = boot["waited_seconds"].as_f64().unwrap();
        assert!(seconds > 0.0, "{boot}");
        let wait = format!("waited {seconds:.1} s for 1");
        let is_boot = |line: &str| line.contains(&id) && line.contains(&wait);
        assert!(shown.lines().any(is_boot), "{shown}");
    }
}

#[tokio::test]
#[ignore = "needs FUSE and root"]
async fn lazy_read_waits_through_outages() {
    let mut host = Host::start(true).await;
    let data = sparse_disk_data();
    let id = host.upload_to_nova_cache("lazy", "raw", &data).await;
    let file = begin_boot(&host, &id, &data).await;
    let reading = read(&file, 0, data.len());
    eventually("the second chunk is on its way", async || {
        (host.edge.metric("edge_link_bytes_total").await > 1.2 * MIB as f64).then_some(())
    })
    .await;
    host.edge.kill();
    host.upstream.kill();
    host.link.pause_after(u64::MAX);
    assert_block(&file, &data, 12 * MIB).await;
    host.edge.restart().await;
    host.edge
        .wait_for_metric("edge_offline", |offline| offline == 1.0)
        .await;
    assert!(!reading.is_finished());

    host.upstream.restart().await;
    assert!(reading.await.unwrap().unwrap() == data);
    host.complete(&id, &data).await;
}

#[tokio::test]
#[ignore = "needs FUSE and root"]
async fn guest_keeps_reading_deleted_image() {
    let mut host = host_without_completion().await;
    let data = sparse_disk_data();
    let id = host.upload_to_nova_cache("lazy", "raw", &data).await;
    let file = open(host.nova.entry(&id)).await.unwrap();
    host.upstream.client().remove(&id).await.expect(204);
    assert_not_offered(&host, &id).await;
    assert_block(&file, &data, 22 * MIB).await;
    wait_for_chunks_fetched(&host, 2).await;

    host.edge.kill();
    let reading = read(&file, 0, data.len());
    host.edge.restart().await;
    assert!(reading.await.unwrap().unwrap() == data);
}

#[tokio::test]
#[ignore = "needs FUSE and root"]
async fn guest_keeps_reading_after_access_is_revoked() {
    let mut host = Host::start(true).await;
    // Without authentication the edge is an admin. This rule refuses it like any other login.
    let policy = host.upstream.folder().join("policy.yaml");
    let rule = "'public':%(visibility)s and 'active':%(status)s";
    fs::write(&policy, format!("download_image: \"{rule}\"\n")).unwrap();
    reconfigure_upstream(&mut host, "auth.policy_file", policy.to_str().unwrap()).await;
    reconfigure_edge(&mut host, "edge.nova.completion_delay", "1h").await;
    for (seed, is_deactivated) in [(3, true), (4, false)] {
        let data = random_bytes(8 * MIB, seed);
        let id = host.upload_to_nova_cache("lazy", "raw", &data).await;
        let file = open(host.nova.entry(&id)).await.unwrap();
        wait_for_reason(&host, &id, "the upstream holds it for 95 h").await;
        let client = host.upstream.client();
        if is_deactivated {
            client.post_action(&id, "deactivate").await.expect(204)
        } else {
            client
                .replace(&id, "visibility", "private".into())
                .await
                .expect(200)
        };
        client.download(&id).await.expect(403);
        assert_not_offered(&host, &id).await;
        assert!(read(&file, 0, data.len()).await.unwrap().unwrap() == data);
    }
}

#[tokio::test]
#[ignore = "needs FUSE and root"]
async fn unheld_deleted_image_serves_only_already_fetched_chunks() {
    let host = host_without_holds().await;
    let data = sparse_disk_data();
    let id = host.upload_to_nova_cache("lazy", "raw", &data).await;
    let file = begin_boot(&host, &id, &data).await;
    host.edge.wait_for_log("does not hold a lazy image").await;
    wait_for_reason(&host, &id, "the upstream does not hold it").await;
    host.upstream.client().remove(&id).await.expect(204);
    host.link.pause_after(u64::MAX);
    assert!(read(&file, 22 * MIB, 4096).await.unwrap().is_err());
    assert_not_offered(&host, &id).await;
    assert_block(&file, &data, MIB - 4096).await;

    drop(file);
    host.wait_for_removal_of_files().await;
}

#[tokio::test]
#[ignore = "needs FUSE and root"]
async fn unheld_deleted_image_still_serves_cached_chunks() {
    let host = host_without_holds().await;
    let data = sparse_disk_data();
    let id = host.upload_to_nova_cache("lazy", "raw", &data).await;
    let last = 22 * MIB;
    let range = format!("bytes={last}-{last}");
    host.edge.client().range(&id, &range).await.expect(206);
    let file = begin_boot(&host, &id, &data).await;
    host.upstream.client().remove(&id).await.expect(204);
    host.link.pause_after(u64::MAX);
    assert!(read(&file, 19 * MIB, 4096).await.unwrap().is_err());
    assert_block(&file, &data, last).await;
}

#[tokio::test]
#[ignore = "needs FUSE and root"]
async fn mislabeled_lazy_qcow2_is_withdrawn() {
    let host = Host::start(true).await;
    let id = host
        .upload_to_nova_cache("lazy", "raw", &Bytes::from(samples::qcow2(1 << 30)))
        .await;
    assert!(!host.nova_finds(&id).await);
    host.edge.wait_for_log("its data is qcow2").await;
    assert_not_offered(&host, &id).await;
}

#[tokio::test]
#[ignore = "needs FUSE and root"]
async fn lazy_image_must_fit_disk_budget() {
    let mut host = Host::start(true).await;
    reconfigure_edge(&mut host, "edge.nova.budget", "10MiB").await;
    let data = sparse_disk_data();
    let too_large = host.upload_to_nova_cache("lazy", "raw", &data).await;
    let fitting = host
        .upload_to_nova_cache("lazy", "raw", &data.slice(..16 * MIB))
        .await;
    assert!(!host.nova_finds(&too_large).await);
    assert!(host.nova_finds(&fitting).await);
    assert_not_offered(&host, &too_large).await;
    assert_eq!(chunks_fetched(&host).await, 1);
}

#[tokio::test]
#[ignore = "needs FUSE and root"]
async fn unused_complete_image_is_evicted_for_budget() {
    let mut host = Host::start(true).await;
    reconfigure_edge(&mut host, "edge.nova.budget", "20MiB").await;
    let old_data = sparse_disk_data();
    let new_data = random_bytes(16 * MIB, 4);
    let old = host.upload_to_nova_cache("lazy", "raw", &old_data).await;
    let file = begin_boot(&host, &old, &old_data).await;
    host.complete(&old, &old_data).await;
    drop(file);

    let new = host.upload_to_nova_cache("lazy", "raw", &new_data).await;
    let entry = host.nova.entry(&old);
    let is_file = |path: &Path| path.symlink_metadata().is_ok_and(|found| found.is_file());
    assert!(is_file(&entry), "an offer alone evicts nothing");
    let file = begin_boot(&host, &new, &new_data).await;
    host.complete(&new, &new_data).await;
    eventually("the old image is evicted", async || {
        (!is_file(&entry)).then_some(())
    })
    .await;

    drop(file);
    host.wait_for_link(&old, true).await;
    assert!(!host.backing_file(&old).exists());
    assert!(is_file(&host.nova.entry(&new)));
}

#[tokio::test]
#[ignore = "needs FUSE and root"]
async fn second_host_prefetches_learned_boot_set() {
    const BOOT_CHUNKS: [usize; 3] = [46, 40, 43];
    let first = Host::start(true).await;
    let data = random_bytes(48 * MIB, 5);
    let id = first.upload_to_nova_cache("lazy", "raw", &data).await;
    let file = begin_boot(&first, &id, &data).await;
    // The test lets little data through to the edge, so these chunks are still missing when they are read. The edge
    // records each read for the boot set while it fetches the data.
    for chunk in BOOT_CHUNKS {
        let reading = read(&file, chunk * MIB, 4096);
        eventually("the read ends", async || {
            first.link.pause_after(MIB as u64 / 2);
            reading.is_finished().then_some(())
        })
        .await;
        reading.await.unwrap().unwrap();
    }
    first.link.pause_after(u64::MAX);
    first
        .edge
        .admin()
        .call("POST", "/boot-sets/learn")
        .send()
        .await
        .expect(200);

    let mut second = Host::start(true).await;
    let link = FaultProxy::start(first.upstream.address(), Fault::Cut, 0, 0).await;
    reconfigure_edge(&mut second, "edge.upstream", link.url()).await;
    second.wait_for_link(&id, true).await;
    // Only the first chunk and the blocks that were read fit through the link.
    link.pause_after(3 * MIB as u64 / 2);
    let file = open(second.nova.entry(&id)).await.unwrap();
    let image = second.lazy_image(&id, &data);
    assert_block(&file, &data, 0).await;
    eventually("the boot set is in the backing file", async || {
        BOOT_CHUNKS
            .iter()
            .all(|chunk| image.has_bytes(chunk * MIB, 64 << 10))
            .then_some(())
    })
    .await;
}

#[tokio::test]
#[ignore = "needs FUSE and root"]
async fn reboot_replaces_only_corrupt_chunks() {
    let mut host = Host::start(true).await;
    let data = sparse_disk_data();
    let id = host.upload_to_nova_cache("lazy", "raw", &data).await;
    let backing = host.backing_file(&id);
    drop(begin_boot(&host, &id, &data).await);
    host.edge.kill();
    // The map lists the first chunk and the zeros. Neither was synced, while other chunks did reach the disk.
    overwrite(&backing, 0, &data);
    for chunk in [0, 10, 20] {
        overwrite(&backing, (chunk * MIB + 4096) as u64, b"wrong bytes");
    }
    simulate_reboot(&backing);

    host.link.pause_after(u64::MAX);
    host.edge.restart().await;
    host.complete(&id, &data).await;
    assert!(chunks_fetched(&host).await <= 2);
}

#[tokio::test]
#[ignore = "needs FUSE and root"]
async fn chunk_damaged_while_edge_was_down_is_replaced() {
    let mut host = Host::start(true).await;
    let data = sparse_disk_data();
    let id = host.upload_to_nova_cache("lazy", "raw", &data).await;
    drop(begin_boot(&host, &id, &data).await);
    host.edge.kill();
    // The map still lists this chunk, so only reading the file back can find the damage.
    overwrite(&host.backing_file(&id), 4096, b"wrong bytes");

    host.link.pause_after(u64::MAX);
    host.edge.restart().await;
    host.complete(&id, &data).await;
}

#[tokio::test]
#[ignore = "needs FUSE and root"]
async fn lazy_image_without_manifest_fills_in_one_download() {
    let mut host = host_without_manifests().await;
    let data = random_bytes(40 * MIB, 3);
    let id = host.upload_to_nova_cache("lazy", "raw", &data).await;
    let _file = begin_boot(&host, &id, &data).await;
    host.complete(&id, &data).await;
    assert_eq!(chunks_fetched(&host).await, 40);
}

#[tokio::test]
#[ignore = "needs FUSE and root"]
async fn hash_mismatch_withdraws_lazy_image() {
    // The image is too large to be verified in the cache, from which the edge could otherwise repair the file.
    let host = host_without_manifests().await;
    let data = random_bytes(40 * MIB, 3);
    let id = host.upload_to_nova_cache("lazy", "raw", &data).await;
    let file = begin_boot(&host, &id, &data).await;
    overwrite(&host.backing_file(&id), 4096, b"wrong bytes");
    host.link.pause_after(u64::MAX);
    assert_not_offered(&host, &id).await;
    assert!(read(&file, 22 * MIB, 4096).await.unwrap().is_err());
}

#[tokio::test]
#[ignore = "needs FUSE and root"]
async fn deleted_backing_file_yields_no_wrong_data() {
    let mut host = Host::start(true).await;
    let data = sparse_disk_data();
    let id = host.upload_to_nova_cache("lazy", "raw", &data).await;
    let file = begin_boot(&host, &id, &data).await;
    host.edge.kill();
    fs::remove_file(host.backing_file(&id)).unwrap();
    host.link.pause_after(u64::MAX);
    host.edge.restart().await;
    host.complete(&id, &data).await;
    assert!(read(&file, 22 * MIB, 4096).await.unwrap().is_err());
}
