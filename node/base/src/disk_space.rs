//! Measures the size and the free space of a file system, says how much of it a default limit may take, and tells whether
//! machines can share it.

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

/// Returns the limit, in bytes, for a use of disk space that the operator has not limited. The use already takes `used`
/// bytes of a disk of `total` bytes, which has `free` bytes left.
///
/// The limit is at least `minimum`. Databases, logs and guests share these disks, so beyond that it is half of what would
/// be free without this use, and leaves a fifth of the disk free.
pub fn default_space_limit(minimum: u64, used: u64, free: u64, total: u64) -> u64 {
    let available = free.saturating_add(used);
    let above_reserve = available.saturating_sub(total / 5);
    minimum.max(above_reserve.min(available / 2))
}

/// The statfs(2) types of the file systems that several machines can mount.
const NETWORK_FILE_SYSTEMS: [u32; 15] = [
    0x0000_6969, // NFS
    0x0000_517b, // SMB
    0xfe53_4d42, // SMB2
    0xff53_4d42, // CIFS
    0x00c3_6400, // CephFS
    0x6573_5546, // FUSE, which GlusterFS uses
    0x0bd0_0bd0, // Lustre
    0x4750_4653, // GPFS
    0x5346_414f, // OpenAFS
    0x6b41_4653, // kAFS
    0x0102_1997, // 9p
    0x1983_0326, // BeeGFS
    0x2003_0528, // OrangeFS
    0x0116_1970, // GFS2
    0x7461_636f, // OCFS2
];

/// Returns true if `path` is on a network or cluster file system. Blocks on disk I/O.
pub fn is_on_network_file_system(path: &Path) -> io::Result<bool> {
    Ok(NETWORK_FILE_SYSTEMS.contains(&(rustix::fs::statfs(path)?.f_type as u32)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn default_limit_takes_half_of_the_free_space_and_leaves_a_fifth() {
        for (used, free, total, expected) in [
            (0, 1000, 1000, 500),
            // The limit does not move while it is being used up.
            (400, 600, 1000, 500),
            (0, 350, 1000, 150),
            (150, 200, 1000, 150),
            (0, 250, 1000, 100),
            (0, 50, 50, 100),
            (0, 0, 0, 100),
        ] {
            let limit = default_space_limit(100, used, free, total);
            assert_eq!(limit, expected, "{used} used, {free} of {total} free");
        }
    }
}
