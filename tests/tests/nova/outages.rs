//! What Nova's own process and the operator see of a lazy image while the edge or its link is down.

use std::{fs, io::ErrorKind};

use glimpse_tests::{Signal, eventually, random_bytes};
use tokio::process::Command;

use crate::{
    host::{Host, MIB},
    lazy::{
        assert_block, assert_not_offered, chunks_fetched, host_without_manifests, open, read,
        reconfigure_edge, wait_for_reason,
    },
};

#[tokio::test]
#[ignore = "needs FUSE and root"]
async fn killed_edge_hides_unused_lazy_images() {
    let mut host = Host::start(true).await;
    reconfigure_edge(&mut host, "edge.nova.completion_delay", "1h").await;
    let data = random_bytes(8 * MIB, 1);
    let used = host
        .nova
        .entry(&host.upload_to_nova_cache("lazy", "raw", &data).await);
    let unused = host
        .nova
        .entry(&host.upload_to_nova_cache("lazy", "raw", &data).await);
    assert_block(&open(used.clone()).await.unwrap(), &data, 0).await;
    host.edge.kill();
    eventually("the unused image is hidden", async || {
        (!unused.exists()).then_some(())
    })
    .await;
    assert_block(&open(used).await.unwrap(), &data, 0).await;

    host.edge.restart().await;
    eventually("the image is back", async || unused.exists().then_some(())).await;
}

#[tokio::test]
#[ignore = "needs FUSE and root"]
async fn first_open_fails_when_edge_is_unresponsive() {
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
        let opening = tokio::spawn(open(host.nova.entry(&first)));
        eventually("the open ends", async || {
            opening.is_finished().then_some(())
        })
        .await;
        assert!(opening.await.unwrap().is_err());
        // The next boot does not wait again.
        let error = open(host.nova.entry(&second)).await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::NotFound);
    };
    tokio::join!(check(true), check(false));
}

#[tokio::test]
#[ignore = "needs FUSE and root"]
async fn first_open_waits_for_slow_link() {
    let host = Host::start(true).await;
    let data = random_bytes(4 * MIB, 3);
    let id = host.upload_to_nova_cache("lazy", "raw", &data).await;
    host.link.pause_after(0);
    let opening = tokio::spawn(open(host.nova.entry(&id)));
    // At this rate the first chunk takes twice as long as a silent link may.
    let mut ticks = tokio::time::interval(std::time::Duration::from_millis(500));
    while !opening.is_finished() {
        ticks.tick().await;
        host.link.pause_after(32 << 10);
    }
    assert_block(&opening.await.unwrap().unwrap(), &data, 0).await;
}

#[tokio::test]
#[ignore = "needs FUSE and root"]
async fn reading_first_chunk_does_not_wait_for_second() {
    let mut host = Host::start(true).await;
    reconfigure_edge(&mut host, "edge.nova.completion_delay", "1h").await;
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
    let mut host = Host::start(true).await;
    reconfigure_edge(&mut host, "edge.nova.completion_delay", "1h").await;
    let data = random_bytes(8 * MIB, 5);
    let id = host.upload_to_nova_cache("lazy", "raw", &data).await;
    let file = open(host.nova.entry(&id)).await.unwrap();
    let wait_for = async |host: &Host, is_waiting: bool| {
        eventually("the metric follows", async || {
            let seconds = host
                .edge
                .metric("edge_nova_longest_read_wait_seconds")
                .await;
            ((seconds > 0.0) == is_waiting).then_some(())
        })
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
    fs::metadata(host.nova.entry(&id)).unwrap();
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
        .upload_to_nova_cache("lazy", "raw", &random_bytes(MIB, 7))
        .await;
    reconfigure_edge(&mut host, "edge.unverified", "hold").await;
    let later = host.upload("lazy", "raw", &random_bytes(MIB, 8)).await;
    for id in [earlier, later] {
        wait_for_reason(&host, &id, "edge.unverified").await;
        assert_not_offered(&host, &id).await;
    }
}
