//! Expansion of data that is compressed and archived in memory. The API tests use the real programs.

use std::{io::Write, time::Duration};

use flate2::{
    Compression,
    read::{DeflateEncoder, GzEncoder, ZlibEncoder},
};

use super::*;

fn disk() -> Vec<u8> {
    (0..200_000u32).flat_map(u32::to_le_bytes).collect()
}

fn large_disk() -> Vec<u8> {
    disk().repeat(2)
}

/// A zstd frame that holds `disk` and asks for a window of `2^log` bytes.
fn zstd_with_window(log: u8) -> Vec<u8> {
    let mut frame = b"\x28\xb5\x2f\xfd\0".to_vec();
    frame.push((log - 10) << 3);
    frame.extend_from_slice(b"\x21\0\0disk");
    frame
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

fn build_tar(files: &[(&str, Vec<u8>)]) -> Vec<u8> {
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

async fn expand_bytes(data: &[u8]) -> Result<Vec<u8>, String> {
    let mut file = tempfile::NamedTempFile::new().unwrap();
    file.write_all(data).unwrap();
    let mut pieces = decompress_file(file.path().to_owned(), data.len() as u64, 1100, 1 << 40);
    let mut all = Vec::new();
    while let Some(piece) = pieces.recv().await {
        all.extend_from_slice(&piece.map_err(|error| error.to_string())?);
    }
    Ok(all)
}

async fn decode_bytes(data: &[u8], codecs: &[Codec]) -> Result<Vec<u8>, String> {
    let body = stream::iter([Ok::<_, JobFailure>(Bytes::copy_from_slice(data))]).boxed();
    let pieces: Vec<Bytes> = decode_content_encoding(body, codecs, 1100)
        .try_collect()
        .await
        .map_err(|error| error.to_string())?;
    Ok(pieces.concat())
}

#[tokio::test]
async fn codecs_accept_padding_but_reject_truncation() {
    let disk = disk();
    for compress in [gzip, bz2, zst] {
        let (first, second) = (compress(&disk[..1000]), compress(&disk[1000..]));
        let padded = [first.clone(), vec![0; 70_000], second.clone()].concat();
        let signed = [padded.as_slice(), b"\0\0signature"].concat();
        assert!(expand_bytes(&padded).await.unwrap() == disk);
        assert!(expand_bytes(&signed).await.unwrap() == disk);
        for length in [1, 5, second.len() / 2, second.len() - 1] {
            let cut = [first.as_slice(), &second[..length]].concat();
            let error = expand_bytes(&cut).await.unwrap_err();
            assert!(error.contains("damaged"), "{length}: {error}");
        }
    }
}

#[tokio::test]
async fn tar_archive_yields_its_disk() {
    let archive = build_tar(&[
        ("README", b"text".to_vec()),
        ("images/disk.raw.gz", gzip(&disk())),
        ("SHA256SUMS", b"sums".to_vec()),
    ]);
    assert!(expand_bytes(&archive).await.unwrap() == disk());
    assert!(expand_bytes(&zst(&archive)).await.unwrap() == disk());
}

#[tokio::test]
async fn pax_sparse_entry_restores_holes() {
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
    assert_eq!(expand_bytes(&archive).await.unwrap(), b"\0\0abc\0\0\0d\0");
}

#[tokio::test]
async fn oversized_sparse_entry_fails_before_any_output() {
    for (size, reason) in [(1_u64 << 60, "allow only"), (1 << 30, "max_ratio")] {
        let mut builder = tar::Builder::new(Vec::new());
        let text = size.to_string();
        builder
            .append_pax_extensions([("GNU.sparse.realsize", text.as_bytes())])
            .unwrap();
        let mut map = b"0\n".to_vec();
        map.resize(512, 0);
        let mut header = tar::Header::new_ustar();
        header.set_size(512);
        builder
            .append_data(&mut header, "disk.raw", map.as_slice())
            .unwrap();
        let archive = builder.into_inner().unwrap();
        let mut file = tempfile::NamedTempFile::new().unwrap();
        file.write_all(&archive).unwrap();

        let mut pieces =
            decompress_file(file.path().to_owned(), archive.len() as u64, 1100, 1 << 40);
        let first = pieces.recv().await.unwrap().map(|piece| piece.len());
        let error = first.map_err(|error| error.to_string()).unwrap_err();
        assert!(error.contains(reason), "{size}: {error}");
    }
}

#[tokio::test]
async fn zip_entries_that_share_data_are_rejected() {
    // The checksum, both sizes (1,000), and the lengths of the name (1) and the extra field.
    let sizes = b"\0\0\0\0\xe8\x03\0\0\xe8\x03\0\0\x01\0\0\0".as_slice();
    let file = [
        b"PK\x03\x04".as_slice(),
        &[0; 10],
        sizes,
        b"a",
        &[b'x'; 1000],
    ]
    .concat();
    let entry = [b"PK\x01\x02".as_slice(), &[0; 12], sizes, &[0; 14], b"a"].concat();
    // The directory has two entries and 94 bytes, and begins at offset 1,031.
    let end = b"PK\x05\x06\0\0\0\0\x02\0\x02\0\x5e\0\0\0\x07\x04\0\0\0\0".to_vec();
    let archive = [file, entry.repeat(2), end].concat();
    let error = expand_bytes(&archive).await.unwrap_err();
    assert!(error.contains("larger than the archive"), "{error}");
}

#[tokio::test]
async fn bad_archives_fail_with_their_reason() {
    let one = build_tar(&[("disk.raw", disk())]);
    let mut wrong_checksum = gzip(&one);
    let at = wrong_checksum.len() - 8;
    wrong_checksum[at] ^= 1;
    let long_name = "x".repeat(2 << 20);
    let zeros = zst(&vec![0; 65 << 20]);
    for (data, reason) in [
        (
            build_tar(&[("a.raw", disk()), ("b.raw", disk())]),
            "exactly one disk",
        ),
        (
            build_tar(&[("README", b"text".to_vec()), ("NEWS", b"text".to_vec())]),
            r#"no disk. Its files: "README", "NEWS""#,
        ),
        (
            build_tar(&[("a", large_disk()), ("b", large_disk())]),
            r#""a", "b""#,
        ),
        (
            build_tar(&[("a", large_disk()), ("b", b"QFI\xfb".to_vec())]),
            r#""a", "b""#,
        ),
        (
            build_tar(&[("a", b"QFI\xfb".to_vec()), ("b", disk())]),
            r#""a", "b""#,
        ),
        (
            build_tar(&[("a", gzip(b"one")), ("b", gzip(b"two"))]),
            r#""a", "b""#,
        ),
        (
            build_tar(&vec![("README", Vec::new()); 1001]),
            "1000 entries",
        ),
        (
            build_tar(&[(long_name.as_str(), disk())]),
            "larger than 1 MiB",
        ),
        (one[..10_240].to_vec(), "damaged"),
        (wrong_checksum, "damaged"),
        (gzip(&gzip(&gzip(&gzip(b"disk")))), "layers"),
        (gzip(b"7z\xbc\xaf\x27\x1c"), "7z"),
        (zeros, "import.decompression.max_ratio"),
    ] {
        let error = expand_bytes(&data).await.unwrap_err();
        assert!(error.contains(reason), "{reason}: {error}");
    }
}

#[tokio::test]
async fn non_disk_archive_entries_are_skipped() {
    for disk in [disk(), large_disk()] {
        let archive = build_tar(&[
            ("CHANGELOG", b"a line\n".repeat(1000)),
            ("SHA256SUMS.gpg", vec![0x89; 566]),
            ("disk", disk.clone()),
            ("meta.yml", b"a: b".to_vec()),
        ]);
        assert!(expand_bytes(&archive).await.unwrap() == disk);
    }
    let alone = build_tar(&[("disk", b"text".to_vec())]);
    assert_eq!(expand_bytes(&alone).await.unwrap(), b"text");
}

#[tokio::test]
async fn tar_without_magic_number_is_expanded() {
    let mut builder = tar::Builder::new(Vec::new());
    let mut header = tar::Header::new_old();
    header.set_size(4);
    builder
        .append_data(&mut header, "disk.raw", b"disk".as_slice())
        .unwrap();
    let archive = builder.into_inner().unwrap();
    assert_eq!(expand_bytes(&archive).await.unwrap(), b"disk");
}

#[tokio::test]
async fn lzma_and_lz4_are_unsupported_except_for_ramdisks() {
    let lzma = |dictionary: u32, size: u64| {
        let mut data = vec![0x5d];
        data.extend(dictionary.to_le_bytes());
        data.extend(size.to_le_bytes());
        data.extend([0; 10]);
        data
    };
    // The output of `xz --format=lzma` for the start of a cpio archive.
    let mut ramdisk = lzma(8 << 20, u64::MAX)[..13].to_vec();
    ramdisk.extend(b"\x00\x18\x0d\xdd\x04\x63\x9d\xff\xed\xf1\x0b\xb3\x6c\x3f\xff\x78\x44\x00\x00");
    let lz4 = |literals: &[u8]| [b"\x02\x21\x4c\x18\x07\0\0\0\x60".as_slice(), literals].concat();
    for (data, expected) in [
        (lzma(1 << 20, u64::MAX), Content::Unsupported("lzma")),
        (lzma(3 << 24, 1 << 30), Content::Unsupported("lzma")),
        (lzma(12_345, u64::MAX), Content::Plain),
        (ramdisk, Content::BootFile),
        (lz4(b"a disk"), Content::Unsupported("lz4")),
        (lz4(b"070701"), Content::BootFile),
        (vec![0; 2048], Content::Plain),
        (vec![0xff; 2048], Content::Plain),
    ] {
        let body = stream::iter([Ok::<_, JobFailure>(Bytes::from(data))]).boxed();
        assert_eq!(Content::classify_body(body).await.unwrap().0, expected);
    }
}

#[tokio::test]
async fn large_zstd_window_is_allowed() {
    assert_eq!(expand_bytes(&zstd_with_window(28)).await.unwrap(), b"disk");
}

/// All cases that need the process's one permit are in this test, so that no other test can hold it.
#[tokio::test]
async fn nested_large_windows_are_expanded_one_at_a_time() {
    let nested = zst(&zstd_with_window(28));
    let codecs = [Codec::Zstd; 2];
    assert_eq!(decode_bytes(&nested, &codecs).await.unwrap(), b"disk");

    // A slow download limits other downloads, but holds up no file.
    let download = decode_content_encoding(stream::pending().boxed(), &codecs, 1100);
    let error = decode_bytes(&nested, &codecs).await.unwrap_err();
    assert!(error.contains("at most --long=26"), "{error}");
    assert_eq!(expand_bytes(&nested).await.unwrap(), b"disk");
    drop(download);

    // While a file has the permit, only files that need it wait.
    let permit = super::SEVERAL_LARGE_DECODERS.acquire().await.unwrap();
    for data in [zst(&zstd_with_window(26)), gzip(&zstd_with_window(28))] {
        assert_eq!(expand_bytes(&data).await.unwrap(), b"disk");
    }
    let too_large = zstd_with_window(29);
    let refused = tokio::time::timeout(Duration::from_secs(120), expand_bytes(&too_large)).await;
    assert!(refused.unwrap().unwrap_err().contains("at most --long=28"));
    let mut waiting = Box::pin(expand_bytes(&nested));
    let early = tokio::time::timeout(Duration::from_millis(100), &mut waiting).await;
    assert!(early.is_err());
    drop(permit);
    assert_eq!(waiting.await.unwrap(), b"disk");

    // The large window comes after the first piece has been sent.
    let late = zst(&[zst(&large_disk()), zstd_with_window(28)].concat());
    assert!(expand_bytes(&late).await.unwrap() == [large_disk(), b"disk".to_vec()].concat());

    for data in [zstd_with_window(29), zst(&zstd_with_window(29))] {
        let error = expand_bytes(&data).await.unwrap_err();
        assert!(error.contains("at most --long=28"), "{error}");
    }
}

#[tokio::test]
async fn deflate_zlib_header_is_optional() {
    let disk = disk();
    let level = Compression::fast();
    let zlib = read_at_most(&mut ZlibEncoder::new(disk.as_slice(), level), 1 << 24);
    let raw = read_at_most(&mut DeflateEncoder::new(disk.as_slice(), level), 1 << 24);
    for data in [zlib.unwrap(), raw.unwrap()] {
        assert!(decode_bytes(&data, &[Codec::Zlib]).await.unwrap() == disk);
        let cut = decode_bytes(&data[..1000], &[Codec::Zlib]).await;
        assert!(cut.unwrap_err().contains("damaged"));
    }
}

#[tokio::test]
async fn nested_encodings_share_one_ratio_limit() {
    // Each of the two gzip layers stays below the ratio limit, but together they exceed it.
    let once = gzip(&vec![0; 1 << 20]).repeat(65);
    let twice = decode_bytes(&gzip(&once), &[Codec::Gzip, Codec::Gzip]).await;
    assert!(twice.is_err_and(|error| error.contains("max_ratio")));
}
