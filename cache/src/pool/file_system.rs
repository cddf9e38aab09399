//! Recognizes the file systems that differ in how they free space and pages. The numbers are from statfs(2).

use std::fs::File;

use rustix::fs::{StatFs, fstatfs};

const BTRFS: u32 = 0x9123_683e;
const EXT4: u32 = 0xef53;
const TMPFS: u32 = 0x0102_1994;
const XFS: u32 = 0x5846_5342;

pub(super) fn frees_space_at_once(disk: &StatFs) -> bool {
    matches!(disk.f_type as u32, EXT4 | TMPFS | XFS)
}

pub(super) fn is_known_to_drop_pages(disk: &StatFs) -> bool {
    matches!(disk.f_type as u32, EXT4 | XFS)
}

pub(super) fn is_btrfs(file: &File) -> bool {
    fstatfs(file).is_ok_and(|disk| disk.f_type as u32 == BTRFS)
}
