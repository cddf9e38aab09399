//! Detects disks with a partition table, from the boot sector that MBR and GPT share. File systems and x86 kernels have
//! the same boot signature but no table, so they must not be checked as partitioned disks.

use crate::{
    Detection, Detector, Step, Violation,
    capture::{Region, bytes_at},
};

const SIGNATURE: usize = 510;
const FAT_COUNT: usize = 0x10;
const FAT_MEDIA: usize = 0x15;
const FIXED_DISK: u8 = 0xf8;
const PARTITIONS: usize = 446;
const GPT_PROTECTIVE: u8 = 0xee;

/// The name of this format's only safety check, as used in `gpt_safety_checks_nonfatal`.
pub(crate) const MBR: &str = "mbr";

/// The offsets and signatures of NTFS, exFAT, FAT12 or FAT16, and FAT32.
const FILE_SYSTEMS: [(usize, &[u8]); 4] = [
    (3, b"NTFS    "),
    (3, b"EXFAT   "),
    (54, b"FAT1"),
    (82, b"FAT32"),
];
/// Offset of `HdrS` in a kernel that follows the Linux boot protocol.
const KERNEL_MAGIC: usize = 514;

/// Captures the first sector, and the bytes after it where a kernel has its magic number.
struct BootSector(Region);

pub(crate) fn boot_sector_detector() -> Box<dyn Detector> {
    Box::new(BootSector(Region::new(0, KERNEL_MAGIC + 4)))
}

impl Detector for BootSector {
    fn name(&self) -> &'static str {
        "gpt"
    }

    fn update(&mut self, at: u64, piece: &[u8]) -> Step {
        self.0.capture(at, piece);
        if !self.0.is_complete() {
            return Step::NeedMore;
        }
        parse_boot_sector(self.0.data()).map_or(Step::NoMatch, Step::Match)
    }

    fn finish(&mut self) -> Option<Detection> {
        parse_boot_sector(self.0.data())
    }

    fn buffered_bytes(&self) -> usize {
        self.0.data().len()
    }
}

/// Returns true if data that begins with `head` has a partition table that passes the safety check, or a GPT behind a
/// boot sector that fails it, such as a hybrid one.
pub(crate) fn has_partition_table(head: &[u8]) -> bool {
    let has_gpt = bytes_at(head, 512) == Some(*b"EFI PART");
    parse_boot_sector(head).is_some_and(|found| has_gpt || found.violation.is_none())
}

/// Checks the partition table of any boot sector but that of FAT on a fixed disk. Returns `None` if there is no such sector.
pub(crate) fn check_boot_sector(head: &[u8]) -> Option<Result<(), Violation>> {
    let [fats] = bytes_at(head, FAT_COUNT)?;
    let [media] = bytes_at(head, FAT_MEDIA)?;
    let fat = fats == 2 && media == FIXED_DISK;
    if bytes_at(head, SIGNATURE)? != [0x55, 0xaa] || fat {
        return None;
    }
    check_partition_table(head)
}

fn parse_boot_sector(head: &[u8]) -> Option<Detection> {
    let checked = check_boot_sector(head)?;
    let has = |at: usize, magic: &[u8]| head.get(at..).is_some_and(|rest| rest.starts_with(magic));
    let needs_no_table =
        has(KERNEL_MAGIC, b"HdrS") || FILE_SYSTEMS.iter().any(|row| has(row.0, row.1));
    if checked.is_err() && needs_no_table {
        return None;
    }
    Some(Detection::from_stream_size(0).with_safety_check_result(checked))
}

fn check_partition_table(sector: &[u8]) -> Option<Result<(), Violation>> {
    let violation = |reason| Some(Err(Violation::new(MBR, reason)));
    let mut used = [false; 4];
    let mut protective = false;
    for (index, used) in used.iter_mut().enumerate() {
        let entry: [u8; 16] = bytes_at(sector, PARTITIONS + 16 * index)?;
        let [boot, head, sector, track, kind, ..] = entry;
        let start = u32::from_le_bytes(bytes_at(&entry, 8)?);
        if !matches!(boot, 0x00 | 0x80) {
            return violation("a partition has an invalid boot flag");
        }
        *used = kind != 0;
        if kind == GPT_PROTECTIVE {
            protective = true;
            if [head, sector, track] != [0, 2, 0] {
                return violation("the protective partition has an invalid start CHS");
            }
            if start != 1 {
                return violation("the protective partition has an invalid start LBA");
            }
        }
    }
    if protective && used != [true, false, false, false] {
        return violation("it has other partitions in addition to the protective partition");
    }
    if used == [false; 4] {
        return violation("no partition is defined");
    }
    Some(Ok(()))
}
