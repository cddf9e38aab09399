//! Measures the size and the free space of a file system.

use std::{io, path::Path};

use rustix::fs::{StatVfsMountFlags, statvfs};

/// The space on a file system.
#[derive(Debug, Clone, Copy)]
pub struct DiskSpace {
    /// The bytes that an unprivileged user can still write.
    pub free: u64,
    /// The size in bytes. Some file systems report 0.
    pub total: u64,
    /// Whether the file system is mounted read-only.
    pub is_read_only: bool,
}

impl DiskSpace {
    /// Measures the file system of `path`. Blocks on disk I/O.
    pub fn of(path: &Path) -> io::Result<Self> {
        let system = statvfs(path)?;
        Ok(Self {
            free: system.f_bavail.saturating_mul(system.f_frsize),
            total: system.f_blocks.saturating_mul(system.f_frsize),
            is_read_only: system.f_flag.contains(StatVfsMountFlags::RDONLY),
        })
    }
}
