//! Measures the free space of the file systems that a node or an edge writes to.

use std::{
    io,
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use glimpse_base::{
    disk_space::DiskSpace,
    metrics::{Family, Gauge, label_value, set_gauge},
};
use prometheus_client::encoding::EncodeLabelSet;
use tokio::sync::Semaphore;

/// The longest that a scrape waits for the disks.
const TIMEOUT: Duration = Duration::from_secs(1);

/// Allows one measurement at a time, so that a hung disk blocks one thread rather than one per scrape.
static LIMITER: Semaphore = Semaphore::const_new(1);

glimpse_base::metrics! {
    /// The metrics of the file systems.
    pub struct DiskMetrics {
        disk_free: Family<DiskLabel, Gauge> = "disk_free_bytes",
            "Free space of each file system that holds the data directory or a file store";
        disk_size: Family<DiskLabel, Gauge> = "disk_size_bytes",
            "Size of each file system that holds the data directory or a file store";
        disk_reserved: Family<DiskLabel, Gauge> = "disk_reserved_bytes",
            "Free space that uploads leave unused: node.keep_free on the file system of a node's data directory, \
             otherwise 0";
    }
}

/// The label of metrics about a file system.
#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
pub struct DiskLabel {
    /// The first of the configured directories that are on the file system.
    pub path: String,
}

impl DiskMetrics {
    /// Measures each file system once, so that one full disk raises one alert. The first directory must be the data
    /// directory, on whose file system `keep_free` bytes are reserved. A hung disk leaves the metrics as they are.
    pub async fn observe(self: Arc<Self>, directories: Vec<PathBuf>, keep_free: u64) {
        let observe = async move {
            let permit = LIMITER.acquire().await;
            glimpse_base::concurrency::spawn_blocking(move || {
                self.measure_disks(&directories, keep_free);
                drop(permit);
            })
            .await
        };
        drop(tokio::time::timeout(TIMEOUT, observe).await);
    }

    fn measure_disks(&self, directories: &[PathBuf], keep_free: u64) {
        let mut devices = Vec::new();
        for (index, directory) in directories.iter().enumerate() {
            if directories[..index].contains(directory) {
                continue;
            }
            let path = label_value(&directory.to_string_lossy());
            let label = DiskLabel { path };
            let families = [&self.disk_free, &self.disk_size, &self.disk_reserved];
            match measure_file_system(directory) {
                Ok((device, free, size)) if !devices.contains(&device) => {
                    devices.push(device);
                    let reserved = if index == 0 { keep_free } else { 0 };
                    for (family, bytes) in families.into_iter().zip([free, size, reserved]) {
                        set_gauge(&family.get_or_create(&label), bytes);
                    }
                }
                _ => {
                    for family in families {
                        family.remove(&label);
                    }
                }
            }
        }
    }
}

/// Returns the device, the free bytes and the size of a directory's file system.
fn measure_file_system(directory: &Path) -> io::Result<(u64, u64, u64)> {
    let space = DiskSpace::of(directory)?;
    Ok((directory.metadata()?.dev(), space.free, space.total))
}

#[cfg(test)]
mod tests {
    use glimpse_base::metrics::Metrics;

    use super::*;

    #[tokio::test]
    async fn hung_disk_does_not_block_scrape() {
        let metrics = Metrics::default();
        let disks = metrics.group::<DiskMetrics>();
        let temp = tempfile::tempdir().unwrap();
        let directories = vec![temp.path().to_owned(), temp.path().join("images")];
        std::fs::create_dir(&directories[1]).unwrap();
        let count_series = || metrics.encode().matches("\ndisk_free_bytes{").count();
        let hung = LIMITER.acquire().await.unwrap();
        Arc::clone(&disks).observe(directories.clone(), 0).await;
        assert_eq!(count_series(), 0);
        drop(hung);
        disks.measure_disks(&directories, 0);
        assert_eq!(count_series(), 1);
    }
}
