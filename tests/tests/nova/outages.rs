//! What Nova's own process and the operator see of a lazy image while the edge or its link is down.

use std::io::ErrorKind;

use bytes::Bytes;
use glimpse_tests::{Signal, eventually, random_bytes};
use tokio::process::Command;

use crate::{
    host::{Host, MIB},
    lazy::{
        assert_block, assert_not_offered, chunks_fetched, host_without_completion,
        host_without_manifests, open, read, reconfigure_edge, wait_for_reason,
    },
    qcow2::to_qcow2,
};

#[tokio::test]
#[ignore = "needs FUSE and root"]
async fn killed_edge_hides_unused_lazy_images() {
    let mut host = host_without_completion().await;
    let data = random_bytes(8 * MIB, 1);
    let used = host
        .nova
        .entry(&host.upload_to_nova_cache("lazy", "raw", &data).await);
    let unused = host.upload_to_nova_cache("lazy", "raw", &data).await;
    assert_block(&open(used.clone()).await.unwrap(), &data, 0).await;
    assert!(host.nova_finds(&unused).await);
    host.edge.kill();
    eventually("the unused image is hidden", async || {
        (!host.nova_finds(&unused).await).then_some(())
    })
    .await;
    assert_block(&open(used).await.unwrap(), &data, 0).await;

    host.edge.restart().await;
    eventually("the image is back", async || {
        host.nova_finds(&unused).await.then_some(())
    })
    .await;
}

#[tokio::test]
#[ignore = "needs FUSE and root"]
async fn nova_finds_no_entry_when_edge_is_unresponsive() {
    let check = async |is_frozen: bool| {
        let host = Host::start(true).await;
        let data = random_bytes(4 * MIB, 2);
        let first = host.upload_to_nova_cache("lazy", "raw", &data).await;
        let second = host.upload_to_nova_cache("lazy", "raw", &data).await;
        if is_frozen {
            host.edge.signal(Signal::STOP);
        } else {
            host.link.pause_after(0);
        }
        assert!(!host.nova_finds(&first).await);
        // The next boot waits only briefly.
        let error = open(host.nova.entry(&second)).await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::NotFound);
    };
    tokio::join!(check(true), check(false));
}

#[tokio::test]
#[ignore = "needs FUSE and root"]
async fn timeout_of_one_image_does_not_hide_the_others() {
    let host = Host::start(true).await;
    let data = random_bytes(4 * MIB, 14);
    let first = host.upload_to_nova_cache("lazy", "raw", &data).await;
    let second = host.upload_to_nova_cache("lazy", "raw", &data).await;
    host.edge.signal(Signal::STOP);
    assert!(!host.nova_finds(&first).await);
    host.edge.signal(Signal::CONT);

    eventually("Nova finds the other image", async || {
        host.nova_finds(&second).await.then_some(())
    })
    .await;
    // The first is still hidden, so the other has not merely outlasted a common pause.
    assert!(!host.nova_finds(&first).await);
    assert_block(&open(host.nova.entry(&second)).await.unwrap(), &data, 0).await;
}

/// Offers a lazy image on an edge that notices a silent link before an open times out, but withdraws no offer.
async fn offer_until_outage(host: &mut Host, format: &str, data: &Bytes) -> String {
    let id = host.upload("lazy", format, data).await;
    host.edge.configure("edge.nova.poll_interval", "1h");
    reconfigure_edge(host, "edge.health_timeout", "3s").await;
    host.wait_for_link(&id, true).await;
    id
}

#[tokio::test]
#[ignore = "needs qemu-img, FUSE and root"]
async fn nova_finds_no_entry_on_silent_link_with_first_chunk_cached() {
    let check = async |mut host: Host, format, data| {
        let id = offer_until_outage(&mut host, format, data).await;
        host.edge.client().range(&id, "bytes=0-0").await.expect(206);
        host.link.pause_after(0);
        assert!(!host.nova_finds(&id).await);
    };
    let raw = random_bytes(12 * MIB, 12);
    let qcow2 = to_qcow2(&raw, "-c");
    // By default, this edge would fetch the whole image for the range.
    let mut unverified = host_without_manifests().await;
    reconfigure_edge(&mut unverified, "edge.unverified", "serve").await;
    tokio::join!(
        check(Host::start(true).await, "qcow2", &qcow2),
        check(Host::start(true).await, "raw", &raw),
        check(unverified, "raw", &raw),
    );
}

#[tokio::test]
#[ignore = "needs FUSE and root"]
async fn fully_cached_image_opens_on_silent_link() {
    let mut host = Host::start(true).await;
    let data = random_bytes(4 * MIB, 13);
    let id = offer_until_outage(&mut host, "raw", &data).await;
    host.edge.client().download(&id).await.expect(200);
    host.link.pause_after(0);
    let file = open(host.nova.entry(&id)).await.unwrap();
    assert!(read(&file, 0, data.len()).await.unwrap().unwrap() == data);
}

#[tokio::test]
#[ignore = "needs FUSE and root"]
async fn first_open_waits_for_slow_link() {
    let host = Host::start(true).await;
    let data = random_bytes(4 * MIB, 3);
    let id = host.upload_to_nova_cache("lazy", "raw", &data).await;
    host.link.pause_after(0);
    let opening = tokio::spawn(open(host.nova.entry(&id)));
    // At this rate the first chunk takes longer than a silent link may.
    let mut ticks = tokio::time::interval(std::time::Duration::from_millis(500));
    while !opening.is_finished() {
        ticks.tick().await;
        host.link.pause_after(48 << 10);
    }
    assert_block(&opening.await.unwrap().unwrap(), &data, 0).await;
}

#[tokio::test]
#[ignore = "needs FUSE and root"]
async fn reading_first_chunk_does_not_wait_for_second() {
    let mut host = host_without_completion().await;
    let data = random_bytes(8 * MIB, 4);
    let id = host.upload_to_nova_cache("lazy", "raw", &data).await;
    let file = open(host.nova.entry(&id)).await.unwrap();
    host.edge.kill();
    // With its start in the page cache, the kernel's read-ahead is not aligned to chunks.
    assert_block(&file, &data, 0).await;
    let reading = read(&file, 0, MIB);
    eventually("the read ends", async || {
        reading.is_finished().then_some(())
    })
    .await;
    assert!(reading.await.unwrap().unwrap() == data[..MIB]);
    let rest = read(&file, MIB - 4096, MIB);
    host.edge.restart().await;
    assert!(rest.await.unwrap().unwrap() == data[MIB - 4096..][..MIB]);
}

#[tokio::test]
#[ignore = "needs FUSE and root"]
async fn waiting_read_appears_in_metric() {
    let mut host = host_without_completion().await;
    let data = random_bytes(8 * MIB, 5);
    let id = host.upload_to_nova_cache("lazy", "raw", &data).await;
    let file = open(host.nova.entry(&id)).await.unwrap();
    let wait_for = async |host: &Host, is_waiting: bool| {
        let metric = "edge_nova_longest_read_wait_seconds";
        host.edge
            .wait_for_metric(metric, |seconds| (seconds > 0.0) == is_waiting)
            .await;
    };
    host.upstream.kill();
    let reading = read(&file, 6 * MIB, 4096);
    wait_for(&host, true).await;
    host.edge.kill();
    host.edge.restart().await;
    wait_for(&host, true).await;
    host.upstream.restart().await;
    reading.await.unwrap().unwrap();
    wait_for(&host, false).await;
}

#[tokio::test]
#[ignore = "needs FUSE and root"]
async fn touching_lazy_image_triggers_full_download() {
    let mut host = Host::start(true).await;
    let data = random_bytes(4 * MIB, 6);
    let id = host.upload_to_nova_cache("lazy", "raw", &data).await;
    assert_eq!(chunks_fetched(&host).await, 0);
    // As Nova does for `openstack aggregate cache image`, this sets the time without opening the file.
    let touch = Command::new("touch")
        .arg("--no-create")
        .arg(host.nova.entry(&id))
        .status()
        .await;
    assert!(touch.unwrap().success());
    host.complete(&id, &data).await;
}

#[tokio::test]
#[ignore = "needs FUSE and root"]
async fn strict_edge_offers_no_unverifiable_lazy_image() {
    let mut host = host_without_manifests().await;
    let earlier = host
        .upload_to_nova_cache("lazy", "raw", &random_bytes(4 * MIB, 7))
        .await;
    assert!(host.nova_finds(&earlier).await);
    reconfigure_edge(&mut host, "edge.unverified", "hold").await;
    let later = host
        .upload_to_nova_cache("lazy", "raw", &random_bytes(MIB, 8))
        .await;
    assert!(!host.nova_finds(&later).await);
    for id in [earlier, later] {
        wait_for_reason(&host, &id, "edge.unverified").await;
        assert_not_offered(&host, &id).await;
    }
}
