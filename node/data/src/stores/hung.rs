//! Finds the directories that hang at startup, so that the node can start without touching them.

use std::{
    path::PathBuf,
    sync::mpsc,
    thread,
    time::{Duration, Instant},
};

use glimpse_config::{Config, StoreConfig};
use glimpse_store::file::MARKER;

/// How long the start waits for all directories together. It leaves time for a disk to spin up.
const START_TIMEOUT: Duration = Duration::from_secs(10);

/// Returns the directories of file stores that do not respond. Each keeps one thread until it does. Blocks.
pub fn find_hung_directories(config: &Config) -> Vec<PathBuf> {
    let mut pending = Vec::new();
    for (path, _) in config
        .stores
        .iter()
        .flat_map(StoreConfig::weighted_directories)
    {
        let (running, ended) = mpsc::channel::<()>();
        let directory = path.to_owned();
        // Errors are reported when the store is opened. Without a thread, the directory counts as responding.
        drop(thread::Builder::new().spawn(move || {
            let _ = rustix::fs::statfs(&directory);
            drop(std::fs::read(directory.join(MARKER)));
            drop(running);
        }));
        pending.push((path, ended));
    }

    let deadline = Instant::now() + START_TIMEOUT;
    pending.retain(|(_, ended)| {
        let left = deadline.saturating_duration_since(Instant::now());
        ended.recv_timeout(left) == Err(mpsc::RecvTimeoutError::Timeout)
    });
    pending.iter().map(|(path, _)| path.to_path_buf()).collect()
}
