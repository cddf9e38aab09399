//! The tables of VHDX. The region table locates the block allocation table (BAT) and the metadata, which has the size
//! of a block. Either can come first in the file.

use super::{
    Geometry, le16, le32, le64,
    walk::{MinLength, Walk},
};
use crate::{
    capture::bytes_at,
    vhdx::{FILE_PARAMETERS, METADATA_REGION, REGION_TABLE, VIRTUAL_DISK_SIZE},
};

/// GUID 2DC27766-F623-4200-9D64-115E9BFD4A08.
const BAT_REGION: [u8; 16] = 0x6677_c22d_23f6_0042_9d64_115e_9bfd_4a08_u128.to_be_bytes();
/// GUID 8141BF1D-A96F-4709-BA47-F233A8FAAB5F.
const LOGICAL_SECTOR_SIZE: [u8; 16] = 0x1dbf_4181_6fa9_0947_ba47_f233_a8fa_ab5f_u128.to_be_bytes();
/// Length of the header section, which every VHDX has.
const HEADER_SECTION: u64 = 1 << 20;
const STATE_MASK: u64 = 0b111;
const FULLY_PRESENT: u64 = 6;
const OFFSET_MASK: u64 = !0xf_ffff;
const SECTORS_PER_BITMAP: u64 = 1 << 23;

#[derive(Default)]
struct VhdxTables {
    geometry: Geometry,
    sector: u64,
    metadata: u64,
    /// The offset and the BAT index of the block that is stored last.
    last_block: Option<(u64, u64)>,
}

impl VhdxTables {
    /// Returns where the last block ends, or `None` until the BAT and all three sizes are known.
    fn last_block_end(&self) -> Option<u64> {
        if self.sector == 0 {
            return None;
        }
        let (start, index) = self.last_block?;
        // After this many entries for blocks, the BAT has one for a sector bitmap.
        let ratio = (SECTORS_PER_BITMAP * self.sector).checked_div(self.geometry.block)?;
        self.geometry.block_end(start, index - index / (ratio + 1))
    }
}

pub(super) fn vhdx_length_parser() -> Box<dyn MinLength> {
    Walk::starting_at_header(0, 8, read_vhdx_signature)
}

fn read_vhdx_signature(walk: &mut Walk<VhdxTables>, _: u64, magic: &[u8]) -> Option<u64> {
    if magic != b"vhdxfile" {
        return None;
    }
    walk.schedule_required_table_read(REGION_TABLE, 16, 0..1, |walk, _, header| {
        let regions = le32(header, 8)?;
        walk.schedule_required_table_read(
            REGION_TABLE + 16,
            32,
            0..regions,
            read_vhdx_region_entry,
        );
        None
    });
    Some(HEADER_SECTION)
}

fn read_vhdx_region_entry(walk: &mut Walk<VhdxTables>, _: u64, entry: &[u8]) -> Option<u64> {
    let start = le64(entry, 16)?;
    let length = le32(entry, 24)?;
    match bytes_at::<16>(entry, 0)? {
        BAT_REGION => {
            walk.schedule_required_table_read(start, 8, 0..length / 8, read_vhdx_bat_entry)
        }
        METADATA_REGION => {
            walk.state.metadata = start;
            walk.schedule_required_table_read(start, 32, 0..1, read_vhdx_metadata_header);
        }
        _ => return None,
    }
    start.checked_add(length)
}

fn read_vhdx_bat_entry(walk: &mut Walk<VhdxTables>, index: u64, entry: &[u8]) -> Option<u64> {
    let entry = le64(entry, 0).filter(|entry| *entry & STATE_MASK == FULLY_PRESENT)?;
    let block = Some((entry & OFFSET_MASK, index));
    walk.state.last_block = walk.state.last_block.max(block);
    walk.state.last_block_end()
}

fn read_vhdx_metadata_header(walk: &mut Walk<VhdxTables>, _: u64, header: &[u8]) -> Option<u64> {
    let start = walk.state.metadata.checked_add(32)?;
    walk.schedule_required_table_read(start, 32, 0..le16(header, 10)?, read_vhdx_metadata_entry);
    None
}

fn read_vhdx_metadata_entry(walk: &mut Walk<VhdxTables>, _: u64, entry: &[u8]) -> Option<u64> {
    let start = walk.state.metadata.checked_add(le32(entry, 16)?)?;
    match bytes_at::<16>(entry, 0)? {
        FILE_PARAMETERS => walk.schedule_optional_read(start, 4, |walk, _, item| {
            walk.state.geometry.block = le32(item, 0)?;
            walk.state.last_block_end()
        }),
        VIRTUAL_DISK_SIZE => walk.schedule_optional_read(start, 8, |walk, _, item| {
            walk.state.geometry.disk = le64(item, 0)?;
            walk.state.last_block_end()
        }),
        LOGICAL_SECTOR_SIZE => walk.schedule_optional_read(start, 4, |walk, _, item| {
            walk.state.sector = le32(item, 0)?;
            walk.state.last_block_end()
        }),
        _ => {}
    }
    None
}
