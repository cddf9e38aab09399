//! What reads through the mount leave in the host's page cache.

use std::{path::Path, process::Command};

use glimpse_tests::{eventually, random_bytes};

use crate::{
    host::{Host, MIB},
    lazy::read,
    mount::open_direct,
};

/// Returns how much of a file is in the page cache.
pub(crate) fn cached_bytes(path: &Path) -> usize {
    let mut fincore = Command::new("fincore");
    fincore.args(["--bytes", "--noheadings", "--output=RES"]);
    let output = fincore.arg(path).output().unwrap();
    let text = String::from_utf8(output.stdout).unwrap();
    text.trim().parse().unwrap()
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs FUSE, root, fincore and a file system with direct I/O"]
async fn completed_image_is_read_past_page_cache() {
    let mut host = Host::start(true).await;
    let data = random_bytes(16 * MIB + 100, 1);
    let id = host.upload_to_nova_cache("lazy", "raw", &data).await;
    let file = open_direct(&host.nova.entry(&id));
    host.complete(&id, &data).await;
    let cached_bytes = || cached_bytes(&host.nova.entry(&id));
    let assert_read = async |offset: usize, length: usize| {
        let found = read(&file, offset, length).await.unwrap().unwrap();
        assert!(found == data[offset..][..length], "wrong data at {offset}");
    };

    assert_read(0, MIB / 2).await;
    eventually("the pages are dropped", async || {
        (cached_bytes() == 0).then_some(())
    })
    .await;
    for length in [MIB / 2, 64 << 10] {
        assert_read(0, MIB / 2).await;
        for offset in (MIB / 2..16 * MIB).step_by(length) {
            assert_read(offset, length).await;
        }
    }
    assert_eq!(cached_bytes(), 0);

    // Direct I/O refuses these.
    assert_read(7, MIB).await;
    assert_read(15 * MIB, MIB + 100).await;
    for offset in (15 * MIB..data.len()).step_by(96 << 10) {
        assert_read(offset, (data.len() - offset).min(96 << 10)).await;
    }
}
