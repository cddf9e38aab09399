//! The formats that store their content in one piece: ISO 9660, partitioned disks, LUKS and tar archives such as OVA.

use super::{
    SECTOR, be32, be64, le16, le32, le64,
    walk::{MinLength, Walk},
};

const GPT_PROTECTIVE: u8 = 0xee;
const GPT_ENTRY_BYTES: usize = 128;

/// A volume needs only the first byte of its last block, because some tools do not fill that block up with zeros.
pub(super) fn iso_length_parser() -> Box<dyn MinLength> {
    Walk::<()>::starting_at_header(32 * 1024, 132, |_, _, descriptor| {
        let blocks = le32(descriptor, 80)?;
        let block_size = le16(descriptor, 128)?;
        let is_primary = descriptor.starts_with(b"\x01CD001");
        let padding = block_size.saturating_sub(1);
        is_primary.then_some((blocks * block_size).saturating_sub(padding))
    })
}

/// A LUKS header gives the start of the payload, but not its length.
pub(super) fn luks_length_parser() -> Box<dyn MinLength> {
    Walk::<()>::starting_at_header(0, 108, |_, _, header| {
        let payload = be32(header, 104)? * SECTOR;
        header.starts_with(b"LUKS\xba\xbe\0\x01").then_some(payload)
    })
}

/// A disk must contain its partitions. The backup GPT is not required, because a disk works without it and images are
/// often trimmed after their last partition.
pub(super) fn partitioned_disk_length_parser() -> Box<dyn MinLength> {
    Walk::starting_at_header(0, 512, read_mbr)
}

fn read_mbr(walk: &mut Walk<()>, _: u64, sector: &[u8]) -> Option<u64> {
    let entries = sector.strip_suffix(b"\x55\xaa")?.get(446..)?;
    if entries.get(4) == Some(&GPT_PROTECTIVE) {
        walk.schedule_required_table_read(SECTOR, 92, 0..1, read_gpt_header);
        return None;
    }
    entries.chunks(16).filter_map(mbr_partition_end).max()
}

fn mbr_partition_end(entry: &[u8]) -> Option<u64> {
    let kind = *entry.get(4)?;
    let first = le32(entry, 8)?;
    let sectors = le32(entry, 12)?;
    // An entry that includes the boot sector is a placeholder, as in FAT volumes and BSD boot blocks.
    let is_partition = kind != 0 && first > 0 && (1..u64::from(u32::MAX)).contains(&sectors);
    is_partition.then_some((first + sectors) * SECTOR)
}

fn read_gpt_header(walk: &mut Walk<()>, _: u64, header: &[u8]) -> Option<u64> {
    if header.starts_with(b"EFI PART") && le32(header, 84)? == GPT_ENTRY_BYTES as u64 {
        let start = le64(header, 72)?.checked_mul(SECTOR)?;
        walk.schedule_required_table_read(
            start,
            GPT_ENTRY_BYTES,
            0..le32(header, 80)?,
            gpt_partition_end,
        );
    }
    None
}

fn gpt_partition_end(_: &mut Walk<()>, _: u64, entry: &[u8]) -> Option<u64> {
    let is_unused = entry.starts_with(&[0; 16]);
    if is_unused {
        return None;
    }
    let last_sector = le64(entry, 40)?;
    last_sector.checked_add(1)?.checked_mul(SECTOR)
}

/// An archive must contain each member whose header it has. The state is the offset of the next header.
pub(super) fn tar_length_parser() -> Box<dyn MinLength> {
    Walk::starting_at_header(0, 512, read_tar_header)
}

fn read_tar_header(walk: &mut Walk<u64>, _: u64, header: &[u8]) -> Option<u64> {
    if !header.get(257..)?.starts_with(b"ustar") {
        return None;
    }
    let size = match *header.get(156)? {
        // Links, devices, directories and pipes have no data.
        b'1'..=b'6' => 0,
        // Files and long names.
        0 | b'0' | b'K' | b'L' | b'g' | b'x' => parse_tar_size(header.get(124..136)?)?,
        _ => return None,
    };
    let end = walk.state.checked_add(SECTOR)?.checked_add(size)?;
    let next = end.checked_next_multiple_of(SECTOR)?;
    walk.state = next;
    walk.schedule_optional_read(next, 512, read_tar_header);
    Some(end)
}

/// Parses a size, which is octal text, or binary for 8 GiB and more.
fn parse_tar_size(field: &[u8]) -> Option<u64> {
    if let Some(binary) = field.strip_prefix(b"\x80\0\0\0") {
        return be64(binary, 0);
    }
    let text = std::str::from_utf8(field).ok()?;
    u64::from_str_radix(text.trim_matches([' ', '\0']), 8).ok()
}
