//! Tells whether libvirt may be starting a guest on a lazy image, during which the image's link must stay.
//!
//! With AppArmor or SELinux, libvirt lets a guest open only the file to which the link led early in its start. If the
//! complete file takes the link's place before QEMU has opened it, the start fails.
//!
//! Neither Nova nor libvirt shows that a start is under way. But libvirt follows the link, which the mount records,
//! and the start has ended once QEMU has locked the instance's disk. All functions block on disk I/O.

use std::{fs::File, io, path::Path, time::Duration};

use rustix::process::{Flock, FlockType, fcntl_getlk};

use super::{base::nova_cache_file_name, disks::find_disks_with_backing_file};
use crate::mount::{
    chunk_map,
    layout::{ImageName, Layout},
};

/// How long a start may take from following the link to opening the disk, on a host that is very busy.
pub(super) const MAX_START_TIME: Duration = Duration::from_secs(300);
/// The same for a running guest, which opens its backing file again for a snapshot.
const MAX_REOPEN_TIME: Duration = Duration::from_secs(5);
/// QEMU locks this byte of a disk while it may write to the disk.
const QEMU_WRITE_LOCK_BYTE: u64 = 101;

/// The caller must hold Nova's lock for the image, so that no disk is added meanwhile.
pub(super) fn may_be_starting(instances: &Path, name: ImageName) -> io::Result<bool> {
    // A disk that cannot be read may be a starting guest's.
    let disks = find_disks_with_backing_file(instances, &nova_cache_file_name(name.id));
    let time = if disks.is_ok_and(|disks| disks.iter().all(|disk| is_open_in_qemu(disk))) {
        MAX_REOPEN_TIME
    } else {
        MAX_START_TIME
    };
    // This comes last, to include a hard reboot that has begun during the scan.
    let last_use = chunk_map::last_link_use(&Layout::new(instances), name)?;
    // The clock may have been set back.
    let age = last_use.elapsed().unwrap_or_else(|ahead| ahead.duration());
    Ok(age < time)
}

fn is_open_in_qemu(disk: &Path) -> bool {
    let wanted = Flock {
        start: QEMU_WRITE_LOCK_BYTE,
        length: 1,
        ..FlockType::WriteLock.into()
    };
    File::open(disk).is_ok_and(|file| matches!(fcntl_getlk(file, &wanted), Ok(Some(_))))
}

#[cfg(test)]
mod tests {
    use std::{
        fs::{self, FileTimes},
        time::SystemTime,
    };

    use super::*;
    use crate::mount::chunk_map::ChunkMap;

    /// Returns the start of a qcow2 file that has a backing file.
    fn overlay(backing_file: &str) -> Vec<u8> {
        let mut header = vec![0; 512];
        header[..8].copy_from_slice(b"QFI\xfb\0\0\0\x02");
        header[8..16].copy_from_slice(&512_u64.to_be_bytes());
        header[16..20].copy_from_slice(&(backing_file.len() as u32).to_be_bytes());
        header[23] = 16;
        [&header, backing_file.as_bytes()].concat()
    }

    #[test]
    fn link_stays_longer_for_a_disk_that_qemu_has_not_opened() {
        let directory = tempfile::tempdir().unwrap();
        let instances = directory.path();
        let layout = Layout::new(instances);
        let name = ImageName::new(glimpse_base::ImageId([1; 16]), &[2; 32]);
        fs::create_dir_all(layout.images()).unwrap();
        let map = ChunkMap::create(&layout, name, 1).unwrap();
        let stays_after = |time: Duration| {
            let times = FileTimes::new().set_accessed(SystemTime::now() - time);
            map.file().set_times(times).unwrap();
            may_be_starting(instances, name).unwrap()
        };
        let add_disk = |instance: &str, backing_file: &str| {
            fs::create_dir(instances.join(instance)).unwrap();
            fs::write(instances.join(instance).join("disk"), overlay(backing_file)).unwrap();
        };

        add_disk("other", "/_base/other");
        assert!(!stays_after(MAX_REOPEN_TIME));

        add_disk("starting", &nova_cache_file_name(name.id));
        assert!(stays_after(MAX_REOPEN_TIME));
        assert!(!stays_after(MAX_START_TIME));

        chunk_map::record_link_use(&layout, name).unwrap();
        assert!(may_be_starting(instances, name).unwrap());
    }
}
