//! The formats of the files in Nova's cache, and the names of the backing files that hold them.

pub(super) use glimpse_http::format_check::{FormatCheck, QCOW2, RAW, check_first_chunk_format};

use super::catalog::Offer;
use crate::mount::layout::ImageName;

/// Returns QEMU's name for the format of data with this `disk_format`, or `None` if the edge leaves the format to Nova.
pub(super) fn qemu_format(disk_format: &str) -> Option<&'static str> {
    match disk_format {
        RAW | "iso" => Some(RAW),
        other => [QCOW2, "vmdk", "vdi", "vhdx"]
            .into_iter()
            .find(|known| *known == other),
    }
}

/// Returns the name of the backing file that holds the raw disk of the qcow2 image `source`. One name always means the
/// same bytes, so it must differ from the qcow2 file's.
pub(super) fn raw_disk_name(source: ImageName) -> ImageName {
    let tag = blake3::derive_key("glimpse 2026 raw disk of qcow2 v1", &source.tag);
    ImageName::new(source.id, &tag)
}

impl Offer {
    /// Returns true if Nova's file has another format than the image's data.
    pub(super) fn needs_conversion(&self) -> bool {
        self.format != self.source_format
    }

    /// Returns the name of the backing file that the image gets if it is lazy.
    pub(super) fn backing_file_name(&self) -> ImageName {
        if self.needs_conversion() {
            raw_disk_name(self.name)
        } else {
            self.name
        }
    }
}
