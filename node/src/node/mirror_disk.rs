//! Finds out whether a node on a database can write to its data directory.
//!
//! With Raft, the log shows such a fault. With a database, changes still succeed, but every upload fails, because its
//! manifest cannot be saved.

use std::{io::Write as _, time::Duration};

use glimpse_base::concurrency::spawn_blocking;
use glimpse_data::plane::DataPlane;
use glimpse_http::faults::FaultKind;
use tokio::time::{sleep, timeout};

/// The pause between test writes.
const INTERVAL: Duration = Duration::from_secs(2);
/// The disk counts as hung if a test write takes longer.
const WRITE_TIMEOUT: Duration = Duration::from_secs(10);
/// The size of a test write. A file system may keep less than a block in the inode, even if it is full.
const WRITE_BYTES: usize = 4096;

/// Records a fault of the registry for as long as the data directory refuses writes or hangs. Never returns.
pub(super) async fn watch(plane: &DataPlane) {
    let set_fault = |cause: Option<String>| plane.faults().set(FaultKind::Registry, "", cause);
    loop {
        // The file has no name and is not synced, so it leaves nothing behind and does not wait for a busy disk.
        let directory = plane.config.node.data_dir.join("registry");
        let mut writing = spawn_blocking(move || {
            tempfile::tempfile_in(directory).and_then(|mut file| file.write_all(&[0; WRITE_BYTES]))
        });

        if let Ok(joined) = timeout(WRITE_TIMEOUT, &mut writing).await {
            let error = joined.ok().and_then(Result::err);
            set_fault(error.map(|it| format!("the registry's disk cannot be written: {it}")));
        } else {
            set_fault(Some("the registry's disk is hung".to_owned()));
            // Another attempt would leave another thread stuck.
            drop(writing.await);
        }
        sleep(INTERVAL).await;
    }
}
