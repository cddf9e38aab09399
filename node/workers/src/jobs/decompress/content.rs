//! Uses the first bytes of the data to distinguish disks from archives, compressed data, kernels and ramdisks.

use std::{fs::File, io::Read, path::PathBuf};

use bytes::Bytes;
use futures_util::{StreamExt, stream};
use glimpse_base::concurrency::blocking;
use glimpse_format::detect_compression;
use lzma_rust2::LzmaReader;

use super::{
    Body,
    codec::{Codec, Decoder, Memory},
    io_error_to_job_failure, read_at_most,
};
use crate::jobs::{JobFailure, job_failure};

/// How many bytes from the start of the data are needed to see every magic number that is checked.
pub(super) const MAGIC_BYTES: u64 = 1024;
/// How much compressed input is enough to decode the first [`MAGIC_BYTES`]: bzip2 needs a whole block of up to 900 kB.
const COMPRESSED_HEAD_BYTES: u64 = 1 << 20;

/// Offset and magic number of kernels and ramdisks.
const BOOT_FILES: [(usize, &[u8]); 10] = [
    // Linux for x86, arm64, RISC-V and 32-bit ARM, and with the EFI decompressor.
    (514, b"HdrS"),
    (56, b"ARM\x64"),
    (56, b"RSC\x05"),
    (36, b"\x18\x28\x6f\x01"),
    (0, b"MZ\0\0zimg"),
    (0, b"\x7fELF"),
    // U-Boot.
    (0, b"\x27\x05\x19\x56"),
    // cpio.
    (0, b"070701"),
    (0, b"070702"),
    (0, b"070707"),
];

/// The magic number of the legacy lz4 format, which `lz4 -l` writes and Linux reads.
const LEGACY_LZ4: &[u8] = b"\x02\x21\x4c\x18";

/// What the first bytes of imported data show it to be.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Content {
    /// Unrecognized data, which is assumed to be a disk.
    Plain,
    /// A kernel or a ramdisk.
    BootFile,
    Compressed(Codec),
    Zip,
    Tar,
    /// Data in a compressed format that Glimpse cannot decode, with the format's name.
    Unsupported(&'static str),
}

impl Content {
    /// Classifies a file. A compressed kernel or ramdisk is a [`Self::BootFile`].
    pub(crate) async fn classify_file(path: PathBuf) -> Result<Self, JobFailure> {
        let head = blocking(move || read_at_most(&mut File::open(path)?, COMPRESSED_HEAD_BYTES));
        let head = head
            .await
            .map_err(|error| io_error_to_job_failure(&error))?;
        Self::classify_first_bytes(head.into()).await
    }

    /// Runs [`Self::classify_peeking_inside_compression`] on a blocking thread.
    async fn classify_first_bytes(head: Bytes) -> Result<Self, JobFailure> {
        let content = blocking(move || Ok(Self::classify_peeking_inside_compression(&head))).await;
        content.map_err(|_| job_failure("The format of the data cannot be determined."))
    }

    /// Classifies an HTTP body by its first bytes. Also returns the whole body, including the bytes that were read.
    pub(crate) async fn classify_body(body: Body<'_>) -> Result<(Self, Body<'_>), JobFailure> {
        let mut body = body.fuse();
        let mut head = Vec::new();
        loop {
            let wanted = if Codec::from_magic(&head).is_some() || is_lzma(&head) {
                COMPRESSED_HEAD_BYTES
            } else {
                MAGIC_BYTES
            };
            if head.len() as u64 >= wanted {
                break;
            }
            let Some(piece) = body.next().await else {
                break;
            };
            head.extend_from_slice(&piece?);
        }
        let head = Bytes::from(head);
        let first = stream::iter((!head.is_empty()).then(|| Ok::<_, JobFailure>(head.clone())));
        let content = Self::classify_first_bytes(head).await?;
        Ok((content, first.chain(body).boxed()))
    }

    /// Returns the reason why this content cannot be stored as a disk, or `None` if it can.
    pub(crate) fn rejection_reason(self) -> Option<String> {
        let name = match self {
            Self::Plain | Self::BootFile => return None,
            Self::Unsupported(name) => {
                return Some(format!(
                    "The data is compressed with {name}, which image_decompression in import.plugins cannot expand. \
                     Expand it before the import, or set container_format to compressed."
                ));
            }
            Self::Compressed(codec) => codec.name(),
            Self::Zip => "zip",
            Self::Tar => "tar",
        };
        Some(format!(
            "The data is in {name} format and is not a disk. To expand it, import.plugins must list image_decompression, \
             before any image_conversion. To store it unchanged, set container_format to compressed."
        ))
    }

    /// Classifies data by the magic number in `head`, without looking inside compressed data.
    pub(super) fn from_magic(head: &[u8]) -> Self {
        let has =
            |at: usize, magic: &[u8]| head.get(at..).is_some_and(|rest| rest.starts_with(magic));
        if has(257, b"ustar\0") || has(257, b"ustar  \0") || has_tar_checksum(head) {
            Self::Tar
        } else if let Some(codec) = Codec::from_magic(head) {
            Self::Compressed(codec)
        } else if let Some(name) = detect_compression(head) {
            match name {
                "zip" => Self::Zip,
                _ => Self::Unsupported(name),
            }
        } else if BOOT_FILES.iter().any(|row| has(row.0, row.1)) {
            Self::BootFile
        } else {
            Self::Plain
        }
    }

    fn classify_peeking_inside_compression(head: &[u8]) -> Self {
        let outer = Self::from_magic(head);
        let inner = if let Self::Compressed(codec) = outer {
            first_decoded_bytes(Decoder::new(codec, Memory::Large, head))
        } else if is_lzma(head) {
            first_decoded_bytes(LzmaReader::new_mem_limit(
                head,
                Memory::Large.xz_limit_kib(),
                None,
            ))
        } else {
            first_lz4_literals(head).unwrap_or_default().to_vec()
        };
        if Self::from_magic(&inner) == Self::BootFile {
            Self::BootFile
        } else {
            outer
        }
    }
}

/// Returns up to [`MAGIC_BYTES`] of a decoder's output. Errors are ignored here, because they are reported later, when
/// the data is expanded.
fn first_decoded_bytes<E>(decoder: Result<impl Read, E>) -> Vec<u8> {
    let mut bytes = Vec::new();
    if let Ok(decoder) = decoder {
        decoder.take(MAGIC_BYTES).read_to_end(&mut bytes).ok();
    }
    bytes
}

/// Returns the uncompressed bytes at the start of legacy lz4 data, which include the magic number of a ramdisk.
fn first_lz4_literals(head: &[u8]) -> Option<&[u8]> {
    // After the magic number, skip the first block's four-byte size to get to its first token.
    let (token, mut rest) = head.strip_prefix(LEGACY_LZ4)?.get(4..)?.split_first()?;
    let mut length = usize::from(*token >> 4);
    let mut is_longer = length == 15;
    while is_longer {
        let (more, after) = rest.split_first()?;
        length += usize::from(*more);
        (is_longer, rest) = (*more == u8::MAX, after);
    }
    rest.get(..length.min(rest.len()))
}

fn is_lzma(head: &[u8]) -> bool {
    detect_compression(head) == Some("lzma")
}

/// Returns true if the first block is a tar header with a correct checksum. The v7 format has no magic number.
fn has_tar_checksum(head: &[u8]) -> bool {
    head.get(..size_of::<tar::Header>()).is_some_and(|block| {
        let mut header = tar::Header::from_byte_slice(block).clone();
        let stated = header.cksum().ok();
        header.set_cksum();
        stated.is_some() && stated == header.cksum().ok()
    })
}
