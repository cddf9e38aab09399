//! The tables of a sparse VMDK. The grain directory points to grain tables, which point to the grains of the disk. A
//! file that keeps its directory at the end is left to [`crate::vmdk`], which demands its footer.

use super::{
    Geometry, SECTOR, le32, le64,
    walk::{MinLength, Walk, table_entry_index_range},
};

const COMPRESSED: u64 = 1 << 16;
const HAS_MARKERS: u64 = 1 << 17;
/// Length of the marker that precedes a compressed grain and gives its size.
const MARKER_BYTES: usize = 12;

#[derive(Default)]
struct Grains {
    geometry: Geometry,
    per_table: u64,
    flags: u64,
    /// Offset of the marker of the compressed grain that is stored last.
    last_marker: u64,
}

pub(super) fn vmdk_length_parser() -> Box<dyn MinLength> {
    Walk::starting_at_header(0, 512, read_vmdk_header)
}

fn read_vmdk_header(walk: &mut Walk<Grains>, _: u64, header: &[u8]) -> Option<u64> {
    if !header.starts_with(b"KDMV") {
        return None;
    }
    let in_bytes = |at: usize| le64(header, at)?.checked_mul(SECTOR);
    // The value that means "at the end" overflows.
    let directory = in_bytes(56)?;
    walk.state = Grains {
        geometry: Geometry {
            disk: in_bytes(12)?,
            block: in_bytes(20)?,
        },
        per_table: le32(header, 44).filter(|count| *count > 0)?,
        flags: le32(header, 8)?,
        last_marker: 0,
    };
    let grains = walk.state.geometry.block_count()?;
    let tables = grains.div_ceil(walk.state.per_table);
    walk.schedule_required_table_read(directory, 4, 0..tables, read_grain_directory_entry);
    // QEMU does not open a file that ends before the place of its first grain.
    in_bytes(64)
}

fn read_grain_directory_entry(walk: &mut Walk<Grains>, index: u64, entry: &[u8]) -> Option<u64> {
    let grains = table_entry_index_range(index, walk.state.per_table)?;
    walk.schedule_required_table_read(
        vmdk_entry_target_offset(entry)?,
        4,
        grains,
        parse_vmdk_grain_table_entry,
    );
    None
}

fn parse_vmdk_grain_table_entry(walk: &mut Walk<Grains>, index: u64, entry: &[u8]) -> Option<u64> {
    let start = vmdk_entry_target_offset(entry)?;
    if walk.state.flags & (COMPRESSED | HAS_MARKERS) == 0 {
        return walk.state.geometry.block_end(start, index);
    }
    if walk.state.flags & HAS_MARKERS != 0 && start > walk.state.last_marker {
        let earlier = std::mem::replace(&mut walk.state.last_marker, start);
        walk.cancel_table_read(earlier);
        walk.schedule_required_table_read(start, MARKER_BYTES, 0..1, |walk, _, marker| {
            Some(walk.state.last_marker + MARKER_BYTES as u64 + le32(marker, 8)?)
        });
    }
    Some(start + 1)
}

/// Returns the offset that an entry points to. The entries 0 and 1 mean that nothing is stored.
fn vmdk_entry_target_offset(entry: &[u8]) -> Option<u64> {
    let sector = le32(entry, 0)?;
    (sector > 1).then_some(sector * SECTOR)
}
