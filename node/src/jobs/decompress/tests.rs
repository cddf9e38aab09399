//! Expansion of data that is compressed and archived in memory. The API tests use the real programs.

use std::io::Write;

use flate2::{Compression, read::GzEncoder};

use super::*;

fn disk() -> Vec<u8> {
    (0..200_000u32).flat_map(u32::to_le_bytes).collect()
}

fn gzip(data: &[u8]) -> Vec<u8> {
    read_at_most(&mut GzEncoder::new(data, Compression::fast()), 1 << 24).unwrap()
}

fn bz2(data: &[u8]) -> Vec<u8> {
    let mut encoder = bzip2::read::BzEncoder::new(data, bzip2::Compression::fast());
    read_at_most(&mut encoder, 1 << 24).unwrap()
}

fn zst(data: &[u8]) -> Vec<u8> {
    zstd::encode_all(data, 1).unwrap()
}

fn tar_of(files: &[(&str, Vec<u8>)]) -> Vec<u8> {
    let mut builder = tar::Builder::new(Vec::new());
    for (name, data) in files {
        let mut header = tar::Header::new_gnu();
        header.set_size(data.len() as u64);
        builder
            .append_data(&mut header, name, data.as_slice())
            .unwrap();
    }
    builder.into_inner().unwrap()
}

async fn expanded(data: &[u8]) -> Result<Vec<u8>, String> {
    let mut file = tempfile::NamedTempFile::new().unwrap();
    file.write_all(data).unwrap();
    let mut pieces = expand(file.path().to_owned(), data.len() as u64, 1100);
    let mut all = Vec::new();
    while let Some(piece) = pieces.recv().await {
        all.extend_from_slice(&piece?);
    }
    Ok(all)
}

#[tokio::test]
async fn every_codec_takes_members_padding_and_a_trailer_but_no_cut() {
    let disk = disk();
    for compress in [gzip, bz2, zst] {
        let (first, second) = (compress(&disk[..1000]), compress(&disk[1000..]));
        let padded = [first.clone(), vec![0; 70_000], second.clone()].concat();
        let signed = [padded.as_slice(), b"\0\0signature"].concat();
        assert!(expanded(&padded).await.unwrap() == disk);
        assert!(expanded(&signed).await.unwrap() == disk);
        for length in [1, 5, second.len() / 2, second.len() - 1] {
            let cut = [first.as_slice(), &second[..length]].concat();
            let error = expanded(&cut).await.unwrap_err();
            assert!(error.contains("damaged"), "{length}: {error}");
        }
    }
}

#[tokio::test]
async fn a_tar_archive_gives_its_one_disk() {
    let archive = tar_of(&[
        ("README", b"text".to_vec()),
        ("images/disk.raw.gz", gzip(&disk())),
        ("SHA256SUMS", b"sums".to_vec()),
    ]);
    assert!(expanded(&archive).await.unwrap() == disk());
    assert!(expanded(&zst(&archive)).await.unwrap() == disk());
}

#[tokio::test]
async fn a_sparse_entry_of_a_pax_archive_gets_its_holes_back() {
    let mut stored = b"2\n2\n3\n8\n1\n".to_vec();
    stored.resize(512, 0);
    stored.extend_from_slice(b"abcd");
    let mut builder = tar::Builder::new(Vec::new());
    builder
        .append_pax_extensions([("GNU.sparse.realsize", b"10".as_slice())])
        .unwrap();
    let mut header = tar::Header::new_ustar();
    header.set_size(stored.len() as u64);
    builder
        .append_data(&mut header, "disk.raw", stored.as_slice())
        .unwrap();
    let archive = builder.into_inner().unwrap();
    assert_eq!(expanded(&archive).await.unwrap(), b"\0\0abc\0\0\0d\0");
}

#[tokio::test]
async fn bad_archives_fail_with_their_reason() {
    let one = tar_of(&[("disk.raw", disk())]);
    let mut wrong_checksum = gzip(&one);
    let at = wrong_checksum.len() - 8;
    wrong_checksum[at] ^= 1;
    let long_name = "x".repeat(2 << 20);
    let zeros = zst(&vec![0; 65 << 20]);
    for (data, reason) in [
        (
            tar_of(&[("a.raw", disk()), ("b.raw", disk())]),
            "exactly one disk",
        ),
        (tar_of(&[("README", b"text".to_vec())]), "no disk"),
        (tar_of(&vec![("README", Vec::new()); 1001]), "1000 entries"),
        (tar_of(&[(long_name.as_str(), disk())]), "larger than 1 MiB"),
        (one[..10_240].to_vec(), "damaged"),
        (wrong_checksum, "damaged"),
        (gzip(&gzip(&gzip(&gzip(b"disk")))), "layers"),
        (gzip(b"7z\xbc\xaf\x27\x1c"), "7z"),
        (zeros, "import.decompression.max_ratio"),
    ] {
        let error = expanded(&data).await.unwrap_err();
        assert!(error.contains(reason), "{reason}: {error}");
    }
}
