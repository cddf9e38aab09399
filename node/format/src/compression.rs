//! Recognizes compressed files and archives, which are not disks until they are expanded.

/// The offset, magic number and name of each format whose magic number is a fixed text.
const MAGIC_NUMBERS: [(usize, &[u8], &str); 17] = [
    (0, b"\x1f\x8b\x08", "gzip"),
    (0, b"\xfd7zXZ\0", "xz"),
    (0, b"\x28\xb5\x2f\xfd", "zstd"),
    (0, b"PK\x03\x04", "zip"),
    (0, b"7z\xbc\xaf\x27\x1c", "7z"),
    (0, b"Rar!\x1a\x07", "rar"),
    (0, b"\x04\x22\x4d\x18", "lz4"),
    (0, b"\x02\x21\x4c\x18", "lz4"),
    (0, b"LZIP\x01", "lzip"),
    (0, b"\x89LZO\0", "lzop"),
    (0, b"\x1f\x9d\x90", "compress"),
    (2, b"-lh0-", "lha"),
    (2, b"-lh5-", "lha"),
    (2, b"-lh6-", "lha"),
    (2, b"-lh7-", "lha"),
    (257, b"ustar\0", "tar"),
    (257, b"ustar  \0", "tar"),
];

/// Returns the name of the compression or archive format of a file that starts with `head`.
pub fn detect_compression(head: &[u8]) -> Option<&'static str> {
    for (at, magic, name) in MAGIC_NUMBERS {
        if head.get(at..).is_some_and(|rest| rest.starts_with(magic)) {
            return Some(name);
        }
    }
    match head {
        // A skippable frame, which starts the output of `pzstd`.
        [0x50..=0x5f, 0x2a, 0x4d, 0x18, ..] => Some("zstd"),
        [b'B', b'Z', b'h', b'1'..=b'9', 0x31, 0x41, ..]
        | [b'B', b'Z', b'h', b'1'..=b'9', 0x17, 0x72, ..] => Some("bzip2"),
        _ => is_lzma(head).then_some("lzma"),
    }
}

/// Returns true if an image with these formats holds a plain disk, and not an archive, a kernel or a ramdisk.
pub fn is_plain_disk(disk_format: &str, container_format: &str) -> bool {
    !matches!(
        container_format,
        "compressed" | "ova" | "docker" | "aki" | "ari"
    ) && !crate::BOOT_FILES.contains(&disk_format)
}

/// Returns true for a plausible header of the lzma format, which has no magic number.
fn is_lzma(head: &[u8]) -> bool {
    // The properties, the dictionary size, the size of the data, and the first byte of the range coder.
    let [properties, a, b, c, d, size @ .., 0] =
        head.first_chunk::<14>().copied().unwrap_or_default()
    else {
        return false;
    };
    let dictionary = u32::from_le_bytes([a, b, c, d]);
    let size = u64::from_le_bytes(size);
    // Encoders use dictionaries of 2^n or 2^n + 2^(n-1) bytes.
    let is_round = dictionary >= 4096 && matches!(dictionary >> dictionary.trailing_zeros(), 1 | 3);
    // The size field is either all ones ("unknown") or a real size. Other data easily looks like a real size, so accept
    // one only if the properties byte has its default value.
    let has_size = properties == 0x5d && (1..1u64 << 44).contains(&size);
    is_round && (has_size || (properties < 225 && size == u64::MAX))
}
