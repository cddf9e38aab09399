//! The tables of qcow2 (<https://www.qemu.org/docs/master/interop/qcow2.html>) and of its predecessor. An L1 table
//! points to L2 tables, which point to the clusters of the disk.

use super::{
    Geometry, SECTOR, be32, be64,
    walk::{MinLength, Walk, table_entry_index_range},
};
use crate::qcow2::{COMPRESSED_FLAG, Header, OFFSET_MASK, ZERO_FLAG, feature};

const SUBCLUSTERS: u64 = 32;
const MIN_SNAPSHOT_BYTES: u64 = 40;

#[derive(Default)]
struct Qcow {
    geometry: Geometry,
    cluster_bits: u64,
    l2_entries: u64,
    l2_entry_bytes: usize,
    /// Whether the reference counts are up to date and have the usual 16 bits.
    has_usable_refcounts: bool,
    /// Whether an L2 table precedes the L1 table, as it does after `qemu-img resize`.
    has_missed_table: bool,
    /// The length that reaches the first byte of the last cluster with a reference count.
    counted_length: u64,
}

impl Qcow {
    /// Returns the length that the reference counts demand. They only stand in for L2 tables that could not be read,
    /// because a crash can leave a harmless count for a cluster that was never written.
    fn min_length_from_refcounts(&self) -> Option<u64> {
        (self.has_missed_table && self.has_usable_refcounts).then_some(self.counted_length)
    }
}

pub(super) fn qcow2_length_parser() -> Box<dyn MinLength> {
    Walk::starting_at_header(0, 104, read_qcow2_header)
}

fn read_qcow2_header(walk: &mut Walk<Qcow>, _: u64, start: &[u8]) -> Option<u64> {
    let header = Header::parse(start)?;
    if !matches!(header.version, 2 | 3) || !(9..=21).contains(&header.cluster_bits) {
        return None;
    }
    let features = header.incompatible_features;
    let cluster = 1_u64 << header.cluster_bits;
    let l2_entry_bytes: usize = if features & feature::EXTENDED_L2 == 0 {
        8
    } else {
        16
    };
    walk.state = Qcow {
        geometry: Geometry {
            disk: header.size,
            block: cluster,
        },
        cluster_bits: header.cluster_bits,
        l2_entries: cluster / l2_entry_bytes as u64,
        l2_entry_bytes,
        has_usable_refcounts: header.refcount_order == 4
            && features & (feature::DIRTY | feature::CORRUPT) == 0,
        ..Qcow::default()
    };
    walk.schedule_required_table_read(
        header.l1_table_offset,
        8,
        0..header.l1_size,
        parse_qcow2_l1_entry,
    );
    let refcount_blocks = header.refcount_table_clusters * cluster / 8;
    walk.schedule_required_table_read(
        header.refcount_table_offset,
        8,
        0..refcount_blocks,
        parse_qcow2_refcount_table_entry,
    );
    if header.snapshot_count == 0 {
        return None;
    }
    header
        .snapshots_offset
        .checked_add(header.snapshot_count * MIN_SNAPSHOT_BYTES)
}

fn parse_qcow2_refcount_table_entry(
    walk: &mut Walk<Qcow>,
    index: u64,
    entry: &[u8],
) -> Option<u64> {
    let start = qcow2_entry_target_offset(entry)?;
    let clusters = table_entry_index_range(index, walk.state.geometry.block / 2)?;
    walk.schedule_required_table_read(start, 2, clusters, parse_qcow2_refcount);
    None
}

fn parse_qcow2_refcount(walk: &mut Walk<Qcow>, cluster: u64, count: &[u8]) -> Option<u64> {
    if matches!(count, [0, 0]) {
        return None;
    }
    let qcow = &mut walk.state;
    let start = cluster.checked_mul(qcow.geometry.block)?;
    qcow.counted_length = qcow.counted_length.max(start + 1);
    qcow.min_length_from_refcounts()
}

fn parse_qcow2_l1_entry(walk: &mut Walk<Qcow>, index: u64, entry: &[u8]) -> Option<u64> {
    let start = qcow2_entry_target_offset(entry)?;
    if walk.has_passed_offset(start) {
        walk.state.has_missed_table = true;
    }
    let clusters = table_entry_index_range(index, walk.state.l2_entries)?;
    walk.schedule_required_table_read(
        start,
        walk.state.l2_entry_bytes,
        clusters,
        parse_qcow2_l2_entry,
    );
    walk.state.min_length_from_refcounts()
}

fn parse_qcow2_l2_entry(walk: &mut Walk<Qcow>, index: u64, entry: &[u8]) -> Option<u64> {
    let qcow = &walk.state;
    let descriptor = be64(entry, 0)?;
    if descriptor & COMPRESSED_FLAG != 0 {
        let size_bits = qcow.cluster_bits - 8;
        let start = low_bits(descriptor, 62 - size_bits);
        let more_sectors = low_bits(descriptor >> (62 - size_bits), size_bits);
        // The data can end anywhere in its last sector.
        return Some((start / SECTOR + more_sectors) * SECTOR + 1);
    }
    if descriptor & ZERO_FLAG != 0 {
        return None;
    }
    let start = qcow2_entry_target_offset(entry)?;
    // Only an extended entry has a bitmap of the allocated subclusters.
    let subclusters = match be32(entry, 12) {
        Some(allocated) => u64::from(allocated.checked_ilog2()?) + 1,
        None => SUBCLUSTERS,
    };
    let allocated_end = start + subclusters * qcow.geometry.block / SUBCLUSTERS;
    Some(qcow.geometry.block_end(start, index)?.min(allocated_end))
}

/// Returns the offset that a qcow2 table entry points to, or `None` if the entry is unallocated.
fn qcow2_entry_target_offset(entry: &[u8]) -> Option<u64> {
    let offset = be64(entry, 0)? & OFFSET_MASK;
    (offset != 0).then_some(offset)
}

fn low_bits(value: u64, count: u64) -> u64 {
    value & ((1_u64 << count) - 1)
}

pub(super) fn qcow1_length_parser() -> Box<dyn MinLength> {
    Walk::starting_at_header(0, 48, read_qcow1_header)
}

fn read_qcow1_header(walk: &mut Walk<Qcow>, _: u64, start: &[u8]) -> Option<u64> {
    let header = Header::parse(start)?;
    let [cluster_bits, l2_bits] = header.v1_table_bits()?;
    if cluster_bits > 16 || l2_bits > 13 {
        return None;
    }
    walk.state = Qcow {
        geometry: Geometry {
            disk: header.size,
            block: 1_u64 << cluster_bits,
        },
        cluster_bits: cluster_bits.into(),
        l2_entries: 1_u64 << l2_bits,
        ..Qcow::default()
    };
    let clusters = walk.state.geometry.block_count()?;
    let l1_entries = clusters.div_ceil(walk.state.l2_entries);
    walk.schedule_required_table_read(
        header.l1_table_offset,
        8,
        0..l1_entries,
        parse_qcow1_l1_entry,
    );
    None
}

fn parse_qcow1_l1_entry(walk: &mut Walk<Qcow>, index: u64, entry: &[u8]) -> Option<u64> {
    let start = be64(entry, 0).filter(|start| *start != 0)?;
    let clusters = table_entry_index_range(index, walk.state.l2_entries)?;
    walk.schedule_required_table_read(start, 8, clusters, parse_qcow1_l2_entry);
    None
}

fn parse_qcow1_l2_entry(walk: &mut Walk<Qcow>, index: u64, entry: &[u8]) -> Option<u64> {
    let descriptor = be64(entry, 0).filter(|descriptor| *descriptor != 0)?;
    let is_compressed = descriptor >> 63 == 1;
    if !is_compressed {
        return walk.state.geometry.block_end(descriptor, index);
    }
    let size_bits = walk.state.cluster_bits;
    let size = low_bits(descriptor >> (63 - size_bits), size_bits);
    Some(low_bits(descriptor, 63 - size_bits) + size)
}
