//! Detects Microsoft's VHDX. A region table at 192 KiB locates the metadata region. That region's table locates the
//! items that give the disk's size and say whether it has a parent.
//!
//! An image with a parent is rejected, because the parent is a file on the host. An image with invalid tables is
//! rejected too, because they could hide a parent. A second copy of the region table follows the first, and a reader
//! may prefer it, so it must locate the same metadata unless it lacks the table signature.

use crate::{
    Detection, Detector, Step, Violation,
    capture::{Region, bytes_at, le64},
};

const MAGIC: &[u8] = b"vhdxfile";
const REGION_MAGIC: &[u8] = b"regi";
pub(crate) const REGION_TABLE: u64 = 192 * 1024;
/// Offset of the second copy of the region table.
const REGION_TABLE_2: u64 = 256 * 1024;
/// Length of each region table and of the metadata table.
const TABLE_LENGTH: usize = 64 * 1024;
const REGION_ENTRIES: usize = 16;
const METADATA_ENTRIES: usize = 32;
const ENTRY: usize = 32;
const MAX_ENTRIES: usize = 2047;
/// GUID 8B7CA206-4790-4B9A-B8FE-575F050F886E.
pub(crate) const METADATA_REGION: [u8; 16] =
    0x06a2_7c8b_9047_9a4b_b8fe_575f_050f_886e_u128.to_be_bytes();
/// GUID 2FA54224-CD1B-4876-B211-5DBED83BF4B8.
pub(crate) const VIRTUAL_DISK_SIZE: [u8; 16] =
    0x2442_a52f_1bcd_7648_b211_5dbe_d83b_f4b8_u128.to_be_bytes();
/// GUID CAA16737-FA36-4D43-B3B6-33F0AA44E76B.
pub(crate) const FILE_PARAMETERS: [u8; 16] =
    0x3767_a1ca_36fa_434d_b3b6_33f0_aa44_e76b_u128.to_be_bytes();
/// GUID A8D35F2D-B30B-454D-ABF7-D3D84834AB0C.
const PARENT_LOCATOR: [u8; 16] = 0x2d5f_d3a8_0bb3_4d45_abf7_d3d8_4834_ab0c_u128.to_be_bytes();
/// The flag that marks a disk with a parent, in the second 32-bit word of the file parameters item.
const HAS_PARENT: u32 = 0b10;

/// The detector's state: the VHDX structure that it is currently capturing. The variants are in the order of capture.
enum Vhdx {
    Magic(Region),
    RegionTable(Region),
    SecondTable { start: u64, table: Region },
    Metadata { start: u64, table: Region },
    Items { parameters: Region, size: Region },
}

pub(crate) fn vhdx_detector() -> Box<dyn Detector> {
    Box::new(Vhdx::Magic(Region::new(0, MAGIC.len())))
}

impl Detector for Vhdx {
    fn name(&self) -> &'static str {
        "vhdx"
    }

    fn update(&mut self, at: u64, piece: &[u8]) -> Step {
        loop {
            if !self.feed(at, piece) {
                return Step::NeedMore;
            }
            let next = match self {
                Self::Magic(magic) if magic.data() != MAGIC => return Step::NoMatch,
                Self::Magic(_) => Ok(Self::RegionTable(Region::new(REGION_TABLE, TABLE_LENGTH))),
                Self::RegionTable(table) => parse_first_region_table(table.data()),
                Self::SecondTable { start, table } => {
                    check_second_region_table(*start, table.data())
                }
                Self::Metadata { start, table } => parse_vhdx_metadata_table(*start, table.data()),
                Self::Items { parameters, size } => {
                    Err(detection_from_vhdx_metadata(parameters.data(), size.data()))
                }
            };
            match next {
                Ok(next) => *self = next,
                Err(found) => return Step::Match(found),
            }
        }
    }

    fn finish(&mut self) -> Option<Detection> {
        (!matches!(self, Self::Magic(_))).then(Detection::truncated)
    }

    fn buffered_bytes(&self) -> usize {
        match self {
            Self::Magic(region)
            | Self::RegionTable(region)
            | Self::SecondTable { table: region, .. }
            | Self::Metadata { table: region, .. } => region.data().len(),
            Self::Items { parameters, size } => parameters.data().len() + size.data().len(),
        }
    }

    fn next_offset(&self, _position: u64) -> Option<u64> {
        match self {
            Self::Magic(region)
            | Self::RegionTable(region)
            | Self::SecondTable { table: region, .. }
            | Self::Metadata { table: region, .. } => region.next_offset(),
            Self::Items { parameters, size } => {
                let offsets = [parameters.next_offset(), size.next_offset()];
                offsets.into_iter().flatten().min()
            }
        }
    }
}

impl Vhdx {
    /// Captures the bytes of `piece` that belong to the current VHDX structure. Returns true once that is complete.
    fn feed(&mut self, at: u64, piece: &[u8]) -> bool {
        match self {
            Self::Magic(region)
            | Self::RegionTable(region)
            | Self::SecondTable { table: region, .. }
            | Self::Metadata { table: region, .. } => {
                region.capture(at, piece);
                region.is_complete()
            }
            Self::Items { parameters, size } => {
                parameters.capture(at, piece);
                size.capture(at, piece);
                parameters.is_complete() && size.is_complete()
            }
        }
    }
}

fn invalid_vhdx_tables_rejection() -> Detection {
    Detection::rejected(Violation::new(
        "metadata",
        "its region or metadata tables are invalid",
    ))
}

fn parent_disk_rejection() -> Detection {
    Detection::rejected(Violation::new("backing_file", "it has a parent disk"))
}

/// Parses the first region table and returns the state that captures the second. `Err` holds the final result if the
/// table is invalid.
fn parse_first_region_table(first: &[u8]) -> Result<Vhdx, Detection> {
    Ok(Vhdx::SecondTable {
        start: find_vhdx_metadata_offset(first).ok_or_else(invalid_vhdx_tables_rejection)?,
        table: Region::new(REGION_TABLE_2, TABLE_LENGTH),
    })
}

fn check_second_region_table(start: u64, second: &[u8]) -> Result<Vhdx, Detection> {
    if second.starts_with(REGION_MAGIC) && find_vhdx_metadata_offset(second) != Some(start) {
        return Err(invalid_vhdx_tables_rejection());
    }
    Ok(Vhdx::Metadata {
        start,
        table: Region::new(start, TABLE_LENGTH),
    })
}

/// Returns the offset of the metadata region, or `None` if the region table is invalid.
fn find_vhdx_metadata_offset(table: &[u8]) -> Option<u64> {
    if !table.starts_with(REGION_MAGIC) {
        return None;
    }
    let count = usize::try_from(u32::from_le_bytes(bytes_at(table, 8)?)).ok()?;
    let entry = find_entry_by_guid(table, REGION_ENTRIES, count, METADATA_REGION)?;
    let start = le64(entry?, 16)?;
    // The metadata region must come after both region tables, because the stream cannot be rewound to read it.
    (start >= REGION_TABLE_2 + TABLE_LENGTH as u64).then_some(start)
}

fn parse_vhdx_metadata_table(start: u64, table: &[u8]) -> Result<Vhdx, Detection> {
    let item = |guid| {
        locate_vhdx_metadata_item(start, table, guid).ok_or_else(invalid_vhdx_tables_rejection)
    };
    if item(PARENT_LOCATOR)?.is_some() {
        return Err(parent_disk_rejection());
    }
    match (item(FILE_PARAMETERS)?, item(VIRTUAL_DISK_SIZE)?) {
        (Some(parameters), Some(size)) => Ok(Vhdx::Items { parameters, size }),
        _ => Err(invalid_vhdx_tables_rejection()),
    }
}

/// Returns a region for the first eight bytes of a metadata item. Returns `None` if the table is invalid, and
/// `Some(None)` if it has no such item.
fn locate_vhdx_metadata_item(start: u64, table: &[u8], guid: [u8; 16]) -> Option<Option<Region>> {
    if !table.starts_with(b"metadata") {
        return None;
    }
    let count = u16::from_le_bytes(bytes_at(table, 10)?);
    let Some(entry) = find_entry_by_guid(table, METADATA_ENTRIES, count.into(), guid)? else {
        return Some(None);
    };
    let offset = u32::from_le_bytes(bytes_at(entry, 16)?);
    // An item that starts inside the metadata table is invalid.
    if (offset as usize) < TABLE_LENGTH {
        return None;
    }
    let start = start.checked_add(offset.into())?;
    Some(Some(Region::new(start, 8)))
}

fn detection_from_vhdx_metadata(parameters: &[u8], size: &[u8]) -> Detection {
    let flags = bytes_at(parameters, 4).map(u32::from_le_bytes);
    match (flags, bytes_at(size, 0)) {
        (Some(flags), _) if flags & HAS_PARENT != 0 => parent_disk_rejection(),
        (Some(_), Some(size)) => Detection::from_size(u64::from_le_bytes(size)),
        _ => invalid_vhdx_tables_rejection(),
    }
}

/// Finds the table entry with this GUID, or returns `Some(None)` if there is none. Returns `None` if the entry count is
/// too large, or if the GUID occurs twice, because a reader might use either entry.
fn find_entry_by_guid(
    table: &[u8],
    first: usize,
    count: usize,
    guid: [u8; 16],
) -> Option<Option<&[u8]>> {
    if count > MAX_ENTRIES {
        return None;
    }
    let (entries, _) = table.get(first..)?.as_chunks::<ENTRY>();
    let mut named = (entries.iter().take(count)).filter(|entry| entry.starts_with(&guid));
    let found = named.next().map(|entry| entry.as_slice());
    named.next().is_none().then_some(found)
}
