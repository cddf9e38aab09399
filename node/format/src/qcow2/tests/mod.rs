//! Tests of the qcow2 reader on files that are built in memory.

mod builder;
mod fuzz;

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
};

use bytes::Bytes;

use self::builder::Builder;
use super::{
    COMPRESSED_FLAG, COPIED_FLAG, Extent, Header, Layout, Qcow2Error, ZERO_FLAG,
    compression::Compression::{Deflate, Zstd},
    header::field,
};

const MIB: usize = 1 << 20;
const CLUSTER: usize = 4096;

fn slice<'a>(file: &'a [u8], range: &Range<u64>) -> &'a [u8] {
    &file[range.start as usize..range.end as usize]
}

/// A file whose tables are all valid.
struct Disk {
    layout: Layout,
    /// The raw chunks that have clusters.
    chunks: BTreeMap<u32, Extent>,
}

/// Returns the bytes of an L2 table, or nothing if the file has none at `index`.
fn table<'a>(layout: &Layout, file: &'a [u8], index: u64) -> Result<&'a [u8], Qcow2Error> {
    let place = layout.locate_table(index, slice(file, &layout.l1_page(index)))?;
    Ok(slice(file, &place.unwrap_or_default()))
}

fn load(file: &[u8]) -> Result<Disk, Qcow2Error> {
    let layout = Layout::parse(&file[..file.len().min(MIB)], file.len() as u64)?;
    let mut chunks = BTreeMap::new();
    for index in 0..layout.table_count() {
        let table = table(&layout, file, index)?;
        if table.is_empty() {
            continue;
        }
        for chunk in layout.chunks_of_table(index) {
            let extent = layout.extent(layout.chunk_range(chunk), table)?;
            if !extent.clusters().is_empty() {
                chunks.insert(chunk, extent);
            }
        }
    }
    Ok(Disk { layout, chunks })
}

/// Reads a range of the disk that is within one raw chunk.
fn read_range(disk: &Disk, file: &[u8], range: Range<u64>) -> Result<Bytes, Qcow2Error> {
    let layout = &disk.layout;
    let table = table(layout, file, layout.table_at(range.start))?;
    let extent = layout.extent(range, table)?;
    let sources = extent.sources();
    let stored = sources
        .iter()
        .map(|source| Bytes::copy_from_slice(slice(file, source)));
    extent.assemble(&Vec::from_iter(stored))
}

fn read_chunk(disk: &Disk, file: &[u8], index: u32) -> Result<Bytes, Qcow2Error> {
    read_range(disk, file, disk.layout.chunk_range(index))
}

/// Returns the chunks of the file that a raw chunk needs.
fn source_chunks(disk: &Disk, index: u32) -> Vec<usize> {
    let mut chunks = BTreeSet::new();
    for source in disk
        .chunks
        .get(&index)
        .map(Extent::sources)
        .unwrap_or_default()
    {
        chunks.extend(source.start as usize / MIB..(source.end as usize).div_ceil(MIB));
    }
    Vec::from_iter(chunks)
}

#[test]
fn header_names_its_backing_file_and_format() {
    for (version, extensions) in [(2, 72_usize), (3, 104)] {
        let mut builder = Builder::new(version, Deflate, CLUSTER, MIB);
        let header = Header::parse(&builder.file).unwrap();
        assert_eq!(
            (header.backing_file(), header.backing_format()),
            (None, None)
        );

        // The format follows another extension, whose data is padded to 8 bytes.
        let both = b"\x68\x03\xf8\x57\0\0\0\x01x\0\0\0\0\0\0\0\xe2\x79\x2a\xca\0\0\0\x03raw";
        builder.file[extensions..][..both.len()].copy_from_slice(both);
        builder.file[512..516].copy_from_slice(b"base");
        builder.set(field::BACKING_FILE_OFFSET, 512);
        builder.set(field::BACKING_FILE_SIZE, 4);
        let header = Header::parse(&builder.file).unwrap();
        assert_eq!(header.backing_file(), Some(&b"base"[..]));
        assert_eq!(header.backing_format(), Some(&b"raw"[..]));
        assert_eq!(header.incompatible_features, 0);
        assert_eq!(
            Header::parse(&builder.file[..515]).unwrap().backing_file(),
            None
        );
    }
}

#[test]
fn every_qcow2_cluster_type_converts_to_raw() {
    for compression in [Deflate, Zstd] {
        let mut expected = vec![0_u8; 4 * MIB + 512];
        let mut builder = Builder::new(3, compression, CLUSTER, expected.len());
        builder.add_plain(1, &[1; CLUSTER], COPIED_FLAG);
        expected[CLUSTER..2 * CLUSTER].fill(1);
        builder.add_plain(2, &[2; CLUSTER], ZERO_FLAG);
        builder.pad_to(MIB - 5);
        builder.add_compressed(256, &[3; CLUSTER]);
        expected[MIB..MIB + CLUSTER].fill(3);
        builder.add_compressed(1024, &[4; CLUSTER]);
        expected[4 * MIB..].fill(4);

        let disk = load(&builder.file).unwrap();
        let sources = (0..disk.layout.chunk_count()).map(|index| source_chunks(&disk, index));
        assert_eq!(
            Vec::from_iter(sources),
            [vec![0_usize], vec![0, 1], vec![], vec![], vec![1]]
        );
        for (index, chunk) in (0..).zip(expected.chunks(MIB)) {
            let found = read_chunk(&disk, &builder.file, index).unwrap();
            assert!(found == chunk, "{compression:?}, chunk {index}");
        }
    }
}

#[test]
fn invalid_or_unsupported_qcow2_headers_are_refused() {
    for (field, value, reason) in [
        (field::VERSION, 4, "version"),
        (field::BACKING_FILE_OFFSET, 512, "backing file"),
        (field::CLUSTER_BITS, 11, "clusters"),
        (field::CLUSTER_BITS, 21, "clusters"),
        (field::SIZE, 0, "virtual size"),
        (field::SIZE, 1 << 45, "16 TiB"),
        (field::SIZE, 513, "multiple of 512"),
        (field::CRYPT_METHOD, 1, "encryption"),
        (field::L1_SIZE, 0, "L1 table"),
        (field::L1_TABLE_OFFSET, 512, "L1 table"),
        (field::L1_TABLE_OFFSET, u64::MAX, "L1 table"),
        (field::REFCOUNT_TABLE_CLUSTERS, 0, "refcount table"),
        (field::SNAPSHOT_COUNT, 1, "snapshots"),
        (field::INCOMPATIBLE_FEATURES, 1, "dirty"),
        (field::INCOMPATIBLE_FEATURES, 2, "corrupt"),
        (field::INCOMPATIBLE_FEATURES, 4, "data file"),
        (field::INCOMPATIBLE_FEATURES, 8, "compression type"),
        (field::INCOMPATIBLE_FEATURES, 16, "extended L2"),
        (field::INCOMPATIBLE_FEATURES, 32, "unknown features"),
        (field::HEADER_LENGTH, 8192, "invalid header"),
        (104..108, 0x4441_5441, "header extension"),
    ] {
        let mut builder = Builder::new(3, Deflate, CLUSTER, MIB);
        builder.set(field, value);
        let cause = load(&builder.file).err().expect(reason);
        assert!(cause.to_string().contains(reason), "{reason}: {cause}");
    }
}

#[test]
fn invalid_qcow2_entries_fail_at_load() {
    for value in [
        ZERO_FLAG,
        2,
        512,
        1 << 30,
        1 << 56,
        COMPRESSED_FLAG | (1 << 30),
        COMPRESSED_FLAG | COPIED_FLAG,
    ] {
        let mut builder = Builder::new(2, Deflate, CLUSTER, 8 * MIB);
        let entry = builder.entry(2000);
        builder.set(entry, value);
        let cause = load(&builder.file).err();
        assert_eq!(cause, Some(Qcow2Error::Invalid("L2 entry")), "{value:x}");
        builder.set(2 * CLUSTER..2 * CLUSTER + 8, value);
        let cause = load(&builder.file).err();
        assert_eq!(cause, Some(Qcow2Error::Invalid("L1 entry")), "{value:x}");
    }
}

#[test]
fn part_of_a_plain_cluster_needs_only_its_own_bytes() {
    let mut builder = Builder::new(3, Deflate, CLUSTER, MIB);
    builder.add_plain(1, &[1; CLUSTER], COPIED_FLAG);
    let disk = load(&builder.file).unwrap();

    let table = table(&disk.layout, &builder.file, 0).unwrap();
    let extent = disk.layout.extent(5000..5010, table).unwrap();
    let start = (builder.file.len() - 2 * CLUSTER + 5000) as u64;
    assert_eq!(extent.sources().pop(), Some(start..start + 10));
}

#[test]
fn disk_of_8_tib_can_have_the_smallest_clusters() {
    let size = 8 << 40;
    let mut builder = Builder::new(3, Deflate, CLUSTER, size);
    builder.add_plain(size / CLUSTER - 1, &[9; CLUSTER], COPIED_FLAG);

    let disk = load(&builder.file).unwrap();
    assert_eq!(Vec::from_iter(disk.chunks.keys().copied()), [(8 << 20) - 1]);
    let end = read_range(&disk, &builder.file, size as u64 - 2..u64::MAX);
    assert_eq!(end.unwrap(), [9, 9][..]);
}

#[test]
fn wrong_length_clusters_decompress_like_qemu() {
    for (compression, length, is_valid) in [
        (Deflate, CLUSTER - 1, false),
        (Deflate, CLUSTER + 1, true),
        (Zstd, CLUSTER - 1, false),
        (Zstd, CLUSTER + 1, false),
    ] {
        let mut builder = Builder::new(3, compression, CLUSTER, CLUSTER);
        builder.add_compressed(0, &vec![7; length]);
        let disk = load(&builder.file).unwrap();
        let found = read_chunk(&disk, &builder.file, 0).ok();
        let expected = is_valid.then_some(Bytes::from_static(&[7; CLUSTER]));
        assert!(found == expected, "{compression:?}, {length} bytes");
    }
}
