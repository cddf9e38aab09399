//! The formats that have a single table of blocks: dynamic VHD, VDI and ploop.

use super::{
    Geometry, SECTOR, be32, be64, le32, le64,
    walk::{MinLength, Walk},
};

const VHD_DYNAMIC: u64 = 3;
const VHD_UNALLOCATED: u64 = 0xffff_ffff;
const VHD_FOOTER: u64 = 512;
/// The signature of a VDI, followed by version 1.1.
const VDI_SIGNATURE: u64 = 0x0001_0001_beda_107f;
/// The lower of the two entries that mark a VDI block without data.
const VDI_DISCARDED: u64 = 0xffff_fffe;

pub(super) fn vhd_length_parser() -> Box<dyn MinLength> {
    Walk::starting_at_header(0, 512, read_vhd_footer_copy)
}

fn read_vhd_footer_copy(walk: &mut Walk<Geometry>, _: u64, footer: &[u8]) -> Option<u64> {
    if footer.starts_with(b"conectix") && be32(footer, 60)? == VHD_DYNAMIC {
        walk.state.disk = be64(footer, 48)?;
        walk.schedule_required_table_read(be64(footer, 16)?, 1024, 0..1, read_vhd_header);
    }
    None
}

fn read_vhd_header(walk: &mut Walk<Geometry>, _: u64, header: &[u8]) -> Option<u64> {
    if !header.starts_with(b"cxsparse") {
        return None;
    }
    walk.state.block = be32(header, 32)?;
    let start = be64(header, 16)?;
    let blocks = be32(header, 28)?.min(walk.state.block_count()?);
    walk.schedule_required_table_read(start, 4, 0..blocks, vhd_block_end_offset);
    start.checked_add(blocks * 4 + VHD_FOOTER)
}

fn vhd_block_end_offset(walk: &mut Walk<Geometry>, _: u64, entry: &[u8]) -> Option<u64> {
    let sector = be32(entry, 0).filter(|sector| *sector != VHD_UNALLOCATED)?;
    // A bitmap with one bit per sector precedes the data. QEMU demands that even the last block is whole.
    let bitmap = (walk.state.block / SECTOR / 8).next_multiple_of(SECTOR);
    Some(sector * SECTOR + bitmap + walk.state.block + VHD_FOOTER)
}

/// A table in which the entry `n` means that the block is at offset `base + n * unit`.
#[derive(Default)]
struct BlockMap {
    geometry: Geometry,
    base: u64,
    unit: u64,
}

impl BlockMap {
    fn block_end(&self, entry: u64, index: u64) -> Option<u64> {
        let start = entry.checked_mul(self.unit)?.checked_add(self.base)?;
        self.geometry.block_end(start, index)
    }
}

pub(super) fn vdi_length_parser() -> Box<dyn MinLength> {
    Walk::starting_at_header(0, 0x188, read_vdi_header)
}

fn read_vdi_header(walk: &mut Walk<BlockMap>, _: u64, header: &[u8]) -> Option<u64> {
    if le64(header, 0x40)? != VDI_SIGNATURE {
        return None;
    }
    let block = le32(header, 0x178)?;
    let block_prefix = le32(header, 0x17c)?;
    walk.state = BlockMap {
        geometry: Geometry {
            disk: le64(header, 0x170)?,
            block,
        },
        base: le32(header, 0x158)? + block_prefix,
        unit: block + block_prefix,
    };
    let blocks = le32(header, 0x180)?;
    walk.schedule_required_table_read(le32(header, 0x154)?, 4, 0..blocks, vdi_block_end_offset);
    None
}

fn vdi_block_end_offset(walk: &mut Walk<BlockMap>, index: u64, entry: &[u8]) -> Option<u64> {
    let entry = le32(entry, 0).filter(|entry| *entry < VDI_DISCARDED)?;
    walk.state.block_end(entry, index)
}

pub(super) fn ploop_length_parser() -> Box<dyn MinLength> {
    Walk::starting_at_header(0, 64, read_ploop_header)
}

fn read_ploop_header(walk: &mut Walk<BlockMap>, _: u64, header: &[u8]) -> Option<u64> {
    let block = le32(header, 28)? * SECTOR;
    let (unit, sectors) = match header.get(..16)? {
        b"WithoutFreeSpace" => (SECTOR, le32(header, 36)?),
        b"WithouFreSpacExt" => (block, le64(header, 36)?),
        _ => return None,
    };
    let disk = sectors.checked_mul(SECTOR)?;
    walk.state = BlockMap {
        geometry: Geometry { disk, block },
        base: 0,
        unit,
    };
    let blocks = le32(header, 32)?;
    walk.schedule_required_table_read(64, 4, 0..blocks, ploop_block_end_offset);
    None
}

fn ploop_block_end_offset(walk: &mut Walk<BlockMap>, index: u64, entry: &[u8]) -> Option<u64> {
    let entry = le32(entry, 0).filter(|entry| *entry != 0)?;
    walk.state.block_end(entry, index)
}
