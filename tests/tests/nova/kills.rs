//! The edge and the mount are killed again and again under a guest that compares its whole lazy disk with the original.
//!
//! A kill counts only if QEMU is blocked on a chunk that the backing file lacks, before and after the kill. The next
//! kill comes after the restarted edge has delivered that chunk, so each one interrupts a different read.

use std::fs;

use bytes::Bytes;
use glimpse_tests::Random;
use rustix::process::Pid;

use crate::{
    guest::Guest,
    host::{Host, LazyImage, MIB},
    path_from_env,
    standby::kill_mount,
};

const KILLS: usize = 50;

/// The random data after the Debian disk. The boot fetches much of the disk, and enough must be missing for all kills.
const EXTRA_BYTES: usize = 192 * MIB;

/// The most bytes that cross the link between the edge's recovery and the search for the next moment to kill it.
const MAX_BYTES_BEFORE_KILL: usize = MIB / 2;

struct Comparison {
    guest: Guest,
    image: LazyImage,
    host: Host,
    /// The process that serves the guest's disk.
    mount: Pid,
}

impl Comparison {
    /// Feeds the guest until `check` returns a value.
    async fn release_data_until<T>(&mut self, check: impl Fn(&Self) -> Option<T>) -> T {
        loop {
            if let Some(value) = check(self) {
                return value;
            }
            assert!(
                self.guest.is_running(),
                "the guest ended before the last kill"
            );
            assert!(self.host.edge.is_running(), "the edge has exited");
            self.host.release_some_data(&self.guest).await;
        }
    }

    fn awaited_chunk(&self) -> Option<usize> {
        self.host.awaited_chunk(&self.guest, &self.image)
    }

    /// Kills the edge and then the mount while the guest waits for a chunk. Returns false if the chunk arrived first.
    async fn kill_and_recover(&mut self, bytes_before_kill: usize) -> bool {
        let total = self.host.link.bytes_forwarded() + bytes_before_kill as u64;
        let awaited = |this: &Self| {
            let chunk = this.awaited_chunk()?;
            if this.host.link.bytes_forwarded() >= total {
                Some(chunk)
            } else {
                None
            }
        };
        let chunk = self.release_data_until(awaited).await;
        self.host.edge.kill();
        self.mount = kill_mount(self.mount).await;
        let was_hit = !self.image.has_chunk(chunk) && self.awaited_chunk().is_some();
        self.host.edge.spawn();
        self.release_data_until(|this| this.image.has_chunk(chunk).then_some(()))
            .await;
        was_hit
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Nova, QEMU and FUSE: cargo xtask test --stage nova"]
async fn guest_survives_edge_or_mount_kills() {
    let mut random = Random::from_env("GLIMPSE_NOVA_SEED");
    let mut data = fs::read(path_from_env("GLIMPSE_DEBIAN")).unwrap();
    data.extend_from_slice(&random.bytes(EXTRA_BYTES));
    let data = Bytes::from(data);
    let host = Host::start(true).await;
    let original = host.upstream.folder().join("original.raw");
    fs::write(&original, &data).unwrap();

    host.link.pause_after(8 * MIB as u64);
    let id = host.upload_to_nova_cache("lazy", "raw", &data).await;
    let disk = host.nova.make_disk(&host.upstream, &id).await;
    assert!(!disk.was_downloaded);
    let image = host.lazy_image(&id, &data);
    let guest = Guest::boot(&disk, &["compare", original.to_str().unwrap()]);
    let mount = host.mount_pid();
    let mut run = Comparison {
        guest,
        image,
        host,
        mount,
    };
    run.release_data_until(|run| {
        run.guest
            .console()
            .contains("guest is comparing")
            .then_some(())
    })
    .await;

    // The steps of an upgrade come first. The guest stays with the old mount.
    run.host.edge.stop().await;
    run.host.restart_mount().await;
    run.host.edge.spawn();

    let mut hits = 0;
    let mut kills = 0;
    while hits < KILLS {
        hits += usize::from(
            run.kill_and_recover(random.below(MAX_BYTES_BEFORE_KILL))
                .await,
        );
        kills += 1;
    }
    let missing = (0..data.len() / MIB)
        .filter(|chunk| !run.image.has_chunk(*chunk))
        .count();
    println!("{hits} of {kills} kills hit a waiting guest, and {missing} chunks are still missing");
    assert!(missing > 0, "the image was complete before the last kill");

    run.host.link.pause_after(u64::MAX);
    run.guest.finish().await;
    let compared = format!("guest compared {} bytes", data.len());
    assert!(run.guest.console().contains(&compared));
    run.host.complete(&id, &data).await;
}
