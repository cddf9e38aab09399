//! Uses the first bytes of the data to distinguish disks from archives, compressed data, kernels and ramdisks.

use std::{fs::File, io::Read, path::PathBuf};

use bytes::Bytes;
use futures_util::{StreamExt, stream};

use super::{
    Body,
    codec::{Codec, Decoder},
    message, read_at_most,
};

/// Every magic number lies within this many bytes.
pub(super) const MAGIC_BYTES: u64 = 1024;
/// Enough compressed input to decode [`MAGIC_BYTES`]: bzip2 needs a whole block of up to 900 kB.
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

/// Offset, magic number and name of the compressed formats that have no decoder here.
const UNSUPPORTED: [(usize, &[u8], &str); 11] = [
    (0, b"7z\xbc\xaf\x27\x1c", "7z"),
    (0, b"Rar!\x1a\x07", "rar"),
    (0, b"\x04\x22\x4d\x18", "lz4"),
    (0, b"LZIP\x01", "lzip"),
    (0, b"\x89LZO\0", "lzop"),
    (0, b"\x5d\0\0\x80\0", "lzma"),
    (0, b"\x1f\x9d\x90", "compress"),
    (2, b"-lh0-", "lha"),
    (2, b"-lh5-", "lha"),
    (2, b"-lh6-", "lha"),
    (2, b"-lh7-", "lha"),
];

/// What the first bytes of imported data show it to be.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::jobs) enum Content {
    /// Unrecognized data, which is assumed to be a disk.
    Plain,
    /// A kernel or a ramdisk.
    BootFile,
    Compressed(Codec),
    Zip,
    Tar,
    /// The name of a compressed format that has no decoder.
    Unsupported(&'static str),
}

impl Content {
    /// Classifies a file. A compressed kernel or ramdisk is a [`Self::BootFile`].
    pub(in crate::jobs) async fn from_file(path: PathBuf) -> Result<Self, String> {
        let head = blocking(move || read_at_most(&mut File::open(path)?, COMPRESSED_HEAD_BYTES));
        let head = head.await?.map_err(|error| message(&error))?;
        blocking(move || Self::from_head(&head)).await
    }

    /// Classifies a body as [`Self::from_file`] does a file, and returns the whole body again.
    pub(in crate::jobs) async fn from_body(body: Body<'_>) -> Result<(Self, Body<'_>), String> {
        let mut body = body.fuse();
        let mut head = Vec::new();
        loop {
            let wanted = match Codec::from_magic(&head) {
                Some(_) => COMPRESSED_HEAD_BYTES,
                None => MAGIC_BYTES,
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
        let first = stream::iter((!head.is_empty()).then(|| Ok::<_, String>(head.clone())));
        let content = blocking(move || Self::from_head(&head)).await?;
        Ok((content, first.chain(body).boxed()))
    }

    /// Returns the reason why this content cannot be stored as a disk, or `None` if it can.
    pub(in crate::jobs) fn refusal(self) -> Option<String> {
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

    /// Classifies the outermost layer only.
    pub(super) fn from_magic(head: &[u8]) -> Self {
        let has =
            |at: usize, magic: &[u8]| head.get(at..).is_some_and(|rest| rest.starts_with(magic));
        if has(257, b"ustar\0") || has(257, b"ustar  \0") {
            Self::Tar
        } else if let Some(codec) = Codec::from_magic(head) {
            Self::Compressed(codec)
        } else if has(0, b"PK\x03\x04") {
            Self::Zip
        } else if let Some(&(_, _, name)) = UNSUPPORTED.iter().find(|row| has(row.0, row.1)) {
            Self::Unsupported(name)
        } else if BOOT_FILES.iter().any(|row| has(row.0, row.1)) {
            Self::BootFile
        } else {
            Self::Plain
        }
    }

    fn from_head(head: &[u8]) -> Self {
        let outer = Self::from_magic(head);
        let Self::Compressed(codec) = outer else {
            return outer;
        };
        let mut inner = Vec::new();
        if let Ok(decoder) = Decoder::new(codec, head) {
            // The bytes before an error are enough. Damage is reported when the data is expanded.
            decoder.take(MAGIC_BYTES).read_to_end(&mut inner).ok();
        }
        if Self::from_magic(&inner) == Self::BootFile {
            Self::BootFile
        } else {
            outer
        }
    }
}

async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, String> {
    let outcome = tokio::task::spawn_blocking(work).await;
    outcome.map_err(|_| "The format of the data cannot be determined.".to_owned())
}
