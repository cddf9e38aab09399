//! Measures the free space of the file systems that a node or an edge writes to.

use std::{io, os::unix::fs::MetadataExt as _, path::Path};

use prometheus_client::encoding::EncodeLabelSet;

use super::Metrics;

/// The label of metrics about a file system.
#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
pub struct DiskLabel {
    /// The first of the configured directories that are on the file system.
    pub path: String,
}

impl Metrics {
    /// Measures each file system once, so that one full disk raises one alert. The first directory must be the data
    /// directory, on whose file system `keep_free` bytes are reserved. Blocks on disk I/O.
    pub fn observe_disks(&self, directories: &[&Path], keep_free: u64) {
        let mut devices = Vec::new();
        for (index, directory) in directories.iter().enumerate() {
            if directories[..index].contains(directory) {
                continue;
            }
            // The encoder does not escape label values.
            let path = directory.to_string_lossy().replace(['"', '\\', '\n'], "_");
            let label = DiskLabel { path };
            let families = [&self.disk_free, &self.disk_size, &self.disk_reserved];
            match measure(directory) {
                Ok((device, free, size)) if !devices.contains(&device) => {
                    devices.push(device);
                    let reserved = if index == 0 { keep_free } else { 0 };
                    for (family, bytes) in families.into_iter().zip([free, size, reserved]) {
                        let bytes = i64::try_from(bytes).unwrap_or(i64::MAX);
                        family.get_or_create(&label).set(bytes);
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
fn measure(directory: &Path) -> io::Result<(u64, u64, u64)> {
    let system = rustix::fs::statvfs(directory)?;
    let bytes = |blocks: u64| blocks.saturating_mul(system.f_frsize);
    let device = directory.metadata()?.dev();
    Ok((device, bytes(system.f_bavail), bytes(system.f_blocks)))
}
