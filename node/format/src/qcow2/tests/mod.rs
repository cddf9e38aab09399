//! Tests of the qcow2 reader on files that are built in memory.

mod builder;
mod fuzz;

use std::future::{Ready, ready};

use bytes::Bytes;

use self::builder::Builder;
use super::{
    COMPRESSED_FLAG, COPIED_FLAG, Disk, MAX_L2_TABLES, Qcow2Error, ZERO_FLAG,
    compression::Compression::{Deflate, Zstd},
    header::field,
};

const MIB: usize = 1 << 20;
const CLUSTER: usize = 4096;

fn fetch(file: &[u8], index: u32) -> Ready<Result<Bytes, Qcow2Error>> {
    let chunk = file.chunks(MIB).nth(index as usize).unwrap();
    ready(Ok(Bytes::copy_from_slice(chunk)))
}

async fn load(file: &[u8]) -> Result<Disk, Qcow2Error> {
    Disk::load(file.len() as u64, &|index| fetch(file, index)).await
}

async fn read_chunk(disk: &Disk, file: &[u8], index: u32) -> Result<Bytes, Qcow2Error> {
    let stored = disk
        .fetch_clusters(index, &|source| fetch(file, source))
        .await?;
    disk.assemble_raw_chunk(index, &stored)
}

#[tokio::test]
async fn every_qcow2_cluster_type_converts_to_raw() {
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

        let disk = load(&builder.file).await.unwrap();
        let sources =
            (0..disk.chunk_count()).map(|index| Vec::from_iter(disk.source_chunk_indexes(index)));
        assert_eq!(
            Vec::from_iter(sources),
            [vec![0_u32], vec![0, 1], vec![], vec![], vec![1]]
        );
        for (index, chunk) in (0..).zip(expected.chunks(MIB)) {
            let found = read_chunk(&disk, &builder.file, index).await.unwrap();
            assert!(found == chunk, "{compression:?}, chunk {index}");
        }
    }
}

#[tokio::test]
async fn invalid_or_unsupported_qcow2_headers_are_refused() {
    for (field, value, reason) in [
        (field::VERSION, 4, "version"),
        (field::BACKING_FILE_OFFSET, 512, "backing file"),
        (field::CLUSTER_BITS, 11, "clusters"),
        (field::CLUSTER_BITS, 21, "clusters"),
        (field::SIZE, 0, "virtual size"),
        (field::SIZE, 1 << 41, "1 TiB"),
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
        let cause = load(&builder.file).await.err().expect(reason);
        assert!(cause.to_string().contains(reason), "{reason}: {cause}");
    }
}

#[tokio::test]
async fn invalid_qcow2_entries_fail_at_load() {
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
        let cause = load(&builder.file).await.err();
        assert_eq!(cause, Some(Qcow2Error::Invalid("L2 entry")), "{value:x}");
        builder.set(2 * CLUSTER..2 * CLUSTER + 8, value);
        let cause = load(&builder.file).await.err();
        assert_eq!(cause, Some(Qcow2Error::Invalid("L1 entry")), "{value:x}");
    }
}

#[tokio::test]
async fn too_many_qcow2_tables_are_refused() {
    let mut builder = Builder::new(3, Deflate, CLUSTER, 1024 * MIB);
    for table in 0..MAX_L2_TABLES {
        builder.entry(table * 512);
    }
    assert!(load(&builder.file).await.is_ok());
    builder.entry(MAX_L2_TABLES * 512);
    assert!(matches!(
        load(&builder.file).await,
        Err(Qcow2Error::Unsupported(_))
    ));
}

#[tokio::test]
async fn wrong_length_clusters_decompress_like_qemu() {
    for (compression, length, is_valid) in [
        (Deflate, CLUSTER - 1, false),
        (Deflate, CLUSTER + 1, true),
        (Zstd, CLUSTER - 1, false),
        (Zstd, CLUSTER + 1, false),
    ] {
        let mut builder = Builder::new(3, compression, CLUSTER, CLUSTER);
        builder.add_compressed(0, &vec![7; length]);
        let disk = load(&builder.file).await.unwrap();
        let found = read_chunk(&disk, &builder.file, 0).await.ok();
        let expected = is_valid.then_some(Bytes::from_static(&[7; CLUSTER]));
        assert!(found == expected, "{compression:?}, {length} bytes");
    }
}
