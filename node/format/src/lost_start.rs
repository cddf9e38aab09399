//! Recognizes a disk that has lost its start, because its client repeated an upload without rewinding the file.
//!
//! Data that begins with a partition table or the header of a virtual disk has its start. A file system or a LUKS header
//! proves less: clients read one MiB at a time, and that is where the first partition begins. Other data must have the
//! length that its own backup GPT names, and a length that fits the image's record or its own file system.

use crate::{
    FormatError,
    capture::{Region, Tail, be32, be64, le16, le32, le64},
    detect_compression, detect_virtual_disk_format, gpt, luks,
};

const MIB: u64 = 1 << 20;
const GIB: u64 = 1 << 30;
/// Nova and Cinder read a disk in multiples of this size, so what a repetition lacks is one too.
const CLIENT_PIECE: u64 = 64 << 10;
/// How much larger than its nominal size a disk may be, which leaves room for a LUKS header or a backend's rounding.
const MAX_OVERHEAD: u64 = 16 * MIB;
/// LVM rounds a disk that has the size of its image up to a multiple of this.
const LVM_EXTENT: u64 = 4 * MIB;
/// Where partitioning tools put the first partition.
const FIRST_PARTITION: u64 = MIB;
/// A file system may leave less than this unused at the end of its disk.
const UNUSED_END: u64 = 4 * MIB;

/// Enough bytes to recognize every header.
const HEAD_BYTES: usize = 2048;
const LARGEST_SECTOR: usize = 4096;

/// What an image's record and its client say about the data.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ExpectedDisk {
    /// A raw disk of any size.
    Raw,
    /// Nova's raw snapshot. It has the size of the flavor's root disk, or that of the server's image if the flavor has none.
    Snapshot {
        /// The record's `min_disk` in GiB. Nova sets it to at least the flavor's root disk.
        min_disk: u32,
        /// The virtual size of the server's image in bytes, if it is known.
        base_size: Option<u64>,
    },
    /// Cinder's raw volume, which is a whole number of GiB.
    Volume,
    /// A raw volume that Cinder has encrypted. Nothing but its start can look like a LUKS header.
    EncryptedVolume,
    /// A raw disk that may be a volume. Cinder leaves no mark in most records.
    PossibleVolume,
    /// A file of any size that begins with a header, such as a qcow2 or a compressed volume.
    WithHeader,
}

impl ExpectedDisk {
    /// Says why such a disk cannot have `size` bytes, in words that follow "it". Returns `None` if it can.
    pub fn find_size_problem(self, size: u64) -> Option<String> {
        if size == 0 {
            return Some("is empty".to_owned());
        }

        let kind = match self {
            Self::Raw | Self::WithHeader => return None,
            Self::Snapshot {
                min_disk,
                base_size,
            } => {
                let growth = base_size.and_then(|base| size.checked_sub(base));
                if growth.is_some_and(|bytes| bytes < LVM_EXTENT) {
                    return None;
                }
                if size < u64::from(min_disk) * GIB {
                    return Some(format!(
                        "is a snapshot of {size} bytes, which is less than its min_disk of {min_disk} GiB"
                    ));
                }
                "is a snapshot of"
            }
            Self::Volume | Self::EncryptedVolume => "is a volume of",
            Self::PossibleVolume if size.is_multiple_of(CLIENT_PIECE) => "has",
            Self::PossibleVolume => return None,
        };
        let is_whole_gib = size >= GIB && size % GIB <= MAX_OVERHEAD;
        (!is_whole_gib).then(|| format!("{kind} {size} bytes, which is not a whole number of GiB"))
    }
}

/// Keeps both ends of a stream, and decides from them whether it has its start.
pub(crate) struct StartCheck {
    expected: ExpectedDisk,
    may_be_compressed: bool,
    head: Region,
    tail: Tail,
}

impl StartCheck {
    pub(crate) fn new(expected: ExpectedDisk, will_be_imported: bool) -> Self {
        Self {
            expected,
            // Otherwise compressed data is no sign of a start, because a guest's disk is full of compressed files.
            may_be_compressed: will_be_imported || expected == ExpectedDisk::WithHeader,
            head: Region::new(0, HEAD_BYTES),
            tail: Tail::new(LARGEST_SECTOR),
        }
    }

    /// Examines the next piece of the stream, which starts at offset `at`.
    pub(crate) fn update(&mut self, at: u64, piece: &[u8]) {
        self.head.capture(at, piece);
        self.tail.capture(piece);
    }

    /// Fails if a stream that ends after `length` bytes is not the whole disk.
    pub(crate) fn finish(&self, length: u64) -> Result<(), FormatError> {
        let Some(problem) = self.find_problem(length) else {
            return Ok(());
        };
        Err(FormatError(format!(
            "Image data is incomplete: it {problem}. This happens if a pipe fails, or if a client repeats an upload \
             without rewinding its file. Upload the file again from its first byte. If the data is complete, declare \
             its size in the header X-OpenStack-Image-Size."
        )))
    }

    fn find_problem(&self, length: u64) -> Option<String> {
        let head = self.head.data();
        if gpt::has_partition_table(head)
            || detect_virtual_disk_format(head).is_some()
            || (self.expected == ExpectedDisk::EncryptedVolume && head.starts_with(luks::MAGIC))
            || (self.may_be_compressed && detect_compression(head).is_some())
        {
            return None;
        }
        if self.expected == ExpectedDisk::WithHeader {
            return Some("does not begin with the header of its format".to_owned());
        }

        if let Some(disk) = self.tail.data().and_then(length_named_by_backup_gpt)
            && disk > length
        {
            return Some(format!(
                "has {length} bytes, but ends with the backup GPT of a disk of {disk} bytes"
            ));
        }

        // Only the provider `plain` writes no header, and it adds nothing to the volume's size. Any further bytes are
        // the rest of a LUKS header, whose start has the key slots.
        if self.expected == ExpectedDisk::EncryptedVolume && !length.is_multiple_of(GIB) {
            return Some(format!(
                "is a volume of {length} bytes that is encrypted, but does not begin with a LUKS header"
            ));
        }

        // A disk of an odd size is taken for whole if one file system fills it, unless that could be the first
        // partition of a disk of the expected size.
        let unused = length_of_file_system(head).and_then(|used| length.checked_sub(used));
        let with_table = length.saturating_add(FIRST_PARTITION);
        if unused.is_some_and(|bytes| bytes < UNUSED_END)
            && self.expected.find_size_problem(with_table).is_some()
        {
            return None;
        }
        self.expected.find_size_problem(length)
    }
}

/// Returns the length of the XFS, ext2, ext3 or ext4 file system that begins with `head`.
fn length_of_file_system(head: &[u8]) -> Option<u64> {
    if head.starts_with(b"XFSB") {
        let block_bytes = be32(head, 4)?;
        return be64(head, 8)?.checked_mul(block_bytes);
    }

    let superblock = head.get(1024..)?;
    if le16(superblock, 56)? != 0xef53 {
        return None;
    }
    let block_kib = 2_u64.checked_pow(u32::try_from(le32(superblock, 24)?).ok()?)?;
    (le32(superblock, 4)? * 1024).checked_mul(block_kib)
}

/// Returns the length of the disk that ends with `tail`, if its last sector is a backup GPT header.
fn length_named_by_backup_gpt(tail: &[u8]) -> Option<u64> {
    [512, LARGEST_SECTOR].into_iter().find_map(|sector_bytes| {
        let header = tail.get(tail.len().checked_sub(sector_bytes)?..)?;
        let sector_bytes = sector_bytes as u64;
        let own_sector = le64(header, 24)?;

        // The header does not name its sector size. Its partition entries end just before it, which confirms the guess.
        let entry_sectors = (le32(header, 80)? * le32(header, 84)?).div_ceil(sector_bytes);
        let entries_end = le64(header, 72)?.checked_add(entry_sectors)?;
        if !header.starts_with(b"EFI PART") || entries_end != own_sector {
            return None;
        }
        own_sector.checked_add(1)?.checked_mul(sector_bytes)
    })
}
