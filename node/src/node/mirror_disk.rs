//! Finds out whether a node on a database can write to its data directory.
//!
//! With Raft, the log shows such a fault. With a database, changes and uploads still succeed, but the node keeps no new
//! manifest, and can stage no data there.

use std::{
    io::{self, Write as _},
    time::Duration,
};

use glimpse_base::concurrency::spawn_blocking;
use glimpse_data::plane::DataPlane;
use glimpse_http::faults::FaultKind;
use rustix::io::Errno;
use tokio::time::{sleep, timeout};

/// The pause between test writes.
const INTERVAL: Duration = Duration::from_secs(2);
/// The disk counts as hung if a test write takes longer.
const WRITE_TIMEOUT: Duration = Duration::from_secs(10);
/// The size of a test write. A file system may keep less than a block in the inode, even if it is full.
const WRITE_BYTES: usize = 4096;

/// Records a fault of the registry for as long as the manifest directory refuses writes or hangs. Never returns.
pub(super) async fn watch(plane: &DataPlane) {
    let set_fault = |cause: Option<String>| plane.faults().set(FaultKind::Registry, "", cause);
    loop {
        // The file has no name and is not synced, so it leaves nothing behind and does not wait for a busy disk.
        let directory = plane.config.node.data_dir.join("manifests");
        let mut writing = spawn_blocking(move || {
            tempfile::tempfile_in(directory).and_then(|mut file| file.write_all(&[0; WRITE_BYTES]))
        });

        if let Ok(joined) = timeout(WRITE_TIMEOUT, &mut writing).await {
            let error = joined.ok().and_then(Result::err);
            if !error.as_ref().is_some_and(is_out_of_descriptors) {
                set_fault(
                    error.map(|error| format!("the manifest directory cannot be written: {error}")),
                );
            }
        } else {
            set_fault(Some("the manifest directory is hung".to_owned()));
            // Another attempt would leave another thread stuck.
            drop(writing.await);
        }
        sleep(INTERVAL).await;
    }
}

/// Such an error says nothing about the disk, so it neither begins nor ends a fault.
fn is_out_of_descriptors(error: &io::Error) -> bool {
    matches!(
        Errno::from_io_error(error),
        Some(Errno::MFILE | Errno::NFILE)
    )
}

#[cfg(test)]
mod tests {
    use glimpse_data::testing::Fixture;

    use super::*;

    #[tokio::test]
    async fn unwritable_manifest_directory_is_a_fault() {
        let data_dir = tempfile::tempdir().unwrap();
        std::fs::create_dir(data_dir.path().join("registry")).unwrap();
        std::fs::write(data_dir.path().join("manifests"), "not a directory").unwrap();
        let fixture = Fixture::with(|config| config.node.data_dir = data_dir.path().to_owned());
        let plane: &DataPlane = &fixture.services;

        let noticed = async {
            while plane.faults().list().is_empty() {
                sleep(Duration::from_millis(10)).await;
            }
        };
        tokio::select! {
            () = watch(plane) => {}
            noticed = timeout(WRITE_TIMEOUT, noticed) => noticed.unwrap(),
        }

        assert!(plane.faults().list()[0].cause.contains("cannot be written"));
    }

    #[test]
    fn only_a_lack_of_descriptors_excuses_the_disk() {
        let errors = [Errno::MFILE, Errno::NFILE, Errno::NOSPC, Errno::ROFS];
        let excused = errors.map(|error| is_out_of_descriptors(&error.into()));
        assert_eq!(excused, [true, true, false, false]);
    }
}
