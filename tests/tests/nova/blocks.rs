//! Lazy images are fetched in units that are smaller than a chunk: blocks for guests' reads, and ranges for qcow2 tables.

use std::{fs, os::unix::fs::FileExt as _};

use bytes::Bytes;
use glimpse_tests::{eventually, random_bytes};
use tempfile::TempDir;

use crate::{
    converted::qemu_img,
    host::{Host, MIB},
    lazy::{
        assert_block, host_without_completion, open, overwrite, read, reconfigure_edge,
        simulate_reboot,
    },
    mount::open_direct,
    qcow2::{compressible_data, to_qcow2},
};

pub(crate) async fn link_bytes(host: &Host) -> usize {
    host.edge.metric("edge_link_bytes_total").await as usize
}

/// Starts a host on which the rest of a chunk arrives long after its first block.
async fn host_with_slow_link() -> Host {
    let mut host = Host::start(true).await;
    host.edge.configure("edge.nova.completion_delay", "1h");
    reconfigure_edge(&mut host, "edge.link.rate", "1MiB").await;
    host
}

#[tokio::test]
#[ignore = "needs qemu-img, FUSE and root"]
async fn small_read_does_not_wait_for_the_rest_of_its_chunk() {
    let check = async |format: &str, image: &Bytes, disk: &Bytes| {
        let host = host_with_slow_link().await;
        let id = host.upload_to_nova_cache("lazy", format, image).await;
        let file = open(host.nova.entry(&id)).await.unwrap();

        let mut waits = Vec::new();
        for chunk in [12, 6] {
            let before = link_bytes(&host).await;
            assert_block(&file, disk, chunk * MIB + MIB / 2).await;
            waits.push(link_bytes(&host).await - before);
            eventually("the rest of the chunk follows", async || {
                (link_bytes(&host).await - before >= MIB).then_some(())
            })
            .await;
        }
        // A busy machine may delay one of the measurements.
        assert!(
            waits.iter().any(|bytes| *bytes <= 320 << 10),
            "{format}: {waits:?}"
        );
    };
    let raw = random_bytes(16 * MIB, 1);
    let disk = Bytes::from(compressible_data(16 * MIB, 2));
    let qcow2 = to_qcow2(&disk, "-c");
    tokio::join!(check("raw", &raw, &raw), check("qcow2", &qcow2, &disk));
}

#[tokio::test]
#[ignore = "needs FUSE and root"]
async fn small_read_does_not_wait_for_a_background_fetch_of_its_chunk() {
    let mut host = Host::start(true).await;
    reconfigure_edge(&mut host, "edge.link.rate", "256KiB").await;
    let data = random_bytes(8 * MIB, 5);
    let id = host.upload_to_nova_cache("lazy", "raw", &data).await;
    let _file = open(host.nova.entry(&id)).await.unwrap();
    let file = open_direct(&host.nova.entry(&id));
    eventually("the second chunk begins to arrive", async || {
        (link_bytes(&host).await > MIB + (32 << 10)).then_some(())
    })
    .await;

    assert_block(&file, &data, MIB + MIB / 2).await;

    let fetched = link_bytes(&host).await;
    assert!(fetched < 2 * MIB, "{fetched}");
}

#[tokio::test]
#[ignore = "needs FUSE and root"]
async fn partly_filled_chunk_survives_edge_kill_but_not_reboot() {
    let mut host = host_with_slow_link().await;
    let data = random_bytes(8 * MIB, 3);
    let id = host.upload_to_nova_cache("lazy", "raw", &data).await;
    let _file = open(host.nova.entry(&id)).await.unwrap();
    let file = open_direct(&host.nova.entry(&id));
    assert_block(&file, &data, 5 * MIB).await;
    host.edge.kill();
    assert!(!host.lazy_image(&id, &data).has_chunk(5));

    // The block needs no edge. The next one waits for it, and is not served as a hole.
    assert_block(&file, &data, 5 * MIB + 8192).await;
    let next = 5 * MIB + (64 << 10);
    let reading = read(&file, next, 4096);
    host.edge.restart().await;
    assert!(reading.await.unwrap().unwrap() == data[next..][..4096]);
    host.edge.kill();

    let backing = host.backing_file(&id);
    overwrite(&backing, next as u64, b"wrong bytes");
    simulate_reboot(&backing);
    host.edge.configure("edge.link.rate", "1GiB");
    host.edge.restart().await;
    assert_block(&file, &data, next).await;
    host.complete(&id, &data).await;
}

#[tokio::test]
#[ignore = "needs qemu-img, FUSE and root"]
async fn scattered_qcow2_tables_are_fetched_once_and_kept() {
    // With clusters of 4 KiB, each 2 MiB of the disk has a table, which is stored in front of its data.
    let folder = TempDir::new().unwrap();
    let raw = fs::File::create(folder.path().join("raw")).unwrap();
    raw.set_len(256 * MIB as u64).unwrap();
    let data = random_bytes(MIB, 4);
    for place in 0..16 {
        raw.write_all_at(&data, place * 16 * MIB as u64).unwrap();
    }
    qemu_img(
        folder.path(),
        "convert -f raw -O qcow2 -o cluster_size=4k raw qcow2",
    );
    let image = Bytes::from(fs::read(folder.path().join("qcow2")).unwrap());

    let mut host = host_without_completion().await;
    let id = host.upload_to_nova_cache("lazy", "qcow2", &image).await;
    let entry = host.nova.entry(&id);
    let _file = open(entry.clone()).await.unwrap();
    // The disk's first chunk needs two source chunks, and each of the other tables at most 16 KiB.
    let fetched = link_bytes(&host).await;
    assert!(fetched < 2 * MIB + 24 * (16 << 10), "{fetched}");

    // After a reboot, only the tables in the translation file show that the first chunk is intact.
    host.edge.kill();
    host.upstream.kill();
    simulate_reboot(&host.backing_file(&id));
    fs::remove_dir_all(host.edge.folder().join("data/cache")).unwrap();
    let instance = host.nova.instances().join("instance");
    fs::create_dir(&instance).unwrap();
    let create = format!("create -f qcow2 -u -F raw -b {} disk 256M", entry.display());
    qemu_img(&instance, &create);
    host.edge.restart().await;
    assert_block(&open(entry).await.unwrap(), &data, MIB / 2).await;
}
